//! Values in scripts for a POSIX shell (POSIX.1-2024, chapter 2), including the usual extensions of bash.
//!
//! A value that needs quoting is not written where its variable is. The script starts by assigning it to a shell variable,
//! in single quotes, and expands that variable instead. A shell never parses the result of an expansion, so even a
//! construct that [`parser`] misreads cannot turn the value into a command.
//!
//! That leaves the places where the script itself evaluates text: arithmetic, `eval`, and other interpreters. [`nested`]
//! finds those.

mod nested;
mod parser;

use self::parser::{Heredoc, Place, Quoting};
use crate::draft::{Draft, Hole, has_only, is_integer};
use crate::{Escape, Origin, Part, Shape, Value};

/// The punctuation that means nothing to a shell in any place of a word.
const PLAIN: &str = "_-./:+@%";
const NOT_AN_INTEGER: &str = "is not an integer, which shell arithmetic needs";
const RESERVED_WORDS: &str =
    "case coproc do done elif else esac fi for function if in select then time until while";

/// The assignments with which a script starts.
struct Prelude {
    scope: usize,
    parts: Vec<Part>,
    variables: usize,
}

/// Escapes the values in the script that starts at the offset `start`.
pub(crate) fn escape(draft: &mut Draft<'_>, start: usize, scope: usize) {
    // Most scripts have only such values as the task's index and the run's directory.
    let is_harmless = |hole: &Hole<'_>| {
        let is_plain = |value: &Value| value.items.iter().all(|item| has_only(item, PLAIN));
        hole.has_origin(Origin::Berth)
            && hole.value.is_some_and(is_plain)
            && !follows_expansion(&draft.text[..hole.at])
    };
    if draft.holes.iter().all(is_harmless) {
        return;
    }

    let script = parser::parse(&draft.text, start);
    nested::check(draft, &script);

    let mut prelude = Prelude { scope, parts: Vec::new(), variables: 0 };
    for (hole, place) in draft.holes.iter_mut().zip(&script.places) {
        if !hole.is_raw {
            escape_hole(hole, place, &draft.text, &mut prelude);
        }
    }

    for heredoc in &script.quoted_heredocs {
        protect_heredoc(draft, heredoc);
    }

    // The assignments share a line with the author's text, which keeps its line numbers.
    let script_start = match draft.text[start..].split_inclusive('\n').next() {
        Some(first) if first.starts_with("#!") && first.ends_with('\n') => start + first.len(),
        _ => start,
    };
    for hole in draft.holes.iter_mut().filter(|hole| hole.at < script_start) {
        let text = hole.value.map(Value::text).unwrap_or_default();
        hole.require(has_only(&text, PLAIN), "is part of the `#!` line, which knows no quotes");
    }
    for part in prelude.parts {
        draft.insert(script_start, part);
    }
}

/// Returns true if the text ends with `$name`, which more letters would continue.
fn follows_expansion(before: &str) -> bool {
    before.trim_end_matches(|c: char| c.is_ascii_alphanumeric() || c == '_').ends_with('$')
}

fn escape_hole(hole: &mut Hole<'_>, place: &Place, script: &str, prelude: &mut Prelude) {
    let text = hole.text().to_owned();
    hole.require(!text.contains('\0'), "contains a NUL character, which a shell cannot hold");

    match place.quoting {
        Quoting::Arithmetic => {
            // `--` would decrement a variable.
            if text.starts_with('-') && script[..hole.at].ends_with('-') {
                hole.set(format!(" {text}"));
            }
            return hole.require(is_integer(&text), NOT_AN_INTEGER);
        }
        Quoting::Subscript => {
            return hole.require(has_only(&text, PLAIN), "is in a subscript, which bash could evaluate");
        }
        Quoting::Name => {
            let is_name = has_only(&text, "_") || is_integer(&text);
            return hole
                .require(is_name, "is part of a shell's name, but has more than letters, digits and `_`");
        }
        Quoting::TooDeep => return hole.require(false, "is nested too deeply in the script"),
        Quoting::Comment if has_only(&text, PLAIN) && hole.value.is_some() => return,
        Quoting::Comment => return hole.part = Part::Text(String::new()),
        Quoting::QuotedHeredoc => return,
        Quoting::None | Quoting::Double | Quoting::Single | Quoting::AnsiC | Quoting::Heredoc => {}
    }

    let Some(value) = hole.value else {
        // A secret in the place of a command is a script of its own, such as a list of `export` commands.
        if !place.starts_command {
            let secret = std::mem::replace(&mut hole.part, Part::Text(String::new()));
            hole.part = Part::Text(expansion(&prelude.assign(secret), place));
        }
        return;
    };

    let (before, after) = (&script[..hole.at], &script[hole.at + 1..]);
    let is_unquoted = place.quoting == Quoting::None;
    let mut write = |item: &str| {
        if can_stay(item, place, before, after) {
            return item.to_owned();
        }
        expansion(&prelude.assign(Part::Text(item.to_owned())), place)
    };

    if !is_unquoted {
        return hole.set(write(&text));
    }

    let names_variable = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphabetic() || "_{".contains(c));
    let is_interpreted = |item: &String| {
        item.contains([' ', '\t', '\n', '*', '?', '[', '|'])
            || (item.contains(',') && before.ends_with('{'))
            || item.starts_with('~')
            || item.split('$').skip(1).any(names_variable)
    };
    if value.items.iter().any(is_interpreted) {
        hole.refuse_if_it_was_code();
    }

    if value.was_code && text.is_empty() {
        // Such a job expects an empty value to give no word at all.
    } else if value.shape == Shape::Single || place.is_one_word {
        hole.set(write(&value.items.join(" ")));
    } else {
        hole.set(Vec::from_iter(value.items.iter().map(|item| write(item))).join(" "));
    }
}

/// Returns true if a value means itself when it is written between these parts of the script.
fn can_stay(text: &str, place: &Place, before: &str, after: &str) -> bool {
    if !has_only(text, PLAIN) || place.is_in_expansion || place.is_escaped {
        return false;
    }

    match place.quoting {
        Quoting::Single | Quoting::AnsiC => true,
        Quoting::Double => !follows_expansion(before),
        // The value could be the delimiter.
        Quoting::Heredoc => false,
        _ => {
            let is_descriptor = is_integer(text) && after.starts_with(['<', '>']);
            let is_reserved = RESERVED_WORDS.split(' ').any(|word| word == text);
            // In braces, bash expands `1..3`.
            let is_syntax = is_descriptor || is_reserved || text.contains("..") || place.is_in_test;
            !text.is_empty() && !is_syntax && !follows_expansion(before)
        }
    }
}

/// Returns the text that expands a variable at this place, without splitting it or expanding its globs.
fn expansion(name: &str, place: &Place) -> String {
    let quoted = format!("\"${{{name}}}\"");
    let expansion = match place.quoting {
        Quoting::Single => format!("'{quoted}'"),
        Quoting::AnsiC => format!("'{quoted}$'"),
        Quoting::Double | Quoting::Heredoc if !place.is_in_expansion => format!("${{{name}}}"),
        _ => quoted,
    };

    // The author's backslash must not escape the start of the expansion. In quotes, it stands for itself, as in
    // `"DOMAIN\VALUE"`. Otherwise it has no effect, like one before a line break.
    match (place.is_escaped, place.quoting) {
        (false, _) => expansion,
        (true, Quoting::None) => format!("\n{expansion}"),
        (true, _) => format!("\\{expansion}"),
    }
}

impl Prelude {
    /// Assigns a value to a new variable, and returns its name.
    fn assign(&mut self, value: Part) -> String {
        let name = format!("BERTH_VALUE_{}_{}", self.scope, self.variables);
        self.variables += 1;

        // Functions that the script exports need its values too, but other programs must not get its secrets.
        let (keyword, value) = match value {
            Part::Text(text) => ("export ", Part::Text(Escape::Shell.apply(&text))),
            Part::Secret { name, .. } => ("", Part::Secret { name, escape: Some(Escape::Shell) }),
        };
        self.parts.extend([Part::Text(format!("{keyword}{name}='")), value, Part::Text("'; ".to_owned())]);
        name
    }
}

/// A here-document with a quoted delimiter expands nothing, so its values are written into it. If one of its lines could
/// then end it, this chooses another delimiter.
fn protect_heredoc(draft: &mut Draft<'_>, heredoc: &Heredoc) {
    let holes = draft.holes_in(&heredoc.body);
    if holes.is_empty() {
        return;
    }

    for hole in &mut draft.holes[holes.clone()] {
        let loses_tabs =
            heredoc.strips_tabs && (hole.text().starts_with('\t') || hole.text().contains("\n\t"));
        hole.require(!loses_tabs, "has a line that starts with a tab, which `<<-` would remove");

        let ends_enclosure = heredoc.is_enclosed && hole.text().contains(['`', '\\', '\n']);
        hole.require(!ends_enclosure, "could end the backquotes or the here-document around its own");

        // Some shells accept `EOF)`, after which the value would be among commands.
        let has_known_place = heredoc.closing_start.is_some() || has_only(hole.text(), PLAIN);
        hole.require(has_known_place, "is in a here-document that lacks a line with only its delimiter");
    }

    let body = draft.fill(heredoc.body.clone());
    let is_safe =
        |delimiter: &str| !body.split('\n').any(|line| resembles(line.trim_start_matches('\t'), delimiter));

    // The lines of a secret are unknown, so its document gets a delimiter that no text has by chance.
    let has_secret = draft.holes[holes.clone()].iter().any(|hole| hole.value.is_none() && !hole.is_raw);
    let needs_prefix = has_secret || !is_safe(&heredoc.delimiter);
    let Some(closing_start) = heredoc.closing_start.filter(|_| needs_prefix) else { return };

    let infix = if has_secret { "BERTH_END_OF_SECRET_" } else { "" };
    let mut prefixes = ('A'..='Z').map(|letter| format!("{letter}_{infix}"));
    let Some(prefix) = prefixes.find(|prefix| is_safe(&format!("{prefix}{}", heredoc.delimiter))) else {
        return draft.holes[holes.start].require(false, "has lines that could end the here-document");
    };
    for start in [heredoc.opening_start, closing_start] {
        draft.insert(start, Part::Text(prefix.clone()));
    }
}

/// Returns true if a shell would misread a line of a here-document. Within `$(...)`, bash can end the document at a line
/// that merely starts with the delimiter. dash drops a byte that follows a part of the delimiter, unless it is ASCII.
fn resembles(line: &str, delimiter: &str) -> bool {
    let shared = line.bytes().zip(delimiter.bytes()).take_while(|(left, right)| left == right).count();
    shared == delimiter.len()
        || (shared > 0 && line.as_bytes().get(shared).is_some_and(|next| !next.is_ascii()))
}
