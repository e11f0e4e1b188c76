//! The merged configuration and the origins of its values.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use toml::{Table, Value};

use super::Sections;
use super::error::{Error, Origin, Problem};
use super::keys::{self, Keys};

/// The maximum column at which trailing comments are aligned in the output of `config show`. Longer lines do
/// not affect the alignment.
const COLUMN_MAX: usize = 60;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Setting {
    pub(super) value: Value,
    pub(super) origin: Origin,
}

/// A configuration with the origin of every value.
#[derive(Clone, Debug)]
pub struct Loaded<T> {
    pub value: T,
    /// The variables that were ignored. The caller reports them once it has a log.
    pub warnings: Vec<Problem>,
    /// The setting of every known key, or `None` if the key is unset.
    settings: BTreeMap<String, Option<Setting>>,
}

impl<T> Loaded<T> {
    /// Returns the origin of a dotted key's value, or [`Origin::Default`] for an unknown key.
    #[must_use]
    pub fn origin(&self, key: &str) -> &Origin {
        self.settings.get(key).and_then(Option::as_ref).map_or(&Origin::Default, |setting| &setting.origin)
    }

    /// Creates a [`Problem`] for a value that failed the caller's own validation. Pass the collected problems
    /// to [`Error::from_problems`].
    #[must_use]
    pub fn problem(&self, key: &str, message: impl AsRef<str>) -> Problem {
        Problem::new(self.origin(key).clone(), format!("{key}: {}", message.as_ref()), None)
    }

    /// Lists `value` for an optional key that is unset, because another setting has put that default into effect.
    /// The typed configuration does not change.
    pub fn show_default(&mut self, key: &str, value: impl Into<Value>) {
        let setting = self.settings.entry(key.to_owned()).or_default();
        setting.get_or_insert_with(|| Setting { value: value.into(), origin: Origin::Default });
    }

    /// Iterates over `(key, TOML value, origin)` in key order. The value is `None` if the key is unset.
    pub fn settings(&self) -> impl Iterator<Item = (&str, Option<String>, &Origin)> {
        self.settings.iter().map(|(key, setting)| match setting {
            Some(Setting { value, origin }) => (key.as_str(), Some(value.to_string()), origin),
            None => (key.as_str(), None, &Origin::Default),
        })
    }

    /// Formats the output of `config show`, with one `key = value  # origin` line per key. The output is
    /// itself an equivalent configuration file.
    #[must_use]
    pub fn show(&self) -> String {
        let line = |(key, value, origin): (&str, Option<String>, &Origin)| match value {
            Some(value) => (format!("{key} = {value}"), origin.to_string()),
            None => (format!("# {key}"), "not set".to_owned()),
        };
        let lines: Vec<(String, String)> = self.settings().map(line).collect();

        let widths = lines.iter().map(|(text, _)| text.chars().count());
        let width = widths.filter(|width| *width <= COLUMN_MAX).max().unwrap_or(0);

        let mut output = String::new();
        for (text, comment) in &lines {
            writeln!(output, "{text:width$}  # {comment}").expect("writing to a String cannot fail");
        }
        output
    }
}

/// Applies the overrides to the defaults and deserializes the typed tree.
pub(super) fn merge<T: Sections>(
    keys: &Keys,
    mut overrides: BTreeMap<String, Setting>,
    mut problems: Vec<Problem>,
    warnings: Vec<Problem>,
) -> Result<Loaded<T>, Error> {
    let mut table = keys.defaults();
    for (key, setting) in &overrides {
        keys::set(&mut table, key, setting.value.clone());
    }

    let value = match table.try_into::<T>() {
        Ok(value) => value,
        Err(error) => {
            let before = problems.len();
            problems.extend(
                overrides.iter().filter_map(|(key, setting)| validate_setting::<T>(keys, key, setting)),
            );
            if problems.len() == before {
                // Each value is valid on its own, so the combination must be invalid.
                problems.push(Problem::new(Origin::Default, error.message().to_owned(), None));
            }
            return Err(Error::Invalid { problems });
        }
    };
    Error::from_problems(problems)?;

    let mut settings = BTreeMap::new();
    for (key, default) in keys.iter() {
        let default_setting =
            || default.map(|value| Setting { value: value.clone(), origin: Origin::Default });
        settings.insert(key.to_owned(), overrides.remove(key).or_else(default_setting));
    }
    Ok(Loaded { value, warnings, settings })
}

/// Returns the error in one setting, if any. Deserialization stops at the first error and has no origin
/// information, so each value is tested separately against the defaults.
fn validate_setting<T: Sections>(keys: &Keys, key: &str, setting: &Setting) -> Option<Problem> {
    let mut table: Table = keys.defaults();
    keys::set(&mut table, key, setting.value.clone());
    let error = table.try_into::<T>().err()?;

    let hint = keys.default(key).map(|default| format!("the default is {default}"));
    Some(Problem::new(setting.origin.clone(), format!("{key}: {}", error.message()), hint))
}
