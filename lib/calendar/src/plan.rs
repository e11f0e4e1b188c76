//! Compiled schedules, and the cache through which the leader queries them.
//!
//! A schedule fires at every time that matches one of its patterns (cron expressions, intervals or single
//! times) and none of its exceptions. The search keeps the next time of each pattern and takes the earliest.
//! If an exception covers that time, it advances the patterns past the excluded period and repeats.
//!
//! The leader is the server that starts the scheduled runs of all tenants, so one schedule must not keep it
//! busy. Work is therefore counted and limited in evaluations, each being one look at a pattern or exception.
//! A schedule's owner is its tenant, job and business calendar, on which its times can depend.

use std::collections::BTreeMap;

use berth_types::code::Code;
use berth_types::encoding::canonical::Digested;
use berth_types::job_spec::{Calendar, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::business::BusinessCalendar;
use berth_types::time::{Millis, Timestamp};
use indexmap::IndexMap;
use jiff::tz::TimeZone;

use crate::business::Adjustment;
use crate::diagnostic::diagnose_patterns;
use crate::pattern::{Source, steps, unix};
use crate::zone::{self, FireTime, Precision};
use crate::{Part, ScheduleDiagnostic};

/// A parsed and validated schedule.
#[derive(Debug)]
pub struct CompiledSchedule {
    patterns: Vec<Source>,
    except: Vec<Source>,
    business_days: Option<Adjustment>,
    not_before: Timestamp,
    not_after: Timestamp,
    /// The finest precision among the patterns.
    precision: Precision,
}

/// The maximum number of pattern and exception evaluations in one search for the next fire time. Skipping a
/// fully excluded day takes a single step, so this is enough to skip centuries.
pub(crate) const EVALUATIONS_MAX: usize = 200_000;

impl CompiledSchedule {
    /// Compiles the schedule of a new spec.
    ///
    /// # Errors
    /// Like [`CompiledSchedule::stored`]. Also rejects cron steps that are longer than their field.
    pub fn new(
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
    ) -> Result<CompiledSchedule, Vec<ScheduleDiagnostic>> {
        let plan = CompiledSchedule::stored(when, owner)?;

        let errors = diagnose_patterns(when, |pattern| match pattern {
            Pattern::Cron(text) | Pattern::Quartz(text) if !text.starts_with('@') => {
                steps::reject_overlong(text)
            }
            Pattern::Cron(_) | Pattern::Quartz(_) | Pattern::Every(_) | Pattern::At(_) | Pattern::Iso(_) => {
                None
            }
        });
        if errors.is_empty() { Ok(plan) } else { Err(errors) }
    }

    /// Compiles the schedule of a stored job, which fires even if [`CompiledSchedule::new`] would reject it.
    ///
    /// # Errors
    /// Returns every error in the patterns and the time zone, or a single error if the schedule never fires.
    pub fn stored(
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
    ) -> Result<CompiledSchedule, Vec<ScheduleDiagnostic>> {
        CompiledSchedule::compile(when, owner, &mut 0)
    }

    fn compile(
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        evaluations: &mut u64,
    ) -> Result<CompiledSchedule, Vec<ScheduleDiagnostic>> {
        let mut diagnostics = Vec::new();
        let mut zone = None;
        if !when.timezone.is_empty() {
            match zone::find(&when.timezone) {
                Ok(found) => zone = Some(found),
                Err(diagnostic) => diagnostics.push(diagnostic.at(Part::TimeZone)),
            }
        }

        let mut read = |patterns: &[Pattern], part: fn(usize) -> Part| -> Vec<Source> {
            let mut sources = Vec::new();
            for (index, pattern) in patterns.iter().enumerate() {
                match Source::parse(pattern, zone.as_ref(), when.dst, owner) {
                    Ok(source) => sources.push(source),
                    Err(diagnostic) => diagnostics.push(diagnostic.at(part(index))),
                }
            }
            sources
        };
        let patterns = read(&when.patterns, Part::Pattern);
        let plan = CompiledSchedule {
            precision: patterns.iter().map(Source::precision).min().unwrap_or(Precision::Minute),
            patterns,
            except: read(&when.except, Part::Except),
            business_days: when.business_days.clone().map(|rule| Adjustment {
                rule,
                calendar: owner.calendar.cloned().unwrap_or_else(|| BusinessCalendar::default().into()),
                zone: zone.unwrap_or(TimeZone::UTC),
            }),
            not_before: when.not_before.unwrap_or(Timestamp(0)),
            not_after: when.not_after.unwrap_or(Timestamp::MAX),
        };

        if !diagnostics.is_empty() {
            return Err(diagnostics);
        }

        plan.check(when, evaluations).map_err(|diagnostic| vec![diagnostic])?;
        Ok(plan)
    }

    /// Returns the first fire time after `after`. Returns `None` if the schedule has ended, or if the
    /// exceptions exclude so many consecutive times that `EVALUATIONS_MAX` is reached.
    pub fn next_after(&self, after: Timestamp) -> Option<FireTime> {
        self.search(after, &mut 0)
    }

    /// Like [`CompiledSchedule::next_after`], and adds the work that it took to `evaluations`.
    fn search(&self, after: Timestamp, evaluations: &mut u64) -> Option<FireTime> {
        let Some(adjustment) = &self.business_days else { return self.search_patterns(after, evaluations) };
        adjustment.next_after(after, evaluations, |after, spent| self.search_patterns(after, spent))
    }

    /// Returns when the run for a fire time starts, if `business_days` moves it to another day.
    pub fn moved(&self, time: FireTime) -> Option<Timestamp> {
        self.business_days.as_ref()?.moved(time, &mut 0)
    }

    /// Like [`CompiledSchedule::search`], without regard to business days.
    fn search_patterns(&self, after: Timestamp, evaluations: &mut u64) -> Option<FireTime> {
        let sources = (self.patterns.len() + self.except.len()).max(1);
        let after = after.max(self.not_before - Millis(1));
        let mut candidates: Vec<Option<FireTime>> =
            self.patterns.iter().map(|pattern| pattern.next_after(after)).collect();

        for _ in 0..EVALUATIONS_MAX / sources {
            *evaluations += sources as u64;
            let next = candidates.iter().flatten().min_by_key(|next| next.at).copied()?;
            if next.at > self.not_after {
                return None;
            }

            let excluded = self.except.iter().filter_map(|source| source.covers(next.at, self.precision));
            let Some(excluded) = excluded.max() else { return Some(next) };

            // Move every pattern past the end of the excluded period.
            for (pattern, next) in self.patterns.iter().zip(&mut candidates) {
                if next.is_some_and(|next| next.at <= excluded) {
                    *next = pattern.next_after(excluded);
                }
            }
        }
        None
    }

    /// Validates the schedule as a whole. Rejects a mix of cron dialects, which the spec syntax cannot
    /// represent, and bounds or exceptions that exclude every fire time.
    fn check(&self, when: &Recurrence, evaluations: &mut u64) -> Result<(), ScheduleDiagnostic> {
        let has = |matches: fn(&Pattern) -> bool| when.patterns.iter().chain(&when.except).any(matches);
        if has(|pattern| matches!(pattern, Pattern::Cron(_)))
            && has(|pattern| matches!(pattern, Pattern::Quartz(_)))
        {
            let message = "the schedule mixes two cron dialects";
            return Err(ScheduleDiagnostic::invalid(message, "use the same dialect for all expressions"));
        }

        let can_fire = self.patterns.iter().any(|pattern| pattern.next_after(Timestamp(0)).is_some());
        if can_fire && self.search_patterns(Timestamp(0), evaluations).is_none() {
            let message = "the schedule never fires: its bounds and exceptions exclude every time";
            return Err(ScheduleDiagnostic::new(
                Code::ScheduleRange,
                message,
                "check `not_before`, `not_after` and `except`",
            ));
        }
        Ok(())
    }
}

/// Bounds the work of a request that searches schedules repeatedly. Once it is exhausted, nothing is found any more.
#[derive(Debug, Default)]
pub struct SearchBudget {
    evaluations: u64,
}

impl SearchBudget {
    const EVALUATIONS_MAX: u64 = 5 * EVALUATIONS_MAX as u64;

    /// Like [`CompiledSchedule::stored`]. Returns `None` if the schedule is invalid or the budget is exhausted.
    pub fn compile(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> Option<CompiledSchedule> {
        if self.is_exhausted() {
            return None;
        }

        CompiledSchedule::compile(when, owner, &mut self.evaluations).ok()
    }

    /// Like [`CompiledSchedule::next_after`]. Also returns `None` if the budget is exhausted.
    pub fn next_after(&mut self, schedule: &CompiledSchedule, after: Timestamp) -> Option<Timestamp> {
        if self.is_exhausted() {
            return None;
        }

        let next = schedule.search(after, &mut self.evaluations)?;
        Some(next.at)
    }

    pub fn is_exhausted(&self) -> bool {
        self.evaluations >= Self::EVALUATIONS_MAX
    }
}

/// The cache is cleared when its schedules have this many patterns and exceptions in total.
const CACHE_PATTERNS_MAX: usize = 200_000;
/// This many holidays take about as much memory as a pattern. They count toward the cache's size, because an
/// entry keeps its calendar in memory even after the tenant has replaced it.
const HOLIDAYS_PER_PATTERN: usize = 32;
/// The cache is cleared at this interval, so that a server picks up new time zone data without a restart.
const CACHE_TTL: Millis = Millis::from_secs(86_400);
/// The number of results memoized per schedule.
const MEMO_SIZE: usize = 4;

/// The leader's cache of compiled schedules. Jobs with the same schedule share an entry, so their next fire
/// time is computed only once.
#[derive(Debug, Default)]
pub struct ScheduleCache {
    /// The key is the whole schedule. With a checksum, one tenant could craft a collision and so change the
    /// fire times of another tenant's job.
    entries: IndexMap<Recurrence, BTreeMap<OwnerKey, CacheEntry>>,
    /// The position in `entries` of the latest query. Each job needs several queries in a row, and comparing its
    /// schedule costs much less than hashing it.
    latest: usize,
    /// The number of patterns and exceptions in `entries`.
    patterns: usize,
    /// When the cache is next cleared.
    expires_at: Timestamp,
    evaluations: u64,
}

/// The parts of a [`ScheduleOwner`] that a schedule's fire times depend on. The others are `None`.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct OwnerKey {
    tenant: Option<String>,
    job: Option<String>,
}

impl OwnerKey {
    fn of(when: &Recurrence, owner: ScheduleOwner<'_>) -> OwnerKey {
        if depends_on_owner(when) {
            OwnerKey { tenant: Some(owner.tenant.to_owned()), job: Some(owner.job.to_owned()) }
        } else if owner.calendar.is_some() {
            OwnerKey { tenant: Some(owner.tenant.to_owned()), job: None }
        } else {
            OwnerKey::default()
        }
    }
}

#[derive(Debug)]
struct CacheEntry {
    /// The business calendar that `plan` was compiled with.
    calendar: Option<Digested<BusinessCalendar>>,
    /// The compiled schedule, or the reason why this release cannot compile it.
    plan: Result<CompiledSchedule, Vec<ScheduleDiagnostic>>,
    /// A ring buffer of recent `next_after` arguments and results. `next` is its write position.
    memo: [(Timestamp, Option<Timestamp>); MEMO_SIZE],
    next: usize,
}

impl ScheduleCache {
    fn entry(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> &mut CacheEntry {
        let is_latest = self.entries.get_index(self.latest).is_some_and(|(latest, _)| latest == when);
        if !is_latest {
            self.latest = match self.entries.get_index_of(when) {
                Some(position) => position,
                None => self.entries.insert_full(when.clone(), BTreeMap::new()).0,
            };
        }

        let by_owner = &mut self.entries[self.latest];
        let key = OwnerKey::of(when, owner);
        if by_owner.get(&key).is_some_and(|entry| entry.calendar.as_ref() != owner.calendar) {
            by_owner.remove(&key);
        }

        by_owner.entry(key).or_insert_with(|| {
            self.patterns += when.patterns.len() + when.except.len();
            self.patterns +=
                owner.calendar.map_or(0, |calendar| calendar.holidays().len() / HOLIDAYS_PER_PATTERN);
            CacheEntry {
                calendar: owner.calendar.cloned(),
                plan: CompiledSchedule::compile(when, owner, &mut self.evaluations),
                // Nothing fires after the largest timestamp, so unused slots hold a correct result.
                memo: [(Timestamp::MAX, None); MEMO_SIZE],
                next: 0,
            }
        })
    }
}

impl Calendar for ScheduleCache {
    fn supports(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> bool {
        self.entry(when, owner).plan.is_ok()
    }

    fn rejection(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> Option<String> {
        let diagnostics = self.entry(when, owner).plan.as_ref().err()?;
        diagnostics.first().map(|diagnostic| diagnostic.message.clone())
    }

    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        // This crate has no clock, so the queried time stands in for the current one.
        if self.patterns >= CACHE_PATTERNS_MAX || after >= self.expires_at {
            self.entries.clear();
            self.patterns = 0;
            self.expires_at = after + CACHE_TTL;
        }

        let entry = self.entry(when, owner);
        if let Some((_, result)) = entry.memo.iter().find(|(key_time, _)| *key_time == after) {
            return *result;
        }

        let mut evaluations = 0;
        let result = entry.plan.as_ref().ok()?.search(after, &mut evaluations).map(|next| next.at);
        entry.memo[entry.next] = (after, result);
        entry.next = (entry.next + 1) % MEMO_SIZE;
        self.evaluations += evaluations;
        result
    }

    fn start_of(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>, time: Timestamp) -> Timestamp {
        let mut evaluations = 0;
        let moved = self.entry(when, owner).plan.as_ref().ok().and_then(|plan| {
            let found = plan.search(time - Millis(1), &mut evaluations)?;
            plan.business_days.as_ref()?.moved(found, &mut evaluations)
        });
        self.evaluations += evaluations;
        moved.unwrap_or(time)
    }

    fn wall_clock(&self, zone: &str, time: Timestamp) -> Timestamp {
        let zone = if zone.is_empty() { None } else { zone::find(zone).ok() };
        let local = zone.and_then(|zone| time.in_zone(&zone));
        let offset_ms = local.map_or(0, |local| i64::from(local.offset().seconds()) * 1000);
        Timestamp(time.0.saturating_add_signed(offset_ms))
    }

    fn evaluations(&self) -> u64 {
        self.evaluations
    }
}

/// Returns whether the schedule contains the cron hash symbol `H`, which makes its fire times differ from job
/// to job.
pub fn depends_on_owner(when: &Recurrence) -> bool {
    let differs = |pattern: &Pattern| matches!(pattern, Pattern::Cron(text) if unix::depends_on_owner(text));
    when.patterns.iter().chain(&when.except).any(differs)
}
