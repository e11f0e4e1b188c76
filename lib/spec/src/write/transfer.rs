//! Serializes transfers, waits, SQL statements and remote jobs.

use berth_transfer_spec::definition::{self, Definition, GENERAL, GROUPS, Kind, LOOKUP_BY, LOOKUP_TAKE};
use berth_types::job_spec::template::{Piece, Template};
use berth_types::job_spec::{Condition, Remote, Sql, Transfer, Wait};
use berth_types::time::Millis;

use super::{bytes, double_quote, list, map, template};

type Setting = (String, Template);

pub(super) fn transfer(transfer: &Transfer) -> String {
    let Transfer { from, to, options: settings } = transfer;
    let mut fields = vec![format!("from: {}", template(from)), format!("to: {}", template(to))];
    fields.extend(GENERAL.iter().filter_map(|option| option_field(option, settings)));
    for group in GROUPS {
        let nested: Vec<String> =
            group.options.iter().filter_map(|option| option_field(option, settings)).collect();
        if !nested.is_empty() {
            fields.push(format!("{}: {}", group.name, map(nested)));
        }
    }
    // API clients can use settings that no option compiles to. A diff must not hide them.
    let internal = settings.iter().filter(|setting| definition_of(setting).is_none());
    fields.extend(internal.map(|(name, value)| format!("{name}: {}", template(value))));
    map(fields)
}

fn definition_of((name, value): &Setting) -> Option<&'static Definition> {
    definition::of_setting(name, &value.to_string())
}

/// Formats an option, if any of the settings belongs to it.
fn option_field(option: &Definition, settings: &[Setting]) -> Option<String> {
    let own: Vec<&Setting> =
        settings.iter().filter(|setting| definition_of(setting) == Some(option)).collect();
    let values = own.iter().map(|(_, value)| value);
    let (_, last) = own.last()?;
    let number = || last.to_string().parse().unwrap_or_default();
    let value = match option.kind {
        Kind::Bool | Kind::Choice(_) | Kind::Integer { .. } => last.to_string(),
        Kind::Size => bytes(number()),
        Kind::Duration => Millis(number()).to_string(),
        Kind::Text => plain_text(last),
        Kind::Template => template(last),
        Kind::List => list(values.map(plain_text)),
        Kind::Map => map(values.map(map_entry)),
        Kind::Lookups => list(own.chunk_by(|_, (next, _)| next != option.setting).map(lookup)),
    };
    Some(format!("{}: {value}", option.name))
}

/// Formats a value for a field that expands no variables, and so needs no escape for `${`.
fn plain_text(value: &Template) -> String {
    let text: Option<String> = value.pieces().iter().map(Piece::text).collect();
    text.map_or_else(|| template(value), |text| double_quote(&text))
}

/// Formats a `COLUMN=VALUE` setting.
fn map_entry(pair: &Template) -> String {
    let text = pair.to_string();
    let (column, value) = text.split_once('=').unwrap_or((&text, ""));
    format!("{}: {}", double_quote(&column.replace("$${", "${")), double_quote(value))
}

/// Formats the settings of one lookup, of which the first is its location.
fn lookup(settings: &[&Setting]) -> String {
    let values_of = |key: &'static str| {
        settings.iter().filter(move |(name, _)| name == key).map(|(_, value)| plain_text(value))
    };
    let (_, from) = settings[0];
    let by = values_of(LOOKUP_BY).next_back().unwrap_or_default();
    format!("{{ from: {}, by: {by}, take: {} }}", template(from), list(values_of(LOOKUP_TAKE)))
}

pub(super) fn remote(remote: &Remote) -> String {
    let setting = |(name, value): &(String, Template)| match name.as_str() {
        "headers" | "succeeded" | "failed" => {
            format!("{name}: {}", list(value.to_string().lines().map(double_quote)))
        }
        "kind" | "idempotent" => format!("{name}: {value}"),
        "every" => format!("{name}: {}", Millis(value.to_string().parse().unwrap_or_default())),
        _ => format!("{name}: {}", template(value)),
    };
    map(remote.settings.iter().map(setting))
}

pub(super) fn sql(Sql { connection, statements, transaction }: &Sql) -> String {
    let mut fields = vec![
        format!("connection: {}", double_quote(connection)),
        format!("run: {}", list(statements.iter().map(template))),
    ];
    fields.extend((!transaction).then(|| "transaction: false".to_owned()));
    map(fields)
}

pub(super) fn wait(wait: &Wait) -> String {
    let Wait { conditions, every, timeout, runs_anyway, skips } = wait;
    let mut fields =
        vec![format!("for: {}", list(conditions.iter().map(condition))), format!("every: {every}")];
    fields.extend(timeout.map(|timeout| format!("timeout: {timeout}")));
    fields.extend(runs_anyway.then(|| "on_timeout: run".to_owned()));
    fields.extend(skips.then(|| "on_timeout: skip".to_owned()));
    map(fields)
}

fn condition(condition: &Condition) -> String {
    let mut fields = vec![format!("{}: {}", condition.kind.as_str(), template(&condition.subject))];
    fields.extend(condition.settings.iter().map(|(name, value)| setting(name, value)));
    map(fields)
}

/// Formats a setting of a condition. Sizes are stored in bytes and durations in milliseconds.
fn setting(name: &str, value: &str) -> String {
    let number = value.parse::<u64>().unwrap_or_default();
    match name {
        "newer_than" | "stable_for" => format!("{name}: {}", Millis(number)),
        "min_size" => format!("{name}: {}", bytes(number)),
        _ => format!("{name}: {value}"),
    }
}
