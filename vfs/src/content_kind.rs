//! Tells a log from a checkpoint by its first bytes. Checkpoint formats are binary.

/// A file without a line break in this many bytes is no log.
pub(crate) const LINE_BYTES_MAX: u64 = 256 << 10;
/// Some binary formats begin with a few lines of text, so at least this much is examined.
const HEAD_BYTES: usize = 4096;
/// What the binary logs of TensorBoard and of Weights & Biases have near their start.
const SIGNATURES: [&[u8]; 2] = [b"brain.Event:", b":W&B"];
const SIGNATURE_END: usize = 64;

/// What a file's first bytes say about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContentKind {
    /// It is empty, or has only a part of a line.
    Unknown,
    /// It is text, or a log in a known binary format.
    Log,
    Binary,
}

fn is_plain(byte: u8) -> bool {
    // Programs that write for a terminal use bells, backspaces and escape codes.
    !byte.is_ascii_control() || byte.is_ascii_whitespace() || b"\x07\x08\x1b".contains(&byte)
}

impl ContentKind {
    /// Returns the kind of a file that has `data` at `offset`, and is `Unknown` up to there.
    pub(crate) fn of(offset: u64, data: &[u8]) -> ContentKind {
        let start = &data[..data.len().min(SIGNATURE_END)];
        if SIGNATURES.iter().any(|signature| start.windows(signature.len()).any(|bytes| bytes == *signature)) {
            return ContentKind::Log;
        }
        let room = LINE_BYTES_MAX.saturating_sub(offset) as usize;
        let mut has_line = false;
        for (index, byte) in data.iter().take(room).enumerate() {
            if has_line && index >= HEAD_BYTES {
                break;
            }
            if !is_plain(*byte) {
                return ContentKind::Binary;
            }
            has_line |= matches!(byte, b'\n' | b'\r');
        }
        match has_line {
            true => ContentKind::Log,
            false if data.len() >= room => ContentKind::Binary,
            false => ContentKind::Unknown,
        }
    }

    /// Returns whether a file that begins with `head` is a log.
    pub(crate) fn is_log(head: &[u8]) -> bool {
        ContentKind::of(0, head) == ContentKind::Log
    }
}

#[cfg(test)]
mod tests {
    use super::ContentKind::{self, Binary, Log, Unknown};

    #[test]
    fn logs_and_checkpoints_are_told_apart() {
        let long_record = [&[b'x'; 100_000][..], b"\n"].concat();
        let late_control_code = [&b"step 1\n".repeat(1000)[..], b"\0"].concat();
        let starts: [(&[u8], _); 12] = [
            (b"", Unknown),
            (b"PAR1", Unknown),
            ("\u{feff}損失 0.1\r\n".as_bytes(), Log),
            (b"\r 10%|\x1b[32m##\x1b[0m", Log),
            (&long_record, Log),
            (&late_control_code, Log),
            (b"\x18\0\0\0\0\0\0\0\xa3\x7fK\"\t\0\0\0\0\0\0\0\0\x1a\rbrain.Event:2", Log),
            (b"PK\x03\x04", Binary),
            (b"\x89HDF\r\n\x1a\n", Binary),
            (b"\x93NUMPY\x01\0v\0{'descr': '<f4'}\n", Binary),
            (b"ply\nformat binary_little_endian 1.0\nend_header\n\0\0", Binary),
            (&[b'x'; 1 << 20], Binary),
        ];
        for (start, kind) in starts {
            assert_eq!(ContentKind::of(0, start), kind, "{}", start[..start.len().min(40)].escape_ascii());
        }
        assert_eq!(ContentKind::of(super::LINE_BYTES_MAX - 1, b"x\n"), Binary);
    }
}
