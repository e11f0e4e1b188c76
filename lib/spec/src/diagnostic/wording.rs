//! Building blocks for messages: escaping and truncation of user input, and "did you mean" suggestions.

use std::fmt::Write;

use strsim::osa_distance;

use crate::width::truncate;

/// The longest piece of a user's text that a message repeats, in terminal columns.
const QUOTED_MAX: usize = 60;

/// Puts a text in backticks, and cuts it if it is long.
pub(crate) fn quote(text: &str) -> String {
    let mut shown = truncate(text, QUOTED_MAX).to_owned();
    if shown.len() < text.len() {
        shown.push('…');
    }
    format!("`{}`", escape(&shown))
}

/// Replaces control characters, and characters that change the direction of writing, by their codes.
pub fn escape(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        push_escaped(&mut safe, c);
    }
    safe
}

/// Adds one character, or its code if a terminal would act on the character.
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

/// True for characters that a terminal would act on or that hide others.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Puts items in backticks, and separates them by commas.
pub(crate) fn list<'a>(items: impl IntoIterator<Item = &'a str>) -> String {
    let quoted: Vec<String> = items.into_iter().map(quote).collect();
    quoted.join(", ")
}

/// A number with a comma between thousands.
pub(crate) fn grouped(n: u64) -> String {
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

/// Puts a text in double quotes, in a form that YAML and JSON both read.
pub(crate) fn quoted(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for c in text.chars() {
        let _ = match c {
            '"' | '\\' => write!(quoted, "\\{c}"),
            '\n' => write!(quoted, "\\n"),
            '\t' => write!(quoted, "\\t"),
            '\r' => write!(quoted, "\\r"),
            c if is_unsafe(c) || matches!(c, '\u{fffe}' | '\u{ffff}') => {
                write!(quoted, "\\u{:04x}", u32::from(c))
            }
            c => write!(quoted, "{c}"),
        };
    }
    quoted.push('"');
    quoted
}

/// Returns the known word that `word` most likely means, if one is near enough.
pub fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let plain = simplified(word);
    let allowed = match plain.chars().count() {
        0 | 1 => 0,
        2..=4 => 1,
        5..=8 => 2,
        _ => 3,
    };
    known
        .into_iter()
        .map(|candidate| (simplified(candidate), candidate))
        .map(|(simple, candidate)| (osa_distance(&plain, &simple), !simple.starts_with(&plain), candidate))
        .filter(|&(distance, ..)| distance <= allowed)
        .min_by_key(|&(distance, no_prefix, _)| (distance, no_prefix))
        .map(|(.., candidate)| candidate)
}

/// Makes the sentence that suggests a word.
pub(crate) fn did_you_mean(word: &str) -> String {
    format!("did you mean {}?", quote(word))
}

/// Removes differences in case and in how the parts of a name are joined. Most slips are of this kind.
fn simplified(word: &str) -> String {
    word.chars().take(100).filter(|c| !matches!(c, '_' | '-' | '.')).flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_never_reach_the_reader() {
        assert_eq!(escape("a\u{1b}[31m\tb\u{202e}c"), "a\\x1b[31m\\tb\\u{202e}c");
        assert_eq!(quote(&"x".repeat(100)).chars().count(), 63);
        assert_eq!(quote(&"日".repeat(100)), format!("`{}…`", "日".repeat(30)));
        assert_eq!(grouped(536_870_912), "536,870,912");
    }

    #[test]
    fn swaps_slips_and_other_joints_are_recognised() {
        let known = ["timeout", "max_attempts", "cpu", "after"];
        assert_eq!(nearest("tiemout", known), Some("timeout"));
        assert_eq!(nearest("maxAttempts", known), Some("max_attempts"));
        assert_eq!(nearest("afterr", known), Some("after"));
        assert_eq!(nearest("memory", known), None);
        assert_eq!(nearest("", known), None);
    }
}
