//! The attempts of service tasks, both instances and run-scoped: their health, restarts and retention.

use berth_types::command::HealthReport;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, TaskHandle};
use berth_types::job_spec::{HealthCheck, Restart};
use berth_types::model::{AttemptHealth, HealthStatus, NodeState, TaskState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::apply::Change;
use crate::services::{BACKOFF_RESET, CRASH_LOOP, slot_of};
use crate::shares::HEALTH_BYTES;
use crate::state::{ATTEMPT_BYTES, tenant_of};

/// The number of attempts that a service task retains.
const ATTEMPTS_MAX: usize = 10;
/// The backoff of an instance that must not restart. It is renewed until the instance is replaced.
const HOLD: Millis = Millis::from_secs(3_600);

impl Change<'_> {
    pub(in crate::apply) fn record_health(&mut self, report: HealthReport) -> Result<Reply, Rejection> {
        let node = self.state.tables.nodes.get(report.node);
        if !node.is_some_and(|node| node.epoch == report.epoch && node.state == NodeState::Ready) {
            return Err(Rejection::StaleEpoch);
        }
        for (attempt, status) in report.attempts {
            if self.state.tables.attempts.get(attempt).is_some_and(|attempt| attempt.node == report.node) {
                self.set_health(attempt, status);
            }
        }
        Ok(Reply::Done)
    }

    /// Begins to track the health of a service task's new attempt, and deletes its oldest one if it has too many.
    pub(in crate::apply) fn open_service_attempt(&mut self, attempt: AttemptHandle) {
        let task = self.state.attempt(attempt).task;
        let tenant = tenant_of(&self.state.tables, task);
        let health = AttemptHealth { status: HealthStatus::default(), since: self.now, was_ready: false };
        self.state.tables.health.insert(attempt, health);
        self.state.index.charge(tenant, HEALTH_BYTES);
        self.arm_health_deadline(attempt);

        let attempts = &self.state.tables.attempts;
        let oldest = std::iter::successors(Some(attempt), |later| attempts.get(*later)?.previous.get())
            .nth(ATTEMPTS_MAX);
        // The attempts from before a retry of the run belong to another task record.
        if let Some(oldest) =
            oldest.filter(|oldest| attempts.get(*oldest).is_some_and(|oldest| oldest.task == task))
        {
            self.delete_attempt(oldest);
            let step = self.state.task(task).step;
            self.state.tables.steps.update(step, |step| step.attempts -= 1);
            self.state.index.refund(tenant, ATTEMPT_BYTES);
        }
    }

    /// Deletes the health of an attempt that is ending, if it belongs to a service task.
    pub(in crate::apply) fn close_service_attempt(&mut self, attempt: AttemptHandle) {
        if self.state.tables.health.get(&attempt).is_some() {
            self.end_health_period(attempt);
            self.state.tables.health.remove(&attempt);
            let tenant = tenant_of(&self.state.tables, self.state.attempt(attempt).task);
            self.state.index.refund(tenant, HEALTH_BYTES);
        }
    }

    /// Marks an attempt that has started as ready, if it belongs to a service task without a health check.
    pub(in crate::apply) fn mark_ready_if_unchecked(&mut self, attempt: AttemptHandle) {
        let Some(health) = self.state.tables.health.get(&attempt) else { return };
        let service = self.state.task_spec(self.state.step_of_attempt(attempt)).service.as_ref();
        if service.is_some_and(|service| service.health.check == HealthCheck::Running) {
            self.set_health(attempt, HealthStatus { ready: true, ..health.status.clone() });
        }
    }

    /// Records what an agent has observed. Does nothing unless the attempt is a live one of a service task.
    pub(in crate::apply) fn set_health(&mut self, attempt: AttemptHandle, mut status: HealthStatus) {
        status.message.truncate(status.message.floor_char_boundary(HealthStatus::MESSAGE_MAX));
        let Some(before) = self.state.tables.health.get(&attempt).filter(|health| health.status != status)
        else {
            return;
        };
        let since = if before.status.ready == status.ready { before.since } else { self.now };
        let health = AttemptHealth { since, was_ready: before.was_ready || status.ready, status };
        self.end_health_period(attempt);
        self.state.tables.health.insert(attempt, health);
        self.arm_health_deadline(attempt);
        self.sync_services_later(self.state.step_of_attempt(attempt).run);
        self.emit(StateEvent::HealthChanged { attempt, node: self.state.attempt(attempt).node });
    }

    /// Disarms the deadline of an unready attempt, or forgets the crashes before one that has been ready for long.
    fn end_health_period(&mut self, attempt: AttemptHandle) {
        if let Some(at) = self.state.health_deadline(attempt) {
            self.disarm(at, Timer::Health(attempt));
        } else if self
            .state
            .tables
            .health
            .get(&attempt)
            .is_some_and(|health| health.since + BACKOFF_RESET <= self.now)
        {
            let task = self.state.attempt(attempt).task;
            self.state.tables.tasks.update(task, |task| task.uncounted = task.attempts - 1);
        }
    }

    /// Arms the deadline of a run-scoped service's attempt. An instance is replaced within the budget instead.
    fn arm_health_deadline(&mut self, attempt: AttemptHandle) {
        if let Some(at) = self
            .state
            .health_deadline(attempt)
            .filter(|_| self.is_run_scoped(self.state.attempt(attempt).task))
        {
            self.arm(at, Timer::Health(attempt));
        }
    }

    /// Stops an attempt that has been unready for too long, which counts as a crash.
    pub(in crate::apply) fn check_health_deadline(&mut self, attempt: AttemptHandle) {
        match self.state.health_deadline(attempt) {
            Some(at) if at > self.now => self.arm(at, Timer::Health(attempt)),
            Some(_) if self.may_stop(attempt) => self.stop_attempt(attempt, EndReason::TimedOut),
            Some(_) | None => {}
        }
    }

    /// Returns the next state of a service task that has exited. Only a run-scoped service ever gives up.
    pub(in crate::apply) fn apply_restart_policy(
        &self,
        handle: TaskHandle,
        policy: Restart,
        reason: EndReason,
    ) -> TaskState {
        let task = self.state.task(handle);
        let crashes = task.attempts - task.uncounted;
        if crashes < CRASH_LOOP || !self.is_run_scoped(handle) {
            TaskState::Backoff { until: self.now + policy.backoff(crashes) }
        } else if reason.is_success() {
            TaskState::Ended(EndReason::PostconditionFailed("the service keeps exiting with code 0".into()))
        } else {
            TaskState::Ended(reason)
        }
    }

    /// Returns the end of a task's next backoff, if a restart would run a backup's spec on a newer version's volume.
    pub(in crate::apply) fn restart_hold(&self, task: TaskHandle) -> Option<Timestamp> {
        let step = self.state.step(self.state.task(task).step);
        let instance =
            self.state.tables.service_instances.get(&(slot_of(self.state.run(step.run))?, step.run))?;
        (instance.unknown_spec && self.state.task_spec(step).writes_volume()).then(|| self.now + HOLD)
    }

    fn is_run_scoped(&self, task: TaskHandle) -> bool {
        self.state.run(self.state.step(self.state.task(task).step).run).cause.instance_index().is_none()
    }
}
