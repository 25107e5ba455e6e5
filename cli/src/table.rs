//! Formats text in aligned columns for a terminal. Numeric columns are right-aligned.

use efc_common::printable::printable;
use std::fmt;

/// A table of text. The header line is omitted if there are no column names.
pub(crate) struct TextTable {
    head: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl TextTable {
    /// Creates a table with these column names.
    pub(crate) fn new(head: &[&str]) -> Self {
        TextTable { head: head.iter().map(|h| (*h).to_string()).collect(), rows: Vec::new() }
    }

    /// Adds a row.
    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().map(|c| printable(&c)).collect());
    }

    fn lines(&self) -> impl Iterator<Item = &Vec<String>> {
        Some(&self.head).filter(|h| !h.is_empty()).into_iter().chain(&self.rows)
    }
}

fn width(cell: &str) -> usize {
    cell.chars().count()
}

impl fmt::Display for TextTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = self.lines().map(Vec::len).max().unwrap_or(0);
        let cells = |c: usize| self.rows.iter().filter_map(move |r| r.get(c));
        let shape: Vec<(usize, bool)> = (0..columns)
            .map(|c| {
                let widest = self.lines().filter_map(|l| l.get(c)).map(|t| width(t)).max().unwrap_or(0);
                let number = |t: &String| t == "-" || t.starts_with(|c: char| c.is_ascii_digit());
                (widest, !self.head.is_empty() && cells(c).all(number) && cells(c).next().is_some())
            })
            .collect();
        for line in self.lines() {
            let mut text = String::new();
            for (cell, (widest, right)) in line.iter().zip(&shape) {
                let pad = " ".repeat(widest - width(cell));
                text += &if *right { pad + cell } else { cell.clone() + &pad };
                text += "  ";
            }
            writeln!(f, "{}", text.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let mut t = TextTable::new(&["ID", "USED", "NAME"]);
        t.row(["w1".into(), "5 MiB".into(), "ä".into()]);
        t.row(["worker-2".into(), "512 MiB".into(), "b\x1b[2Jc".into()]);
        let text = t.to_string();
        assert_eq!(text, "ID           USED  NAME\nw1          5 MiB  ä\nworker-2  512 MiB  b\\u{1b}[2Jc\n");
    }

    #[test]
    fn a_table_may_be_empty() {
        assert_eq!(TextTable::new(&["A", "B"]).to_string(), "A  B\n");
        assert_eq!(TextTable::new(&[]).to_string(), "");
    }
}
