//! The values in the CSV files of Cassandra's `cqlsh COPY TO`.
//!
//! `cqlsh` formats a value as it would for a terminal, with `\n` for a line break and `\\` for a backslash. Python's
//! CSV writer then escapes quotes and backslashes once more, whether or not it quotes the field.
//!
//! ```text
//! in the file            a\\nb
//! after unescape_field   a\nb
//! after unescape_value   a, a line break, and b
//! ```
//!
//! Blobs and collections are written as CQL literals. `convert` turns `0xff` into `\xff`, and
//! `{'a': [(1, True)]}` into the JSON `{"a":[[1,true]]}`.

use serde_json::Value;
use serde_json::value::RawValue;

use crate::table::column::Kind;

/// Limits the recursion of the parser.
const MAX_DEPTH: usize = 64;

/// Removes the CSV writer's escapes from a field without quotes. Returns `None` if one is invalid.
pub(super) fn unescape_field(field: &str, quote: char) -> Option<String> {
    let mut text = String::with_capacity(field.len());
    let mut chars = field.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            text.push(c);
            continue;
        }

        let escaped = chars.next()?;
        if escaped != '\\' && escaped != quote {
            return None;
        }
        text.push(escaped);
    }
    Some(text)
}

/// Removes the escapes of `cqlsh` itself. Returns `None` if one is invalid.
pub(super) fn unescape_value(value: &str) -> Option<String> {
    let mut text = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            text.push(c);
            continue;
        }

        let unescaped = match chars.next()? {
            '\\' => '\\',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'x' => {
                let high = chars.next()?.to_digit(16)?;
                let low = chars.next()?.to_digit(16)?;
                char::from_u32(high * 16 + low)?
            }
            _ => return None,
        };
        text.push(unescaped);
    }
    Some(text)
}

/// Rewrites a blob or a collection for a column of this kind. Returns `None` for any other value. `null` is the
/// text for NULL, which can also be a field of a user-defined type.
pub(super) fn convert(value: &str, kind: Kind, null: &str) -> Option<String> {
    match kind {
        Kind::Bytes => blob(value),
        Kind::Json | Kind::Array if value.starts_with(['[', '{', '(']) && !is_json(value) => {
            let mut parser = Parser { rest: value, null };
            let json = parser.value(0)?;
            parser.rest.is_empty().then_some(json)
        }
        _ => None,
    }
}

fn blob(literal: &str) -> Option<String> {
    literal.strip_prefix("0x").map(|digits| format!("\\x{digits}"))
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

fn json_string(text: &str) -> String {
    Value::from(text).to_string()
}

/// Translates a literal such as `{'a': [(1, True)]}` to JSON.
struct Parser<'a> {
    rest: &'a str,
    null: &'a str,
}

impl Parser<'_> {
    fn skip(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    /// Parses one value and returns it as JSON, or `None` if it is malformed or nested too deeply.
    fn value(&mut self, depth: usize) -> Option<String> {
        for (open, close) in [("[", "]"), ("(", ")"), ("{", "}")] {
            if self.skip(open) {
                return if depth < MAX_DEPTH { self.collection(close, depth + 1) } else { None };
            }
        }
        if self.skip("'") {
            return self.string();
        }

        // An unquoted word ends at a comma, a closing bracket or the `: ` after a map's key. The space
        // matters, because a time such as `12:30:00` has colons too.
        let is_end = |(at, c): &(usize, char)| ",])}".contains(*c) || self.rest[*at..].starts_with(": ");
        let (word, rest) = self.rest.split_at(self.rest.char_indices().find(is_end)?.0);
        self.rest = rest;

        Some(match word {
            _ if word == self.null || word == "None" => "null".to_owned(),
            "True" | "False" => word.to_lowercase(),
            _ if word.starts_with(|c: char| c == '-' || c.is_ascii_digit()) && is_json(word) => {
                word.to_owned()
            }
            _ => json_string(blob(word).as_deref().unwrap_or(word)),
        })
    }

    /// Parses what follows an opening quote.
    fn string(&mut self) -> Option<String> {
        let mut text = String::new();
        loop {
            let (part, rest) = self.rest.split_once('\'')?;
            text.push_str(part);
            self.rest = rest;

            // A doubled quote stands for one quote.
            if !self.skip("'") {
                return Some(json_string(&text));
            }
            text.push('\'');
        }
    }

    /// Parses what follows an opening bracket. A set becomes an array, and a map an object.
    fn collection(&mut self, close: &str, depth: usize) -> Option<String> {
        let mut items = Vec::new();
        let mut members = Vec::new();
        while !self.skip(close) {
            if items.len() + members.len() > 0 && !self.skip(", ") {
                return None;
            }

            let item = self.value(depth)?;
            if self.skip(": ") {
                let name = if item.starts_with('"') { item } else { json_string(&item) };
                members.push(format!("{name}:{}", self.value(depth)?));
            } else {
                items.push(item);
            }
        }

        // `{}` is taken to be an empty map. A mix of plain items and `key: value` members is malformed.
        match (items.is_empty(), members.is_empty()) {
            (true, _) if close == "}" => Some(format!("{{{}}}", members.join(","))),
            (_, true) => Some(format!("[{}]", items.join(","))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collections_become_json() {
        for (literal, json) in [
            ("{'it''s, ok': [(1.50, True, None)]}", Some(r#"{"it's, ok":[[1.50,true,null]]}"#)),
            ("{01:02:03.000000000: {0xff, NaN}}", Some(r#"{"01:02:03.000000000":["\\xff","NaN"]}"#)),
            ("{street: '', zip: }", Some(r#"{"street":"","zip":null}"#)),
            (r#"{"already": "JSON"}"#, None),
            ("['open", None),
            ("{1, 2: 3}", None),
            (&"[".repeat(100_000), None),
        ] {
            assert_eq!(convert(literal, Kind::Json, "").as_deref(), json, "{literal:.50}");
        }
    }
}
