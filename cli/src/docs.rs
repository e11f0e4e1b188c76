//! Tests that check the documentation against the code. Set `UPDATE_GOLDEN=1` to regenerate the reference
//! pages.

mod blocks;
mod commands;
mod releases;
mod settings;

use std::{env, fs};

#[test]
fn reference_pages_are_up_to_date() {
    for (name, page) in [("commands", commands::page()), ("settings", settings::page())] {
        let path = format!("{}/../docs/reference/{name}.md", env!("CARGO_MANIFEST_DIR"));
        if env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&path, &page).unwrap();
        }
        assert!(
            fs::read_to_string(&path).unwrap() == page,
            "{name}.md is out of date; rerun with UPDATE_GOLDEN=1"
        );
    }
}

/// Escapes help text as a single line of Markdown that is safe in a table cell.
fn markdown_line(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<"),
        _ => part.to_owned(),
    });
    let text = parts.collect::<Vec<_>>().join("`").replace('|', "\\|");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
