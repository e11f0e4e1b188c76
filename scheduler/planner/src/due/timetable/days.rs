//! Matches daily schedules by calendar day, each in its own time zone (`docs/design/schedules.md#periods`).
//!
//! A schedule is "daily" if it has at most one time a day, so weekly and monthly ones are too. The first daily source
//! of a timetable is its "lead". A job that follows daily sources runs on the days that all of them have, and its
//! logical date is the lead's first time on that day. Any other source must have that very time.
//!
//! A day is given as its start in UTC, whatever the zone.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use berth_state::State;
use berth_state::runs::{self, DAY_MARGIN};
use berth_types::job_spec::{Calendar, Pattern};
use berth_types::model::OutcomeKind;
use berth_types::time::{DayOrTime, Millis, Timestamp};

use super::{
    DAY_MS, Era, LimitedCalendar, OFFSET_AHEAD_MAX_MS, OFFSET_BEHIND_MAX_MS, Source, Timetable, day_in,
};

/// The number of a schedule's first times that show whether it is daily, and on which days it runs.
const SAMPLED_TIMES: usize = 8;
/// The same for a schedule whose days can differ from each other, as with a second time on the first of each month.
const SAMPLED_TIMES_IF_IRREGULAR: usize = 33;

/// Returns the instants that belong to a day in some time zone.
fn around(day: Timestamp) -> RangeInclusive<Timestamp> {
    day - Millis(OFFSET_AHEAD_MAX_MS)..=day + Millis(DAY_MS + OFFSET_BEHIND_MAX_MS)
}

impl<'a> Timetable<'a> {
    pub(super) fn lead(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> Option<&Source<'a>> {
        self.sources.iter().find(|source| source.is_daily(calendar, time))
    }

    fn lead_on(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> Option<&Source<'a>> {
        self.lead(calendar, *around(day).end()).or_else(|| self.lead(calendar, day))
    }

    /// Returns true if the job has a date on the day of this time, or, unless it is daily, this very time.
    pub(crate) fn covers(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> bool {
        match self.daily_day(calendar, time) {
            Some(day) => !self.dates_on(calendar, day).is_empty(),
            None => !self.times(calendar, time..=time, 1).is_empty(),
        }
    }

    /// Returns the day to which a time belongs, or `None` if the job can have several times a day.
    pub(crate) fn daily_day(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> Option<Timestamp> {
        let lead = self.lead(calendar, time)?;
        Some(self.day_of_date(calendar, lead, time))
    }

    /// Returns the day of a logical date. An edit of `after` can have given the job another zone than the date's run had.
    fn day_of_date(&self, calendar: &LimitedCalendar<'_>, lead: &Source<'_>, date: Timestamp) -> Timestamp {
        // A run has the zone of the first source, which says nothing about days unless that is the lead.
        if self.sources[0].job == lead.job
            && let Some(outcome) = runs::run_that_fixes_timezone(self.state, self.job, date)
        {
            return day_in(calendar, outcome.timezone.as_deref().map_or("", String::as_str), date);
        }
        lead.day_of(calendar, date)
    }

    /// Returns `time` if the sources share it. Otherwise, returns a later time before which they share none, or `None`
    /// if one of them has ended.
    pub(super) fn earliest_shared(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        time: Timestamp,
    ) -> Option<Timestamp> {
        let lead = self.lead(calendar, time).map(|lead| (lead.job, lead.day_of(calendar, time)));

        let mut earliest = time;
        for source in &self.sources {
            let (lead, day) = match lead {
                Some(lead) if source.is_daily(calendar, time) => lead,
                Some(_) | None => {
                    earliest = earliest.max(source.next_after(self.state, calendar, time - Millis(1))?);
                    continue;
                }
            };

            match source.times_on(self.state, calendar, day).first() {
                Some(first) if source.job != lead || *first == time => {}
                Some(_) => earliest = earliest.max(time + Millis(1)),
                None => {
                    // In a zone that is ahead of the lead's, the next day can have had its time already.
                    let next_day_begins = *around(day + Millis(DAY_MS)).start();
                    let after = time.min(next_day_begins - Millis(1));
                    let next = source.next_after(self.state, calendar, after)?;
                    earliest = earliest.max(time + Millis(1)).max(next - Millis(3 * DAY_MS));
                }
            }
        }
        Some(earliest)
    }

    /// Returns the logical dates of a daily job on one of its days. An edit can give it two.
    pub(crate) fn dates_on(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> Vec<Timestamp> {
        let Some(lead) = self.lead_on(calendar, day) else { return Vec::new() };
        let recorded = self.recorded_on(calendar, lead, day);

        if lead.job != self.job {
            // A day that has had a run keeps its date, whatever has been edited since.
            if let [_] = recorded[..] {
                return recorded;
            }
            let date = self.inherited_date_on(calendar, lead, day);
            return Vec::from_iter(date.or_else(|| self.kept_date_on(calendar, day)));
        }

        let times = lead.times_on(self.state, calendar, day);
        let has_former_time = self.unused_times(times.iter().copied()).len() == times.len();
        if has_former_time && recorded.len() == 1 {
            return recorded;
        }

        // The run that makes up for a day without a time is for its midnight.
        if times.is_empty() && lead.has_lost(calendar, day) {
            return vec![*self.span(calendar, DayOrTime::Day(day)).start()];
        }
        times
    }

    /// Returns true if the job has no schedule, and runs once on each day that its upstream jobs share.
    pub(crate) fn inherits_days(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> bool {
        self.lead(calendar, time).is_some_and(|lead| lead.job != self.job)
    }

    /// Returns the date under which the day of an inherited time has had its run, if an edit has moved it since.
    pub(super) fn moved_date(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        time: Timestamp,
    ) -> Option<Timestamp> {
        let retimed = self.state.job(self.job).retimed;
        if retimed == Timestamp(0) || time > retimed + DAY_MARGIN || !self.inherits_days(calendar, time) {
            return None;
        }
        Some(self.date_of_day(calendar, time)).filter(|date| *date != time)
    }

    /// Returns the date under which the day of an inherited time has had its run, or else that time.
    fn date_of_day(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> Timestamp {
        if self.outcome(time).is_some_and(|outcome| matches!(outcome.kind, OutcomeKind::Run(_))) {
            return time;
        }

        let Some(lead) = self.lead(calendar, time) else { return time };
        let day = lead.day_of(calendar, time);
        match self.recorded_on(calendar, lead, day)[..] {
            [date] => date,
            _ => time,
        }
    }

    /// Returns the first `max` dates in a range, for a job that inherits its days. An edit can have moved the time of a
    /// day that has already had its run, even across an end of the range.
    pub(crate) fn inherited_dates(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
        max: usize,
    ) -> Vec<Timestamp> {
        let (from, until) = range.clone().into_inner();
        let retimed = self.state.job(self.job).retimed;
        if retimed == Timestamp(0) || from > retimed + DAY_MARGIN + DAY_MARGIN {
            return self.times(calendar, range, max);
        }

        let times = self.times(calendar, from - DAY_MARGIN..=until + DAY_MARGIN, max.saturating_add(6));
        let mut dates = BTreeSet::from_iter(times.into_iter().map(|time| self.date_of_day(calendar, time)));

        // The former upstream jobs can have had days that the current ones do not share.
        if from <= retimed {
            dates.extend(self.dates_of_scheduled_runs(from..=until.min(retimed)));
        }
        let nearby = from - DAY_MARGIN..=until.min(retimed + DAY_MARGIN) + DAY_MARGIN;
        for day in self.days_of(calendar, self.dates_without_run(nearby.clone())) {
            let lead = self.lead_on(calendar, day);
            if lead.is_some_and(|lead| self.inherited_date_on(calendar, lead, day).is_none()) {
                dates.extend(self.dates_on(calendar, day));
            }
        }

        // A kept day still counts when it has got a run, whoever has started that.
        let unlisted = self.dates_with_run(nearby).filter(|date| !dates.contains(date));
        for day in self.days_of(calendar, unlisted) {
            if self.kept_date_on(calendar, day).is_some() {
                dates.extend(self.dates_on(calendar, day));
            }
        }
        dates.into_iter().filter(|date| range.contains(date)).take(max).collect()
    }

    /// Returns the date of a day that was due in a range and has not succeeded, if an edit has since moved it to before
    /// the range. Only a run fixes the date of a day that a job inherits.
    pub(crate) fn date_moved_before(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: RangeInclusive<Timestamp>,
    ) -> Option<Timestamp> {
        let Timetable { state, job, .. } = *self;
        let (from, until) = range.into_inner();
        if from >= state.job(job).retimed + DAY_MARGIN || !self.inherits_days(calendar, from) {
            return None;
        }

        // The day has left a skip or an open date under its former time.
        let until = until.min(from + DAY_MARGIN);
        let day = self.daily_day(calendar, self.dates_without_run(from..=until).min()?)?;
        let date = self.dates_on(calendar, day).pop()?;
        let has_succeeded = self.outcome(date).is_some_and(|outcome| outcome.succeeded);
        (date < from && !has_succeeded).then_some(date)
    }

    fn days_of(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        dates: impl Iterator<Item = Timestamp>,
    ) -> BTreeSet<Timestamp> {
        let mut days = BTreeSet::new();
        for date in dates {
            if !calendar.try_read() {
                break;
            }
            days.extend(self.daily_day(calendar, date));
        }
        days
    }

    /// Returns the dates in a range for which the job has had a run that is not ad hoc, in order.
    fn dates_with_run(&self, range: RangeInclusive<Timestamp>) -> impl Iterator<Item = Timestamp> {
        let Timetable { state, job, .. } = *self;
        let outcomes = state.tables().outcomes().range((job, *range.start())..=(job, *range.end()));
        let runs =
            outcomes.filter(|(_, outcome)| !outcome.ad_hoc && matches!(outcome.kind, OutcomeKind::Run(_)));
        runs.map(|((_, date), _)| *date)
    }

    /// Returns the dates in a range that the job has skipped, or for which it is open, in no particular order.
    fn dates_without_run(&self, range: RangeInclusive<Timestamp>) -> impl Iterator<Item = Timestamp> {
        let Timetable { state, job, .. } = *self;
        let outcomes = state.tables().outcomes().range((job, *range.start())..=(job, *range.end()));
        let skips = outcomes
            .filter(|(_, outcome)| !outcome.ad_hoc && matches!(outcome.kind, OutcomeKind::Skipped(_)));
        let open = runs::open_dates(state, job).map(|(open, _)| open.date);
        skips.map(|((_, date), _)| *date).chain(open.filter(move |date| range.contains(date)))
    }

    /// Returns the dates in a range that stand for days which an edit has left without a time.
    pub(crate) fn lost_dates(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        range: &RangeInclusive<Timestamp>,
    ) -> Vec<Timestamp> {
        let nearby = *range.start() - DAY_MARGIN..=*range.end() + DAY_MARGIN;
        let mut dates = Vec::new();
        for source in &self.sources {
            for edit in source.eras.iter().map(|era| era.until).filter(|edit| nearby.contains(edit)) {
                // A new time zone can have another day than the old one.
                for day in BTreeSet::from([edit, edit + Millis(1)].map(|time| source.day_of(calendar, time)))
                {
                    let is_lost = source.is_daily(calendar, edit)
                        && source.is_daily(calendar, edit + Millis(1))
                        && source.times_on(self.state, calendar, day).is_empty();
                    if is_lost {
                        dates.extend(
                            self.dates_on(calendar, day).into_iter().filter(|date| range.contains(date)),
                        );
                    }
                }
            }
        }
        dates
    }

    fn inherited_date_on(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        lead: &Source<'_>,
        day: Timestamp,
    ) -> Option<Timestamp> {
        let first_on = |calendar: &mut LimitedCalendar<'_>, source: &Source<'_>| {
            Timetable::of_own_schedules(self.state, source.job).dates_on(calendar, day).first().copied()
        };

        let date = first_on(calendar, lead)?;
        let mut others = self.sources.iter().filter(|source| source.job != lead.job);
        let is_shared = others.all(|source| {
            if source.is_daily(calendar, date) {
                first_on(calendar, source).is_some()
            } else {
                source.next_after(self.state, calendar, date - Millis(1)) == Some(date)
            }
        });
        is_shared.then_some(date)
    }

    /// Returns the date of a day that the schedules no longer share, if all direct upstream jobs have it nevertheless.
    /// An upstream job keeps the days for which it has had a run, whatever has been edited since.
    fn kept_date_on(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> Option<Timestamp> {
        let record = self.state.job(self.job);
        let after = self.state.spec(record.spec).after.as_ref()?;
        if day >= record.retimed + DAY_MARGIN {
            return None;
        }

        let mut first = None;
        for name in &after.jobs {
            let upstream = self.state.job_named(record.tenant, name)?;
            if !runs::ancestors(self.state, upstream).all(|_| calendar.try_read()) {
                return None;
            }

            let date = *Timetable::of(self.state, upstream).dates_on(calendar, day).first()?;
            first = first.or(Some(date));
        }
        first
    }

    /// Returns the first dates on a day for which the job has had a run. Two are enough to show that there are several.
    fn recorded_on(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        lead: &Source<'_>,
        day: Timestamp,
    ) -> Vec<Timestamp> {
        let Timetable { state, job, .. } = *self;
        let runs = self.dates_with_run(around(day));
        let mut dates =
            Vec::from_iter(runs.filter(|date| self.day_of_date(calendar, lead, *date) == day).take(2));
        if !dates.is_empty() || lead.job == job || day >= state.job(job).retimed + DAY_MARGIN {
            return dates;
        }

        // Across an edit, a run that a user has requested with other values keeps its date too. Any day can be
        // requested for its midnight, so that does not show that the job has had the day.
        for date in runs::dates_with_other_values(state, job, around(day)) {
            if dates.len() == 2 || !calendar.try_read() {
                break;
            }

            let is_kept = runs::requested_variant(state, job, date).is_some()
                && self.day_of_date(calendar, lead, date) == day
                && *self.span(calendar, DayOrTime::Day(day)).start() != date;
            if is_kept {
                dates.push(date);
            }
        }
        dates
    }

    /// Returns the first few days from `day` on that have a time, or `None` if the job is not daily.
    pub(crate) fn next_days(
        &self,
        calendar: &mut LimitedCalendar<'_>,
        day: Timestamp,
    ) -> Option<Vec<Timestamp>> {
        let times = self.times(calendar, *around(day).start()..=Timestamp::LATEST, SAMPLED_TIMES + 2);
        let days: Option<Vec<Timestamp>> =
            times.into_iter().map(|time| self.daily_day(calendar, time)).collect();
        Some(days?.into_iter().filter(|other| *other >= day).take(SAMPLED_TIMES).collect())
    }
}

impl<'a> Source<'a> {
    /// Returns the era that includes `time`, or the nearest one whose schedule is known.
    fn era_at(&self, time: Timestamp) -> Option<&Era<'a>> {
        let mut known = self.eras.iter().filter(|era| era.schedule.is_some());
        known.clone().find(|era| era.until >= time).or_else(|| known.next_back())
    }

    fn is_daily(&self, calendar: &mut LimitedCalendar<'_>, time: Timestamp) -> bool {
        self.era_at(time).is_some_and(|era| *era.is_daily.get_or_init(|| era.has_distinct_days(calendar)))
    }

    fn day_of(&self, calendar: &LimitedCalendar<'_>, time: Timestamp) -> Timestamp {
        let schedule = self.era_at(time).and_then(|era| era.schedule.as_ref());
        day_in(calendar, schedule.map_or("", |(when, _)| &when.timezone), time)
    }

    /// Returns the times that daily schedules have on a day.
    fn times_on(&self, state: &State, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> Vec<Timestamp> {
        let (mut after, until) = around(day).into_inner();
        after = after - Millis(1);

        let mut times = Vec::new();
        while let Some(time) = self.next_after(state, calendar, after).filter(|time| *time <= until) {
            if self.day_of(calendar, time) == day && self.is_daily(calendar, time) {
                times.push(time);
            }
            after = time;
        }
        times
    }

    /// Returns true if an edit on this day has replaced one schedule with another, and both have a time on it.
    fn has_lost(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> bool {
        self.eras.windows(2).any(|pair| {
            around(day).contains(&pair[0].until) && pair.iter().all(|era| era.has_time_on(calendar, day))
        })
    }
}

impl Era<'_> {
    /// Samples the schedule from where it was applied, so that the answer never changes.
    fn has_distinct_days(&self, calendar: &mut LimitedCalendar<'_>) -> bool {
        let Some((when, owner)) = &self.schedule else { return false };

        // A cron expression has the same times on each of its days.
        let is_regular =
            matches!(when.patterns[..], [Pattern::Cron(_) | Pattern::Quartz(_)]) && when.except.is_empty();
        let count = if is_regular { SAMPLED_TIMES } else { SAMPLED_TIMES_IF_IRREGULAR };

        let mut after = self.since;
        let mut previous_day = None;
        for _ in 0..count {
            let Some(time) = calendar.next_after(when, *owner, after) else { break };
            let day = Some(day_in(calendar, &when.timezone, time));
            if day == previous_day {
                return false;
            }
            previous_day = day;
            after = time;
        }
        true
    }

    /// Returns true if the schedule has a time on a day, even outside of the era.
    fn has_time_on(&self, calendar: &mut LimitedCalendar<'_>, day: Timestamp) -> bool {
        let Some((when, owner)) = &self.schedule else { return false };

        let (mut after, until) = around(day).into_inner();
        while let Some(time) = calendar.next_after(when, *owner, after).filter(|time| *time <= until) {
            if day_in(calendar, &when.timezone, time) == day {
                return true;
            }
            after = time;
        }
        false
    }
}
