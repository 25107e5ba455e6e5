//! The sources that clients have attached. A source identifies a directory tree at an origin. All
//! clients that use the same source, credentials and options share one backend.
//!
//! A `file://` source reads files on this host. Unless `--allow-local-sources` is set, it is only
//! accepted through the Unix socket, which is restricted to the worker's own user. [`crate::grant`]
//! decides about credentials.

use crate::grant::is_own_user;
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::object::BEARER;
use efc_backend::objects::{DynObjects, is_mark_of};
use efc_common::fair::{CallerId, FairShare, Portion};
use efc_common::hedge::AnswerTimes;
use efc_common::id::{ContentId, SourceId};
use efc_common::node::Node;
use efc_common::source::{CACHE_SCOPE, PEM_START, SecretRef, SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result};
use efc_proto::data::Attach;
use efc_trust::Peer;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use tokio::sync::OnceCell;

/// The source option that names the certificates of a store's authority.
pub(crate) const CA_FILE: &str = "ca_file";
/// The maximum number of backends per worker. Each mount with temporary keys needs its own.
const SOURCES_MAX: u64 = 4096;
/// Unused backends are dropped once there are this many. Every renewed key leaves one behind.
const SOURCES_KEPT: usize = 256;
const AUTHORS_MAX: usize = 256;

/// Creates the backend for a source. This is [`efc_backend::connect`], except in tests.
pub type Connector =
    Arc<dyn Fn(SourceSpec, Option<StaticKeys>) -> BoxFuture<'static, Result<DynBackend>> + Send + Sync>;

/// A source and the backend that is connected to it.
pub(crate) struct AttachedSource {
    /// See [`SourceSpec::cache_id`].
    pub(crate) id: SourceId,
    /// See [`SourceSpec::id`].
    pub(crate) store: SourceId,
    /// The same for all sources that may have each other's listings. See [`audience_of`].
    pub(crate) audience: SourceId,
    /// Who needs the store's [`crate::consent`]. On a NAS, each mount asks for its users instead.
    pub(crate) identity: Option<SourceId>,
    /// See [`SourceSpec::caller`].
    pub(crate) caller: CallerId,
    pub(crate) spec: SourceSpec,
    pub(crate) backend: DynBackend,
    /// How long recent range requests took to bring their first bytes.
    pub(crate) answer_times: AnswerTimes,
    keys: Option<StaticKeys>,
    origin: OnceCell<Connected>,
    /// The latest checks of `check_author`, by the file and the secret.
    authors: Mutex<HashMap<ContentId, Arc<OnceCell<bool>>>>,
    /// Counts the source towards the share of whoever has attached it first.
    _place: Portion,
}

impl AttachedSource {
    /// Returns the calls that `backend` lacks.
    pub(crate) async fn origin(&self) -> Result<&Connected> {
        self.origin.get_or_try_init(|| connect_counted(&self.spec, self.keys.as_ref())).await
    }

    /// Returns the calls that only a bucket has, or `None` for other origins.
    pub(crate) async fn objects(&self) -> Result<Option<&DynObjects>> {
        Ok(self.origin().await?.objects.as_ref())
    }

    /// Checks that the version `content` of an object was written by whoever knows `secret`. MD5
    /// has collisions, so the ETag alone would not keep out whoever has supplied the content.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if it was not, or the store's error.
    pub(crate) async fn check_author(&self, locator: &Bytes, content: ContentId, secret: &[u8]) -> Result<()> {
        let check = {
            let mut authors = self.authors.lock();
            if authors.len() >= AUTHORS_MAX {
                authors.retain(|_, check| Arc::strong_count(check) > 1);
            }
            authors.entry(ContentId::of(&[&content.0, secret])).or_default().clone()
        };
        let is_content = |node: Node| ContentId::new(self.id, locator, &node.version, node.attr.size) == content;
        let ask = || async {
            let Some(objects) = self.objects().await? else { return Ok::<_, Error>(false) };
            match objects.head_marked(locator).await {
                Ok((node, _, mark)) => Ok(mark.is_some_and(|mark| is_mark_of(&mark, secret)) && is_content(node)),
                Err(e) if e.is(Kind::NotFound) => Ok(false),
                Err(e) => Err(e),
            }
        };
        let refused = || Error::new(Kind::PermissionDenied, "only the writer of an object may offer its data");
        check.get_or_try_init(ask).await?.then_some(()).ok_or_else(refused)
    }
}

/// All attached sources.
pub(crate) struct Sources {
    connect: Connector,
    trust_network: bool,
    known: Mutex<HashMap<ContentId, Arc<AttachedSource>>>,
    places: FairShare,
}

impl Sources {
    pub(crate) fn new(connect: Connector, trust_network: bool) -> Self {
        Sources { connect, trust_network, known: Mutex::default(), places: FairShare::new(SOURCES_MAX) }
    }

    /// Returns the source for an `Attach` request, connecting its backend on first use.
    /// `peer` is `None` for the worker's own work.
    pub(crate) async fn attach(
        &self,
        spec: SourceSpec,
        keys_json: &str,
        peer: Option<&Peer>,
    ) -> Result<Arc<AttachedSource>> {
        let keys = parse_keys(keys_json)?;
        if spec.kind.is_local() && !peer.is_some_and(is_own_user) && !self.trust_network {
            return Err(Error::new(
                Kind::PermissionDenied,
                "sources that read files on the worker's host must use its unix socket; start `efc worker` with \
                 --allow-local-sources to accept them from the network",
            ));
        }
        let name = ContentId::of(&[b"attach", canonical(&spec)?.as_bytes(), keys_json.as_bytes()]);
        if let Some(s) = self.known.lock().get(&name) {
            return Ok(s.clone());
        }
        let id = spec.cache_id();
        let backend = (self.connect)(spec.clone(), keys.clone()).await?;
        if backend.source_id() != id {
            return Err(Error::new(Kind::Invalid, "source and its backend have different identities"));
        }
        let mut known = self.known.lock();
        if let Some(s) = known.get(&name) {
            return Ok(s.clone());
        }
        if known.len() >= SOURCES_KEPT {
            known.retain(|_, s| Arc::strong_count(s) > 1);
        }
        // The pods of a node all have the node's certificate, and differ by their scope.
        let caller = CallerId::of((peer.map(Peer::caller), spec.option(CACHE_SCOPE)));
        let Some(place) = self.places.try_take(caller, 1) else {
            let text = "the worker serves too many sources of this caller";
            return Err(Error::new(Kind::Exhausted, text).with("most", SOURCES_MAX));
        };
        let source = Arc::new(AttachedSource {
            id,
            store: spec.id(),
            audience: audience_of(&spec, keys.as_ref()),
            identity: backend.capabilities().shared_listing.then(|| identity_of(&spec, keys.as_ref())),
            caller: spec.caller(),
            spec,
            backend,
            answer_times: AnswerTimes::default(),
            keys,
            origin: OnceCell::new(),
            authors: Mutex::default(),
            _place: place,
        });
        known.insert(name, source.clone());
        Ok(source)
    }
}

/// Returns who shares the listings of a source.
///
/// Two keys can see different things under one URL: each may be limited to a prefix, or have its
/// own bucket of that name. Each therefore lists for itself. Temporary keys differ for each host of
/// one job, so they list together on the clouds, where a name means one bucket. Each of them still
/// needs a [`crate::consent`].
fn audience_of(spec: &SourceSpec, keys: Option<&StaticKeys>) -> SourceId {
    let scope = spec.cache_id();
    let is_role = matches!(spec.secret, SecretRef::Role(_) | SecretRef::Oidc);
    let is_temporary = |keys: &StaticKeys| !keys.token.expose().is_empty() || keys.id == BEARER;
    match keys {
        Some(keys) if !is_temporary(keys) || !spec.has_unique_name() => {
            SourceId::of(&[&scope.0, keys.id.as_bytes(), keys.secret.expose().as_bytes()])
        }
        None if !is_role => SourceId::of(&[&scope.0, spec.secret.to_string().as_bytes()]),
        _ => scope,
    }
}

/// Returns a hash of the credentials with which a source is read.
fn identity_of(spec: &SourceSpec, keys: Option<&StaticKeys>) -> SourceId {
    // A role or a file of keys can be another one on each host.
    static THIS_WORKER: LazyLock<[u8; 16]> = LazyLock::new(rand::random);
    let scope = spec.cache_id();
    match keys {
        Some(StaticKeys { id, secret, token, .. }) => {
            SourceId::of(&[&scope.0, id.as_bytes(), secret.expose().as_bytes(), token.expose().as_bytes()])
        }
        None if spec.needs_keys() => SourceId::of(&[&scope.0, spec.secret.to_string().as_bytes(), &*THIS_WORKER]),
        None => scope,
    }
}

/// Parses the keys of an `Attach` request, if it has any.
pub(crate) fn parse_keys(json: &str) -> Result<Option<StaticKeys>> {
    // Discard the parser's message, because it could quote a secret.
    let malformed = |_| Error::new(Kind::Invalid, "attach: malformed keys");
    (!json.is_empty()).then(|| serde_json::from_str(json).map_err(malformed)).transpose()
}

fn canonical(spec: &SourceSpec) -> Result<String> {
    serde_json::to_string(spec)
        .map_err(|e| Error::new(Kind::Invalid, "attach: cannot serialize the source").caused_by(e))
}

/// Deserializes a source and checks that it is canonical: rebuilding it from its URL and options
/// must yield the same value.
pub(crate) fn checked_spec(json: &str) -> Result<SourceSpec> {
    let spec: SourceSpec =
        serde_json::from_str(json).map_err(|e| Error::new(Kind::Invalid, "attach: malformed source").caused_by(e))?;
    spec.check_canonical()?;
    Ok(spec)
}

/// Replaces everything in `spec` that refers to this host with what the caller has sent.
pub(crate) fn self_contained(mut spec: SourceSpec, request: &Attach) -> Result<SourceSpec> {
    spec.mirror = None;
    if spec.needs_keys() {
        if request.keys_json.is_empty() {
            return Err(refusal("credentials", &spec));
        }
        spec.secret = SecretRef::Keys;
    }
    if spec.option(CA_FILE).is_some() {
        if !request.ca_pem.starts_with(PEM_START) {
            return Err(refusal("CA files", &spec));
        }
        spec.options.insert(CA_FILE.into(), request.ca_pem.clone());
    }
    Ok(spec)
}

/// Returns the error for a caller that wants the worker to use its own credentials or CA files.
pub(crate) fn refusal(what: &str, spec: &SourceSpec) -> Error {
    let text = format!(
        "a worker does not use its own {what} for {} at a caller's request; upgrade the mount, which then sends its \
         own, or define a dataset with them",
        spec.url()
    );
    Error::new(Kind::PermissionDenied, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_backend::objects::{Condition, MARK, Metadata, mark_of};
    use efc_testkit::{OssOptions, OssServer};

    #[test]
    fn only_the_writer_of_a_version_passes_as_its_author() {
        let server = OssServer::start_with(OssOptions::s3()).expect("server");
        server.create_bucket("b");
        tokio::runtime::Runtime::new().expect("runtime").block_on(check_authors(&server));
    }

    async fn check_authors(server: &OssServer) {
        let target = server.target();
        let options = [("endpoint".into(), server.endpoint())].into();
        let spec = SourceSpec::parse("s3://b", options, SecretRef::Keys).expect("spec");
        let keys = serde_json::json!({ "id": target.key_id, "secret": target.secret }).to_string();
        let connect: Connector =
            Arc::new(|spec, keys| Box::pin(async move { efc_backend::connect(&spec, keys.as_ref()).await }));
        let source = Sources::new(connect, false).attach(spec, &keys, None).await.expect("attach");
        let key = Bytes::from("key");
        let objects = source.objects().await.expect("connect").expect("bucket");
        let metadata = Metadata { other: [(MARK.into(), mark_of(b"secret"))].into(), ..Metadata::default() };
        let node = objects.put(&key, vec!["data".into()], &metadata, &Condition::Any).await.expect("put");
        let content = |size| ContentId::new(source.id, &key, &node.version, size);
        source.check_author(&key, content(4), b"secret").await.expect("the writer");
        for (content, secret) in [(content(4), &b"guess"[..]), (content(5), b"secret")] {
            let refused = source.check_author(&key, content, secret).await.expect_err("not the writer");
            assert_eq!(refused.kind(), Kind::PermissionDenied);
        }
    }
}
