//! `KeepTraces`: collects what nodes have done since the backup.

use std::sync::Arc;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{AttemptReport, Trace, Traces};
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle};
use berth_types::job_spec::Join;
use berth_types::model::{NodeTraces, Restore, RestorePhase, RunCause};
use berth_types::time::Timestamp;

use super::Change;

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
