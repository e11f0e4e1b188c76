//! Values in code for which Berth cannot escape, such as a Python program or the command of `ssh`. Only values without
//! any character that could have a meaning there are accepted.

use crate::draft::{Draft, HOLE, Hole, has_only, is_integer};
use crate::{Origin, Problem};

/// What has no meaning within a word of a shell, or within a string of most other languages.
const PUNCTUATION: &str = "_-./:+=@,%";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Language {
    /// Commands that consist of words, as for a nested or remote shell.
    Shell,
    /// A `sed` script, in which any punctuation can be a delimiter.
    Sed,
    /// Perl, which expands `@name` in strings.
    Perl,
    Other,
}

/// Where a value stands in code.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Bare,
    Quoted,
    /// At the start of a command, which matters only for `sed`.
    Start,
}

pub(crate) fn check(draft: &mut Draft<'_>, language: Language, runner: &'static str) {
    check_holes(&draft.text, draft.holes.iter_mut(), language, runner);
}

/// Checks the values in `code`, which has a [`HOLE`] for each of `holes`.
pub(crate) fn check_holes<'h, 'v: 'h>(
    code: &str,
    holes: impl Iterator<Item = &'h mut Hole<'v>>,
    language: Language,
    runner: &'static str,
) {
    let unused = String::from_iter(PUNCTUATION.chars().filter(|c| !code.contains(*c)));
    for (hole, place) in holes.zip(places(code)) {
        let Some(value) = hole.value.filter(|value| value.origin != Origin::Berth) else { continue };

        let is_inert = |item: &str| match (language, place) {
            (Language::Sed, Place::Start) => is_integer(item),
            (Language::Sed, _) => has_only(item, &format!("_-. {unused}")),
            (Language::Shell, Place::Bare | Place::Start) => has_only(item, PUNCTUATION),
            (Language::Perl, Place::Quoted) if item.contains('@') => false,
            (_, Place::Quoted) => has_only(item, &format!("{PUNCTUATION} ")),
            (_, Place::Bare | Place::Start) => is_word(item),
        };

        // Only a shell takes the items of a list for what they are.
        let is_accepted = if language == Language::Shell {
            value.items.iter().all(|item| is_inert(item))
        } else {
            is_inert(&value.text())
        };
        if !is_accepted {
            hole.refuse(Problem::Code(runner));
        }
    }
}

/// Returns true for a name, a number or a time. In SQL and Lua, `--` starts a comment.
pub(crate) fn is_word(text: &str) -> bool {
    has_only(text, "_-.:") && !text.contains("--")
}

/// Returns the place of each hole. A quote counts only within its line, so that an apostrophe in a comment has no
/// lasting effect.
fn places(code: &str) -> Vec<Place> {
    let mut places = Vec::new();
    let mut quote = None;
    let mut is_escaped = false;
    let mut is_at_start = true;

    for character in code.chars() {
        match character {
            HOLE if quote.is_some() => places.push(Place::Quoted),
            HOLE => places.push(if is_at_start { Place::Start } else { Place::Bare }),
            '\n' => quote = None,
            '"' | '\'' if !is_escaped && quote.is_none() => quote = Some(character),
            _ if !is_escaped && quote == Some(character) => quote = None,
            _ => {}
        }

        is_escaped = character == '\\' && !is_escaped;
        let is_address = character.is_ascii_digit() || matches!(character, HOLE | ',' | ' ');
        is_at_start = matches!(character, '\n' | ';' | '{') || (is_at_start && is_address);
    }
    places
}
