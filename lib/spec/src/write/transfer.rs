//! Serializes transfers, waits, SQL statements and remote jobs.

use berth_transfer_spec::definition::{Definition, GENERAL, GROUPS, Kind};
use berth_types::job_spec::{Condition, Inspection, OptionTree, OptionValue, Remote, Sql, Transfer, Wait};
use berth_types::time::Millis;

use super::node::{Map, Node, list, plain, quoted};
use super::size;
use crate::diagnostic::wording::double_quote;

pub(super) fn transfer(Transfer { from, to, options, only }: &Transfer) -> Map {
    let mut fields =
        Map::new().field("from", quoted(from)).field("to", quoted(to)).chain(defined(GENERAL, options));
    for group in GROUPS {
        let members = options.get(group.name).and_then(OptionValue::as_map);
        let nested = members.map(|members| defined(group.options, members)).unwrap_or_default();
        fields = fields.non_empty(group.name, nested);
    }

    // Only API clients can set these fields. A diff must not hide them.
    match only {
        None => fields,
        Some(Inspection::Plan) => fields.field("only", plain("plan")),
        Some(Inspection::Verify { data_version }) => {
            fields.field("only", plain("verify")).optional("data_version", data_version.as_ref().map(quoted))
        }
    }
}

/// Converts the options that are set, in the order of their definitions.
fn defined(definitions: &[Definition], options: &OptionTree) -> Map {
    let field = |option: &Definition| Some((option.name, value_of(option.kind, options.get(option.name)?)));
    definitions.iter().filter_map(field).collect()
}

/// Converts a value. `kind` decides the unit of a number, and whether a string needs quotes and escapes.
fn value_of(kind: Kind, value: &OptionValue) -> Node {
    match (value, kind) {
        (OptionValue::Bool(flag), _) => plain(flag),
        (OptionValue::Number(bytes), Kind::Size) => size(*bytes),
        (OptionValue::Number(millis), Kind::Duration) => plain(Millis(*millis)),
        (OptionValue::Number(number), _) => plain(number),
        (OptionValue::Text(keyword), Kind::Choice(_)) => plain(keyword),
        // These fields expand no variables, and so need no escape for `${`.
        (OptionValue::Text(text), Kind::Text | Kind::List) => {
            text.to_literal().map_or_else(|| quoted(text), quoted)
        }
        (OptionValue::Text(pattern), Kind::Patterns) => quoted(pattern.to_pattern()),
        (OptionValue::Text(template), _) => quoted(template),
        (OptionValue::List(items), _) => list(items, |item| value_of(kind, item)),
        (OptionValue::Map(lookup), Kind::Lookups) => {
            Node::Map(fields_of(lookup, |key| if key == "from" { Kind::Template } else { Kind::Text }))
        }
        (OptionValue::Map(columns), _) => Node::Map(
            columns.iter().map(|(name, value)| (double_quote(name), value_of(kind, value))).collect(),
        ),
    }
}

fn fields_of(tree: &OptionTree, kind_of: impl Fn(&str) -> Kind) -> Map {
    tree.iter().map(|(key, value)| (key.to_owned(), value_of(kind_of(key), value))).collect()
}

pub(super) fn remote(remote: &Remote) -> Map {
    fields_of(&remote.settings, |key| match key {
        "kind" => Kind::Choice(&Remote::KINDS),
        "every" => Kind::Duration,
        _ => Kind::Template,
    })
}

pub(super) fn sql(Sql { connection, statements, transaction }: &Sql) -> Map {
    Map::new()
        .field("connection", quoted(connection))
        .field("run", list(statements, quoted))
        .optional("transaction", (!transaction).then(|| plain(false)))
}

pub(super) fn wait(Wait { conditions, every, timeout, runs_anyway, skips }: &Wait) -> Map {
    Map::new()
        .field("for", list(conditions, condition))
        .field("every", plain(every))
        .optional("timeout", timeout.map(plain))
        .optional("on_timeout", runs_anyway.then(|| plain("run")))
        .optional("on_timeout", skips.then(|| plain("skip")))
}

fn condition(Condition { kind, subject, settings }: &Condition) -> Map {
    let settings = fields_of(settings, |key| match key {
        "newer_than" | "stable_for" => Kind::Duration,
        "min_size" => Kind::Size,
        _ => Kind::Text,
    });
    Map::new().field(kind.as_str(), quoted(subject)).chain(settings)
}
