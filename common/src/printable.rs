//! Keeps names and a store's messages from acting on a terminal, or from forging a line of a log.

use std::fmt::{self, Write};

/// Returns whether `c` would move the cursor, end the line or reorder the text.
fn is_active(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A writer that shows control characters as escapes, such as `\n`. A second pass changes nothing.
pub struct Printable<W>(pub W);

impl<W: Write> Write for Printable<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if !text.contains(is_active) {
            return self.0.write_str(text);
        }
        text.chars().try_for_each(|c| {
            if is_active(c) { write!(self.0, "{}", c.escape_default()) } else { self.0.write_char(c) }
        })
    }
}

/// Returns `text` as one line that a [`Printable`] has written.
pub fn printable(text: &str) -> String {
    fmt::from_fn(|f| Printable(f).write_str(text)).to_string()
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn control_codes_become_text() {
        let shown = printable("ä\\ \x1b[2J\n\u{9b}\u{202e}");
        assert_eq!(shown, r"ä\ \u{1b}[2J\n\u{9b}\u{202e}");
        assert_eq!(printable(&shown), shown);
    }
}
