//! Values in code for which Berth cannot escape, such as a Python program or the command of `ssh`. Only values without
//! any character that could have a meaning there are accepted.

use crate::draft::{Draft, HOLE, Hole, has_only, is_integer};
use crate::{Origin, Problem};

/// What has no meaning within a word of a shell, or within a string of most other languages.
const PUNCTUATION: &str = "_-./:+=@,%";
/// What has no meaning within a string of most languages, but has one in a shell or a regular expression.
const STRING_PUNCTUATION: &str = "_-./:+=@,%()[]?&!*~";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Language {
    /// Commands that consist of words, as for a nested or remote shell.
    Shell,
    /// A `sed` script, in which any punctuation can be a delimiter.
    Sed,
    /// Perl, which expands `@name` in strings.
    Perl,
    /// A query that a script passes to a client.
    Sql,
    Other,
}

/// Where a value stands in code.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Outside of strings, after this character.
    Bare(char),
    /// In a string or a pattern, which this character ends.
    Delimited(char),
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
    let places = if language == Language::Sed { sed_places(code) } else { places(code) };
    for (hole, place) in holes.zip(places) {
        let Some(value) = hole.value.filter(|value| value.origin != Origin::Berth) else { continue };

        let is_inert = |item: &str| match (language, place) {
            (Language::Perl, Place::Delimited(_)) if item.contains('@') => false,
            // Some clients expand `$`.
            (Language::Sql, Place::Delimited('\'')) => {
                !item.contains(['\'', '\\', '$']) && !item.contains(char::is_control)
            }
            (Language::Other, Place::Delimited(_)) => {
                item.split(' ').all(|word| has_only(word, STRING_PUNCTUATION))
            }
            (_, Place::Delimited(end)) => {
                item.split(' ').all(|word| has_only(word, PUNCTUATION)) && !item.contains(end)
            }
            (Language::Sed, Place::Bare(_)) => is_integer(item),
            (Language::Shell, Place::Bare(_)) => has_only(item, PUNCTUATION),
            // `--` would start a comment.
            (Language::Sql, Place::Bare('-')) if item.starts_with('-') => false,
            (Language::Sql, Place::Bare('(')) if is_integer_list(item) => true,
            (Language::Perl | Language::Sql | Language::Other, Place::Bare(_)) => is_word(item),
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

/// Returns true for text such as `1, 2`.
pub(crate) fn is_integer_list(text: &str) -> bool {
    text.split(',').all(|item| is_integer(item.trim_matches(' ')))
}

/// Returns for each hole the quote of the string that it is in.
pub(crate) fn quotes(code: &str) -> impl Iterator<Item = Option<char>> {
    places(code).into_iter().map(|place| if let Place::Delimited(quote) = place { Some(quote) } else { None })
}

/// Returns the place of each hole. A quote counts only within its line, so that an apostrophe in a comment has no
/// lasting effect.
fn places(code: &str) -> Vec<Place> {
    let mut places = Vec::new();
    let mut quote = None;
    let mut is_escaped = false;
    let mut previous = ' ';

    for character in code.chars() {
        match character {
            HOLE => places.push(quote.map_or(Place::Bare(previous), Place::Delimited)),
            '\n' => quote = None,
            '"' | '\'' if !is_escaped && quote.is_none() => quote = Some(character),
            _ if !is_escaped && quote == Some(character) => quote = None,
            _ => {}
        }

        is_escaped = character == '\\' && !is_escaped;
        previous = character;
    }
    places
}

/// Returns the place of each hole in a `sed` script. Addresses, commands and flags are bare.
fn sed_places(script: &str) -> Vec<Place> {
    let mut places = Vec::new();
    let mut characters = script.chars();
    // After `s/a/b/`, a letter such as `i` is a flag.
    let mut is_in_flags = false;

    while let Some(character) = characters.next() {
        let (delimiter, parts) = match character {
            HOLE => (HOLE, 0),
            ';' | '\n' | '}' => {
                is_in_flags = false;
                continue;
            }
            // The rest of the line is a comment, the name of a file, or text.
            '#' | 'w' | 'W' => ('\n', 1),
            _ if is_in_flags => continue,
            'a' | 'c' | 'i' | 'r' | 'R' => ('\n', 1),
            '/' => ('/', 1),
            '\\' => (characters.next().unwrap_or('\n'), 1),
            's' | 'y' => (characters.next().unwrap_or('\n'), 2),
            _ => continue,
        };
        if delimiter == HOLE {
            places.push(Place::Bare(' '));
            continue;
        }

        is_in_flags = parts == 2;
        let mut open_parts = parts;
        let mut is_escaped = false;
        while open_parts > 0
            && let Some(character) = characters.next()
        {
            if character == HOLE {
                places.push(Place::Delimited(delimiter));
            } else if character == delimiter && !is_escaped {
                open_parts -= 1;
            }
            is_escaped = character == '\\' && !is_escaped;
        }
    }
    places
}
