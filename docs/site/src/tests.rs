use std::path::Path;

use super::*;
use crate::link::{HOME, Target};

fn mistakes(sources: &[(&str, &str)]) -> Vec<String> {
    let pages = pages(sources);
    let navigation = Navigation::of(&pages);
    let mut mistakes = Vec::new();
    for page in &pages {
        if !page.path.ends_with(HOME) && navigation.entry_for(page).is_none() {
            mistakes.push(format!("{} needs a line in docs/README.md", page.path));
        }
        mistakes.extend(dead_links(page, &pages));
    }
    mistakes
}

fn dead_links(page: &Page, pages: &[Page]) -> Vec<String> {
    let exists = |target: &Target| match target {
        Target::Site(link) => {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            pages.iter().any(|page| page.path == path && (anchor.is_empty() || page.has_anchor(anchor)))
        }
        Target::Repository(path) => Path::new("../..").join(path).exists(),
        Target::Web(_) => true,
    };
    let dead = page.sections.iter().flat_map(|section| &section.links).filter(|(_, target)| !exists(target));
    dead.map(|(label, _)| format!("{}: the link `{label}` is dead", page.path)).collect()
}

#[test]
fn no_link_is_dead_and_the_navigation_leads_to_every_page() {
    assert_eq!(mistakes(SOURCES), [""; 0]);
    let readme = Page::render("../README.md", include_str!("../../../README.md"));
    assert_eq!(dead_links(&readme, &pages(SOURCES)), [""; 0]);
}

#[test]
fn dead_links_and_lost_pages_are_found() {
    let sources = [
        ("README.md", "# Home\n## All\n[a](a.md) [notes](notes)"),
        ("a.md", "# A\n## Why, `b`?\n## Why b\n[page](b.md) [anchor](#how) [file](../gone)"),
        ("notes/one.md", "# One\n[good](../a.md#why-b-1) [good](../../LICENSE)"),
        ("lost.md", "# Lost"),
    ];
    let expected = [
        "a.html: the link `page` is dead",
        "a.html: the link `anchor` is dead",
        "a.html: the link `file` is dead",
        "lost.html needs a line in docs/README.md",
    ];
    assert_eq!(mistakes(&sources), expected);
}

#[test]
fn text_never_becomes_markup() {
    let page = Page::render("a.md", "# <i>\n\n<i>\n\n[<i>](a.md)\n```console\n$ <i>  # <i>\n<i>\n```");
    let html = layout::document(&page, &Navigation::of(&[]));
    assert_eq!(html.matches("&lt;i&gt;").count(), 7, "{html}");
}
