//! The access keys of a gateway's clients, and the datasets that each may use.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use efc_common::Result;
use efc_common::id::hex;
use efc_common::source::{Secret, StaticKeys};
use efc_common::text_file::{SETTINGS_BYTES_MAX, TextFile};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// S3 clients always sign. With `--anonymous`, any key id is valid with this secret.
pub(crate) const PUBLIC_SECRET: &str = "efc";
const MADE_ID: &str = "efc";
const RELOAD_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct KeyRights {
    keys: StaticKeys,
    read: Vec<String>,
    write: Vec<String>,
}

type KeyTable = Arc<HashMap<String, KeyRights>>;

/// Says who may use a gateway.
pub(crate) enum Keys {
    /// Everybody may do everything.
    Anonymous,
    /// The holder of one key, which the gateway has made, may do everything.
    Made(KeyTable),
    /// The keys are in a file, which may change at any time.
    File(PathBuf, Mutex<(Instant, KeyTable)>),
}

fn parse(file: &TextFile) -> Result<KeyTable> {
    let mut all = HashMap::new();
    for (number, line) in file.lines()? {
        let malformed =
            || file.error_at(number, "write KEY_ID:SECRET read=DATASET,... write=DATASET,... with a new id");
        let mut words = line.split_whitespace();
        let keys = words.next().and_then(StaticKeys::parse).filter(|keys| keys.token.expose().is_empty());
        let mut rights = KeyRights { keys: keys.ok_or_else(malformed)?, read: Vec::new(), write: Vec::new() };
        for word in words {
            match word.split_once('=') {
                Some(("read", names)) => rights.read.extend(names.split(',').map(Into::into)),
                Some(("write", names)) => rights.write.extend(names.split(',').map(Into::into)),
                _ => return Err(malformed()),
            }
        }
        if rights.read.is_empty() && rights.write.is_empty() || all.insert(rights.keys.id.clone(), rights).is_some() {
            return Err(malformed());
        }
    }
    Ok(Arc::new(all))
}

fn load(path: &Path) -> Result<KeyTable> {
    let file = TextFile::open(path, SETTINGS_BYTES_MAX)?;
    if fs_err::metadata(path)?.permissions().mode() & 0o007 != 0 {
        return Err(file.error("others may read it; run chmod 600 on it"));
    }
    parse(&file)
}

impl Keys {
    pub(crate) fn from_file(path: &Path) -> Result<Keys> {
        Ok(Keys::File(path.into(), Mutex::new((Instant::now(), load(path)?))))
    }

    pub(crate) fn make() -> Keys {
        let secret = Secret::new(hex(&rand::random::<[u8; 20]>()));
        let keys = StaticKeys { id: MADE_ID.into(), secret, token: Secret::default() };
        let rights = KeyRights { keys, read: Vec::new(), write: vec!["*".into()] };
        Keys::Made(Arc::new(HashMap::from([(MADE_ID.into(), rights)])))
    }

    /// Returns the id and the secret of the key that the gateway has made.
    pub(crate) fn made(&self) -> Option<(&'static str, String)> {
        let Keys::Made(_) = self else { return None };
        Some((MADE_ID, self.secret_of(MADE_ID)?))
    }

    pub(crate) fn are_required(&self) -> bool {
        !matches!(self, Keys::Anonymous)
    }

    /// A file that has become unusable admits nobody, because its author may have revoked a key.
    fn current(&self) -> Option<KeyTable> {
        let (file, loaded) = match self {
            Keys::Anonymous => return None,
            Keys::Made(only) => return Some(only.clone()),
            Keys::File(file, loaded) => (file, loaded),
        };
        let mut loaded = loaded.lock();
        if loaded.0.elapsed() >= RELOAD_AFTER {
            let all = load(file).inspect_err(|e| tracing::error!(error = %e, "refusing all keys"));
            *loaded = (Instant::now(), all.unwrap_or_default());
        }
        Some(loaded.1.clone())
    }

    pub(crate) fn secret_of(&self, id: &str) -> Option<String> {
        self.current().map_or(Some(PUBLIC_SECRET.into()), |all| Some(all.get(id)?.keys.secret.expose().into()))
    }

    pub(crate) fn is_valid(&self, id: &str, secret: &str) -> bool {
        self.secret_of(id).is_some_and(|known| verify_slices_are_equal(known.as_bytes(), secret.as_bytes()).is_ok())
    }

    /// Returns whether the holder of a key may use a dataset and its snapshots.
    pub(crate) fn allow(&self, id: Option<&str>, dataset: &str, writes: bool) -> bool {
        let Some(all) = self.current() else { return true };
        let has = |names: &[String]| names.iter().any(|name| name == dataset || name == "*");
        id.and_then(|id| all.get(id)).is_some_and(|rights| has(&rights.write) || !writes && has(&rights.read))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<KeyTable> {
        super::parse(&TextFile::read("keys", text.as_bytes(), SETTINGS_BYTES_MAX)?)
    }

    #[test]
    fn a_malformed_line_is_named() {
        let good = "# spark\n\nk1:s/+1 read=a,b write=c\nk2:s2 write=*\n";
        assert_eq!(parse(good).expect("keys")["k1"].read, ["a", "b"]);
        let edited = format!("\u{feff}{}", good.replace('\n', " \r\n"));
        assert_eq!(parse(edited.trim_end()).expect("keys")["k2"].write, ["*"]);
        for bad in ["k3:s3", "k3 read=a", "k3:s3 admin=a", "k1:other read=a", "k3:s:3 read=a"] {
            assert!(parse(&format!("{good}{bad}")).is_err_and(|e| e.message().starts_with("keys, line 5")), "{bad}");
        }
    }

    #[test]
    fn fuzz_gateway_keys_and_paths() {
        efc_samples::fuzz(&["# spark\nk1:s/+1 read=a,b write=*\n", "a/..b/%2e%252e\\.efc/"], |bytes| {
            let text = String::from_utf8_lossy(bytes);
            _ = (parse(&text), crate::files::begun_at(&text));
            for name in crate::files::path::parse(&text).unwrap_or_default() {
                assert!(!["", ".", ".."].contains(&&*name) && !name.contains(['/', '\0']) && name != ".efc");
            }
        });
    }
}
