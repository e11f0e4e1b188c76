//! Recovery after a restore from a backup. `RecordRecoveredAttempts` collects the attempts that agents
//! report; `Resume` and `Adopt` add them to the state.
//!
//! ```text
//!   Waiting ── Resume ──> Adopting ── Adopt ──> Resumed <─────── Adopt ──────── AdoptingLate
//!                                                  └── RecordRecoveredAttempts ──────^
//! ```

mod adopt;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptReport, ConditionResult, RecoveredAttempt, RecoveredAttempts};
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle};
use berth_types::job_spec::{JoinPolicy, VolumeMount};
use berth_types::model::{
    FileLocation, Promotion, RecoveryState, ReplayedRun, Restore, RestorePhase, RunCause, Timer, Volume,
};
use berth_types::name::NameKind;
use berth_types::time::Timestamp;

use super::Change;
use crate::shares::{SharedResource, VOLUMES_MAX};
use crate::{Tables, conditions};

/// Maximum number of nodes listed in the error message.
const LISTED_NODES_MAX: usize = 10;

impl Change<'_> {
    pub(super) fn resume(&mut self, force: bool, catch_up: bool) -> Result<Reply, Rejection> {
        if self.state.restore().is_none_or(|restore| restore.phase != RestorePhase::Waiting) {
            return Ok(Reply::Done);
        }
        let unreported = self.state.unreported_nodes().map(|node| node.name.as_str());
        let unreported: Vec<&str> = unreported.take(LISTED_NODES_MAX).collect();
        if !unreported.is_empty() && !force {
            return Err(Rejection::InUse(format!(
                "cannot resume: these nodes have not reported the attempts they ran since the backup: {}. \
            Start their agents, or resume with --force to rerun any work that is recorded only on those \
            nodes",
                unreported.join(", ")
            )));
        }
        let (phase, resumed) = (RestorePhase::Adopting, Some(self.now));
        self.state.tables.header.restore = self.state.restore().map(|restore| {
            let promotion = restore.promotion.map(|promotion| Promotion { catch_up, ..promotion });
            Restore { phase, resumed, promotion, ..restore }
        });
        Ok(Reply::Done)
    }

    pub(super) fn enter_phase(&mut self, phase: RestorePhase) {
        self.state.tables.header.restore = self.state.restore().map(|restore| Restore { phase, ..restore });
    }

    /// Adds the attempts that agents reported after a restore to the state, in their original placement
    /// order, until the Raft log entry's budget is exhausted. Once all are added, their nodes can receive
    /// assignments again.
    pub(super) fn adopt_all(&mut self) -> Reply {
        let Some(restore) = self.state.restore().filter(Restore::is_adopting) else { return Reply::Done };
        // Adopting the recovered attempts may end the last live attempt on a replaced or dead node, so arm
        // the timer that removes such nodes.
        let replaced = self.state.tables.nodes.iter().filter(|(_, node)| !node.owns_name());
        for node in replaced.map(|(handle, _)| handle).collect::<Vec<_>>() {
            self.arm(restore.as_of, Timer::Evacuate(node));
        }
        self.set_replayed(None);
        while let Some(first) = self.first_recovered() {
            if !self.try_spend() {
                return Reply::Done;
            }
            if let Some(replayed) = self.adopt(&restore, first)
                && restore.is_frozen()
                && conditions::pending_in(self.state, replayed.run).next().is_some()
            {
                self.set_replayed(Some(replayed));
                return Reply::Done;
            }
        }
        let nodes =
            self.state.tables.nodes.iter().filter(|(_, node)| node.recovery == RecoveryState::Received);
        for node in nodes.map(|(handle, _)| handle).collect::<Vec<_>>() {
            if self.state.tables.unknown_volumes.get(&node).is_some() && !self.has_budget() {
                return Reply::Done;
            }
            self.adopt_volumes(&restore, node);
            self.state
                .tables
                .nodes
                .update(node, |node| Arc::make_mut(node).recovery = RecoveryState::Adopted);
            self.emit(StateEvent::NodeHealthChanged(node));
        }
        self.state.tables.latest_recovered = Tables::new().latest_recovered;
        self.enter_phase(RestorePhase::Resumed);
        Reply::Done
    }

    fn set_replayed(&mut self, replayed: Option<ReplayedRun>) {
        self.state.tables.header.restore =
            self.state.restore().map(|restore| Restore { replayed, ..restore });
    }

    /// Applies the results of a replayed run's conditions as if they had directly followed its last attempt.
    pub(super) fn replay_conditions(
        &mut self,
        replayed: ReplayedRun,
        results: Vec<ConditionResult>,
    ) -> Reply {
        self.set_replayed(Some(ReplayedRun { rounds: replayed.rounds.saturating_add(1), ..replayed }));
        let now = self.now;
        (self.now, self.suppress_notifications) = (replayed.at.min(now), replayed.acknowledged);
        self.is_adopting = true;
        let reply = self.resolve_conditions(results);
        self.open_steps();
        self.propagate_results();
        (self.now, self.suppress_notifications) = (now, false);
        reply
    }

    fn first_recovered(&self) -> Option<AttemptHandle> {
        self.state.tables.recovered.iter().next().map(|(attempt, _)| *attempt)
    }

    fn adopt_volumes(&mut self, restore: &Restore, node: NodeHandle) {
        let dirs = self.state.take_unknown_volumes(node);
        self.spend_saturating(dirs.len());
        let mut unknown = BTreeMap::new();
        for dir in dirs {
            if self.adopt_volume(restore, node, &dir, &mut unknown).is_none() {
                unknown.entry(node).or_default().push(dir);
            }
        }
        for (home, dirs) in unknown {
            self.state.add_unknown_volumes(home, dirs);
        }
    }

    /// Adds a volume that was created after the backup to the state, and any that it replaces to `unknown`.
    /// Returns `None` if its tenant is unknown or has no room, or its name now refers to another volume.
    fn adopt_volume(
        &mut self,
        restore: &Restore,
        node: NodeHandle,
        dir: &str,
        unknown: &mut BTreeMap<NodeHandle, Vec<String>>,
    ) -> Option<()> {
        let (tenant, name, number) = Volume::parse_dir_name(dir)?;
        let tenant = self
            .state
            .tenant_named(tenant)
            .filter(|tenant| self.state.may_run_on(*tenant, self.state.node(node)))?;
        let known = self.state.volume(tenant, name).map(|volume| volume.number);
        if known == Some(number) {
            return Some(());
        }
        self.state.check_share(tenant, SharedResource::Volumes, u64::from(known.is_none())).ok()?;
        // Never replace a volume that tasks may have used since the cluster resumed.
        let is_free = known.is_none_or(|known| known < number && restore.is_frozen());
        (is_free && restore.lost().contains(&AttemptHandle(number))).then(|| {
            let owner = self.state.volume(tenant, name).and_then(|replaced| replaced.owner).or_else(|| {
                let writer = self.run_using_volume(tenant, name, node, VolumeMount::is_exclusive)?;
                writer.cause.instance_index().map(|_| writer.job)
            });
            let volume = Volume {
                files: FileLocation::Node(node),
                number,
                created: self.now,
                used: true,
                exists: true,
                owner,
                rank: None,
            };
            if let Some(replaced) = self.state.insert_volume(tenant, name.to_owned(), volume)
                && let FileLocation::Node(home) = replaced.files
                && self.state.tables.nodes.get(home).is_some()
            {
                unknown
                    .entry(home)
                    .or_default()
                    .push(replaced.dir_name(&self.state.tenant(tenant).name, name));
            }
        })
    }
}

fn is_volume_dir(dir: &str) -> bool {
    Volume::parse_dir_name(dir)
        .is_some_and(|(tenant, name, _)| NameKind::Object.is_valid(tenant) && NameKind::Object.is_valid(name))
}

/// Returns the key of a task (or of its whole step, if `index` is `None`) in the `latest_recovered` table.
/// The key also includes the run and retry count of `recovered`.
pub(super) fn task_key(recovered: &RecoveredAttempt, task: &str, index: Option<u32>) -> u128 {
    hash::fingerprint(&(run_key(recovered), (task.to_owned(), index)))
}

/// Returns the key in the `latest_recovered` table for a recovered attempt's run and retry count.
pub(super) fn run_key(recovered: &RecoveredAttempt) -> u128 {
    hash::fingerprint(&("run".to_owned(), (recovered.labels.run, recovered.retries())))
}

/// Returns the key whose presence in the `latest_recovered` table means that the attempt's run was cancelled.
pub(super) fn cancel_key(recovered: &RecoveredAttempt) -> u128 {
    hash::fingerprint(&("cancelled".to_owned(), run_key(recovered)))
}

/// Returns the key in the `latest_recovered` table for one run of a downstream job, or for all its runs if
/// `logical_date` is `None`.
fn downstream_key(tenant: &str, job: &str, logical_date: Option<Timestamp>) -> u128 {
    hash::fingerprint(&(("downstream".to_owned(), tenant.to_owned()), (job.to_owned(), logical_date)))
}

impl Change<'_> {
    /// Stores a batch of recovered attempts from a node. Idempotent.
    pub(super) fn store_recovered_attempts(&mut self, batch: RecoveredAttempts) -> Result<Reply, Rejection> {
        let RecoveredAttempts { node, epoch, attempts, volumes } = batch;
        let record = self.state.tables.nodes.get(node).filter(|record| record.epoch == epoch);
        let are_missing = record.ok_or(Rejection::StaleEpoch)?.recovery == RecoveryState::Missing;
        let Some(restore) = self.state.restore().filter(|_| are_missing) else { return Ok(Reply::Done) };
        self.state.check_room_for_recovery(node)?;
        if volumes.as_ref().is_some_and(|volumes| volumes.len() as u64 > VOLUMES_MAX) {
            return Err(Rejection::Full { what: "volumes per node".into(), limit: VOLUMES_MAX });
        }
        for recovered in attempts {
            self.store_recovered_attempt(&restore, node, recovered);
        }
        if let Some(mut volumes) = volumes {
            volumes.retain(|dir| is_volume_dir(dir));
            self.state.take_unknown_volumes(node);
            self.state.add_unknown_volumes(node, volumes);
            self.state
                .tables
                .nodes
                .update(node, |node| Arc::make_mut(node).recovery = RecoveryState::Received);
        }
        if restore.phase == RestorePhase::Resumed {
            self.enter_phase(RestorePhase::AdoptingLate);
        }
        Ok(Reply::Done)
    }

    fn store_recovered_attempt(&mut self, restore: &Restore, node: NodeHandle, recovered: RecoveredAttempt) {
        let (handle, labels) = (recovered.attempt, &recovered.labels);
        let is_relevant = match self.state.tables.attempts.get(handle) {
            Some(attempt) => attempt.node == node && attempt.is_live(),
            None => restore.lost().contains(&handle),
        };
        if !is_relevant || !self.may_have_run(node, &recovered) {
            return;
        }
        if let Some(user) = recovered.user {
            self.skip_user_id(user);
        }
        match self.record_latest(task_key(&recovered, &labels.task, Some(labels.index)), handle) {
            Some(later) if later > handle => return,
            Some(earlier) => drop(self.state.remove_recovered(earlier)),
            None => {}
        }
        self.record_latest(task_key(&recovered, &labels.task, None), handle);
        self.record_latest(run_key(&recovered), handle);
        if recovered.is_cancelled() {
            self.record_latest(cancel_key(&recovered), handle);
        }
        if let Some(origin) =
            recovered.origin.as_ref().filter(|origin| matches!(origin.cause, RunCause::After(_)))
        {
            self.record_latest(
                downstream_key(&labels.tenant, &labels.job, Some(origin.logical_date)),
                handle,
            );
            self.record_latest(downstream_key(&labels.tenant, &labels.job, None), handle);
        }
        self.state.insert_recovered(node, Arc::new(recovered));
    }

    /// Returns whether an attempt could have been placed on the node that reports it. Otherwise, a node could
    /// get the secrets of any tenant by claiming to be running one of its tasks.
    fn may_have_run(&self, node: NodeHandle, recovered: &RecoveredAttempt) -> bool {
        let (state, labels) = (&*self.state, &recovered.labels);
        let Some(node) = state.tables.nodes.get(node) else { return false };
        let of_run = state.run_with_id(labels.run).map(|run| state.job(state.run(run).job).tenant);
        let tenant = of_run.or_else(|| state.tenant_named(&labels.tenant));
        // An attempt of an unknown tenant matches no job, and is only listed as dropped.
        tenant.is_none_or(|tenant| state.may_run_on(tenant, node))
    }

    /// Records `attempt` under `key` unless a later attempt is already recorded, and returns the previous
    /// value.
    fn record_latest(&mut self, key: u128, attempt: AttemptHandle) -> Option<AttemptHandle> {
        let latest = &mut self.state.tables.latest_recovered;
        let before = latest.get(&key).copied();
        latest.insert(key, before.map_or(attempt, |before| before.max(attempt)));
        before
    }

    /// Returns the latest recovered attempt under a key, if it has not been added to the restored state yet.
    pub(super) fn pending_recovered(&self, key: u128) -> Option<AttemptHandle> {
        let tables = &self.state.tables;
        tables.latest_recovered.get(&key).copied().filter(|attempt| tables.recovered.get(attempt).is_some())
    }

    /// Applies an agent's report to the recovered attempt that it refers to. Returns false if there is no
    /// such attempt. If the node has used up its share, the attempt is dropped as if it had not been reported.
    pub(super) fn update_recovered(&mut self, node: NodeHandle, report: &AttemptReport) -> bool {
        let Some((own, recovered)) = self.state.tables.recovered.get(&report.attempt) else { return false };
        if *own == node && recovered.is_live() {
            let updated = RecoveredAttempt {
                update: Some(report.update.clone()),
                ..RecoveredAttempt::clone(recovered)
            };
            self.state.remove_recovered(report.attempt);
            if self.state.check_room_for_recovery(node).is_ok() {
                self.state.insert_recovered(node, Arc::new(updated));
            }
        }
        true
    }

    /// Returns true if this run of a downstream job had already started before the restore. The run must then
    /// be recreated from its recovered attempt: a new run could get a different ID and would repeat the work.
    pub(super) fn downstream_run_recovered(&self, job: JobHandle, logical_date: Timestamp) -> bool {
        if !self.state.is_frozen() {
            return false;
        }
        let job = self.state.job(job);
        let key = |logical_date| downstream_key(&self.state.tenant(job.tenant).name, &job.name, logical_date);
        let has_later = self.pending_recovered(key(None)).is_some();
        // If the job was added or changed after the backup, it may not have existed yet when the upstream run
        // finished.
        let is_new = self.state.restore().is_some_and(|restore| job.updated > restore.as_of);
        if self.state.spec(job.spec).after.as_ref().is_some_and(|after| after.join == JoinPolicy::Latest) {
            has_later
        } else {
            (is_new && has_later)
                || self.state.tables.latest_recovered.get(&key(Some(logical_date))).is_some()
        }
    }
}
