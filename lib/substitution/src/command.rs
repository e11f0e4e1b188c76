//! Values in command lines. An argument passes unchanged, unless a well-known program takes it for code, as `sh -c` and
//! `ssh` do.

mod programs;
pub(crate) mod usage;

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

/// Returns the syntax of the file `name` if a command runs it as a script, also from within an inline script.
pub(crate) fn syntax_by_use(name: &str, command: &[String]) -> Option<Syntax> {
    let is_file = |word: &str| word.rsplit(['/', '=']).next() == Some(name);
    let line = command.join(" ");

    for simple in line.split([';', '&', '|', '\n', '(', ')']) {
        let (simple, input) = simple.split_once('<').unwrap_or((simple, ""));
        let words =
            Vec::from_iter(simple.split([' ', '"', '\'']).filter(|word| !word.is_empty()).map(str::to_owned));
        if !words.iter().any(|word| is_file(word)) && !is_file(input.trim()) {
            continue;
        }

        // What follows a shell's `-c` is a command of its own.
        let start =
            words.iter().position(|word| word.starts_with('-') && word.ends_with('c')).map_or(0, |at| at + 1);
        for words in [&words[..], &words[start..]] {
            let is_reserved = |word: &&String| matches!(word.as_str(), "if" | "then" | "else" | "do" | "{");
            let mut rest = words.iter().skip_while(is_reserved).map(String::as_str);
            if matches!(rest.next(), Some("." | "source")) && rest.next().is_some_and(is_file) {
                return Some(Syntax::Shell { scope: 0 });
            }

            let usage = analyze(words, 0);
            let script = usage.scripts.iter().find(|(position, _)| is_file(&words[*position]));
            if let Some(syntax) =
                script.map(|(_, syntax)| *syntax).or(usage.input.filter(|_| is_file(input.trim())))
            {
                return Some(syntax);
            }
        }
    }
    None
}
