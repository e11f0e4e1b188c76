//! Questions about what tenants use and wait for.

use berth_types::command::{TenantInTree, TenantSpec};
use berth_types::id::{AttemptHandle, StepHandle, TenantHandle};
use berth_types::model::{NodeState, Reservation, Step, Tenant};
use berth_types::resources::Resources;

use super::{Ledger, QueueKey, State};

impl State {
    /// The settings of a tenant, or those that a new one has.
    pub fn tenant_in_tree(&self, name: &str) -> TenantInTree {
        let Some(handle) = self.tenant_named(name) else { return TenantInTree::new(name) };
        let Tenant { name, parent, weight, limit, notify, terms, .. } = self.tenant(handle).clone();
        let parent = parent.map(|parent| self.tenant(parent).name.clone()).unwrap_or_default();
        TenantInTree { spec: TenantSpec { name, weight, limit, notify }, parent, terms }
    }

    pub fn tenant_of_step(&self, step: &Step) -> TenantHandle {
        self.job(self.run(step.run).job).tenant
    }

    pub fn step_of_attempt(&self, attempt: AttemptHandle) -> &Step {
        self.step(self.task(self.attempt(attempt).task).step)
    }

    /// What one task of a step asks for.
    pub fn request_of(&self, step: &Step) -> &Resources {
        &self.class(self.step_class(step)).resources
    }

    /// How many tasks of a step are placed at once.
    pub fn placed_together(&self, step: &Step) -> u32 {
        if self.task_spec(step).placing.gang.is_some() { step.ready() } else { 1 }
    }

    /// The steps of a tenant that wait for nodes, in the order in which they get them.
    pub fn queue_of(&self, tenant: TenantHandle) -> impl Iterator<Item = &QueueKey> {
        let first = QueueKey { tenant, behind: 0, step: StepHandle(0) };
        self.index.queue.range(first..).take_while(move |key| key.tenant == tenant)
    }

    /// The place of a step in the queue; `None` if it does not wait for nodes.
    pub fn queue_key(&self, handle: StepHandle) -> Option<QueueKey> {
        let key = super::index::queue_key(&self.tables, handle, self.tables.steps.get(handle)?);
        self.index.queue.contains(&key).then_some(key)
    }

    /// How many tasks of a tenant and of those below it wait for nodes.
    pub fn queued_below(&self, tenant: TenantHandle) -> u64 {
        let steps = self.index.ledger.subtree(tenant).flat_map(|tenant| self.queue_of(tenant));
        steps.map(|key| u64::from(self.step(key.step).ready())).sum()
    }

    /// The reservations of steps that still wait, in the order in which they are served.
    pub fn reservations(&self) -> Vec<(StepHandle, &Reservation)> {
        let waiting = self.tables.reservations.iter().filter(|(step, _)| self.queue_key(**step).is_some());
        let mut all: Vec<_> = waiting.map(|(step, reservation)| (*step, reservation)).collect();
        all.sort_by_key(|(_, reservation)| (reservation.kind, reservation.since));
        all
    }

    /// What all nodes in contact offer together.
    pub fn capacity(&self) -> Resources {
        let mut total = Resources::NONE;
        for (_, node) in self.tables.nodes.iter().filter(|(_, node)| node.state == NodeState::Ready) {
            total.add(&node.capacity);
        }
        total
    }

    /// The ledger as it will be when all attempts have ended that were told to stop.
    pub fn ledger_after_stops(&self) -> Ledger {
        let mut ledger = self.index.ledger.clone();
        for attempt in &self.index.stopping {
            let step = self.step_of_attempt(*attempt);
            ledger.give_back(self.tenant_of_step(step), self.request_of(step), 1);
        }
        ledger
    }
}
