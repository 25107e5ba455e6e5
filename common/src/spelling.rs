//! Spells the name of a setting for each place where it can be set, and corrects misspelt names.
//!
//! The mount option `cache_size` is the flag `--cache-size`, and `cacheSize` in Kubernetes.

/// Converts the name of a mount option to the spelling of Kubernetes, such as `cacheSize`.
pub fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_string();
    words.fold(first, |all, word| {
        let (initial, rest) = word.split_at_checked(1).unwrap_or((word, ""));
        all + &initial.to_ascii_uppercase() + rest
    })
}

/// Returns the name in `known` that is most like `name`, if a slip of the pen explains the
/// difference. Case and punctuation do not count, and one letter in four may be wrong.
pub fn closest<S: AsRef<str>>(name: &str, known: impl IntoIterator<Item = S>) -> Option<S> {
    let letters =
        |text: &str| String::from_iter(text.chars().filter(|c| c.is_alphanumeric()).take(64)).to_ascii_lowercase();
    let name = letters(name);
    let distances = known.into_iter().map(|k| (strsim::osa_distance(&name, &letters(k.as_ref())), k));
    distances.filter(|(distance, _)| *distance <= (name.len() + 1) / 4).min_by_key(|(d, _)| *d).map(|(_, k)| k)
}

/// Returns the cure for an unknown `name`: a question that names the [`closest`] one, or else
/// `otherwise`.
pub fn did_you_mean<S: AsRef<str>>(name: &str, known: impl IntoIterator<Item = S>, otherwise: &str) -> String {
    closest(name, known).map_or_else(|| otherwise.into(), |meant| format!("did you mean `{}`?", meant.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_corrected_and_other_words_are_not() {
        let known = ["ro", "uid", "readahead", "cache_size", "cache_dir", "writeback"];
        for (given, meant) in [
            ("read_ahead", Some("readahead")),
            ("cacheSize", Some("cache_size")),
            ("cache-szie", Some("cache_size")),
            ("wrteback", Some("writeback")),
            ("udi", Some("uid")),
            ("rx", None),
            ("nonsense", None),
            ("", None),
        ] {
            assert_eq!(closest(given, known), meant, "{given}");
        }
    }

    #[test]
    fn kubernetes_spells_names_in_camel_case() {
        assert_eq!(["ro", "cache_size", "sse_kms_key"].map(camel_case), ["ro", "cacheSize", "sseKmsKey"]);
    }
}
