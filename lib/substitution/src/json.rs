//! Values in JSON (RFC 8259). One in a string is escaped, and any other must be one JSON value.

use serde_json::value::RawValue;

use crate::draft::{Draft, HOLE, Hole, is_integer};
use crate::{Escape, Origin};

const NOT_JSON: &str = "is not one JSON value; put the variable in double quotes to pass text";

pub(crate) fn escape(draft: &mut Draft<'_>) {
    visit(draft, Escape::Json, |_, _| {});
}

/// Also keeps free text from being an object, with which `{"$ne": null}` would match every document.
pub(crate) fn escape_query(draft: &mut Draft<'_>) {
    visit(draft, Escape::Json, |hole, is_in_string| {
        if !is_in_string && hole.has_origin(Origin::Free) {
            let is_text = hole.text().trim_start().starts_with('"');
            let problem = "is an object, which could change the query; give its parameter the type `json`";
            hole.require(is_text || !hole.text().contains('{'), problem);
        }
    });
}

/// Also hides each `{` in a string, because it could start a placeholder.
pub(crate) fn escape_with_placeholders(draft: &mut Draft<'_>) {
    visit(draft, Escape::JsonBody, |_, _| {});
}

/// Escapes each value, and then passes it to `finish` with whether it is in a string.
fn visit(draft: &mut Draft<'_>, in_string: Escape, finish: impl Fn(&mut Hole<'_>, bool)) {
    let Draft { text, holes, .. } = draft;
    let mut holes = holes.iter_mut();
    let mut is_in_string = false;
    let mut is_escaped = false;

    for (at, character) in text.char_indices() {
        if character == HOLE
            && let Some(hole) = holes.next()
        {
            if is_in_string {
                hole.require(
                    !is_escaped,
                    r"would continue an escape sequence; write `\\` before the variable",
                );
                hole.escape(in_string);
            } else {
                // As in `${params.n}000`.
                let is_digits = text[at + 1..].starts_with(|c: char| c.is_ascii_digit())
                    || text[..at].ends_with(|c: char| c.is_ascii_digit() || c == '.');
                let is_valid = if is_digits { is_integer(hole.text()) } else { is_value(hole.text()) };
                hole.require(is_valid, NOT_JSON);
            }
            finish(hole, is_in_string);
        }

        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
    }
}

pub(crate) fn is_value(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

/// Returns true for a number without leading zeros or a `+`.
pub(crate) fn is_number(text: &str) -> bool {
    text.starts_with(|c: char| c == '-' || c.is_ascii_digit())
        && text.ends_with(|c: char| c.is_ascii_digit())
        && is_value(text)
}
