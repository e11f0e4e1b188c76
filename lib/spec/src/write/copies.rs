//! Copies, conditions and jobs elsewhere.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Condition, Remote, Transfer, Wait};
use berth_types::time::Millis;

use super::{bytes, list, map, quoted, template};

/// Settings that have a list of values.
const LISTS: [&str; 4] = ["include", "exclude", "mask", "drop"];
/// Settings that have names with values.
const PAIRS: [&str; 2] = ["rename", "add"];
/// The settings of one lookup; the last one has a list of values.
const LOOKUP: [&str; 3] = ["lookup", "by", "take"];

pub(super) fn transfer(transfer: &Transfer) -> String {
    let Transfer { from, to, options } = transfer;
    let mut fields = vec![format!("from: {}", template(from)), format!("to: {}", template(to))];
    let named = |wanted: &'static str| options.iter().filter(move |(name, _)| name == wanted);
    for wanted in LISTS {
        let values: Vec<String> = named(wanted).map(|(_, value)| template(value)).collect();
        if !values.is_empty() {
            fields.push(format!("{wanted}: {}", list(values.into_iter())));
        }
    }
    for wanted in PAIRS {
        let pair = |(_, value): &(String, Template)| {
            let text = value.to_string();
            let (name, value) = text.split_once('=').unwrap_or((&text, ""));
            format!("{}: {}", quoted(&name.replace("$${", "${")), quoted(value))
        };
        let pairs: Vec<String> = named(wanted).map(pair).collect();
        if !pairs.is_empty() {
            fields.push(format!("{wanted}: {}", map(pairs)));
        }
    }
    let lookups = options.split(|(name, _)| name == LOOKUP[0]).skip(1).zip(named(LOOKUP[0]));
    let lookups: Vec<String> = lookups.map(|(rest, (_, from))| lookup(from, rest)).collect();
    if !lookups.is_empty() {
        fields.push(format!("lookup: {}", list(lookups.into_iter())));
    }
    let is_single = |name: &str| !LISTS.iter().chain(&PAIRS).chain(&LOOKUP).any(|known| *known == name);
    fields.extend(options.iter().filter(|(name, _)| is_single(name)).map(
        |(name, value)| match name.as_str() {
            "id" | "query" | "newer_by" | "restore" => format!("{name}: {}", template(value)),
            _ => setting(name, &value.to_string()),
        },
    ));
    map(fields)
}

/// A lookup, and the settings that follow it.
fn lookup(from: &Template, rest: &[(String, Template)]) -> String {
    let of = |wanted: &str| -> Vec<String> {
        rest.iter().filter(|(name, _)| name == wanted).map(|(_, value)| template(value)).collect()
    };
    let by = of(LOOKUP[1]).concat();
    format!("{{ from: {}, by: {by}, take: {} }}", template(from), list(of(LOOKUP[2]).into_iter()))
}

pub(super) fn remote(remote: &Remote) -> String {
    let setting = |(name, value): &(String, Template)| match name.as_str() {
        "headers" | "succeeded" | "failed" => {
            format!("{name}: {}", list(value.to_string().lines().map(quoted)))
        }
        "repeatable" => format!("{name}: {value}"),
        "every" => format!("{name}: {}", Millis(value.to_string().parse().unwrap_or_default())),
        _ => format!("{name}: {}", template(value)),
    };
    map(remote.settings.iter().map(setting))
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
    let mut fields = vec![format!("{}: {}", condition.kind.word(), template(&condition.subject))];
    fields.extend(condition.settings.iter().map(|(name, value)| setting(name, value)));
    map(fields)
}

/// A setting of a copy or of a condition. Sizes are in bytes, and times in milliseconds.
fn setting(name: &str, value: &str) -> String {
    let number = value.parse::<u64>().unwrap_or_default();
    match name {
        "newer_than" | "older_than" | "stable_for" => format!("{name}: {}", Millis(number)),
        "min_size" | "max_size" | "max_rate" => format!("{name}: {}", bytes(number)),
        _ => format!("{name}: {value}"),
    }
}
