//! Generates the command reference from the `--help` texts.
//!
//! It walks clap's command tree and writes one Markdown section per command. Arguments that many commands
//! describe identically are *shared*: they appear in one table at the top, and each command only lists their
//! names.

use std::collections::BTreeMap;

use clap::{Arg, Command, CommandFactory as _};

use super::markdown_line;
use crate::commands::cli::Cli;
use crate::commands::cli::help;

/// An argument is described only once if at least this many commands describe it in the same way.
const SHARED_USES_MIN: usize = 3;

/// The most frequent description of each shared argument, by its label.
type Shared = BTreeMap<String, String>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    label: String,
    description: String,
}

pub(super) fn page() -> String {
    let mut berth = help::add_examples(Cli::command()).disable_help_subcommand(true).disable_help_flag(true);
    berth.build();

    let shared = find_shared(&berth);
    format!(
        "# Command-line reference\n\nThis page is generated from `--help`. All commands accept \
         these options:\n{}{}\n## Shared arguments\n\nEach command lists which of these it accepts.\n{}{}",
        table(berth.get_arguments().filter(|argument| argument.is_global_set()).filter_map(row)),
        after_help(&berth),
        table(shared.clone().into_iter().map(|(label, description)| Row { label, description })),
        sections(&berth, "##", &shared),
    )
}

fn find_shared(berth: &Command) -> Shared {
    let mut uses: BTreeMap<Row, usize> = BTreeMap::new();
    let mut parents = vec![berth];
    while let Some(parent) = parents.pop() {
        for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
            for row in own_rows(command) {
                *uses.entry(row).or_default() += 1;
            }
            parents.push(command);
        }
    }

    let mut frequent: Vec<_> = uses.into_iter().filter(|(_, count)| *count >= SHARED_USES_MIN).collect();
    // One label can have several descriptions. The map keeps the last one inserted, so put the most frequent
    // last.
    frequent.sort_by_key(|(_, count)| *count);
    frequent.into_iter().map(|(row, _)| (row.label, row.description)).collect()
}

fn own_rows(command: &Command) -> Vec<Row> {
    command.get_arguments().filter(|argument| !argument.is_global_set()).filter_map(row).collect()
}

fn sections(parent: &Command, level: &str, shared: &Shared) -> String {
    let mut text = String::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let about =
            command.get_long_about().or(command.get_about()).expect("every command has a description");
        text +=
            &format!("\n{level} {}\n\n{}\n", command.get_bin_name().unwrap(), sentence(&about.to_string()));

        if !command.has_subcommands() {
            let usage = command.clone().render_usage().to_string();
            text += &format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage: "));
        }

        let (repeated, specific): (Vec<Row>, Vec<Row>) =
            own_rows(command).into_iter().partition(|row| shared.get(&row.label) == Some(&row.description));
        text += &table(specific.into_iter());
        if !repeated.is_empty() {
            // A pipe is escaped only in a table.
            let labels: Vec<_> = repeated.iter().map(|row| row.label.replace("\\|", "|")).collect();
            text += &format!("\n[Shared](#shared-arguments): {}\n", labels.join(", "));
        }

        text += &after_help(command);
        text += &sections(command, "###", shared);
    }
    text
}

fn table(rows: impl Iterator<Item = Row>) -> String {
    let rows: String = rows.map(|row| format!("| {} | {} |\n", row.label, row.description)).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn row(argument: &Arg) -> Option<Row> {
    let help = argument.get_long_help().or(argument.get_help());
    let mut description: Vec<_> = help.iter().map(|help| sentence(&help.to_string())).collect();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let names: Vec<_> = values.iter().map(|value| value.get_name()).collect();
        if !names.is_empty() {
            description.push(format!("One of `{}`.", names.join("`, `")));
        }

        for value in argument.get_default_values().iter().filter(|value| !value.is_empty()) {
            description.push(format!("Default: `{}`.", value.display()));
        }
    }
    if let Some(name) = argument.get_env() {
        description.push(format!("Environment: `{}`.", name.display()));
    }

    if argument.is_hide_set() || (description.is_empty() && argument.is_positional()) {
        return None;
    }

    let short = argument.get_long().and(argument.get_short()).map(|short| format!("`-{short}`, "));
    let label = short.unwrap_or_default() + &markdown_line(&format!("`{argument}`"));
    Some(Row { label, description: description.join(" ") })
}

fn after_help(command: &Command) -> String {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();

    let mut markdown = String::new();
    for paragraph in text.split_terminator("\n\n").filter(|paragraph| !repeats_usage(paragraph)) {
        let is_preformatted = paragraph.contains("\n  ");
        if is_preformatted {
            markdown += &format!("\n```text\n{paragraph}\n```\n");
        } else {
            markdown += &format!("\n{}\n", markdown_line(paragraph));
        }
    }
    markdown
}

/// Returns whether a paragraph is a single example without options or a comment, which adds nothing to the usage line.
fn repeats_usage(paragraph: &str) -> bool {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || " .".contains(character);
    paragraph.strip_prefix("Examples:\n").is_some_and(|example| example.chars().all(is_plain))
}

fn sentence(text: &str) -> String {
    let paragraphs =
        text.split("\n\n").map(|paragraph| format!("{}.", markdown_line(paragraph).trim_end_matches('.')));
    paragraphs.collect::<Vec<_>>().join(" ")
}
