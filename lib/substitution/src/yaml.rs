//! Values in YAML 1.2. One that cannot be a plain scalar is put in double quotes.

use std::slice::IterMut;

use crate::config::{NEEDS_QUOTES, escape_in_comment, escape_in_double_quotes, is_printable};
use crate::draft::{Draft, HOLE, Hole};
use crate::{Escape, Origin, code, json};

/// The characters with which a plain scalar cannot start (section 5.3).
const INDICATORS: &str = ",[]{}#&*!|>'\"%@` ";
const FLOW_INDICATORS: [char; 5] = [',', '[', ']', '{', '}'];
/// Bounds what a value's line breaks can expand to.
const INDENT_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Where a node can start.
    Start,
    /// In an anchor or a tag.
    Property,
    Plain,
    Quoted(char),
    /// After the `|` or `>` of a block scalar, with the indentation of its first line once that is known.
    Block(Option<usize>),
}

struct Scanner<'h, 'v> {
    holes: IterMut<'h, Hole<'v>>,
    state: State,
    /// The number of open brackets and braces.
    depth: usize,
    /// The column of the last key or `-`. A scalar continues in the lines that are indented further.
    parent: Option<usize>,
}

pub(crate) fn escape(draft: &mut Draft<'_>) {
    let mut scanner = Scanner { holes: draft.holes.iter_mut(), state: State::Start, depth: 0, parent: None };
    for line in draft.text.lines().filter(|line| !line.trim().is_empty()) {
        let indent = line.len() - line.trim_start_matches(' ').len();
        let continues = scanner.depth > 0 || scanner.parent.is_some_and(|parent| indent > parent);

        match scanner.state {
            State::Block(first) if continues => {
                scanner.block_line(line, first.unwrap_or(indent), first.is_none());
                continue;
            }
            State::Quoted(_) => {}
            State::Plain if continues => {}
            _ => scanner.state = State::Start,
        }
        scanner.line(line);
    }
}

impl Scanner<'_, '_> {
    fn block_line(&mut self, line: &str, indent: usize, is_first: bool) {
        self.state = State::Block(Some(indent));
        for ((at, _), hole) in line.match_indices(HOLE).zip(&mut self.holes) {
            let text = hole.text().to_owned();
            let sets_indent =
                is_first && at == indent && text.trim_start_matches('\n').starts_with([' ', '\t']);
            let fits = indent <= INDENT_MAX || !text.contains('\n');

            hole.require(text.split('\n').all(is_printable) && fits && !sets_indent, NEEDS_QUOTES);
            hole.set(text.replace('\n', &format!("\n{}", " ".repeat(indent.min(INDENT_MAX)))));
        }
    }

    fn line(&mut self, line: &str) {
        let mut node_start = 0;
        let mut is_escaped = false;

        for (at, character) in line.char_indices() {
            let (before, after) = (&line[..at], &line[at + character.len_utf8()..]);
            let is_quoted = matches!(self.state, State::Quoted(_));
            if character == '#' && !is_quoted && (at == 0 || before.ends_with([' ', '\t'])) {
                return self.holes.by_ref().take(after.matches(HOLE).count()).for_each(escape_in_comment);
            }
            if character == HOLE {
                self.hole(before, after, is_escaped);
            }
            if self.state == State::Start {
                node_start = at;
            }

            if !is_escaped {
                self.advance(character, before, after, node_start);
            }
            is_escaped = character == '\\' && self.state == State::Quoted('"') && !is_escaped;
        }
    }

    fn advance(&mut self, character: char, before: &str, after: &str, node_start: usize) {
        let ends_word = after.is_empty() || after.starts_with([' ', '\t']);
        let is_in_flow = self.depth > 0;

        self.state = match (self.state, character) {
            (State::Quoted(quote), _) if character == quote => State::Plain,
            (State::Quoted(_) | State::Block(_), _) => self.state,
            // A doubled quote.
            (State::Plain, '\'') if before[node_start..].starts_with('\'') => State::Quoted('\''),
            (State::Start | State::Property, ' ' | '\t') => State::Start,
            (State::Start, '"' | '\'') => State::Quoted(character),
            (State::Start, '&' | '!') => State::Property,
            (State::Start, '|' | '>') => State::Block(None),
            (State::Start, '[' | '{') => {
                self.depth += 1;
                State::Start
            }
            (_, ']' | '}') if is_in_flow => {
                self.depth -= 1;
                State::Plain
            }
            (_, ',') if is_in_flow => State::Start,
            (_, ':') if is_in_flow && (ends_word || before.ends_with('"')) => State::Start,
            (State::Start, '-' | '?') | (_, ':') if ends_word => {
                self.parent = Some(node_start);
                State::Start
            }
            (State::Property, _) => State::Property,
            (State::Start | State::Plain, _) => State::Plain,
        };
    }

    fn hole(&mut self, before: &str, after: &str, is_escaped: bool) {
        let Some(hole) = self.holes.next() else { return };
        match self.state {
            State::Quoted('"') => escape_in_double_quotes(hole, is_escaped),
            State::Quoted(_) => {
                hole.require(is_printable(hole.text()), NEEDS_QUOTES);
                hole.set(hole.text().replace('\'', "''"));
            }
            State::Property | State::Block(_) => hole.require(code::is_word(hole.text()), NEEDS_QUOTES),
            State::Start | State::Plain => {
                let starts_scalar = self.state == State::Start;
                escape_plain(
                    hole,
                    &Surroundings { before, after, starts_scalar, is_in_flow: self.depth > 0 },
                );
            }
        }
    }
}

/// What is around a value in a plain scalar, within its line.
struct Surroundings<'a> {
    before: &'a str,
    after: &'a str,
    starts_scalar: bool,
    is_in_flow: bool,
}

fn escape_plain(hole: &mut Hole<'_>, around: &Surroundings<'_>) {
    let text = hole.text().to_owned();
    let rest = around.after.trim_start();
    let ends_scalar = rest.is_empty()
        || (rest.starts_with('#') && rest.len() < around.after.len())
        || (rest == ":" || rest.starts_with(": "))
        || (around.is_in_flow && rest.starts_with([',', ']', '}']));
    let is_whole = around.starts_scalar && ends_scalar;

    // An empty value would be null, or no item at all. A job may rely on that, or leave a line to the value.
    let was_code = hole.value.is_some_and(|value| value.was_code);
    let is_lost = is_whole && text.is_empty() && !was_code && !around.before.trim_end().is_empty();
    let is_json = is_whole && hole.has_origin(Origin::Typed) && json::is_value(&text) && is_printable(&text);
    if (is_plain(&text, around) && !is_lost) || is_json {
        return;
    }

    hole.refuse_if_it_was_code();
    hole.require(is_whole, NEEDS_QUOTES);
    hole.set(format!("\"{}\"", Escape::Json.apply(&text)));
}

fn is_plain(text: &str, around: &Surroundings<'_>) -> bool {
    let has_indicator = text.starts_with(|c| INDICATORS.contains(c))
        || ["- ", "? ", "---", "..."].iter().any(|start| text.starts_with(start))
        || matches!(text, "-" | "?" | "<<" | "=");
    // After an empty value, this one may be the first.
    let may_start_scalar = around.starts_scalar || around.before.ends_with(HOLE);
    let ends_key =
        text.contains(": ") || text.ends_with(':') || (around.before.ends_with(':') && text.starts_with(' '));
    let starts_comment = text.contains(" #") || text.starts_with('#') || text.ends_with(' ');
    // Parsers of YAML 1.1 also take `?` and a leading `:` for indicators there.
    let ends_item =
        around.is_in_flow && (text.contains(FLOW_INDICATORS) || text.contains('?') || text.starts_with(':'));

    let changes_structure = (may_start_scalar && has_indicator) || ends_key || starts_comment || ends_item;
    is_printable(text) && !text.contains('\t') && !changes_structure
}
