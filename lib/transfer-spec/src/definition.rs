//! The definitions of the options that users can set (`docs/design/transfers.md#options`).
//!
//! The parser, JSON Schema, reference and writer of job specs, and the flags of `berth cp`, are derived from one
//! table. Both a job spec and a command line compile to a [`Tree`], which
//! [`Options::from_tree`](crate::options::Options::from_tree) interprets.

mod table;

use std::collections::BTreeSet;

use crate::Error;
use crate::tree::{Tree, Value};

pub use table::{GENERAL, GROUPS};

/// The options that apply to one kind of data. In a job spec, they form a map inside `transfer`.
#[derive(Debug)]
pub struct Group {
    pub name: &'static str,
    /// The heading of the group's flags in `berth cp --help`.
    pub heading: &'static str,
    pub help: &'static str,
    pub options: &'static [Definition],
}

/// One option of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Definition {
    /// The key in a job spec, within the option's group.
    pub name: &'static str,
    pub kind: Kind,
    /// The default as it is written in a job spec. The parser omits it from the tree.
    pub default: Option<&'static str>,
    /// The documentation. Its first sentence also describes the option's flag, so it contains no YAML.
    pub help: &'static str,
    /// Names that other tools use. They are rejected with a suggestion.
    pub aka: &'static [&'static str],
    /// The flags of `berth cp` that set the option. They exclude each other.
    pub flags: &'static [Flag],
}

/// The type of an option's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Bool,
    /// One of these keywords.
    Choice(&'static [&'static str]),
    /// An integer in an inclusive range.
    Integer {
        min: u64,
        max: u64,
    },
    /// A size such as `10Mi`. The tree has it in bytes.
    Size,
    /// A duration such as `1h`. The tree has it in milliseconds.
    Duration,
    /// A string without variables.
    Text,
    /// A string that may contain variables.
    Template,
    /// Strings without variables.
    List,
    /// Globs, which may contain variables.
    Patterns,
    /// Templates by column.
    Map,
    /// Joins, as a list of maps with `from`, `by` and `take`.
    Lookups,
}

/// A flag of `berth cp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flag {
    /// The name without its leading dashes.
    pub long: &'static str,
    pub argument: Argument,
    /// A description to show instead of the option's.
    pub help: Option<&'static str>,
}

/// What follows a flag on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Argument {
    /// Nothing follows, and the flag stands for this value.
    Implied(&'static str),
    Required {
        placeholder: &'static str,
    },
    Optional {
        placeholder: &'static str,
        default: &'static str,
    },
    CommaSeparated {
        placeholder: &'static str,
    },
}

/// Iterates over all options, in the order in which a job spec compiles them.
pub fn all() -> impl Iterator<Item = &'static Definition> + Clone {
    GENERAL.iter().chain(GROUPS.iter().flat_map(|group| group.options))
}

/// Returns the option with a path such as `rows.mode`.
pub fn at_path(path: &str) -> Option<&'static Definition> {
    all().find(|option| option.path() == path)
}

/// Pairs each option in a tree with its definition. Fails if a key is unknown or occurs twice.
pub fn resolve<S>(tree: &Tree<S>) -> Result<Vec<(&'static Definition, &Value<S>)>, Error> {
    if let Some(key) = tree.duplicate_key() {
        return Err(Error::new(key, format!("`{key}` is set twice")));
    }

    let unknown = |path: &str| Error::new(path, format!("this release has no transfer option `{path}`"));
    let mut resolved = Vec::new();
    for (key, value) in tree.iter() {
        if let Some(option) = GENERAL.iter().find(|option| option.name == key) {
            resolved.push((option, value));
            continue;
        }

        let group = GROUPS.iter().find(|group| group.name == key).ok_or_else(|| unknown(key))?;
        let members = value.as_map().ok_or_else(|| Error::new(key, format!("`{key}` must be a map")))?;
        for (name, value) in members.iter() {
            let option = group.options.iter().find(|option| option.name == name);
            resolved.push((option.ok_or_else(|| unknown(&format!("{key}.{name}")))?, value));
        }
    }
    Ok(resolved)
}

/// Builds a tree from the arguments of flags. Each adds one item to a list, or one `COLUMN=VALUE` entry to a map.
/// Sizes are in bytes, and durations in milliseconds.
pub fn tree_from_arguments<'a>(
    arguments: impl IntoIterator<Item = (&'static Definition, &'a str)>,
) -> Result<Tree, Error> {
    let mut tree = Tree::default();
    let mut columns = BTreeSet::new();
    for (option, text) in arguments {
        let entry = text.split_once('=');
        // `--extract html` and `--extract body=html` are one flag for two options.
        let option = option.namesake_for(entry.is_some()).unwrap_or(option);
        if let (Kind::Map, Some((column, _))) = (option.kind, entry)
            && !columns.insert((option.name, column))
        {
            let path = option.path();
            return Err(Error::new(&path, format!("`{path}` names the column `{column}` twice")));
        }

        let value = option.parse_argument(text)?;
        match option.group() {
            Some(group) => tree.merge(group.name, Value::entry(option.name, value)),
            None => tree.merge(option.name, value),
        }
    }
    Ok(tree)
}

impl Definition {
    /// Returns the option of the same name in another group, if only that one takes a value of this form.
    pub fn namesake_for(&self, is_map: bool) -> Option<&'static Definition> {
        let fits = |option: &Definition| (option.kind == Kind::Map) == is_map;
        all().find(|other| other.name == self.name && fits(other) && !fits(self))
    }

    fn parse_argument(&self, text: &str) -> Result<Value, Error> {
        let string = |text: &str| Value::Text(text.to_owned());
        let (value, expected) = match self.kind {
            Kind::Choice(_) | Kind::Text | Kind::Template => return Ok(string(text)),
            Kind::List | Kind::Patterns => return Ok(Value::List(vec![string(text)])),
            Kind::Bool => (text.parse().ok().map(Value::Bool), "true or false"),
            Kind::Integer { .. } | Kind::Size | Kind::Duration => {
                (text.parse().ok().map(Value::Number), "a whole number")
            }
            Kind::Map => {
                let entry = text.split_once('=').map(|(column, value)| Value::entry(column, string(value)));
                (entry, "COLUMN=VALUE")
            }
            Kind::Lookups => (None, "a job spec to set it"),
        };
        value.ok_or_else(|| self.invalid(&string(text), expected))
    }

    /// Returns the error for a value that the option does not accept.
    pub(crate) fn invalid(&self, value: &Value, expected: &str) -> Error {
        let path = self.path();
        let shown = serde_json::to_string(value).unwrap_or_default();
        Error::new(&path, format!("invalid `{path}` value {shown}; use {expected}"))
    }

    /// Returns the option's group, or `None` for a general option.
    pub fn group(&self) -> Option<&'static Group> {
        GROUPS.iter().find(|group| group.options.contains(self))
    }

    /// Returns the option's path within `transfer`, such as `rows.mode`.
    pub fn path(&self) -> String {
        match self.group() {
            Some(group) => format!("{}.{}", group.name, self.name),
            None => self.name.to_owned(),
        }
    }

    /// Returns the first sentence of the help, without its period.
    pub fn summary(&self) -> &'static str {
        self.help.split_once(". ").map_or(self.help, |(first, _)| first).trim_end_matches('.')
    }

    const fn new(name: &'static str, kind: Kind) -> Definition {
        let default = if matches!(kind, Kind::Bool) { Some("false") } else { None };
        Definition { name, kind, default, help: "", aka: &[], flags: &[] }
    }

    const fn default(self, default: &'static str) -> Definition {
        Definition { default: Some(default), ..self }
    }

    /// Makes both values of a Boolean differ from leaving it out.
    const fn without_default(mut self) -> Definition {
        self.default = None;
        self
    }

    const fn help(self, help: &'static str) -> Definition {
        Definition { help, ..self }
    }

    const fn aka(self, aka: &'static [&'static str]) -> Definition {
        Definition { aka, ..self }
    }

    const fn flags(self, flags: &'static [Flag]) -> Definition {
        Definition { flags, ..self }
    }
}

impl Flag {
    const fn new(long: &'static str, argument: Argument) -> Flag {
        Flag { long, argument, help: None }
    }

    /// Creates a flag that sets its option to `true`.
    const fn switch(long: &'static str) -> Flag {
        Flag::keyword(long, "true")
    }

    /// Creates a flag that sets its option to `keyword`.
    const fn keyword(long: &'static str, keyword: &'static str) -> Flag {
        Flag::new(long, Argument::Implied(keyword))
    }

    /// Creates a flag that is followed by its option's value.
    const fn value(long: &'static str, placeholder: &'static str) -> Flag {
        Flag::new(long, Argument::Required { placeholder })
    }

    const fn help(self, help: &'static str) -> Flag {
        Flag { help: Some(help), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::{Extract, Options};

    fn parse(option: &'static Definition, arguments: &[&str]) -> Result<Options, Error> {
        Options::from_tree(&tree_from_arguments(arguments.iter().map(|text| (option, *text)))?)
    }

    /// Returns valid arguments for an option.
    fn examples(option: &Definition) -> Vec<String> {
        let values = match (option.kind, option.name) {
            (Kind::Integer { max, .. }, _) => return vec![max.to_string()],
            (Kind::Lookups, _) => return Vec::new(),
            (Kind::Choice(keywords), _) => keywords,
            (Kind::Bool, _) => &["true", "false"],
            (Kind::Map, "extract") => &["a=html"],
            (Kind::Map, _) => &["a=round"],
            (_, "encoding") => &["latin1"],
            _ => &["1"],
        };
        values.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn every_value_but_the_default_changes_the_options() {
        for option in all() {
            assert!(option.help.ends_with('.'), "{}", option.path());
            for value in examples(option) {
                let options = parse(option, &[value.as_str()]).unwrap();
                let is_default = option.default == Some(value.as_str());
                assert_eq!(options == Options::default(), is_default, "{}: {value}", option.path());
            }
        }
    }

    #[test]
    fn key_in_place_of_its_name_is_refused_without_being_quoted() {
        let key = "5f".repeat(32);
        let error = parse(at_path("backup.encryption_key").unwrap(), &[key.as_str()]).unwrap_err();
        assert!(error.message.contains("looks like a key") && !error.message.contains("5f5f"), "{error:?}");
    }

    #[test]
    fn extract_applies_to_files_or_to_columns() {
        let extract = at_path("rows.extract").unwrap();
        let columns = parse(extract, &["body=html"]).unwrap();
        assert_eq!(columns.transforms.extract, [("body".to_owned(), Extract::Html)]);
        assert_eq!(columns.extract, None);
        assert!(parse(extract, &["html"]).unwrap().transforms.is_empty());
        assert!(parse(extract, &["body=pdf"]).is_err());
        assert!(parse(extract, &["body=html"; 2]).is_err());
    }
}
