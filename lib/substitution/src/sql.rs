//! Values in a query. In quotes, a value is escaped. Without them, it becomes a literal, unless it stands where only a
//! name can.

mod scanner;

use self::scanner::{Clause, Place, Surroundings};
use crate::draft::{Draft, Hole, has_only, is_integer};
use crate::{Origin, Problem, Shape, code, json};

/// The words after which a number cannot be in quotes.
const BEFORE_NUMBER: [&str; 6] = ["limit", "offset", "top", "first", "next", "interval"];
const ARITHMETIC: [char; 5] = ['+', '-', '*', '/', '%'];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// With `standard_conforming_strings`, which a transfer's session sets.
    Postgres,
    /// Without `NO_BACKSLASH_ESCAPES`, which a transfer's session clears.
    Mysql,
    SqlServer,
    Oracle,
    /// Cassandra's query language.
    Cql,
    /// The filters of Azure Table Storage.
    OData,
    /// A script for a database's own client, which can have any statement and any settings.
    Unknown,
}

pub(crate) fn escape(draft: &mut Draft<'_>, dialect: Dialect) {
    let places = scanner::places(&draft.text, dialect);
    for (hole, place) in draft.holes.iter_mut().zip(places) {
        match place {
            Place::Quoted { close, backslash_escapes, is_escaped } => {
                let is_known = backslash_escapes.is_some() || !hole.text().contains('\\');
                if !is_known || is_escaped {
                    hole.refuse(Problem::Code("the database"));
                }
                hole.set(escape_quoted(hole.text(), close, backslash_escapes == Some(true)));
            }
            Place::Unescapable { forbidden } => {
                let is_inert = !hole.text().contains(forbidden) && !hole.text().is_empty();
                let problem = "cannot be escaped in this kind of string; put the variable in single quotes";
                hole.require(is_inert, problem);
            }
            // Nothing reads a comment, except for hints.
            Place::Comment if code::is_word(hole.text()) => {}
            Place::Comment => hole.set(" "),
            Place::Bare(around) if dialect != Dialect::Unknown => escape_bare(hole, &around, dialect),
            Place::Bare(around) => check_bare(hole, &around),
            Place::Nested => require_inert(hole, code::is_word(hole.text())),
            Place::ClientCommand => require_inert(hole, has_only(hole.text(), "_-./:")),
        }
    }
}

fn require_inert(hole: &mut Hole<'_>, is_inert: bool) {
    if !is_inert && !hole.has_origin(Origin::Berth) {
        hole.refuse(Problem::Code("the database"));
    }
}

/// Checks an unquoted value in a script. Its statement may need a name or a literal, so the value stays as it is.
fn check_bare(hole: &mut Hole<'_>, around: &Surroundings) {
    let text = hole.text().to_owned();
    let is_compared = around.clause == Clause::Condition
        && around.previous.ends_with(['=', '<', '>'])
        && !around.is_part_of_name;

    if json::is_number(&text) {
        hole.set(number_literal(&text, around));
    } else if around.previous == "(" && code::is_integer_list(&text) {
        // As in `IN (1, 2)`.
    } else if is_compared {
        // With the name of the column, `id = VALUE` would match every row.
        require_inert(hole, is_integer(&text) || matches!(text.as_str(), "true" | "false"));
    } else {
        require_inert(hole, code::is_word(&text) && !(around.previous == "-" && text.starts_with('-')));
    }
}

/// Keeps a number's sign from continuing an operator. `--` would even start a comment.
fn number_literal(number: &str, around: &Surroundings) -> String {
    match around.previous.as_str() {
        _ if !number.starts_with('-') => number.to_owned(),
        "-" => format!("({number})"),
        _ if around.is_attached => format!(" {number}"),
        _ => number.to_owned(),
    }
}

fn escape_quoted(text: &str, close: char, backslash_escapes: bool) -> String {
    let doubled = text.replace(close, &String::from_iter([close, close]));
    if backslash_escapes { doubled.replace('\\', r"\\") } else { doubled }
}

fn escape_bare(hole: &mut Hole<'_>, around: &Surroundings, dialect: Dialect) {
    let Some(value) = hole.value else { return };
    let text = hole.text().to_owned();

    if around.is_part_of_name {
        return hole
            .require(has_only(&text, "_"), "is part of a name, but has more than letters, digits and `_`");
    }

    let is_name = text.split('.').all(|part| {
        has_only(part, "_") && part.starts_with(|first: char| first.is_alphabetic() || first == '_')
    });
    let is_list = value.shape != Shape::Single && value.items.len() != 1;
    let is_direction = around.clause == Clause::By && matches!(text.to_lowercase().as_str(), "asc" | "desc");
    if (is_name && around.expects_name) || is_direction {
        return;
    }

    // Among a query's results, any text may be meant as columns or an expression.
    let may_be_column = is_name || (around.is_selected && !json::is_number(&text));
    if may_be_column && !around.expects_text && value.origin == Origin::Free {
        let problem = "could be a column or text; put the variable in the quotes of a name or of a string, or put \
                       `raw:` before its name if it is meant as code";
        hole.require(false, problem);
    }

    let mut literals = Vec::new();
    for item in &value.items {
        let is_keyword =
            matches!(item.as_str(), "true" | "false") || (dialect == Dialect::Cql && is_uuid(item));
        let is_strict = matches!(dialect, Dialect::Cql | Dialect::OData);
        let is_typed = value.origin != Origin::Free;

        if json::is_number(item) && (is_typed || is_strict || !needs_quotes(item, around, dialect)) {
            literals.push(number_literal(item, around));
        } else if is_keyword && (is_typed || is_strict) {
            literals.push(item.clone());
        } else {
            if value.origin != Origin::Berth && !json::is_number(item) {
                hole.refuse_if_it_was_code();
            }
            let prefix = if dialect == Dialect::SqlServer { "N" } else { "" };
            literals.push(format!("{prefix}'{}'", escape_quoted(item, '\'', dialect == Dialect::Mysql)));
        }
    }

    hole.require(!is_list || around.is_in_parentheses, "is a list, which needs parentheses, as after `IN`");
    hole.set(if literals.is_empty() { "NULL".to_owned() } else { literals.join(", ") });
}

/// Returns true if text that looks like a number may be compared with a text column. The server converts a quoted number
/// to the column's type, but MySQL finds every name equal to a bare 0.
fn needs_quotes(number: &str, around: &Surroundings, dialect: Dialect) -> bool {
    let is_operand =
        around.previous.ends_with(ARITHMETIC) || around.next.is_some_and(|next| ARITHMETIC.contains(&next));
    around.clause == Clause::Condition
        && !is_operand
        && !BEFORE_NUMBER.contains(&around.previous.as_str())
        && (dialect == Dialect::Mysql || is_integer(number))
}

fn is_uuid(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.chars().all(|c| c.is_ascii_hexdigit() || c == '-')
}
