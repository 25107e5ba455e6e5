//! The access keys of a gateway's clients, and the datasets that each may use.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use efc_common::source::StaticKeys;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// S3 clients always sign. Where there are no keys, any key id is valid with this secret.
pub(crate) const PUBLIC_SECRET: &str = "efc";
const RELOAD_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct KeyRights {
    keys: StaticKeys,
    read: Vec<String>,
    write: Vec<String>,
}

type KeyTable = Arc<HashMap<String, KeyRights>>;

/// The keys in a file, which may change at any time. Without a file, everybody may do everything.
pub(crate) struct Keys(Option<(PathBuf, Mutex<(Instant, KeyTable)>)>);

fn parse(text: &str) -> std::result::Result<KeyTable, usize> {
    let mut all = HashMap::new();
    for (number, line) in
        (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
    {
        let mut words = line.split_whitespace();
        let keys =
            words.next().and_then(StaticKeys::parse).filter(|keys| keys.token.expose().is_empty()).ok_or(number)?;
        let mut rights = KeyRights { keys, read: Vec::new(), write: Vec::new() };
        for word in words {
            match word.split_once('=') {
                Some(("read", names)) => rights.read.extend(names.split(',').map(Into::into)),
                Some(("write", names)) => rights.write.extend(names.split(',').map(Into::into)),
                _ => return Err(number),
            }
        }
        if rights.read.is_empty() && rights.write.is_empty() || all.insert(rights.keys.id.clone(), rights).is_some() {
            return Err(number);
        }
    }
    Ok(Arc::new(all))
}

fn load(path: &Path) -> Result<KeyTable> {
    let invalid = |what: String| Error::new(Kind::Invalid, format!("--keys {}: {what}", path.display()));
    if fs_err::metadata(path)?.permissions().mode() & 0o007 != 0 {
        return Err(invalid("others may read it; run chmod 600 on it".into()));
    }
    let malformed =
        |line| invalid(format!("line {line} must be KEY_ID:SECRET read=DATASET,... write=DATASET,... with a new id"));
    parse(&fs_err::read_to_string(path)?).map_err(malformed)
}

impl Keys {
    pub(crate) fn new(file: Option<&Path>) -> Result<Keys> {
        Ok(Keys(file.map(|file| load(file).map(|all| (file.into(), Mutex::new((Instant::now(), all))))).transpose()?))
    }

    pub(crate) fn are_required(&self) -> bool {
        self.0.is_some()
    }

    /// A file that has become unusable admits nobody, because its author may have revoked a key.
    fn current(&self) -> Option<KeyTable> {
        let (file, loaded) = self.0.as_ref()?;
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

    #[test]
    fn a_malformed_line_is_named() {
        let good = "# spark\n\nk1:s/+1 read=a,b write=c\nk2:s2 write=*\n";
        assert_eq!(parse(good).expect("keys")["k1"].read, ["a", "b"]);
        for bad in ["k3:s3", "k3 read=a", "k3:s3 admin=a", "k1:other read=a", "k3:s:3 read=a"] {
            assert_eq!(parse(&format!("{good}{bad}")).err(), Some(5), "{bad}");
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
