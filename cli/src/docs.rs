//! Tests that keep the documentation true. `UPDATE_GOLDEN=1` writes the generated pages anew.

mod blocks;
mod commands;
mod settings;

use std::{env, fs};

#[test]
fn the_reference_has_the_present_commands_and_settings() {
    for (name, page) in [("commands", commands::page()), ("settings", settings::page())] {
        let path = format!("{}/../docs/reference/{name}.md", env!("CARGO_MANIFEST_DIR"));
        if env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&path, &page).unwrap();
        }
        assert!(
            fs::read_to_string(&path).unwrap() == page,
            "{name}.md is stale: run this with UPDATE_GOLDEN=1"
        );
    }
}

/// Writes a text of the code as one line of Markdown, which also fits into a table.
fn line(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<"),
        _ => part.to_owned(),
    });
    let text = parts.collect::<Vec<_>>().join("`").replace('|', "\\|");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
