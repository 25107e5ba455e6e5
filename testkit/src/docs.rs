//! Keeps the generated parts of the documentation up to date.

use std::fs::File;
use std::io::{Read, Seek, Write};

/// The environment variable that makes [`assert_documented`] write the page.
const UPDATE: &str = "EFC_UPDATE_DOCS";

/// Checks that a `page` in `docs/reference` has `text` between the lines
/// `<!-- generated: PART -->` and `<!-- end -->`. If `EFC_UPDATE_DOCS` is set, writes it there.
///
/// # Panics
/// Panics if the page has another text, or lacks those lines.
pub fn assert_documented(page: &str, part: &str, text: &str) {
    let path = format!("{}/../docs/reference/{page}.md", env!("CARGO_MANIFEST_DIR"));
    let updates = std::env::var_os(UPDATE).is_some();
    let mut file = File::options().read(true).write(updates).open(&path).expect(&path);
    // Tests that run at the same time write different parts of one page.
    file.lock().expect("lock the page");
    let mut whole = String::new();
    file.read_to_string(&mut whole).expect("read the page");
    let marker = format!("<!-- generated: {part} -->\n");
    let start = whole.find(&marker).unwrap_or_else(|| panic!("{path} lacks the line {marker}")) + marker.len();
    let end = start + whole[start..].find("<!-- end -->").expect("the end of the part");
    let text = format!("\n{}\n\n", text.trim());
    if updates {
        whole.replace_range(start..end, &text);
        file.set_len(0).and_then(|()| file.rewind()).and_then(|()| file.write_all(whole.as_bytes())).expect("write");
    } else if let Some((old, new)) =
        whole[start..].lines().zip(text.lines().chain(["<!-- end -->"])).find(|(a, b)| a != b)
    {
        panic!("docs/reference/{page}.md is out of date; run this test with {UPDATE}=1\n  page: {old}\n  code: {new}");
    }
}
