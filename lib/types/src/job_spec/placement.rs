//! Placement requirements: node constraints, spreading and gang scheduling.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::fmt;

use super::Permission;
use crate::encoding::canonical::canonical;
use crate::time::Millis;

/// The maximum number of constraints per task.
pub const CONSTRAINTS_MAX: usize = 32;
/// The maximum length of a constraint, in bytes.
pub const CONSTRAINT_BYTES_MAX: usize = 1_024;
/// The implicit attribute that holds the node's name.
const NODE_NAME: &str = "name";
/// An optional prefix of attribute names.
const PREFIX: &str = "node.";

/// A condition on one attribute of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraint {
    /// The attribute name. `name` refers to the node's name.
    pub attribute: String,
    pub op: ConstraintOp,
    /// The operands: one value, or several for [`ConstraintOp::In`].
    pub values: Vec<String>,
}

canonical!(Constraint { 1: attribute, 2: op, 3: values });

/// A constraint operator. Ordering comparisons use version order, so 5.9 is less than 5.10.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConstraintOp {
    Equal,
    NotEqual,
    In,
    AtLeast,
    AtMost,
    Greater,
    Less,
    Present,
    Absent,
    /// The attribute grants a [`Permission`](super::Permission) to the tenant in the first value, for the port in the
    /// second value if there is one. Specs cannot use this operator.
    Grants,
}

canonical!(enum ConstraintOp {
    1: Equal,
    2: NotEqual,
    3: In,
    4: AtLeast,
    5: AtMost,
    6: Greater,
    7: Less,
    8: Present,
    9: Absent,
    10: Grants,
});

/// The binary operators. Each is listed before any operator that is a prefix of it.
const OPERATORS: [(&str, ConstraintOp); 6] = [
    ("==", ConstraintOp::Equal),
    ("!=", ConstraintOp::NotEqual),
    (">=", ConstraintOp::AtLeast),
    ("<=", ConstraintOp::AtMost),
    (">", ConstraintOp::Greater),
    ("<", ConstraintOp::Less),
];

impl Constraint {
    /// Parses a constraint such as `class == db`, `kernel.version >= 6.1`, `zone in (a, b)`, `gpu.model` or
    /// `!gpu.model`.
    ///
    /// # Errors
    /// Returns a message that includes examples of the syntax.
    pub fn parse(text: &str) -> Result<Constraint, String> {
        let text = text.trim();

        // Take the leftmost operator, and the longer one if two start there, such as `>=` and `>`.
        let found = OPERATORS
            .iter()
            .filter_map(|(operator, op)| Some((text.find(operator)?, operator.len(), *op)))
            .min_by_key(|(at, length, _)| (*at, Reverse(*length)));

        let (attribute, op, values) = if let Some((at, length, op)) = found {
            (&text[..at], op, vec![text[at + length..].trim().to_owned()])
        } else if let Some((attribute, list)) = text.split_once(" in ") {
            let list = list.trim();
            let list = list.strip_prefix('(').and_then(|list| list.strip_suffix(')')).unwrap_or(list);
            (attribute, ConstraintOp::In, list.split(',').map(|value| value.trim().to_owned()).collect())
        } else if let Some(attribute) = text.strip_prefix('!') {
            (attribute, ConstraintOp::Absent, Vec::new())
        } else {
            (text, ConstraintOp::Present, Vec::new())
        };

        let attribute = attribute.trim();
        let attribute = attribute.strip_prefix(PREFIX).unwrap_or(attribute);
        let is_valid_char = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
        if attribute.is_empty() || !attribute.chars().all(is_valid_char) {
            return Err(format!("invalid attribute name `{attribute}`; {SYNTAX_HINT}"));
        }

        let is_invalid = |value: &String| value.is_empty() || value.contains([',', '(', ')', '=']);
        if values.iter().any(is_invalid) {
            return Err(format!("missing or invalid value; {SYNTAX_HINT}"));
        }

        Ok(Constraint { attribute: attribute.to_owned(), op, values })
    }

    /// Looks up an attribute of the node with the given name and attributes.
    pub fn value_of<'a>(
        attribute: &str,
        name: &'a str,
        attributes: &'a BTreeMap<String, String>,
    ) -> Option<&'a str> {
        if attribute == NODE_NAME { Some(name) } else { attributes.get(attribute).map(String::as_str) }
    }

    /// Returns whether a node satisfies the constraint. A missing attribute is not equal to any value.
    pub fn matches(&self, name: &str, attributes: &BTreeMap<String, String>) -> bool {
        self.accepts(Constraint::value_of(&self.attribute, name, attributes))
    }

    /// Like [`Constraint::matches`], but takes the attribute's value.
    pub fn accepts(&self, found: Option<&str>) -> bool {
        let order = || Some(compare_versions(found?, self.values.first()?));
        match self.op {
            ConstraintOp::Present => found.is_some(),
            ConstraintOp::Absent => found.is_none(),
            ConstraintOp::Equal | ConstraintOp::In => {
                found.is_some_and(|found| self.values.iter().any(|value| value == found))
            }
            ConstraintOp::NotEqual => {
                found.is_none_or(|found| self.values.iter().all(|value| value != found))
            }
            ConstraintOp::AtLeast => order().is_some_and(Ordering::is_ge),
            ConstraintOp::AtMost => order().is_some_and(Ordering::is_le),
            ConstraintOp::Greater => order().is_some_and(Ordering::is_gt),
            ConstraintOp::Less => order().is_some_and(Ordering::is_lt),
            ConstraintOp::Grants => {
                let Some(grants) = found else { return false };
                let Some(tenant) = self.values.first() else { return false };
                let port = self.values.get(1).and_then(|port| port.parse().ok());
                Permission::is_granted(grants, tenant, port)
            }
        }
    }
}

const SYNTAX_HINT: &str = "use `class == db`, `kernel.version >= 6.1`, `zone in (a, b)`, or `gpu.model` to require that \
     the attribute exists";

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attribute = &self.attribute;
        match self.op {
            ConstraintOp::Present => f.write_str(attribute),
            ConstraintOp::Absent => write!(f, "!{attribute}"),
            ConstraintOp::Grants => write!(f, "{attribute} for {}", self.values.join(" on port ")),
            ConstraintOp::In => write!(f, "{attribute} in ({})", self.values.join(", ")),
            op => {
                let operator = OPERATORS.iter().find(|(_, other)| *other == op).map_or("", |(text, _)| text);
                write!(f, "{attribute} {operator} {}", self.values.join(", "))
            }
        }
    }
}

/// Compares strings in version order, treating runs of digits as numbers.
fn compare_versions(one: &str, other: &str) -> Ordering {
    let mut one = one;
    let mut other = other;
    loop {
        let order = match (digits(one), digits(other)) {
            (0, _) | (_, 0) => {
                let (Some(a), Some(b)) = (one.chars().next(), other.chars().next()) else {
                    return one.len().cmp(&other.len());
                };
                one = &one[a.len_utf8()..];
                other = &other[b.len_utf8()..];
                a.cmp(&b)
            }
            (a, b) => {
                let first = one[..a].trim_start_matches('0');
                let second = other[..b].trim_start_matches('0');
                one = &one[a..];
                other = &other[b..];

                // Numbers are compared as text, so that they cannot overflow. The longer one is larger.
                first.len().cmp(&second.len()).then(first.cmp(second))
            }
        };

        if order.is_ne() {
            return order;
        }
    }
}

/// Returns the number of leading digits.
fn digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

/// The maximum size of a gang. The whole gang is placed by one log entry.
pub const GANG_MAX: u32 = 1_000;
/// The maximum number of attribute values in [`Spread::shares`].
pub const SHARES_MAX: usize = 100;
/// The maximum number of semaphores that a task or a run acquires.
pub const SEMAPHORES_MAX: usize = 8;

/// Numbers of permits, by semaphore name.
pub type Permits = BTreeMap<String, u32>;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PlacementOptions {
    /// Enables gang scheduling: the tasks are placed, stopped and restarted together.
    pub gang: bool,
    /// How long a gang may wait for capacity before it fails.
    pub gang_timeout: Option<Millis>,
    pub spread: Option<Spread>,
    /// The maximum number of the array's tasks that have a live attempt at the same time. At least 1.
    pub max_parallel: Option<u32>,
    /// The permits that each live attempt holds.
    pub semaphores: Permits,
}

canonical!(PlacementOptions { 1: gang, 2: spread, 3: max_parallel, 4: semaphores, 5: gang_timeout });

impl PlacementOptions {
    /// Returns an error message if a task of this kind cannot set `max_parallel`.
    pub fn max_parallel_error(is_array: bool, is_gang: bool) -> Option<&'static str> {
        if !is_array {
            Some(
                "`max_parallel` limits the indexes of an array; add `count` or `for_each`, or remove `max_parallel`",
            )
        } else if is_gang {
            Some("the tasks of a gang all start together; remove `gang` or `max_parallel`")
        } else {
            None
        }
    }
}

/// Spreads running tasks across the values of a node attribute, as capacity allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spread {
    /// The attribute name, as in constraints.
    pub over: String,
    /// The weight of each value, at least 1. Empty for equal weights.
    pub shares: BTreeMap<String, u32>,
}

canonical!(Spread { 1: over, 2: shares });

impl Spread {
    /// Parses an attribute name.
    pub fn attribute(text: &str) -> Option<String> {
        if text.len() > CONSTRAINT_BYTES_MAX {
            return None;
        }

        // A name on its own is the constraint that the attribute is present.
        let constraint = Constraint::parse(text).ok()?;
        (constraint.op == ConstraintOp::Present).then_some(constraint.attribute)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(text: &str) -> bool {
        let constraint = Constraint::parse(text).unwrap();
        assert_eq!(Constraint::parse(&constraint.to_string()).as_ref(), Ok(&constraint), "{text}");
        let attributes = [("class", "db"), ("kernel.version", "6.10.3-amd64"), ("zone", "b")];
        constraint.matches("n1", &attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into())
    }

    #[test]
    fn constraints_match_node_attributes() {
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
            assert!(matches(text), "{text}");
        }
        for text in ["class == web", "class != db", "gpu == a100", "gpu >= 1", "zone in (c)", "gpu", "!class"]
        {
            assert!(!matches(text), "{text}");
        }
    }

    #[test]
    fn invalid_constraint_error_shows_example() {
        for text in
            ["", "== db", "class ==", "class = db", "a b", "zone in ()", "zone in (a,)", "class == a == b"]
        {
            let error = Constraint::parse(text).unwrap_err();
            assert!(error.contains("class == db"), "{text}: {error}");
        }
    }
}
