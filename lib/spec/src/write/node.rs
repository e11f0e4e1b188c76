//! The tree that a job is converted to, and the emitter that prints it as YAML 1.2.

use std::borrow::Cow;
use std::fmt::{self, Display, Formatter};

use berth_types::job_spec::template::Template;

use crate::diagnostic::wording::double_quote;

/// The number of spaces per level of nesting.
pub(super) const INDENT: usize = 2;

/// A YAML value with its style. A flow collection, which takes one line, must not contain a block node.
#[derive(Debug)]
pub(super) enum Node {
    /// A scalar as it is printed, including any quotes.
    Scalar(String),
    List(Vec<Node>),
    Map(Map),
    /// A literal block scalar (`|`).
    BlockText(String),
    BlockList(Vec<Map>),
    BlockMap(Map),
}

/// An ordered mapping. Keys are stored as they are printed. A field that is not set keeps its position, so that a diff
/// lists the fields of two versions in the same order.
#[derive(Debug, Default)]
pub(super) struct Map(Vec<(Key, Option<Node>)>);

/// A key is borrowed if the spec format defines it, and owned if it comes from the job.
type Key = Cow<'static, str>;

impl Map {
    pub(super) fn new() -> Map {
        Map::default()
    }

    /// Creates a map whose keys a user chose, and which are therefore quoted.
    pub(super) fn named<'a>(entries: impl IntoIterator<Item = (&'a String, impl Into<Node>)>) -> Map {
        entries.into_iter().map(|(name, value)| (double_quote(name), value.into())).collect()
    }

    pub(super) fn field(self, key: &'static str, value: impl Into<Node>) -> Map {
        self.optional(key, Some(value))
    }

    pub(super) fn optional(mut self, key: &'static str, value: Option<impl Into<Node>>) -> Map {
        self.0.push((key.into(), value.map(Into::into)));
        self
    }

    /// Adds a field that is omitted if it is an empty string or collection.
    pub(super) fn non_empty(self, key: &'static str, value: impl Into<Node>) -> Map {
        self.optional(key, Some(value.into()).filter(|value| !value.is_empty()))
    }

    /// Adds a field that is omitted if it is false.
    pub(super) fn flag(self, key: &'static str, is_set: bool) -> Map {
        self.optional(key, is_set.then(|| plain(true)))
    }

    pub(super) fn chain(mut self, other: Map) -> Map {
        self.0.extend(other.0);
        self
    }

    /// Returns the fields whose keys the spec format defines, including those that are not set.
    pub(super) fn fields(&self) -> impl Iterator<Item = (&'static str, Option<&Node>)> {
        self.0.iter().filter_map(|(key, value)| match key {
            Cow::Borrowed(key) => Some((*key, value.as_ref())),
            Cow::Owned(_) => None,
        })
    }

    /// Returns the entries that have a value.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&str, &Node)> {
        self.0.iter().filter_map(|(key, value)| Some((&**key, value.as_ref()?)))
    }

    pub(super) fn get(&self, key: &str) -> Option<&Node> {
        let (_, value) = self.entries().find(|(other, _)| *other == key)?;
        Some(value)
    }

    pub(super) fn to_document(&self) -> String {
        format!("{}\n", fmt::from_fn(|f| self.emit_block(f, 0)))
    }

    /// Prints one field per line. The caller has already indented the first.
    fn emit_block(&self, f: &mut Formatter<'_>, indent: usize) -> fmt::Result {
        for (index, (key, value)) in self.entries().enumerate() {
            if index > 0 {
                write!(f, "\n{:indent$}", "")?;
            }

            // A block collection starts on the next line, so a space would be trailing.
            let space = if matches!(value, Node::BlockList(_) | Node::BlockMap(_)) { "" } else { " " };
            write!(f, "{key}:{space}{}", value.indented(indent + INDENT))?;
        }
        Ok(())
    }
}

impl<K: Into<Key>> FromIterator<(K, Node)> for Map {
    fn from_iter<I: IntoIterator<Item = (K, Node)>>(entries: I) -> Map {
        Map(entries.into_iter().map(|(key, value)| (key.into(), Some(value))).collect())
    }
}

impl From<Map> for Node {
    fn from(map: Map) -> Node {
        Node::Map(map)
    }
}

impl Node {
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Node::Scalar(text) => text == "\"\"",
            Node::BlockText(text) => text.is_empty(),
            Node::List(items) => items.is_empty(),
            Node::BlockList(items) => items.is_empty(),
            Node::Map(map) | Node::BlockMap(map) => map.entries().next().is_none(),
        }
    }

    /// Prints the node. The content of a block node starts on a new line, at column `indent`.
    pub(super) fn indented(&self, indent: usize) -> impl Display {
        fmt::from_fn(move |f| self.emit(f, indent))
    }

    fn emit(&self, f: &mut Formatter<'_>, indent: usize) -> fmt::Result {
        let separator = |index| if index == 0 { "" } else { ", " };
        match self {
            Node::Scalar(text) => f.write_str(text),
            Node::List(items) => {
                f.write_str("[")?;
                for (index, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", separator(index))?;
                }
                f.write_str("]")
            }
            Node::Map(map) => {
                f.write_str("{ ")?;
                for (index, (key, value)) in map.entries().enumerate() {
                    write!(f, "{}{key}: {value}", separator(index))?;
                }
                f.write_str(" }")
            }
            Node::BlockText(text) => {
                f.write_str("|")?;
                for line in text.lines() {
                    let indent = if line.is_empty() { 0 } else { indent };
                    write!(f, "\n{:indent$}{line}", "")?;
                }
                Ok(())
            }
            Node::BlockList(items) => {
                for item in items {
                    write!(f, "\n{:indent$}- ", "")?;
                    item.emit_block(f, indent + INDENT)?;
                }
                Ok(())
            }
            Node::BlockMap(map) => {
                write!(f, "\n{:indent$}", "")?;
                map.emit_block(f, indent)
            }
        }
    }
}

impl Display for Node {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.emit(f, 0)
    }
}

/// Returns a scalar that needs no quotes, such as a number, a duration or a keyword.
pub(super) fn plain(value: impl Display) -> Node {
    Node::Scalar(value.to_string())
}

pub(super) fn quoted(value: impl Display) -> Node {
    Node::Scalar(double_quote(&value.to_string()))
}

/// Returns text for a field that expands variables, with each `${` escaped.
pub(super) fn literal(text: impl AsRef<str>) -> Node {
    quoted(Template::literal(text.as_ref()))
}

pub(super) fn list<T, N: Into<Node>>(items: impl IntoIterator<Item = T>, convert: impl Fn(T) -> N) -> Node {
    Node::List(items.into_iter().map(|item| convert(item).into()).collect())
}
