//! Values in TOML, INI and CSV files.

use crate::draft::{Draft, HOLE, Hole};
use crate::escape::is_unprintable;
use crate::{Escape, Shape, code, json};

const LINE_BREAKS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];
pub(crate) const NEEDS_QUOTES: &str =
    "could change the file's structure; put the text with the variable in double quotes";

/// Escapes a value in the double quotes of TOML or YAML. `is_escaped` says that a backslash comes right before it.
pub(crate) fn escape_in_double_quotes(hole: &mut Hole<'_>, is_escaped: bool) {
    hole.require(!is_escaped, r"would continue an escape sequence; write `\\` before the variable");
    hole.escape(Escape::Json);
}

/// Returns true if text can stand without escapes within one line of TOML or YAML.
pub(crate) fn is_printable(text: &str) -> bool {
    !text.contains(|c| is_unprintable(c) && c != '\t')
}

/// Keeps a value in a comment of TOML or YAML from ending it.
pub(crate) fn escape_in_comment(hole: &mut Hole<'_>) {
    hole.set(hole.text().replace(is_unprintable, " "));
}

pub(crate) fn escape_toml(draft: &mut Draft<'_>) {
    /// What starts a string or a comment, and what ends it.
    const DELIMITERS: [(&str, &str); 5] =
        [("\"\"\"", "\"\"\""), ("'''", "'''"), ("\"", "\""), ("'", "'"), ("#", "\n")];

    let mut holes = draft.holes.iter_mut();
    let mut rest = draft.text.as_str();
    let mut end: Option<&str> = None;
    let mut is_escaped = false;

    while let Some(character) = rest.chars().next() {
        let mut length = character.len_utf8();
        if character == HOLE
            && let Some(hole) = holes.next()
        {
            escape_toml_value(hole, end, is_escaped);
        } else if let Some(close) = end {
            // A string of several lines can end with quotes of its own.
            let has_own_quote = close.len() > 1 && rest[length..].starts_with(close);
            if rest.starts_with(close) && !is_escaped && !has_own_quote {
                (end, length) = (None, close.len());
            }
        } else if let Some((open, close)) = DELIMITERS.into_iter().find(|(open, _)| rest.starts_with(open)) {
            (end, length) = (Some(close), open.len());
        }

        is_escaped = character == '\\' && end.is_some_and(|end| end.starts_with('"')) && !is_escaped;
        rest = &rest[length..];
    }
}

/// `end` is what ends the string or comment that the value is in.
fn escape_toml_value(hole: &mut Hole<'_>, end: Option<&str>, is_escaped: bool) {
    let text = hole.text();
    let is_inert = match end {
        Some("\"" | "\"\"\"") => return escape_in_double_quotes(hole, is_escaped),
        Some("\n") => return escape_in_comment(hole),
        Some("'") => is_printable(text) && !text.contains('\''),
        // A line break right after the opening quotes would be dropped.
        Some(_) => text.split('\n').all(is_printable) && !text.contains('\'') && !text.starts_with('\n'),
        None => is_printable(text) && (code::is_word(text) || json::is_value(text)),
    };
    hole.require(is_inert, NEEDS_QUOTES);
}

/// These formats differ in their escapes, so a value can contain nothing that would need one.
pub(crate) fn check_settings(draft: &mut Draft<'_>) {
    let mut holes = draft.holes.iter_mut();
    for line in draft.text.lines().map(str::trim) {
        let mut quote = None;
        let mut may_open = true;

        for character in line.chars() {
            match character {
                HOLE => holes.next().into_iter().for_each(|hole| check_setting(hole, line, quote)),
                _ if quote == Some(character) => quote = None,
                '"' | '\'' if may_open && quote.is_none() => quote = Some(character),
                _ => {}
            }
            may_open = matches!(character, '=' | ':' | ' ' | '\t');
        }
    }
}

fn check_setting(hole: &mut Hole<'_>, line: &str, quote: Option<char>) {
    // A list with `[*]` on a line of its own is one line per item.
    let is_one_line = match hole.value {
        Some(list) if list.shape == Shape::Each && line.len() == 1 => {
            !list.items.iter().any(|item| item.contains(LINE_BREAKS))
        }
        _ => !hole.text().contains(LINE_BREAKS),
    };
    hole.require(is_one_line, "contains a line break");

    let is_inert = match quote {
        Some(quote) => !hole.text().contains([quote, '\\']),
        // A backslash at the end of a line joins it with the next.
        None => !hole.text().ends_with('\\'),
    };
    hole.require(is_inert, "contains a quote or a backslash, which this kind of file cannot escape");

    // In a file like nginx's, one line can have several settings.
    if quote.is_none() && line.ends_with([';', '{']) {
        hole.require(!hole.text().contains([';', '{', '}', '#']), NEEDS_QUOTES);
    }
}

/// Quotes a field as in RFC 4180.
pub(crate) fn escape_csv(draft: &mut Draft<'_>, delimiter: char) {
    let Draft { text, holes, .. } = draft;
    let mut holes = holes.iter_mut();
    let mut is_quoted = false;
    let quote = |field: &str| {
        let is_plain = !field.contains([delimiter, '"', '\n', '\r']);
        if is_plain { field.to_owned() } else { format!("\"{}\"", field.replace('"', "\"\"")) }
    };

    for (at, character) in text.char_indices() {
        is_quoted ^= character == '"';
        if character != HOLE {
            continue;
        }

        let Some(hole) = holes.next() else { break };
        let Some(value) = hole.value else { continue };
        if is_quoted {
            hole.set(hole.text().replace('"', "\"\""));
            continue;
        }

        let quoted = if value.shape == Shape::Each {
            value.items.iter().map(|item| quote(item) + "\n").collect()
        } else {
            quote(hole.text())
        };
        if quoted != hole.text() {
            let is_boundary =
                |neighbor: Option<char>| neighbor.is_none_or(|c| matches!(c, '\n' | '\r') || c == delimiter);
            hole.refuse_if_it_was_code();
            hole.require(
                is_boundary(text[..at].chars().next_back()) && is_boundary(text[at + 1..].chars().next()),
                NEEDS_QUOTES,
            );
            hole.set(quoted);
        }
    }
}
