//! Unix cron expressions. They are parsed by `croner`, after rewriting the constructs that it lacks or
//! interprets differently.
//!
//! One of those is `H`, as in Jenkins, which spreads jobs over time. With `H * * * *`, each job runs at a
//! fixed minute that is derived from its tenant and name. `H/15` might become `7-59/15`.

use berth_types::encoding::hash;
use berth_types::job_spec::ScheduleOwner;
use croner::parser::CronParser;

use crate::ScheduleDiagnostic;
use crate::civil::ParsedPattern;
use crate::diagnostic::quote;
use crate::pattern::fields::{self, DAY, Fields, HOUR, MINUTE, WEEKDAY};

/// The range from which the hash symbol `H` picks a value, for each field except the year. Days stop at 28 so
/// that the chosen day exists in every month.
const HASH_RANGES: [(u64, u64); 6] = [(0, 59), (0, 59), (0, 23), (1, 28), (1, 12), (0, 6)];

/// Parses an expression. `H` is replaced with a value derived from a hash of the job that owns the schedule.
pub(crate) fn parse(text: &str, owner: ScheduleOwner<'_>) -> Result<ParsedPattern, ScheduleDiagnostic> {
    if text.contains("TZ=") {
        let message = format!("{} contains a time zone", quote(text));
        return Err(ScheduleDiagnostic::invalid(message, "set the schedule's `timezone` instead"));
    }

    let original = fields::split(text)?;
    let mut fields = original.clone();
    for (at, field) in fields.iter_mut().enumerate() {
        // A leading `+` on the weekday combines it with the day of the month using AND.
        let has_plus = at == WEEKDAY && field.starts_with('+');
        let (plus, list) = field.split_at(usize::from(has_plus));

        let rewritten = match list {
            "*" => "*".to_owned(),
            "?" if at == DAY || at == WEEKDAY => "*".to_owned(),
            list => {
                let items: Option<Vec<String>> =
                    list.split(',').map(|item| rewrite(item, at, owner)).collect();
                items.ok_or_else(|| invalid_field(&original, at))?.join(",")
            }
        };
        *field = format!("{plus}{rewritten}");
    }

    let parser = CronParser::builder().sloppy_ranges(true).build();
    let pattern = fields::parse(parser, &fields, &original)?;
    Ok(ParsedPattern::new(pattern, &original[HOUR], &original[MINUTE]))
}

/// Returns whether the expression contains the hash symbol `H`, which makes its fire times differ from job to
/// job.
pub(crate) fn depends_on_owner(text: &str) -> bool {
    text.split([' ', '\t', ',', '+']).any(|item| item.starts_with(['H', 'h']))
}

/// Rewrites one list item of the field at index `at` for `croner`. Returns `None` if the item is invalid.
fn rewrite(item: &str, at: usize, owner: ScheduleOwner<'_>) -> Option<String> {
    let (range, step) = match item.split_once('/') {
        Some((range, step)) => (range, Some(step)),
        None => (item, None),
    };
    if let Some(limits) = range.strip_prefix('H') {
        return resolve_hash(limits, step, at, owner);
    }

    match (range, step) {
        ("", _) => None,
        _ if item.contains('?') => None,
        // A `*` within a list still counts as restricting a day field. `croner` checks only the first item
        // for `*`, so spell out the range.
        ("*", None) if at == DAY => Some("1-31".to_owned()),
        ("*", None) if at == WEEKDAY => Some("0-6".to_owned()),
        // End the range on Saturday. Otherwise, `croner` would step on to 7, which is Sunday again.
        (start, Some(step)) if at == WEEKDAY && start != "*" && !start.contains('-') => {
            Some(format!("{start}-6/{step}"))
        }
        _ => Some(item.to_owned()),
    }
}

fn invalid_field(original: &Fields, at: usize) -> ScheduleDiagnostic {
    match HASH_RANGES.get(at) {
        Some((first, last)) if depends_on_owner(&original[at]) => ScheduleDiagnostic::invalid(
            format!("invalid field {}", quote(&original[at])),
            format!(
                "`H` picks a value from {first} to {last} in this field; `H({first}-5)` and `H/5` \
                 are also valid"
            ),
        ),
        _ => fields::invalid_field(original, at),
    }
}

/// Resolves a hash item (`H`, `H(0-29)` or `H/15`) to concrete values. The result is always the same for a
/// given job and field.
fn resolve_hash(limits: &str, step: Option<&str>, at: usize, owner: ScheduleOwner<'_>) -> Option<String> {
    let (first, last) = *HASH_RANGES.get(at)?;
    let (from, to) = match limits {
        "" => (first, last),
        limits => {
            let (from, to) = limits.strip_prefix('(')?.strip_suffix(')')?.split_once('-')?;
            (from.parse().ok()?, to.parse().ok()?)
        }
    };
    if from < first || to > last || from > to {
        return None;
    }

    let hash = hash::checksum(&(owner.tenant, (owner.job, at as u64)));
    let choose = |among: u64| from + hash.below(among);
    let values = to - from + 1;
    let Some(step) = step else { return Some(choose(values).to_string()) };

    let step: u64 = step.parse().ok()?;
    if step == 0 {
        return None;
    }

    // With a step, the hash picks only where the sequence starts.
    let start = choose(step.min(values));
    Some(format!("{start}-{to}/{step}"))
}
