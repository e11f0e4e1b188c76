//! Serializes transfers, waits, SQL statements and remote jobs.

use berth_types::job_spec::template::{Piece, Template};
use berth_types::job_spec::{Condition, Remote, Sql, Transfer, Wait};
use berth_types::time::Millis;

use super::{bytes, double_quote, list, map, template};

/// Options whose value is a list.
const LISTS: [&str; 4] = ["include", "exclude", "mask", "drop"];
/// Options whose value is a map.
const PAIRS: [&str; 4] = ["rename", "add", "cast", "types"];
/// The prefix of the options that describe the CSV dialect.
const CSV: &str = "csv.";
/// The transfer options that together describe one lookup. `take` is a list.
const LOOKUP: [&str; 3] = ["lookup", "by", "take"];

pub(super) fn transfer(transfer: &Transfer) -> String {
    let Transfer { from, to, options } = transfer;
    let mut fields = vec![format!("from: {}", template(from)), format!("to: {}", template(to))];
    let named = |key: &'static str| options.iter().filter(move |(name, _)| name == key);
    for key in LISTS {
        let values: Vec<String> = named(key).map(|(_, value)| template(value)).collect();
        if !values.is_empty() {
            fields.push(format!("{key}: {}", list(values.into_iter())));
        }
    }
    for key in PAIRS {
        let pair = |(_, value): &(String, Template)| {
            let text = value.to_string();
            let (name, value) = text.split_once('=').unwrap_or((&text, ""));
            format!("{}: {}", double_quote(&name.replace("$${", "${")), double_quote(value))
        };
        let pairs: Vec<String> = named(key).map(pair).collect();
        if !pairs.is_empty() {
            fields.push(format!("{key}: {}", map(pairs)));
        }
    }
    let lookups = options.split(|(name, _)| name == LOOKUP[0]).skip(1).zip(named(LOOKUP[0]));
    let lookups: Vec<String> = lookups.map(|(rest, (_, from))| lookup(from, rest)).collect();
    if !lookups.is_empty() {
        fields.push(format!("lookup: {}", list(lookups.into_iter())));
    }
    fields.extend(csv(options));
    let is_single = |name: &str| {
        !name.starts_with(CSV) && !LISTS.iter().chain(&PAIRS).chain(&LOOKUP).any(|known| *known == name)
    };
    fields.extend(options.iter().filter(|(name, _)| is_single(name)).map(
        |(name, value)| match name.as_str() {
            "id" | "query" | "newer_by" | "lookback" | "mask_key" | "restore" => {
                format!("{name}: {}", template(value))
            }
            _ => setting(name, &value.to_string()),
        },
    ));
    map(fields)
}

/// Formats the `csv` field, if the transfer has any of its settings.
fn csv(options: &[(String, Template)]) -> Option<String> {
    let (mut fields, mut columns) = (Vec::new(), Vec::new());
    for (name, value) in options {
        let text: String = value.pieces().iter().filter_map(Piece::text).collect();
        match name.strip_prefix(CSV) {
            None => {}
            Some("columns") => columns.push(double_quote(&text)),
            Some("header") => fields.push(format!("header: {text}")),
            Some(name) => fields.push(format!("{}: {}", double_quote(name), double_quote(&text))),
        }
    }
    fields.extend((!columns.is_empty()).then(|| format!("columns: {}", list(columns.into_iter()))));
    (!fields.is_empty()).then(|| format!("csv: {}", map(fields)))
}

/// Formats a lookup from the options that follow its `lookup` entry.
fn lookup(from: &Template, rest: &[(String, Template)]) -> String {
    let values_of = |key: &str| -> Vec<String> {
        rest.iter().filter(|(name, _)| name == key).map(|(_, value)| template(value)).collect()
    };
    let by = values_of(LOOKUP[1]).concat();
    format!("{{ from: {}, by: {by}, take: {} }}", template(from), list(values_of(LOOKUP[2]).into_iter()))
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

/// Formats a transfer or condition setting. Sizes are stored in bytes and durations in milliseconds.
fn setting(name: &str, value: &str) -> String {
    let number = value.parse::<u64>().unwrap_or_default();
    match name {
        "newer_than" | "older_than" | "stable_for" => format!("{name}: {}", Millis(number)),
        "min_size" | "max_size" | "max_rate" => format!("{name}: {}", bytes(number)),
        _ => format!("{name}: {value}"),
    }
}
