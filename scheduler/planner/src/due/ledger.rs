//! Finds the dates that have become due for a job that inherits them, as an entry for its ledger
//! (`docs/design/schedules.md#the-ledger`).
//!
//! A job's date is due when that of its *lead* is, the first daily job in `after`, provided that all others have the
//! same day. Only the direct upstream jobs are asked, so their ledgers are brought up to date first.

pub(crate) mod level1;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::forecast::simulate;
use berth_state::runs::{DAY_MARGIN, DateStatus};
use berth_state::{State, runs};
use berth_types::command::{Command, EnteredDate, Fire, LedgerEntry};
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{Calendar, JoinPolicy, UpstreamJobs, UpstreamResult};
use berth_types::model::{DueDate, JoinInput, Ledger, OutcomeKind, ParamsKey, PendingJoin, RootCause};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use super::DECISIONS_MAX;
use super::period::have_same_days;
use super::timetable::{DAY, EVALUATIONS_MAX, LimitedCalendar, Slot, Timetable, around, day_in};

/// How long the leader waits before it tries again to evaluate schedules that have taken too long.
const RETRY_DELAY: Millis = Millis::from_secs(600);
/// Maximum number of an upstream job's unfinished runs that are searched for the oldest date.
const SEARCHED_MAX: usize = 1_000;
/// Maximum number of entries that are simulated for one reply.
const FORECAST_ENTRIES_MAX: usize = 200;

fn upstream_jobs(state: &State, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
    let record = state.job(job);
    let names = state.spec(record.spec).after.iter().flat_map(|after| &after.jobs);
    names.filter_map(move |name| state.job_named(record.tenant, name))
}

fn needs_entry(state: &State, job: JobHandle, now: Timestamp) -> bool {
    match state.ledger(job) {
        Some(ledger) => ledger.due_at().is_some_and(|at| at <= now),
        None => state.index().jobs_without_ledger().contains(&job),
    }
}

/// Returns the job whose entry has to come first: this one, or one upstream of it. Returns `None` if that has been visited.
pub(super) fn first_to_enter(
    state: &State,
    mut job: JobHandle,
    now: Timestamp,
    visited: &mut BTreeSet<JobHandle>,
) -> Option<JobHandle> {
    while visited.insert(job) {
        match upstream_jobs(state, job).find(|upstream| needs_entry(state, *upstream, now)) {
            Some(upstream) => job = upstream,
            None => return Some(job),
        }
    }
    None
}

/// Returns the state as it will be once the leader has made the entries that these jobs need now, or as many of them as
/// a reply can wait for.
pub(crate) fn with_entries(
    state: &State,
    calendar: &mut dyn Calendar,
    jobs: &[JobHandle],
    now: Timestamp,
) -> State {
    let mut state = state.clone();
    let limit = calendar.evaluations() + EVALUATIONS_MAX;
    let mut entries = 0;
    for &job in jobs {
        while entries < FORECAST_ENTRIES_MAX
            && calendar.evaluations() < limit
            && !state.is_at_level_1()
            && needs_entry(&state, job, now)
            && let Some(first) = first_to_enter(&state, job, now, &mut BTreeSet::new())
            && let Some(fire) = entry(&state, &mut LimitedCalendar::for_run(calendar), first, now)
        {
            simulate(&mut state, Command::Fire(vec![fire]), now);
            entries += 1;
        }
    }
    state
}

/// The direct upstream jobs of a job without a schedule.
pub(super) struct Upstream<'a> {
    timetables: Vec<Timetable<'a>>,
}

impl<'a> Upstream<'a> {
    pub(super) fn of(state: &'a State, job: JobHandle) -> Upstream<'a> {
        Upstream {
            timetables: upstream_jobs(state, job).map(|upstream| Timetable::of(state, upstream)).collect(),
        }
    }

    /// Returns the position of the lead, or 0 if no upstream job is daily.
    fn lead(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> usize {
        self.timetables.iter().position(|other| other.daily_day(calendar, time).is_some()).unwrap_or(0)
    }

    /// Returns what each upstream job has for a day, or else for its date. Returns `None` if one lacks it.
    fn slots_for(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        day: Option<Timestamp>,
        date: Timestamp,
    ) -> Option<Vec<Slot>> {
        let slot_of = |other: &Timetable<'_>| {
            let on_day =
                day.and_then(|day| other.slots_on(calendar, day).into_iter().find(|slot| slot.due.is_some()));
            on_day.or_else(|| {
                let is_exact = day.is_none() || other.daily_day(calendar, date).is_none();
                let date = other.times(calendar, date..=date, usize::from(is_exact)).pop()?;
                Some(Slot { date, due: Some(date) })
            })
        };
        self.timetables.iter().map(slot_of).collect()
    }

    /// Returns the lead's date on a day that all upstream jobs have.
    pub(super) fn date_on(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> Option<Slot> {
        let lead = self.timetables.get(self.lead(calendar, *around(day).end()))?;
        let slot = lead.slots_on(calendar, day).into_iter().find(|slot| slot.due.is_some())?;
        self.slots_for(calendar, Some(day), slot.date).map(|_| slot)
    }

    /// Returns the zone of the runs for a date. It is that of the first upstream job, even if that is not the lead.
    fn zone_at(&self, date: Timestamp) -> String {
        match &self.timetables[..] {
            [only] => only.zone_at(date),
            all => all[0].inherited_zone_at(date),
        }
    }
}

/// Returns the job's `after` if it inherits its dates, and `None` inside if it does not. Fails if that cannot be told now.
fn inheriting<'a>(
    state: &'a State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
) -> Result<Option<&'a UpstreamJobs>, ()> {
    let spec = state.spec(state.job(job).spec);
    let is_triggered = spec.schedule.is_none() && !state.job(job).draft && !spec.is_template();
    let Some(after) =
        spec.after.as_ref().filter(|after| is_triggered && after.on == UpstreamResult::Succeeded)
    else {
        return Ok(None);
    };

    let has_dates = |upstream: &JobHandle| {
        state.spec(state.job(*upstream).spec).schedule.is_some()
            || state.ledger(*upstream).is_some_and(|ledger| ledger.is_active)
    };
    let inherits = upstream_jobs(state, job).filter(has_dates).count() == after.jobs.len()
        && match after.join {
            JoinPolicy::SameRun => true,
            JoinPolicy::Latest => {
                after.jobs.len() > 1 && have_same_days(state, calendar, job, after).ok_or(())?
            }
            JoinPolicy::Window => false,
        };
    Ok(inherits.then_some(after))
}

/// Returns the next entry for a job's ledger, or `None` if its schedules cannot be evaluated now.
pub(super) fn entry(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    job: JobHandle,
    now: Timestamp,
) -> Option<Fire> {
    let record = state.job(job);
    let ledger = state.ledger(job).cloned().unwrap_or(Ledger {
        triggered_since: record.created,
        retimed: record.retimed,
        ..Ledger::default()
    });

    let own = Timetable::of(state, job);
    let after = inheriting(state, calendar, job).ok()?;
    if (after.is_some() || ledger.is_active) && !own.is_supported(calendar) {
        return None;
    }

    let entry = LedgerEntry { retimed: record.retimed, until: ledger.until(), ..LedgerEntry::default() };
    let mut draft = Draft { state, calendar, own, job, now, ledger, entry, next: None };
    match after {
        Some(after) => draft.inherit(after),
        None if draft.ledger.is_active => draft.hand_over_to_schedule(),
        None => {}
    }

    let Draft { ledger, entry, next, .. } = draft;
    Some(Fire { entry: Some(Arc::new(entry)), ..Fire::new(job, ledger.revision, ledger.until(), next) })
}

/// An entry in the making.
struct Draft<'a, 'c, 'd> {
    state: &'a State,
    calendar: &'c mut LimitedCalendar<'d>,
    own: Timetable<'a>,
    job: JobHandle,
    now: Timestamp,
    ledger: Ledger,
    entry: LedgerEntry,
    next: Option<Timestamp>,
}

impl Draft<'_, '_, '_> {
    fn is_edited(&self) -> bool {
        self.ledger.retimed != self.entry.retimed
    }

    /// Returns true while the days around the last edit can still become due.
    fn is_near_edit(&self) -> bool {
        self.now < self.entry.retimed + DAY_MARGIN + DAY_MARGIN
    }

    fn inherit(&mut self, after: &UpstreamJobs) {
        let Draft { state, job, now, .. } = *self;
        let upstream = Upstream::of(state, job);
        let is_migrated = state.ledger(job).is_none();

        self.entry.is_active = true;
        if !self.ledger.is_active {
            let record = state.job(job);
            let since = if is_migrated {
                oldest_unfinished_date(state, job, now) - Millis(1)
            } else {
                record.retimed
            };
            let since = since.max(record.evicted_until.unwrap_or_default());
            self.entry.since = Some(since.max(record.updated).max(self.ledger.until()).min(now));
        }
        let cursor = self.entry.since.unwrap_or(self.ledger.until());
        self.entry.until = now.max(cursor);

        // Until the ledger is complete, `next` is the time from which dates are due as expected.
        let expected = if self.ledger.is_active {
            self.ledger.next.unwrap_or(Timestamp::MAX)
        } else {
            cursor + Millis(1)
        };
        self.enter_due_dates(&upstream, cursor, expected);
        if self.ledger.outdated.is_some() || is_migrated {
            self.adopt_open_dates(&upstream, cursor);
        }
        if self.is_edited() {
            self.drop_lacking_dates(&upstream);
        }
        if !is_migrated {
            self.pass_on_results(&upstream, after);
        }
        if !self.entry.is_partial {
            self.find_next(&upstream);
        }

        if self.calendar.is_exhausted() {
            let LedgerEntry { retimed, since, .. } = self.entry;
            let retry =
                LedgerEntry { is_partial: true, retry_at: Some(now + RETRY_DELAY), ..LedgerEntry::default() };
            self.entry = LedgerEntry { retimed, since, until: cursor, is_active: true, ..retry };
        }
        if self.entry.is_partial {
            self.next = Some(expected.min(now));
        }
    }

    /// Returns the lead's dates that have become due since the cursor, as many as fit in the entry.
    fn dates_since(&mut self, lead: &Timetable<'_>, cursor: Timestamp) -> Vec<Slot> {
        let mut slots = lead.due_in(self.calendar, cursor + Millis(1)..=self.now, DECISIONS_MAX + 1);
        if slots.len() > DECISIONS_MAX {
            let last = slots[DECISIONS_MAX - 1].date;
            self.entry.is_partial = true;
            self.entry.until = last.max(cursor);
            slots.retain(|slot| slot.date <= last);
        }
        slots
    }

    /// Returns the days that an edit, here or upstream, can have given the job although their time has passed: those that
    /// have just become due in any upstream job, and those that were next before the edit.
    fn current_days(&mut self, upstream: &Upstream<'_>, cursor: Timestamp) -> BTreeSet<Timestamp> {
        let now = self.now;
        let mut days = BTreeSet::new();
        if !self.is_edited() && !self.is_near_edit() {
            return days;
        }

        let since = if self.is_edited() { now - DAY } else { cursor.min(now - DAY) };
        for other in &upstream.timetables {
            if other.daily_day(self.calendar, now).is_some() {
                let news = other.due_in(self.calendar, since + Millis(1)..=self.entry.until, DECISIONS_MAX);
                days.extend(news.into_iter().filter_map(|slot| other.daily_day(self.calendar, slot.date)));
            }
        }

        if let Some(day) = self.ledger.next_day.filter(|_| self.is_edited()) {
            days.extend([day, day + DAY]);
        }
        days
    }

    /// Enters the dates that have become due. Those from `expected` on are due as the last entry has foreseen.
    fn enter_due_dates(&mut self, upstream: &Upstream<'_>, cursor: Timestamp, expected: Timestamp) {
        let Draft { state, job, now, .. } = *self;
        let lead = &upstream.timetables[upstream.lead(self.calendar, now)];

        let mut slots = self.dates_since(lead, cursor);
        let current_days = self.current_days(upstream, cursor);
        for &day in &current_days {
            let mut on_day = lead.slots_on(self.calendar, day).into_iter();
            slots.extend(on_day.find(|slot| slot.due.is_some_and(|due| due <= self.entry.until)));
        }
        slots.sort_by_key(|slot| slot.date);
        slots.dedup();

        for slot in slots {
            let day = lead.daily_day(self.calendar, slot.date);
            let lead_due = slot.due.unwrap_or(slot.date);
            let is_on_time =
                lead_due >= expected || (self.is_edited() && lead_due > state.job(job).retimed.max(cursor));
            let was_ahead = day.is_some() && self.ledger.next_day.is_some_and(|next| Some(next) <= day);

            // The cursor of a weekly job is days old at an edit, but only the current day is new to the job.
            let is_current = day.is_some_and(|day| !self.is_edited() || current_days.contains(&day))
                && lead_due > self.ledger.triggered_since
                && state.ledger(job).is_some();
            if !(is_on_time || was_ahead || is_current)
                || upstream.slots_for(self.calendar, day, slot.date).is_none()
            {
                continue;
            }

            // A period that has ended must not get another date, so one that was not foreseen is due only now.
            let due = if is_on_time { lead_due } else { now };
            self.enter(slot.date, day, upstream.zone_at(slot.date), due);
        }
    }

    /// Enters a day under this date, unless it already has one.
    fn enter(
        &mut self,
        mut date: Timestamp,
        day: Option<Timestamp>,
        mut zone: String,
        mut due: Timestamp,
    ) -> Option<Timestamp> {
        let Draft { state, job, .. } = *self;
        let has_day = |entered: &EnteredDate| day.is_some() && entered.record.day == day;
        if self.entry.dates.iter().any(has_day) || entered_date(state, job, day, date).is_some() {
            return None;
        }

        if let Some(day) = day.filter(|_| date < state.job(job).retimed + DAY_MARGIN) {
            let slots = self.own.slots_on(self.calendar, day);
            let kept = slots.into_iter().find(|slot| {
                has_run(state, job, slot.date) || self.own.was_scheduled(self.calendar, slot.date)
            });
            match kept {
                // It is in a period already, and stays there.
                Some(Slot { date, due: Some(_) })
                    if date <= self.entry.since.unwrap_or(self.ledger.until()) =>
                {
                    return None;
                }
                Some(slot) => {
                    (date, zone) = (slot.date, self.own.zone_at(slot.date));
                    due = slot.due.unwrap_or(due);
                }
                None => {
                    self.keep_former_date(date);
                    date = self.after_earlier_days(date, day, &zone);
                }
            }
        }

        let record = due_date(day, zone, due.max(date));
        self.entry.dates.push(EnteredDate { logical_date: date, record, was_owed: false });
        Some(date)
    }

    /// Enters a time that a former schedule shares with the lead, but on another day. Only its record can tell its zone.
    fn keep_former_date(&mut self, date: Timestamp) {
        let Some(zone) = self.own.former_zone_at(date).map(str::to_owned) else { return };
        if self.own.was_scheduled(self.calendar, date) {
            let record = due_date(self.own.daily_day(self.calendar, date), zone, date);
            self.entry.dates.push(EnteredDate { logical_date: date, record, was_owed: false });
        }
    }

    /// Keeps the dates distinct and in the order of their days, which a change of zone can reverse.
    fn after_earlier_days(&mut self, date: Timestamp, day: Timestamp, zone: &str) -> Timestamp {
        let Draft { state, job, now, .. } = *self;
        let entered =
            state.tables().due_dates().range((job, date)..=(job, now.max(date))).map(|((_, date), _)| *date);
        let mut later =
            Vec::from_iter(entered.chain(state.outcomes_in(job, date..=now).map(|(date, _)| date)));
        later.extend(self.own.was_scheduled(self.calendar, date).then_some(date));
        later.retain(|&other| {
            self.own
                .daily_day(self.calendar, other)
                .is_some_and(|its_day| its_day < day || (other == date && its_day != day))
        });

        let Some(last) = later.into_iter().max() else { return date };
        let next = Timestamp((last.0 / 1000 + 1) * 1000);
        let keeps_day = day_in(self.calendar, zone, next) == day_in(self.calendar, zone, date);
        if keeps_day || last == date { next } else { date }
    }

    /// Enters the owed dates from before the ledger: those of feature level 1, and those of a failed backfill upstream.
    fn adopt_open_dates(&mut self, upstream: &Upstream<'_>, cursor: Timestamp) {
        let Draft { state, job, .. } = *self;
        let mut open = runs::inherited_open_dates(state, job, &mut 0);
        open.extend(runs::open_dates(state, job));

        for stalled in open.into_keys().filter(|open| open.key == ParamsKey::DEFAULTS) {
            let is_entered = state.due_date(job, stalled.date).is_some() || self.ledger.covers(stalled.date);
            let is_unlisted =
                state.is_in_owed_range(job, stalled.date) || state.has_forgotten(job, stalled.date);
            if is_entered || (is_unlisted && !state.owes(job, stalled.date)) {
                continue;
            }
            if self.entry.dates.len() + self.entry.replaced.len() >= 2 * DECISIONS_MAX {
                self.entry.is_partial = true;
                return;
            }

            let dates = level1::current_dates(state, self.calendar, &self.own, stalled);
            if !dates.contains(&stalled.date) && state.owes(job, stalled.date) {
                self.entry.replaced.push(stalled.date);
            }

            for date in dates {
                if let Some(entered) =
                    self.entry.dates.iter_mut().find(|entered| entered.logical_date == date)
                {
                    entered.was_owed = true;
                    continue;
                }

                // The date of an event is open too, but belongs to no day. One that is still ahead is entered in its time.
                let day = self.own.daily_day(self.calendar, date);
                let is_due = date <= cursor && !self.own.times(self.calendar, date..=date, 1).is_empty();
                if is_due && entered_date(state, job, day, date).is_none() {
                    let zone = if self.own.was_scheduled(self.calendar, date) {
                        self.own.zone_at(date)
                    } else {
                        upstream.zone_at(date)
                    };
                    let record = due_date(day, zone, date);
                    self.entry.dates.push(EnteredDate { logical_date: date, record, was_owed: true });
                }
            }
        }
    }

    /// Drops the dates without a run that the upstream jobs no longer have, because nothing could ever start them.
    fn drop_lacking_dates(&mut self, upstream: &Upstream<'_>) {
        let Draft { state, job, .. } = *self;
        let rows = state.tables().due_dates().range((job, Timestamp(0))..=(job, Timestamp::MAX));
        let mut dates = BTreeSet::from_iter(
            rows.filter(|(_, record)| record.dropped.is_none()).map(|((_, date), _)| *date),
        );

        // A date of a former schedule can run without the upstream jobs that lack it, and stays in its period.
        dates.retain(|date| !has_run(state, job, *date) && !self.own.was_scheduled(self.calendar, *date));

        // The runs of a schedule that the job no longer has now wait for the upstream jobs' days.
        let waiting =
            state.index().waiting_runs_of(job, runs::ALL_DATES).map(|run| state.run(run).logical_date);
        dates.extend(waiting.filter(|date| state.unstarted_scheduled_run(job, *date).is_some()));

        for date in dates {
            let day = self.own.daily_day(self.calendar, date);
            if upstream.slots_for(self.calendar, day, date).is_some() {
                continue;
            }
            if self.entry.dropped.len() >= DECISIONS_MAX {
                self.entry.is_partial = true;
                return;
            }

            if state.due_date(job, date).is_none() {
                let record = due_date(day, self.own.zone_at(date), date);
                self.entry.dates.push(EnteredDate { logical_date: date, record, was_owed: true });
            }
            self.entry.dropped.push(date);
        }
    }

    /// Passes on the failures and skips that have come before their date was due. After an edit, it also passes on the
    /// successes for the current days, which the new upstream jobs may have had already.
    fn pass_on_results(&mut self, upstream: &Upstream<'_>, after: &UpstreamJobs) {
        let Draft { state, job, now, .. } = *self;
        let new = self.entry.dates.iter().filter(|entered| !entered.was_owed);
        let mut dates = Vec::from_iter(new.map(|entered| (entered.logical_date, entered.record.day)));
        if self.is_edited() {
            let owed = runs::open_dates(state, job).rev().filter(|(open, _)| open.key == ParamsKey::DEFAULTS);
            let owed = owed.filter_map(|(open, _)| Some((open.date, state.due_date(job, open.date)?)));
            let current = owed.filter(|(_, record)| now.since(record.due) < DAY && record.day.is_some());
            dates.extend(current.map(|(date, record)| (date, record.day)));
        }

        for (date, day) in dates {
            if state.outcome(job, date).is_some_and(runs::closes_date) {
                continue;
            }

            let slots = upstream.slots_for(self.calendar, day, date).unwrap_or_default();
            for (other, slot) in upstream.timetables.iter().zip(slots) {
                let (upstream, time) = (other.job(), slot.date);
                let Some(outcome) = state.outcome(upstream, time).filter(|outcome| !outcome.no_downstream)
                else {
                    continue;
                };
                let input = match (outcome.kind, runs::status_of(state, Some(outcome))) {
                    (OutcomeKind::Skipped(SkipReason::NotTriggered), _) | (_, DateStatus::Unfinished(_)) => {
                        continue;
                    }
                    (OutcomeKind::Skipped(_), _) => JoinInput::Skipped,
                    (OutcomeKind::Run(_), _) if !runs::provides(state, upstream, time, after) => {
                        JoinInput::Failed
                    }
                    (OutcomeKind::Run(id), _) => match state.run_with_id(id).filter(|_| self.is_edited()) {
                        Some(run) => JoinInput::Succeeded { run, outdates: RunHandle(0) },
                        None => continue,
                    },
                };
                self.entry.joins.push(PendingJoin { job, upstream, time, input });
            }
        }
    }

    fn find_next(&mut self, upstream: &Upstream<'_>) {
        let Draft { state, now, .. } = *self;
        let lead = &upstream.timetables[upstream.lead(self.calendar, now + Millis(1))];
        let next = lead.times(self.calendar, now + Millis(1)..=Timestamp::LATEST, 1).pop();
        self.entry.next_day = next.and_then(|next| lead.daily_day(self.calendar, next));

        // An upstream job can get a day that its schedules do not foretell, if an edit has let a job before it keep that day.
        let inherited = upstream.timetables.iter().filter_map(|other| state.ledger(other.job())?.next);
        self.next = inherited.filter(|_| self.is_near_edit()).chain(next).min();
    }

    /// Ends the ledger of a job that no longer inherits its dates. If it has got a daily schedule, that starts the current
    /// day if it is owed, or if its inherited date was still ahead while its scheduled time has passed.
    fn hand_over_to_schedule(&mut self) {
        let Draft { state, job, now, .. } = *self;
        let record = state.job(job);
        let edit = record.updated.max(self.ledger.until()).min(now);
        self.entry.until = edit;
        let Some(schedule) = &state.spec(record.spec).schedule else { return };
        if self.own.daily_schedule_at(self.calendar, now + Millis(1)).is_none() {
            return;
        }

        let owner = state.schedule_owner(record.tenant, &record.name, &schedule.when);
        let zone = &schedule.when.timezone;
        let mut time = edit - DAY_MARGIN;
        while let Some(next) = self.calendar.next_after(&schedule.when, owner, time)
            && next <= edit + DAY_MARGIN
        {
            time = next;
            let day = Some(day_in(self.calendar, zone, time));
            if let Some(date) = entered_date(state, job, day, time) {
                self.entry.starts.extend((time + DAY > edit && state.owes(job, date)).then_some(date));
            } else if time <= edit && self.ledger.next_day.is_some_and(|next| Some(next) <= day) {
                let entered = self.enter(time, day, zone.clone(), now);
                self.entry.starts.extend(entered);
            }
        }
    }
}

fn due_date(day: Option<Timestamp>, zone: String, due: Timestamp) -> DueDate {
    DueDate { day, timezone: (!zone.is_empty()).then(|| Arc::new(zone)), due, dropped: None }
}

fn has_run(state: &State, job: JobHandle, date: Timestamp) -> bool {
    state.outcome(job, date).is_some_and(|outcome| matches!(outcome.kind, OutcomeKind::Run(_)))
}

/// Returns the date under which a job's ledger has a day, or else this date if it has that.
fn entered_date(state: &State, job: JobHandle, day: Option<Timestamp>, date: Timestamp) -> Option<Timestamp> {
    let Some(day) = day else { return state.due_date(job, date).map(|_| date) };

    let (from, until) = around(day).into_inner();
    let mut nearby = state.tables().due_dates().range((job, from)..=(job, until));
    let is_same = |other: Timestamp, record: &DueDate| {
        record.day == Some(day) || (other == date && record.day.is_none())
    };
    nearby.find(|((_, other), record)| is_same(*other, record)).map(|((_, date), _)| *date)
}

/// Returns the oldest date that one of a job's upstream jobs owes or is working on, or else `now`.
fn oldest_unfinished_date(state: &State, job: JobHandle, now: Timestamp) -> Timestamp {
    let of_job = |upstream: JobHandle| {
        let runs = state.index().active_runs_of(upstream).take(SEARCHED_MAX).map(|run| state.run(run));
        let regular = runs.filter(|run| !run.ad_hoc && run.cause.root() == RootCause::Schedule);
        let owed = runs::open_dates(state, upstream)
            .map(|(open, _)| open.date)
            .find(|date| state.due_date(upstream, *date).is_some());
        regular.map(|run| run.logical_date).chain(owed).min()
    };
    upstream_jobs(state, job).filter_map(of_job).min().unwrap_or(now)
}
