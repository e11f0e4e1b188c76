//! Finds the values that a script passes on as code: to `eval`, to bash's arithmetic, or to another interpreter.

use super::parser::{Command, Word};
use crate::command::{NOT_A_HOST, usage};
use crate::draft::{Draft, HOLE, HOLE_BYTE, is_integer};
use crate::{Language, Syntax, code};

/// In `[[ ... ]]`, bash evaluates the operands of these as arithmetic, which can run commands.
const INTEGER_TESTS: [&str; 7] = ["-eq", "-ne", "-lt", "-le", "-gt", "-ge", "-v"];
/// These take the names of variables, in which bash evaluates a subscript.
const TAKE_NAMES: [&str; 9] =
    ["declare", "export", "local", "mapfile", "read", "readarray", "readonly", "typeset", "unset"];

pub(super) fn check(draft: &mut Draft<'_>, commands: &[Command]) {
    // For each command, the syntax in which a later one of its pipeline reads its output.
    let mut readers: Vec<Option<Syntax>> = vec![None; commands.len()];

    for (position, command) in commands.iter().enumerate().rev() {
        let mut words = Vec::from_iter(command.words.iter().map(text_of));
        if let Some(Word { text, holes, .. }) = command.words.first()
            && *text == [HOLE_BYTE]
        {
            words[0] = draft.holes[holes[0]].text().to_owned();
        }

        let usage = usage::analyze(&words, 0);
        for (word, syntax) in command.words.iter().zip(&usage.words) {
            check_word(draft, word, *syntax);
        }
        check_builtin(draft, command, &words);

        if let Some(host) = usage.host.and_then(|host| command.words.get(host))
            && host.text.starts_with(&[HOLE_BYTE])
        {
            let hole = &mut draft.holes[host.holes[0]];
            hole.require(!hole.text().starts_with('-'), NOT_A_HOST);
        }

        // What `echo` and `cat` are given ends up in a script that they write, or in the interpreter that they feed.
        let written =
            command.outputs.iter().find_map(|file| Syntax::of_name(text_of(file).rsplit('/').next()?));
        let reader = readers[position].or(written.filter(|syntax| as_code(*syntax).is_some()));
        if let Some(syntax) = reader
            && matches!(words.first().map(String::as_str), Some("echo" | "printf"))
        {
            command.words.iter().for_each(|word| check_word(draft, word, syntax));
        }

        let input = usage.input.or(reader);
        if let Some(syntax) = input {
            command.inputs.iter().for_each(|word| check_word(draft, word, syntax));
        }
        if let Some(before) = command.piped_from {
            readers[before] = input;
        }
    }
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
        Syntax::Sql(_) => Some((Language::Other, "the database")),
        _ => None,
    }
}

fn check_word(draft: &mut Draft<'_>, word: &Word, syntax: Syntax) {
    let Some((language, runner)) = as_code(syntax) else { return };

    // A hole inside an expansion is not in the word's text, and nothing is known about the quotes around it.
    let all = draft.holes_in(&word.span);
    let holes = all.clone().zip(&mut draft.holes[all]);
    let (own, expanded): (Vec<_>, Vec<_>) =
        holes.partition(|(position, _)| word.holes.binary_search(position).is_ok());

    code::check_holes(&text_of(word), own.into_iter().map(|(_, hole)| hole), language, runner);
    let bare = format!("x{}", String::from(HOLE).repeat(expanded.len()));
    code::check_holes(&bare, expanded.into_iter().map(|(_, hole)| hole), Language::Shell, runner);
}

fn check_builtin(draft: &mut Draft<'_>, command: &Command, words: &[String]) {
    let start = words.iter().take_while(|word| matches!(word.as_str(), "command" | "builtin")).count();
    let program = words.get(start).map_or("", String::as_str);
    let declares_integer =
        TAKE_NAMES.contains(&program) && words.iter().any(|word| word.starts_with('-') && word.contains('i'));

    for (position, word) in command.words.iter().enumerate() {
        let before = position.checked_sub(1).map_or("", |before| words[before].as_str());
        let after = words.get(position + 1).map_or("", String::as_str);
        let is_argument = position > start;

        match program {
            "eval" if is_argument => check_word(draft, word, Syntax::Words { runner: "`eval`" }),
            "trap" if is_argument => check_word(draft, word, Syntax::Words { runner: "`trap`" }),
            "alias" if is_argument => check_word(draft, word, Syntax::Words { runner: "`alias`" }),
            _ => {}
        }

        let is_tested =
            command.is_test && (INTEGER_TESTS.contains(&before) || INTEGER_TESTS.contains(&after));
        let is_arithmetic = is_tested || (is_argument && (program == "let" || declares_integer));
        let is_name = (is_argument && TAKE_NAMES.contains(&program))
            || before == "-v" && matches!(program, "printf" | "test" | "[");
        let name_holes = words[position].split('=').next().unwrap_or_default().matches(HOLE).count();

        for (count, hole) in word.holes.iter().enumerate() {
            let hole = &mut draft.holes[*hole];
            if is_arithmetic && before != "-v" {
                hole.require(is_integer(hole.text()), "is not an integer, which shell arithmetic needs");
            } else if (is_name || is_arithmetic) && count < name_holes {
                let name = hole.text().split('=').next().unwrap_or_default();
                hole.require(!name.contains('['), "is the name of a variable, but contains `[`");
            }
        }
    }
}
