//! Arrays, as PostgreSQL literals (`{1,NULL,"a b"}`) and as JSON.
//!
//! Conversion and comparison work on single elements. They parse an array into a tree of `Item`s, change the
//! elements with `try_map`, and format the tree again.

use serde_json::value::RawValue;

use crate::table::column::Kind;

/// PostgreSQL's limit on dimensions.
const MAX_DEPTH: usize = 6;

/// An array or one of its elements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Item {
    Null,
    Value(String),
    Array(Vec<Item>),
}

/// Splits a literal into its explicit bounds, if it has any, and its elements: `[0:1]=` and `{5,6}`.
pub(super) fn split_bounds(literal: &str) -> (&str, &str) {
    let is_bounds = |text: &str| text.starts_with('[') && !text.contains(['"', ',']);
    match literal.find("={") {
        Some(at) if is_bounds(&literal[..at]) => literal.split_at(at + 1),
        _ => ("", literal),
    }
}

impl Item {
    /// Parses a literal without explicit bounds, or a JSON array.
    pub(super) fn parse(text: &str) -> Option<Item> {
        let mut rest = text.trim_ascii();
        if rest.starts_with('[') {
            return Item::from_json(serde_json::from_str(rest).ok()?, 0);
        }

        let item = Item::from_literal(&mut rest, 0)?;
        if !rest.is_empty() || !matches!(item, Item::Array(_)) {
            return None;
        }
        Some(item)
    }

    fn from_json(raw: &RawValue, depth: usize) -> Option<Item> {
        Some(match raw.get() {
            "null" => Item::Null,
            text if text.starts_with('[') => {
                if depth >= MAX_DEPTH {
                    return None;
                }

                let items: Vec<&RawValue> = serde_json::from_str(text).ok()?;
                let items = items.into_iter().map(|item| Item::from_json(item, depth + 1));
                Item::Array(items.collect::<Option<_>>()?)
            }
            text if text.starts_with('"') => Item::Value(serde_json::from_str(text).ok()?),
            text => Item::Value(text.to_owned()),
        })
    }

    /// Consumes one item from the start of `rest`.
    fn from_literal(rest: &mut &str, depth: usize) -> Option<Item> {
        *rest = rest.trim_ascii_start();
        let Some(inner) = rest.strip_prefix('{') else { return Item::from_element(rest) };
        *rest = inner.trim_ascii_start();

        let mut items = Vec::new();

        // Beyond the depth limit no items are consumed, so a nonempty array fails at the closing brace below.
        while !rest.starts_with('}') && depth < MAX_DEPTH {
            if !items.is_empty() {
                *rest = rest.strip_prefix(',')?;
            }
            items.push(Item::from_literal(rest, depth + 1)?);
            *rest = rest.trim_ascii_start();
        }

        *rest = rest.strip_prefix('}')?;
        Some(Item::Array(items))
    }

    /// Consumes one quoted or unquoted element from the start of `rest`.
    fn from_element(rest: &mut &str) -> Option<Item> {
        let Some(quoted) = rest.strip_prefix('"') else {
            let (text, after) = rest.split_at(rest.find([',', '}', '{', '"', '\\'])?);
            *rest = after;
            return match text.trim_ascii() {
                "" => None,
                text if text.eq_ignore_ascii_case("NULL") => Some(Item::Null),
                text => Some(Item::Value(text.to_owned())),
            };
        };

        let mut value = String::new();
        let mut chars = quoted.chars();
        loop {
            match chars.next()? {
                '"' => break,
                '\\' => value.push(chars.next()?),
                other => value.push(other),
            }
        }

        *rest = chars.as_str();
        Some(Item::Value(value))
    }

    /// Replaces each element that is not NULL.
    pub(super) fn try_map<E>(
        self,
        map: &mut impl FnMut(String) -> Result<Option<String>, E>,
    ) -> Result<Item, E> {
        Ok(match self {
            Item::Null => Item::Null,
            Item::Value(value) => map(value)?.map_or(Item::Null, Item::Value),
            Item::Array(items) => {
                Item::Array(items.into_iter().map(|item| item.try_map(map)).collect::<Result<_, E>>()?)
            }
        })
    }

    pub(super) fn to_literal(&self) -> String {
        match self {
            Item::Null => "NULL".to_owned(),
            Item::Value(value) => format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"")),
            Item::Array(items) => {
                format!("{{{}}}", items.iter().map(Item::to_literal).collect::<Vec<_>>().join(","))
            }
        }
    }

    pub(super) fn to_json(&self, element: Kind) -> String {
        match self {
            Item::Null => "null".to_owned(),
            Item::Value(value) => {
                let mut text = Vec::new();
                // Documents stay strings, or their arrays and nulls could not be told from the outer array's.
                let kind = if element == Kind::Json { Kind::Text(None) } else { element };
                kind.to_json(value, &mut text);
                String::from_utf8_lossy(&text).into_owned()
            }
            Item::Array(items) => {
                format!("[{}]", items.iter().map(|item| item.to_json(element)).collect::<Vec<_>>().join(","))
            }
        }
    }
}
