//! Building blocks for messages: escaping and truncation of user input, and "did you mean" suggestions.

use std::fmt::Write;

use strsim::osa_distance;

use crate::width::truncate;

/// Maximum width of user input quoted in a message, in terminal columns.
const QUOTED_MAX: usize = 60;

/// Wraps `text` in backticks, truncating it if necessary.
pub(crate) fn quote(text: &str) -> String {
    let mut shown = truncate(text, QUOTED_MAX).to_owned();
    if shown.len() < text.len() {
        shown.push('…');
    }
    format!("`{}`", escape(&shown))
}

/// Replaces control characters and bidirectional overrides with escape sequences.
pub fn escape(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        push_escaped(&mut safe, c);
    }
    safe
}

/// Appends `c`, escaped if a terminal would interpret it.
pub(crate) fn push_escaped(text: &mut String, c: char) {
    match c {
        '\t' => text.push_str("\\t"),
        '\n' => text.push_str("\\n"),
        '\r' => text.push_str("\\r"),
        c if c.is_control() && u32::from(c) < 0x80 => {
            write!(text, "\\x{:02x}", u32::from(c)).expect("writing to a string cannot fail");
        }
        c if is_unsafe(c) => {
            write!(text, "\\u{{{:x}}}", u32::from(c)).expect("writing to a string cannot fail");
        }
        c => text.push(c),
    }
}

/// Returns true for characters that a terminal would interpret or that can conceal other text.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Formats items as a comma-separated list, each in backticks.
pub(crate) fn list<'a>(items: impl IntoIterator<Item = &'a str>) -> String {
    let double_quote: Vec<String> = items.into_iter().map(quote).collect();
    double_quote.join(", ")
}

/// Formats a number with thousands separators.
pub(crate) fn with_separators(n: u64) -> String {
    let digits = n.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats `text` as a double-quoted string that is valid in both YAML and JSON.
pub(crate) fn double_quote(text: &str) -> String {
    let mut double_quote = String::with_capacity(text.len() + 2);
    double_quote.push('"');
    for c in text.chars() {
        let _ = match c {
            '"' | '\\' => write!(double_quote, "\\{c}"),
            '\n' => write!(double_quote, "\\n"),
            '\t' => write!(double_quote, "\\t"),
            '\r' => write!(double_quote, "\\r"),
            c if is_unsafe(c) || matches!(c, '\u{fffe}' | '\u{ffff}') => {
                write!(double_quote, "\\u{:04x}", u32::from(c))
            }
            c => write!(double_quote, "{c}"),
        };
    }
    double_quote.push('"');
    double_quote
}

/// Returns the candidate with the smallest edit distance to `word`, if it is close enough to be a likely
/// typo.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let plain = normalize(word);
    let allowed = match plain.chars().count() {
        0 | 1 => 0,
        2..=4 => 1,
        5..=8 => 2,
        _ => 3,
    };
    candidates
        .into_iter()
        .map(|candidate| (normalize(candidate), candidate))
        .map(|(simple, candidate)| (osa_distance(&plain, &simple), !simple.starts_with(&plain), candidate))
        .filter(|&(distance, ..)| distance <= allowed)
        .min_by_key(|&(distance, no_prefix, _)| (distance, no_prefix))
        .map(|(.., candidate)| candidate)
}

pub(crate) fn did_you_mean(word: &str) -> String {
    format!("did you mean {}?", quote(word))
}

/// Lowercases `word` and removes separators, since case and separators account for most misspelled keys.
pub(crate) fn normalize(word: &str) -> String {
    word.chars().take(100).filter(|c| !matches!(c, '_' | '-' | '.')).flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_characters() {
        assert_eq!(escape("a\u{1b}[31m\tb\u{202e}c"), "a\\x1b[31m\\tb\\u{202e}c");
        assert_eq!(quote(&"x".repeat(100)).chars().count(), 63);
        assert_eq!(quote(&"日".repeat(100)), format!("`{}…`", "日".repeat(30)));
        assert_eq!(with_separators(536_870_912), "536,870,912");
    }

    #[test]
    fn suggests_fixes_for_typos_and_case() {
        let candidates = ["timeout", "max_attempts", "cpu", "after"];
        assert_eq!(nearest("tiemout", candidates), Some("timeout"));
        assert_eq!(nearest("maxAttempts", candidates), Some("max_attempts"));
        assert_eq!(nearest("afterr", candidates), Some("after"));
        assert_eq!(nearest("memory", candidates), None);
        assert_eq!(nearest("", candidates), None);
    }
}
