//! Schedules: maintains the cursor and timer of each, and applies `Fire`, which creates or skips the runs that are due.

use berth_types::command::event::Event;
use berth_types::command::reply::Reply;
use berth_types::command::{Fire, FireDecision};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Join, Schedule};
use berth_types::model::{Cursor, Job, Outcome, OutcomeKind, RunCause, RunState, RunWait, Superseded, Timer};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use crate::apply::Change;
use crate::apply::run::{NewRun, run_id};
use crate::due::EPSILON;
use crate::injected_bugs::{Bug, planted};

impl Change<'_> {
    /// Ends a job's schedule. If due instants are not decided yet, the leader records an outcome for them
    /// later: `apply` itself computes no instants.
    pub(in crate::apply) fn end_schedule(&mut self, job: JobHandle, schedule: Option<&Schedule>) {
        let now = self.now;
        self.change_schedule(job, |job| {
            let Some((schedule, cursor)) = schedule.zip(job.cursor.take()) else { return };
            if cursor.last < now && cursor.next.is_some_and(|next| next <= now) {
                let Cursor { generation, last, .. } = cursor;
                let when = schedule.when.clone();
                job.superseded.push(Superseded { generation, when, last, until: now });
            }
        });
    }

    /// Starts a new generation of the schedule. It fires only instants after `last`. The leader finds the first
    /// one. `left` is how many instants are left of a schedule that was suspended.
    pub(in crate::apply) fn begin_schedule(
        &mut self,
        job: JobHandle,
        schedule: Option<&Schedule>,
        left: Option<u32>,
        last: Timestamp,
    ) {
        self.change_schedule(job, |job| {
            job.generation += 1;
            let generation = job.generation;
            job.cursor = schedule.map(|schedule| {
                let left = left.or(schedule.count);
                Cursor { generation, last, next: Some(last).filter(|_| left != Some(0)), left }
            });
        });
    }

    /// Changes the state of a job's schedules, and sets its timer to match.
    pub(in crate::apply) fn change_schedule(&mut self, handle: JobHandle, change: impl FnOnce(&mut Job)) {
        let (before, after) = self.state.tables.jobs.update(handle, |job| {
            let before = job.due_at();
            change(job);
            (before, job.due_at())
        });
        if let Some(instant) = before {
            self.disarm(instant, Timer::Fire(handle));
        }
        if let Some(instant) = after {
            self.arm(instant, Timer::Fire(handle));
        }
    }
}

/// A schedule starts no runs while its job has more than this many with windows.
const WITH_WINDOWS_MAX: usize = 2_000;

impl Change<'_> {
    /// Applies the leader's decisions about due instants. Each is a compare-and-set on the cursor of its
    /// schedule, so no instant is decided twice. Instants for which this entry has no room stay due.
    pub(in crate::apply) fn fire_all(&mut self, fires: Vec<Fire>) -> Reply {
        let mut refused = Vec::new();
        for (at, fire) in (0u32..).zip(fires) {
            if !self.fire(fire) {
                refused.push(at);
            }
        }
        Reply::Fired { refused }
    }

    fn fire(&mut self, fire: Fire) -> bool {
        let Some(job) = self.state.tables.jobs.get(fire.job) else { return false };
        if let Some(at) = job.superseded.iter().position(|old| looked_at(&fire, old.generation, old.last)) {
            return self.settle(fire, at);
        }
        let Some(cursor) = job.cursor else { return false };
        if !looked_at(&fire, cursor.generation, cursor.last) && !planted(Bug::FireWithoutCompare) {
            return false;
        }
        if self.budget == 0 {
            return false;
        }
        let (mut last, mut next, mut left) = (cursor.last, fire.next, cursor.left);
        let mut before = cursor.last;
        for decision in fire.decisions {
            if decision.nominal <= last {
                continue;
            }
            // The clock may have been set back since the leader found the instant due.
            if decision.nominal > self.now || !self.spend() {
                next = Some(decision.nominal);
                break;
            }
            last = decision.nominal;
            left = left.map(|left| left.saturating_sub(decision.count));
            if let Some(decision) = self.without_adopted(fire.job, cursor.generation, decision, before) {
                let kind = self.decide(fire.job, cursor.generation, &decision, before);
                self.note_decision(fire.job, &decision, kind);
            }
            before = decision.nominal;
        }
        let next = next.filter(|_| left != Some(0));
        self.change_schedule(fire.job, |job| job.cursor = Some(Cursor { last, next, left, ..cursor }));
        self.periods_may_be_whole(fire.job);
        true
    }

    /// Takes the instants out of a decision that the former servers of a restored cluster have fired. `None` if they have
    /// fired its last instant.
    fn without_adopted(
        &self,
        job: JobHandle,
        generation: u64,
        decision: FireDecision,
        before: Timestamp,
    ) -> Option<FireDecision> {
        if self.state.restore().is_none() {
            return Some(decision);
        }
        let has_fired = |nominal| {
            self.state.knows_run(run_id(self.state, job, RunCause::Schedule { generation }, nominal))
        };
        let earlier = self.state.tables.outcomes.range((job, before)..(job, decision.nominal));
        let fired = earlier.filter(|((_, at), _)| *at > before && has_fired(*at)).count();
        let count = decision.count.saturating_sub(u32::try_from(fired).unwrap_or(u32::MAX)).max(1);
        (!has_fired(decision.nominal)).then_some(FireDecision { count, ..decision })
    }

    /// Notes what was decided about an instant, also for the jobs that follow.
    fn note_decision(&mut self, job: JobHandle, decision: &FireDecision, kind: OutcomeKind) {
        let FireDecision { nominal, count, .. } = *decision;
        if let OutcomeKind::Skipped(_) = kind {
            self.skip_followers(job, nominal);
        }
        self.keep_outcome(job, nominal, Outcome { count, ..Outcome::new(kind) });
        self.watch_instant(job, nominal, kind);
        self.emit(Event::FireDecided { job, nominal });
    }

    /// Applies decisions about a schedule that has ended. All its instants are skipped.
    fn settle(&mut self, fire: Fire, at: usize) -> bool {
        let Superseded { mut last, until, .. } = self.state.job(fire.job).superseded[at].clone();
        let mut next = fire.next;
        for decision in fire.decisions {
            let nominal = decision.nominal;
            // The leader decided before the schedule ended, or this entry has no room. The leader looks at
            // the rest again.
            if nominal > until || !self.spend() {
                next = Some(until);
                break;
            }
            let before = std::mem::replace(&mut last, nominal);
            let Some(decision) = self.without_adopted(fire.job, fire.generation, decision, before) else {
                continue;
            };
            let kind = match self.goes_on(fire.job) && nominal + EPSILON >= self.now {
                true => self.decide(fire.job, fire.generation, &decision, before),
                false => OutcomeKind::Skipped(SkipReason::Superseded),
            };
            self.note_decision(fire.job, &decision, kind);
        }
        self.change_schedule(fire.job, |job| match next {
            Some(next) if next <= until => job.superseded[at].last = last,
            _ => drop(job.superseded.remove(at)),
        });
        self.periods_may_be_whole(fire.job);
        true
    }

    /// True if a job whose schedule was changed has another one.
    fn goes_on(&self, job: JobHandle) -> bool {
        let record = self.state.job(job);
        record.enabled && record.pause.is_none() && self.state.spec(record.spec).schedule.is_some()
    }

    /// Decides one instant. `before` is the instant before it, or the beginning of the schedule.
    fn decide(
        &mut self,
        job: JobHandle,
        generation: u64,
        decision: &FireDecision,
        before: Timestamp,
    ) -> OutcomeKind {
        if let Some(reason) = decision.skip {
            return OutcomeKind::Skipped(reason);
        }
        if self.check_room_for_run().is_err() {
            return OutcomeKind::Skipped(SkipReason::Full);
        }
        let (cause, nominal) = (RunCause::Schedule { generation }, decision.nominal);
        let spec = std::sync::Arc::clone(self.state.spec(self.state.job(job).spec));
        // Runs that wait for their inputs are not at work, so `overlap` does not bound them.
        if spec.data.is_some() && self.state.index.active_runs_of(job).nth(WITH_WINDOWS_MAX).is_some() {
            return OutcomeKind::Skipped(SkipReason::Upstream);
        }
        let schedule = spec.schedule.as_ref().expect("a job with a cursor has a schedule");
        let begins = nominal + schedule.jitter.part(run_id(self.state, job, cause, nominal).0);
        let follows = spec.after.as_ref().is_some_and(|after| after.join == Join::Window);
        let lacks = follows.then(|| self.state.period_lacks(job, before, nominal));
        if let Some(None) = lacks
            && self.state.is_period_empty(job, before, nominal)
        {
            return OutcomeKind::Skipped(SkipReason::Upstream);
        }
        if let Some(Some(_)) = lacks {
            let new = NewRun::by_itself(cause, nominal);
            let wait = RunState::Waiting(RunWait::Period { from: before });
            return OutcomeKind::Run(self.make_run(job, new, wait));
        }
        match self.state_of_new_run(job, schedule, begins) {
            Ok(state) => {
                let new = NewRun::by_itself(cause, nominal);
                OutcomeKind::Run(self.make_run(job, new, state))
            }
            Err(reason) => OutcomeKind::Skipped(reason),
        }
    }
}

/// True if the leader decided on the schedule as it is now.
fn looked_at(fire: &Fire, generation: u64, last: Timestamp) -> bool {
    (fire.generation, fire.expected) == (generation, last)
}
