//! The first messages on a connection.

use super::Identity;
use bytes::BytesMut;
use efc_common::policy::CachePolicy;
use efc_common::source::{PEM_START, SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::frame::{self, Message, PROTOCOL_VERSION};
use efc_proto::status::from_fail;

pub(super) fn hello(me: &Identity, share: bool) -> data::Hello {
    let Identity { cluster, peer, epoch, .. } = me.clone();
    data::Hello { protocol: PROTOCOL_VERSION, cluster, peer, epoch, share, ..Default::default() }
}

pub(super) fn greeting(me: &Identity, share: bool) -> Result<BytesMut> {
    frame::encode_head(0, 0, &hello(me, share).into(), 0)
}

/// Returns all that a worker needs to reach a source, and to cache its data.
pub(crate) async fn describe_source(
    spec: &SourceSpec,
    keys: Option<&StaticKeys>,
    cache: CachePolicy,
) -> Result<data::Attach> {
    let json = |r: serde_json::Result<String>| r.map_err(|e| Error::new(Kind::Invalid, "encode source").caused_by(e));
    let spec_json = json(serde_json::to_string(spec))?;
    let keys_json = keys.map_or(Ok(String::new()), |k| json(serde_json::to_string(k)))?;
    let ttl_ms = cache.ttl.map_or(0, |t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX).max(1));
    let CachePolicy { pin, dataset, revision: dataset_revision, .. } = cache;
    let ca_pem = authorities(spec).await;
    Ok(data::Attach { slot: 0, spec_json, keys_json, ttl_ms, pin, dataset, ca_pem, dataset_revision })
}

/// Returns the certificates in the source's `ca_file`, without anything else in that file. An
/// unreadable file yields none, and this process's own backend reports it.
async fn authorities(spec: &SourceSpec) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let Some(path) = spec.option("ca_file") else { return String::new() };
    let text = tokio::fs::read_to_string(path).await.unwrap_or_default();
    let bodies = text.split(PEM_START).skip(1).filter_map(|rest| rest.split_once(END));
    bodies.map(|(body, _)| format!("{PEM_START}{body}{END}\n")).collect()
}

/// Returns the worker's `Hello` from its first frame, or the reason why it cannot be used.
pub(super) fn check_hello(reply: Option<frame::Frame>) -> Result<data::Hello> {
    match reply.map(|f| f.message) {
        Some(Message::Hello(h)) if h.protocol == PROTOCOL_VERSION => Ok(h),
        Some(Message::Hello(h)) => {
            Err(Error::new(Kind::Unsupported, "worker uses a different protocol version; upgrade the older side")
                .with("ours", PROTOCOL_VERSION)
                .with("theirs", h.protocol))
        }
        Some(Message::Fail(f)) => Err(from_fail(&f)),
        Some(m) => {
            Err(Error::new(Kind::Corrupt, "worker did not reply with a Hello message").with("message", m.name()))
        }
        None => Err(Error::new(Kind::Unavailable, "worker closed the connection during the handshake")),
    }
}
