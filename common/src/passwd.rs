//! Reads the file of the option `passwd_file`, which has the format of ossfs and s3fs.
//!
//! A line is `ID:SECRET` for any bucket, or `BUCKET:ID:SECRET`. A temporary key is
//! `BUCKET:ID:SECRET:TOKEN`, where the bucket may be empty. Unlike a secret, a token is sent to the
//! store, so no field must be taken for one by mistake.

use crate::source::{Secret, StaticKeys};
use crate::text_file::{SETTINGS_BYTES_MAX, TextFile};
use crate::{Error, Kind, Result};
use std::os::unix::fs::PermissionsExt;

/// No store has a longer secret, so a longer third field is the token of `ID:SECRET:TOKEN`.
const SECRET_BYTES_MAX: usize = 128;

/// Returns the bucket of a line, which is empty for any, and its key.
pub fn parse_line(line: &str) -> Option<(&str, StaticKeys)> {
    let (bucket, id, secret, token) = match Vec::from_iter(line.trim().splitn(4, ':'))[..] {
        [id, secret] => ("", id, secret, ""),
        [id, secret, token] if token.len() > SECRET_BYTES_MAX => ("", id, secret, token),
        [bucket, id, secret] => (bucket, id, secret, ""),
        // A fourth field may also be the rest of a secret that has a colon.
        [bucket, id, secret, token] if bucket.is_empty() || token.len() > SECRET_BYTES_MAX => {
            (bucket, id, secret, token)
        }
        _ => return None,
    };
    let keys = StaticKeys { id: id.into(), secret: Secret::new(secret), token: Secret::new(token) };
    (!id.is_empty() && !secret.is_empty() && !line.trim().contains(char::is_whitespace)).then_some((bucket, keys))
}

/// Returns the line for a key that opens any bucket. `token` may be empty.
pub fn line_for(id: &str, secret: &str, token: &str) -> String {
    if token.is_empty() { format!("{id}:{secret}\n") } else { format!(":{id}:{secret}:{token}\n") }
}

/// The keys of a file, each with its bucket.
pub struct PasswdFile {
    file: TextFile,
    keys: Vec<(String, StaticKeys)>,
}

impl PasswdFile {
    /// Reads the file at `path`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if it is unreadable, malformed or ambiguous, or if other users may
    /// read it.
    pub fn open(path: &str) -> Result<PasswdFile> {
        let file = TextFile::open(path, SETTINGS_BYTES_MAX).map_err(|e| Error::new(Kind::Invalid, e.to_string()))?;
        if fs_err::metadata(path)?.permissions().mode() & 0o077 != 0 {
            return Err(file.error("others may read it; run chmod 600 on it"));
        }
        PasswdFile::parse(file)
    }

    fn parse(file: TextFile) -> Result<PasswdFile> {
        let mut keys = Vec::<(String, StaticKeys)>::new();
        for (number, line) in file.lines()? {
            let malformed = || file.error_at(number, "write ID:SECRET, BUCKET:ID:SECRET or :ID:SECRET:TOKEN");
            let (bucket, key) = parse_line(line).ok_or_else(malformed)?;
            if keys.iter().any(|(earlier, _)| earlier == bucket) {
                return Err(file.error_at(number, "an earlier line has a key for the same buckets; keep one"));
            }
            keys.push((bucket.into(), key));
        }
        if keys.is_empty() {
            return Err(file.error("it has no line with ID:SECRET"));
        }
        Ok(PasswdFile { file, keys })
    }

    /// Returns the key that names `bucket`, or else the one for any bucket.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if there is neither.
    pub fn key_for(&self, bucket: &str) -> Result<StaticKeys> {
        let found = [bucket, ""].into_iter().find_map(|wanted| self.keys.iter().find(|(bucket, _)| bucket == wanted));
        let cure = "add BUCKET:ID:SECRET, or write a temporary key as :ID:SECRET:TOKEN";
        let missing = || self.file.error(format!("no line has a key for the bucket `{bucket}`; {cure}"));
        found.map(|(_, key)| key.clone()).ok_or_else(missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_for(bucket: &str, text: &str) -> std::result::Result<String, String> {
        let file = PasswdFile::parse(TextFile::read("f", text.as_bytes(), 1000).unwrap());
        let key = file.and_then(|file| file.key_for(bucket)).map_err(|e| e.to_string())?;
        Ok(format!("{} {} {}", key.id, key.secret.expose(), key.token.expose().len()))
    }

    #[test]
    fn a_bucket_gets_its_own_key_or_the_common_one() {
        let text = "\u{feff}# owner: ada\r\nid:s \r\n\r\nb:id-b:s-b";
        assert_eq!([key_for("b", text), key_for("c", text)], [Ok("id-b s-b 0".into()), Ok("id s 0".into())]);
        let token = "t".repeat(300);
        for line in [format!("id:s:{token}"), format!("b:id:s:{token}"), line_for("id", "s", &token)] {
            assert_eq!(key_for("b", &line).as_deref(), Ok("id s 300"));
        }
    }

    #[test]
    fn a_doubtful_file_is_refused_without_quoting_it() {
        for (text, cause) in [
            ("other:id:hush", "no line has a key for the bucket `b`"),
            ("id:hush\nid2:hush", "line 2: an earlier line"),
            ("b:id:hush:hush", "line 1: write"),
            ("hush", "line 1: write"),
            ("# id:hush", "no line with"),
        ] {
            assert!(key_for("b", text).is_err_and(|e| e.contains(cause) && !e.contains("hush")), "{text}");
        }
    }
}
