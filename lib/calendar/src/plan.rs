//! Compiled schedules, and the cache through which the leader queries them.

use std::collections::HashMap;

use berth_types::code::Code;
use berth_types::encoding::hash;
use berth_types::job_spec::{Calendar, Owner, Pattern, When};
use berth_types::time::{Millis, Timestamp};

use crate::pattern::{Source, unix};
use crate::zone::{self, Instant, Precision};
use crate::{Mistake, Part};

/// A schedule that is understood.
#[derive(Debug)]
pub struct Plan {
    patterns: Vec<Source>,
    except: Vec<Source>,
    not_before: Timestamp,
    not_after: Timestamp,
    /// That of all patterns.
    precision: Precision,
}

/// How many questions a search asks patterns and exceptions. A day that is left out as a whole costs as much as an
/// instant, so this is enough for centuries of such days.
const QUESTIONS_MAX: usize = 200_000;

impl Plan {
    /// Reads the texts of a schedule.
    ///
    /// # Errors
    /// All mistakes in the texts and the time zone; or that the schedule never fires.
    pub fn new(when: &When, owner: Owner<'_>) -> Result<Plan, Vec<Mistake>> {
        let mut mistakes = Vec::new();
        let zone = (!when.timezone.is_empty()).then(|| zone::find(&when.timezone)).transpose();
        let zone = zone.unwrap_or_else(|mistake| {
            mistakes.push(mistake.at(Part::TimeZone));
            None
        });
        let mut read = |patterns: &[Pattern], part: fn(usize) -> Part| -> Vec<Source> {
            let read = |pattern| Source::read(pattern, zone.as_ref(), when.dst, owner);
            let read = patterns.iter().map(read).enumerate();
            read.filter_map(|(at, source)| source.map_err(|mistake| mistakes.push(mistake.at(part(at)))).ok())
                .collect()
        };
        let patterns = read(&when.patterns, Part::Pattern);
        let plan = Plan {
            precision: patterns.iter().map(Source::precision).min().unwrap_or(Precision::Minute),
            patterns,
            except: read(&when.except, Part::Except),
            not_before: when.not_before.unwrap_or(Timestamp(0)),
            not_after: when.not_after.unwrap_or(Timestamp::FAR),
        };
        if mistakes.is_empty() {
            mistakes.extend(plan.check(when).err());
        }
        if mistakes.is_empty() { Ok(plan) } else { Err(mistakes) }
    }

    /// The first instant after `after`. `None` when nothing follows. It is also `None` if the exceptions leave out so many
    /// instants in a row that `QUESTIONS_MAX` is reached.
    pub fn next_after(&self, after: Timestamp) -> Option<Instant> {
        let after = after.max(self.not_before - Millis(1));
        let mut nexts: Vec<Option<Instant>> =
            self.patterns.iter().map(|pattern| pattern.next_after(after)).collect();
        for _ in 0..QUESTIONS_MAX / (self.patterns.len() + self.except.len()).max(1) {
            let next = nexts.iter().flatten().min_by_key(|next| next.at).copied()?;
            if next.at > self.not_after {
                return None;
            }
            let left_out = self.except.iter().filter_map(|source| source.covers(next.at, self.precision));
            let Some(left_out) = left_out.max() else { return Some(next) };
            for (pattern, next) in self.patterns.iter().zip(&mut nexts) {
                if next.is_some_and(|next| next.at <= left_out) {
                    *next = pattern.next_after(left_out);
                }
            }
        }
        None
    }

    /// Refuses a schedule that has cron expressions of both dialects, because its text could not say which is which. Also
    /// refuses limits and exceptions that leave nothing.
    fn check(&self, when: &When) -> Result<(), Mistake> {
        let has = |is_meant: fn(&Pattern) -> bool| when.patterns.iter().chain(&when.except).any(is_meant);
        if has(|pattern| matches!(pattern, Pattern::Cron(_)))
            && has(|pattern| matches!(pattern, Pattern::Quartz(_)))
        {
            let message = "the schedule has cron expressions of two dialects";
            return Err(Mistake::unclear(message, "write all of them in the same dialect"));
        }
        let has_instants = self.patterns.iter().any(|pattern| pattern.next_after(Timestamp(0)).is_some());
        if has_instants && self.next_after(Timestamp(0)).is_none() {
            let message = "the schedule never fires: its limits and exceptions leave no instant";
            return Err(Mistake::new(
                Code::ScheduleRange,
                message,
                "check `not_before`, `not_after` and `except`",
            ));
        }
        Ok(())
    }
}

/// The most plans that are kept. When there are more, all are made again.
const PLANS_MAX: usize = 100_000;
/// After this time, all plans are made again. So a server uses new time zone data without a restart.
const KEPT_FOR: Millis = Millis::from_secs(86_400);
/// The number of answers that each plan remembers.
const ANSWERS: usize = 4;

/// The plans of all schedules that a leader has looked at. Jobs with the same schedule share one, and an instant
/// that all of them ask for is computed once.
#[derive(Debug, Default)]
pub struct Plans {
    /// By the hash of the schedule.
    plans: HashMap<u128, Known>,
    /// The instant from which all plans are made again.
    old_at: Timestamp,
}

#[derive(Debug)]
struct Known {
    /// `None` for a schedule that this release does not understand.
    plan: Option<Plan>,
    /// The latest questions with their answers, and the position of the next one.
    answers: [(Timestamp, Option<Timestamp>); ANSWERS],
    next: usize,
}

impl Plans {
    fn known(&mut self, when: &When, owner: Owner<'_>) -> &mut Known {
        let key = if differs_by_owner(when) {
            hash::of(&(when, (owner.tenant, owner.job)))
        } else {
            hash::of(when)
        };
        self.plans.entry(key).or_insert_with(|| Known {
            plan: Plan::new(when, owner).ok(),
            answers: [(Timestamp::FAR, None); ANSWERS],
            next: 0,
        })
    }
}

impl Calendar for Plans {
    fn understands(&mut self, when: &When, owner: Owner<'_>) -> bool {
        self.known(when, owner).plan.is_some()
    }

    fn next_after(&mut self, when: &When, owner: Owner<'_>, after: Timestamp) -> Option<Timestamp> {
        if self.plans.len() >= PLANS_MAX || after >= self.old_at {
            self.plans.clear();
            self.old_at = after + KEPT_FOR;
        }
        let known = self.known(when, owner);
        if let Some((_, answer)) = known.answers.iter().find(|(asked, _)| *asked == after) {
            return *answer;
        }
        let answer = known.plan.as_ref()?.next_after(after).map(|next| next.at);
        known.answers[known.next] = (after, answer);
        known.next = (known.next + 1) % ANSWERS;
        answer
    }
}

/// True if the schedule means other instants for each job, because `H` is in it.
pub fn differs_by_owner(when: &When) -> bool {
    let differs = |pattern: &Pattern| matches!(pattern, Pattern::Cron(text) if unix::differs_by_owner(text));
    when.patterns.iter().chain(&when.except).any(differs)
}
