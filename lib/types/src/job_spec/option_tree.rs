//! The options of built-in tasks, and their encoding. It is written by hand, because `canonical!` would derive a
//! decoder without a limit on its recursion.

use berth_transfer_spec::tree::{Depth, Tree, Value};

use super::template::Template;
use crate::encoding::canonical::{Canonical, variant};
use crate::encoding::stored::sampled::{Random, Sampled};
use crate::encoding::stored::{Error, Reader, Stored, Writer};

/// Options under the keys that they have in a job spec.
pub type OptionTree = Tree<Template>;
pub type OptionValue = Value<Template>;

const BOOL: u64 = 1;
const NUMBER: u64 = 2;
const TEXT: u64 = 3;
const LIST: u64 = 4;
const MAP: u64 = 5;

impl Canonical for OptionTree {
    fn digest(&self) -> u128 {
        self.0.digest()
    }
}

impl Canonical for OptionValue {
    fn digest(&self) -> u128 {
        match self {
            Value::Bool(flag) => variant(BOOL, flag.digest()),
            Value::Number(number) => variant(NUMBER, number.digest()),
            Value::Text(text) => variant(TEXT, text.digest()),
            Value::List(items) => variant(LIST, items.digest()),
            Value::Map(tree) => variant(MAP, tree.digest()),
        }
    }
}

impl Stored for OptionTree {
    fn write(&self, to: &mut Writer) {
        self.0.write(to);
    }

    fn encodes_to_zeros(&self) -> bool {
        self.is_empty()
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        read_tree(from, Depth::default())
    }
}

impl Stored for OptionValue {
    fn write(&self, to: &mut Writer) {
        match self {
            Value::Bool(flag) => write_variant(BOOL, flag, to),
            Value::Number(number) => write_variant(NUMBER, number, to),
            Value::Text(text) => write_variant(TEXT, text, to),
            Value::List(items) => write_variant(LIST, items, to),
            Value::Map(tree) => write_variant(MAP, tree, to),
        }
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        read_value(from, Depth::default())
    }
}

fn write_variant(number: u64, content: &impl Stored, to: &mut Writer) {
    to.number(number);
    content.write(to);
}

fn read_tree(from: &mut Reader<'_>, depth: Depth) -> Result<OptionTree, Error> {
    let depth = depth.enter().map_err(Error::Invalid)?;
    let mut entries = Vec::new();
    for _ in 0..from.length()? {
        entries.push((String::read(from)?, read_value(from, depth)?));
    }
    Ok(Tree(entries))
}

fn read_value(from: &mut Reader<'_>, depth: Depth) -> Result<OptionValue, Error> {
    match from.number()? {
        BOOL => bool::read(from).map(Value::Bool),
        NUMBER => u64::read(from).map(Value::Number),
        TEXT => Template::read(from).map(Value::Text),
        LIST => {
            let depth = depth.enter().map_err(Error::Invalid)?;
            let length = from.length()?;
            (0..length).map(|_| read_value(from, depth)).collect::<Result<_, Error>>().map(Value::List)
        }
        MAP => read_tree(from, depth).map(Value::Map),
        number => Err(Error::Unknown { of: "OptionValue", number }),
    }
}

impl Sampled for OptionTree {
    fn sample(from: &mut Random) -> Self {
        sample_tree(from, 1)
    }
}

/// Returns a random map whose values are at `depth`.
fn sample_tree(from: &mut Random, depth: usize) -> OptionTree {
    (0..from.below(4)).map(|_| (String::sample(from), sample_value(from, depth))).collect()
}

fn sample_value(from: &mut Random, depth: usize) -> OptionValue {
    let can_nest = depth < Depth::MAX;
    match from.below(5) {
        0 if can_nest => Value::Map(sample_tree(from, depth + 1)),
        1 if can_nest => Value::List((0..from.below(4)).map(|_| sample_value(from, depth + 1)).collect()),
        2 => Value::Bool(bool::sample(from)),
        3 => Value::Number(u64::sample(from)),
        _ => Value::Text(Template::sample(from)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::stored;

    #[test]
    fn decoding_is_limited_in_depth() {
        // Each collection has the length 1, and each key has the length 0.
        for level in [&[LIST, 1][..], &[MAP, 1, 0]] {
            for depth in [Depth::MAX, Depth::MAX + 1, 100_000] {
                let numbers = [vec![1, 0], level.repeat(depth - 1), vec![NUMBER, 7]].concat();
                let mut writer = Writer::new(0);
                numbers.into_iter().for_each(|number| writer.number(number));

                let tree = stored::read::<OptionTree>(&writer.into_bytes());
                assert_eq!(tree.is_ok(), depth == Depth::MAX, "{depth}");
            }
        }
    }
}
