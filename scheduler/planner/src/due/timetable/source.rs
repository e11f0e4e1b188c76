//! The times that a job's own schedules give it. Each [`Era`] has one schedule, and an edit hands over to the next so
//! that no period is repeated or left out (`docs/design/schedules.md#edits`):
//!
//! ```text
//!   02:00 ── edit ── 14:00    both schedules have the period: it keeps the time that has run, or else gets the later one
//!   (02:00) ─ edit ─ (14:00)  neither has it in its own era: the new time is made up for at the edit
//! ```

use std::borrow::Cow;
use std::cell::OnceCell;

use berth_state::State;
use berth_state::triggers::has_fired;
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, Pattern, Recurrence, ScheduleOwner};
use berth_types::model::{OutcomeKind, RunCause};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use super::cadence::Cadence;
use super::calendar::{DAY_MS, LimitedCalendar, around, day_in};
use super::slots::cause_of;

const SECOND: Millis = Millis::from_secs(1);

/// The schedules that one job has had, oldest first.
#[derive(Debug)]
pub(super) struct Source<'a> {
    state: &'a State,
    pub(super) job: JobHandle,
    pub(super) eras: Vec<Era<'a>>,
}

/// The time from the end of the previous era up to and including `until`.
#[derive(Debug)]
pub(super) struct Era<'a> {
    /// `None` if the schedule is no longer retained. The dates in the job's history then stand in for its times.
    pub(super) schedule: Option<(Cow<'a, Recurrence>, ScheduleOwner<'a>)>,
    pub(super) until: Timestamp,
    /// When the schedule was applied.
    pub(super) since: Timestamp,
    sample: OnceCell<Sample>,
    made_up: OnceCell<Vec<MadeUp>>,
}

/// What a schedule's first times show.
#[derive(Debug, Clone, Copy)]
struct Sample {
    cadence: Option<Cadence>,
    /// False for a single time, which a user may well move in order to run it again.
    recurs: bool,
}

/// The date of a period whose old time was still ahead at an edit, while its new one had passed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MadeUp {
    pub(crate) date: Timestamp,
    /// The time of the edit.
    pub(crate) due: Timestamp,
    pub(crate) old_time: Timestamp,
    day: Timestamp,
}

impl<'a> Source<'a> {
    pub(super) fn of(state: &'a State, handle: JobHandle) -> Source<'a> {
        let job = state.job(handle);
        let era = |when: Option<&'a Recurrence>, until: Timestamp| Era {
            schedule: when
                .map(|when| (Cow::Borrowed(when), state.schedule_owner(job.tenant, &job.name, when))),
            until,
            since: job
                .past_schedules
                .iter()
                .map(|past| past.until)
                .rfind(|end| *end < until)
                .unwrap_or(job.created),
            sample: OnceCell::new(),
            made_up: OnceCell::new(),
        };

        let past = job.past_schedules.iter().map(|past| era(past.when.as_ref(), past.until));
        let current = state.spec(job.spec).schedule.as_ref();
        let current = current
            .map(|schedule| era(Some(&schedule.when), end_of_count(state, handle).unwrap_or(Timestamp::MAX)));
        Source { state, job: handle, eras: past.chain(current).collect() }
    }

    /// Returns when the job last had other times than now. The one instant that a corrected schedule keeps does not count.
    pub(super) fn last_edit(&self) -> Option<Timestamp> {
        let job = self.state.job(self.job);
        let current = self.state.spec(job.spec).schedule.as_ref().map(|schedule| &schedule.when);
        let differs = |era: &&Era<'_>| era.schedule.as_ref().map(|(when, _)| &**when) != current;
        let has_lasted = |era: &&Era<'_>| era.until > self.start_of(era) + Millis(1);
        self.eras.iter().filter(differs).rfind(has_lasted).map(|era| era.until)
    }

    /// Returns true if a time is one of the job's logical dates.
    pub(super) fn has_time(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> bool {
        self.next_after(calendar, time - Millis(1)) == Some(time)
    }

    /// Returns the job's first logical date after a time.
    pub(super) fn next_after(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        mut after: Timestamp,
    ) -> Option<Timestamp> {
        if self.state.job(self.job).retimed == Timestamp(0) {
            return self.scheduled_after(calendar, after);
        }

        loop {
            let scheduled = self.scheduled_after(calendar, after);
            let until = scheduled.unwrap_or(Timestamp::MAX);
            let made_up =
                self.made_up_near(calendar, after, until).into_iter().map(|(_, made_up)| made_up.date);
            let former = self.former_business_days(calendar, after, until);
            let time = made_up.chain(former).filter(|date| *date > after).chain(scheduled).min()?;

            if !self.is_replaced(calendar, time) {
                return Some(time);
            }
            after = time;
        }
    }

    /// Returns the first time after `after` that the schedule in force then has.
    fn scheduled_after(&self, calendar: &mut LimitedCalendar<'_>, mut after: Timestamp) -> Option<Timestamp> {
        for era in &self.eras {
            if era.until <= after {
                continue;
            }

            let next = if era.schedule.is_some() {
                era.next_after(calendar, after)
            } else {
                let history = self.state.outcomes_in(self.job, after + Millis(1)..=era.until);
                history
                    .take_while(|_| calendar.try_read())
                    .find(|(_, outcome)| !outcome.ad_hoc)
                    .map(|(date, _)| date)
            };
            if next.is_some_and(|next| next > after && next <= era.until) {
                return next;
            }
            after = era.until;
        }
        None
    }

    /// Returns the dates that are made up for, and that may lie or be due after `after` and up to `until`. Each comes with
    /// the position of the era whose edit has caused it.
    pub(super) fn made_up_near(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        after: Timestamp,
        until: Timestamp,
    ) -> Vec<(usize, MadeUp)> {
        let mut found = Vec::new();
        for (position, era) in self.eras.iter().enumerate().skip(1) {
            let is_near =
                |cadence: Cadence| era.since + SECOND > after && era.since - cadence.reach() <= until;
            if is_near(Cadence::Year) && era.recurring_cadence(calendar).is_some_and(is_near) {
                found.extend(self.made_up(calendar, position).iter().map(|made_up| (position, *made_up)));
            }
        }
        found
    }

    fn made_up(&self, calendar: &mut LimitedCalendar<'_>, position: usize) -> &[MadeUp] {
        let era = &self.eras[position];
        era.made_up.get_or_init(|| {
            let Some(old) = self.eras[..position].last() else { return Vec::new() };
            let Some(cadence) = shared_cadence(calendar, old, era) else { return Vec::new() };

            // The schedule was removed then, and this one came later.
            let edit = old.until;
            if self.state.ledger(self.job).is_some_and(|ledger| ledger.covers(edit + SECOND)) {
                return Vec::new();
            }

            // A zone that is further east can have passed the times of two days.
            let first = old.next_after(calendar, edit);
            let second = first.and_then(|first| old.next_after(calendar, first));
            let mut found = Vec::new();
            for old_time in first.into_iter().chain(second) {
                let time = era.time_in(calendar, cadence, old.day_of(calendar, old_time));
                if let Some(time) = time.filter(|time| *time <= edit) {
                    let day = era.day_of(calendar, time);
                    let date = self.date_at_edit(calendar, position, time);
                    found.push(MadeUp { date, due: edit.max(date), old_time, day });
                }
            }
            found
        })
    }

    /// Returns the logical date for a time that a new schedule has before its era. That is the time itself, unless it would
    /// precede an earlier run, or lie on another day in the zone that was in force. A second next to the edit then stands in.
    fn date_at_edit(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        position: usize,
        time: Timestamp,
    ) -> Timestamp {
        let (old, new) = (&self.eras[position - 1], &self.eras[position]);
        let day = new.day_of(calendar, time);
        let is_last = self.scheduled_after(calendar, time - Millis(1)).is_none_or(|next| next > old.until);
        if self.day_of(calendar, time) == day && (is_last || old.zone() == new.zone()) {
            return time;
        }

        let before = Timestamp(old.until.0 / SECOND.0 * SECOND.0);
        if old.day_of(calendar, before) == day { before } else { before + SECOND }
    }

    /// Returns true if a date has had a run, even if that found no input or was dismissed.
    fn is_settled(&self, date: Timestamp) -> bool {
        self.state.outcome(self.job, date).is_some_and(|outcome| {
            let has_run = matches!(
                outcome.kind,
                OutcomeKind::Run(_) | OutcomeKind::Skipped(SkipReason::Upstream | SkipReason::Dismissed)
            );
            has_run && !outcome.ad_hoc
        })
    }

    /// Returns true if another date stands for the period of this one: one that has run, or else that of a later schedule.
    fn is_replaced(&self, calendar: &mut LimitedCalendar<'_>, date: Timestamp) -> bool {
        let made_up = self.made_up_near(calendar, date - Millis(1), date);
        let made_up = made_up.into_iter().rfind(|(_, made_up)| made_up.date == date);
        let in_era = self.eras.iter().position(|era| era.until >= date);
        let Some(own) = made_up.map(|(position, _)| position).or(in_era) else { return false };
        let era = &self.eras[own];
        let day = made_up.map_or_else(|| era.day_of(calendar, date), |(_, made_up)| made_up.day);

        for (position, other) in self.eras.iter().enumerate().filter(|(position, _)| *position != own) {
            let distance = other.since.since(date).max(date.since(other.until));
            let is_near = |cadence: Cadence| distance <= cadence.reach();
            if !is_near(Cadence::Year) || !era.recurring_cadence(calendar).is_some_and(is_near) {
                continue;
            }
            let Some(cadence) = shared_cadence(calendar, era, other) else { continue };

            let is_in_period = |made_up: &&MadeUp| cadence.period_of(made_up.day) == cadence.period_of(day);
            let made_up =
                self.made_up(calendar, position).iter().find(is_in_period).map(|made_up| made_up.date);
            let time = other.time_in(calendar, cadence, day);
            let takes_over = if position < own {
                time.into_iter().chain(made_up).any(|other| other != date && self.is_settled(other))
            } else {
                made_up.is_some_and(|other| other != date)
                    || time.is_some_and(|time| other.since < time && time <= other.until)
            };
            if takes_over {
                return !self.is_settled(date);
            }
        }
        era.counts_business_days() && self.moved_business_days(calendar, era, day).contains(&date)
    }

    /// Returns the dates in `(after, until]` that have run as the nth business day of their month, which an edit of the
    /// calendar has made another day since.
    fn former_business_days(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        after: Timestamp,
        until: Timestamp,
    ) -> Vec<Timestamp> {
        let retimed = self.state.job(self.job).retimed;
        let mut dates = Vec::new();
        for era in self.eras.iter().filter(|era| era.counts_business_days()) {
            let range = after.max(self.start_of(era)) + Millis(1)..=until.min(era.until).min(retimed);
            for (date, outcome) in self.state.outcomes_in(self.job, range) {
                let OutcomeKind::Run(run) = outcome.kind else { continue };
                if !calendar.try_read() {
                    return dates;
                }

                // A user can request any day, for its midnight.
                let was_scheduled = match cause_of(self.state, run) {
                    Some(RunCause::Manual(_)) => {
                        !calendar.wall_clock(era.zone(), date).0.is_multiple_of(DAY_MS)
                            || has_fired(self.state, self.job, date)
                    }
                    Some(cause) => matches!(cause, RunCause::Schedule { .. } | RunCause::Backfill { .. }),
                    None => date.0.is_multiple_of(SECOND.0),
                };
                if was_scheduled
                    && !outcome.ad_hoc
                    && era.next_after(calendar, date - Millis(1)) != Some(date)
                {
                    dates.push(date);
                }
            }
        }
        dates
    }

    /// Returns the times in the month of `day` that only repeat its [`Source::former_business_days`]. Each of those replaces
    /// the nearest time that has not run, at the same time of day.
    fn moved_business_days(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        era: &Era<'_>,
        day: Timestamp,
    ) -> Vec<Timestamp> {
        let (from, until) = (day - Cadence::Month.reach(), day + Cadence::Month.reach());
        let mut former = self.former_business_days(calendar, from, until);
        former.retain(|date| era.day_of(calendar, *date).months() == day.months());
        if former.is_empty() {
            return former;
        }

        let times = std::iter::successors(Some(from), |time| era.next_after(calendar, *time)).skip(1);
        let mut times = Vec::from_iter(times.take_while(|time| *time <= until));
        times.retain(|time| era.day_of(calendar, *time).months() == day.months() && !self.is_settled(*time));

        let time_of_day = |time: Timestamp| calendar.wall_clock(era.zone(), time).0 % DAY_MS;
        let mut moved = Vec::new();
        for date in former {
            let candidates = times
                .iter()
                .filter(|time| time_of_day(**time) == time_of_day(date) && !moved.contains(*time));
            moved.extend(candidates.min_by_key(|time| time.0.abs_diff(date.0)).copied());
        }
        moved
    }

    /// Returns the time after which an era begins. The first has no beginning.
    fn start_of(&self, era: &Era<'_>) -> Timestamp {
        if std::ptr::eq(era, &raw const self.eras[0]) { Timestamp(0) } else { era.since }
    }

    /// Returns when one of the job's dates became due.
    pub(super) fn due_of(&self, calendar: &mut LimitedCalendar<'_>, date: Timestamp) -> Timestamp {
        let made_up = self.made_up_near(calendar, date - Millis(1), date);
        made_up
            .into_iter()
            .rfind(|(_, made_up)| made_up.date == date)
            .map_or(date, |(_, made_up)| made_up.due)
    }

    /// Returns the era that includes `time`, or the nearest one whose schedule is known.
    pub(super) fn era_at(&self, time: Timestamp) -> Option<&Era<'a>> {
        let mut known = self.eras.iter().filter(|era| era.schedule.is_some());
        known.clone().find(|era| era.until >= time).or_else(|| known.next_back())
    }

    /// Returns true if the schedule in force at `time` has at most one time a day.
    pub(super) fn is_daily(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> bool {
        self.era_at(time).is_some_and(|era| era.sample(calendar).cadence.is_some())
    }

    pub(super) fn day_of(&self, calendar: &LimitedCalendar<'_>, time: Timestamp) -> Timestamp {
        day_in(calendar, self.era_at(time).map_or("", Era::zone), time)
    }

    /// Returns the dates that daily schedules give a day.
    pub(super) fn dates_on(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> Vec<Timestamp> {
        let (mut after, until) = around(day).into_inner();
        after = after - Millis(1);

        let mut times = Vec::new();
        while let Some(time) = self.next_after(calendar, after).filter(|time| *time <= until) {
            if !self.is_daily(calendar, time) {
                after = self.era_at(time).map_or(until, |era| era.until.clamp(time, until));
                continue;
            }

            times.extend((self.day_of(calendar, time) == day).then_some(time));
            after = time;
        }
        times
    }
}

/// Returns the period that two schedules have in common, or `None` unless both recur at most daily.
fn shared_cadence(calendar: &mut LimitedCalendar<'_>, one: &Era<'_>, other: &Era<'_>) -> Option<Cadence> {
    Some(one.recurring_cadence(calendar)?.shared_with(other.recurring_cadence(calendar)?))
}

impl Era<'_> {
    pub(super) fn zone(&self) -> &str {
        self.schedule.as_ref().map_or("", |(when, _)| &when.timezone)
    }

    fn day_of(&self, calendar: &LimitedCalendar<'_>, time: Timestamp) -> Timestamp {
        day_in(calendar, self.zone(), time)
    }

    /// Returns the schedule's next time, even outside of the era.
    fn next_after(&self, calendar: &mut LimitedCalendar<'_>, after: Timestamp) -> Option<Timestamp> {
        let (when, owner) = self.schedule.as_ref()?;
        calendar.next_after(when, *owner, after).filter(|next| *next > after)
    }

    /// Returns the schedule's time in the period that contains a day, even outside of the era.
    fn time_in(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        cadence: Cadence,
        day: Timestamp,
    ) -> Option<Timestamp> {
        let wanted = cadence.period_of(day);
        let mut after = day - cadence.reach();
        loop {
            after = self.next_after(calendar, after)?;
            let period = cadence.period_of(self.day_of(calendar, after));
            if period >= wanted {
                return (period == wanted).then_some(after);
            }
        }
    }

    fn counts_business_days(&self) -> bool {
        let rule = self.schedule.as_ref().and_then(|(when, _)| when.business_days.as_ref());
        rule.is_some_and(|rule| !rule.of_month.is_empty())
    }

    fn recurring_cadence(&self, calendar: &mut LimitedCalendar<'_>) -> Option<Cadence> {
        let sample = self.sample(calendar);
        sample.cadence.filter(|_| sample.recurs)
    }

    /// Samples the schedule from where it was applied, so that the answer never changes.
    fn sample(&self, calendar: &mut LimitedCalendar<'_>) -> Sample {
        *self.sample.get_or_init(|| {
            let daily = self
                .schedule
                .as_ref()
                .and_then(|(when, owner)| Some((when, when.daily_days(calendar, *owner, self.since)?)));
            let Some((when, days)) = daily else { return Sample { cadence: None, recurs: false } };

            let is_listed = when.patterns.iter().all(|pattern| matches!(pattern, Pattern::At(_)));
            Sample { cadence: Some(Cadence::of_days(&days)), recurs: days.len() > 1 && !is_listed }
        })
    }
}

/// Returns the last time of a schedule that has used up its `count`.
fn end_of_count(state: &State, handle: JobHandle) -> Option<Timestamp> {
    let job = state.job(handle);
    if job.cursor.map_or(job.suspended_count, |cursor| cursor.remaining) != Some(0) {
        return None;
    }

    // A pause removes the cursor, and resuming moves it, so only the history has that time.
    let last = job.cursor.map_or(state.time(), |cursor| cursor.last);
    let last_scheduled =
        state.outcomes_back_from(handle, Timestamp(0)..=last).find(|(_, outcome)| !outcome.ad_hoc);
    Some(last_scheduled.map_or(last, |(date, _)| date))
}
