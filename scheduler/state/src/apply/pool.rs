//! `ApplyPool` and `DeletePool`.

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::model::{Pool, PoolSpec};

use super::Change;

const POOLS_MAX: usize = 100;

impl Change<'_> {
    pub(super) fn apply_pool(&mut self, spec: PoolSpec) -> Result<Reply, Refusal> {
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

    pub(super) fn delete_pool(&mut self, name: String) -> Result<Reply, Refusal> {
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
