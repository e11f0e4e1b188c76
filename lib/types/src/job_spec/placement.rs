//! Placement requirements: node constraints, spreading and gang scheduling.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use crate::encoding::canonical::canonical;
use crate::time::Millis;

/// The most constraints of one task.
pub const CONSTRAINTS_MAX: usize = 32;
/// The longest constraint, in bytes.
pub const CONSTRAINT_BYTES_MAX: usize = 1_024;
/// The attribute that every node has although nobody sets it.
const NODE_NAME: &str = "name";
/// What can stand before the name of an attribute.
const PREFIX: &str = "node.";

/// A condition on one attribute of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraint {
    /// The name of the attribute, or `name` for that of the node.
    pub attribute: String,
    pub test: Test,
    /// What the attribute is compared with: one value, or several for [`Test::In`].
    pub values: Vec<String>,
}

canonical!(Constraint { 1: attribute, 2: test, 3: values });

/// How an attribute is tested. Greater and less are in the order of versions: 5.9 comes before 5.10.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Test {
    Equal,
    NotEqual,
    In,
    AtLeast,
    AtMost,
    Greater,
    Less,
    Present,
    Absent,
}

canonical!(enum Test {
    1: Equal,
    2: NotEqual,
    3: In,
    4: AtLeast,
    5: AtMost,
    6: Greater,
    7: Less,
    8: Present,
    9: Absent,
});

/// The operators between an attribute and a value. Longer ones come before those that they begin with.
const OPERATORS: [(&str, Test); 6] = [
    ("==", Test::Equal),
    ("!=", Test::NotEqual),
    (">=", Test::AtLeast),
    ("<=", Test::AtMost),
    (">", Test::Greater),
    ("<", Test::Less),
];

impl Constraint {
    /// Reads a constraint such as `class == db`, `kernel.version >= 6.1`, `zone in (a, b)`, `gpu.model` or
    /// `!gpu.model`.
    ///
    /// # Errors
    /// A text that says how to write it.
    pub fn parse(text: &str) -> Result<Constraint, String> {
        let text = text.trim();
        let found = OPERATORS
            .iter()
            .filter_map(|(operator, test)| Some((text.find(operator)?, operator.len(), *test)))
            .min_by_key(|(at, length, _)| (*at, usize::MAX - length));
        let (attribute, test, values) = if let Some((at, length, test)) = found {
            (&text[..at], test, vec![text[at + length..].trim().to_owned()])
        } else if let Some((attribute, list)) = text.split_once(" in ") {
            let list = list.trim();
            let list = list.strip_prefix('(').and_then(|list| list.strip_suffix(')')).unwrap_or(list);
            (attribute, Test::In, list.split(',').map(|value| value.trim().to_owned()).collect())
        } else if let Some(attribute) = text.strip_prefix('!') {
            (attribute, Test::Absent, Vec::new())
        } else {
            (text, Test::Present, Vec::new())
        };
        let attribute = attribute.trim();
        let attribute = attribute.strip_prefix(PREFIX).unwrap_or(attribute);
        let legal = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
        if attribute.is_empty() || !attribute.chars().all(legal) {
            return Err(format!("`{attribute}` is no name of an attribute; {HOW}"));
        }
        let wrong = |value: &String| value.is_empty() || value.contains([',', '(', ')', '=']);
        if values.iter().any(wrong) {
            return Err(format!("it has no value to compare with; {HOW}"));
        }
        Ok(Constraint { attribute: attribute.to_owned(), test, values })
    }

    /// The value of an attribute on a node with this name and these attributes.
    pub fn value_of<'a>(
        attribute: &str,
        name: &'a str,
        attributes: &'a BTreeMap<String, String>,
    ) -> Option<&'a str> {
        if attribute == NODE_NAME { Some(name) } else { attributes.get(attribute).map(String::as_str) }
    }

    /// True if a node with this name and these attributes meets the constraint. An attribute that the node does not
    /// have is equal to nothing.
    pub fn holds(&self, name: &str, attributes: &BTreeMap<String, String>) -> bool {
        self.accepts(Constraint::value_of(&self.attribute, name, attributes))
    }

    /// As [`Constraint::holds`], for the value of the attribute.
    pub fn accepts(&self, found: Option<&str>) -> bool {
        let order = || Some(by_version(found?, self.values.first()?));
        match self.test {
            Test::Present => found.is_some(),
            Test::Absent => found.is_none(),
            Test::Equal | Test::In => {
                found.is_some_and(|found| self.values.iter().any(|value| value == found))
            }
            Test::NotEqual => found.is_none_or(|found| self.values.iter().all(|value| value != found)),
            Test::AtLeast => order().is_some_and(Ordering::is_ge),
            Test::AtMost => order().is_some_and(Ordering::is_le),
            Test::Greater => order().is_some_and(Ordering::is_gt),
            Test::Less => order().is_some_and(Ordering::is_lt),
        }
    }
}

const HOW: &str =
    "write `class == db`, `kernel.version >= 6.1`, `zone in (a, b)`, or `gpu.model` for nodes that have it";

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attribute = &self.attribute;
        match self.test {
            Test::Present => f.write_str(attribute),
            Test::Absent => write!(f, "!{attribute}"),
            Test::In => write!(f, "{attribute} in ({})", self.values.join(", ")),
            test => {
                let operator =
                    OPERATORS.iter().find(|(_, other)| *other == test).map_or("", |(text, _)| text);
                write!(f, "{attribute} {operator} {}", self.values.join(", "))
            }
        }
    }
}

/// Compares texts as versions: digits in a row are a number.
fn by_version(one: &str, other: &str) -> Ordering {
    let (mut one, mut other) = (one, other);
    loop {
        let order = match (digits(one), digits(other)) {
            (0, _) | (_, 0) => {
                let (Some(a), Some(b)) = (one.chars().next(), other.chars().next()) else {
                    return one.len().cmp(&other.len());
                };
                (one, other) = (&one[a.len_utf8()..], &other[b.len_utf8()..]);
                a.cmp(&b)
            }
            (a, b) => {
                let (first, second) = (one[..a].trim_start_matches('0'), other[..b].trim_start_matches('0'));
                (one, other) = (&one[a..], &other[b..]);
                first.len().cmp(&second.len()).then(first.cmp(second))
            }
        };
        if order.is_ne() {
            return order;
        }
    }
}

fn digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

/// The most tasks of a gang. One entry of the log places them all.
pub const GANG_MAX: u32 = 1_000;
/// How long a gang waits if its spec does not say.
pub const GANG_TIMEOUT: Millis = Millis::from_secs(3600);
/// The most values of an attribute that have a share.
pub const SHARES_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Placing {
    /// Set if all tasks that wait are placed at once. They fail if they find no room within this time.
    pub gang: Option<Millis>,
    pub spread: Option<Spread>,
}

canonical!(Placing { 1: gang, 2: spread });

/// Divides the running tasks among the values of an attribute, as far as there is room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spread {
    /// The name of the attribute, as in constraints.
    pub over: String,
    /// The share of each value, at least 1. Empty if all values have the same.
    pub shares: BTreeMap<String, u32>,
}

canonical!(Spread { 1: over, 2: shares });

impl Spread {
    /// Reads the name of an attribute. `None` if the text is something else.
    pub fn attribute(text: &str) -> Option<String> {
        let read = Constraint::parse(text).ok()?;
        (read.test == Test::Present && text.len() <= CONSTRAINT_BYTES_MAX).then_some(read.attribute)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(text: &str) -> bool {
        let constraint = Constraint::parse(text).unwrap();
        assert_eq!(Constraint::parse(&constraint.to_string()).as_ref(), Ok(&constraint), "{text}");
        let attributes = [("class", "db"), ("kernel.version", "6.10.3-amd64"), ("zone", "b")];
        constraint.holds("n1", &attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into())
    }

    #[test]
    fn a_node_meets_what_its_attributes_say() {
        for text in [
            "class == db",
            "node.class==db",
            "class != web",
            "gpu != a100",
            "zone in (a, b)",
            "zone in a,b",
            "class",
            "!gpu",
            "kernel.version >= 6.9",
            "kernel.version > 6.10",
            "kernel.version < 6.11",
            "kernel.version <= 10",
            "name == n1",
        ] {
            assert!(holds(text), "{text}");
        }
        for text in ["class == web", "class != db", "gpu == a100", "gpu >= 1", "zone in (c)", "gpu", "!class"]
        {
            assert!(!holds(text), "{text}");
        }
    }

    #[test]
    fn a_text_that_is_no_constraint_is_refused_with_an_example() {
        for text in
            ["", "== db", "class ==", "class = db", "a b", "zone in ()", "zone in (a,)", "class == a == b"]
        {
            let error = Constraint::parse(text).unwrap_err();
            assert!(error.contains("class == db"), "{text}: {error}");
        }
    }
}
