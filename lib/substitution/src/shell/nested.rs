//! Finds the values that a script passes on as code: to `eval`, to bash's arithmetic, or to another interpreter.

use std::collections::HashSet;

use super::NOT_AN_INTEGER;
use super::parser::{Command, PIPE_NAME, Script, Word};
use crate::command::{NOT_AN_OPERAND, usage};
use crate::draft::{Draft, HOLE, HOLE_BYTE, is_integer};
use crate::{Language, Syntax, code};

/// In `[[ ... ]]`, bash evaluates the operands of these as arithmetic, which can run commands.
const INTEGER_TESTS: [&str; 7] = ["-eq", "-ne", "-lt", "-le", "-gt", "-ge", "-v"];
/// These and [`TAKE_NAMES`] take the names of variables, in which bash evaluates a subscript.
const DECLARATIONS: [&str; 5] = ["declare", "export", "local", "readonly", "typeset"];
const TAKE_NAMES: [&str; 4] = ["mapfile", "read", "readarray", "unset"];

/// A shell variable that the script expands into code.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Pasted {
    name: String,
    /// The quote of the code's string in which it stands.
    quote: Option<char>,
    language: Language,
    runner: &'static str,
}

pub(super) fn check(draft: &mut Draft<'_>, script: &Script) {
    let mut pasted = Vec::new();
    check_commands(draft, &mut pasted, &script.commands);

    // What is assigned to such a variable is code too, and so are the variables in that.
    let mut seen = HashSet::new();
    while let Some(variable) = pasted.pop() {
        if seen.insert(variable.clone()) {
            for word in script.assignments.get(&variable.name).into_iter().flatten() {
                check_assignment(draft, &mut pasted, word, &variable);
            }
        }
    }

    // In arithmetic, bash evaluates the text of a variable, and runs the commands in its subscripts.
    for word in script.operands.iter().filter_map(|name| script.assignments.get(name)).flatten() {
        for hole in &word.holes {
            let hole = &mut draft.holes[*hole];
            hole.require(!hole.text().contains('['), NOT_AN_INTEGER);
        }
    }
}

fn check_assignment(draft: &mut Draft<'_>, pasted: &mut Vec<Pasted>, word: &Word, variable: &Pasted) {
    let Pasted { quote, language, runner, .. } = *variable;
    let opening = String::from_iter(quote);
    pasted.extend(variables_in(&opening, word, language, runner));

    // Of all commands whose output is assigned, only this one is known to print its values as they are.
    let source = &draft.text[word.span.clone()];
    let printed = source.split_once("$(cat <<").or_else(|| source.split_once("$(cat<<"));
    if let Some((_, document)) = printed.filter(|(before, _)| !before.contains(HOLE)) {
        let (code, holes) = (opening + document, draft.holes_in(&word.span));
        return code::check_holes(&code, draft.holes[holes].iter_mut(), language, runner);
    }

    let all = draft.holes_in(&word.span);
    let holes = all.clone().zip(&mut draft.holes[all]);
    let own = holes.filter(|(position, _)| word.holes.binary_search(position).is_ok()).map(|(_, hole)| hole);
    code::check_holes(&(opening + &text_of(word)), own, language, runner);
}

/// Returns the shell variables in a word that is code, and continues the code `opening`.
fn variables_in(opening: &str, word: &Word, language: Language, runner: &'static str) -> Vec<Pasted> {
    // The variables take the place of the values as holes.
    let mut code = opening.as_bytes().to_vec();
    let mut copied = 0;
    for (at, _) in &word.variables {
        code.extend(word.text[copied..*at].iter().filter(|byte| **byte != HOLE_BYTE));
        code.push(HOLE_BYTE);
        copied = *at;
    }

    let code = String::from_utf8_lossy(&code);
    let quoted = word.variables.iter().zip(code::quotes(&code));
    quoted.map(|((_, name), quote)| Pasted { name: name.clone(), quote, language, runner }).collect()
}

fn check_commands(draft: &mut Draft<'_>, pasted: &mut Vec<Pasted>, commands: &[Command]) {
    // For each command, the syntax in which a later one of its pipeline reads its output.
    let mut readers: Vec<Option<Syntax>> = vec![None; commands.len()];
    // The compound commands around the current one whose output is code, each with the position of its first command.
    let mut groups: Vec<(usize, Syntax)> = Vec::new();

    for (position, command) in commands.iter().enumerate().rev() {
        let words = words_of(draft, command);
        let usage = usage::analyze(&words, 0);
        for (word, syntax) in command.words.iter().zip(&usage.words) {
            check_word(draft, pasted, word, *syntax);
        }
        for (script, syntax) in usage.scripts.iter().filter(|(script, _)| words[*script] == PIPE_NAME) {
            check_word(draft, pasted, &command.words[*script], *syntax);
        }
        check_builtin(draft, pasted, command, &words);

        let operands = usage.operands.iter().filter_map(|operand| command.words.get(*operand));
        for operand in operands.filter(|word| word.text.starts_with(&[HOLE_BYTE])) {
            let hole = &mut draft.holes[operand.holes[0]];
            hole.require(!hole.text().starts_with('-'), NOT_AN_OPERAND);
        }

        // What `echo` and `cat` are given ends up in a script that they write, or in the interpreter that they feed.
        while groups.pop_if(|(start, _)| *start > position).is_some() {}
        let of_group = groups.last().filter(|_| command.outputs.is_empty()).map(|(_, syntax)| *syntax);
        let reader = readers[position].or_else(|| written_code(command, &words)).or(of_group);
        groups.extend(command.group_start.zip(reader));

        if let Some(syntax) = reader
            && matches!(words.first().map(String::as_str), Some("echo" | "printf"))
        {
            command.words.iter().for_each(|word| check_word(draft, pasted, word, syntax));
        }

        let input = usage.input.or(reader);
        if let Some(syntax) = input {
            command.inputs.iter().for_each(|word| check_word(draft, pasted, word, syntax));
        }
        if let Some(before) = command.piped_from {
            readers[before] = input;
        }
    }
}

/// Returns a command's words, with as much as is known about its program.
fn words_of(draft: &Draft<'_>, command: &Command) -> Vec<String> {
    let mut words = Vec::from_iter(command.words.iter().map(text_of));
    let Some(first) = command.words.first() else { return words };

    let is_shell = draft.text[first.span.clone()].trim_start_matches('"').starts_with("${SHELL");
    if first.text == [HOLE_BYTE] {
        words[0] = draft.holes[first.holes[0]].text().to_owned();
    } else if is_shell || matches!(words[0].as_str(), "." | "source") {
        words[0] = "sh".to_owned();
    }
    words
}

/// Returns the syntax of the script that a command writes, if it writes one.
fn written_code(command: &Command, words: &[String]) -> Option<Syntax> {
    let copies = words.iter().skip_while(|word| *word != "tee").cloned();
    let mut files = command.outputs.iter().map(text_of).chain(copies);
    files.find_map(|file| {
        Syntax::of_name(file.rsplit('/').next()?).filter(|syntax| as_code(*syntax).is_some())
    })
}

fn text_of(word: &Word) -> String {
    String::from_utf8_lossy(&word.text).into_owned()
}

/// Returns the language of a syntax that is code, and what runs it. Within a script, no such code can be escaped.
fn as_code(syntax: Syntax) -> Option<(Language, &'static str)> {
    match syntax {
        Syntax::Shell { .. } => Some((Language::Shell, "the nested shell")),
        Syntax::Words { runner } => Some((Language::Shell, runner)),
        Syntax::Code { language, runner } => Some((language, runner)),
        Syntax::Sql(_) => Some((Language::Sql, "the database")),
        _ => None,
    }
}

fn check_word(draft: &mut Draft<'_>, pasted: &mut Vec<Pasted>, word: &Word, syntax: Syntax) {
    let Some((language, runner)) = as_code(syntax) else { return };
    pasted.extend(variables_in("", word, language, runner));

    // A hole inside an expansion is not in the word's text, and nothing is known about the quotes around it.
    let all = draft.holes_in(&word.span);
    let holes = all.clone().zip(&mut draft.holes[all]);
    let (own, expanded): (Vec<_>, Vec<_>) =
        holes.partition(|(position, _)| word.holes.binary_search(position).is_ok());

    code::check_holes(&text_of(word), own.into_iter().map(|(_, hole)| hole), language, runner);
    let bare = format!("x{}", String::from(HOLE).repeat(expanded.len()));
    code::check_holes(&bare, expanded.into_iter().map(|(_, hole)| hole), Language::Shell, runner);
}

fn check_builtin(draft: &mut Draft<'_>, pasted: &mut Vec<Pasted>, command: &Command, words: &[String]) {
    let start = words.iter().take_while(|word| matches!(word.as_str(), "command" | "builtin" | "-p")).count();
    let program = words.get(start).map_or("", String::as_str);
    let declares = DECLARATIONS.contains(&program);
    let has_flag = |flags: &[char]| words.iter().any(|word| word.starts_with('-') && word.contains(flags));
    let declares_integer = declares && has_flag(&['i']);
    // bash parses the text that is assigned to an array or a reference.
    let declares_code = declares && has_flag(&['a', 'A', 'n']);

    for (position, word) in command.words.iter().enumerate() {
        let before = position.checked_sub(1).map_or("", |before| words[before].as_str());
        let after = words.get(position + 1).map_or("", String::as_str);
        let is_argument = position > start;

        match program {
            "eval" if is_argument => check_word(draft, pasted, word, Syntax::Words { runner: "`eval`" }),
            "trap" if is_argument => check_word(draft, pasted, word, Syntax::Words { runner: "`trap`" }),
            "alias" if is_argument => check_word(draft, pasted, word, Syntax::Words { runner: "`alias`" }),
            _ if declares_code => {
                check_word(draft, pasted, word, Syntax::Words { runner: "the declaration" })
            }
            _ => {}
        }

        let is_tested =
            command.is_test && (INTEGER_TESTS.contains(&before) || INTEGER_TESTS.contains(&after));
        let is_arithmetic = is_tested || (is_argument && (program == "let" || declares_integer));
        let is_name = (is_argument && before != "-p" && (declares || TAKE_NAMES.contains(&program)))
            || before == "-v" && matches!(program, "printf" | "test" | "[");
        let name_holes = words[position].split('=').next().unwrap_or_default().matches(HOLE).count();

        for (count, hole) in word.holes.iter().enumerate() {
            let hole = &mut draft.holes[*hole];
            if is_arithmetic && before != "-v" {
                hole.require(is_integer(hole.text()), NOT_AN_INTEGER);
            } else if (is_name || is_arithmetic) && count < name_holes {
                let name = hole.text().split('=').next().unwrap_or_default();
                hole.require(!name.contains('['), "is the name of a variable, but contains `[`");
            }
        }
    }
}
