//! The key schema of a configuration tree, derived from its default value.

use std::collections::BTreeMap;
use std::fmt;

use toml::{Table, Value};

use super::{PREFIX, Sections};
use crate::suggest;

/// The TOML type of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A string, or any type that is written as one: durations, sizes, addresses, paths and enums.
    String,
    Integer,
    Float,
    Boolean,
    /// A boolean, or a table that narrows down what `true` would mean.
    BooleanOrMap,
    /// A list of values or tables.
    List,
    /// A table with arbitrary keys, such as labels.
    Map,
}

impl Kind {
    pub(super) fn of(value: &Value) -> Self {
        match value {
            Value::String(_) | Value::Datetime(_) => Self::String,
            Value::Integer(_) => Self::Integer,
            Value::Float(_) => Self::Float,
            Value::Boolean(_) => Self::Boolean,
            Value::Array(_) => Self::List,
            Value::Table(_) => Self::Map,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::String => "a quoted string",
            Self::Integer => "an integer",
            Self::Float => "a number",
            Self::Boolean => "true or false",
            Self::BooleanOrMap => "true, false or a table",
            Self::List => "an array",
            Self::Map => "a table",
        })
    }
}

/// The kind and default of every key, by dotted path.
#[derive(Debug)]
pub(super) struct Keys {
    known: BTreeMap<String, Key>,
    by_variable: BTreeMap<String, String>,
    amounts: &'static [&'static str],
}

#[derive(Debug)]
struct Key {
    kind: Kind,
    default: Option<Value>,
}

impl Keys {
    pub(super) fn of<T: Sections>() -> Self {
        let defaults = Table::try_from(T::default()).expect("the default configuration serializes to TOML");
        let mut known: BTreeMap<String, Key> = BTreeMap::new();
        for (name, kind) in T::OPTIONAL {
            known.insert((*name).to_owned(), Key { kind: *kind, default: None });
        }
        add(&mut known, "", defaults);

        let mut by_variable = BTreeMap::new();
        for name in known.keys() {
            let other = by_variable.insert(variable(name), name.clone());
            assert!(other.is_none(), "{name} and {other:?} share a variable");
        }
        Self { known, by_variable, amounts: T::AMOUNTS }
    }

    pub(super) fn kind(&self, key: &str) -> Option<Kind> {
        self.known.get(key).map(|key| key.kind)
    }

    pub(super) fn is_amount(&self, key: &str) -> bool {
        self.amounts.contains(&key)
    }

    pub(super) fn default(&self, key: &str) -> Option<&Value> {
        self.known.get(key)?.default.as_ref()
    }

    /// Returns whether any key is nested under `path`.
    pub(super) fn is_section(&self, path: &str) -> bool {
        self.known.keys().any(|key| is_nested_under(key, path))
    }

    pub(super) fn by_variable(&self, name: &str) -> Option<(&str, Kind)> {
        let key = self.by_variable.get(name)?;
        Some((key, self.known[key].kind))
    }

    pub(super) fn closest_variable(&self, name: &str) -> Option<&str> {
        suggest::closest(name, self.by_variable.keys().map(String::as_str))
    }

    /// Suggests a key for an unknown path: a similarly named sibling, or else a key with the same name in
    /// another section.
    pub(super) fn closest(&self, path: &str) -> Option<String> {
        let (section, name) = path.rsplit_once('.').unwrap_or(("", path));
        let below = if section.is_empty() { String::new() } else { format!("{section}.") };
        let siblings = self.known.keys().filter_map(|key| key.strip_prefix(&below)?.split('.').next());
        if let Some(sibling) = suggest::closest(name, siblings) {
            return Some(format!("{below}{sibling}"));
        }

        self.known.keys().find(|key| key.rsplit('.').next() == Some(name)).cloned()
    }

    /// Iterates over the keys and their defaults in sorted order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, Option<&Value>)> {
        self.known.iter().map(|(name, key)| (name.as_str(), key.default.as_ref()))
    }

    pub(super) fn defaults(&self) -> Table {
        let mut table = Table::new();
        for (key, default) in self.iter() {
            if let Some(value) = default {
                set(&mut table, key, value.clone());
            }
        }
        table
    }
}

/// Adds the keys of the default tree. A table is a section unless it is declared as a map or is empty.
fn add(known: &mut BTreeMap<String, Key>, path: &str, table: Table) {
    for (name, value) in table {
        let path = if path.is_empty() { name } else { format!("{path}.{name}") };
        let declared = known.get(&path).map(|key| key.kind);
        let has_nested_keys = known.keys().any(|key| is_nested_under(key, &path));

        match value {
            Value::Table(inner) if declared.is_none() && (has_nested_keys || !inner.is_empty()) => {
                add(known, &path, inner)
            }
            value => {
                let kind = declared.unwrap_or_else(|| Kind::of(&value));
                known.insert(path, Key { kind, default: Some(value) });
            }
        }
    }
}

fn is_nested_under(key: &str, section: &str) -> bool {
    key.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'))
}

/// Returns the name of the environment variable for a key.
fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.replace(['.', '-'], "_").to_ascii_uppercase())
}

/// Sets the value at a dotted path, creating intermediate tables.
pub(super) fn set(table: &mut Table, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            table.insert(key.to_owned(), value);
        }
        Some((first, rest)) => {
            let inner = table.entry(first.to_owned()).or_insert_with(|| Value::Table(Table::new()));
            let inner = inner.as_table_mut().expect("a key is either a section or a value");
            set(inner, rest, value);
        }
    }
}
