//! The options of a built-in task, as a tree with the keys of the job spec (`docs/design/transfers.md#options`).
//!
//! The type parameter is that of the strings: templates in a job spec, and plain text once they are rendered.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;

use serde::de::{self, DeserializeOwned, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A map that keeps the order of its entries, because `rows.add` creates its columns in that order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree<S = String>(pub Vec<(String, Value<S>)>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Value<S = String> {
    Bool(bool),
    /// A count, a size in bytes, or a duration in milliseconds.
    Number(u64),
    Text(S),
    List(Vec<Value<S>>),
    Map(Tree<S>),
}

/// The number of maps and lists that enclose a value. Every decoder of a tree counts them with this type, so all
/// accept the same trees, and other code can recurse freely.
#[derive(Debug, Clone, Copy, Default)]
pub struct Depth(usize);

impl Depth {
    /// The depth of the deepest option, an item of `rows.lookup[].take`.
    pub const MAX: usize = 5;

    /// Returns the depth inside one more map or list, or an error message if that is too deep.
    pub fn enter(self) -> Result<Depth, &'static str> {
        if self.0 == Depth::MAX {
            return Err("the options are nested too deeply");
        }
        Ok(Depth(self.0 + 1))
    }
}

impl<S> Tree<S> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Value<S>)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value))
    }

    pub fn get(&self, key: &str) -> Option<&Value<S>> {
        self.iter().find(|(other, _)| *other == key).map(|(_, value)| value)
    }

    /// Adds an entry. Maps under the same key are merged, lists are joined, and any other value is replaced.
    pub fn merge(&mut self, key: &str, value: Value<S>) {
        let Some(position) = self.0.iter().position(|(other, _)| other == key) else {
            self.0.push((key.to_owned(), value));
            return;
        };

        match (&mut self.0[position].1, value) {
            (Value::List(items), Value::List(added)) => items.extend(added),
            (Value::Map(tree), Value::Map(added)) => {
                for (key, value) in added.0 {
                    tree.merge(&key, value);
                }
            }
            (existing, value) => *existing = value,
        }
    }

    /// Returns the values at every depth, including the maps and lists.
    fn descendants(&self) -> Vec<&Value<S>> {
        let mut found = Vec::new();
        self.iter().for_each(|(_, value)| value.collect_into(&mut found));
        found
    }

    /// Iterates over the strings at every depth.
    pub fn texts(&self) -> impl Iterator<Item = &S> {
        self.descendants().into_iter().filter_map(Value::as_text)
    }

    /// Counts the booleans, numbers and strings at every depth.
    pub fn leaf_count(&self) -> usize {
        let values = self.descendants().into_iter();
        values.filter(|value| !matches!(value, Value::List(_) | Value::Map(_))).count()
    }

    /// Returns a key that occurs twice in one map, at any depth.
    pub fn duplicate_key(&self) -> Option<&str> {
        let nested = self.descendants().into_iter().filter_map(Value::as_map);
        std::iter::once(self).chain(nested).find_map(|tree| {
            let mut seen = BTreeSet::new();
            tree.iter().map(|(key, _)| key).find(|key| !seen.insert(*key))
        })
    }

    /// Converts every string.
    pub fn map_texts<T>(&self, convert: impl Fn(&S) -> T) -> Tree<T> {
        let Ok(tree) = self.replace_texts(&mut |text: &S| Ok::<_, Infallible>(Value::Text(convert(text))));
        tree
    }

    /// Replaces every string with a value, and stops at the first error.
    pub fn replace_texts<T, E>(
        &self,
        replace: &mut impl FnMut(&S) -> Result<Value<T>, E>,
    ) -> Result<Tree<T>, E> {
        self.iter().map(|(key, value)| value.replace_texts(replace).map(|value| (key, value))).collect()
    }
}

impl Tree {
    /// Converts the tree to a struct with the same keys.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_value(serde_json::to_value(self)?)
    }
}

impl<S> Default for Tree<S> {
    fn default() -> Tree<S> {
        Tree(Vec::new())
    }
}

impl<K: Into<String>, S> FromIterator<(K, Value<S>)> for Tree<S> {
    fn from_iter<I: IntoIterator<Item = (K, Value<S>)>>(entries: I) -> Tree<S> {
        Tree(entries.into_iter().map(|(key, value)| (key.into(), value)).collect())
    }
}

impl<S> Value<S> {
    /// Creates a map with one entry.
    pub fn entry(key: &str, value: Value<S>) -> Value<S> {
        Value::Map(Tree(vec![(key.to_owned(), value)]))
    }

    pub fn as_number(&self) -> Option<u64> {
        if let Value::Number(number) = self { Some(*number) } else { None }
    }

    pub fn as_text(&self) -> Option<&S> {
        if let Value::Text(text) = self { Some(text) } else { None }
    }

    pub fn as_list(&self) -> Option<&[Value<S>]> {
        if let Value::List(items) = self { Some(items) } else { None }
    }

    pub fn as_map(&self) -> Option<&Tree<S>> {
        if let Value::Map(tree) = self { Some(tree) } else { None }
    }

    /// Returns the value of a key, if this is a map that has it.
    pub fn get(&self, key: &str) -> Option<&Value<S>> {
        self.as_map()?.get(key)
    }

    /// See [`Tree::replace_texts`].
    pub fn replace_texts<T, E>(
        &self,
        replace: &mut impl FnMut(&S) -> Result<Value<T>, E>,
    ) -> Result<Value<T>, E> {
        match self {
            Value::Bool(flag) => Ok(Value::Bool(*flag)),
            Value::Number(number) => Ok(Value::Number(*number)),
            Value::Text(text) => replace(text),
            Value::List(items) => {
                let items = items.iter().map(|item| item.replace_texts(replace));
                items.collect::<Result<_, E>>().map(Value::List)
            }
            Value::Map(tree) => tree.replace_texts(replace).map(Value::Map),
        }
    }

    fn collect_into<'a>(&'a self, found: &mut Vec<&'a Value<S>>) {
        found.push(self);
        match self {
            Value::List(items) => items.iter().for_each(|item| item.collect_into(found)),
            Value::Map(tree) => tree.iter().for_each(|(_, value)| value.collect_into(found)),
            Value::Bool(_) | Value::Number(_) | Value::Text(_) => {}
        }
    }
}

impl<S: Serialize> Serialize for Tree<S> {
    fn serialize<W: Serializer>(&self, serializer: W) -> Result<W::Ok, W::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Tree, D::Error> {
        match deserializer.deserialize_any(ValueAt(Depth::default()))? {
            Value::Map(tree) => Ok(tree),
            _ => Err(de::Error::custom("the options must be a map")),
        }
    }
}

/// Deserializes a value at a known depth.
struct ValueAt(Depth);

impl<'de> DeserializeSeed<'de> for ValueAt {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueAt {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a boolean, a whole number, a string, a list or a map")
    }

    fn visit_bool<E: de::Error>(self, flag: bool) -> Result<Value, E> {
        Ok(Value::Bool(flag))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let depth = self.0.enter().map_err(<A::Error as de::Error>::custom)?;
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(ValueAt(depth))? {
            items.push(item);
        }
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let depth = self.0.enter().map_err(<A::Error as de::Error>::custom)?;
        let mut entries = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            entries.push((key, map.next_value_seed(ValueAt(depth))?));
        }
        Ok(Value::Map(Tree(entries)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_order_types_and_special_characters() {
        let json = r#"{"z":{"b=c":"1\n\\\"","a":18446744073709551615},"y":[true,"true"]}"#;
        let tree: Tree = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&tree).unwrap(), json);
        assert_eq!(tree.leaf_count(), 4);
    }

    #[test]
    fn json_is_limited_in_depth() {
        for (open, close) in [("[", "]"), (r#"{"a":"#, "}")] {
            for depth in [Depth::MAX, Depth::MAX + 1, 100_000] {
                let json = format!(r#"{{"a":{}1{}}}"#, open.repeat(depth - 1), close.repeat(depth - 1));
                assert_eq!(serde_json::from_str::<Tree>(&json).is_ok(), depth == Depth::MAX, "{depth}");
            }
        }
    }
}
