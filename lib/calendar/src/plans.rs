use std::collections::HashMap;

use berth_types::encoding::hash;
use berth_types::job_spec::{Calendar, Owner, Pattern, When};
use berth_types::time::{Millis, Timestamp};

use crate::{Plan, unix};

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
