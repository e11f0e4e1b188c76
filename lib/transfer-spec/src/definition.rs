//! The definitions of the options that users can set (ADR 146).
//!
//! The parser, JSON Schema, reference and writer of job specs, and the flags of `berth cp`, are derived from one
//! table. Both a job spec and a command line compile to *settings*: a flat list of names and values, which
//! [`Options::set`](crate::options::Options::set) interprets.

mod table;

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
    /// The name of the settings that the option compiles to.
    pub setting: &'static str,
    pub kind: Kind,
    /// The default as it is written in a job spec, where it compiles to no setting.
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
    /// A size such as `10Mi`. The setting is in bytes.
    Size,
    /// A duration such as `1h`. The setting is in milliseconds.
    Duration,
    /// A string without variables.
    Text,
    /// A string that may contain variables.
    Template,
    /// Strings without variables, with one setting each.
    List,
    /// Templates by column, with one `COLUMN=VALUE` setting each.
    Map,
    /// Joins. Each has a setting with its location, followed by one [`LOOKUP_BY`] and any number of [`LOOKUP_TAKE`].
    Lookups,
}

/// The setting that names the key column of the preceding lookup.
pub const LOOKUP_BY: &str = "by";
/// The setting that names a column which the preceding lookup adds.
pub const LOOKUP_TAKE: &str = "take";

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

/// Returns the option that a setting belongs to, or `None` if only Berth itself uses the setting.
pub fn of_setting(name: &str, value: &str) -> Option<&'static Definition> {
    if [LOOKUP_BY, LOOKUP_TAKE].contains(&name) {
        return all().find(|option| option.kind == Kind::Lookups);
    }
    // A map can share its setting with another option, as in `extract body=html` and `extract html`.
    let mut candidates = all().filter(|option| option.setting == name);
    let same_form = candidates.clone().find(|option| (option.kind == Kind::Map) == value.contains('='));
    same_form.or_else(|| candidates.next())
}

impl Definition {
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
        Definition { name, setting: name, kind, default, help: "", aka: &[], flags: &[] }
    }

    const fn setting(self, setting: &'static str) -> Definition {
        Definition { setting, ..self }
    }

    const fn default(self, default: &'static str) -> Definition {
        Definition { default: Some(default), ..self }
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

    /// Returns valid settings for an option.
    fn examples(option: &Definition) -> Vec<String> {
        let values = match (option.kind, option.name) {
            (Kind::Integer { max, .. }, _) => return vec![max.to_string()],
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
                assert_eq!(of_setting(option.setting, &value), Some(option));
                let mut options = Options::parse([(option.setting, value.as_str())]).unwrap();
                // The dialect records that a header was requested, although that is the default.
                options.csv.header.take_if(|header| *header);
                let is_default = option.default == Some(value.as_str());
                assert_eq!(options == Options::default(), is_default, "{}: {value}", option.path());
            }
        }
    }

    #[test]
    fn extract_applies_to_files_or_to_columns() {
        let columns = Options::parse([("extract", "body=html")]).unwrap();
        assert_eq!(columns.transforms.extract, [("body".to_owned(), Extract::Html)]);
        assert_eq!(columns.extract, None);
        assert!(Options::parse([("extract", "html")]).unwrap().transforms.is_empty());
        assert!(Options::parse([("extract", "body=pdf")]).is_err());
        assert!(Options::parse([("extract", "body=html"); 2]).is_err());
    }
}
