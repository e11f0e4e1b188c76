//! Checks the documentation: links resolve, every page is listed, and the tests that it cites exist.

use std::fs;
use std::path::Path;

use super::*;
use crate::link::{HOME, Target};

/// Returns the unlisted pages and broken links among `sources`, which are pairs of path and Markdown.
fn problems(sources: &[(&str, &str)]) -> Vec<String> {
    let pages = pages(sources);
    let navigation = Navigation::new(&pages);
    let mut problems = Vec::new();
    for page in &pages {
        if !page.path.ends_with(HOME) && navigation.entry_for(page).is_none() {
            problems.push(format!("{} is not listed in docs/README.md", page.path));
        }
        problems.extend(broken_links(page, &pages));
    }
    problems
}

fn broken_links(page: &Page, pages: &[Page]) -> Vec<String> {
    let exists = |target: &Target| match target {
        Target::Site(link) if IMAGES.iter().any(|&(path, _)| path == link.as_str()) => true,
        Target::Site(link) => {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            pages.iter().any(|page| page.path == path && (anchor.is_empty() || page.has_anchor(anchor)))
        }
        Target::Repository(path) => Path::new("../..").join(path).try_exists().unwrap(),
        Target::Web(_) => true,
    };
    let broken =
        page.sections.iter().flat_map(|section| &section.links).filter(|(_, target)| !exists(target));
    broken.map(|(label, _)| format!("{}: broken link `{label}`", page.path)).collect()
}

#[test]
fn index_lists_every_design_page() {
    let index = include_str!("../../design/README.md");
    for name in SOURCES.iter().filter_map(|(path, _)| path.strip_prefix("design/")) {
        let is_listed = name == "README.md" || index.contains(&format!("]({name})"));
        assert!(is_listed, "{name} is not listed in docs/design/README.md");
    }
}

#[test]
fn all_links_resolve_and_all_pages_are_listed() {
    assert_eq!(problems(SOURCES), [""; 0]);
    let readme = Page::render("../README.md", include_str!("../../../README.md"));
    assert_eq!(broken_links(&readme, &pages(SOURCES)), [""; 0]);
}

#[test]
fn detects_broken_links_and_unlisted_pages() {
    let sources = [
        ("README.md", "# Home\n## All\n[a](a.md) [notes](notes)"),
        ("a.md", "# A\n## Why, `b`?\n## Why b\n[page](b.md) [anchor](#how) [file](../gone)"),
        ("notes/one.md", "# One\n[good](../a.md#why-b-1) [good](../../LICENSE)"),
        ("lost.md", "# Lost"),
    ];
    let expected = [
        "a.html: broken link `page`",
        "a.html: broken link `anchor`",
        "a.html: broken link `file`",
        "lost.html is not listed in docs/README.md",
    ];
    assert_eq!(problems(&sources), expected);
}

#[test]
fn embeds_images_and_detects_missing_ones() {
    let page =
        Page::render("guides/a.md", "# A\n![A \"run\"](../images/run.png) ![gone](../images/gone.svg)");

    assert!(page.html.contains(r#"<img src="../images/run.png" alt="A &quot;run&quot;">"#), "{}", page.html);
    assert_eq!(broken_links(&page, &[]), ["guides/a.html: broken link `gone`"]);
    assert!(files()["images/run.png"].starts_with(b"\x89PNG"));
}

#[test]
fn escapes_raw_html() {
    let page = Page::render("a.md", "# <i>\n\n<i>\n\n[<i>](a.md)\n```console\n$ <i>  # <i>\n<i>\n```");
    let html = layout::document(&page, &Navigation::new(&[]));

    // The source has six tags, and the heading appears again as the page's title.
    assert_eq!(html.matches("&lt;i&gt;").count(), 7, "{html}");
}

/// Returns the rows of each table whose last column is `Test`.
fn tables_with_tests(markdown: &str) -> Vec<Vec<&str>> {
    let tables = markdown.split("| Test |\n").skip(1);
    // The first line is the table's delimiter row.
    tables.map(|rest| rest.lines().skip(1).take_while(|line| line.starts_with('|')).collect()).collect()
}

/// Returns whether the last cell of a row of the security model has links, and each one names a test in the file
/// that it points to.
fn cites_tests(row: &str) -> bool {
    let cell = row.trim_end().trim_end_matches('|').rsplit('|').next().unwrap_or_default();
    let page = Page::render("concepts/security.md", &format!("# Row\n{}", cell.trim()));
    let links = &page.sections[0].links;
    !links.is_empty()
        && links.iter().all(|(name, target)| match target {
            Target::Repository(path) => fs::read_to_string(Path::new("../..").join(path))
                .is_ok_and(|source| defines_test(&source, name)),
            Target::Site(_) | Target::Web(_) => false,
        })
}

/// Returns whether Rust or JavaScript source code has a test with this name.
fn defines_test(source: &str, name: &str) -> bool {
    let is_test_attribute = |line: &str| line == "#[test]" || line.starts_with("#[tokio::test");
    let in_rust = source.match_indices(&format!("fn {name}(")).any(|(start, _)| {
        let above = source[..start].trim_end_matches("async ").trim_end().lines().rev();
        above.map(str::trim).take_while(|line| line.starts_with("#[")).any(is_test_attribute)
    });
    in_rust || source.contains(&format!(" it(\"{name}\","))
}

#[test]
fn every_security_guarantee_cites_a_test() {
    let tables = tables_with_tests(include_str!("../../concepts/security.md"));
    assert_eq!(tables.len(), 8, "a table has lost its column of tests, or one was added");
    for rows in tables {
        assert!(!rows.is_empty());
        for row in rows {
            assert!(cites_tests(row), "a test is missing or was renamed: {row}");
        }
    }
}

#[test]
fn every_parser_cites_a_test() {
    let rows = tables_with_tests(include_str!("../../reference/parsers.md")).concat();
    assert!(!rows.is_empty());
    for row in rows {
        assert!(cites_tests(row), "a test is missing or was renamed: {row}");
    }
}

#[test]
fn detects_guarantees_without_a_test() {
    let link = |name: &str| format!("[`{name}`](../../lib/tls/src/tests.rs)");
    let good = link("agents_get_no_private_keys");
    assert!(cites_tests(&format!("| can | {good} |")));
    for row in [
        format!("| {good} | |"),
        format!("| can | {good}, {} |", link("agents_get")),
        // This function exists, but is not a test.
        format!("| can | {} |", link("node_credentials")),
        format!("| can | {} |", good.replace("tests.rs", "lib.rs")),
    ] {
        assert!(!cites_tests(&row), "{row}");
    }
}

/// Returns the words of a page's prose that refer to the project's history.
fn history_in(markdown: &str) -> Vec<String> {
    // Examples are left out, because their IDs look like commit hashes.
    let prose = markdown.split("```").step_by(2).collect::<Vec<_>>().join(" ").to_lowercase();
    let words = prose.split(|c: char| !c.is_alphanumeric() && c != '-');
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let is_history = |words: &[&str]| match words {
        ["is" | "are" | "be" | "been" | "being", "used", "to"] => false,
        [_, "used", "to"] | [_, "older", "host"] => true,
        [_, _, word] => is_commit_hash(word) || word.trim_end_matches('s') == DECISION_RECORD,
        _ => false,
    };
    words.windows(3).filter(|words| is_history(words)).map(|words| words.join(" ")).collect()
}

/// The abbreviation of "architecture decision record", in parts so that a search for citations finds nothing.
const DECISION_RECORD: &str = concat!("a", "dr");

fn is_commit_hash(word: &str) -> bool {
    (7..=40).contains(&word.len())
        && word != "ed25519"
        && word.chars().all(|c| c.is_ascii_hexdigit())
        && word.contains(|c: char| c.is_ascii_digit())
        && word.contains(|c: char| c.is_ascii_alphabetic())
}

#[test]
fn pages_tell_no_history() {
    // These name the commits that changed a format.
    let exempt = ["guides/upgrade.md", "reference/backup-format.md"];
    let others = [
        ("../README.md", include_str!("../../../README.md")),
        ("../ARCHITECTURE.md", include_str!("../../../ARCHITECTURE.md")),
        ("../CONTRIBUTING.md", include_str!("../../../CONTRIBUTING.md")),
    ];
    for (path, markdown) in SOURCES.iter().chain(&others).filter(|(path, _)| !exempt.contains(path)) {
        assert_eq!(history_in(markdown), [""; 0], "{path} must describe the product as it is today");
    }
}

#[test]
fn detects_history() {
    let page = format!("It used\nto fail on an older host; see {DECISION_RECORD} 12 and `61f700a1c`.");
    assert_eq!(history_in(&page).len(), 4);
    assert_eq!(history_in("The key is used to sign.\n```\nnode 5c1f09ab\n```"), [""; 0]);
}
