//! Cron expressions of the Unix dialect. `croner` reads them, and what it lacks or understands in another way
//! is rewritten before.

use berth_types::encoding::hash;
use berth_types::job_spec::Owner;
use croner::parser::CronParser;

use crate::Mistake;
use crate::civil::Understood;
use crate::diagnostic::quote;
use crate::pattern::fields::{self, DAY, Fields, HOUR, MINUTE, WEEKDAY};

/// The values from which `H` chooses, by field. Years have none. Each month has the days up to 28.
const HASHED: [(u64, u64); 6] = [(0, 59), (0, 59), (0, 23), (1, 28), (1, 12), (0, 6)];

/// Reads an expression. `H` in it stands for a value that depends on the owner.
pub(crate) fn read(text: &str, owner: Owner<'_>) -> Result<Understood, Mistake> {
    if text.contains("TZ=") {
        let message = format!("{} names a time zone", quote(text));
        return Err(Mistake::unclear(message, "write the zone as the `timezone` of the schedule"));
    }
    let written = fields::split(text)?;
    let mut fields = written.clone();
    for (at, field) in fields.iter_mut().enumerate() {
        // A plus before the weekday joins it with the day of the month by "and".
        let (plus, list) = field.split_at(usize::from(at == WEEKDAY && field.starts_with('+')));
        let rewritten = match list {
            "*" => "*".to_owned(),
            "?" if at == DAY || at == WEEKDAY => "*".to_owned(),
            list => {
                let items: Option<Vec<String>> =
                    list.split(',').map(|item| rewrite(item, at, owner)).collect();
                items.ok_or_else(|| illegal(&written, at))?.join(",")
            }
        };
        *field = format!("{plus}{rewritten}");
    }
    let parser = CronParser::builder().sloppy_ranges(true).build();
    let pattern = fields::read(parser, &fields, &written)?;
    Ok(Understood::new(pattern, &written[HOUR], &written[MINUTE]))
}

/// True if the expression means other instants for each job.
pub(crate) fn differs_by_owner(text: &str) -> bool {
    text.split([' ', '\t', ',', '+']).any(|item| item.starts_with(['H', 'h']))
}

/// Writes an item of a list for `croner`. `None` if it is not legal.
fn rewrite(item: &str, at: usize, owner: Owner<'_>) -> Option<String> {
    let (range, step) = match item.split_once('/') {
        Some((range, step)) => (range, Some(step)),
        None => (item, None),
    };
    if let Some(limits) = range.strip_prefix('H') {
        return hashed(limits, step, at, owner);
    }
    match (range, step) {
        ("", _) => None,
        _ if item.contains('?') => None,
        // Only a day field that is nothing but `*` is unrestricted. `croner` looks at the first item.
        ("*", None) if at == DAY => Some("1-31".to_owned()),
        ("*", None) if at == WEEKDAY => Some("0-6".to_owned()),
        // The last day of a week is Saturday. `croner` would go on to 7, which is Sunday again.
        (start, Some(step)) if at == WEEKDAY && start != "*" && !start.contains('-') => {
            Some(format!("{start}-6/{step}"))
        }
        _ => Some(item.to_owned()),
    }
}

fn illegal(written: &Fields, at: usize) -> Mistake {
    match HASHED.get(at) {
        Some((first, last)) if written[at].contains('H') => Mistake::unclear(
            format!("{} cannot be understood", quote(&written[at])),
            format!(
                "`H` stands for a value from {first} to {last} here; `H({first}-5)` and `H/5` are possible, too"
            ),
        ),
        _ => fields::illegal(written, at),
    }
}

/// Chooses a value for `H`, `H(0-29)` or `H/15`. It is always the same for a job and a field.
fn hashed(limits: &str, step: Option<&str>, at: usize, owner: Owner<'_>) -> Option<String> {
    let (first, last) = *HASHED.get(at)?;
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
    let hash = hash::of(&(owner.tenant, (owner.job, at as u64)));
    let choose = |among: u64| from + u64::try_from(hash % u128::from(among)).unwrap_or(0);
    let values = to - from + 1;
    match step {
        None => Some(choose(values).to_string()),
        Some(step) => {
            let step: u64 = step.parse().ok().filter(|step| *step > 0)?;
            Some(format!("{}-{to}/{step}", choose(step.min(values))))
        }
    }
}
