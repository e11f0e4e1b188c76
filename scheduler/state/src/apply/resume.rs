//! `Resume` and `Adopt`: a restored cluster goes back to work.
//!
//! ```text
//!   Waiting ── Resume ──> Adopting ── Adopt ──> Resumed <── Adopt ── AdoptingLate
//!                                                  └──── KeepTraces ────^
//! ```

use std::sync::Arc;

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{AttemptHandle, NodeHandle};
use berth_types::model::{Files, NodeTraces, Restore, RestorePhase, Timer, Volume};

use super::Change;
use crate::Tables;

/// The most nodes that a refusal names.
const NAMED_MAX: usize = 10;

impl Change<'_> {
    pub(super) fn resume(&mut self, force: bool) -> Result<Reply, Refusal> {
        if self.state.restore().is_none_or(|restore| restore.stage != RestorePhase::Waiting) {
            return Ok(Reply::Done);
        }
        let silent = self.state.nodes_without_traces().map(|node| node.name.as_str());
        let silent: Vec<&str> = silent.take(NAMED_MAX).collect();
        if !silent.is_empty() && !force {
            return Err(Refusal::InUse(format!(
                "these nodes have not said what they ran since the backup: {}. Start their agents, or resume with --force: \
                 what only they know then runs again",
                silent.join(", ")
            )));
        }
        let (stage, resumed) = (RestorePhase::Adopting, Some(self.now));
        self.state.tables.header.restore =
            self.state.restore().map(|restore| Restore { stage, resumed, ..restore });
        Ok(Reply::Done)
    }

    pub(super) fn enter_phase(&mut self, stage: RestorePhase) {
        self.state.tables.header.restore = self.state.restore().map(|restore| Restore { stage, ..restore });
    }

    /// Adopts traces in the order in which the former servers placed their attempts, until this entry has no more room.
    /// After the last one, their nodes take orders again.
    pub(super) fn adopt_all(&mut self) -> Reply {
        let Some(restore) = self.state.restore().filter(Restore::adopts) else { return Reply::Done };
        // A node that has lost its name goes with its last attempt, and a trace may end that one.
        let nameless = self.state.tables.nodes.iter().filter(|(_, node)| !node.has_its_name());
        for node in nameless.map(|(handle, _)| handle).collect::<Vec<_>>() {
            self.arm(restore.as_of, Timer::Evacuate(node));
        }
        while let Some(first) = self.first_trace() {
            if !self.spend() {
                return Reply::Done;
            }
            self.adopt(&restore, first);
        }
        self.state.tables.latest_traces = Tables::new().latest_traces;
        self.state.tables.earlier_specs = Tables::new().earlier_specs;
        let nodes = self.state.tables.nodes.iter().filter(|(_, node)| node.traces == NodeTraces::Received);
        for node in nodes.map(|(handle, _)| handle).collect::<Vec<_>>() {
            self.adopt_volumes(&restore, node);
            self.state.tables.nodes.update(node, |node| Arc::make_mut(node).traces = NodeTraces::Adopted);
            self.emit(Event::NodeTrouble(node));
        }
        self.enter_phase(RestorePhase::Resumed);
        Reply::Done
    }

    fn first_trace(&self) -> Option<AttemptHandle> {
        self.state.tables.traces.iter().next().map(|(attempt, _)| *attempt)
    }

    fn adopt_volumes(&mut self, restore: &Restore, node: NodeHandle) {
        for dir in self.state.tables.unknown_volumes.remove(&node).unwrap_or_default().iter() {
            if self.adopt_volume(restore, node, dir).is_none() {
                self.keep_unknown_volume(node, dir.clone());
            }
        }
    }

    fn keep_unknown_volume(&mut self, node: NodeHandle, dir: String) {
        let mut dirs = self.state.tables.unknown_volumes.remove(&node).unwrap_or_default();
        if !dirs.contains(&dir) {
            Arc::make_mut(&mut dirs).push(dir);
        }
        self.state.tables.unknown_volumes.insert(node, dirs);
    }

    /// Makes a volume known that was made after the backup. `None` if the directory stays unknown: its tenant is not
    /// known, or its name means another volume by now.
    fn adopt_volume(&mut self, restore: &Restore, node: NodeHandle, dir: &str) -> Option<()> {
        let (tenant, name, number) = Volume::of_dir(dir)?;
        let tenant = self.state.tenant_named(tenant)?;
        let known = self.state.volume(tenant, name).map(|volume| volume.number);
        if known == Some(number) {
            return Some(());
        }
        // A volume is not replaced once tasks may have used it again.
        let is_free = known.is_none_or(|known| known < number && restore.stands_still());
        (is_free && restore.lost().contains(&AttemptHandle(number))).then(|| {
            let volume = Volume { files: Files::Node(node), number, created: self.now, used: true };
            if let Some(replaced) = self.state.tables.volumes.insert((tenant, name.to_owned()), volume)
                && let Files::Node(home) = replaced.files
                && self.state.tables.nodes.get(home).is_some()
            {
                self.keep_unknown_volume(home, replaced.dir_name(&self.state.tenant(tenant).name, name));
            }
        })
    }
}
