//! The documentation as a static site (`docs/adr/0043`).
//!
//! ```text
//!   docs/**/*.md ──> page ───────┐
//!   docs/README.md ──> navigation ┴──> layout ──> files ──> a folder (main.rs), or /docs/ of a server
//! ```
//! All links are relative, so the site works at any address and from a disk. It never has data of a cluster.

#![forbid(unsafe_code)]

mod link;
mod markup;
mod page;
mod navigation;
mod layout;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::navigation::Navigation;
use crate::page::Page;

/// The Markdown files: their paths below `docs/`, and their texts.
pub static SOURCES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/sources.rs"));

const ASSETS: [(&str, &str); 4] = [
    ("base.css", include_str!("../../../scheduler/web/page/style/base.css")),
    ("icon.svg", include_str!("../../../scheduler/web/page/icon.svg")),
    ("site.css", include_str!("../assets/site.css")),
    ("site.js", include_str!("../assets/site.js")),
];

/// Renders all files of the site, by their paths.
pub fn files() -> BTreeMap<String, String> {
    let pages = pages(SOURCES);
    let navigation = Navigation::of(&pages);
    let documents = pages.iter().map(|page| (page.path.clone(), layout::document(page, &navigation)));
    let assets = ASSETS.map(|(path, text)| (path.to_owned(), text.to_owned()));
    documents.chain(assets).chain([("sections.js".to_owned(), search_index(&pages))]).collect()
}

/// A page for each source, and a list of pages for each folder that has no README.
fn pages(sources: &[(&str, &str)]) -> Vec<Page> {
    let mut pages: Vec<_> = sources.iter().map(|(path, text)| Page::render(path, text)).collect();
    let navigation = Navigation::of(&pages);
    let mut lists = BTreeMap::new();
    for ((source, _), page) in sources.iter().zip(&pages) {
        let Some((folder, name)) = source.rsplit_once('/') else { continue };
        let title = navigation.label(&link::index_beside(source)).unwrap_or(folder);
        let list = lists.entry(format!("{folder}/README.md")).or_insert_with(|| format!("# {title}\n"));
        list.push_str(&format!("- [{}]({name})\n", page.title()));
    }
    lists.retain(|readme, _| sources.iter().all(|(source, _)| source != readme));
    pages.extend(lists.iter().map(|(path, text)| Page::render(path, text)));
    pages
}

/// It is a script, because a page that was opened from a disk may not fetch JSON.
fn search_index(pages: &[Page]) -> String {
    let sections = pages.iter().flat_map(|page| {
        page.sections.iter().map(|section| {
            let href = format!("{}#{}", page.path, section.anchor);
            json!({ "href": href, "page": page.title(), "heading": section.heading, "text": section.text })
        })
    });
    format!("const SECTIONS = {};\n", sections.collect::<Value>())
}
