//! Serializes transfers, waits, SQL statements and remote jobs.

use berth_transfer_spec::definition::{self, Definition, GENERAL, GROUPS, Kind, LOOKUP_BY, LOOKUP_TAKE};
use berth_types::job_spec::template::{Piece, Template};
use berth_types::job_spec::{Condition, Remote, Sql, Transfer, Wait};
use berth_types::time::Millis;

use super::node::{Map, Node, list, plain, quoted};
use super::size;
use crate::diagnostic::wording::double_quote;

type Setting = (String, Template);

pub(super) fn transfer(Transfer { from, to, options: settings }: &Transfer) -> Map {
    let mut fields = Map::new()
        .field("from", quoted(from))
        .field("to", quoted(to))
        .chain(GENERAL.iter().filter_map(|option| option_field(option, settings)).collect());
    for group in GROUPS {
        let nested: Map = group.options.iter().filter_map(|option| option_field(option, settings)).collect();
        fields = fields.non_empty(group.name, nested);
    }
    // API clients can use settings that no option compiles to. A diff must not hide them.
    let internal = settings.iter().filter(|setting| definition_of(setting).is_none());
    fields.chain(internal.map(|(name, value)| (name.clone(), quoted(value))).collect())
}

fn definition_of((name, value): &Setting) -> Option<&'static Definition> {
    definition::of_setting(name, &value.to_string())
}

/// Converts an option, if any of the settings belongs to it.
fn option_field(option: &Definition, settings: &[Setting]) -> Option<(&'static str, Node)> {
    let own: Vec<&Setting> =
        settings.iter().filter(|setting| definition_of(setting) == Some(option)).collect();
    let values = own.iter().map(|(_, value)| value);
    let (_, last) = own.last()?;
    let number = || last.to_string().parse().unwrap_or_default();
    let value = match option.kind {
        Kind::Bool | Kind::Choice(_) | Kind::Integer { .. } => plain(last),
        Kind::Size => size(number()),
        Kind::Duration => plain(Millis(number())),
        Kind::Text => plain_text(last),
        Kind::Template => quoted(last),
        Kind::List => list(values, plain_text),
        Kind::Map => Node::Map(values.map(map_entry).collect()),
        Kind::Lookups => list(own.chunk_by(|_, (next, _)| next != option.setting), lookup),
    };
    Some((option.name, value))
}

/// Converts a value for a field that expands no variables, and so needs no escape for `${`.
fn plain_text(value: &Template) -> Node {
    let text: Option<String> = value.pieces().iter().map(Piece::text).collect();
    text.map_or_else(|| quoted(value), quoted)
}

/// Converts a `COLUMN=VALUE` setting.
fn map_entry(pair: &Template) -> (String, Node) {
    let text = pair.to_string();
    let (column, value) = text.split_once('=').unwrap_or((&text, ""));
    (double_quote(&column.replace("$${", "${")), quoted(value))
}

/// Converts the settings of one lookup, of which the first is its location.
fn lookup(settings: &[&Setting]) -> Map {
    let values_of =
        |key: &'static str| settings.iter().filter(move |(name, _)| name == key).map(|(_, value)| value);
    let (_, from) = settings[0];
    Map::new()
        .field("from", quoted(from))
        .field("by", values_of(LOOKUP_BY).next_back().map_or_else(|| plain(""), plain_text))
        .field("take", list(values_of(LOOKUP_TAKE), plain_text))
}

pub(super) fn remote(remote: &Remote) -> Map {
    let setting = |name: &str, value: &Template| match name {
        "headers" | "succeeded" | "failed" => list(value.to_string().lines(), quoted),
        "kind" | "idempotent" => plain(value),
        "every" => plain(Millis(value.to_string().parse().unwrap_or_default())),
        _ => quoted(value),
    };
    remote.settings.iter().map(|(name, value)| (name.clone(), setting(name, value))).collect()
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
    let settings = settings.iter().map(|(name, value)| (name.clone(), setting(name, value)));
    Map::new().field(kind.as_str(), quoted(subject)).chain(settings.collect())
}

/// Converts a setting of a condition. Sizes are stored in bytes and durations in milliseconds.
fn setting(name: &str, value: &str) -> Node {
    let number = value.parse::<u64>().unwrap_or_default();
    match name {
        "newer_than" | "stable_for" => plain(Millis(number)),
        "min_size" => size(number),
        _ => plain(value),
    }
}
