//! Building blocks for messages: escaping and truncation of user input, and "did you mean" suggestions.

use std::fmt::Write;

use crate::width::truncate;

pub use berth_types::job_spec::rules::spelling::nearest;
pub(crate) use berth_types::job_spec::rules::spelling::normalize;
pub(crate) use berth_types::name::with_separators;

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

pub(crate) fn did_you_mean(word: &str) -> String {
    format!("did you mean {}?", quote(word))
}

/// Shows the list that is meant by a command line, if splitting it at its spaces keeps its meaning.
pub(crate) fn command_help(line: &str) -> String {
    const SHELL_BUILTINS: [&str; 6] = [".", "cd", "exec", "exit", "export", "source"];

    let line = line.trim();
    let program = line.split(' ').next().unwrap_or_default();
    let is_program = !program.is_empty() && !program.contains('=') && !SHELL_BUILTINS.contains(&program);
    let is_plain = line.chars().all(|c| c.is_alphanumeric() || " -_./:,=@+%".contains(c));
    if !is_program || !is_plain {
        return "use `command: [PROGRAM, ARGUMENT, ...]`, or `command: [sh, -c, SCRIPT]` for a shell"
            .to_owned();
    }

    let words = Vec::from_iter(line.split_whitespace().map(double_quote));
    format!("use `command: [{}]`", words.join(", "))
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
    fn command_line_is_split_only_if_it_needs_no_shell() {
        assert_eq!(command_help(" ./load.sh  --to=a\n"), r#"use `command: ["./load.sh", "--to=a"]`"#);
        for line in ["", "ls *.csv", "a | b", "echo 'a b'", "A=1 x", "cd /a", "a\nb", "x ${run.dir}"] {
            assert!(command_help(line).contains("[sh, -c, SCRIPT]"), "{line}");
        }
    }
}
