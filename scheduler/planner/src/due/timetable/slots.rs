//! Lists a job's logical dates. What is stored about a day takes precedence over what the present triggers would give it:
//!
//! 1. its date in the job's ledger;
//! 2. its time under a schedule that the job has had before it inherited its dates;
//! 3. the date of its run, for a day that has run under other triggers and is in no ledger, such as one that was
//!    backfilled, or that ran before the job had a schedule;
//! 4. otherwise, the time that the sources share (`days.rs`). Where 1 or 2 are complete, such a time was never due, and no
//!    period needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use berth_state::State;
use berth_state::runs::DAY_MARGIN;
use berth_types::id::RunId;
use berth_types::model::{Outcome, OutcomeKind, RootCause, RunCause};
use berth_types::time::{Millis, Timestamp};

use super::Timetable;
use super::calendar::{DAY_MS, LimitedCalendar, around, day_in, previous_time};
use super::source::Source;

/// Maximum number of times in a row that were never due, and that a search for an earlier date passes over.
const PASSED_MAX: usize = 400;

/// A logical date of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) date: Timestamp,
    /// When it became due, or will. `None` if it never did or an edit has taken it away, although a user can still run it.
    pub(crate) due: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The ledger, or a former schedule.
    Due,
    Run,
}

/// A date that does not follow from the present triggers alone.
#[derive(Debug, Clone, Copy)]
struct Stored {
    origin: Origin,
    /// `None` if the job had several dates a day.
    day: Option<Timestamp>,
    due: Option<Timestamp>,
    /// If false, it is one of the job's dates only if the present triggers give the job its day.
    is_listed: bool,
}

/// Returns the cause of a run, or `None` if its summary has expired.
pub(super) fn cause_of(state: &State, id: RunId) -> Option<RunCause> {
    match state.run_with_id(id) {
        Some(run) => Some(state.run(run).cause),
        None => state.tables().summaries().get(&id).map(|summary| summary.cause),
    }
}

fn is_run(outcome: &Outcome) -> bool {
    !outcome.ad_hoc && matches!(outcome.kind, OutcomeKind::Run(_))
}

impl<'a> Timetable<'a> {
    /// Returns the first `max` dates in a range that were or will be due, or fewer if that exhausts the calendar.
    pub(crate) fn times(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
        max: usize,
    ) -> Vec<Timestamp> {
        self.slots(calendar, range, max, |slot| slot.due.is_some())
            .into_iter()
            .map(|slot| slot.date)
            .collect()
    }

    /// Returns the dates that became due in a range, or will. There can be a few more than `max`.
    pub(crate) fn due_in(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
        max: usize,
    ) -> Vec<Slot> {
        if range.is_empty() {
            return Vec::new();
        }
        let (from, until) = range.clone().into_inner();
        let is_due = |slot: &Slot| slot.due.is_some_and(|due| range.contains(&due));

        let entered = (self.job, from, Timestamp(0))..=(self.job, until, Timestamp::MAX);
        let mut late =
            BTreeSet::from_iter(self.state.index().late_dates().range(entered).map(|(.., date)| *date));
        if let Some(source) = self.own_source() {
            let made_up = source.made_up_near(calendar, from - Millis(1), until);
            late.extend(made_up.into_iter().map(|(_, made_up)| made_up.date));
        }

        let mut slots = Vec::new();
        for &date in late.range(..from) {
            slots.extend(self.slots(calendar, date..=date, 1, is_due));
        }
        slots.extend(self.slots(calendar, range.clone(), max, is_due));
        slots
    }

    /// Returns the dates of one day, if the job has at most one a day then. An earlier release may have given it two.
    pub(crate) fn slots_on(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> Vec<Slot> {
        let (from, until) = around(day).into_inner();
        let mut stretches = Vec::new();
        for end in [from, until] {
            if self.daily_day(calendar, end).is_some() {
                let (first, last) = self.daily_stretch(calendar, end).into_inner();
                stretches.push(first.max(from)..=last.min(until));
            }
        }
        stretches.dedup();

        let mut slots = Vec::new();
        for stretch in stretches {
            let derived = self.derived_times(calendar, stretch.clone(), usize::MAX);
            slots.extend(self.merge(calendar, stretch, &derived));
        }
        slots.sort_by_key(|slot| slot.date);
        slots.dedup_by_key(|slot| slot.date);
        slots.retain(|slot| self.daily_day(calendar, slot.date) == Some(day));
        slots
    }

    /// Returns the last date before `until` that was or will be due, or `None` if there is none or the search takes too long.
    pub(crate) fn last_before(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        mut until: Timestamp,
    ) -> Option<Timestamp> {
        for _ in 0..PASSED_MAX {
            let derived = previous_time(&mut |time| self.next_time(calendar, time, until, usize::MAX), until);
            let mut from = derived.unwrap_or_default();
            if self.is_complete_at(from) {
                let mut entered =
                    self.state.tables().due_dates().range((self.job, Timestamp(0))..(self.job, until));
                from = entered.next_back().map_or(from, |((_, date), _)| from.min(*date));
            }

            let last = self.times(calendar, from..=until - Millis(1), usize::MAX).pop();
            if calendar.is_exhausted() || (last.is_none() && derived.is_none()) {
                return None;
            }
            if last.is_some() {
                return last;
            }
            until = from;
        }
        None
    }

    /// Returns the day to which a date belongs, or `None` if the job can have several dates a day then.
    pub(crate) fn daily_day(&self, calendar: &mut LimitedCalendar<'_>, date: Timestamp) -> Option<Timestamp> {
        if let Some(record) = self.state.due_date(self.job, date) {
            return record.day;
        }
        if let Some(former) = self.former_source_at(date)
            && (self.lead(calendar, date).is_none() || self.was_scheduled(calendar, date))
        {
            return former.is_daily(calendar, date).then(|| former.day_of(calendar, date));
        }

        // A run has the zone of the first source, which says nothing about days unless that is the lead.
        let lead = self.lead(calendar, date)?;
        let has_own_zone =
            self.state.spec(self.state.job(self.job).spec).data.is_some() && lead.job != self.job;
        let is_edited = date <= self.last_affected_time() && self.sources[0].job == lead.job && !has_own_zone;
        match self.state.outcome(self.job, date).filter(|outcome| is_edited && is_run(outcome)) {
            Some(outcome) => {
                Some(day_in(calendar, outcome.timezone.as_deref().map_or("", String::as_str), date))
            }
            None => Some(lead.day_of(calendar, date)),
        }
    }

    /// Returns the first `max` dates in a range that are selected.
    pub(super) fn slots(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
        max: usize,
        is_selected: impl Fn(&Slot) -> bool,
    ) -> Vec<Slot> {
        let (mut from, until) = range.into_inner();
        let mut slots = Vec::new();
        while slots.len() < max && from <= until && !calendar.is_exhausted() {
            let wanted = max - slots.len();
            let mut derived = self.derived_times(calendar, from..=until, wanted);
            let end = derived.get(wanted - 1).copied().unwrap_or(until);

            // An edit can have moved a day's date across either end.
            let (mut first, mut last) = (from, end);
            if self.may_have_moved(calendar, from) {
                first = (from - DAY_MARGIN).max(*self.daily_stretch(calendar, from).start());
                derived.splice(..0, self.derived_times(calendar, first..=from - Millis(1), usize::MAX));
            }
            if self.may_have_moved(calendar, end) {
                last = (end + DAY_MARGIN).min(*self.daily_stretch(calendar, end).end());
                derived.extend(self.derived_times(calendar, end + Millis(1)..=last, usize::MAX));
            }

            let merged = self.merge(calendar, first..=last, &derived).into_iter();
            slots.extend(merged.filter(|slot| (from..=end).contains(&slot.date) && is_selected(slot)));
            if end == until {
                break;
            }
            from = end + Millis(1);
        }

        slots.truncate(max);
        slots
    }

    /// Returns the span around a time in which the job stays daily. Beyond it, two days can have 170,000 times.
    fn daily_stretch(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        time: Timestamp,
    ) -> RangeInclusive<Timestamp> {
        let (mut first, mut last) = (Timestamp(0), Timestamp::MAX);
        if self.lead(calendar, time).is_none() {
            return first..=last;
        }

        for edit in self.sources.iter().flat_map(|source| &source.eras).map(|era| era.until) {
            if edit < time && self.lead(calendar, edit).is_none() {
                first = first.max(edit + Millis(1));
            } else if (time..Timestamp::MAX).contains(&edit)
                && self.lead(calendar, edit + Millis(1)).is_none()
            {
                last = last.min(edit);
            }
        }
        first..=last
    }

    /// Returns the last time whose day an edit can have given another date.
    fn last_affected_time(&self) -> Timestamp {
        let retimed = self.state.job(self.job).retimed;
        if retimed == Timestamp(0) { retimed } else { retimed + DAY_MARGIN }
    }

    fn may_have_moved(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> bool {
        time - DAY_MARGIN < self.last_affected_time() && self.lead(calendar, time).is_some()
    }

    /// Returns the job's own schedules, even if it has none now.
    fn own_source(&self) -> Option<&Source<'a>> {
        self.former.as_ref().or(self.sources.first().filter(|source| source.job == self.job))
    }

    /// Returns the former schedules of a job that inherits its dates now, if they were in force at a time.
    fn former_source_at(&self, time: Timestamp) -> Option<&Source<'a>> {
        let former = self.former.as_ref()?;
        let was_in_force = self.state.job(self.job).created < time && time <= former.eras.last()?.until;
        (was_in_force && !self.is_in_ledger(time)).then_some(former)
    }

    /// Returns true if the job inherits its dates now, but has this one from a schedule of its own.
    pub(crate) fn was_scheduled(&self, calendar: &mut LimitedCalendar<'_>, date: Timestamp) -> bool {
        let former = self.former_source_at(date);
        former.is_some_and(|former| former.has_time(calendar, date))
    }

    /// Returns true if the present triggers give the job this date, whatever is stored about its day.
    pub(crate) fn is_derived(&self, calendar: &mut LimitedCalendar<'_>, date: Timestamp) -> bool {
        !self.derived_times(calendar, date..=date, 1).is_empty()
    }

    /// Returns the zone of the schedule that a job had at a time, if it inherits its dates now.
    pub(crate) fn former_zone_at(&self, time: Timestamp) -> Option<&str> {
        Some(self.former_source_at(time)?.era_at(time)?.zone())
    }

    fn is_in_ledger(&self, time: Timestamp) -> bool {
        self.state.ledger(self.job).is_some_and(|ledger| ledger.covers(time))
    }

    /// Returns true if all dates that were due around a time are stored.
    fn is_complete_at(&self, time: Timestamp) -> bool {
        self.is_in_ledger(time) || self.former_source_at(time).is_some()
    }

    /// Combines the stored dates in a range with all of its `derived` times.
    fn merge(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
        derived: &[Timestamp],
    ) -> Vec<Slot> {
        let mut stored = self.stored_dates(calendar, &range, derived);
        let mut by_day: Option<BTreeMap<Timestamp, Vec<Timestamp>>> = None;
        let retimed = self.state.job(self.job).retimed;
        let has_runs = stored.values().any(|stored| stored.origin == Origin::Run);

        let mut slots = Vec::new();
        for &time in derived {
            if let Some(stored) = stored.get_mut(&time) {
                stored.is_listed = true;
                continue;
            }

            let is_complete = self.is_complete_at(time);
            let day = self.lead(calendar, time).map(|lead| lead.day_of(calendar, time));
            let may_be_replaced = day.is_some() || is_complete || (has_runs && time <= retimed);
            if may_be_replaced
                && !stored.is_empty()
                && !self.state.outcome(self.job, time).is_some_and(is_run)
            {
                let by_day = by_day.get_or_insert_with(|| self.group_by_day(calendar, &stored));
                let same_day = by_day.get(&day.unwrap_or_else(|| self.day_of(calendar, time)));
                let replaces = |date: &&Timestamp| {
                    // A frequent date that the present triggers have too stands only for itself.
                    (day.is_some() || derived.binary_search(date).is_err())
                        && stored[*date].replaces(**date, day.is_some(), is_complete, time <= retimed)
                };
                let candidates = same_day.into_iter().flatten().filter(replaces);
                if let Some(date) = candidates
                    .min_by_key(|date| (stored[*date].origin == Origin::Run, !stored[*date].is_listed))
                {
                    stored.entry(*date).and_modify(|stored| stored.is_listed = true);
                    continue;
                }
            }

            let own = self.sources.first().filter(|source| source.job == self.job);
            let due = own.map_or(time, |own| own.due_of(calendar, time));
            slots.push(Slot { date: time, due: (!is_complete || !self.is_complete_at(due)).then_some(due) });
        }

        let listed = stored.into_iter().filter(|(_, stored)| stored.is_listed);
        slots.extend(listed.map(|(date, stored)| Slot { date, due: stored.due }));
        slots.sort_by_key(|slot| slot.date);
        slots
    }

    fn group_by_day(
        &self,
        calendar: &LimitedCalendar<'_>,
        stored: &BTreeMap<Timestamp, Stored>,
    ) -> BTreeMap<Timestamp, Vec<Timestamp>> {
        let mut by_day: BTreeMap<Timestamp, Vec<Timestamp>> = BTreeMap::new();
        for (&date, stored) in stored {
            by_day.entry(stored.day.unwrap_or_else(|| self.day_of(calendar, date))).or_default().push(date);
        }
        by_day
    }

    fn stored_dates(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: &RangeInclusive<Timestamp>,
        derived: &[Timestamp],
    ) -> BTreeMap<Timestamp, Stored> {
        let Timetable { state, job, .. } = *self;
        let (from, until) = range.clone().into_inner();

        let mut stored = BTreeMap::new();
        for (&(_, date), record) in state.tables().due_dates().range((job, from)..=(job, until)) {
            let counts = record.dropped.is_none() || state.outcome(job, date).is_some_and(is_run);
            let due = counts.then_some(record.due);
            stored.insert(date, Stored { origin: Origin::Due, day: record.day, due, is_listed: counts });
        }

        if let Some(former) = &self.former {
            let mut after = (from - Millis(1)).max(state.job(job).created);
            while let Some(date) = former.next_after(calendar, after).filter(|date| *date <= until) {
                let day = former.is_daily(calendar, date).then(|| former.day_of(calendar, date));
                let is_entered = day.is_some() && stored.values().any(|stored: &Stored| stored.day == day);
                if !self.is_in_ledger(date) && !is_entered {
                    let due = Some(former.due_of(calendar, date));
                    stored.entry(date).or_insert(Stored { origin: Origin::Due, day, due, is_listed: true });
                }
                after = date;
            }
        }

        for (date, outcome) in state.outcomes_in(job, from..=until.min(self.last_affected_time())) {
            let OutcomeKind::Run(run) = outcome.kind else { continue };
            if outcome.ad_hoc || stored.contains_key(&date) || derived.binary_search(&date).is_ok() {
                continue;
            }
            if !calendar.try_read() {
                break;
            }

            // A run for a time that only some of the frequent sources have says nothing about the rest of its day.
            let is_frequent = self.lead(calendar, date).is_none();
            if is_frequent && self.sources.iter().any(|source| source.has_time(calendar, date)) {
                continue;
            }

            // A child run has the date of its parent, and an event's run has the time of the event.
            let is_listed = match cause_of(state, run) {
                Some(RunCause::Parent { .. }) => continue,
                Some(cause) => match cause.root() {
                    RootCause::Schedule | RootCause::Backfill => true,
                    RootCause::Manual | RootCause::Inputs | RootCause::Repair => false,
                    RootCause::TriggerEvents => continue,
                },
                None if date.0.is_multiple_of(1000) => !outcome.no_downstream,
                None => continue,
            };

            let zone = outcome.timezone.as_deref().map_or("", String::as_str);
            let day = self.daily_day(calendar, date).or(Some(day_in(calendar, zone, date)));
            let due = (!self.is_complete_at(date)).then_some(date);
            stored.insert(date, Stored { origin: Origin::Run, day, due, is_listed });
        }
        stored
    }
}

impl Stored {
    /// Returns true if this date takes the place of a derived time on the same day. `is_complete` says that all dates which
    /// were due at that time are stored, and `is_past` that it precedes the last edit.
    fn replaces(&self, date: Timestamp, is_daily: bool, is_complete: bool, is_past: bool) -> bool {
        match self.origin {
            Origin::Due if is_daily => self.day.is_some() || (is_past && self.is_listed),
            Origin::Due => is_complete && self.is_listed,
            // Without a schedule, a day means its midnight in UTC.
            Origin::Run => is_daily || self.is_listed || date.0.is_multiple_of(DAY_MS),
        }
    }
}
