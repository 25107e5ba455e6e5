//! The cluster's certificate authority, and the file and token formats of its certificates.
//!
//! `efc pki` uses this module to issue certificates offline. Masters issue certificates online, to
//! processes that present a join token. A join token is a short-lived certificate without a role of
//! its own, encoded as text together with its key.

use crate::files::{AUTHORITY_FILE, AUTHORITY_KEY_FILE, CERTIFICATE_FILE, KEY_FILE};
use crate::issuance::Issuance;
use crate::role::{DOMAIN, Peer, Permission, Role};
use efc_common::error::Context;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use fs_err::os::unix::fs::OpenOptionsExt;
use fs_err::{self as fs, OpenOptions};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
};
use std::fmt;
use std::fs::Metadata;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The subject name of every EFC authority, and so the issuer name in its certificates.
const AUTHORITY_NAME: &str = "EFC authority";
const AUTHORITY_VALIDITY: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Certificates are backdated by this much, in case another host's clock is behind.
const CLOCK_SKEW: Duration = Duration::from_secs(300);

/// Issues the certificates that a cluster trusts.
pub struct Authority {
    certificate: String,
    key: KeyPair,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

/// The identity and permissions to put in a certificate.
#[derive(Debug, Clone)]
pub struct Subject {
    /// The role, which decides what the holder may do.
    pub role: Role,
    /// The holder's name, which must be a valid DNS name. Empty for a shared certificate, or for a
    /// join token that fits any unused name.
    pub name: String,
    /// The datasets that a tenant may access. Empty for all other roles.
    pub datasets: Vec<Permission>,
    /// Whether this is a join token, which can only be exchanged for the role.
    pub is_token: bool,
    /// See [`Issuance::granted_us`].
    pub granted_us: u64,
}

impl Subject {
    /// Creates a newly granted subject without datasets, for any role except tenant.
    pub fn new(role: Role, name: &str) -> Subject {
        Subject { role, name: name.into(), datasets: Vec::new(), is_token: false, granted_us: now_us() }
    }

    /// Validates the subject, and encodes its role, name and datasets as DNS names.
    fn dns_names(&self) -> Result<Vec<String>> {
        let invalid = |text: String| Err(Error::new(Kind::Invalid, text));
        let Subject { role, name, datasets, is_token, .. } = self;
        let is_host = name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        if !is_host || name.ends_with('.') || name.to_ascii_lowercase().ends_with(DOMAIN) {
            return invalid(format!("`{name}` is not a valid host name"));
        }
        if (*role == Role::Tenant) == datasets.is_empty() {
            return invalid("a tenant needs at least one dataset, and other roles cannot have any".into());
        }
        let is_label = |name: &str| name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        if let Some(bad) = datasets.iter().find(|p| p.dataset.is_empty() || !is_label(&p.dataset)) {
            return invalid(format!("`{}` is not a valid dataset name", bad.dataset));
        }
        let role = if *is_token { role.token_name() } else { role.dns_name() };
        Ok([role, name.clone()]
            .into_iter()
            .filter(|name| !name.is_empty())
            .chain(datasets.iter().map(Permission::dns_name))
            .collect())
    }
}

/// A certificate with its private key and trusted authorities, all in PEM format.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificates of the trusted authorities.
    pub authority: String,
    /// The certificate that is presented to peers.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

fn failed(e: rcgen::Error) -> Error {
    Error::new(Kind::Io, "cannot create a certificate").caused_by(e)
}

fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, DnValue::Utf8String(common_name.into()));
    name
}

fn valid_for(params: &mut CertificateParams, validity: Duration) {
    let now = SystemTime::now();
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + validity).into();
}

impl Authority {
    /// Creates an authority that is valid for ten years.
    ///
    /// # Errors
    /// Returns [`Kind::Io`] if the system's random number generator fails.
    pub fn new() -> Result<Authority> {
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = Self::params().self_signed(&key).map_err(failed)?.pem();
        Ok(Authority { certificate, key })
    }

    fn params() -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = named(AUTHORITY_NAME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        valid_for(&mut params, AUTHORITY_VALIDITY);
        params
    }

    /// Loads the files written by [`Authority::save`].
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] with the name of the missing or invalid file.
    pub fn load(dir: &Path) -> Result<Authority> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path).map_err(|e| {
                let text = format!("cannot read {}; `efc pki init` creates an authority", path.display());
                Error::new(Kind::Invalid, text).caused_by(e)
            })
        };
        Authority::from_pem(read(AUTHORITY_FILE)?, &read(AUTHORITY_KEY_FILE)?).map_err(|e| {
            Error::new(Kind::Invalid, format!("{} is invalid", dir.join(AUTHORITY_KEY_FILE).display())).caused_by(e)
        })
    }

    /// Restores an authority from [`Authority::certificate`] and [`Authority::key`].
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the key is malformed.
    pub fn from_pem(certificate: String, key: &str) -> Result<Authority> {
        let key = KeyPair::from_pem(key).map_err(|e| Error::new(Kind::Invalid, "not a private key").caused_by(e))?;
        Ok(Authority { certificate, key })
    }

    /// Returns the authority's own certificate in PEM format.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the authority's private key in PEM format.
    pub fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// Writes `ca.crt` and `ca.key` to `dir`, creating the directory if needed.
    ///
    /// # Errors
    /// Returns [`Kind::AlreadyExists`] if `dir` already contains an authority. Replacing it by
    /// accident would lock everyone out.
    pub fn save(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).context(format!("create {}", dir.display()))?;
        write_new(&dir.join(AUTHORITY_KEY_FILE), &self.key(), 0o600, None)?;
        write_new(&dir.join(AUTHORITY_FILE), &self.certificate, 0o644, None)
    }

    /// Generates a key and issues a certificate for it that expires after `validity`.
    ///
    /// # Errors
    /// See [`Authority::certify`].
    pub fn issue(&self, subject: &Subject, validity: Duration) -> Result<Certificate> {
        let key = NewKey::new()?;
        let (authority, certificate) = self.certify(subject, validity, key.public())?;
        Ok(key.into_certificate(authority, certificate))
    }

    /// Issues a certificate for a public key from [`NewKey::public`]. Returns the authority's
    /// certificate and the new one, both in PEM format.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if a name is not a valid DNS name, if the datasets do not match
    /// the role, or if `public_key` is malformed.
    pub fn certify(&self, subject: &Subject, validity: Duration, public_key: &[u8]) -> Result<(String, String)> {
        let names = subject.dns_names()?;
        if public_key.len() != POINT_BYTES || public_key[0] != UNCOMPRESSED {
            return Err(Error::new(Kind::Invalid, "the key to certify is not a P-256 public key"));
        }
        let name = &subject.name;
        let bad = |e| Error::new(Kind::Invalid, format!("`{name}` is not a valid host name")).caused_by(e);
        let mut params = CertificateParams::new(names).map_err(bad)?;
        params.distinguished_name = named(if name.is_empty() { subject.role.name() } else { name });
        params.serial_number = Some(Issuance::new_serial(subject.granted_us).into());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        valid_for(&mut params, validity);
        let own = Self::params();
        let issuer = Issuer::from_params(&own, &self.key);
        let certificate = params.signed_by(&RawPublicKey(public_key), &issuer).map_err(failed)?;
        // Peers skip a malformed DNS name, so they would take this certificate for a shared one.
        if Peer::from_certificates(None, Some(std::slice::from_ref(certificate.der())))?.name != *name {
            let text = format!(
                "`{name}` is not a valid host name; it must not be an IP address or have a number as its last label"
            );
            return Err(Error::new(Kind::Invalid, text));
        }
        Ok((self.certificate.clone(), certificate.pem()))
    }
}

/// The length of an uncompressed P-256 point: a marker byte and both coordinates (SEC 1, section
/// 2.3.3).
const POINT_BYTES: usize = 65;
const UNCOMPRESSED: u8 = 4;

/// A public key to certify. The requester keeps the private key.
struct RawPublicKey<'a>(&'a [u8]);

impl PublicKeyData for RawPublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A key pair that has no certificate yet. Only the public key is sent to the authority.
pub struct NewKey(KeyPair);

impl NewKey {
    /// Generates a key pair.
    ///
    /// # Errors
    /// Returns [`Kind::Io`] if the system's random number generator fails.
    pub fn new() -> Result<NewKey> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(NewKey).map_err(failed)
    }

    /// Returns the public key to pass to [`Authority::certify`].
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    /// Combines the key with the result of [`Authority::certify`].
    pub fn into_certificate(self, authority: String, certificate: String) -> Certificate {
        Certificate { authority, certificate, key: self.0.serialize_pem() }
    }
}

/// A token has the form `efc1:AUTHORITY[,AUTHORITY...]:CERTIFICATE:KEY`.
const TOKEN_PREFIX: &str = "efc1";
const PART_SEPARATOR: char = ':';
const AUTHORITY_SEPARATOR: char = ',';
const CERTIFICATE_LABEL: &str = "CERTIFICATE";
const KEY_LABEL: &str = "PRIVATE KEY";

impl Certificate {
    /// Encodes the certificate and its key as a join token without whitespace. A new process
    /// presents the token to get its own certificate.
    pub fn token(&self) -> String {
        let authorities = bodies(&self.authority).join(&AUTHORITY_SEPARATOR.to_string());
        let [certificate, key] = [&self.certificate, &self.key].map(|pem| bodies(pem).concat());
        [TOKEN_PREFIX, &authorities, &certificate, &key].join(&PART_SEPARATOR.to_string())
    }

    /// Parses the output of [`Certificate::token`].
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the token is malformed. The error never includes the token.
    pub fn from_token(token: &str) -> Result<Certificate> {
        match token.trim().split(PART_SEPARATOR).collect::<Vec<_>>()[..] {
            [TOKEN_PREFIX, authorities, certificate, key] => Ok(Certificate {
                authority: authorities.split(AUTHORITY_SEPARATOR).map(|a| pem(CERTIFICATE_LABEL, a)).collect(),
                certificate: pem(CERTIFICATE_LABEL, certificate),
                key: pem(KEY_LABEL, key),
            }),
            _ => Err(Error::new(Kind::Invalid, "this is not a valid token; create one with `efc token create`")),
        }
    }

    /// Reads a directory written by [`Certificate::write`], or a mounted Kubernetes Secret.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] with the name of the missing file.
    pub fn read(dir: &Path) -> Result<Certificate> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path)
                .map_err(|e| Error::new(Kind::Invalid, format!("cannot read {}", path.display())).caused_by(e))
        };
        Ok(Certificate { authority: read(AUTHORITY_FILE)?, certificate: read(CERTIFICATE_FILE)?, key: read(KEY_FILE)? })
    }

    /// Concatenates the certificate, authorities and key. [`crate::Trust::load`] accepts a file
    /// with this text instead of a directory.
    pub fn text(&self) -> String {
        [&self.certificate, &self.authority, &self.key].map(|part| format!("{}\n", part.trim_end())).concat()
    }

    /// Returns whether the holder trusts every authority in the PEM text `authorities`.
    pub fn trusts(&self, authorities: &str) -> bool {
        let own = bodies(&self.authority);
        bodies(authorities).iter().all(|authority| own.contains(authority))
    }

    /// Writes `ca.crt`, `tls.crt` and `tls.key` to `dir`.
    ///
    /// Existing files are replaced, keeping their permissions and, if possible, their owner.
    /// Processes that use the directory pick up the new certificate for their next connection.
    ///
    /// # Errors
    /// Fails if a file cannot be written. Nothing is replaced until all three have been written.
    pub fn write(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).context(format!("create {}", dir.display()))?;
        let files = [
            (AUTHORITY_FILE, &self.authority, 0o644),
            (CERTIFICATE_FILE, &self.certificate, 0o644),
            (KEY_FILE, &self.key, 0o600),
        ];
        let new = |name: &str| dir.join(format!(".{name}.new"));
        for (name, text, mode) in files {
            // An interrupted run may have left the temporary file behind.
            let _ = fs::remove_file(new(name));
            write_new(&new(name), text, mode, fs::metadata(dir.join(name)).ok())?;
        }
        for (name, ..) in files {
            let path = dir.join(name);
            fs::rename(new(name), &path).context(format!("write {}", path.display()))?;
        }
        Ok(())
    }
}

/// Tracks the certificate in a directory, so that the caller can copy each new version elsewhere.
pub struct CertificateWatcher {
    dir: PathBuf,
    last: Certificate,
}

impl CertificateWatcher {
    /// Reads the current certificate in `dir`.
    ///
    /// # Errors
    /// See [`Certificate::read`].
    pub fn new(dir: &Path) -> Result<CertificateWatcher> {
        Ok(CertificateWatcher { dir: dir.into(), last: Certificate::read(dir)? })
    }

    /// Returns the most recently copied certificate, or the initial one.
    pub fn last(&self) -> &Certificate {
        &self.last
    }

    /// Rereads the certificate and passes it to `copy` if it has changed. Returns whether it had
    /// changed. If `copy` fails, the next call tries again.
    ///
    /// # Errors
    /// Returns the error from [`Certificate::read`] or from `copy`.
    pub fn copy_if_changed(&mut self, copy: impl FnOnce(&Certificate) -> Result<()>) -> Result<bool> {
        let now = Certificate::read(&self.dir)?;
        let is_new = now != self.last;
        if is_new {
            copy(&now)?;
            self.last = now;
        }
        Ok(is_new)
    }
}

/// Returns the Base64 body of each section in a PEM text, without line breaks.
fn bodies(text: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    for line in text.lines().map(str::trim) {
        if line.starts_with("-----BEGIN") {
            bodies.push(String::new());
        } else if !line.starts_with("-----END")
            && let Some(body) = bodies.last_mut()
        {
            body.push_str(line);
        }
    }
    bodies
}

fn pem(label: &str, body: &str) -> String {
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

/// Creates and syncs a new file. The file gets the owner and permissions of `old`, the file that it
/// will replace. Without `old`, the permissions are `mode`.
fn write_new(path: &Path, text: &str, mode: u32, old: Option<Metadata>) -> Result<()> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?.into_file();
        if let Some(old) = &old {
            // Ignore errors, because only root can change a file's owner.
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()));
            file.set_permissions(old.permissions())?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write().context(format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Trust;

    #[test]
    fn replacing_a_certificate_keeps_the_file_permissions() {
        let first = Authority::new().expect("authority");
        let second = Authority::new().expect("authority");
        let issue = |by: &Authority| by.issue(&Subject::new(Role::Worker, "w1"), MINUTE).expect("certificate");
        let dir = tempfile::tempdir().expect("directory");
        issue(&first).write(dir.path()).expect("written");
        let key = dir.path().join(KEY_FILE);
        let mode = |path: &Path| fs::metadata(path).expect("key").mode() & 0o777;
        assert_eq!(mode(&key), 0o600);
        fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o640)).expect("chmod");
        let mut next = issue(&first);
        next.write(dir.path()).expect("written");
        assert_eq!((mode(&key), fs::read_dir(dir.path()).expect("directory").count()), (0o640, 3));

        assert!(next.trusts(&first.certificate) && !next.trusts(&second.certificate));
        next.authority += &second.certificate;
        assert!(next.trusts(&first.certificate) && next.trusts(&second.certificate));
    }

    #[test]
    fn a_certificate_round_trips_through_a_token() {
        let first = Authority::new().expect("authority");
        let second = Authority::new().expect("authority");
        let mut made = first.issue(&Subject::new(Role::Worker, "w1"), MINUTE).expect("certificate");
        // Two authorities are trusted while one replaces the other.
        made.authority += &second.certificate;
        let dir = tempfile::tempdir().expect("directory");
        Certificate::from_token(&made.token()).expect("token").write(dir.path()).expect("written");
        assert!(Trust::load(dir.path()).is_ok());
        assert_eq!(Certificate::from_token(&made.token()).expect("token").token(), made.token());
        assert_eq!(Certificate::read(dir.path()).expect("read").token(), made.token());

        let file = dir.path().join("all");
        fs::write(&file, made.text()).expect("written");
        assert!(Trust::load(&file).is_ok());
        for bad in ["", "efc1", "efc1:a:b", "efc2:a:b:c", "a:b:c:d:e"] {
            assert!(Certificate::from_token(bad).is_err_and(|e| e.is(Kind::Invalid)), "{bad}");
        }
    }

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn only_tenants_have_datasets() {
        let authority = Authority::new().expect("authority");
        let issue = |role, datasets: &[&str]| {
            let datasets = datasets.iter().map(|d| Permission { dataset: d.to_string(), write: false }).collect();
            authority.issue(&Subject { datasets, ..Subject::new(role, "x") }, MINUTE)
        };
        let made = issue(Role::Tenant, &["a", "b-1"]).expect("certificate");
        let dir = tempfile::tempdir().expect("directory");
        made.write(dir.path()).expect("written");
        let own = Trust::load(dir.path()).expect("the certificate should load").own().expect("a certificate");
        assert!(own.check_dataset("b-1", false).is_ok() && own.check_dataset("c", false).is_err());
        for (role, datasets) in [(Role::Tenant, &[][..]), (Role::Client, &["a"]), (Role::Tenant, &["a.b"])] {
            assert!(issue(role, datasets).is_err_and(|e| e.is(Kind::Invalid)), "{role} {datasets:?}");
        }
    }

    #[test]
    fn names_cannot_add_a_role_or_make_a_certificate_shared() {
        let authority = Authority::new().expect("authority");
        for name in
            ["admin.efc.internal", "*.EFC.internal", "a b", "1", "10.0.0.1", "a..b", "-a", "admin.efc.internal."]
        {
            assert!(authority.issue(&Subject::new(Role::Client, name), MINUTE).is_err(), "{name}");
        }
    }
}
