//! The escapes that work for any text, and so also for secrets.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything but the unreserved characters of RFC 3986.
pub(crate) const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Escape {
    /// For the inside of a shell's single quotes.
    Shell,
    /// For the inside of a JSON string (RFC 8259), or of double quotes in YAML or TOML.
    Json,
    /// For a JSON string in a remote job's request, where `{` could start a placeholder.
    JsonBody,
    /// For XML or HTML text and attributes.
    Xml,
    /// For a URL's query, or a form.
    Percent,
}

impl Escape {
    pub const ALL: [Escape; 5] =
        [Escape::Shell, Escape::Json, Escape::JsonBody, Escape::Xml, Escape::Percent];

    pub fn as_str(self) -> &'static str {
        match self {
            Escape::Shell => "shell",
            Escape::Json => "json",
            Escape::JsonBody => "json-body",
            Escape::Xml => "xml",
            Escape::Percent => "percent",
        }
    }

    pub fn apply(self, text: &str) -> String {
        match self {
            Escape::Shell => text.replace('\'', r"'\''"),
            Escape::Json => escape_json(text),
            Escape::JsonBody => escape_json(text).replace('{', r"\u007b"),
            Escape::Xml => escape_xml(text),
            Escape::Percent => utf8_percent_encode(text, RESERVED).to_string(),
        }
    }
}

/// Returns true for a character that YAML or TOML forbids or takes for a line break, unless it is escaped.
pub(crate) fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn escape_json(text: &str) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    let mut escaped = String::with_capacity(quoted.len());
    for character in quoted[1..quoted.len() - 1].chars() {
        if is_unprintable(character) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

fn escape_xml(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            // A parser turns literal white space in an attribute into spaces.
            '"' | '\'' | '\t' | '\n' | '\r' => escaped.push_str(&format!("&#{};", u32::from(character))),
            _ => escaped.push(character),
        }
    }
    escaped
}
