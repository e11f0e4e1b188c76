//! Recovery after a restore from a backup. `KeepTraces` collects the attempts that agents report; `Resume` and `Adopt`
//! add them to the state.
//!
//! ```text
//!   Waiting ── Resume ──> Adopting ── Adopt ──> Resumed <── Adopt ── AdoptingLate
//!                                                  └──── KeepTraces ────^
//! ```

mod adopt;

use std::sync::Arc;

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{AttemptReport, Trace, Traces};
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle};
use berth_types::job_spec::Join;
use berth_types::model::{Files, NodeTraces, Restore, RestorePhase, RunCause, Timer, Volume};
use berth_types::time::Timestamp;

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

/// The key of a task in the table of latest traces, or without `index` that of its whole step.
/// The task is in the run of this trace, between the same two retries.
pub(super) fn task_key(trace: &Trace, task: &str, index: Option<u32>) -> u128 {
    hash::of(&(run_key(trace), (task, index)))
}

/// The key of the run of this trace, between two retries.
pub(super) fn run_key(trace: &Trace) -> u128 {
    hash::of(&("run", (trace.labels.run, trace.retries())))
}

/// This key is there if that run was cancelled.
pub(super) fn cancel_key(trace: &Trace) -> u128 {
    hash::of(&("cancelled", run_key(trace)))
}

/// The key of a run that follows other jobs, or without `nominal` that of all such runs of its job.
fn follower_key(tenant: &str, job: &str, nominal: Option<Timestamp>) -> u128 {
    hash::of(&(("follower", tenant), (job, nominal)))
}

impl Change<'_> {
    /// Keeps a part of the traces of a node. A part may arrive any number of times.
    pub(super) fn keep_traces(&mut self, part: Traces) -> Result<Reply, Refusal> {
        let Traces { node, epoch, traces, volumes } = part;
        let record = self.state.tables.nodes.get(node).filter(|record| record.epoch == epoch);
        let are_missing = record.ok_or(Refusal::StaleEpoch)?.traces == NodeTraces::Missing;
        let Some(restore) = self.state.restore().filter(|_| are_missing) else { return Ok(Reply::Done) };
        let limit = self.state.ceilings.records;
        if self.state.tables.traces.len() as u64 >= limit {
            return Err(Refusal::Full { what: "traces of nodes".into(), limit });
        }
        for trace in traces {
            self.keep_trace(&restore, node, trace);
        }
        if let Some(volumes) = volumes {
            self.state.tables.unknown_volumes.insert(node, Arc::new(volumes));
            self.state.tables.nodes.update(node, |node| Arc::make_mut(node).traces = NodeTraces::Received);
        }
        if restore.stage == RestorePhase::Resumed {
            self.enter_phase(RestorePhase::AdoptingLate);
        }
        Ok(Reply::Done)
    }

    fn keep_trace(&mut self, restore: &Restore, node: NodeHandle, trace: Trace) {
        let (handle, labels) = (trace.attempt, &trace.labels);
        let is_news = match self.state.tables.attempts.get(handle) {
            Some(attempt) => attempt.node == node && attempt.is_live(),
            None => restore.lost().contains(&handle),
        };
        if !is_news {
            return;
        }
        if let Some(user) = trace.user {
            self.pass_user_id(user);
        }
        match self.note_latest(task_key(&trace, &labels.task, Some(labels.index)), handle) {
            Some(later) if later > handle => return,
            Some(earlier) => drop(self.state.tables.traces.remove(&earlier)),
            None => {}
        }
        self.note_latest(task_key(&trace, &labels.task, None), handle);
        self.note_latest(run_key(&trace), handle);
        if trace.is_cancelled() {
            self.note_latest(cancel_key(&trace), handle);
        }
        if let Some(origin) = trace.origin.as_ref().filter(|origin| origin.cause == RunCause::After) {
            self.note_latest(follower_key(&labels.tenant, &labels.job, Some(origin.nominal)), handle);
            self.note_latest(follower_key(&labels.tenant, &labels.job, None), handle);
        }
        self.state.tables.traces.insert(handle, (node, Arc::new(trace)));
    }

    /// Returns the attempt that was the latest one under this key before.
    fn note_latest(&mut self, key: u128, attempt: AttemptHandle) -> Option<AttemptHandle> {
        let latest = &mut self.state.tables.latest_traces;
        let before = latest.get(&key).copied();
        latest.insert(key, before.map_or(attempt, |before| before.max(attempt)));
        before
    }

    /// The latest trace under a key, if it is not adopted yet.
    pub(super) fn waiting_trace(&self, key: u128) -> Option<AttemptHandle> {
        let tables = &self.state.tables;
        tables.latest_traces.get(&key).copied().filter(|attempt| tables.traces.get(attempt).is_some())
    }

    /// Adds a report to the trace of its attempt. Returns false if there is no such trace.
    pub(super) fn add_to_trace(&mut self, node: NodeHandle, report: &AttemptReport) -> bool {
        let found = self.state.tables.traces.update(&report.attempt, |(own, trace)| {
            if *own == node && trace.is_live() {
                Arc::make_mut(trace).update = Some(report.update.clone());
            }
        });
        found.is_some()
    }

    /// True if the former servers have already started this run of a job that follows others. The run then comes from its
    /// trace: a run that is made now could get another id, and would do the work again.
    pub(super) fn follower_has_trace(&self, job: JobHandle, nominal: Timestamp) -> bool {
        if !self.state.stands_still() {
            return false;
        }
        let job = self.state.job(job);
        let key = |nominal| follower_key(&self.state.tenant(job.tenant).name, &job.name, nominal);
        let has_later = self.waiting_trace(key(None)).is_some();
        // A job that the backup lacks may not have been there yet when the earlier job ended.
        let is_new = self.state.restore().is_some_and(|restore| job.updated > restore.as_of);
        match self.state.spec(job.spec).after.as_ref().is_some_and(|after| after.join == Join::Latest) {
            true => has_later,
            false => {
                (is_new && has_later) || self.state.tables.latest_traces.get(&key(Some(nominal))).is_some()
            }
        }
    }
}
