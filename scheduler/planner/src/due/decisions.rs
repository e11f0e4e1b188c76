//! Applies the catch-up policy to one schedule: decides which due times run and which are skipped as missed.
//!
//! Several times can be due at once, for example after an outage. If an hourly schedule last fired at 09:00
//! and it is now 12:30, `missed: latest` yields two decisions: skip the two times up to 11:00, and run 12:00.
//! `missed: all` runs all three, and `missed: skip` runs a time only if it has just passed.
//!
//! Calendars only search forward, so `decide` slides a queue of candidate runs over the due times. A
//! candidate that is too old, or is displaced by a newer one, joins a single skipped range.
//!
//! A business-day rule can move a run's start to another day. Its logical date remains the scheduled time.

use std::collections::VecDeque;

use berth_types::command::FireDecision;
use berth_types::job_spec::{
    CATCH_UP_MAX, CATCH_UP_WINDOW, Calendar, MISFIRE_GRACE, Missed, Recurrence, Schedule, ScheduleOwner,
};
use berth_types::model::Cursor;
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use super::timetable::Timetable;
use super::{EVALUATIONS_MAX, handover};

/// Iterates over scheduled times, with an evaluation budget that is shared across schedules.
pub(super) struct Evaluator<'a> {
    calendar: &'a mut dyn Calendar,
    now: Timestamp,
    /// The budget, in calendar evaluations.
    limit: usize,
    spent: usize,
}

/// A range of consecutive scheduled times that one decision skips, as `(last time, number of times)`.
type SkippedRange = (Timestamp, u32);

impl Evaluator<'_> {
    pub(super) fn new(calendar: &mut dyn Calendar, now: Timestamp, limit: usize) -> Evaluator<'_> {
        Evaluator { calendar, now, limit, spent: 0 }
    }

    pub(super) fn spent(&self) -> usize {
        self.spent
    }

    fn left(&self) -> usize {
        self.limit.saturating_sub(self.spent)
    }

    /// Returns true if the remaining evaluation budget is too small to process another schedule.
    pub(super) fn is_exhausted(&self) -> bool {
        self.left() <= 2 * CATCH_UP_MAX as usize
    }

    pub(super) fn supports(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> bool {
        self.charge(|calendar| calendar.supports(when, owner))
    }

    pub(super) fn next(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        // Ignore a time that is not after `after`. Otherwise, the leader would process the same times
        // forever.
        self.charge(|calendar| calendar.next_after(when, owner, after)).filter(|next| *next > after)
    }

    fn start_of(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>, time: Timestamp) -> Timestamp {
        if when.moves_times() { self.charge(|calendar| calendar.start_of(when, owner, time)) } else { time }
    }

    /// Calls the calendar and charges the evaluations that it took. A cached result counts as one.
    pub(super) fn charge<T>(&mut self, call: impl FnOnce(&mut dyn Calendar) -> T) -> T {
        let before = self.calendar.evaluations();
        let result = call(self.calendar);
        let evaluations = usize::try_from(self.calendar.evaluations() - before).unwrap_or(usize::MAX);
        self.spent = self.spent.saturating_add(evaluations.max(1));
        result
    }

    /// Counts the scheduled times in `(after, until]`. Also returns the first time that was not counted.
    pub(super) fn count(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
        until: Timestamp,
    ) -> (Option<SkippedRange>, Option<Timestamp>) {
        let mut range = None;
        let mut next = self.next(when, owner, after);
        while let Some(at) = next
            && at <= until
        {
            // The first time is counted even without a budget, so that the cursor always advances.
            if self.left() == 0 && range.is_some() {
                break;
            }

            extend_range(&mut range, at);
            next = self.next(when, owner, at);
        }
        (range, next)
    }

    /// Decides whether to run or skip a schedule's earliest due times, making at most `max` decisions. Also
    /// returns when the next undecided time is due. `updated` is when the job was last applied. Times that its `edited`
    /// timetable lacks are passed over.
    pub(super) fn decide(
        &mut self,
        schedule: &Schedule,
        owner: ScheduleOwner<'_>,
        cursor: Cursor,
        updated: Timestamp,
        edited: Option<&Timetable<'_>>,
        max: usize,
    ) -> (Vec<FireDecision>, Option<Timestamp>) {
        let now = self.now;
        let rule = schedule.catch_up;
        let spent_before = self.spent;

        // The policy comes down to how many of the newest times may run, and how old they may be.
        let (runs_max, window) = match rule.missed {
            Missed::Skip => (1, rule.window.or(Some(MISFIRE_GRACE))),
            Missed::Latest => (1, rule.window),
            Missed::All => (rule.max.unwrap_or(CATCH_UP_MAX) as usize, rule.window.or(Some(CATCH_UP_WINDOW))),
        };
        let oldest = window.map_or(Timestamp(0), |window| now - window);

        // A schedule with a maximum run count stops firing once it reaches that count.
        let mut remaining = cursor.remaining.map_or(usize::MAX, |left| left as usize);

        // The newest due times run, and all older ones are skipped.
        let mut skipped = None;
        let mut runs: VecDeque<FireDecision> = VecDeque::new();
        let when = &schedule.when;
        let mut next = self.first_undecided(when, owner, cursor, edited);

        while let Some(newest) = next
            && newest.due() <= now
            && remaining > 0
        {
            if self.left() == 0 && skipped.is_some() {
                // The evaluation budget is exhausted. Some times in `runs` may still have to be skipped, so leave
                // them to the next command.
                next = runs.pop_front().or(next);
                runs.clear();
                break;
            }

            // This schedule has used a whole command's evaluations without even filling the queue. It is too
            // expensive to search for the newest times, so run those that were found.
            if (1..runs_max).contains(&runs.len()) && self.spent - spent_before >= EVALUATIONS_MAX {
                break;
            }

            // Times that were moved to the same start, or to a future one, do not displace each other, so the
            // queue can outgrow `runs_max`. Stop once it has more than this call can return.
            if runs.len() > runs_max.max(max) {
                break;
            }

            runs.push_back(newest);
            let is_superseded = |run: &FireDecision| start(run) < start(&newest) && start(&newest) <= now;
            while let Some(first) = runs.front().copied()
                && (is_missed(&first, oldest, updated) || (runs.len() > runs_max && is_superseded(&first)))
            {
                extend_range(&mut skipped, first.logical_date);
                runs.pop_front();
            }

            remaining -= 1;
            let time = self.next(when, owner, newest.logical_date);
            next = self.first_run_from(when, owner, time, edited);
        }

        if remaining == 0 {
            next = None;
        }

        let skip = skipped.map(|(logical_date, count)| FireDecision {
            skip: Some(SkipReason::CatchUp),
            count,
            ..self.run_for(when, owner, logical_date)
        });
        let mut decisions: Vec<FireDecision> = skip.into_iter().chain(runs).collect();

        // If there are too many decisions, the first one that is cut off becomes the next due time.
        next = decisions.get(max).copied().or(next);
        decisions.truncate(max);
        (decisions, next.map(FireDecision::due))
    }

    /// Returns the decision that runs the first scheduled time after the cursor.
    fn first_undecided(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        cursor: Cursor,
        edited: Option<&Timetable<'_>>,
    ) -> Option<FireDecision> {
        // The cursor holds the next due time, which is the scheduled time unless the schedule moves its times.
        let time = match cursor.next {
            Some(next) if next > cursor.last && !when.moves_times() => next,
            _ => self.next(when, owner, cursor.last)?,
        };
        self.first_run_from(when, owner, Some(time), edited)
    }

    /// Returns the decision that runs a scheduled time, or else the first later one that repeats no period.
    fn first_run_from(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        time: Option<Timestamp>,
        edited: Option<&Timetable<'_>>,
    ) -> Option<FireDecision> {
        let mut time = time?;
        while edited
            .is_some_and(|timetable| self.charge(|calendar| handover::is_repeat(timetable, calendar, time)))
        {
            time = self.next(when, owner, time)?;
        }
        Some(self.run_for(when, owner, time))
    }

    /// Returns the decision that runs a scheduled time.
    pub(super) fn run_for(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        time: Timestamp,
    ) -> FireDecision {
        let start = self.start_of(when, owner, time);
        let moved_to = (start != time).then_some(start);
        FireDecision { logical_date: time, skip: None, count: 1, moved_to }
    }
}

/// Returns true if it is too late for a run. `oldest` is the start of the catch-up window, and `updated` is when the job
/// was last applied.
fn is_missed(run: &FireDecision, oldest: Timestamp, updated: Timestamp) -> bool {
    if start(run) < oldest {
        return true;
    }

    // The start was moved to an earlier day, and precedes the last edit of the job. The previous version of
    // the job may have run then already, so do not catch up on it.
    let was_moved_back = start(run) < run.logical_date;
    was_moved_back && start(run) <= updated
}

/// Returns when a run starts, which differs from its logical date if the schedule has moved it.
fn start(run: &FireDecision) -> Timestamp {
    run.moved_to.unwrap_or(run.logical_date)
}

/// Extends a range with the next scheduled time.
fn extend_range(range: &mut Option<SkippedRange>, at: Timestamp) {
    *range = Some((at, range.map_or(0, |(_, count)| count).saturating_add(1)));
}
