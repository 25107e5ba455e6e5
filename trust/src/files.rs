//! The certificate of this process, and the authority it believes: `ca.crt`, `tls.crt` and
//! `tls.key` in one directory, the names that Kubernetes gives them in a Secret.
//!
//! The files are looked at whenever a connection begins, so certificates are replaced while
//! everything runs. To replace the authority as well, first add the new one to each `ca.crt`, then
//! replace the certificates, then remove the old authority.
//!
//! One file can stand for the directory: the certificate, the authorities and the key
//! ([`crate::authority::Certificate::text`]). So a process that has no such directory can be handed
//! an open file.

use crate::role::{Peer, Standing};
use efc_common::events::{self, EventKind};
use efc_common::metrics::{counter, gauge};
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, version::TLS13};
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};
use webpki::{EndEntityCert, KeyUsage};

/// The authorities that are believed.
pub(crate) const AUTHORITY_FILE: &str = "ca.crt";
/// The certificate shown to others.
pub(crate) const CERTIFICATE_FILE: &str = "tls.crt";
/// Its private key.
pub(crate) const KEY_FILE: &str = "tls.key";
/// From so long before its end on, each day's first connection logs that the certificate expires.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * DAY_SECS);
const DAY_SECS: u64 = 86_400;
/// Peers whose refusal was logged. When there are more, all may be logged once again.
const STRANGERS_MAX: usize = 1024;

/// Connections from one address whose other side is not known yet. Only so many descriptors and so
/// much memory can a stranger take.
const ARRIVALS_MAX: usize = 128;

/// How a process proves who it is. The options of every command that talks to others.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct TrustArgs {
    /// Directory with the certificate of this process: ca.crt, tls.crt and tls.key (see `efc pki`)
    #[arg(long, env = "EFC_PKI", value_name = "DIR", global = true)]
    pub pki: Option<PathBuf>,
    /// Without a certificate in --pki: talk to other hosts without encryption, and let everybody in
    /// who reaches this process
    #[arg(long, env = "EFC_INSECURE", value_parser = is_yes, num_args = 0, default_missing_value = "yes", global = true)]
    pub insecure: bool,
}

impl TrustArgs {
    /// What the environment says, for commands that take mount options in place of these.
    pub fn of_environment() -> TrustArgs {
        let insecure = std::env::var("EFC_INSECURE").is_ok_and(|text| is_yes(&text) == Ok(true));
        let pki = std::env::var_os("EFC_PKI").filter(|dir| !dir.is_empty());
        TrustArgs { pki: pki.and_then(|dir| std::path::absolute(dir).ok()), insecure }.settled()
    }

    /// Either a certificate or none. A pod whose Secret is optional has both arguments, and an
    /// empty directory if there is no Secret. Whatever else is wrong with the directory is an error
    /// later.
    fn settled(self) -> TrustArgs {
        // Kubelet puts files of its own into it.
        let is_empty = |dir: &Path| fs::read_dir(dir).is_ok() && !files(dir).iter().any(|file| file.exists());
        match self {
            TrustArgs { pki: Some(dir), insecure: true } if is_empty(&dir) => TrustArgs { pki: None, insecure: true },
            TrustArgs { pki: Some(dir), .. } => TrustArgs { pki: Some(dir), insecure: false },
            other => other,
        }
    }

    /// Reads the files.
    ///
    /// # Errors
    /// As [`Trust::load`].
    pub fn load(&self) -> Result<Trust> {
        match self.clone().settled() {
            TrustArgs { pki: Some(dir), .. } => Trust::load(&dir),
            TrustArgs { insecure: true, .. } => Ok(Trust::insecure()),
            TrustArgs { insecure: false, .. } => Ok(Trust::host_only()),
        }
    }
}

/// Whom this process believes, and what it shows them. Clones share it.
#[derive(Clone)]
pub struct Trust {
    shared: Arc<Shared>,
}

struct Shared {
    mode: Mode,
    strangers: Mutex<HashSet<(Option<IpAddr>, String)>>,
    arrivals: Mutex<HashMap<IpAddr, usize>>,
}

enum Mode {
    HostOnly,
    Insecure,
    Certificate { dir: PathBuf, loaded: Mutex<Loaded> },
}

/// The files as they were read last.
struct Loaded {
    stamp: Stamp,
    configs: Configs,
    /// When it was last logged that the certificate expires.
    warned: Option<Instant>,
}

/// Both sides of TLS. A worker is a server to mounts and a client of the masters.
#[derive(Clone)]
pub(crate) struct Configs {
    /// What the own certificate says.
    pub(crate) own: Arc<Peer>,
    /// Its end, Unix time in seconds.
    expires: u64,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    /// Also accepts clients without a certificate, such as browsers.
    pub(crate) open_server: Arc<ServerConfig>,
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
}

/// Tells whether files have changed: inode, size and time of each.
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
        Trust { shared: Arc::new(Shared { mode, strangers: Mutex::default(), arrivals: Mutex::default() }) }
    }

    /// Without a certificate: talks to processes on this host only.
    pub fn host_only() -> Trust {
        Trust::new(Mode::HostOnly)
    }

    /// Talks to everybody, in the clear.
    pub fn insecure() -> Trust {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!("insecure: links to other hosts are neither encrypted nor authenticated");
        });
        Trust::new(Mode::Insecure)
    }

    /// Does it do without certificates?
    pub fn is_insecure(&self) -> bool {
        matches!(self.shared.mode, Mode::Insecure)
    }

    /// Shows the certificate in `dir`, which may also be one file, and believes the authorities
    /// there.
    ///
    /// # Errors
    /// [`Kind::Invalid`] naming the file that is missing or of no use.
    pub fn load(dir: &Path) -> Result<Trust> {
        let stamp = stamp(dir)?;
        let configs = read(dir)?;
        Ok(Trust::new(Mode::Certificate {
            dir: dir.into(),
            loaded: Mutex::new(Loaded { stamp, configs, warned: None }),
        }))
    }

    /// May this process listen there?
    ///
    /// # Errors
    /// [`Kind::Invalid`] if other hosts reach the address and there is no certificate.
    pub fn check_listener(&self, addr: SocketAddr) -> Result<()> {
        if !matches!(self.shared.mode, Mode::HostOnly) || is_local(addr.ip()) {
            return Ok(());
        }
        Err(Error::new(
            Kind::Invalid,
            format!(
                "other hosts reach {addr}, so this process needs a certificate: make one with `efc pki` and give its \
                 directory with --pki; --insecure lets everybody in"
            ),
        ))
    }

    /// What to speak TLS with to somebody at `ip`; `None`: no TLS.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if it is another host, and there is no certificate to show it.
    pub(crate) fn configs_for(&self, ip: IpAddr) -> Result<Option<Configs>> {
        if is_local(ip) {
            return Ok(None);
        }
        match &self.shared.mode {
            Mode::Insecure => Ok(None),
            Mode::Certificate { .. } => Ok(self.configs()),
            Mode::HostOnly => Err(Error::new(
                Kind::Invalid,
                "another host wants to see a certificate: give the directory of one with --pki (mounts: -o pki=DIR), \
                 or, if that cluster is insecure, --insecure (-o insecure)",
            )
            .with("host", ip)),
        }
    }

    /// What to speak TLS with; `None` without a certificate. Reads the files again if they have
    /// changed.
    pub(crate) fn configs(&self) -> Option<Configs> {
        let Mode::Certificate { dir, loaded } = &self.shared.mode else { return None };
        let mut loaded = loaded.lock();
        // While somebody replaces the files, they may be missing for a moment, or not fit each
        // other. Then the last ones that did are used on.
        if let Ok(now) = stamp(dir)
            && now != loaded.stamp
        {
            loaded.stamp = now;
            match read(dir) {
                Ok(configs) => {
                    tracing::info!(dir = %dir.display(), "new certificate");
                    loaded.configs = configs;
                }
                Err(e) => tracing::warn!(error = %e, "the new certificate is of no use; the old one is used on"),
            }
        }
        gauge!("efc_certificate_expires").set(loaded.configs.expires as f64);
        let left = Duration::from_secs(loaded.configs.expires.saturating_sub(UnixTime::now().as_secs()));
        if left < EXPIRES_SOON && loaded.warned.is_none_or(|at| at.elapsed().as_secs() > DAY_SECS) {
            loaded.warned = Some(Instant::now());
            let days = left.as_secs() / DAY_SECS;
            let state = if left.is_zero() { "has expired" } else { "expires soon" };
            tracing::warn!(dir = %dir.display(), days, "the certificate {state}: renew it, see docs/SECURITY.md");
        }
        Some(loaded.configs.clone())
    }

    /// What our own certificate says of us; `None` without one.
    pub fn own(&self) -> Option<Arc<Peer>> {
        self.configs().map(|configs| configs.own)
    }

    /// Who somebody at `ip` is that has shown no certificate.
    pub(crate) fn without_certificate(&self, ip: IpAddr) -> Peer {
        let is_believed = self.is_insecure() || is_local(ip);
        let standing = if is_believed { Standing::Trusted } else { Standing::Stranger };
        Peer::without_certificate(Some(ip), standing)
    }

    /// Counts somebody among those of whom nobody knows yet who they are, until the answer is
    /// dropped. `None`: too many have come from there.
    pub fn arrival(&self, ip: IpAddr) -> Option<Arrival> {
        let mut arrivals = self.shared.arrivals.lock();
        let count = arrivals.entry(ip).or_default();
        (*count < ARRIVALS_MAX).then(|| {
            *count += 1;
            Arrival { trust: self.clone(), ip }
        })
    }

    /// Logs and counts that somebody was turned away: once for each reason, however often he tries.
    pub fn refused(&self, ip: Option<IpAddr>, why: &Error) {
        counter!("efc_strangers_total").increment(1);
        let mut strangers = self.shared.strangers.lock();
        if strangers.len() >= STRANGERS_MAX {
            strangers.clear();
        }
        // Without details, which may differ each time.
        if strangers.insert((ip, why.message().to_string())) {
            let from = ip.map_or_else(|| "this host".to_string(), |ip| ip.to_string());
            tracing::warn!(from, error = %why, "refused a connection or a call");
            events::record(EventKind::Refusal, format!("Refused a caller from {from}: {}.", why.message()));
        }
    }

    /// As [`Trust::refused`], with the error for a peer whose role does not allow `what`.
    pub fn refused_role(&self, peer: &Peer, what: &str) -> Error {
        let e = Error::new(Kind::PermissionDenied, format!("the role of this certificate does not allow {what}"))
            .with("peer", peer);
        self.refused(peer.ip, &e);
        e
    }
}

/// Somebody of whom nobody knows yet who he is.
pub struct Arrival {
    trust: Trust,
    ip: IpAddr,
}

impl Drop for Arrival {
    fn drop(&mut self) {
        let mut arrivals = self.trust.shared.arrivals.lock();
        if let Some(count) = arrivals.get_mut(&self.ip) {
            *count -= 1;
            if *count == 0 {
                arrivals.remove(&self.ip);
            }
        }
    }
}

fn is_yes(text: &str) -> std::result::Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "y" | "true" | "on" | "1" => Ok(true),
        "no" | "n" | "false" | "off" | "0" | "" => Ok(false),
        _ => Err("write yes or no".into()),
    }
}

/// Is it this host, whatever the notation?
fn is_local(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// The files of the authorities, the certificate and the key: one each in `dir`, or all of them
/// `dir` itself if that is a file.
fn files(dir: &Path) -> [PathBuf; 3] {
    let is_file = dir.is_file();
    [AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE].map(|name| if is_file { dir.into() } else { dir.join(name) })
}

fn stamp(dir: &Path) -> Result<Stamp> {
    let mut stamp = Stamp::default();
    for (path, place) in files(dir).iter().zip(&mut stamp) {
        let file = fs::metadata(path).map_err(|e| {
            let text = format!("cannot read {}: --pki wants a directory with ca.crt, tls.crt, tls.key", path.display());
            Error::new(Kind::Invalid, text).caused_by(e)
        })?;
        *place = (file.ino(), file.size(), file.mtime(), file.mtime_nsec());
    }
    Ok(stamp)
}

fn read(dir: &Path) -> Result<Configs> {
    let bad = |path: &Path, e: Box<dyn std::error::Error + Send + Sync>| {
        Error::new(Kind::Invalid, format!("{} is of no use", path.display())).caused_by(e)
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
    // In the one file, the own certificate comes first.
    let own = usize::from(authority_file == certificate_file);
    for authority in certificates(&authority_file)?.into_iter().skip(own) {
        roots.add(authority).map_err(|e| bad(&authority_file, e.into()))?;
    }
    let roots = Arc::new(roots);
    let chain = certificates(&certificate_file)?;
    let own = Peer::of_certificates(None, Some(&chain)).map_err(|e| bad(&certificate_file, e.into()))?;
    let expires = chain.first().and_then(end_of).ok_or_else(|| bad(&certificate_file, "it has no end".into()))?;
    let key = PrivateKeyDer::from_pem_file(&key_file).map_err(|e| bad(&key_file, e.into()))?;

    let provider = Arc::new(provider());
    let mut client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(|e| bad(&certificate_file, e.into()))?
        .with_root_certificates(roots.clone())
        .with_client_auth_cert(chain.clone(), key.clone_key())
        .map_err(|e| bad(&key_file, e.into()))?;
    // A resumed session would outlast the authority that it was built on.
    client.resumption = rustls::client::Resumption::disabled();
    client.enable_secret_extraction = true;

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
        server.enable_secret_extraction = true;
        Ok::<_, Error>(Arc::new(server))
    };
    let (server, open_server) = (server_with(verifier.clone())?, server_with(lenient)?);
    Ok(Configs { own: Arc::new(own), expires, client: Arc::new(client), server, open_server, verifier })
}

/// The end of a certificate, Unix time in seconds. webpki has no call for it, but names it in the
/// error for a certificate that has expired. In the last second of the year 9999, all have.
fn end_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let late = UnixTime::since_unix_epoch(Duration::from_secs(253_402_300_799));
    match certificate.verify_for_usage(&[], &[], &[], late, KeyUsage::client_auth(), None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after.as_secs()),
        _ => Some(late.as_secs()),
    }
}

/// AES-128 goes first: it is the fastest, and strong enough for decades.
fn provider() -> CryptoProvider {
    let mut provider = crate::ring_provider();
    provider.cipher_suites.sort_by_key(|s| s.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}
