//! Reads the text files that users hand to EFC: lists, keys, definitions and backups.
//!
//! Editors add byte order marks, carriage returns, blank lines and trailing spaces. None of these
//! changes the result. Any encoding but UTF-8 is refused.

use crate::error::Context;
use crate::{Error, Kind, Result};
use std::fmt::Display;
use std::io::Read;
use std::path::Path;

/// The limit for a file of keys or settings.
pub const SETTINGS_BYTES_MAX: u64 = 16 << 20;
/// How much is read between two checks that the input is text.
const STEP_BYTES: u64 = 64 << 10;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The content of a text file, and its name for errors.
pub struct TextFile {
    name: String,
    bytes: Vec<u8>,
}

impl TextFile {
    /// Reads all of `input`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] as soon as it turns out to be too large or no text.
    pub fn read(name: impl Display, mut input: impl Read, bytes_max: u64) -> Result<TextFile> {
        let mut file = TextFile { name: name.to_string(), bytes: Vec::new() };
        loop {
            let checked = file.bytes.len();
            let step = (&mut input).take(STEP_BYTES).read_to_end(&mut file.bytes);
            if step.context(format!("{name} cannot be read"))? == 0 {
                return Ok(file);
            }
            if let Some(zero) = file.bytes[checked..].iter().position(|byte| *byte == 0) {
                return Err(file.error_at_byte(checked + zero, "this is not text in UTF-8"));
            }
            if file.bytes.len() as u64 > bytes_max {
                return Err(too_large(name, bytes_max));
            }
        }
    }

    /// Reads the file at `path`.
    ///
    /// # Errors
    /// Fails like [`TextFile::read`], or if the file cannot be opened.
    pub fn open(path: impl AsRef<Path>, bytes_max: u64) -> Result<TextFile> {
        let path = path.as_ref();
        let file = fs_err::File::open(path).context(format!("{} cannot be read", path.display()))?;
        if file.metadata()?.len() > bytes_max {
            return Err(too_large(path.display(), bytes_max));
        }
        TextFile::read(path.display(), file, bytes_max)
    }

    /// Reads a file of settings that need not exist.
    ///
    /// # Errors
    /// Fails like [`TextFile::open`] if it does.
    pub fn if_present(path: impl AsRef<Path>) -> Result<Option<TextFile>> {
        path.as_ref().exists().then(|| TextFile::open(path, SETTINGS_BYTES_MAX)).transpose()
    }

    /// Reads the file that a command's argument names. `-` stands for stdin.
    ///
    /// # Errors
    /// Fails like [`TextFile::open`].
    pub fn from_argument(path: impl AsRef<Path>, bytes_max: u64) -> Result<TextFile> {
        match path.as_ref() {
            path if path.as_os_str() == "-" => TextFile::read("stdin", std::io::stdin(), bytes_max),
            path => TextFile::open(path, bytes_max),
        }
    }

    /// Returns the whole text, for a parser that knows line ends itself.
    ///
    /// # Errors
    /// Names the first line that is not UTF-8.
    pub fn text(&self) -> Result<&str> {
        let text = str::from_utf8(&self.bytes);
        let text =
            text.map_err(|e| self.error_at_byte(e.valid_up_to(), "this is not UTF-8; save the file in that encoding"))?;
        Ok(text.trim_start_matches('\u{feff}'))
    }

    /// Returns the number and the bytes of each line that is neither blank nor a `#` comment. File
    /// names need not be UTF-8. Tabs stay, because they separate cells.
    pub fn byte_lines(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let lines = self.bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.bytes).split(|byte| *byte == b'\n');
        let lines =
            lines.map(|line| &line[..line.iter().rposition(|byte| !b"\r ".contains(byte)).map_or(0, |at| at + 1)]);
        (1..).zip(lines).filter(|(_, line)| !line.trim_ascii().is_empty() && !line.starts_with(b"#"))
    }

    /// Like [`TextFile::byte_lines`], without any space around the lines.
    ///
    /// # Errors
    /// Fails like [`TextFile::text`].
    pub fn lines(&self) -> Result<impl Iterator<Item = (usize, &str)>> {
        let lines = (1..).zip(self.text()?.lines().map(str::trim));
        Ok(lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')))
    }

    /// Returns an error that names the file.
    pub fn error(&self, what: impl Display) -> Error {
        Error::new(Kind::Invalid, format!("{}: {what}", self.name))
    }

    /// Returns an error that names the file and a line.
    pub fn error_at(&self, line: usize, what: impl Display) -> Error {
        Error::new(Kind::Invalid, format!("{}, line {line}: {what}", self.name))
    }

    fn error_at_byte(&self, offset: usize, what: &str) -> Error {
        self.error_at(self.bytes[..offset].split(|byte| *byte == b'\n').count(), what)
    }
}

fn too_large(name: impl Display, bytes_max: u64) -> Error {
    Error::new(Kind::Invalid, format!("{name} has more than the limit of {}", crate::units::show_bytes(bytes_max)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<TextFile> {
        TextFile::read("f", bytes, 100)
    }

    #[test]
    fn what_editors_add_changes_nothing() {
        for text in
            ["a b\nc\n", "a b\nc", "a b\r\nc\r\n", "\u{feff}a b\nc\n", "\n \t\na b\n# d\n\nc\n\n", "a b  \r\nc "]
        {
            let file = read(text.as_bytes()).unwrap();
            assert_eq!(Vec::from_iter(file.lines().unwrap().map(|(_, line)| line)), ["a b", "c"], "{text:?}");
            assert_eq!(Vec::from_iter(file.byte_lines().map(|(_, line)| line)), [&b"a b"[..], b"c"], "{text:?}");
        }
    }

    #[test]
    fn an_error_names_the_file_and_the_line() {
        let gbk = read(b"a\n\n# \xd1\xb5\xc1\xb7\n").unwrap();
        assert!(gbk.text().unwrap_err().message().starts_with("f, line 3: this is not UTF-8"));
        assert!(read(b"\xff\xfea\0").is_err_and(|e| e.message().starts_with("f, line 1: this is not text")));
    }

    #[test]
    fn endless_input_is_refused() {
        assert!(TextFile::read("f", std::io::repeat(0), u64::MAX).is_err());
        assert!(TextFile::read("f", std::io::repeat(b'a'), 1 << 20).is_err_and(|e| e.message().contains("1 MiB")));
    }
}
