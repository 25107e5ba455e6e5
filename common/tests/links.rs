//! Checks that every link in the documents leads somewhere, and that the book has every page.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the workspace")
}

/// Returns the path and the content of every text file below `dir`.
fn files(dir: &Path) -> Vec<(PathBuf, String)> {
    let paths = fs::read_dir(dir).expect("list").map(|entry| entry.expect("an entry").path());
    let ours = paths.filter(|path| !["target", "dist", ".git"].iter().any(|name| path.ends_with(name)));
    let read = |path: PathBuf| Vec::from_iter(fs::read_to_string(&path).ok().map(|text| (path, text)));
    ours.flat_map(|path| if path.is_dir() { files(&path) } else { read(path) }).collect()
}

/// Returns the lines of a page that are outside its code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("\n```").step_by(2).flat_map(str::lines)
}

/// Returns the anchor that mdBook and GitHub give a heading.
fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

/// Returns whether `link` leads from the page `from` to a file in `top`, and to its heading.
fn resolves(from: &Path, link: &str, top: &Path) -> bool {
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    let path = if file.is_empty() { from.into() } else { from.with_file_name(file) };
    let has_heading = |page: String| prose(&page).any(|line| line.starts_with('#') && anchor(line) == heading);
    path.canonicalize().is_ok_and(|path| path.starts_with(top))
        && (heading.is_empty() || fs::read_to_string(path).is_ok_and(has_heading))
}

#[test]
fn every_link_leads_to_a_file_and_its_heading() {
    let (root, mut checked, mut broken) = (root(), 0, Vec::new());
    let book = root.join("docs");
    for (path, text) in files(&root).iter().filter(|(path, _)| path.extension().is_some_and(|e| e == "md")) {
        let links = prose(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            checked += 1;
            // The book is published without the rest of the repository.
            if !resolves(path, link, if path.starts_with(&book) { &book } else { &root }) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(checked > 200 && broken.is_empty(), "of {checked} links, these are broken:\n{}", broken.join("\n"));
    let readme = root.join("README.md");
    assert_eq!(["#try-it", "#nothing", "nothing.md"].map(|link| resolves(&readme, link, &root)), [true, false, false]);
}

#[test]
fn the_pages_that_the_code_names_exist() {
    let root = root();
    for (path, text) in files(&root) {
        let words = text.split(|c: char| !c.is_alphanumeric() && !"/-_.{".contains(c)).map(|w| w.trim_end_matches('.'));
        for page in words.filter(|word| word.starts_with("docs/") && word.ends_with(".md")) {
            assert!(root.join(page).exists(), "{} names {page}", path.display());
        }
    }
}

#[test]
fn the_book_has_every_page() {
    let book = root().join("docs");
    let contents = fs::read_to_string(book.join("SUMMARY.md")).expect("the contents");
    for (path, _) in files(&book) {
        let page = path.strip_prefix(&book).expect("a page").display().to_string();
        assert!(!page.ends_with(".md") || page == "SUMMARY.md" || contents.contains(&format!("({page})")), "{page}");
    }
}
