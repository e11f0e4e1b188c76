//! Schedules: maintains each schedule's cursor and timer, and applies the `Fire` command, which creates or
//! skips the runs that are due.

use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{Fire, FireDecision};
use berth_types::id::JobHandle;
use berth_types::job_spec::{MISFIRE_GRACE, Schedule};
use berth_types::model::{Cursor, Job, OutcomeKind, RunCause, Superseded, Timer};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use crate::State;
use crate::apply::Change;
use crate::apply::run::{ALL_DATES, RunRequest, run_id};
use crate::injected_bugs::{Bug, is_injected};
use crate::outcomes::DateStatus;

impl Change<'_> {
    /// Ends a job's schedule. If some scheduled times are due but have not been run or skipped yet, the
    /// leader records their outcomes later, because `apply` never computes scheduled times itself.
    pub(in crate::apply) fn end_schedule(&mut self, job: JobHandle, schedule: Option<&Schedule>) {
        let now = self.now;
        self.update_schedule(job, |job| {
            let Some((schedule, cursor)) = schedule.zip(job.cursor.take()) else { return };
            job.suspended_count = cursor.remaining;
            if cursor.last < now && cursor.next.is_some_and(|next| next <= now) {
                let Cursor { generation, last, .. } = cursor;
                let when = schedule.when.clone();
                job.superseded.push(Superseded { generation, when, last, until: now });
            }
        });
    }

    /// Starts a new generation of a job's schedule, which fires only at times after `last`. The leader
    /// computes the first scheduled time. A `count` continues where it was suspended.
    pub(in crate::apply) fn begin_schedule(
        &mut self,
        job: JobHandle,
        schedule: Option<&Schedule>,
        last: Timestamp,
    ) {
        // A template's schedule fires only in its instances.
        let schedule = schedule.filter(|_| !self.state.is_template(job));
        self.update_schedule(job, |job| {
            job.generation += 1;
            let (generation, left) = (job.generation, job.suspended_count.take());
            job.cursor = schedule.map(|schedule| {
                let left = left.or(schedule.count);
                Cursor { generation, last, next: Some(last).filter(|_| left != Some(0)), remaining: left }
            });
        });
    }

    /// Applies a change to a job's schedule state and re-arms its timer.
    pub(in crate::apply) fn update_schedule(&mut self, handle: JobHandle, change: impl FnOnce(&mut Job)) {
        let (before, after) = self.state.tables.jobs.update(handle, |job| {
            let before = job.due_at();
            change(job);
            (before, job.due_at())
        });
        if let Some(at) = before {
            self.disarm(at, Timer::Fire(handle));
        }
        if let Some(at) = after {
            self.arm(at, Timer::Fire(handle));
        }
    }
}

impl Change<'_> {
    /// Applies the leader's decisions to run or skip scheduled times that are due. Each `Fire` is a
    /// compare-and-set on the schedule's cursor, so no scheduled time is handled twice. Once the Raft log
    /// entry's work budget is exhausted, the remaining times stay due.
    pub(in crate::apply) fn fire_all(&mut self, fires: Vec<Fire>) -> Reply {
        let mut rejected = Vec::new();
        for (at, fire) in (0u32..).zip(fires) {
            if !self.fire(fire) {
                rejected.push(at);
            }
        }
        Reply::Fired { rejected }
    }

    fn fire(&mut self, fire: Fire) -> bool {
        let Some(job) = self.state.tables.jobs.get(fire.job).filter(|_| self.has_budget()) else {
            return false;
        };
        if let Some(at) =
            job.superseded.iter().position(|old| matches_cursor(&fire, old.generation, old.last))
        {
            return self.fire_superseded(fire, at);
        }
        let Some(cursor) = job.cursor else { return false };
        if !matches_cursor(&fire, cursor.generation, cursor.last) && !is_injected(Bug::FireWithoutCompare) {
            return false;
        }
        let (mut last, mut next, mut left) = (cursor.last, fire.next, cursor.remaining);
        let mut before = cursor.last;
        for (decision, following) in with_following_time(&fire) {
            if decision.logical_date <= last {
                continue;
            }
            // The clock may have been set back since the leader made this decision.
            if decision.due() > self.now || !self.try_spend() {
                next = Some(decision.due());
                break;
            }
            last = decision.logical_date;
            left = left.map(|left| left.saturating_sub(decision.count));
            if let Some(decision) = self.without_fired(fire.job, decision, before) {
                self.decide(fire.job, cursor.generation, decision, following);
            }
            before = decision.logical_date;
        }
        let next = next.filter(|_| left != Some(0));
        self.update_schedule(fire.job, |job| {
            job.cursor = Some(Cursor { last, next, remaining: left, ..cursor })
        });
        self.wake_downstream(fire.job, cursor.last..=last);
        true
    }

    /// Adjusts a run-or-skip decision to exclude the scheduled times that had already fired before the
    /// cluster was restored from a backup or its clock was reset. Returns `None` if the decision's latest
    /// scheduled time is one of them.
    fn without_fired(
        &self,
        job: JobHandle,
        decision: FireDecision,
        before: Timestamp,
    ) -> Option<FireDecision> {
        if self.state.restore().is_none() && self.state.tables.header.clock.rewound == Millis(0) {
            return Some(decision);
        }
        let has_fired = |logical_date| self.state.has_fired(job, logical_date);
        let earlier = self.state.tables.outcomes.range((job, before)..(job, decision.logical_date));
        let fired = earlier.filter(|((_, at), _)| *at > before && has_fired(*at)).count();
        let count = decision.count.saturating_sub(u32::try_from(fired).unwrap_or(u32::MAX)).max(1);
        (!has_fired(decision.logical_date)).then_some(FireDecision { count, ..decision })
    }

    /// Applies the leader's decisions for a schedule that has been replaced. Its remaining scheduled times
    /// are skipped. As an exception, a time that has only just passed still runs if the job still has a
    /// schedule.
    fn fire_superseded(&mut self, fire: Fire, at: usize) -> bool {
        let Superseded { mut last, until, .. } = self.state.job(fire.job).superseded[at].clone();
        let mut next = fire.next;
        for (decision, following) in with_following_time(&fire) {
            let logical_date = decision.logical_date;
            // Either the leader made this decision before the schedule ended, or the Raft log entry's work
            // budget is exhausted. The leader will re-evaluate the remaining times.
            if logical_date > until || !self.try_spend() {
                next = Some(until);
                break;
            }
            let before = std::mem::replace(&mut last, logical_date);
            let Some(decision) = self.without_fired(fire.job, decision, before) else {
                continue;
            };
            let runs = self.has_active_schedule(fire.job) && logical_date + MISFIRE_GRACE >= self.now;
            let skip = if runs { decision.skip } else { Some(SkipReason::Superseded) };
            self.decide(fire.job, fire.generation, FireDecision { skip, ..decision }, following);
        }
        self.update_schedule(fire.job, |job| match next {
            Some(next) if next <= until => job.superseded[at].last = last,
            _ => drop(job.superseded.remove(at)),
        });
        self.wake_downstream(fire.job, ALL_DATES);
        true
    }

    /// Returns true if the job is enabled, not paused, and has a schedule.
    fn has_active_schedule(&self, job: JobHandle) -> bool {
        let record = self.state.job(job);
        record.enabled && record.pause.is_none() && self.state.spec(record.spec).schedule.is_some()
    }

    /// Runs or skips one scheduled time. `following` is the scheduled time after it, if any.
    fn decide(
        &mut self,
        job: JobHandle,
        generation: u64,
        decision: FireDecision,
        following: Option<Timestamp>,
    ) {
        let FireDecision { logical_date, skip, count, moved_to } = decision;
        let may_have_fired = self.state.restore().is_some_and(|restore| restore.skips(decision.due()));
        let skip = if may_have_fired { Some(SkipReason::Promotion) } else { skip };
        let request =
            RunRequest { moved_to, ..RunRequest::new(RunCause::Schedule { generation }, logical_date) };
        let requested = skip.map_or_else(|| self.request_scheduled_run(job, request, following), Err);
        // A manual run or a backfill may already have a run for this date.
        if let (Err(reason), DateStatus::Missing) = (requested, self.state.date_status(job, logical_date)) {
            self.record_skip(job, logical_date, reason, count);
        }
        self.emit(StateEvent::FireDecided { job, logical_date });
    }

    fn request_scheduled_run(
        &mut self,
        job: JobHandle,
        request: RunRequest,
        following: Option<Timestamp>,
    ) -> Result<(), SkipReason> {
        self.check_run_capacity(job).map_err(|_| SkipReason::Full)?;
        let start = request.moved_to.unwrap_or(request.logical_date)
            + self.jitter_delay(job, request.logical_date, following);
        let not_before = Some(start).filter(|start| *start > self.now);
        // Admission skips a date that has succeeded, so no other run has to make way for it.
        if not_before.is_none() && self.state.date_status(job, request.logical_date) != DateStatus::Succeeded
        {
            self.apply_overlap_policy(job, self.existing_runs().end)?;
        }
        self.request_run(job, RunRequest { not_before, ..request });
        Ok(())
    }

    /// Returns a fraction of the schedule's `jitter`, or of the time until the following run if that is shorter.
    /// The fraction is fixed for each job, so jitter spreads jobs apart but never brings a job's own runs closer.
    fn jitter_delay(&self, job: JobHandle, logical_date: Timestamp, following: Option<Timestamp>) -> Millis {
        const STEPS: u64 = 1 << 20;
        let schedule = self.state.spec(self.state.job(job).spec).schedule.as_ref();
        let Some(jitter) = schedule.map(|schedule| schedule.jitter).filter(|jitter| jitter.0 > 0) else {
            return Millis(0);
        };
        let longest = following.map_or(jitter, |following| jitter.min(following.since(logical_date)));
        let seed = run_id(self.state, job, RunCause::Schedule { generation: 0 }, Timestamp(0));
        Millis(longest.0.saturating_mul(Millis(STEPS - 1).jitter(seed.0).0) / STEPS)
    }
}

impl State {
    /// Returns true if a job's schedule has created a run for this time.
    pub(crate) fn has_fired(&self, job: JobHandle, logical_date: Timestamp) -> bool {
        let id = run_id(self, job, RunCause::Schedule { generation: 0 }, logical_date);
        let outcome = self.tables.outcomes.get(&(job, logical_date));
        self.has_run(id) || outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Run(id))
    }
}

/// Pairs each of a command's decisions with the next scheduled time after it.
fn with_following_time(fire: &Fire) -> impl Iterator<Item = (FireDecision, Option<Timestamp>)> + '_ {
    let following = fire.decisions.iter().skip(1).map(|decision| Some(decision.logical_date));
    fire.decisions.iter().copied().zip(following.chain([fire.next]))
}

/// Returns true if the `Fire` was computed from this position of the schedule's cursor.
fn matches_cursor(fire: &Fire, generation: u64, last: Timestamp) -> bool {
    (fire.generation, fire.expected) == (generation, last)
}
