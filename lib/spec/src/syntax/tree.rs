//! The document tree. Every key and value has a source span.
//!
//! The YAML parser builds this tree, and the fields of a job spec are read from it. An alias (`*name`) shares
//! its anchor's node through an `Arc`, so a small file can stand for a huge tree. Each node therefore records
//! its expanded size, which lets limits be checked without walking it.

use std::sync::Arc;

use crate::diagnostic::wording::quote;
use crate::syntax::source::Span;

/// A value with its source span.
#[derive(Debug)]
pub(crate) struct Node {
    /// The location in the source. For a list or a map, it covers only the start.
    pub(crate) span: Span,
    pub(crate) value: Value,
    /// True if parsing stopped inside this value, because of an error or the end of input.
    pub(crate) truncated: bool,
    /// Number of values in this subtree, including itself, after alias expansion.
    pub(crate) nodes: u64,
    /// Total size of the strings in this subtree, after alias expansion.
    pub(crate) bytes: u64,
    /// Number of levels of lists and maps in this subtree, after alias expansion.
    pub(crate) depth: usize,
}

#[derive(Debug)]
pub(crate) enum Value {
    /// A string, number, boolean or null.
    Scalar(Scalar),
    List(Vec<Arc<Node>>),
    /// Entries in source order. May contain duplicate keys.
    Map(Vec<Entry>),
}

/// An uninterpreted YAML scalar.
#[derive(Debug)]
pub(crate) struct Scalar {
    /// The contents, with quotes removed and escapes resolved.
    pub(crate) text: String,
    /// True if unquoted. Only plain scalars can be numbers, booleans or null.
    pub(crate) plain: bool,
}

/// A map entry.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) key_span: Span,
    pub(crate) value: Arc<Node>,
}

/// A scalar's type in the YAML 1.2 core schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScalarKind {
    Null,
    Bool,
    Number,
    String,
}

impl Node {
    /// Creates a node and computes its expanded size.
    pub(crate) fn new(span: Span, value: Value) -> Node {
        let (nodes, bytes) = match &value {
            Value::Scalar(scalar) => (0, scalar.text.len() as u64),
            Value::List(items) => sum(items.iter().map(|item| (item.nodes, item.bytes))),
            Value::Map(entries) => sum(entries
                .iter()
                .map(|entry| (entry.value.nodes, entry.value.bytes + entry.key.len() as u64))),
        };
        let depth = match &value {
            Value::Scalar(_) => 0,
            Value::List(items) => 1 + items.iter().map(|item| item.depth).max().unwrap_or(0),
            Value::Map(entries) => 1 + entries.iter().map(|entry| entry.value.depth).max().unwrap_or(0),
        };
        Node { span, value, truncated: false, nodes: nodes + 1, bytes, depth }
    }

    /// Creates the node for a field's default. `{}` is an empty map.
    pub(crate) fn default_value(text: &str, span: Span) -> Node {
        let value = match text {
            "{}" => Value::Map(Vec::new()),
            text => Value::Scalar(Scalar { text: text.to_owned(), plain: true }),
        };
        Node::new(span, value)
    }

    pub(crate) fn scalar(&self) -> Option<&Scalar> {
        match &self.value {
            Value::Scalar(scalar) => Some(scalar),
            Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Returns a node with another value at the same location.
    pub(crate) fn with_value(&self, value: Value) -> Arc<Node> {
        Arc::new(Node { truncated: self.truncated, ..Node::new(self.span, value) })
    }

    /// Returns the entries of a map, and none for any other value.
    pub(crate) fn entries(&self) -> &[Entry] {
        if let Value::Map(entries) = &self.value { entries } else { &[] }
    }

    /// Returns the first value for `key`.
    pub(crate) fn get(&self, key: &str) -> Option<&Arc<Node>> {
        match &self.value {
            Value::Map(entries) => entries.iter().find(|entry| entry.key == key).map(|entry| &entry.value),
            Value::Scalar(_) | Value::List(_) => None,
        }
    }

    /// Describes the value for messages, for example `a list` or `the number 5`.
    pub(crate) fn describe(&self) -> String {
        match &self.value {
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a map".to_owned(),
            Value::Scalar(scalar) => match scalar.kind() {
                ScalarKind::Null => "null".to_owned(),
                ScalarKind::Bool => {
                    format!("the boolean {}", quote(&scalar.text))
                }
                ScalarKind::Number => {
                    format!("the number {}", quote(&scalar.text))
                }
                ScalarKind::String => {
                    format!("the string {}", quote(&scalar.text))
                }
            },
        }
    }
}

impl Scalar {
    pub(crate) fn kind(&self) -> ScalarKind {
        if !self.plain {
            return ScalarKind::String;
        }
        match self.text.as_str() {
            "" | "~" | "null" | "Null" | "NULL" => ScalarKind::Null,
            "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => ScalarKind::Bool,
            text if is_number(text) => ScalarKind::Number,
            _ => ScalarKind::String,
        }
    }
}

/// Recognizes the integers and floats of the core schema (YAML 1.2, section 10.3.2).
fn is_number(text: &str) -> bool {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if matches!(unsigned, ".inf" | ".Inf" | ".INF") || matches!(text, ".nan" | ".NaN" | ".NAN") {
        return true;
    }

    for (prefix, radix) in [("0x", 16), ("0o", 8)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            return !digits.is_empty() && digits.chars().all(|c| c.is_digit(radix));
        }
    }

    is_decimal(unsigned)
}

/// Recognizes a decimal number without a sign, such as `12`, `.5` or `1.5e-3`.
fn is_decimal(unsigned: &str) -> bool {
    let (mantissa, exponent) = match unsigned.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, Some(exponent.strip_prefix(['-', '+']).unwrap_or(exponent))),
        None => (unsigned, None),
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if whole.is_empty() && fraction.is_empty() {
        return false;
    }

    let is_digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    let is_exponent_valid = exponent.is_none_or(|exponent| !exponent.is_empty() && is_digits(exponent));
    is_digits(whole) && is_digits(fraction) && is_exponent_valid
}

/// Adds up pairs of [`Node::nodes`] and [`Node::bytes`].
fn sum(parts: impl Iterator<Item = (u64, u64)>) -> (u64, u64) {
    parts.fold((0, 0), |(nodes, bytes), part| (nodes.saturating_add(part.0), bytes.saturating_add(part.1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_scalars_follow_yaml_1_2_core_schema() {
        let kind = |text: &str| Scalar { text: text.to_owned(), plain: true }.kind();
        for text in ["0", "-1", "+1.5", "1e3", ".5", "0x1F", "0o17", ".inf", "-.INF", ".nan"] {
            assert_eq!(kind(text), ScalarKind::Number, "{text}");
        }
        for text in ["no", "on", "1:30", "1.2.3", "0x", "e3", "-", ".", "1_000", "12Mi", "2026-01-01"] {
            assert_eq!(kind(text), ScalarKind::String, "{text}");
        }
        assert_eq!(kind("~"), ScalarKind::Null);
        assert_eq!(kind("True"), ScalarKind::Bool);
    }
}
