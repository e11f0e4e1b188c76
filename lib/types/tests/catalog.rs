//! Checks that the catalog defines every error code used in the workspace's sources and documents.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use berth_types::code::{Code, catalog};

/// The only file that may contain error codes as string literals.
const CATALOG: &str = "lib/types/src/code.rs";

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// Collects the files with one of the given extensions, skipping build output.
fn collect_files(dir: &Path, extensions: &[&str], found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if path.metadata().unwrap().is_dir() {
            if name != "target" && !name.starts_with('.') {
                collect_files(&path, extensions, found);
            }
        } else if extensions.iter().any(|extension| name.ends_with(extension)) {
            found.push(path);
        }
    }
}

/// Returns the words in `text` that look like error codes, such as `E802`.
fn codes_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_code = |word: &&str| {
        word.len() == 4 && word.starts_with('E') && word[1..].bytes().all(|byte| byte.is_ascii_digit())
    };
    words.filter(is_code).collect()
}

/// The changelog also names codes that are gone.
fn is_exempt(path: &Path) -> bool {
    [CATALOG, "lib/types/tests/catalog.rs", "CHANGELOG.md"].iter().any(|name| path.ends_with(name))
}

#[test]
fn every_mentioned_code_is_in_the_catalog() {
    let mut found = Vec::new();
    collect_files(&workspace(), &[".rs", ".md", ".proto", ".snap", ".txt", ".yaml", ".json"], &mut found);
    assert!(found.len() > 300, "only {} files: is this the workspace?", found.len());
    for file in found.iter().filter(|file| !is_exempt(file)) {
        for code in codes_in(&String::from_utf8_lossy(&fs::read(file).unwrap())) {
            assert!(code.parse::<Code>().is_ok(), "{}: {code} is not in the catalog", file.display());
        }
    }
}

#[test]
fn codes_and_titles_are_unique() {
    let texts: Vec<&str> = catalog().map(|(code, _)| code.as_str()).collect();
    let unique: BTreeSet<&str> = texts.iter().copied().collect();
    assert_eq!(texts.len(), unique.len());
    let titles: BTreeSet<&str> = catalog().map(|(_, title)| title).collect();
    assert_eq!(titles.len(), texts.len(), "two codes have the same title");
}

#[test]
fn sources_do_not_spell_codes_as_literals() {
    let mut found = Vec::new();
    collect_files(&workspace(), &[".rs"], &mut found);
    // Tests may contain literal error codes, because they assert on user-visible output.
    let is_test = |file: &Path| {
        file.strip_prefix(workspace()).unwrap().iter().any(|part| part == "tests" || part == "tests.rs")
    };
    for file in found.iter().filter(|file| !is_exempt(file) && !is_test(file)) {
        let source = fs::read_to_string(file).unwrap();
        let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for code in codes_in(source) {
            assert!(
                !source.contains(&format!("\"{code}\"")),
                "{}: {code} is a string literal",
                file.display()
            );
        }
    }
}
