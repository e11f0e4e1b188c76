//! Decides the due instants of one schedule: which run, and which are skipped because they were missed.

use std::collections::VecDeque;

use berth_types::command::FireDecision;
use berth_types::job_spec::{CATCH_UP_MAX, CATCH_UP_WINDOW, Missed, Schedule, When};
use berth_types::model::Cursor;
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use super::{Calendar, EPSILON, Owner};

/// Goes through the instants of schedules, up to a number of them in all.
pub(super) struct Walk<'a> {
    calendar: &'a mut dyn Calendar,
    now: Timestamp,
    /// How many instants it may still look at.
    left: usize,
}

/// Instants that are skipped with one decision: the last one, and how many there are.
type Span = (Timestamp, u32);

impl Walk<'_> {
    pub(super) fn new(calendar: &mut dyn Calendar, now: Timestamp, left: usize) -> Walk<'_> {
        Walk { calendar, now, left }
    }

    /// True if it may not look at enough instants to decide about another schedule.
    pub(super) fn is_tired(&self) -> bool {
        self.left <= 2 * CATCH_UP_MAX as usize
    }

    pub(super) fn understands(&mut self, when: &When, owner: Owner<'_>) -> bool {
        self.calendar.understands(when, owner)
    }

    fn next(&mut self, when: &When, owner: Owner<'_>, after: Timestamp) -> Option<Timestamp> {
        self.left = self.left.saturating_sub(1);
        // A calendar that goes back would make the leader decide the same instants for ever.
        self.calendar.next_after(when, owner, after).filter(|next| *next > after)
    }

    /// Counts the instants in `(after, until]`. Also returns the first instant that it did not count.
    pub(super) fn count(
        &mut self,
        when: &When,
        owner: Owner<'_>,
        after: Timestamp,
        until: Timestamp,
    ) -> (Option<Span>, Option<Timestamp>) {
        let (mut span, mut next) = (None, self.next(when, owner, after));
        while let Some(at) = next.filter(|at| *at <= until && (self.left > 0 || span.is_none())) {
            add(&mut span, at);
            next = self.next(when, owner, at);
        }
        (span, next)
    }

    /// Decides the first due instants of a schedule, with at most `max` decisions. Also returns the instant
    /// after them.
    pub(super) fn decide(
        &mut self,
        schedule: &Schedule,
        owner: Owner<'_>,
        cursor: Cursor,
        max: usize,
    ) -> (Vec<FireDecision>, Option<Timestamp>) {
        let now = self.now;
        let rule = schedule.catch_up;
        let (kept, window) = match rule.missed {
            Missed::Skip => (0, None),
            Missed::Latest => (1, rule.window),
            Missed::All => {
                (rule.max.unwrap_or(CATCH_UP_MAX) as usize, Some(rule.window.unwrap_or(CATCH_UP_WINDOW)))
            }
        };
        let oldest = window.map_or(Timestamp(0), |window| now - window);
        // A schedule with an end has nothing due after it.
        let mut to_come = cursor.left.map_or(usize::MAX, |left| left as usize);
        // Instants that are skipped, those after them that run late, and those that are in time.
        let (mut skipped, mut late, mut in_time) = (None, VecDeque::new(), Vec::new());
        let mut next = match cursor.next {
            Some(next) if next > cursor.last => Some(next),
            _ => self.next(&schedule.when, owner, cursor.last),
        };
        while let Some(at) = next.filter(|at| *at <= now && to_come > 0) {
            if at + EPSILON >= now {
                if in_time.len() >= max {
                    break;
                }
                in_time.push(at);
            } else if self.left == 0 && skipped.is_some() {
                // Some of those in `late` may have to be skipped after all, so they are decided later.
                next = late.pop_front().or(next);
                late.clear();
                break;
            } else {
                late.push_back(at);
                while late.len() > kept || late.front().is_some_and(|at| *at < oldest) {
                    let Some(at) = late.pop_front() else { break };
                    add(&mut skipped, at);
                }
            }
            to_come -= 1;
            next = self.next(&schedule.when, owner, at);
        }
        if rule.missed == Missed::Latest && !in_time.is_empty() {
            late.drain(..).for_each(|at| add(&mut skipped, at));
        }
        if to_come == 0 {
            next = None;
        }
        let skip =
            skipped.map(|(nominal, count)| FireDecision { nominal, skip: Some(SkipReason::CatchUp), count });
        let run = |nominal| FireDecision { nominal, skip: None, count: 1 };
        let mut decisions: Vec<FireDecision> =
            skip.into_iter().chain(late.into_iter().chain(in_time).map(run)).collect();
        if let Some(rest) = decisions.get(max) {
            next = Some(rest.nominal);
            decisions.truncate(max);
        }
        (decisions, next)
    }
}

fn add(span: &mut Option<Span>, at: Timestamp) {
    *span = Some((at, span.map_or(0, |(_, count)| count).saturating_add(1)));
}
