//! Generates the command reference from the `--help` texts.

use clap::{Arg, Command, CommandFactory as _};

use super::markdown_line;
use crate::commands::cli::Cli;
use crate::commands::cli::help;

pub(super) fn page() -> String {
    let mut berth = help::add_examples(Cli::command()).disable_help_subcommand(true).disable_help_flag(true);
    berth.build();
    format!(
        "# Command-line reference\n\nThis page is generated from `--help`. All commands accept \
         these options:\n{}{}{}",
        table(berth.get_arguments().filter(|argument| argument.is_global_set())),
        after_help(&berth),
        sections(&berth, "##"),
    )
}

fn sections(parent: &Command, level: &str) -> String {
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
        text += &table(command.get_arguments().filter(|argument| !argument.is_global_set()));
        text += &after_help(command);
        text += &sections(command, "###");
    }
    text
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.filter(|argument| !argument.is_hide_set()).map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn row(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let mut description: Vec<_> = help.iter().map(|help| sentence(&help.to_string())).collect();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let names: Vec<_> = values.iter().map(|value| value.get_name()).collect();
        description.extend((!names.is_empty()).then(|| format!("One of `{}`.", names.join("`, `"))));
        description.extend(
            argument
                .get_default_values()
                .iter()
                .filter(|value| !value.is_empty())
                .map(|value| format!("Default: `{}`.", value.display())),
        );
    }
    description.extend(argument.get_env().map(|name| format!("Environment: `{}`.", name.display())));
    if description.is_empty() && argument.is_positional() {
        return String::new();
    }
    let short = argument.get_long().and(argument.get_short()).map(|short| format!("`-{short}`, "));
    format!(
        "| {}{} | {} |\n",
        short.unwrap_or_default(),
        markdown_line(&format!("`{argument}`")),
        description.join(" ")
    )
}

fn after_help(command: &Command) -> String {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let paragraphs = text.split_terminator("\n\n").map(|paragraph| {
        if paragraph.contains("\n  ") {
            format!("\n```text\n{paragraph}\n```\n")
        } else {
            format!("\n{}\n", markdown_line(paragraph))
        }
    });
    paragraphs.collect()
}

fn sentence(text: &str) -> String {
    let paragraphs =
        text.split("\n\n").map(|paragraph| format!("{}.", markdown_line(paragraph).trim_end_matches('.')));
    paragraphs.collect::<Vec<_>>().join(" ")
}
