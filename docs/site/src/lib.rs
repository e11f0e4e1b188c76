//! Static site generator for the documentation (`docs/design/interfaces.md#the-documentation-site`).
//!
//! ```text
//!   docs/**/*.md ──> page ────────┐
//!   docs/README.md ──> navigation ┴──> layout ──> files ──> a directory (main.rs), or a server's /docs/
//! ```
//! All links are relative, so the site works under any URL and from the local disk. It contains no cluster data.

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

/// The embedded Markdown files, as (path relative to `docs/`, contents).
pub static SOURCES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/sources.rs"));

/// The embedded screenshots and diagrams, in the same form.
static IMAGES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/images.rs"));

const ASSETS: [(&str, &str); 4] = [
    ("base.css", include_str!("../../../scheduler/web/ui/style/base.css")),
    ("icon.svg", include_str!("../../../scheduler/web/ui/icon.svg")),
    ("site.css", include_str!("../assets/site.css")),
    ("site.js", include_str!("../assets/site.js")),
];

/// Renders the site. Returns the contents of each file, keyed by path.
pub fn files() -> BTreeMap<String, Vec<u8>> {
    let pages = pages(SOURCES);
    let navigation = Navigation::new(&pages);
    let documents = pages.iter().map(|page| (page.path.clone(), layout::document(page, &navigation)));
    let assets = ASSETS.map(|(path, text)| (path.to_owned(), text.to_owned()));
    let texts = documents.chain(assets).chain([("sections.js".to_owned(), search_index(&pages))]);

    let images = IMAGES.iter().map(|&(path, bytes)| (path.to_owned(), bytes.to_vec()));
    texts.map(|(path, text)| (path, text.into_bytes())).chain(images).collect()
}

/// Renders each source, plus an index page for each directory that has no README.
fn pages(sources: &[(&str, &str)]) -> Vec<Page> {
    let mut pages: Vec<_> = sources.iter().map(|(path, text)| Page::render(path, text)).collect();
    let navigation = Navigation::new(&pages);

    let mut indexes = BTreeMap::new();
    for ((source, _), page) in sources.iter().zip(&pages) {
        let Some((dir, name)) = source.rsplit_once('/') else { continue };
        let title = navigation.label(&link::parent_index(source)).unwrap_or(dir);
        let index = indexes.entry(format!("{dir}/README.md")).or_insert_with(|| format!("# {title}\n"));
        index.push_str(&format!("- [{}]({name})\n", page.title()));
    }

    // A directory's own README takes the place of the generated index.
    indexes.retain(|readme, _| sources.iter().all(|(source, _)| source != readme));
    pages.extend(indexes.iter().map(|(path, text)| Page::render(path, text)));
    pages
}

/// Builds the search index. It is a script because pages opened from `file://` cannot fetch JSON.
fn search_index(pages: &[Page]) -> String {
    let sections = pages.iter().flat_map(|page| {
        page.sections.iter().map(|section| {
            let href = format!("{}#{}", page.path, section.anchor);
            json!({ "href": href, "page": page.title(), "heading": section.heading, "text": section.text })
        })
    });
    format!("const SECTIONS = {};\n", sections.collect::<Value>())
}
