//! The names of snapshots, and how a user chooses one.

use crate::{Error, Kind, Result};

/// Stands for the newest snapshot.
pub const LATEST: &str = "latest";
/// Like [`LATEST`], but a mount creates a snapshot if there is none.
pub const AUTO: &str = "auto";
const NAME_BYTES_MAX: usize = 63;
/// The least number of digits that stand for a digest.
const DIGEST_DIGITS_MIN: usize = 12;

fn is_digest(text: &str) -> bool {
    text.len() >= DIGEST_DIGITS_MIN && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Checks that a snapshot may have this name.
///
/// # Errors
/// Returns [`Kind::Invalid`] with the rule that the name breaks.
pub fn check_name(name: &str) -> Result<()> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let problem = if name == LATEST || name == AUTO {
        "is reserved; choose another".into()
    } else if is_digest(name) {
        "looks like a digest; put a letter such as v before it".into()
    } else if !is_plain || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || name.len() > NAME_BYTES_MAX {
        format!(
            "must be 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes or underscores, and begin with a letter or digit"
        )
    } else {
        return Ok(());
    };
    Err(Error::new(Kind::Invalid, format!("the snapshot name `{name}` {problem}")))
}

/// Returns the newest snapshot that `wanted` stands for, as a name, the start of a digest or
/// [`LATEST`]. `describe` returns a snapshot's name, its digest and its time.
pub fn select<T>(
    all: impl IntoIterator<Item = T>,
    wanted: &str,
    describe: impl Fn(&T) -> (&String, &String, u64),
) -> Option<T> {
    let is_wanted = |one: &T| {
        let (name, digest, _) = describe(one);
        wanted == LATEST || wanted == name || is_digest(wanted) && digest.starts_with(wanted)
    };
    all.into_iter().filter(is_wanted).max_by_key(|one| describe(one).2)
}

/// Splits `DATASET[@SNAPSHOT]`.
pub fn split(text: &str) -> (&str, Option<&str>) {
    text.split_once('@').map_or((text, None), |(dataset, snapshot)| (dataset, Some(snapshot)))
}

/// Returns the name under which a dataset's mount shows the snapshot `name` of the dataset's URL.
pub fn of_url(name: &str) -> String {
    format!("{AUTO}:{name}")
}

/// Returns `SOURCE@SNAPSHOT`, under which the masters list a mount. `source` is a dataset or a URL.
pub fn join(source: &str, snapshot: &str) -> String {
    format!("{source}@{snapshot}")
}
