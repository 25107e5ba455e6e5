//! Makes certificates: what `efc pki` does, and masters for those who come with a token.

use crate::files::{AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE};
use crate::role::{DOMAIN, Permission, Role};
use efc_common::error::Context;
use efc_common::{Error, Kind, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
};
use std::fmt;
use std::fs::{self, Metadata, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The key of the authority. Who has it can become anybody.
const AUTHORITY_KEY_FILE: &str = "ca.key";
/// The subject of every authority of ours. Certificates name their issuer by it.
const AUTHORITY_NAME: &str = "EFC authority";
const AUTHORITY_LIFE: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Clocks of other hosts may be behind by so much.
const CLOCKS_DIFFER: Duration = Duration::from_secs(300);

/// Makes certificates that the cluster believes.
pub struct Authority {
    certificate: String,
    key: KeyPair,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

/// Whom a certificate is for, and what it permits.
#[derive(Debug, Clone)]
pub struct Subject {
    /// What its holder may do.
    pub role: Role,
    /// What logs call the holder. A DNS name.
    pub name: String,
    /// The datasets of a tenant; empty for all other roles.
    pub datasets: Vec<Permission>,
}

impl Subject {
    /// Somebody who is no tenant.
    pub fn new(role: Role, name: &str) -> Subject {
        Subject { role, name: name.into(), datasets: Vec::new() }
    }

    /// The DNS names that say so.
    fn dns_names(&self) -> Result<Vec<String>> {
        let invalid = |text: String| Err(Error::new(Kind::Invalid, text));
        let Subject { role, name, datasets } = self;
        let is_host = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        if !is_host || name.to_ascii_lowercase().ends_with(DOMAIN) {
            return invalid(format!("`{name}` is no name for a host"));
        }
        if (*role == Role::Tenant) == datasets.is_empty() {
            return invalid("datasets are for a tenant, and a tenant needs at least one".into());
        }
        let is_label = |name: &str| name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        if let Some(bad) = datasets.iter().find(|p| p.dataset.is_empty() || !is_label(&p.dataset)) {
            return invalid(format!("`{}` is no name for a dataset", bad.dataset));
        }
        Ok([role.dns_name(), name.clone()].into_iter().chain(datasets.iter().map(Permission::dns_name)).collect())
    }
}

/// A certificate with its key, in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The authority.
    pub authority: String,
    /// What is shown to others.
    pub certificate: String,
    /// The secret part.
    pub key: String,
}

fn failed(e: rcgen::Error) -> Error {
    Error::new(Kind::Io, "cannot make a certificate").caused_by(e)
}

fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, DnValue::Utf8String(common_name.into()));
    name
}

fn valid_for(params: &mut CertificateParams, life: Duration) {
    let now = SystemTime::now();
    params.not_before = (now - CLOCKS_DIFFER).into();
    params.not_after = (now + life).into();
}

impl Authority {
    /// A new authority, for ten years.
    ///
    /// # Errors
    /// [`Kind::Io`] when the system gives no random numbers.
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
        valid_for(&mut params, AUTHORITY_LIFE);
        params
    }

    /// Reads what [`Authority::save`] wrote.
    ///
    /// # Errors
    /// [`Kind::Invalid`] naming the file that is missing or of no use.
    pub fn load(dir: &Path) -> Result<Authority> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path).map_err(|e| {
                let text = format!("cannot read {}; `efc pki init` makes an authority", path.display());
                Error::new(Kind::Invalid, text).caused_by(e)
            })
        };
        let (certificate, key) = (read(AUTHORITY_FILE)?, read(AUTHORITY_KEY_FILE)?);
        let key = KeyPair::from_pem(&key).map_err(|e| {
            Error::new(Kind::Invalid, format!("{} is of no use", dir.join(AUTHORITY_KEY_FILE).display())).caused_by(e)
        })?;
        Ok(Authority { certificate, key })
    }

    /// Writes `ca.crt` and `ca.key` to `dir`, which is made if it is missing.
    ///
    /// # Errors
    /// [`Kind::AlreadyExists`] when there is an authority: to replace it by accident would lock all
    /// out.
    pub fn save(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).context(format!("make {}", dir.display()))?;
        write_new(&dir.join(AUTHORITY_KEY_FILE), &self.key.serialize_pem(), 0o600, None)?;
        write_new(&dir.join(AUTHORITY_FILE), &self.certificate, 0o644, None)
    }

    /// A certificate with its key that lives for `life`.
    ///
    /// # Errors
    /// As [`Authority::certify`].
    pub fn issue(&self, subject: &Subject, life: Duration) -> Result<Certificate> {
        let key = NewKey::new()?;
        let (authority, certificate) = self.certify(subject, life, key.public())?;
        Ok(key.with(authority, certificate))
    }

    /// Certifies the public half of somebody's key ([`NewKey::public`]). Answers the authority and
    /// the certificate.
    ///
    /// # Errors
    /// [`Kind::Invalid`] for names that are no DNS names, for datasets of somebody who is no
    /// tenant, and for bytes that are no key.
    pub fn certify(&self, subject: &Subject, life: Duration, public_key: &[u8]) -> Result<(String, String)> {
        let names = subject.dns_names()?;
        if public_key.len() != POINT_BYTES || public_key[0] != UNCOMPRESSED {
            return Err(Error::new(Kind::Invalid, "what is to be certified is no public key"));
        }
        let name = &subject.name;
        let bad = |e| Error::new(Kind::Invalid, format!("`{name}` is no name of a host")).caused_by(e);
        let mut params = CertificateParams::new(names).map_err(bad)?;
        params.distinguished_name = named(name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        valid_for(&mut params, life);
        let own = Self::params();
        let issuer = Issuer::from_params(&own, &self.key);
        let certificate = params.signed_by(&Public(public_key), &issuer).map_err(failed)?.pem();
        Ok((self.certificate.clone(), certificate))
    }
}

/// A point on the curve P-256 and the byte before it, which says that both coordinates follow (SEC
/// 1, section 2.3.3).
const POINT_BYTES: usize = 65;
const UNCOMPRESSED: u8 = 4;

/// A public key whose secret half somebody else has.
struct Public<'a>(&'a [u8]);

impl PublicKeyData for Public<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A key that is not certified yet. Its secret half stays in this process.
pub struct NewKey(KeyPair);

impl NewKey {
    /// A random one.
    ///
    /// # Errors
    /// [`Kind::Io`] when the system gives no random numbers.
    pub fn new() -> Result<NewKey> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(NewKey).map_err(failed)
    }

    /// What an authority certifies.
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    /// The key with what an authority has answered.
    pub fn with(self, authority: String, certificate: String) -> Certificate {
        Certificate { authority, certificate, key: self.0.serialize_pem() }
    }
}

/// What a token begins with, and what stands between its parts.
const TOKEN: &str = "efc1";
const BETWEEN_PARTS: char = ':';
const BETWEEN_AUTHORITIES: char = ',';
const CERTIFICATE_LABEL: &str = "CERTIFICATE";
const KEY_LABEL: &str = "PRIVATE KEY";

impl Certificate {
    /// The certificate with its key as one word, for somebody who is to show it once and get his
    /// own.
    pub fn token(&self) -> String {
        let authorities = bodies(&self.authority).join(&BETWEEN_AUTHORITIES.to_string());
        let [certificate, key] = [&self.certificate, &self.key].map(|pem| bodies(pem).concat());
        [TOKEN, &authorities, &certificate, &key].join(&BETWEEN_PARTS.to_string())
    }

    /// Reads [`Certificate::token`].
    ///
    /// # Errors
    /// [`Kind::Invalid`] for anything else. The error does not repeat it.
    pub fn of_token(token: &str) -> Result<Certificate> {
        match token.trim().split(BETWEEN_PARTS).collect::<Vec<_>>()[..] {
            [TOKEN, authorities, certificate, key] => Ok(Certificate {
                authority: authorities.split(BETWEEN_AUTHORITIES).map(|a| pem(CERTIFICATE_LABEL, a)).collect(),
                certificate: pem(CERTIFICATE_LABEL, certificate),
                key: pem(KEY_LABEL, key),
            }),
            _ => Err(Error::new(Kind::Invalid, "this is no token: `efc token create` makes one")),
        }
    }

    /// Reads what [`Certificate::write`] wrote, or what Kubernetes shows of a Secret.
    ///
    /// # Errors
    /// [`Kind::Invalid`] naming the file that is missing.
    pub fn read(dir: &Path) -> Result<Certificate> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path)
                .map_err(|e| Error::new(Kind::Invalid, format!("cannot read {}", path.display())).caused_by(e))
        };
        Ok(Certificate { authority: read(AUTHORITY_FILE)?, certificate: read(CERTIFICATE_FILE)?, key: read(KEY_FILE)? })
    }

    /// Everything in one text. [`crate::Trust::load`] takes a file with it in place of a directory.
    pub fn text(&self) -> String {
        [&self.certificate, &self.authority, &self.key].map(|part| format!("{}\n", part.trim_end())).concat()
    }

    /// Does its holder believe all these authorities?
    pub fn believes(&self, authorities: &str) -> bool {
        let own = bodies(&self.authority);
        bodies(authorities).iter().all(|authority| own.contains(authority))
    }

    /// Writes `ca.crt`, `tls.crt` and `tls.key` to `dir`, and replaces what is there, for the same
    /// users. Processes that use the directory take the new certificate for their next connection.
    ///
    /// # Errors
    /// Why a file cannot be written. Then nothing is replaced.
    pub fn write(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).context(format!("make {}", dir.display()))?;
        let files = [
            (AUTHORITY_FILE, &self.authority, 0o644),
            (CERTIFICATE_FILE, &self.certificate, 0o644),
            (KEY_FILE, &self.key, 0o600),
        ];
        let new = |name: &str| dir.join(format!(".{name}.new"));
        for (name, text, mode) in files {
            // Left by a run that was interrupted, if at all.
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

/// The certificate in a directory, for somebody who copies it on whenever it is replaced there.
pub struct Followed {
    dir: PathBuf,
    last: Certificate,
}

impl Followed {
    /// Reads it.
    ///
    /// # Errors
    /// As [`Certificate::read`].
    pub fn new(dir: &Path) -> Result<Followed> {
        Ok(Followed { dir: dir.into(), last: Certificate::read(dir)? })
    }

    /// The one that was there last.
    pub fn last(&self) -> &Certificate {
        &self.last
    }

    /// Has `copy` take a new one, again and again until it succeeds. Answers whether it took one.
    ///
    /// # Errors
    /// As [`Certificate::read`], and those of `copy`.
    pub fn follow(&mut self, copy: impl FnOnce(&Certificate) -> Result<()>) -> Result<bool> {
        let now = Certificate::read(&self.dir)?;
        let is_new = now != self.last;
        if is_new {
            copy(&now)?;
            self.last = now;
        }
        Ok(is_new)
    }
}

/// What stands between the first and the last line of each part of a PEM text, without line ends.
fn bodies(text: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    for line in text.lines().map(str::trim) {
        if line.starts_with("-----BEGIN") {
            bodies.push(String::new());
        } else if let Some(body) = bodies.last_mut().filter(|_| !line.starts_with("-----END")) {
            body.push_str(line);
        }
    }
    bodies
}

fn pem(label: &str, body: &str) -> String {
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

/// Writes a file that is to replace another one, if there is one.
fn write_new(path: &Path, text: &str, mode: u32, old: Option<Metadata>) -> Result<()> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        if let Some(old) = &old {
            // Only root can give a file to others. Everybody else keeps their own.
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
    fn a_new_certificate_is_for_the_users_of_the_old_one() {
        let (first, second) = (Authority::new().expect("authority"), Authority::new().expect("authority"));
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

        assert!(next.believes(&first.certificate) && !next.believes(&second.certificate));
        next.authority += &second.certificate;
        assert!(next.believes(&first.certificate) && next.believes(&second.certificate));
    }

    #[test]
    fn a_token_is_a_certificate() {
        let (first, second) = (Authority::new().expect("authority"), Authority::new().expect("authority"));
        let mut made = first.issue(&Subject::new(Role::Worker, "w1"), MINUTE).expect("certificate");
        // As while an authority is replaced.
        made.authority += &second.certificate;
        let dir = tempfile::tempdir().expect("directory");
        Certificate::of_token(&made.token()).expect("token").write(dir.path()).expect("written");
        assert!(Trust::load(dir.path()).is_ok());
        assert_eq!(Certificate::of_token(&made.token()).expect("token").token(), made.token());
        assert_eq!(Certificate::read(dir.path()).expect("read").token(), made.token());

        let file = dir.path().join("all");
        fs::write(&file, made.text()).expect("written");
        assert!(Trust::load(&file).is_ok());
        for bad in ["", "efc1", "efc1:a:b", "efc2:a:b:c", "a:b:c:d:e"] {
            assert!(Certificate::of_token(bad).is_err_and(|e| e.is(Kind::Invalid)), "{bad}");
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
        let own = Trust::load(dir.path()).expect("it is of use").own().expect("a certificate");
        assert!(own.check_dataset("b-1", false).is_ok() && own.check_dataset("c", false).is_err());
        for (role, datasets) in [(Role::Tenant, &[][..]), (Role::Client, &["a"]), (Role::Tenant, &["a.b"])] {
            assert!(issue(role, datasets).is_err_and(|e| e.is(Kind::Invalid)), "{role} {datasets:?}");
        }
    }

    #[test]
    fn names_cannot_add_a_role() {
        let authority = Authority::new().expect("authority");
        for name in ["admin.efc.internal", "*.EFC.internal", "a b"] {
            assert!(authority.issue(&Subject::new(Role::Client, name), MINUTE).is_err(), "{name}");
        }
    }
}
