//! The flags of `berth cp` that set transfer options, derived from the definitions in `berth-transfer-spec`.
//! `berth-transfer` checks how they are combined.

use berth_transfer_spec::definition::{self, Argument, Definition, Flag, Kind};
use berth_transfer_spec::tree::Tree;
use clap::builder::{PossibleValuesParser, TypedValueParser as _, ValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};

use crate::commands::cluster::operator::parse_bytes;

/// The options that the flags set, each with its argument.
#[derive(Debug)]
pub(super) struct Settings(Vec<(&'static Definition, String)>);

impl Settings {
    pub(super) fn to_tree(&self) -> Result<Tree, berth_transfer_spec::Error> {
        definition::tree_from_arguments(self.0.iter().map(|(option, text)| (*option, text.as_str())))
    }
}

impl Args for Settings {
    fn augment_args(command: Command) -> Command {
        command.args(all_flags().map(|(option, flag)| build_arg(option, flag)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Settings::augment_args(command)
    }
}

impl FromArgMatches for Settings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Settings, clap::Error> {
        let mut settings = Settings(Vec::new());
        settings.update_from_arg_matches(matches)?;
        Ok(settings)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for (option, flag) in all_flags() {
            if let Argument::Implied(value) = flag.argument {
                if matches.get_flag(flag.long) {
                    self.0.push((option, value.to_owned()));
                }
            } else if let Some(values) = matches.get_many::<String>(flag.long) {
                self.0.extend(values.map(|value| (option, value.clone())));
            }
        }
        Ok(())
    }
}

fn all_flags() -> impl Iterator<Item = (&'static Definition, &'static Flag)> {
    definition::all().flat_map(|option| option.flags.iter().map(move |flag| (option, flag)))
}

fn build_arg(option: &Definition, flag: &Flag) -> Arg {
    let help = flag.help.unwrap_or_else(|| option.summary());
    let alternatives = option.flags.iter().map(|other| other.long).filter(|long| *long != flag.long);
    let arg = Arg::new(flag.long)
        .long(flag.long)
        .help(help)
        .help_heading(option.group().map(|group| group.heading))
        .conflicts_with_all(alternatives);

    let arg = match flag.argument {
        Argument::Implied(_) => return arg.action(ArgAction::SetTrue),
        Argument::Required { placeholder } => arg.value_name(placeholder),
        Argument::Optional { placeholder, default } => {
            arg.value_name(placeholder).num_args(0..=1).require_equals(true).default_missing_value(default)
        }
        Argument::CommaSeparated { placeholder } => arg.value_name(placeholder).value_delimiter(','),
    };

    let arg = arg.action(ArgAction::Set).value_parser(setting_parser(option.kind));
    if matches!(option.kind, Kind::List | Kind::Patterns | Kind::Map) {
        arg.action(ArgAction::Append).help(format!("{help} (repeatable)"))
    } else if let Some(default) = option.default {
        arg.help(format!("{help} [default: {default}]"))
    } else {
        arg
    }
}

/// Returns a parser that checks an argument, and converts sizes to bytes and durations to milliseconds.
fn setting_parser(kind: Kind) -> ValueParser {
    match kind {
        Kind::Bool => PossibleValuesParser::new(["true", "false"]).into(),
        Kind::Choice(keywords) => PossibleValuesParser::new(keywords.iter().copied()).into(),
        Kind::Integer { min, max } => {
            value_parser!(u64).range(min..=max).map(|number| number.to_string()).into()
        }
        Kind::Size => parse_bytes.map(|bytes| bytes.to_string()).into(),
        Kind::Duration => berth_spec::parse_duration.map(|millis| millis.0.to_string()).into(),
        Kind::Text | Kind::Template | Kind::List | Kind::Patterns | Kind::Map | Kind::Lookups => {
            ValueParser::string()
        }
    }
}
