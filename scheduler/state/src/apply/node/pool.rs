//! `ApplyPool`, `DeletePool` and `Scale`: node pools and the lifecycle of their instances.
//!
//! ```text
//!   Grow ──> Requested ──add──> Starting ──agent registers──> Up
//!                └─────────────────┴──── Release ─────────────┴──> Leaving ──remove returns `off`──> Off
//! ```

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{DrainRequest, ProviderCall, ProviderResponse, Scale};
use berth_types::encoding::hash;
use berth_types::id::NodeHandle;
use berth_types::model::{Instance, InstanceState, NodeFacts, NodeState, Pool, PoolSpec};

use crate::apply::Change;

const POOLS_MAX: usize = 100;

impl Change<'_> {
    pub(in crate::apply) fn apply_pool(&mut self, spec: PoolSpec) -> Result<Reply, Rejection> {
        if self.state.pool(&spec.name).is_none() && self.state.tables.pools.len() >= POOLS_MAX {
            return Err(Rejection::Full { what: "pools per cluster".into(), limit: POOLS_MAX as u64 });
        }
        if spec.scaling.is_none() {
            self.check_no_instances(&spec.name)?;
        }
        self.state.tables.pools.insert(spec.name.clone(), Pool { spec, applied: self.now, observed: None });
        self.emit(StateEvent::PoolApplied);
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn delete_pool(&mut self, name: String) -> Result<Reply, Rejection> {
        self.check_no_instances(&name)?;
        if self.state.tables.pools.remove(&name).is_none() {
            return Err(Rejection::UnknownPool(name));
        }
        self.prune_instances(&name, 0);
        self.emit(StateEvent::PoolApplied);
        Ok(Reply::Done)
    }

    /// Fails if the pool still has instances, because nothing would terminate them afterward.
    fn check_no_instances(&self, pool: &str) -> Result<(), Rejection> {
        match self.state.pool_size(pool) {
            0 => Ok(()),
            size => Err(Rejection::InUse(format!(
                "pool `{pool}` still has active instances ({size}); run `berth pool apply {pool} \
                 --min 0 --max 0` to remove them"
            ))),
        }
    }
}

/// Number of terminated instances retained per pool.
const TERMINATED_RETAINED: usize = 100;

impl Change<'_> {
    pub(in crate::apply) fn scale(&mut self, changes: Vec<Scale>) -> Reply {
        for change in changes {
            match change {
                Scale::Grow { pool, expected: expected_size, count, reason } => {
                    self.grow(&pool, expected_size, count, &reason)
                }
                Scale::Release { instance, reason } => self.release(&instance, reason),
                Scale::Responded { instance, call, response } => {
                    self.handle_provider_response(&instance, call, response)
                }
            }
        }
        Reply::Done
    }

    fn grow(&mut self, pool: &str, expected_size: u32, count: u32, reason: &str) {
        let Some(scaling) = self.state.pool(pool).and_then(|pool| pool.spec.scaling.as_ref()) else { return };
        if self.state.pool_size(pool) != expected_size {
            return;
        }
        let instance = Instance {
            pool: pool.to_owned(),
            provider: scaling.provider.clone(),
            state: InstanceState::Requested,
            since: self.now,
            requested: self.now,
            registered: None,
            reason: reason.to_owned(),
            error: None,
        };
        for number in expected_size..expected_size.saturating_add(count).min(scaling.max) {
            // Derive the name from a hash. A counter would reuse names after a restore, or across clusters
            // that share a provider.
            let suffix = hash::checksum(&(self.now, (self.entry.index, number))).below(1 << 32);
            let name = format!("{pool}-{suffix:08x}");
            // On a name collision, skip the instance. The leader will request it again.
            if self.state.instance(&name).is_none() && self.state.node_named(&name).is_none() {
                self.state.tables.instances.insert(name, instance.clone());
            }
        }
    }

    fn release(&mut self, name: &str, reason: String) {
        let has_files = self.state.node_named(name).is_some_and(|node| self.state.has_files(node));
        if !has_files && self.state.instance(name).is_some_and(|instance| instance.state.is_active()) {
            self.begin_removal(name, reason);
        }
    }

    fn begin_removal(&mut self, name: &str, reason: String) {
        self.set_instance_state(name, InstanceState::Terminating);
        self.update_instance(name, |instance| instance.reason = reason);
        if self.state.node_named(name).is_some_and(|node| self.state.node(node).drain.is_none()) {
            self.drain_node(name, Some(DrainRequest { stop_after: None, force: false }))
                .expect("the node exists");
        }
    }

    fn handle_provider_response(&mut self, name: &str, call: ProviderCall, response: ProviderResponse) {
        let Some(Instance { state, pool, .. }) = self.state.instance(name).cloned() else { return };
        if let ProviderResponse::Failed(reason) = response {
            return self.update_instance(name, |instance| instance.error = Some(reason));
        }
        // Keep the error of an instance that never registered, because it explains the failure.
        if call == ProviderCall::Add
            || self.state.instance(name).is_some_and(|instance| instance.registered.is_some())
        {
            self.update_instance(name, |instance| instance.error = None);
        }
        let is_off = response == ProviderResponse::Off;
        let is_lost = |node| self.state.node(node).state != NodeState::Ready;
        match call {
            ProviderCall::Add if state == InstanceState::Requested => {
                self.set_instance_state(name, InstanceState::Starting)
            }
            // Act on an `off` response only if the node is still lost. If the node has since reconnected, the
            // response is outdated.
            ProviderCall::Status if is_off && self.state.node_named(name).is_some_and(is_lost) => {
                self.abandon_instance(name);
                self.begin_removal(
                    name,
                    "the node was lost and the provider reported its instance as powered off".to_owned(),
                );
            }
            ProviderCall::Remove if is_off && state == InstanceState::Terminating => {
                self.abandon_instance(name);
                self.set_instance_state(name, InstanceState::Off);
                self.prune_instances(&pool, TERMINATED_RETAINED);
            }
            ProviderCall::Add | ProviderCall::Status | ProviderCall::Remove => {}
        }
    }

    /// Declares an instance's node dead, so that its tasks are rescheduled immediately, and revokes its
    /// certificate.
    fn abandon_instance(&mut self, name: &str) {
        self.revoke_certificate(name);
        let Some(node) = self.state.node_named(name) else { return };
        if self.state.index.attempts_on(node).next().is_none() && !self.state.has_files(node) {
            return self.delete_node(node);
        }
        self.set_node_state(node, NodeState::Dead);
        self.evacuate(node);
    }

    /// Updates the pool instance, if there is one, for a node that has just registered.
    pub(super) fn on_instance_registered(&mut self, node: NodeHandle) {
        let (name, now) = (self.state.node(node).name.clone(), self.now);
        let Some(instance) = self.state.instance(&name).cloned() else { return };
        self.update_instance(&name, |instance| instance.registered = instance.registered.or(Some(now)));
        match instance.state {
            InstanceState::Requested | InstanceState::Starting | InstanceState::Up => {
                self.set_instance_state(&name, InstanceState::Up);
                self.update_instance(&name, |instance| instance.error = None);
            }
            InstanceState::Terminating => self.begin_removal(&name, instance.reason),
            InstanceState::Off => self.begin_removal(
                &name,
                "the node registered after the provider reported its instance as powered off".to_owned(),
            ),
        }
        let facts = NodeFacts::clone(&self.state.node(node).facts);
        self.state.tables.pools.update(&instance.pool, |pool| {
            if pool.applied <= instance.requested {
                pool.observed = Some(NodeFacts { unhealthy: None, over_disk_quota: [].into(), ..facts });
            }
        });
    }

    /// Fails if the node's instance is being removed and may be terminated at any moment.
    pub(super) fn check_instance_not_leaving(&self, node: &str) -> Result<(), Rejection> {
        let Some(Instance { pool, state: InstanceState::Terminating, .. }) = self.state.instance(node) else {
            return Ok(());
        };
        Err(Rejection::InUse(format!(
            "pool `{pool}` is removing node `{node}`; run `berth pool apply {pool} --min N` to keep \
             other instances"
        )))
    }

    /// Deletes the records of a pool's terminated instances, except for the most recent `retained`.
    pub(super) fn prune_instances(&mut self, pool: &str, retained: usize) {
        let off =
            self.state.pool_instances(pool).filter(|(_, instance)| instance.state == InstanceState::Off);
        let mut off: Vec<_> = off.map(|(name, instance)| (instance.since, name.clone())).collect();
        off.sort_unstable();
        for (_, name) in off.iter().rev().skip(retained) {
            self.state.tables.instances.remove(name);
            self.forget_identity(name);
        }
    }

    fn set_instance_state(&mut self, name: &str, state: InstanceState) {
        let now = self.now;
        self.update_instance(name, |instance| {
            if instance.state != state {
                (instance.state, instance.since) = (state, now);
            }
        });
    }

    fn update_instance(&mut self, name: &str, change: impl FnOnce(&mut Instance)) {
        self.state.tables.instances.update(&name.to_owned(), change);
    }
}
