//! The lifecycle of run-scoped services (`docs/adr/0117`). `apply/service/health.rs` restarts their tasks.
//!
//! ```text
//!   open ── all tasks ready ──> its users may start ── no user left ──> released ──> succeeded
//!     └──────────────────────────────┴── crash loop or stall ──> its users are stopped ──> failed
//! ```

use berth_types::id::{RunHandle, StepHandle, TaskHandle};
use berth_types::model::{Run, RunState, Step, StepState, Task, TaskState, Timer, WorkItem};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::apply::Change;

/// The interval at which a run is checked for a stall, unless its stall timeout is shorter.
const STALL_CHECK_INTERVAL: Millis = Millis::from_secs(60);

impl Change<'_> {
    /// Has a run's services reconsidered at the end of the command, if it has any.
    pub(in crate::apply) fn sync_services_later(&mut self, run: RunHandle) {
        if self.state.run_services(self.state.run(run)).is_some() {
            self.enqueue_work(WorkItem::SyncServices(run));
        }
    }

    /// Begins to supervise a step that has opened, if it is a run-scoped service.
    pub(super) fn watch_service(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        let run = step.run;
        if self.state.task_spec(step).service.is_some()
            && self.state.run_services(self.state.run(run)).is_some()
        {
            self.sync_services_later(run);
            self.arm_stall_check(run, 0, 0);
        }
    }

    /// Releases the services that are no longer used, starts the users of those that have become ready, and stops the
    /// users of those that have failed.
    pub(in crate::apply) fn sync_services(&mut self, handle: RunHandle) {
        let Some(run) = self.active_run(handle) else { return };
        let Some(services) = self.state.spec_record(run.spec).services.clone() else { return };
        let steps = run.step_handles().map(|step| self.state.step(step));
        let users = steps.filter(|step| !step.is_ended() && self.state.task_spec(step).service.is_none());
        let mut used = services.used_by(users.map(|step| step.position));
        let mut must_sweep = false;
        // Go in reverse, so that a service outlives the services that use it.
        for &position in services.positions().iter().rev() {
            let Some(service) = self.active_run(handle).map(|run| run.step(position)) else { return };
            let step = self.state.step(service);
            must_sweep |= step.first_failure.is_some();
            if step.state != StepState::Open {
                continue;
            }
            if self.stop_reason(step).is_none() {
                if !services.contains(used, position) {
                    self.release_service(service);
                } else if !step.was_ready && self.are_all_ready(step) {
                    self.mark_service_ready(service);
                }
            }
            if self.state.tables.steps.get(service).is_some_and(|step| !step.is_ended()) {
                used = used | services.used_by([position]);
            }
        }
        self.spend_on_steps(handle);
        if must_sweep && self.active_run(handle).is_some() {
            self.sweep_run(handle, Timer::Cancel(handle));
        }
    }

    fn active_run(&self, handle: RunHandle) -> Option<&Run> {
        self.state.tables.runs.get(handle).filter(|run| run.state == RunState::Active)
    }

    fn are_all_ready(&self, step: &Step) -> bool {
        step.live == step.size
            && (0..step.size).map(|index| self.state.task(step.task(index)).latest).all(|attempt| {
                self.may_stop(attempt)
                    && self.state.tables.health.get(&attempt).is_some_and(|health| health.status.ready)
            })
    }

    /// Lets the users of an open service start. They do not wait again if it restarts.
    pub(in crate::apply) fn mark_service_ready(&mut self, handle: StepHandle) {
        self.state.tables.steps.update(handle, |step| step.was_ready = true);
        self.unblock_downstream(handle);
    }

    fn release_service(&mut self, handle: StepHandle) {
        let Step { run, opened, size, first_task, .. } = *self.state.step(handle);
        if !self.has_budget() && !self.is_adopting {
            return self.sync_services_later(run);
        }
        self.state.tables.steps.update(handle, |step| step.released = true);
        // Without a record, a task that was never placed would count as failed.
        for index in opened..size {
            self.create_task(Task::new(handle, index, TaskState::Ready));
            self.end_task(TaskHandle(first_task.0 + u64::from(index)), EndReason::Succeeded);
            self.spend_saturating(1);
        }
        if !self.sweep_step(handle, &EndReason::Succeeded) {
            self.arm(self.now, Timer::Cancel(run));
        }
    }

    fn stall_check_interval(&self, run: &Run) -> Millis {
        self.state.stall_timeout(run).clamp(Millis::from_secs(1), STALL_CHECK_INTERVAL)
    }

    fn arm_stall_check(&mut self, run: RunHandle, progress: u32, checks: u32) {
        // Round up, so that the services of a run share a timer.
        let interval = self.stall_check_interval(self.state.run(run));
        self.arm(
            Timestamp((self.now.0 + 1).next_multiple_of(interval.0)),
            Timer::ServiceStall { run, progress, checks },
        );
    }

    /// Fails a run's services if, for the whole stall timeout, nothing else of the run was running and a step was waiting
    /// for placement. The last `checks` checks found that, with the progress `before`.
    pub(in crate::apply) fn check_stall(&mut self, handle: RunHandle, before: u32, checks: u32) {
        self.spend_on_steps(handle);
        let Some(run) = self.active_run(handle) else { return };
        let steps = run.step_handles().map(|step| self.state.step(step));
        let (mut services, tasks): (Vec<&Step>, Vec<&Step>) =
            steps.partition(|step| self.state.task_spec(step).service.is_some());
        services.retain(|step| step.state == StepState::Open && !step.released);
        if services.is_empty() {
            return;
        }
        // Short tasks can come and go between two checks.
        let progress = tasks.iter().map(|step| step.attempts).fold(run.times_retried(), u32::wrapping_add);
        let is_idle = tasks.iter().all(|step| step.live == 0) && services.iter().any(|step| step.live > 0);
        let unplaced =
            services.iter().chain(&tasks).find(|step| step.ready() > 0 && self.state.may_run(step));
        let Some(unplaced) = unplaced.filter(|_| is_idle && !self.state.is_frozen()) else {
            return self.arm_stall_check(handle, progress, 0);
        };
        let (checks, timeout) = (if progress == before { checks } else { 0 }, self.state.stall_timeout(run));
        if u64::from(checks) * self.stall_check_interval(run).0 < timeout.0 {
            return self.arm_stall_check(handle, progress, checks + 1);
        }
        let message = format!(
            "cannot place `{}` within {timeout} while the run's services hold their resources; lower the requests, add \
             capacity, or raise `queue_timeout`",
            self.state.task_spec(unplaced).name
        );
        let reason = EndReason::StartFailed(message.into());
        let services: Vec<StepHandle> = services.iter().map(|step| run.step(step.position)).collect();
        for service in services {
            self.state.tables.steps.update(service, |step| {
                step.first_failure.get_or_insert_with(|| reason.clone());
            });
        }
        self.sweep_run(handle, Timer::Cancel(handle));
    }
}
