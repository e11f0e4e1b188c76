//! Queries over tenants' usage and queues.

use berth_types::id::{AttemptHandle, StepHandle, TenantHandle};
use berth_types::model::{Claim, Reservation, Step};
use berth_types::resources::Resources;

use super::index;
use super::index::QueueKey;
use crate::State;
use crate::cluster::Quota;
use crate::store::QuotaTree;

const HEAD_STEPS: usize = 8;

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

    /// Returns the steps with which a tenant competes for nodes. It does not with those that its own limits hold back.
    pub fn contending_steps(&self, tenant: TenantHandle) -> impl Iterator<Item = &Step> {
        let has_limits = self.index.quotas.account(tenant).has_limits;
        let is_held_back = move |step: &Step| {
            let excess = Quota::of(self, tenant).excess(self.claim_of(step), self.placed_together(step));
            excess.is_some_and(|excess| excess.owner == Some(tenant))
        };
        self.queue_head(tenant).filter(move |step| !(has_limits && is_held_back(step)))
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
