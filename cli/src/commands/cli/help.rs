//! Adds headings and examples to `--help`, and generates man pages. The examples live in one file so that a test
//! can parse them all.

use std::fs;
use std::path::Path;

use clap::{Command, CommandFactory as _};

use crate::commands::cli::Cli;
use crate::failure::Failure;
use crate::failure::exit::Exit;

const EXAMPLES: &str = include_str!("examples.txt");

/// The headings of `berth --help`, and the commands under each.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Everyday commands", &["job", "run", "logs", "why", "service", "ui", "dev"]),
    ("Write jobs", &["explain", "schema", "import", "variable", "secret", "progress"]),
    ("Schedule and coordinate", &["schedule", "calendar", "event", "batch", "semaphore"]),
    ("Monitor and debug", &["queue", "top", "search", "exec", "notify", "channel"]),
    ("Move and track data", &["cp", "transfer", "connection", "volume", "lineage", "repair"]),
    ("Access and tenants", &["login", "whoami", "context", "tenant", "token", "audit", "ca"]),
    ("Operate a cluster", &["node", "pool", "operator", "server", "agent", "config"]),
];

/// Lists the top-level commands under headings. Clap has only one heading for subcommands, so a template puts this
/// list in the place of its own.
pub(crate) fn group_commands(berth: Command) -> Command {
    let header = *berth.get_styles().get_header();
    let literal = *berth.get_styles().get_literal();
    let width = berth.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();

    let sections = GROUPS.map(|(heading, names)| {
        let mut lines = vec![format!("{header}{heading}:{header:#}")];
        let commands = names.iter().filter_map(|name| berth.find_subcommand(name));
        for command in commands.filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            lines.push(format!("  {literal}{name:width$}{literal:#}  {about}"));
        }
        lines.join("\n")
    });

    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}\
         {header}Global options:{header:#}\n{{options}}{{after-help}}"
    );
    berth.before_help(sections.join("\n\n")).help_template(template)
}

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
    fn help_lists_each_visible_command_once_with_everyday_ones_first() {
        let help = group_commands(Cli::command()).term_width(0).render_help().to_string();
        assert!(help.contains("<COMMAND>\n\nEveryday commands:\n  job "), "{help}");
        assert!(help.contains("--server") && help.contains("Exit codes"), "{help}");

        let berth = Cli::command();
        for command in berth.get_subcommands() {
            let name = command.get_name();
            let rows = help.matches(&format!("\n  {name}  ")).count();
            assert_eq!(rows, usize::from(!command.is_hide_set()), "`{name}` in GROUPS: {help}");
        }
    }

    /// Other words for the terms of `docs/concepts/jobs.md`, each with the term to use instead.
    const RETIRED_WORDS: [(&str, &str); 5] = [
        ("step", "task"),
        ("item", "index"),
        ("indices", "indexes"),
        ("machine", "host"),
        ("canceled", "cancelled"),
    ];

    /// Describes each use of a retired word in the help of a command and its subcommands.
    fn find_retired_words(command: &mut Command, path: &str) -> Vec<String> {
        let help = command.render_long_help().to_string().to_lowercase();
        let mut found = Vec::new();
        for (retired, term) in RETIRED_WORDS {
            let mut words = help.split(|character: char| !character.is_alphabetic());
            if words.any(|word| word == retired || word.strip_suffix('s') == Some(retired)) {
                found.push(format!("{path}: replace `{retired}` with `{term}`"));
            }
        }

        for sub in command.get_subcommands_mut() {
            let path = format!("{path} {}", sub.get_name());
            found.extend(find_retired_words(sub, &path));
        }
        found
    }

    #[test]
    fn help_has_no_retired_words() {
        assert_eq!(find_retired_words(&mut add_examples(Cli::command()), "berth"), Vec::<String>::new());

        let show = Command::new("show").after_help("STEPS run in lockstep, and are itemized.");
        let mut outdated = Command::new("berth").subcommand(show);
        assert_eq!(find_retired_words(&mut outdated, "berth"), ["berth show: replace `step` with `task`"]);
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
