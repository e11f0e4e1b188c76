//! A job's description, owner and labels, and label selectors in the syntax of Kubernetes.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::encoding::canonical::canonical;

/// The maximum length of a label's key or value, in bytes.
const LABEL_BYTES_MAX: usize = 63;
const SELECTOR_BYTES_MAX: usize = 1_000;
pub(super) const LABEL_RULE: &str =
    "1 to 63 letters, digits, `-`, `_`, `.` and `/`, starting with a letter or digit";

/// Information about a job that does not affect how it runs, except for the label [`Metadata::COPY_OF`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metadata {
    pub description: String,
    /// The person or team to contact. It grants no access.
    pub owner: String,
    pub labels: BTreeMap<String, String>,
}

canonical!(Metadata { 1: description, 2: owner, 3: labels });

impl Metadata {
    /// The label with the name of the job that a trial or a plan is a copy of. The copy's backups belong to that
    /// job's series (`docs/design/transfers.md#series`).
    pub const COPY_OF: &str = "berth/copy-of";
}

/// Returns whether `text` can be the key or the value of a label.
pub(super) fn is_label(text: &str) -> bool {
    text.len() <= LABEL_BYTES_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

/// Requirements on labels, all of which must hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector(Vec<Requirement>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Requirement {
    key: String,
    /// If empty, any value matches.
    values: Vec<String>,
    is_negated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a comma-separated list of KEY=VALUE, KEY!=VALUE, `KEY in (A,B)`, `KEY notin (A,B)`, KEY or !KEY, \
     of at most {SELECTOR_BYTES_MAX} bytes"
)]
pub struct ParseSelectorError;

impl Selector {
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|Requirement { key, values, is_negated }| {
            labels.get(key).is_some_and(|value| values.is_empty() || values.contains(value)) != *is_negated
        })
    }
}

/// Rejects an empty string, so that an unset shell variable does not select every job.
impl FromStr for Selector {
    type Err = ParseSelectorError;

    fn from_str(text: &str) -> Result<Selector, ParseSelectorError> {
        if text.len() > SELECTOR_BYTES_MAX {
            return Err(ParseSelectorError);
        }

        // Split at the commas outside parentheses.
        let mut in_set = false;
        let terms = text.split(|c| {
            in_set = c == '(' || (in_set && c != ')');
            c == ',' && !in_set
        });

        let requirements: Option<Vec<_>> = terms.map(str::trim).map(Requirement::parse).collect();
        requirements.map(Selector).ok_or(ParseSelectorError)
    }
}

impl Requirement {
    fn parse(text: &str) -> Option<Requirement> {
        if let Some((head, set)) = text.split_once('(') {
            let (key, operator) = head.trim_end().rsplit_once(' ')?;
            let requirement = Requirement::new(key, set.strip_suffix(')')?.split(',').collect())?;
            return match operator {
                "in" => Some(requirement),
                "notin" => Some(requirement.negated()),
                _ => None,
            };
        }

        if let Some((key, value)) = text.split_once("!=") {
            return Requirement::new(key, vec![value]).map(Requirement::negated);
        }
        if let Some((key, value)) = text.split_once("==").or_else(|| text.split_once('=')) {
            return Requirement::new(key, vec![value]);
        }

        match text.strip_prefix('!') {
            Some(key) => Requirement::new(key, Vec::new()).map(Requirement::negated),
            None => Requirement::new(text, Vec::new()),
        }
    }

    fn negated(self) -> Requirement {
        Requirement { is_negated: true, ..self }
    }

    /// Returns `None` if the key or a value is not a valid label.
    fn new(key: &str, values: Vec<&str>) -> Option<Requirement> {
        let label = |text: &str| is_label(text.trim()).then(|| text.trim().to_owned());
        Some(Requirement {
            key: label(key)?,
            values: values.into_iter().map(label).collect::<Option<_>>()?,
            is_negated: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_follow_kubernetes() {
        let labels = [("team", "data"), ("tier", "1")].map(|(key, value)| (key.into(), value.into())).into();
        let matches = |text: &str| text.parse().ok().map(|selector: Selector| selector.matches(&labels));
        for text in ["team=data", "team == data,tier", "env!=prod", "!env", "tier in (2, 1),env notin (a,b)"]
        {
            assert_eq!(matches(text), Some(true), "{text}");
        }
        for text in ["team=web", "team=data,env", "team!=data", "!team", "env in (a)", "tier notin (1)"] {
            assert_eq!(matches(text), Some(false), "{text}");
        }
        for text in
            ["", " ", "team=", "team,", "tier in ()", "tier in (1", "tier of (1)", "!team=data", "a b"]
        {
            assert_eq!(matches(text), None, "{text}");
        }
    }
}
