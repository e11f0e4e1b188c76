//! The page template: header, menu and outline.

use pulldown_cmark::HeadingLevel;

use crate::link;
use crate::markup::escape;
use crate::navigation::Navigation;
use crate::page::Page;

pub(crate) fn document(page: &Page, navigation: &Navigation<'_>) -> String {
    format!(
        include_str!("../assets/layout.html"),
        root = link::root_from(&page.path),
        title = escape(page.title()),
        version = env!("CARGO_PKG_VERSION"),
        menu = menu(page, navigation),
        outline = outline(page),
        article = page.html,
    )
}

fn menu(page: &Page, navigation: &Navigation<'_>) -> String {
    let root = link::root_from(&page.path);
    let current = navigation.entry_for(page);
    let mut html = String::new();
    for group in &navigation.groups {
        html += &format!("<b>{}</b>\n", escape(group.heading));
        for (label, path) in &group.entries {
            let mark = if current.as_deref() == Some(path) { r#" aria-current="page""# } else { "" };
            html += &format!("<a href=\"{root}{}\"{mark}>{}</a>\n", escape(path), escape(label));
        }
    }
    html
}

fn outline(page: &Page) -> String {
    let sections = page.sections.iter().filter(|section| section.level == HeadingLevel::H2);
    sections
        .map(|section| format!("<a href=\"#{}\">{}</a>\n", section.anchor, escape(&section.heading)))
        .collect()
}
