//! Decides which generations retention keeps (`docs/design/transfers.md#retention`). It does no I/O and reads no clock.
//!
//! A policy has a count for each of four *units*: runs, days, weeks and months. For a count of N, it keeps the
//! newest run in each of the last N units that have a complete generation, as restic and Borg do.
//!
//! A generation is *pinned* if no later one covers its scope, as after a filter was added. It stays for twice as
//! many units as the policy keeps. The generations in between are deleted and cannot be counted, so each one
//! carries its [`Ordinals`], and its age is the difference to the highest ones.

use std::collections::HashSet;
use std::fmt;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::generation::Generation;
use super::manifest::Trailer;
use crate::spec::options::Options;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unit {
    Run,
    Day,
    Week,
    Month,
}

const UNITS: [Unit; 4] = [Unit::Run, Unit::Day, Unit::Week, Unit::Month];

impl Unit {
    /// Returns a name for the run, or the day, ISO week or month in UTC, that a generation belongs to.
    fn of(self, trailer: &Trailer) -> String {
        let format = match self {
            Unit::Run => return trailer.run.clone(),
            Unit::Day => "%F",
            Unit::Week => "%G-W%V",
            Unit::Month => "%Y-%m",
        };
        let time = Timestamp::from_millisecond(trailer.time_ms).unwrap_or_default();
        TimeZone::UTC.to_datetime(time).strftime(format).to_string()
    }
}

/// How many runs, days, weeks and months are kept.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy([u64; 4]);

impl Policy {
    pub(super) fn new(runs: u64, options: &Options) -> Policy {
        Policy([runs, options.keep_daily, options.keep_weekly, options.keep_monthly])
    }
}

/// The numbers of runs, days, weeks and months in which a series had completed a backup, up to a generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ordinals([u64; 4]);

impl Ordinals {
    /// Returns the ordinals of the generation `own` in a sorted list. Retries, late runs and backups that overlap
    /// do not advance them, so an age is never overestimated.
    pub(super) fn of(own: &str, generations: &[Generation]) -> Ordinals {
        let others = || generations.iter().filter(|it| it.name != own && is_complete(it));
        let mut ordinals = Ordinals::highest(others());

        let newest = generations.iter().rfind(|it| is_complete(it));
        let Some(newest) = newest.filter(|it| it.name == own) else { return ordinals };
        for (ordinal, unit) in ordinals.0.iter_mut().zip(UNITS) {
            let name = unit.of(&newest.trailer);
            let is_new = others().all(|other| unit.of(&other.trailer) != name);
            *ordinal = ordinal.saturating_add(is_new.into());
        }
        ordinals
    }

    fn highest<'a>(generations: impl Iterator<Item = &'a Generation>) -> Ordinals {
        let mut highest = Ordinals::default();
        for generation in generations {
            for (highest, ordinal) in highest.0.iter_mut().zip(generation.trailer.ordinals.0) {
                *highest = ordinal.max(*highest);
            }
        }
        highest
    }
}

/// The further runs, days, weeks and months that must all have a complete backup before a pin ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Remaining([u64; 4]);

impl fmt::Display for Remaining {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        for (count, unit) in self.0.into_iter().zip(UNITS).filter(|(count, _)| *count > 0) {
            let plural = if count == 1 { "" } else { "s" };
            parts.push(match unit {
                Unit::Run => format!("{count} more backup{plural}"),
                Unit::Day => format!("backups on {count} more day{plural}"),
                Unit::Week => format!("backups in {count} more week{plural}"),
                Unit::Month => format!("backups in {count} more month{plural}"),
            });
        }
        formatter.write_str(&parts.join(" and "))
    }
}

/// What retention does with the generations of a location.
#[derive(Debug, Default)]
pub(super) struct Decision<'a> {
    pub(super) expired: Vec<&'a Generation>,
    /// The generations that stay because no later one covers their scope.
    pub(super) pinned: Vec<(&'a Generation, Remaining)>,
}

/// Applies a policy to the sorted generations of one series, after the one named `own` has been written.
///
/// - The complete generations of a run stay or expire together, so retries cannot push out older backups.
/// - Incomplete generations displace no complete ones, and cover none.
/// - Damaged generations are ignored: they neither count nor expire.
/// - The generation of a trial neither counts nor covers, and expires once as many runs have followed it as are kept.
/// - `own` always stays.
pub(super) fn decide<'a>(generations: &'a [Generation], policy: Policy, own: &str) -> Decision<'a> {
    let intact: Vec<&Generation> =
        generations.iter().filter(|it| !it.is_damaged && !it.trailer.trial).collect();
    let kept_runs = kept_runs(&intact, policy);
    let kept_incomplete = kept_incomplete(&intact, policy);
    let now = Ordinals::highest(intact.iter().copied().filter(|it| is_complete(it)));

    let mut decision = Decision::default();
    for (position, generation) in intact.iter().copied().enumerate() {
        let later = &intact[position + 1..];
        if let Some(remaining) = pin(generation, later, policy, now) {
            decision.pinned.push((generation, remaining));
            continue;
        }

        let is_kept = if generation.trailer.complete {
            kept_runs.contains(generation.trailer.run.as_str())
        } else {
            kept_incomplete.contains(generation.name.as_str())
        };
        if !is_kept && generation.name != own {
            decision.expired.push(generation);
        }
    }

    let Policy([runs, ..]) = policy;
    for (position, trial) in generations.iter().enumerate().filter(|(_, it)| it.trailer.trial) {
        let later = generations[position..].iter().filter(|it| is_complete(it));
        let later_runs: HashSet<&String> = later.map(|it| &it.trailer.run).collect();
        if later_runs.len() as u64 >= runs && trial.name != own {
            decision.expired.push(trial);
        }
    }
    decision
}

fn is_complete(generation: &Generation) -> bool {
    generation.trailer.complete && !generation.is_damaged && !generation.trailer.trial
}

/// Returns the runs whose complete generations the policy keeps.
fn kept_runs<'a>(generations: &[&'a Generation], policy: Policy) -> HashSet<&'a str> {
    let mut kept = HashSet::new();
    for (count, unit) in policy.0.into_iter().zip(UNITS) {
        let mut seen = HashSet::new();
        for Generation { trailer, .. } in generations.iter().copied().rev().filter(|it| is_complete(it)) {
            if (seen.len() as u64) < count && seen.insert(unit.of(trailer)) {
                kept.insert(trailer.run.as_str());
            }
        }
    }
    kept
}

/// Returns the names of the incomplete generations that stay: the newest of each run that has no complete one.
/// There are at most as many as the policy keeps runs, and none is older than all of those runs.
fn kept_incomplete<'a>(generations: &[&'a Generation], policy: Policy) -> HashSet<&'a str> {
    let Policy([runs, ..]) = policy;
    let completed: HashSet<&String> =
        generations.iter().filter(|it| is_complete(it)).map(|it| &it.trailer.run).collect();

    let mut complete_runs = HashSet::new();
    let mut incomplete_runs = HashSet::new();
    let mut kept = HashSet::new();
    for Generation { name, trailer, .. } in generations.iter().copied().rev() {
        if complete_runs.len() as u64 >= runs || kept.len() as u64 >= runs {
            break;
        }

        if trailer.complete {
            complete_runs.insert(&trailer.run);
        } else if !completed.contains(&trailer.run) && incomplete_runs.insert(&trailer.run) {
            kept.insert(name.as_str());
        }
    }
    kept
}

/// Returns how long a generation stays because none of the `later` ones covers its scope, if it does.
fn pin(generation: &Generation, later: &[&Generation], policy: Policy, now: Ordinals) -> Option<Remaining> {
    let Trailer { complete, scope, ordinals, .. } = &generation.trailer;
    let mut successors = later.iter().filter(|it| it.trailer.complete || !complete).peekable();
    successors.peek()?;
    if successors.any(|it| it.trailer.scope.covers(scope)) {
        return None;
    }

    let remaining: [u64; 4] = std::array::from_fn(|unit| {
        let age = now.0[unit].saturating_sub(ordinals.0[unit]);
        (2 * policy.0[unit]).saturating_sub(age)
    });
    (remaining != [0; 4]).then_some(Remaining(remaining))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::generation::sort;
    use super::super::series::Scope;
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    /// Applies retention to generations written as letters, from the oldest to the newest. Each letter is a
    /// run, in lowercase if the attempt is incomplete, and `?` is damaged. Returns the generations that stay.
    fn retained(history: &str, runs: u64, own: usize) -> String {
        let generation = |(time_ms, run): (i64, char)| Generation {
            name: time_ms.to_string(),
            trailer: Trailer {
                time_ms,
                run: run.to_ascii_lowercase().to_string(),
                complete: !run.is_ascii_lowercase(),
                ..Trailer::default()
            },
            is_damaged: run == '?',
            ..Generation::default()
        };
        let generations: Vec<Generation> = (0..).zip(history.chars()).map(generation).collect();
        let expired = decide(&generations, Policy([runs, 0, 0, 0]), &own.to_string()).expired;
        let stays = |index: &usize| expired.iter().all(|generation| generation.name != index.to_string());
        history.char_indices().filter(|(index, _)| stays(index)).map(|(_, run)| run).collect()
    }

    #[test]
    fn keeps_newest_generations_and_own() {
        assert_eq!(retained("ABCD", 2, 3), "CD");
        assert_eq!(retained("ABCD", 2, 0), "ACD");
    }

    #[test]
    fn incomplete_generations_displace_no_complete_one() {
        assert_eq!(retained("Abcd", 1, 3), "Ad");
        assert_eq!(retained("aBcD", 2, 3), "BcD");
        assert_eq!(retained("AbC", 1, 2), "C");
    }

    #[test]
    fn damaged_generations_neither_count_nor_expire() {
        assert_eq!(retained("?AB?C", 2, 4), "?B?C");
    }

    #[test]
    fn attempts_of_one_run_count_once() {
        assert_eq!(retained("ABB", 2, 2), "ABB");
        assert_eq!(retained("AAB", 2, 1), "AAB");
        assert_eq!(retained("AABC", 2, 3), "BC");
        assert_eq!(retained("AbB", 3, 2), "AB");
        assert_eq!(retained("Abb", 3, 2), "Ab");
        assert_eq!(retained("ABb", 3, 2), "ABb");
    }

    /// One backup of a generated history.
    #[derive(Debug, Clone)]
    struct Step {
        /// The time since the previous backup. With 0, it is a retry of the same run.
        hours: i64,
        complete: bool,
        /// A new `min_size`. A greater one narrows the scope.
        min_size: Option<u64>,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let hours = proptest::sample::select(vec![0, 1, 9, 24, 24, 100, 500]);
        let step = (hours, proptest::bool::weighted(0.85), proptest::option::weighted(0.15, 0..4_u64));
        let step = step.prop_map(|(hours, complete, min_size)| Step { hours, complete, min_size });
        proptest::collection::vec(step, 1..40)
    }

    fn policies() -> impl Strategy<Value = Policy> {
        let count = || prop_oneof![2 => Just(0), 1 => 1..4_u64];
        (1..4_u64, count(), count(), count())
            .prop_map(|(runs, days, weeks, months)| Policy([runs, days, weeks, months]))
    }

    /// Numbers the run, day, week and month of a generation, by other means than [`Unit::of`].
    fn units(trailer: &Trailer) -> [i64; 4] {
        let day = trailer.time_ms / (24 * HOUR_MS);
        let date = TimeZone::UTC.to_datetime(Timestamp::from_millisecond(trailer.time_ms).unwrap());
        // The epoch was a Thursday.
        [trailer.time_ms, day, (day + 3) / 7, i64::from(date.year()) * 12 + i64::from(date.month())]
    }

    /// Says whether a complete generation must exist, given every complete one that was written after it.
    fn must_exist(generation: &Trailer, later: &[Trailer], policy: Policy) -> bool {
        let own = units(generation);
        let is_covered = later.iter().any(|it| it.scope.min_size <= generation.scope.min_size);
        let later: Vec<[i64; 4]> = later.iter().map(units).filter(|it| it[0] != own[0]).collect();

        (0..4).any(|unit| {
            let newer: HashSet<i64> = later.iter().map(|it| it[unit]).filter(|it| *it != own[unit]).collect();
            let age = newer.len() as u64;
            let is_last_of_unit = later.iter().all(|it| it[unit] != own[unit]);
            (is_last_of_unit && age < policy.0[unit]) || (!is_covered && age < 2 * policy.0[unit])
        })
    }

    proptest! {
        /// Retention sees only what it has left so far, whereas the model sees the whole history.
        #[test]
        fn keeps_exactly_what_the_whole_history_calls_for(steps in steps(), policy in policies()) {
            let mut location: Vec<Generation> = Vec::new();
            let mut history: Vec<Trailer> = Vec::new();
            let mut trailer = Trailer::default();
            for step in steps {
                trailer.sequence += 1;
                trailer.time_ms += step.hours * HOUR_MS;
                trailer.started_ns = trailer.time_ms * 1_000_000;
                trailer.run = trailer.time_ms.to_string();
                trailer.complete = step.complete;
                trailer.scope = Scope { min_size: step.min_size.unwrap_or(trailer.scope.min_size), ..Scope::default() };

                let name = trailer.sequence.to_string();
                location.push(Generation { name: name.clone(), trailer: trailer.clone(), ..Generation::default() });
                sort(&mut location);
                let ordinals = Ordinals::of(&name, &location);
                location.last_mut().unwrap().trailer.ordinals = ordinals;
                history.extend(step.complete.then(|| trailer.clone()));

                let expired = decide(&location, policy, &name).expired;
                let expired: Vec<String> = expired.iter().map(|it| it.name.clone()).collect();
                location.retain(|it| !expired.contains(&it.name));
                prop_assert!(decide(&location, policy, &name).expired.is_empty(), "a second pass deletes more");

                let found: Vec<u64> = location.iter().filter(|it| is_complete(it)).map(|it| it.trailer.sequence).collect();
                let positions = (0..history.len()).filter(|at| must_exist(&history[*at], &history[at + 1..], policy));
                let expected: Vec<u64> = positions.map(|at| history[at].sequence).collect();
                prop_assert_eq!(found, expected);
            }
        }

        /// Overlapping backups see parts of a location, and damage hides other parts.
        #[test]
        fn partial_view_expires_nothing_that_the_whole_one_keeps(
            flags in proptest::collection::vec((any::<bool>(), any::<bool>(), 0..3_u64), 1..12),
            policy in policies(),
        ) {
            let generation = |(number, (complete, is_damaged, min_size)): (i64, (bool, bool, u64))| Generation {
                name: number.to_string(),
                trailer: Trailer {
                    time_ms: number * 10 * HOUR_MS,
                    run: number.to_string(),
                    complete,
                    scope: Scope { min_size, ..Scope::default() },
                    ..Trailer::default()
                },
                is_damaged,
                ..Generation::default()
            };
            let seen: Vec<Generation> = (0..).zip(flags).map(generation).collect();
            let whole: Vec<Generation> = seen.iter().map(|it| Generation { is_damaged: false, ..it.clone() }).collect();

            let expired_of_whole = decide(&whole, policy, "").expired;
            for expired in decide(&seen, policy, "").expired.into_iter().filter(|it| it.trailer.complete) {
                prop_assert!(!expired.is_damaged);
                prop_assert!(expired_of_whole.iter().any(|it| it.name == expired.name), "{}", expired.name);
            }
        }
    }
}
