//! `ApplyPool`, `DeletePool` and `Scale`: node pools and the lifecycle of their instances.
//!
//! ```text
//!   Grow ──> Asked ──add──> Starting ──its agent registers──> Up
//!              └───────────────┴──── Release ─────────────────┴──> Leaving ──remove says `off`──> Off
//! ```

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{DrainRequest, ProviderAnswer, ProviderCall, Scale};
use berth_types::encoding::hash;
use berth_types::id::NodeHandle;
use berth_types::model::{Machine, MachineState, NodeFacts, NodeState, Pool, PoolSpec};

use crate::apply::Change;

const POOLS_MAX: usize = 100;

impl Change<'_> {
    pub(in crate::apply) fn apply_pool(&mut self, spec: PoolSpec) -> Result<Reply, Refusal> {
        if self.state.pool(&spec.name).is_none() && self.state.tables.pools.len() >= POOLS_MAX {
            return Err(Refusal::Full { what: "pools of a cluster".into(), limit: POOLS_MAX as u64 });
        }
        if spec.scaling.is_none() {
            self.check_no_machines(&spec.name)?;
        }
        self.state.tables.pools.insert(spec.name.clone(), Pool { spec, applied: self.now, seen: None });
        self.emit(Event::PoolApplied);
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn delete_pool(&mut self, name: String) -> Result<Reply, Refusal> {
        self.check_no_machines(&name)?;
        if self.state.tables.pools.remove(&name).is_none() {
            return Err(Refusal::UnknownPool(name));
        }
        self.forget_machines(&name, 0);
        self.emit(Event::PoolApplied);
        Ok(Reply::Done)
    }

    /// Fails while a pool has machines, because nobody would switch them off.
    fn check_no_machines(&self, pool: &str) -> Result<(), Refusal> {
        match self.state.pool_size(pool) {
            0 => Ok(()),
            size => Err(Refusal::InUse(format!(
                "pool `{pool}` has machines that are not off ({size}); `berth pool apply {pool} --min 0 --max 0` removes them"
            ))),
        }
    }
}

/// How many machines that are off a pool remembers.
const OFF_KEPT: usize = 100;

impl Change<'_> {
    pub(in crate::apply) fn scale(&mut self, changes: Vec<Scale>) -> Reply {
        for change in changes {
            match change {
                Scale::Grow { pool, had, count, why } => self.grow(&pool, had, count, &why),
                Scale::Release { machine, why } => self.release(&machine, why),
                Scale::Answered { machine, call, answer } => self.take_answer(&machine, call, answer),
            }
        }
        Reply::Done
    }

    fn grow(&mut self, pool: &str, had: u32, count: u32, why: &str) {
        let Some(scaling) = self.state.pool(pool).and_then(|pool| pool.spec.scaling.as_ref()) else { return };
        if self.state.pool_size(pool) != had {
            return;
        }
        let machine = Machine {
            pool: pool.to_owned(),
            provider: scaling.provider.clone(),
            state: MachineState::Asked,
            since: self.now,
            asked: self.now,
            came: None,
            why: why.to_owned(),
            error: None,
        };
        for number in had..had.saturating_add(count).min(scaling.max) {
            // A counter would repeat names after a restore, and in two clusters with one provider.
            let name = format!("{pool}-{:08x}", hash::of(&(self.now, (self.entry.index, number))) >> 96);
            // If the name is taken, the leader asks again.
            if self.state.machine(&name).is_none() && self.state.node_named(&name).is_none() {
                self.state.tables.machines.insert(name, machine.clone());
            }
        }
    }

    fn release(&mut self, name: &str, why: String) {
        let has_files = self.state.node_named(name).is_some_and(|node| self.state.has_files(node));
        if !has_files && self.state.machine(name).is_some_and(|machine| machine.state.stays()) {
            self.begin_to_leave(name, why);
        }
    }

    fn begin_to_leave(&mut self, name: &str, why: String) {
        self.move_machine(name, MachineState::Leaving);
        self.update_machine(name, |machine| machine.why = why);
        if self.state.node_named(name).is_some_and(|node| self.state.node(node).drain.is_none()) {
            self.drain_node(name, Some(DrainRequest { stop_after: None })).expect("the node exists");
        }
    }

    fn take_answer(&mut self, name: &str, call: ProviderCall, answer: ProviderAnswer) {
        let Some(Machine { state, pool, .. }) = self.state.machine(name).cloned() else { return };
        if let ProviderAnswer::Failed(why) = answer {
            return self.update_machine(name, |machine| machine.error = Some(why));
        }
        // The error of a machine that never came still says why.
        if call == ProviderCall::Add || self.state.machine(name).is_some_and(|machine| machine.came.is_some())
        {
            self.update_machine(name, |machine| machine.error = None);
        }
        let is_off = answer == ProviderAnswer::Off;
        let is_lost = |node| self.state.node(node).state != NodeState::Ready;
        match call {
            ProviderCall::Add if state == MachineState::Asked => {
                self.move_machine(name, MachineState::Starting)
            }
            // If the node is back, the answer is out of date.
            ProviderCall::Status if is_off && self.state.node_named(name).is_some_and(is_lost) => {
                self.give_up_machine(name);
                self.begin_to_leave(name, "its node was lost, and it was off".to_owned());
            }
            ProviderCall::Remove if is_off && state == MachineState::Leaving => {
                self.give_up_machine(name);
                self.move_machine(name, MachineState::Off);
                self.forget_machines(&pool, OFF_KEPT);
            }
            ProviderCall::Add | ProviderCall::Status | ProviderCall::Remove => {}
        }
    }

    /// Declares the node of a machine dead, so that its tasks start elsewhere at once.
    fn give_up_machine(&mut self, name: &str) {
        let Some(node) = self.state.node_named(name) else { return };
        if self.state.index.attempts_on(node).next().is_none() && !self.state.has_files(node) {
            return self.forget_node(node);
        }
        self.move_node(node, NodeState::Dead);
        self.evacuate(node);
    }

    /// Notes that a node has registered, if a pool has asked for its machine.
    pub(super) fn machine_came(&mut self, node: NodeHandle) {
        let (name, now) = (self.state.node(node).name.clone(), self.now);
        let Some(machine) = self.state.machine(&name).cloned() else { return };
        self.update_machine(&name, |machine| machine.came = machine.came.or(Some(now)));
        match machine.state {
            MachineState::Asked | MachineState::Starting | MachineState::Up => {
                self.move_machine(&name, MachineState::Up);
                self.update_machine(&name, |machine| machine.error = None);
            }
            MachineState::Leaving => self.begin_to_leave(&name, machine.why),
            MachineState::Off => self.begin_to_leave(&name, "it came after it was reported off".to_owned()),
        }
        let facts = NodeFacts::clone(&self.state.node(node).facts);
        self.state.tables.pools.update(&machine.pool, |pool| {
            if pool.applied <= machine.asked {
                pool.seen = Some(NodeFacts { trouble: None, over_budget: [].into(), ..facts });
            }
        });
    }

    /// Fails if the machine of a node may be switched off at any moment.
    pub(super) fn check_machine_stays(&self, node: &str) -> Result<(), Refusal> {
        let Some(Machine { pool, state: MachineState::Leaving, .. }) = self.state.machine(node) else {
            return Ok(());
        };
        Err(Refusal::InUse(format!(
            "pool `{pool}` is removing node `{node}`; `berth pool apply {pool} --min N` keeps other machines"
        )))
    }

    /// Forgets the machines of a pool that are off, except the latest.
    pub(super) fn forget_machines(&mut self, pool: &str, kept: usize) {
        let off = self.state.machines_of(pool).filter(|(_, machine)| machine.state == MachineState::Off);
        let mut off: Vec<_> = off.map(|(name, machine)| (machine.since, name.clone())).collect();
        off.sort_unstable();
        for (_, name) in off.iter().rev().skip(kept) {
            self.state.tables.machines.remove(name);
        }
    }

    fn move_machine(&mut self, name: &str, state: MachineState) {
        let now = self.now;
        self.update_machine(name, |machine| {
            if machine.state != state {
                (machine.state, machine.since) = (state, now);
            }
        });
    }

    fn update_machine(&mut self, name: &str, change: impl FnOnce(&mut Machine)) {
        self.state.tables.machines.update(&name.to_owned(), change);
    }
}
