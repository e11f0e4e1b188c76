//! Values in command lines. An argument passes unchanged, unless a well-known program takes it for code, as `sh -c` and
//! `ssh` do.

mod programs;
pub(crate) mod usage;

use std::collections::HashMap;

use self::usage::analyze;
use crate::draft::Draft;
use crate::{Error, Part, Problem, Segment, Shape, Syntax, Value, substitute};

pub(crate) const NOT_AN_OPERAND: &str = "starts with `-`, so `ssh` would take it for an option";

/// Returns the arguments that follow a container's `entrypoint`, or the whole command if there is none. An ordinary
/// argument with a `[*]` variable is repeated for each item.
///
/// # Errors
/// Returns the first value that could change code.
pub fn substitute_all(entrypoint: &[String], arguments: &[Vec<Segment>]) -> Result<Vec<String>, Error> {
    let (syntaxes, operands) = analyze_arguments(entrypoint, arguments);

    let mut words = Vec::new();
    for (position, (segments, syntax)) in arguments.iter().zip(syntaxes).enumerate() {
        let first = words.len();
        match segments.iter().position(is_splat) {
            Some(at) if syntax == Syntax::Verbatim => repeat(segments, at, &mut words)?,
            // The items are the arguments of a remote command, or a script and its arguments.
            Some(at) if segments.len() == 1 || matches!(syntax, Syntax::Words { .. }) => {
                substitute(syntax, segments)?;
                repeat(segments, at, &mut words)?;
            }
            _ => words.push(text_of(substitute(syntax, segments)?)),
        }

        if operands.contains(&position)
            && let Some(Segment::Value(value)) = segments.first()
            && words[first..].iter().any(|word| word.starts_with('-'))
        {
            return Err(Error { variable: value.variable.clone(), problem: Problem::Value(NOT_AN_OPERAND) });
        }
    }
    Ok(words)
}

/// Returns the syntax of each argument after `entrypoint`.
pub fn syntaxes(entrypoint: &[String], arguments: &[Vec<Segment>]) -> Vec<Syntax> {
    analyze_arguments(entrypoint, arguments).0
}

/// Also returns the positions of [`usage::Usage::operands`].
fn analyze_arguments(entrypoint: &[String], arguments: &[Vec<Segment>]) -> (Vec<Syntax>, Vec<usize>) {
    let mut words = entrypoint.to_vec();
    words.extend(arguments.iter().map(|segments| Draft::new(segments).text));
    if let Some([Segment::Value(program)]) = arguments.first().map(Vec::as_slice) {
        words[entrypoint.len()] = program.text();
    }

    let mut usage = analyze(&words, entrypoint.len());
    let operands =
        usage.operands.iter().filter_map(|operand| operand.checked_sub(entrypoint.len())).collect();
    (usage.words.split_off(entrypoint.len()), operands)
}

fn is_splat(segment: &Segment) -> bool {
    matches!(segment, Segment::Value(Value { shape: Shape::Each, .. }))
}

/// Adds an argument for each item of the list at `at`.
fn repeat(segments: &[Segment], at: usize, words: &mut Vec<String>) -> Result<(), Error> {
    let Segment::Value(list) = &segments[at] else { return Ok(()) };
    let prefix = text_of(substitute(Syntax::Verbatim, &segments[..at])?);
    let suffix = text_of(substitute(Syntax::Verbatim, &segments[at + 1..])?);
    words.extend(list.items.iter().map(|item| format!("{prefix}{item}{suffix}")));
    Ok(())
}

/// Joins the parts of an argument, which cannot have secrets.
fn text_of(parts: Vec<Part>) -> String {
    let text = |part| if let Part::Text(text) = part { text } else { String::new() };
    parts.into_iter().map(text).collect()
}

/// Returns the syntax of the scripts that a program runs.
pub(crate) fn script_syntax(program: &str) -> Option<Syntax> {
    programs::find(program).map(|program| program.syntax)
}

pub(crate) fn syntax_by_extension(extension: &str) -> Option<Syntax> {
    programs::ALL.iter().find(|program| program.extension == Some(extension)).map(|program| program.syntax)
}

/// The files that commands run as scripts, by their names without a directory.
#[derive(Debug, Default)]
pub struct Scripts(HashMap<String, Syntax>);

impl Scripts {
    /// Adds the files that a command line or a shell script runs, also from within an inline script.
    pub fn add_commands(&mut self, text: &str) {
        for simple in text.split([';', '&', '|', '\n', '(', ')']) {
            let (simple, input) = simple.split_once('<').unwrap_or((simple, ""));
            let words = simple.split([' ', '\t', '"', '\'']).filter(|word| !word.is_empty());
            let words = Vec::from_iter(words.map(str::to_owned));

            // What follows a shell's `-c` is a command of its own.
            let option = words.iter().position(|word| word.starts_with('-') && word.ends_with('c'));
            self.add_simple_command(&words, input.trim());
            if let Some(option) = option {
                self.add_simple_command(&words[option + 1..], input.trim());
            }
        }
    }

    pub(crate) fn syntax_of(&self, name: &str) -> Option<Syntax> {
        self.0.get(name).copied()
    }

    fn add_simple_command(&mut self, words: &[String], input: &str) {
        if words.is_empty() {
            return;
        }

        let is_reserved = |word: &&String| matches!(word.as_str(), "if" | "then" | "else" | "do" | "{");
        let mut rest = words.iter().skip_while(is_reserved).map(String::as_str);
        if let (Some("." | "source"), Some(path)) = (rest.next(), rest.next()) {
            self.add(path, Syntax::Shell { scope: 0 });
        }

        let usage = analyze(words, 0);
        for (position, syntax) in usage.scripts {
            self.add(&words[position], syntax);
        }
        if let Some(syntax) = usage.input {
            self.add(input, syntax);
        }
    }

    fn add(&mut self, path: &str, syntax: Syntax) {
        let name = path.rsplit(['/', '=']).next().unwrap_or(path);
        self.0.entry(name.to_owned()).or_insert(syntax);
    }
}
