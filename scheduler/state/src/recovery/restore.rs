//! Recovery after a restore from a backup. `RecordRecoveredAttempts` collects the attempts that agents
//! report; `Resume` and `Adopt` add them to the state.
//!
//! A backup lacks the attempts (executions of tasks) that came after it, so the restored cluster would run
//! those tasks again. To avoid that, it starts out "frozen", with schedules, placement and timers suspended,
//! while agents report what they have run. When an operator resumes it, each recovered attempt is "adopted":
//! replayed as if it had been placed and reported normally. The cluster is frozen in the first two phases. A
//! node that reports only after them takes it through `AdoptingLate`.
//!
//! ```text
//!   Waiting ── Resume ──> Adopting ── Adopt ──> Resumed <─────── Adopt ──────── AdoptingLate
//!                                                  └── RecordRecoveredAttempts ──────^
//! ```
//!
//! The table `recovered` holds the attempts that have yet to be adopted. `latest_recovered` is a lookup table
//! over them, which maps the hash of a task, step, run or downstream job to its latest recovered attempt.
//! `Restore::lost` is the range of attempt handles that may have been allocated after the backup.

mod adopt;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptReport, ConditionResult, RecoveredAttempt, RecoveredAttempts};
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, TenantId};
use berth_types::job_spec::{JoinPolicy, VolumeMount};
use berth_types::model::{
    FileLocation, Promotion, RecoveryState, ReplayedRun, Restore, RestorePhase, RunCause, Timer, Volume,
    VolumeDir,
};
use berth_types::name::NameKind;
use berth_types::time::Timestamp;

use self::adopt::adopt;
use super::share::{add_unknown_volumes, check_room_for_recovery, insert_recovered, take_unknown_volumes};
use super::tables;
use crate::runs::conditions;
use crate::store::{Change, SharedResource, VOLUMES_MAX};
use crate::{cluster, hooks, runs, store};

/// Maximum number of nodes listed in the error message.
const LISTED_NODES_MAX: usize = 10;

pub(crate) fn resume(cx: &mut Change<'_>, force: bool, catch_up: bool) -> Result<Reply, Rejection> {
    if cx.state.restore().is_none_or(|restore| restore.phase != RestorePhase::Waiting) {
        return Ok(Reply::Done);
    }

    let unreported = cx.state.unreported_nodes().map(|node| node.name.as_str());
    let unreported: Vec<&str> = unreported.take(LISTED_NODES_MAX).collect();
    if !unreported.is_empty() && !force {
        return Err(Rejection::InUse(format!(
            "cannot resume: these nodes have not reported the attempts they ran since the backup: {}. \
            Start their agents, or resume with --force to rerun any work that is recorded only on those \
            nodes",
            unreported.join(", ")
        )));
    }

    let phase = RestorePhase::Adopting;
    let resumed = Some(cx.now);
    cx.state.tables.header.restore = cx.state.restore().map(|restore| {
        let promotion = restore.promotion.map(|promotion| Promotion { catch_up, ..promotion });
        Restore { phase, resumed, promotion, ..restore }
    });
    Ok(Reply::Done)
}

fn enter_phase(cx: &mut Change<'_>, phase: RestorePhase) {
    cx.state.tables.header.restore = cx.state.restore().map(|restore| Restore { phase, ..restore });
}

/// Adds the attempts that agents reported after a restore to the state, in their original placement
/// order, until the Raft log entry's budget is exhausted. Once all are added, their nodes can receive
/// assignments again.
pub(crate) fn adopt_all(cx: &mut Change<'_>) -> Reply {
    let Some(restore) = cx.state.restore().filter(Restore::is_adopting) else { return Reply::Done };

    // Adopting the recovered attempts may end the last live attempt on a replaced or dead node, so arm
    // the timer that removes such nodes.
    let replaced = cx.state.tables.nodes().iter().filter(|(_, node)| !node.owns_name());
    for node in replaced.map(|(handle, _)| handle).collect::<Vec<_>>() {
        cx.arm(restore.as_of, Timer::Evacuate(node));
    }

    set_replayed(cx, None);
    while let Some(first) = first_recovered(cx) {
        if !cx.try_spend() {
            return Reply::Done;
        }

        // A task that its `if` skipped has left no attempt, so only evaluating the condition shows that its
        // run had finished. Only the leader evaluates conditions, so pause here until `replay_conditions` is
        // called.
        if let Some(replayed) = adopt(cx, &restore, first)
            && restore.is_frozen()
            && conditions::pending_in(cx.state, replayed.run).next().is_some()
        {
            set_replayed(cx, Some(replayed));
            return Reply::Done;
        }

        // Likewise, only the leader can match a result with a downstream date. That must happen while
        // `latest_recovered` still shows which downstream runs have started, and in the order of the results.
        if restore.is_frozen() && !cx.state.tables.pending_joins().is_empty() {
            return Reply::Done;
        }
    }

    let nodes = cx.state.tables.nodes().iter().filter(|(_, node)| node.recovery == RecoveryState::Received);
    for node in nodes.map(|(handle, _)| handle).collect::<Vec<_>>() {
        if cx.state.tables.unknown_volumes().get(&node).is_some() && !cx.has_budget() {
            return Reply::Done;
        }
        adopt_volumes(cx, &restore, node);
        cluster::set_recovery_state(cx.state, node, RecoveryState::Adopted);
        cx.emit(StateEvent::NodeHealthChanged(node));
    }

    tables::latest_recovered::clear(cx.state);
    enter_phase(cx, RestorePhase::Resumed);
    Reply::Done
}

fn set_replayed(cx: &mut Change<'_>, replayed: Option<ReplayedRun>) {
    cx.state.tables.header.restore = cx.state.restore().map(|restore| Restore { replayed, ..restore });
}

/// Applies the results of a replayed run's conditions as if they had directly followed its last attempt.
pub(crate) fn replay_conditions(
    cx: &mut Change<'_>,
    replayed: ReplayedRun,
    results: Vec<ConditionResult>,
) -> Reply {
    set_replayed(cx, Some(ReplayedRun { rounds: replayed.rounds.saturating_add(1), ..replayed }));

    let now = cx.now;
    cx.now = replayed.at.min(now);
    cx.suppress_notifications = replayed.acknowledged;
    cx.is_adopting = true;

    let reply = runs::resolve_conditions(cx, results);
    runs::open_steps(cx);
    hooks::propagate_results(cx);

    cx.now = now;
    cx.suppress_notifications = false;
    reply
}

fn first_recovered(cx: &Change<'_>) -> Option<AttemptHandle> {
    cx.state.tables.recovered().iter().next().map(|(attempt, _)| *attempt)
}

fn adopt_volumes(cx: &mut Change<'_>, restore: &Restore, node: NodeHandle) {
    let dirs = take_unknown_volumes(cx.state, node);
    cx.spend_saturating(dirs.len());

    let mut unknown = BTreeMap::new();
    for dir in dirs {
        if adopt_volume(cx, restore, node, &dir, &mut unknown).is_none() {
            unknown.entry(node).or_default().push(dir);
        }
    }

    for (home, dirs) in unknown {
        add_unknown_volumes(cx.state, home, dirs);
    }
}

/// Adds a volume that was created after the backup to the state, and any that it replaces to `unknown`.
/// Returns `None` if its tenant is unknown or has no room, or its name now refers to another volume.
fn adopt_volume(
    cx: &mut Change<'_>,
    restore: &Restore,
    node: NodeHandle,
    dir: &str,
    unknown: &mut BTreeMap<NodeHandle, Vec<String>>,
) -> Option<()> {
    let VolumeDir { tenant_id, name, number, .. } = Volume::parse_dir_name(dir)?;
    let tenant = cx.state.live_tenant_with_id(tenant_id)?;
    if !cx.state.may_run_on(tenant, cx.state.node(node)) {
        return None;
    }

    let known = cx.state.volume(tenant, name).map(|volume| volume.number);
    if known == Some(number) {
        return Some(());
    }

    store::check_share(cx.state, tenant, SharedResource::Volumes, u64::from(known.is_none())).ok()?;
    // A volume's number is the handle of the attempt that created it, so a higher one is newer. It replaces a
    // known volume of the same name only while the cluster is frozen, because tasks may use that one
    // afterward.
    let is_free = known.is_none_or(|known| known < number && restore.is_frozen());
    if !is_free || !restore.lost().contains(&AttemptHandle(number)) {
        return None;
    }

    let owner = cx.state.volume(tenant, name).and_then(|replaced| replaced.owner).or_else(|| {
        let writer = runs::run_using_volume(cx, tenant, name, node, VolumeMount::is_exclusive)?;
        writer.cause.instance_index().map(|_| writer.job)
    });
    let volume = Volume {
        files: FileLocation::Node(node),
        number,
        created: cx.now,
        used: true,
        exists: true,
        owner,
        rank: None,
    };

    if let Some(replaced) = runs::replace_volume(cx, tenant, name, volume)
        && let FileLocation::Node(home) = replaced.files
        && cx.state.tables.nodes().get(home).is_some()
    {
        unknown.entry(home).or_default().push(replaced.dir_name(cx.state.tenant(tenant), name));
    }
    Some(())
}

fn is_volume_dir(dir: &str) -> bool {
    Volume::parse_dir_name(dir)
        .is_some_and(|dir| NameKind::Object.is_valid(dir.tenant) && NameKind::Object.is_valid(dir.name))
}

/// Returns the key of a task (or of its whole step, if `index` is `None`) in the `latest_recovered` table.
/// The key also includes the run and retry count of `recovered`.
fn task_key(recovered: &RecoveredAttempt, task: &str, index: Option<u32>) -> u128 {
    hash::fingerprint(&(run_key(recovered), (task.to_owned(), index)))
}

/// Returns the key in the `latest_recovered` table for a recovered attempt's run and retry count.
fn run_key(recovered: &RecoveredAttempt) -> u128 {
    hash::fingerprint(&("run".to_owned(), (recovered.labels.run, recovered.retries())))
}

/// Returns the key whose presence in the `latest_recovered` table means that the attempt's run was cancelled.
fn cancel_key(recovered: &RecoveredAttempt) -> u128 {
    hash::fingerprint(&("cancelled".to_owned(), run_key(recovered)))
}

/// Returns the key in the `latest_recovered` table for one run of a downstream job, or for all its runs if
/// `logical_date` is `None`.
fn downstream_key(tenant: TenantId, job: &str, logical_date: Option<Timestamp>) -> u128 {
    hash::fingerprint(&(("downstream".to_owned(), tenant), (job.to_owned(), logical_date)))
}

/// Stores a batch of recovered attempts from a node. Idempotent.
pub(crate) fn store_recovered_attempts(
    cx: &mut Change<'_>,
    batch: RecoveredAttempts,
) -> Result<Reply, Rejection> {
    let RecoveredAttempts { node, epoch, attempts, volumes } = batch;
    let record = cx.state.tables.nodes().get(node).filter(|record| record.epoch == epoch);
    if record.ok_or(Rejection::StaleEpoch)?.recovery != RecoveryState::Missing {
        return Ok(Reply::Done);
    }
    let Some(restore) = cx.state.restore() else { return Ok(Reply::Done) };

    check_room_for_recovery(cx.state, node)?;
    if volumes.as_ref().is_some_and(|volumes| volumes.len() as u64 > VOLUMES_MAX) {
        return Err(Rejection::Full { what: "volumes per node".into(), limit: VOLUMES_MAX });
    }

    for recovered in attempts {
        store_recovered_attempt(cx, &restore, node, recovered);
    }

    // The list of volumes marks the node's last batch.
    if let Some(mut volumes) = volumes {
        volumes.retain(|dir| is_volume_dir(dir));
        take_unknown_volumes(cx.state, node);
        add_unknown_volumes(cx.state, node, volumes);
        cluster::set_recovery_state(cx.state, node, RecoveryState::Received);
    }

    if restore.phase == RestorePhase::Resumed {
        enter_phase(cx, RestorePhase::AdoptingLate);
    }
    Ok(Reply::Done)
}

fn store_recovered_attempt(
    cx: &mut Change<'_>,
    restore: &Restore,
    node: NodeHandle,
    recovered: RecoveredAttempt,
) {
    let handle = recovered.attempt;
    let labels = &recovered.labels;

    // The backup lacks the result only of attempts that were running when it was taken, or were placed later.
    let is_relevant = match cx.state.tables.attempts().get(handle) {
        Some(attempt) => attempt.node == node && attempt.is_live(),
        None => restore.lost().contains(&handle),
    };
    if !is_relevant || !may_have_run(cx, node, &recovered) {
        return;
    }

    if let Some(user) = recovered.user {
        runs::skip_user_id(cx, user);
    }

    // Only the latest attempt of each task is adopted.
    match record_latest(cx, task_key(&recovered, &labels.task, Some(labels.index)), handle) {
        Some(later) if later > handle => return,
        Some(earlier) => drop(tables::recovered::remove(cx.state, &earlier)),
        None => {}
    }

    record_latest(cx, task_key(&recovered, &labels.task, None), handle);
    record_latest(cx, run_key(&recovered), handle);
    if recovered.is_cancelled() {
        record_latest(cx, cancel_key(&recovered), handle);
    }
    if let Some(origin) = &recovered.origin
        && matches!(origin.cause, RunCause::After(_))
    {
        record_latest(cx, downstream_key(labels.tenant_id, &labels.job, Some(origin.logical_date)), handle);
        record_latest(cx, downstream_key(labels.tenant_id, &labels.job, None), handle);
    }

    insert_recovered(cx.state, node, Arc::new(recovered));
}

/// Returns whether an attempt could have been placed on the node that reports it. Otherwise, a node could
/// get the secrets of any tenant by claiming to be running one of its tasks.
fn may_have_run(cx: &Change<'_>, node: NodeHandle, recovered: &RecoveredAttempt) -> bool {
    let state = &*cx.state;
    let labels = &recovered.labels;
    let Some(node) = state.tables.nodes().get(node) else { return false };
    let of_run = state.run_with_id(labels.run).map(|run| state.job(state.run(run).job).tenant);
    let tenant = of_run.or_else(|| state.tenant_with_id(labels.tenant_id));
    // An attempt of an unknown tenant matches no job, and is only listed as dropped.
    tenant.is_none_or(|tenant| state.may_run_on(tenant, node))
}

/// Records `attempt` under `key` unless a later attempt is already recorded, and returns the previous
/// value.
fn record_latest(cx: &mut Change<'_>, key: u128, attempt: AttemptHandle) -> Option<AttemptHandle> {
    let before = cx.state.tables.latest_recovered().get(&key).copied();
    tables::latest_recovered::insert(cx.state, key, before.map_or(attempt, |before| before.max(attempt)))
}

/// Returns the latest recovered attempt under a key, if it has not been added to the restored state yet.
fn pending_recovered(cx: &Change<'_>, key: u128) -> Option<AttemptHandle> {
    let tables = &cx.state.tables;
    tables.latest_recovered().get(&key).copied().filter(|attempt| tables.recovered().get(attempt).is_some())
}

/// Applies an agent's report to the recovered attempt that it refers to. Returns false if there is no
/// such attempt. If the node has used up its share, the attempt is dropped as if it had not been reported.
pub(crate) fn update_recovered(cx: &mut Change<'_>, node: NodeHandle, report: &AttemptReport) -> bool {
    let Some((own, recovered)) = cx.state.tables.recovered().get(&report.attempt) else { return false };
    if *own == node && recovered.is_live() {
        let updated =
            RecoveredAttempt { update: Some(report.update.clone()), ..RecoveredAttempt::clone(recovered) };
        tables::recovered::remove(cx.state, &report.attempt);
        if check_room_for_recovery(cx.state, node).is_ok() {
            insert_recovered(cx.state, node, Arc::new(updated));
        }
    }
    true
}

/// Returns true if this run of a downstream job had already started before the restore. The run must then
/// be recreated from its recovered attempt: a new run could get a different ID and would repeat the work.
pub(crate) fn downstream_run_recovered(cx: &Change<'_>, job: JobHandle, logical_date: Timestamp) -> bool {
    if !cx.state.is_frozen() {
        return false;
    }

    let job = cx.state.job(job);
    let key = |logical_date| downstream_key(cx.state.tenant(job.tenant).id, &job.name, logical_date);
    let has_later = pending_recovered(cx, key(None)).is_some();

    // If the job was added or changed after the backup, it may not have existed yet when the upstream run
    // finished.
    let is_new = cx.state.restore().is_some_and(|restore| job.updated > restore.as_of);
    if cx.state.spec(job.spec).after.as_ref().is_some_and(|after| after.join == JoinPolicy::Latest) {
        has_later
    } else {
        (is_new && has_later) || cx.state.tables.latest_recovered().get(&key(Some(logical_date))).is_some()
    }
}
