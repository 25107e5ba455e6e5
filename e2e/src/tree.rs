//! Lists directories and compares mounted files with their originals.

use anyhow::{Context, Result, ensure};
use efc_testkit::data::{difference, read_full};
use std::path::Path;

/// Returns the sorted names in a directory, without calling `stat` on them.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn listed(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Compares two files byte by byte.
///
/// # Errors
/// Fails at the first difference. The error names the file and the offset.
pub fn same_bytes(want: &Path, got: &Path) -> Result<()> {
    let mut a = std::fs::File::open(want).with_context(|| format!("open {}", want.display()))?;
    let mut b = std::fs::File::open(got).with_context(|| format!("open {}", got.display()))?;
    let (mut x, mut y) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    let mut at = 0u64;
    loop {
        let n = read_full(&mut a, &mut x)?;
        let m = read_full(&mut b, &mut y).with_context(|| format!("read {} at {at}", got.display()))?;
        if let Some(i) = difference(&x[..n], &y[..m]) {
            anyhow::bail!("{}: wrong byte at offset {}", got.display(), at + i as u64);
        }
        ensure!(n == m, "{}: ends at {} instead of {}", got.display(), at + m as u64, at + n as u64);
        if n == 0 {
            return Ok(());
        }
        at += n as u64;
    }
}
