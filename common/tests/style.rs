//! Checks the whole workspace for wide comments, overused type names and walls of text.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const COMMENT_COLUMNS_MAX: usize = 100;
const TYPES_PER_NAME_MAX: usize = 3;
const PARAGRAPH_WORDS_MAX: usize = 80;
const CELL_WORDS_MAX: usize = 30;
/// Build output, generated code and code that other projects wrote.
const SKIPPED: &[&str] = &["target", "dist", ".git", "generated", "vendor"];

/// The text of each file, keyed by its path in the workspace.
type Texts = BTreeMap<String, String>;

fn read_workspace(extensions: &[&str]) -> Texts {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut texts = Texts::new();
    let mut dirs = vec![root.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("list a directory") {
            let entry = entry.expect("read a directory entry");
            let path = entry.path();
            if SKIPPED.iter().any(|name| path.ends_with(name)) {
                continue;
            }
            if entry.file_type().expect("read a file type").is_dir() {
                dirs.push(path);
            } else if path.extension().and_then(|e| e.to_str()).is_some_and(|e| extensions.contains(&e)) {
                let name = path.strip_prefix(&root).expect("a path in the workspace").display().to_string();
                texts.insert(name, fs::read_to_string(&path).expect("read a file"));
            }
        }
    }
    texts
}

/// Returns every line with its path and line number.
fn numbered_lines(texts: &Texts) -> impl Iterator<Item = (&String, usize, &str)> {
    texts.iter().flat_map(|(path, text)| text.lines().enumerate().map(move |(i, line)| (path, i + 1, line)))
}

fn wide_comments(texts: &Texts) -> Vec<String> {
    numbered_lines(texts)
        .filter(|(_, _, line)| line.trim_start().starts_with("//") && line.chars().count() > COMMENT_COLUMNS_MAX)
        .map(|(path, number, _)| format!("{path}:{number}"))
        .collect()
}

/// Returns the name of the type that `line` declares. Indented aliases do not count, because they
/// are usually associated types, whose names the trait dictates.
fn declared_type(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace().skip_while(|w| w.starts_with("pub") || w.ends_with(')') || *w == "unsafe");
    let keyword = words.next()?;
    let declares = matches!(keyword, "struct" | "enum" | "trait") || (keyword == "type" && !line.starts_with(' '));
    let name = words.next()?.split(|c: char| !c.is_alphanumeric() && c != '_').next()?;
    (declares && !name.is_empty()).then_some(name)
}

fn overused_names(texts: &Texts) -> Vec<String> {
    let mut locations: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (path, number, line) in numbered_lines(texts) {
        if let Some(name) = declared_type(line) {
            locations.entry(name).or_default().push(format!("{path}:{number}"));
        }
    }
    locations.retain(|_, all| all.len() > TYPES_PER_NAME_MAX);
    locations.iter().map(|(name, all)| format!("{name}: {}", all.join(" "))).collect()
}

/// Returns the text after the marker if `line` starts a list item.
fn list_item(line: &str) -> Option<&str> {
    let (marker, text) = line.split_once(' ')?;
    let is_number = marker.strip_suffix(['.', ')']).is_some_and(|n| n.parse::<u32>().is_ok());
    (is_number || matches!(marker, "-" | "*" | "+")).then_some(text)
}

/// Returns the lines at which a paragraph, list item or table cell exceeds its word limit.
fn long_passages(texts: &Texts) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in texts {
        let (mut in_code, mut words) = (false, 0);
        for (i, line) in text.lines().enumerate() {
            let line = line.trim_start_matches([' ', '\t', '>']);
            let is_fence = line.starts_with("```") || line.starts_with("~~~");
            in_code ^= is_fence;
            let is_long = if in_code || is_fence || line.is_empty() || line.starts_with('#') {
                words = 0;
                false
            } else if line.starts_with('|') {
                words = 0;
                line.replace("\\|", "/").split('|').any(|cell| cell.split_whitespace().count() > CELL_WORDS_MAX)
            } else {
                let (before, prose) = list_item(line).map_or((words, line), |item| (0, item));
                words = before + prose.split_whitespace().count();
                before <= PARAGRAPH_WORDS_MAX && words > PARAGRAPH_WORDS_MAX
            };
            if is_long {
                found.push(format!("{path}:{}", i + 1));
            }
        }
    }
    found
}

fn check_workspace(extensions: &[&str], files_min: usize, checker: fn(&Texts) -> Vec<String>, advice: &str) {
    let texts = read_workspace(extensions);
    assert!(texts.len() >= files_min, "found only {} files", texts.len());
    let found = checker(&texts);
    assert!(found.is_empty(), "{advice}:\n{}", found.join("\n"));
}

fn sample(text: String) -> Texts {
    Texts::from([("f".to_owned(), text)])
}

#[test]
fn comments_fit_in_100_columns() {
    check_workspace(&["rs", "proto"], 200, wide_comments, "wrap these comments");
}

#[test]
fn no_name_stands_for_more_than_three_types() {
    check_workspace(&["rs"], 200, overused_names, "give these types more specific names");
}

#[test]
fn paragraphs_and_table_cells_are_short() {
    check_workspace(&["md"], 20, long_passages, "shorten or split these passages");
}

#[test]
fn a_wide_comment_is_reported() {
    let text = "é".repeat(97);
    assert_eq!(wide_comments(&sample(format!("// {text}\n // {text}\nlet {text};"))), ["f:2"]);
}

#[test]
fn a_fourth_type_with_the_same_name_is_reported() {
    let three = "struct A;\n    pub(crate) enum A {}\npub trait A<T> {}\n";
    assert!(overused_names(&sample(format!("{three}    type A = u8;"))).is_empty());
    assert_eq!(overused_names(&sample(format!("{three}type A = u8;"))), ["A: f:1 f:2 f:3 f:4"]);
}

#[test]
fn long_passages_are_reported_outside_code_fences() {
    let (full, cell) = ("word ".repeat(80), "word ".repeat(30));
    let good = format!("{full}\n\n{full}\n- {full}\n1. {full}\n|{cell}|{cell}|\n```\n{full}more\n```\n");
    assert!(long_passages(&sample(good)).is_empty());
    let bad = format!("```\n```\n{full}\nmore\n- {full}more\n|{cell}more|");
    assert_eq!(long_passages(&sample(bad)), ["f:4", "f:5", "f:6"]);
}
