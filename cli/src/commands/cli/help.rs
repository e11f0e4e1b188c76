//! Adds examples to `--help` and generates man pages. The examples live in one file so that a test can parse
//! them all.

use std::fs;
use std::path::Path;

use clap::{Command, CommandFactory as _};

use crate::commands::cli::Cli;
use crate::failure::Failure;
use crate::failure::exit::Exit;

const EXAMPLES: &str = include_str!("examples.txt");

/// Adds each subcommand's examples ahead of its existing `after_help` text.
pub(crate) fn add_examples(command: Command) -> Command {
    add_examples_recursively(command, "berth")
}

fn add_examples_recursively(command: Command, path: &str) -> Command {
    command.mut_subcommands(|sub| {
        let path = format!("{path} {}", sub.get_name());
        let sub = add_examples_recursively(sub, &path);
        let own: Vec<&str> = EXAMPLES.lines().filter(|line| is_example_of(line, &path)).collect();
        if own.is_empty() || sub.is_subcommand_required_set() {
            return sub;
        }
        let rest = sub.get_after_help().map(|rest| format!("\n\n{rest}")).unwrap_or_default();
        sub.after_help(format!("Examples:\n  {}{rest}", own.join("\n  ")))
    })
}

fn is_example_of(line: &str, path: &str) -> bool {
    line.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Writes one man page per subcommand, such as `berth-job-run.1`.
pub(crate) fn write_man_pages(dir: &Path) -> Result<Exit, Failure> {
    fs::create_dir_all(dir)?;
    clap_mangen::generate_to(add_examples(Cli::command()), dir)?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::commands::cli::{Cli, split_args};

    /// Returns the leaf subcommands that have no example.
    fn missing_examples(command: &Command, path: &str) -> Vec<String> {
        if !command.has_subcommands() {
            let has_example = EXAMPLES.lines().any(|line| is_example_of(line, path));
            return if has_example { Vec::new() } else { vec![path.to_owned()] };
        }
        let subs = command.get_subcommands().filter(|sub| !sub.is_hide_set());
        subs.flat_map(|sub| missing_examples(sub, &format!("{path} {}", sub.get_name()))).collect()
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        assert_eq!(missing_examples(&Cli::command(), "berth"), Vec::<String>::new());
        let invalid = EXAMPLES.lines().filter_map(|example| {
            let command = example.split(['#', '>']).next().unwrap_or_default();
            Cli::try_parse_from(split_args(command)).err().map(|error| format!("{example}: {error}"))
        });
        assert_eq!(invalid.collect::<String>(), "");
    }

    #[test]
    fn examples_precede_other_after_help_text() {
        let mut command = add_examples(Cli::command());
        let cp =
            command.find_subcommand_mut("cp").expect("`cp` is a subcommand").render_long_help().to_string();
        let examples = cp.find("Examples:").unwrap();
        let rest = cp.find("To resume an interrupted").unwrap();
        assert!(examples < rest && cp.matches("Examples:").count() == 1, "{cp}");
    }
}
