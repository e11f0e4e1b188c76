//! Values in YAML, TOML, INI and CSV files.

use crate::draft::{Draft, HOLE, Hole};
use crate::{Escape, Origin, Shape, code, json};

const LINE_BREAKS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];
/// The characters with which a plain YAML scalar cannot start (YAML 1.2, section 5.3).
const INDICATORS: &str = ",[]{}#&*!|>'\"%@` \t";
const NEEDS_QUOTES: &str =
    "could change the file's structure; put the text with the variable in double quotes";

/// A hole, and what is around it in its line.
struct Place<'a> {
    before: &'a str,
    after: &'a str,
    /// The quote that is open.
    quote: Option<char>,
    /// A backslash comes right before the hole.
    is_escaped: bool,
    is_in_brackets: bool,
    is_in_comment: bool,
}

/// Calls `visit` for each hole. A quote opens only after one of the characters in `openers`, or at the start of a line.
fn visit(draft: &mut Draft<'_>, openers: &str, mut visit: impl FnMut(&mut Hole<'_>, &Place<'_>)) {
    let Draft { text, holes, .. } = draft;
    let mut holes = holes.iter_mut();
    let mut depth = 0_usize;

    for line in text.lines() {
        let mut quote = None;
        let mut is_escaped = false;
        let mut is_in_comment = false;
        let mut may_open = true;

        for (at, character) in line.char_indices() {
            match character {
                HOLE => {
                    let (before, after) = (&line[..at], &line[at + 1..]);
                    let place =
                        Place { before, after, quote, is_escaped, is_in_brackets: depth > 0, is_in_comment };
                    holes.next().into_iter().for_each(|hole| visit(hole, &place));
                }
                _ if is_in_comment || is_escaped => {}
                _ if quote == Some(character) => quote = None,
                _ if quote.is_some() => {}
                // The second case is a doubled quote, or the third of three.
                '"' | '\'' if may_open || line[..at].ends_with(character) => quote = Some(character),
                '#' if at == 0 || line[..at].ends_with(' ') => is_in_comment = true,
                '[' | '{' if may_open => depth += 1,
                ']' | '}' => depth = depth.saturating_sub(1),
                _ => {}
            }

            is_escaped = character == '\\' && quote == Some('"') && !is_escaped;
            may_open = openers.contains(character) || (may_open && character.is_whitespace());
        }
    }
}

fn require_one_line(hole: &mut Hole<'_>) {
    hole.require(!hole.text().contains(LINE_BREAKS), "contains a line break");
}

fn escape_in_double_quotes(hole: &mut Hole<'_>, place: &Place<'_>) {
    hole.require(!place.is_escaped, r"would continue an escape sequence; write `\\` before the variable");
    hole.escape(Escape::Json);
}

pub(crate) fn escape_yaml(draft: &mut Draft<'_>) {
    let mut indents = block_indents(&draft.text).into_iter();
    visit(draft, ":-[{,", |hole, place| match (indents.next().flatten(), place.quote) {
        (Some(indent), _) => {
            hole.require(!hole.text().contains(&LINE_BREAKS[1..]), "contains a carriage return");
            hole.set(hole.text().replace('\n', &format!("\n{}", " ".repeat(indent))));
        }
        (None, Some('"')) => escape_in_double_quotes(hole, place),
        (None, Some(_)) => {
            require_one_line(hole);
            hole.set(hole.text().replace('\'', "''"));
        }
        (None, None) if place.is_in_comment => require_one_line(hole),
        (None, None) => escape_plain_scalar(hole, place),
    });
}

/// Returns for each hole the indentation of its line, if that is part of a block scalar, as after `text: |`.
fn block_indents(text: &str) -> Vec<Option<usize>> {
    /// Bounds what a value's line breaks can expand to.
    const INDENT_MAX: usize = 64;

    let mut indents = Vec::new();
    let mut header_indent = None;
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        let indent = line.len() - line.trim_start().len();
        let is_in_block = header_indent.is_some_and(|header| indent > header);
        indents.extend(line.matches(HOLE).map(|_| (is_in_block && indent <= INDENT_MAX).then_some(indent)));

        if !is_in_block {
            let end = line.trim_end().trim_end_matches(['-', '+']);
            let key_indent = line.len() - line.trim_start_matches([' ', '-']).len();
            let own_indent = if line.contains(": ") { key_indent } else { indent };
            header_indent = (end.ends_with(" |") || end.ends_with(" >")).then_some(own_indent);
        }
    }
    indents
}

fn escape_plain_scalar(hole: &mut Hole<'_>, place: &Place<'_>) {
    let text = hole.text().to_owned();
    let before = place.before.trim_end();
    let has_space = before.len() < place.before.len();
    let follows_bracket = place.is_in_brackets && before.ends_with(['[', '{', ',']);
    let starts_scalar = before.is_empty() || follows_bracket || (has_space && before.ends_with([':', '-']));
    let after = place.after.trim_start();
    let ends_scalar = after.is_empty()
        || place.after.starts_with(" #")
        || after.starts_with(':')
        || (place.is_in_brackets && after.starts_with([',', ']', '}']));

    let has_indicator = text.starts_with(|c| INDICATORS.contains(c))
        || ["- ", "? ", "---", "..."].iter().any(|start| text.starts_with(start))
        || matches!(text.as_str(), "-" | "?");
    let is_plain = !text.contains(|c: char| c.is_control() || LINE_BREAKS.contains(&c))
        && !text.contains(": ")
        && !text.contains(" #")
        && !text.ends_with([':', ' '])
        && !text.starts_with('#')
        && !(starts_scalar && has_indicator)
        && !(place.is_in_brackets && text.contains([',', '[', ']', '{', '}']));

    let is_whole = starts_scalar && ends_scalar;
    if is_plain || (is_whole && hole.has_origin(Origin::Typed)) {
        return;
    }

    hole.refuse_if_it_was_code();
    hole.require(is_whole, NEEDS_QUOTES);
    hole.set(format!("\"{}\"", Escape::Json.apply(&text)));
}

pub(crate) fn escape_toml(draft: &mut Draft<'_>) {
    visit(draft, "=[{,.", |hole, place| match place.quote {
        Some('"') => escape_in_double_quotes(hole, place),
        Some(_) => {
            require_one_line(hole);
            hole.require(!hole.text().contains('\''), NEEDS_QUOTES);
        }
        None if place.is_in_comment => require_one_line(hole),
        None => {
            require_one_line(hole);
            hole.require(code::is_word(hole.text()) || json::is_value(hole.text()), NEEDS_QUOTES);
        }
    });
}

/// These formats differ in their escapes, so a value can contain nothing that would need one.
pub(crate) fn check_settings(draft: &mut Draft<'_>) {
    visit(draft, "=: \t", |hole, place| {
        // A list with `[*]` on a line of its own is one line per item.
        let is_whole_line = place.before.trim_start().is_empty() && place.after.trim_end().is_empty();
        let is_list = hole.value.is_some_and(|value| {
            value.shape == Shape::Each && !value.items.iter().any(|item| item.contains(LINE_BREAKS))
        });
        if !(is_whole_line && is_list) {
            require_one_line(hole);
        }

        let is_inert = match place.quote {
            Some(quote) => !hole.text().contains([quote, '\\']),
            // A backslash at the end of a line joins it with the next.
            None => !hole.text().ends_with('\\'),
        };
        hole.require(is_inert, "contains a quote or a backslash, which this kind of file cannot escape");
    });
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
