//! Queries over tenants' usage and queues.

use berth_types::id::{AttemptHandle, StepHandle, TaskHandle, TenantHandle};
use berth_types::model::{Claim, Reservation, Step};
use berth_types::resources::{self, Resources};

use super::index;
use super::index::QueueKey;
use crate::State;
use crate::store::QuotaTree;

const HEAD_STEPS: usize = 8;
/// A task that was preempted this many times in a row may never finish.
const REPEATED_PREEMPTIONS: usize = 3;
/// The number of a step's unfinished tasks in which to look for repeated preemptions.
const TASKS_EXAMINED: usize = 16;

impl State {
    pub fn tenant_of_step(&self, step: &Step) -> TenantHandle {
        self.job(self.run(step.run).job).tenant
    }

    pub fn step_of_attempt(&self, attempt: AttemptHandle) -> &Step {
        self.step(self.task(self.attempt(attempt).task).step)
    }

    /// Returns the resource request of one task of a step.
    pub fn request_of(&self, step: &Step) -> &Resources {
        &self.class(self.step_class(step)).resources
    }

    /// Returns what one task of a step counts toward its tenant's quota.
    pub fn claim_of(&self, step: &Step) -> Claim<'_> {
        self.class(self.step_class(step)).claim()
    }

    /// Returns how many of a step's tasks may be placed now.
    pub fn placeable(&self, step: &Step) -> u32 {
        step.placeable(self.task_spec(step))
    }

    /// Returns how many of a step's tasks must be placed at once: all ready tasks for a gang, otherwise one.
    pub fn placed_together(&self, step: &Step) -> u32 {
        if self.task_spec(step).placement.gang { step.ready() } else { 1 }
    }

    /// Returns a tenant's queued steps in placement order.
    pub fn queue_of(&self, tenant: TenantHandle) -> impl Iterator<Item = &QueueKey> {
        let first = QueueKey { tenant, rank: 0, step: StepHandle(0) };
        self.index.queue().range(first..).take_while(move |key| key.tenant == tenant)
    }

    /// Returns the steps at the head of a tenant's queue, which stand for what the tenant is waiting for.
    pub fn queue_head(&self, tenant: TenantHandle) -> impl Iterator<Item = &Step> {
        self.queue_of(tenant).take(HEAD_STEPS).map(|key| self.step(key.step))
    }

    /// Returns the tenants with queued steps in handle order, beginning at `from`.
    pub fn waiting_tenants(&self, from: TenantHandle) -> impl Iterator<Item = TenantHandle> {
        let first_from = |tenant| {
            let first = QueueKey { tenant, rank: 0, step: StepHandle(0) };
            self.index.queue().get_next(&first).map(|key| key.tenant)
        };
        std::iter::successors(first_from(from), move |tenant| first_from(TenantHandle(tenant.0 + 1)))
    }

    /// Returns a step's position in the queue, or `None` if it is not queued.
    pub fn queue_key(&self, handle: StepHandle) -> Option<QueueKey> {
        let key = index::queue_key(&self.tables, handle, self.tables.steps().get(handle)?);
        self.index.queue().contains(&key).then_some(key)
    }

    /// Returns the number of queued tasks of a tenant and its descendants.
    pub fn queued_in_subtree(&self, tenant: TenantHandle) -> u64 {
        let steps = self.index.quotas.subtree(tenant).flat_map(|tenant| self.queue_of(tenant));
        steps.map(|key| u64::from(self.placeable(self.step(key.step)))).sum()
    }

    /// Returns the reservations of queued steps, in the order they are served.
    pub fn reservations(&self) -> Vec<(StepHandle, &Reservation)> {
        let waiting = self.tables.reservations().iter().filter(|(step, _)| self.queue_key(**step).is_some());
        let mut all: Vec<_> = waiting.map(|(step, reservation)| (*step, reservation)).collect();
        all.sort_by_key(|(_, reservation)| (reservation.kind, reservation.since));
        all
    }

    /// Describes a task of the step whose latest attempts were all preempted, with the remedy. A service loses no work.
    pub fn repeated_preemption(&self, step: &Step) -> Option<String> {
        let spec = self.task_spec(step);
        if step.is_ended() || spec.service.is_some() {
            return None;
        }

        let mut tasks = self.index.open_tasks_of(step).take(TASKS_EXAMINED);
        if !tasks.any(|task| self.preemptions_in_a_row(task) >= REPEATED_PREEMPTIONS) {
            return None;
        }

        let requested = self.request_of(step).times(if spec.placement.gang { step.size } else { 1 });
        let amounts = requested.iter().map(|(resource, amount)| {
            let name = self.resource_name(resource);
            format!("{} {name}", resources::display(name, amount))
        });
        Some(format!(
            "task `{}` was preempted at least {REPEATED_PREEMPTIONS} times in a row, and loses its work each time; it \
             borrows capacity that is guaranteed to others, so request less, save checkpoints, or leave room for its \
             {} in the guarantee of tenant {}",
            spec.name,
            Vec::from_iter(amounts).join(" and "),
            self.tenant(self.tenant_of_step(step)).name,
        ))
    }

    /// Counts a task's latest finished attempts that were preempted, up to [`REPEATED_PREEMPTIONS`].
    fn preemptions_in_a_row(&self, task: TaskHandle) -> usize {
        let record = |handle| Some((handle, self.tables.attempts().get(handle)?));
        let latest = self.task(task).latest_attempt().and_then(record);
        let attempts = std::iter::successors(latest, |(_, attempt)| attempt.previous.get().and_then(record));

        let finished = attempts.skip_while(|(_, attempt)| attempt.is_live()).take(REPEATED_PREEMPTIONS);
        finished.take_while(|(handle, _)| self.tables.preemptions().get(handle).is_some()).count()
    }

    /// Returns the quota tree as it will be once all [`State::releasing_attempts`] have exited.
    pub fn quotas_after_stops(&self) -> QuotaTree {
        let mut quotas = self.index.quotas.clone();
        for attempt in self.releasing_attempts() {
            let step = self.step_of_attempt(attempt);
            quotas.release(self.tenant_of_step(step), self.claim_of(step));
        }
        quotas
    }
}
