//! Adds the examples to `--help`, and generates man pages from it. The examples are in one file, so that a test can
//! parse them.

use std::fs;
use std::path::Path;

use clap::{Command, CommandFactory as _};

use crate::args::Cli;
use crate::failure::Failure;
use crate::failure::exit::Exit;

const EXAMPLES: &str = include_str!("examples.txt");

/// Adds to each command its examples. What else it says afterwards follows them.
pub(crate) fn add_examples(command: Command) -> Command {
    below(command, "berth")
}

fn below(command: Command, path: &str) -> Command {
    command.mut_subcommands(|sub| {
        let path = format!("{path} {}", sub.get_name());
        let sub = below(sub, &path);
        let own: Vec<&str> = EXAMPLES.lines().filter(|line| begins_with(line, &path)).collect();
        if own.is_empty() || sub.is_subcommand_required_set() {
            return sub;
        }
        let rest = sub.get_after_help().map(|rest| format!("\n\n{rest}")).unwrap_or_default();
        sub.after_help(format!("Examples:\n  {}{rest}", own.join("\n  ")))
    })
}

fn begins_with(line: &str, path: &str) -> bool {
    line.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Writes a page for each command, such as `berth-job-run.1`.
pub(crate) fn write_man_pages(dir: &Path) -> Result<Exit, Failure> {
    fs::create_dir_all(dir)?;
    clap_mangen::generate_to(add_examples(Cli::command()), dir)?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::args::{Cli, words};

    /// Commands without subcommands that lack an example.
    fn without(command: &Command, path: &str) -> Vec<String> {
        if !command.has_subcommands() {
            let has_one = EXAMPLES.lines().any(|line| begins_with(line, path));
            return if has_one { Vec::new() } else { vec![path.to_owned()] };
        }
        let subs = command.get_subcommands().filter(|sub| !sub.is_hide_set());
        subs.flat_map(|sub| without(sub, &format!("{path} {}", sub.get_name()))).collect()
    }

    #[test]
    fn each_command_has_an_example_and_each_example_is_a_command() {
        assert_eq!(without(&Cli::command(), "berth"), Vec::<String>::new());
        let wrong = EXAMPLES.lines().filter_map(|example| {
            let command = example.split(['#', '>']).next().unwrap_or_default();
            Cli::try_parse_from(words(command)).err().map(|error| format!("{example}: {error}"))
        });
        assert_eq!(wrong.collect::<String>(), "");
    }

    #[test]
    fn the_examples_stand_before_what_else_is_said() {
        let mut command = add_examples(Cli::command());
        let cp = command.find_subcommand_mut("cp").expect("there is one").render_long_help().to_string();
        let (examples, rest) = (cp.find("Examples:").unwrap(), cp.find("A copy that was cut off").unwrap());
        assert!(examples < rest && cp.matches("Examples:").count() == 1, "{cp}");
    }
}
