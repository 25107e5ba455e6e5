//! Loads this process's certificate and trusted authorities into a [`Trust`], which every client
//! and server uses to secure its connections.
//!
//! The files are `ca.crt`, `tls.crt` and `tls.key` in one directory, named as in a Kubernetes
//! Secret. They are checked for changes on each new connection, so certificates can be replaced
//! without a restart. To replace the authority too, first add the new one to every `ca.crt`, then
//! replace the certificates, and finally remove the old authority.
//!
//! A single file with the certificate, authorities and key can be used instead of the directory
//! ([`crate::authority::Certificate::text`]). This lets a process without access to the directory
//! receive its certificate as an open file.

use crate::revocation::Revocations;
use crate::role::{Peer, Standing};
use crate::strangers::{Strangers, UnauthenticatedPermit};
use efc_common::cli::absolute_path;
use efc_common::events::{self, EventKind};
use efc_common::metrics::{counter, gauge};
use efc_common::{Error, Kind, Result};
use fs_err as fs;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, version::TLS13};
use std::collections::HashSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The certificates of the trusted authorities.
pub const AUTHORITY_FILE: &str = "ca.crt";
/// The certificate that is presented to peers.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// The private key for that certificate.
pub const KEY_FILE: &str = "tls.key";
/// The authority's private key. Anyone who has it can impersonate any member of the cluster.
pub const AUTHORITY_KEY_FILE: &str = "ca.key";
/// When the certificate expires within this time, new connections log a warning once a day.
const EXPIRES_SOON: Duration = Duration::from_secs(21 * DAY_SECS);
const DAY_SECS: u64 = 86_400;
/// The number of logged refusals to remember. At this limit the set is cleared, so each refusal may
/// be logged again.
const LOGGED_REFUSALS_MAX: usize = 1024;

/// The authentication options of every command that talks to other processes.
#[derive(Debug, Clone, Default)]
#[cfg_attr(feature = "clap", derive(clap::Args))]
pub struct TrustArgs {
    /// Directory with the certificate of this process: ca.crt, tls.crt and tls.key (see `efc pki`)
    #[cfg_attr(feature = "clap", arg(long, env = "EFC_PKI", value_name = "DIR", global = true, display_order = 100))]
    pub pki: Option<PathBuf>,
    /// Without --pki, talk to other hosts unencrypted and accept all peers
    #[cfg_attr(feature = "clap", arg(long, env = "EFC_INSECURE", global = true, display_order = 100))]
    #[cfg_attr(feature = "clap", arg(value_parser = is_yes, num_args = 0, default_missing_value = "yes"))]
    pub insecure: bool,
}

impl TrustArgs {
    /// Reads the options from the environment, for commands that take mount options instead of
    /// these flags.
    pub fn from_env() -> TrustArgs {
        let insecure = std::env::var("EFC_INSECURE").is_ok_and(|text| is_yes(&text) == Ok(true));
        let pki = std::env::var_os("EFC_PKI").filter(|dir| !dir.is_empty());
        TrustArgs { pki: pki.and_then(|dir| absolute_path(dir).ok()), insecure }
    }

    /// Returns the [`Trust`] that these options select.
    ///
    /// # Errors
    /// See [`Trust::load`].
    pub fn load(&self) -> Result<Trust> {
        match self {
            TrustArgs { pki: Some(dir), .. } => Trust::load(dir),
            TrustArgs { insecure: true, .. } => Ok(Trust::insecure()),
            TrustArgs { insecure: false, .. } => Ok(Trust::host_only()),
        }
    }
}

/// This process's certificate and its policy for trusting peers. Clones share the same state.
#[derive(Clone)]
pub struct Trust {
    shared: Arc<TrustState>,
}

struct TrustState {
    mode: Mode,
    /// The address and reason of each refusal that has been logged.
    logged_refusals: Mutex<HashSet<(Option<IpAddr>, String)>>,
    strangers: Strangers,
    revocations: watch::Sender<Revocations>,
}

enum Mode {
    HostOnly,
    Insecure,
    Certificate { dir: PathBuf, loaded: Mutex<Loaded> },
}

/// The most recently loaded certificate.
struct Loaded {
    stamp: Stamp,
    configs: Configs,
    /// When the last expiry warning was logged.
    warned: Option<Instant>,
}

/// The client and server TLS configurations. A process may need both. For example, a worker is a
/// server for mounts and a client of the masters.
#[derive(Clone)]
pub(crate) struct Configs {
    /// The identity in this process's certificate.
    pub(crate) own: Arc<Peer>,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    /// Like `server`, but also accepts clients without a certificate, such as browsers.
    pub(crate) open_server: Arc<ServerConfig>,
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
}

/// The inode, size and modification time of each file, used to detect changes.
type Stamp = [(u64, u64, i64, i64); 3];

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.shared.mode {
            Mode::HostOnly => f.write_str("Trust(this host)"),
            Mode::Insecure => f.write_str("Trust(everybody)"),
            Mode::Certificate { dir, .. } => write!(f, "Trust({})", dir.display()),
        }
    }
}

impl Default for Trust {
    fn default() -> Self {
        Trust::host_only()
    }
}

impl Trust {
    fn new(mode: Mode) -> Trust {
        Trust {
            shared: Arc::new(TrustState {
                mode,
                logged_refusals: Mutex::default(),
                strangers: Strangers::default(),
                revocations: watch::Sender::default(),
            }),
        }
    }

    /// Learns revocations, each given as a role's name, a holder and a time. Connections with the
    /// revoked peers then fail. Nothing is ever unlearned, so an outdated list does no harm.
    pub fn revoke<'a>(&self, revocations: impl IntoIterator<Item = (&'a str, &'a str, u64)>) {
        self.shared.revocations.send_if_modified(|known| {
            revocations.into_iter().filter(|(role, name, at_us)| known.add(role, name, *at_us)).count() > 0
        });
    }

    /// Returns the time of the latest revocation that this process knows, or 0.
    pub fn last_revocation_us(&self) -> u64 {
        self.shared.revocations.borrow().last_us
    }

    /// Returns whether the certificate of `peer` is revoked.
    pub(crate) fn is_revoked(&self, peer: &Peer) -> bool {
        self.shared.revocations.borrow().covers(peer)
    }

    /// Completes when the certificate of `peer` is revoked.
    pub(crate) async fn until_revoked(self, peer: Peer) {
        // The sender lives as long as `self`.
        let _ = self.shared.revocations.subscribe().wait_for(|known| known.covers(&peer)).await;
    }

    /// Returns a policy without a certificate that only allows connections within this host.
    pub fn host_only() -> Trust {
        Trust::new(Mode::HostOnly)
    }

    /// Returns a policy that trusts every peer and uses no encryption.
    pub fn insecure() -> Trust {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!("insecure: links to other hosts are neither encrypted nor authenticated");
        });
        Trust::new(Mode::Insecure)
    }

    /// Returns whether every peer is trusted without a certificate.
    pub fn is_insecure(&self) -> bool {
        matches!(self.shared.mode, Mode::Insecure)
    }

    /// Loads the certificate and trusted authorities from `dir`, which may also be a single file.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] with the name of the missing or invalid file.
    pub fn load(dir: &Path) -> Result<Trust> {
        let stamp = stamp(dir)?;
        let configs = read(dir)?;
        Ok(Trust::new(Mode::Certificate {
            dir: dir.into(),
            loaded: Mutex::new(Loaded { stamp, configs, warned: None }),
        }))
    }

    /// Suppresses the certificate's expiry warning for one day. This is for commands that are about
    /// to replace the certificate.
    #[must_use]
    pub fn without_expiry_warning(self) -> Trust {
        if let Mode::Certificate { loaded, .. } = &self.shared.mode {
            loaded.lock().warned = Some(Instant::now());
        }
        self
    }

    /// Checks that this process may listen on `addr`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if other hosts can reach the address, and this process has no
    /// certificate and is not in insecure mode.
    pub fn check_listener(&self, addr: SocketAddr) -> Result<()> {
        if !matches!(self.shared.mode, Mode::HostOnly) || is_local(addr.ip()) {
            return Ok(());
        }
        Err(Error::new(
            Kind::Invalid,
            format!(
                "other hosts can reach {addr}, so this process needs a certificate: create one with `efc pki` and pass its directory with --pki, or use --insecure to accept all peers"
            ),
        ))
    }

    /// Returns the TLS configurations for connecting to `ip`, or `None` to use plaintext.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if `ip` is another host and the policy is [`Trust::host_only`].
    pub(crate) fn configs_for(&self, ip: IpAddr) -> Result<Option<Configs>> {
        if is_local(ip) {
            return Ok(self.configs());
        }
        match &self.shared.mode {
            Mode::Insecure => Ok(None),
            Mode::Certificate { .. } => Ok(self.configs()),
            Mode::HostOnly => Err(Error::new(
                Kind::Invalid,
                "connecting to another host requires a certificate: pass its directory with --pki (mounts: -o pki=DIR), or use --insecure (-o insecure) if that cluster is insecure",
            )
            .with("host", ip)),
        }
    }

    /// Returns the TLS configurations, or `None` without a certificate. Reloads the files if they
    /// have changed.
    pub(crate) fn configs(&self) -> Option<Configs> {
        let Mode::Certificate { dir, loaded } = &self.shared.mode else { return None };
        let mut loaded = loaded.lock();
        // While the files are being replaced, they may briefly be missing or mismatched. Keep the
        // last valid configuration in that case.
        if let Ok(now) = stamp(dir)
            && now != loaded.stamp
        {
            loaded.stamp = now;
            match read(dir) {
                Ok(configs) => {
                    tracing::info!(dir = %dir.display(), "loaded a new certificate");
                    loaded.configs = configs;
                }
                Err(e) => tracing::warn!(error = %e, "the new certificate is invalid; keeping the old one"),
            }
        }
        let expires = loaded.configs.own.issuance.expires;
        gauge!("efc_certificate_expires").set(expires as f64);
        let left = Duration::from_secs(expires.saturating_sub(UnixTime::now().as_secs()));
        if left < EXPIRES_SOON && loaded.warned.is_none_or(|at| at.elapsed().as_secs() > DAY_SECS) {
            loaded.warned = Some(Instant::now());
            let days = left.as_secs() / DAY_SECS;
            let state = if left.is_zero() { "has expired" } else { "expires soon" };
            tracing::warn!(
                dir = %dir.display(),
                days,
                "the certificate {state}: renew it, see docs/guides/security.md"
            );
        }
        Some(loaded.configs.clone())
    }

    /// Returns the identity in this process's certificate, if it has one.
    pub fn own(&self) -> Option<Arc<Peer>> {
        self.configs().map(|configs| configs.own)
    }

    /// Returns the identity of the peer of `socket`, which presented no certificate.
    ///
    /// The loopback counts only in a cluster without certificates. A pod on its host's network
    /// reaches it too, and usually runs as user 0.
    pub(crate) fn without_certificate(&self, socket: &tokio::net::TcpStream) -> Result<Peer> {
        let peer = socket.peer_addr()?;
        let standing = match self.shared.mode {
            Mode::Insecure => Standing::Trusted,
            Mode::Certificate { .. } => Standing::Unauthenticated,
            Mode::HostOnly if !is_local(peer.ip()) => Standing::Unauthenticated,
            Mode::HostOnly if crate::local::is_privileged(peer, socket.local_addr()?) => Standing::Trusted,
            // A closed socket has no owner, so even root's would be reported as a refused caller.
            Mode::HostOnly if crate::local::has_hung_up(socket) => {
                return Err(Error::new(Kind::Unavailable, "the peer has disconnected"));
            }
            Mode::HostOnly => Standing::LocalUser,
        };
        Ok(Peer::without_certificate(Some(peer.ip().to_canonical()), standing))
    }

    /// Returns when this process's certificate expires, in Unix seconds, or 0 if it has none.
    pub fn certificate_end(&self) -> u64 {
        self.own().map_or(0, |own| own.issuance.expires)
    }

    /// Counts a new connection as unauthenticated until the returned permit is dropped. Returns
    /// `None` if the peer has already gone.
    pub fn admit(&self, socket: &tokio::net::TcpStream) -> Option<UnauthenticatedPermit> {
        self.shared.strangers.admit(socket)
    }

    /// Records that a peer was refused. Every refusal is counted, but each combination of address,
    /// certificate and reason is logged only once.
    pub fn refused(&self, ip: Option<IpAddr>, why: &Error) {
        counter!("efc_auth_refusals_total").increment(1);
        let mut logged = self.shared.logged_refusals.lock();
        if logged.len() >= LOGGED_REFUSALS_MAX {
            logged.clear();
        }
        // Leave out the error's other details, because they may differ each time.
        if logged.insert((ip, format!("{} {}", why.context("peer").unwrap_or_default(), why.message()))) {
            let from = ip.map_or_else(|| "this host".to_string(), |ip| ip.to_string());
            tracing::warn!(from, error = %why, "refused a connection or a call");
            events::record(EventKind::Refusal, format!("Refused a caller from {from}: {}.", why.message()));
        }
    }

    /// Returns the error for a peer whose role does not allow `what`, and records it with
    /// [`Trust::refused`].
    pub fn refused_role(&self, peer: &Peer, what: &str) -> Error {
        let text = match peer.standing {
            Standing::LocalUser => {
                format!("on this host, {what} needs root, the server's own user or a certificate; try sudo or --pki")
            }
            Standing::Token(_) => format!("a join token may not use {what}; get a certificate with `efc token use`"),
            Standing::Revoked => "this certificate has been revoked; ask an administrator for a new one".into(),
            Standing::Unauthenticated => format!("a caller without a certificate may not use {what}; pass --pki DIR"),
            _ => format!("the role of this certificate does not allow {what}"),
        };
        let e = Error::new(Kind::PermissionDenied, text).with("peer", peer);
        self.refused(peer.ip, &e);
        e
    }
}

fn is_yes(text: &str) -> std::result::Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "y" | "true" | "on" | "1" => Ok(true),
        "no" | "n" | "false" | "off" | "0" | "" => Ok(false),
        _ => Err("expected yes or no".into()),
    }
}

/// Returns whether `ip` is a loopback address, including an IPv4-mapped one.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Returns the paths of the authorities, the certificate and the key. If `dir` is a single file,
/// all three are that file.
fn files(dir: &Path) -> [PathBuf; 3] {
    let is_file = dir.is_file();
    [AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE].map(|name| if is_file { dir.into() } else { dir.join(name) })
}

fn stamp(dir: &Path) -> Result<Stamp> {
    let mut stamp = Stamp::default();
    for (path, entry) in files(dir).iter().zip(&mut stamp) {
        let file = fs::metadata(path).map_err(|e| {
            let text = format!("cannot read {}: --pki needs a directory with ca.crt, tls.crt, tls.key", path.display());
            Error::new(Kind::Invalid, text).caused_by(e)
        })?;
        *entry = (file.ino(), file.size(), file.mtime(), file.mtime_nsec());
    }
    Ok(stamp)
}

fn read(dir: &Path) -> Result<Configs> {
    let bad = |path: &Path, e: Box<dyn std::error::Error + Send + Sync>| {
        Error::new(Kind::Invalid, format!("{} is invalid", path.display())).caused_by(e)
    };
    let certificates = |path: &Path| -> Result<Vec<CertificateDer<'static>>> {
        let all: std::result::Result<Vec<_>, _> = CertificateDer::pem_file_iter(path).and_then(|all| all.collect());
        match all {
            Ok(all) if all.is_empty() => Err(bad(path, "it has no certificate".into())),
            other => other.map_err(|e| bad(path, e.into())),
        }
    };
    let [authority_file, certificate_file, key_file] = files(dir);
    let mut roots = RootCertStore::empty();
    // In the single-file format, skip the first certificate, which is this process's own.
    let own = usize::from(authority_file == certificate_file);
    for authority in certificates(&authority_file)?.into_iter().skip(own) {
        roots.add(authority).map_err(|e| bad(&authority_file, e.into()))?;
    }
    let roots = Arc::new(roots);
    let chain = certificates(&certificate_file)?;
    let own = Peer::from_certificates(None, Some(&chain)).map_err(|e| bad(&certificate_file, e.into()))?;
    let key = PrivateKeyDer::from_pem_file(&key_file).map_err(|e| bad(&key_file, e.into()))?;

    let provider = Arc::new(provider());
    let mut client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(|e| bad(&certificate_file, e.into()))?
        .with_root_certificates(roots.clone())
        .with_client_auth_cert(chain.clone(), key.clone_key())
        .map_err(|e| bad(&key_file, e.into()))?;
    // A resumed session could remain valid after its authority has been removed.
    client.resumption = rustls::client::Resumption::disabled();

    let verifiers = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
    let verifier = verifiers.clone().build().map_err(|e| bad(&authority_file, e.into()))?;
    let lenient = verifiers.allow_unauthenticated().build().map_err(|e| bad(&authority_file, e.into()))?;
    let server_with = |verifier| {
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|e| bad(&certificate_file, e.into()))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(|e| bad(&key_file, e.into()))?;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok::<_, Error>(Arc::new(server))
    };
    let server = server_with(verifier.clone())?;
    let open_server = server_with(lenient)?;
    Ok(Configs { own: Arc::new(own), client: Arc::new(client), server, open_server, verifier })
}

/// Returns a provider that prefers AES-128, which is the fastest cipher and strong enough for
/// decades.
fn provider() -> CryptoProvider {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|s| s.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

/// Returns words such as "expires in 3 days", if an operator should renew a certificate that
/// expires at `end`, in Unix seconds. 0 stands for no certificate.
pub fn ends_soon(end: u64) -> Option<String> {
    let left = end.saturating_sub(UnixTime::now().as_secs());
    if end == 0 || left >= EXPIRES_SOON.as_secs() {
        return None;
    }
    Some(match left.div_ceil(DAY_SECS) {
        0 => "has expired".into(),
        1 => "expires within a day".into(),
        days => format!("expires in {days} days"),
    })
}
