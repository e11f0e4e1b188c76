//! Conversions of the options of built-in tasks.

use berth_types::job_spec::{OptionDepth, OptionTree, OptionValue};

use super::parse_template;
use crate::convert::field::convert_each;
use crate::convert::{Error, ErrorKind};
use crate::v1;
use crate::v1::option_value::Kind;

pub(super) fn from_proto(entries: Vec<v1::OptionEntry>, field: &str) -> Result<OptionTree, Error> {
    tree_from_proto(entries, field, OptionDepth::default())
}

fn tree_from_proto(
    entries: Vec<v1::OptionEntry>,
    field: &str,
    depth: OptionDepth,
) -> Result<OptionTree, Error> {
    let depth = enter(depth)?;
    let entries = convert_each(entries, field, |entry| {
        let value = value_from_proto(entry.value.unwrap_or_default(), depth);
        Ok((entry.key, value.map_err(|error| error.in_field("value"))?))
    })?;
    Ok(OptionTree::from_iter(entries))
}

fn value_from_proto(value: v1::OptionValue, depth: OptionDepth) -> Result<OptionValue, Error> {
    match value.kind {
        None => Err(Error::new(ErrorKind::Missing)),
        Some(Kind::Boolean(flag)) => Ok(OptionValue::Bool(flag)),
        Some(Kind::Number(number)) => Ok(OptionValue::Number(number)),
        Some(Kind::Text(text)) => parse_template(&text, "text").map(OptionValue::Text),
        Some(Kind::List(list)) => {
            let depth = enter(depth)?;
            convert_each(list.items, "list.items", |item| value_from_proto(item, depth))
                .map(OptionValue::List)
        }
        Some(Kind::Tree(tree)) => tree_from_proto(tree.entries, "tree.entries", depth).map(OptionValue::Map),
    }
}

fn enter(depth: OptionDepth) -> Result<OptionDepth, Error> {
    depth.enter().map_err(|message| Error::new(ErrorKind::Invalid(message)))
}

pub(super) fn to_proto(tree: &OptionTree) -> Vec<v1::OptionEntry> {
    tree.iter()
        .map(|(key, value)| v1::OptionEntry { key: key.to_owned(), value: Some(value_to_proto(value)) })
        .collect()
}

fn value_to_proto(value: &OptionValue) -> v1::OptionValue {
    let kind = match value {
        OptionValue::Bool(flag) => Kind::Boolean(*flag),
        OptionValue::Number(number) => Kind::Number(*number),
        OptionValue::Text(text) => Kind::Text(text.to_string()),
        OptionValue::List(items) => {
            Kind::List(v1::OptionList { items: items.iter().map(value_to_proto).collect() })
        }
        OptionValue::Map(tree) => Kind::Tree(v1::OptionTree { entries: to_proto(tree) }),
    };
    v1::OptionValue { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use berth_types::encoding::stored;

    use super::*;

    /// A tree that only the API accepted would become a log entry that no server can read.
    #[test]
    fn api_and_log_accept_the_same_depths() {
        let levels: [fn(OptionValue) -> OptionValue; 2] =
            [|value| OptionValue::List(vec![value]), |value| OptionValue::entry("a", value)];
        for nest in levels {
            let mut value = OptionValue::Number(1);
            for depth in 1..=OptionDepth::MAX + 1 {
                let tree = OptionTree::from_iter([("a", value.clone())]);
                let expected = (depth <= OptionDepth::MAX).then(|| tree.clone());
                assert_eq!(from_proto(to_proto(&tree), "options").ok(), expected);
                assert_eq!(stored::read::<OptionTree>(&stored::write(&tree, 0)).ok(), expected);
                value = nest(value);
            }
        }
    }
}
