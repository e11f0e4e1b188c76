//! The reconciliation loop of services, which creates and stops instances until a service matches its spec.
//!
//! An instance is the run that fills one replica index of a service. Every event that concerns a service
//! queues one [`WorkItem::Reconcile`]. That calls `reconcile_service`, whose cost is linear in the number of
//! instances:
//!
//! 1. Take a `Survey`, a snapshot of the desired and the actual instances.
//! 2. Record the progress of instances and of the current update. If that changes anything, the survey is out
//!    of date, so queue the service again and stop.
//! 3. Carry out the actions that `replacement::plan` derives from the survey.
//! 4. Arm a timer for the next deadline.
//!
//! "Budget" in this file is the work that one log entry may do. Loops that exhaust it continue in a later
//! entry.

use std::collections::BTreeMap;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::Rejection;
use berth_types::id::{JobHandle, NodeHandle, RunHandle, StepHandle};
use berth_types::job_spec::REPLICAS_MAX;
use berth_types::model::{
    FileLocation, NotificationEvent, ReplaceCause, RolloutFailure, RolloutState, RunCause, RunState, Service,
    ServiceInstance, Timer, WorkItem,
};
use berth_types::time::{Millis, Timestamp};

use super::attempts::last_exit;
use super::discovery::{release_addresses, reserve_addresses};
use super::images::remove_images;
use super::kept_capacity::keep_capacity;
use super::kv::commands::release_service_data;
use super::replacement::Action;
use super::rollout::advance_rollout;
use super::survey::{Slot, Survey};
use super::{
    CRASH_LOOP, is_per_node, leader_lock_holder, predecessor, replacement, runs_of_index, slot_of, successor,
    tables,
};
use crate::runs::{DETAILS_RETENTION_MIN, RunEnd, RunRequest, run_id};
use crate::store::Change;
use crate::{notifications, runs, store};

/// The number of finished instances per service that keep their details.
const FINISHED_RUNS_MAX: usize = 20;
/// The interval at which a service tries again to create instances while its tenant has no room for them.
const ROOM_RETRY: Millis = Millis::from_secs(5);
/// Changes to nodes within this many milliseconds share one pass over the `per_node` services.
const NODE_CHANGES_MS: u64 = 250;
/// Creating or cancelling a run costs about this many state transitions.
const TRANSITIONS_PER_ACTION: usize = 4;
/// Visiting a service reads its own record, its job and its spec.
const READS_PER_SERVICE: usize = 3;

/// Queues the services that an event concerns.
pub(crate) fn wake_services(cx: &mut Change<'_>, event: StateEvent) {
    match event {
        StateEvent::JobStopped(job)
        | StateEvent::ServiceChanged(job)
        | StateEvent::LeaderChanged { job, .. } => reconcile_later(cx, job),
        StateEvent::TaskReady(task) => wake_service_of(cx, cx.state.task(task).step),
        StateEvent::AttemptPlaced { attempt, node }
        | StateEvent::AttemptStopping { attempt, node }
        | StateEvent::AttemptEnded { attempt, node }
        | StateEvent::HealthChanged { attempt, node } => {
            wake_service_of(cx, cx.state.task(cx.state.attempt(attempt).task).step);
            if cx.state.tables.nodes().get(node).is_some_and(|node| node.is_draining()) {
                wake_node_dependent_services_later(cx);
            }
        }
        StateEvent::NodeRegistered { node, .. }
        | StateEvent::NodeLost(node)
        | StateEvent::NodeDrainChanged(node)
        | StateEvent::NodeHealthChanged(node) => {
            let state = &*cx.state;
            let live = state.index.attempts_on(node).map(|attempt| state.step_of_attempt(attempt).run);
            let jobs: Vec<JobHandle> = live.map(|run| state.run(run).job).collect();
            for job in jobs {
                reconcile_later(cx, job);
            }
            wake_node_dependent_services_later(cx);
        }
        // A drain may have been waiting for nothing but this run.
        StateEvent::RunEnded { run, .. } if !cx.state.draining_homes(run).is_empty() => {
            wake_node_dependent_services_later(cx)
        }
        StateEvent::StepEnded(step) if is_check_on_draining_node(cx, step) => {
            wake_node_dependent_services_later(cx)
        }
        StateEvent::VolumeRemoved(node)
            if cx.state.tables.nodes().get(node).is_some_and(|node| node.is_draining()) =>
        {
            wake_node_dependent_services_later(cx)
        }
        StateEvent::NodeRemoved(_) | StateEvent::TenantApplied(_) => wake_node_dependent_services_later(cx),
        // Whatever else happens to an instance either accompanies one of these events or ends its run.
        _ => {}
    }
}

fn is_check_on_draining_node(cx: &Change<'_>, step: StepHandle) -> bool {
    let Some(node) = cx.state.tables.steps().get(step).and_then(|step| step.checked_node) else {
        return false;
    };
    cx.state.tables.nodes().get(node).is_some_and(|node| node.is_draining())
}

fn wake_service_of(cx: &mut Change<'_>, step: StepHandle) {
    if let Some((job, _)) = slot_of(cx.state.run(cx.state.step(step).run)) {
        reconcile_later(cx, job);
    }
}

pub(crate) fn reconcile_later(cx: &mut Change<'_>, job: JobHandle) {
    if cx.state.service(job).is_some() {
        cx.enqueue_work(WorkItem::Reconcile(job));
    }
}

/// Schedules a pass over all services. The time is rounded up, so that a burst of node events arms the same
/// timer.
fn wake_node_dependent_services_later(cx: &mut Change<'_>) {
    cx.arm(Timestamp(cx.now.0.next_multiple_of(NODE_CHANGES_MS)), Timer::PerNodeServices(JobHandle(0)));
}

/// Queues the services that any node can concern: those that are `per_node`, or that have an instance to place.
///
/// The pass begins at the job `from`. If the budget runs out, a timer resumes it at the next job.
pub(crate) fn wake_node_dependent_services(cx: &mut Change<'_>, from: JobHandle) {
    let services = cx.state.tables.services().clone();
    for (&job, _) in services.range(from..) {
        if job != from && !cx.has_budget() {
            return cx.arm(cx.now, Timer::PerNodeServices(job));
        }

        let state = &*cx.state;
        let mut reads = READS_PER_SERVICE;
        let mut steps = state
            .instances_of(job)
            .inspect(|_| reads += 1)
            .map(|(_, run, _)| state.step(state.run(run).first_step));
        let follows_nodes = is_per_node(state.spec(state.job(job).spec)) || steps.any(|step| step.live == 0);
        drop(steps);

        cx.spend_on_reads(reads);
        if follows_nodes {
            reconcile_later(cx, job);
        }
    }
}

/// Takes a service one step toward its desired state. Each step that changes something queues another.
pub(crate) fn reconcile_service(cx: &mut Change<'_>, job: JobHandle) {
    let Some(survey) = Survey::of(cx.state, job, cx.now) else { return };

    let is_outdated = record_progress(cx, job, &survey) || advance_rollout(cx, job, &survey);
    if is_outdated {
        reconcile_later(cx, job);
    } else {
        report_crash_loop(cx, job, &survey);
        let lacks_room = replace_instances(cx, job, &survey).is_err();
        let retry = if lacks_room { Some(cx.now + ROOM_RETRY) } else { None };
        let compaction = compact_finished_instances(cx, job);
        set_service_timer(cx, job, [survey.expires, retry, compaction].into_iter().flatten().min());
    }

    // Charge afterwards, so that a large service cannot use up the budget without making progress.
    cx.spend_on_reads(survey.reads);
}

/// Marks instances that have become healthy as `proven`, and stops waiting for cancelled instances on lost
/// nodes.
///
/// Returns true if the caller needs a new survey, because something changed or the budget ran out.
fn record_progress(cx: &mut Change<'_>, job: JobHandle, survey: &Survey) -> bool {
    let mut changed = false;
    for instance in &survey.instances {
        if !cx.has_budget() {
            return true;
        }

        if let Some((attempt, node)) = instance.attempt.zip(instance.node)
            && instance.is_draining()
            && instance.may_abandon
        {
            runs::lose_attempt(cx, attempt);

            // If another host has taken over the node's name, the node is removed once its last attempt has
            // ended. Have the timer check for that.
            cx.arm(cx.now, Timer::Evacuate(node));
        } else if instance.healthy && !instance.proven {
            update_instance_record(cx, instance.run, |record| record.proven = true);
        } else {
            continue;
        }
        changed = true;
    }

    if changed {
        cx.emit(StateEvent::ServiceChanged(job));
    }
    changed
}

/// Applies the replacement rule. Fails if the tenant has no room for some of the new instances.
fn replace_instances(cx: &mut Change<'_>, job: JobHandle, survey: &Survey) -> Result<(), Rejection> {
    let mut result = Ok(());
    for action in replacement::plan(survey).actions {
        if !cx.has_budget() {
            reconcile_later(cx, job);
            break;
        }

        // The remaining actions are carried out even after a failure, and the first failure is returned.
        let outcome = carry_out(cx, job, survey, action);
        result = result.and(outcome);
    }
    result
}

fn carry_out(cx: &mut Change<'_>, job: JobHandle, survey: &Survey, action: Action) -> Result<(), Rejection> {
    let tenant = cx.state.job(job).tenant;
    match action {
        Action::Create { index } => {
            runs::check_room_for_run_of(cx.state, job)?;
            if let Some(new) = create_instance(cx, job, index, survey.slots[&index], None) {
                runs::admit(cx, new);

                // Reserve room for the first `per_node` instance on a node. Otherwise queued tasks could fill
                // a new node before the instance is placed.
                if let Some(node) = survey.slots[&index].node
                    && predecessor(cx.state, new).is_none()
                {
                    keep_capacity(cx, cx.state.run(new).first_step, node);
                }
            }
        }
        Action::Replace { index, old, cause, overlap, replaces_ready_on } => {
            // A replacement may exceed the tenant's share of state memory somewhat. The second run is
            // temporary, and a tenant at its limit must not block the drain of a node.
            store::check_overdraft(cx.state, tenant)?;
            runs::check_finished_runs(cx.state, tenant)?;

            if let Some(new) = create_instance(cx, job, index, survey.slots[&index], replaces_ready_on) {
                if !overlap {
                    runs::cancel_run(cx, old, cause.as_str());
                }
                admit_instance(cx, new);
            }
        }
        Action::Stop { run, cause } => runs::cancel_run(cx, run, cause.as_str()),
    }

    cx.spend_saturating(TRANSITIONS_PER_ACTION);
    reconcile_later(cx, job);
    Ok(())
}

/// Creates a waiting instance, which the caller must admit. Returns `None` if its run ID is taken.
fn create_instance(
    cx: &mut Change<'_>,
    job: JobHandle,
    index: u32,
    slot: Slot,
    replaces_ready_on: Option<NodeHandle>,
) -> Option<RunHandle> {
    let serial = cx.state.service(job)?.next_serial;
    tables::services::update(cx.state, &job, |service| service.next_serial = serial.wrapping_add(1));

    let cause = RunCause::Instance { index, serial };
    let request =
        RunRequest { ad_hoc: true, pinned: true, no_downstream: true, ..RunRequest::new(cause, cx.now) };
    let id = run_id(cx.state, job, cause, cx.now);
    let run = runs::create_run(cx, id, job, slot.release.spec, slot.release.version, request)?;

    let record = ServiceInstance { node: slot.node, replaces_ready_on, ..ServiceInstance::default() };
    insert_instance_record(cx, job, index, run, record);
    Some(run)
}

fn insert_instance_record(
    cx: &mut Change<'_>,
    job: JobHandle,
    index: u32,
    run: RunHandle,
    record: ServiceInstance,
) {
    tables::service_instances::insert(cx.state, ((job, index), run), record);
}

pub(super) fn update_instance_record(
    cx: &mut Change<'_>,
    run: RunHandle,
    change: impl FnOnce(&mut ServiceInstance),
) {
    if let Some(slot) = slot_of(cx.state.run(run)) {
        tables::service_instances::update(cx.state, &(slot, run), change);
        cx.spend_saturating(1);
    }
}

fn admit_instance(cx: &mut Change<'_>, run: RunHandle) {
    if let RunState::Waiting(_) = cx.state.run(run).state {
        runs::admit(cx, run);
    }
}

/// Deletes the record of an instance whose run has finished, and admits a successor that waits for it.
pub(crate) fn end_instance(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let Some((job, index)) = slot_of(run) else { return };
    tables::service_instances::remove(cx.state, &((job, index), handle));
    reconcile_later(cx, job);

    if let Some(successor) = successor(cx.state, handle) {
        admit_instance(cx, successor);
    }
}

/// Sends one notification when the first instance enters a crash loop, and one when all have recovered.
fn report_crash_loop(cx: &mut Change<'_>, job: JobHandle, survey: &Survey) {
    let Some(service) = cx.state.service(job) else { return };
    let looping = survey.instances.iter().find(|instance| instance.crashes >= CRASH_LOOP);
    let event = match looping {
        Some(instance) if !service.crash_looping => {
            // The notification about the failed update has covered these crashes.
            let is_reported = service.rollout.state == RolloutState::Paused && !instance.outdated;
            let run = cx.state.run(instance.run).id;
            let index = instance.index;
            let reason = if is_reported { None } else { last_exit(cx.state, instance.run) };
            reason.map(|reason| NotificationEvent::CrashLoop { run, index, reason: reason.clone() })
        }
        None if service.crash_looping && survey.instances.iter().all(|instance| instance.healthy) => {
            Some(NotificationEvent::CrashLoopEnded)
        }
        Some(_) | None => return,
    };

    update_service(cx, job, |service| service.crash_looping = looping.is_some());
    if let Some(event) = event {
        notifications::notify(cx, job, &event);
    }
}

/// Compacts the finished instances beyond [`FINISHED_RUNS_MAX`], oldest first. Returns when to continue.
fn compact_finished_instances(cx: &mut Change<'_>, job: JobHandle) -> Option<Timestamp> {
    let state = &*cx.state;
    let finished = state.index.runs_of(job).filter_map(|run| Some((RunEnd::of(state.run(run))?.at, run)));
    let mut finished: Vec<_> = finished.take(FINISHED_RUNS_MAX + REPLICAS_MAX as usize).collect();
    finished.sort_unstable();
    finished.truncate(finished.len().saturating_sub(FINISHED_RUNS_MAX));

    let mut next = None;
    for &(ended, run) in &finished {
        let due = ended + DETAILS_RETENTION_MIN;
        next = Some(due.max(cx.now));
        if due > cx.now || !cx.try_spend() {
            break;
        }
        runs::compact_run(cx, run);
    }

    cx.spend_on_reads(finished.len());
    next
}

fn set_service_timer(cx: &mut Change<'_>, job: JobHandle, due: Option<Timestamp>) {
    let before = tables::services::update(cx.state, &job, |service| std::mem::replace(&mut service.due, due));
    if let Some(at) = before.flatten() {
        cx.disarm(at, Timer::Service(job));
    }
    if let Some(at) = due {
        cx.arm(at, Timer::Service(job));
    }
}

/// Changes a service's record, and queues the service.
pub(super) fn update_service(cx: &mut Change<'_>, job: JobHandle, change: impl FnOnce(&mut Service)) {
    cx.state.index.refund_stable_spec(&cx.state.tables, job);
    tables::services::update(cx.state, &job, change);
    cx.state.index.charge_stable_spec(&cx.state.tables, job);
    cx.emit(StateEvent::ServiceChanged(job));
}

/// Records a service's leader. Call this after any change to its locks or to its spec.
pub(crate) fn update_leader(cx: &mut Change<'_>, job: JobHandle) {
    let state = &*cx.state;
    let now = cx.now;
    let Some(service) = state.service(job) else { return };
    let holder = leader_lock_holder(state, job);
    if holder == service.leadership.holder {
        return;
    }

    let index =
        holder.and_then(|attempt| state.run(state.step_of_attempt(attempt).run).cause.instance_index());
    tables::services::update(cx.state, &job, |Service { leadership, .. }| {
        leadership.holder = holder;
        leadership.since = now.max(leadership.since + Millis(1));
        leadership.elections = leadership.elections.saturating_add(holder.is_some().into());
    });

    // The leader's index goes first, so that scaling down keeps it.
    if index.is_some() {
        update_service(cx, job, |service| service.sort_indexes(|other| Some(*other) != index));
    }
    cx.emit(StateEvent::LeaderChanged { job, index });
}

/// Returns the order in which a new service should fill its indexes.
///
/// `remove_service` stores each index's rank on its volumes, with the last leader first. If the service is
/// created again, this reads and clears those ranks, so that it starts on the volumes with the current data.
/// The result is empty if no volume has a rank.
pub(super) fn recover_index_order(cx: &mut Change<'_>, job: JobHandle) -> Vec<u32> {
    let ranks: BTreeMap<u32, u32> = (0..REPLICAS_MAX)
        .filter_map(|index| Some((index, runs::swap_volume_rank(cx, job, index, None)?)))
        .collect();
    let count = ranks.last_key_value().map_or(0, |(last, _)| last + 1);

    // If the tenant has run out of addresses, the instances still start on their volumes, but lack names of their own.
    let _ = reserve_addresses(cx.state, job, count);

    let mut order = Vec::from_iter(0..count);
    order.sort_by_key(|index| ranks.get(index).copied().unwrap_or(u32::MAX));
    order
}

/// Deletes the service record of a job, if it has one.
pub(crate) fn remove_service(cx: &mut Change<'_>, job: JobHandle) {
    if let Some(service) = cx.state.service(job) {
        for (rank, index) in (0..REPLICAS_MAX).zip(service.index_order.clone()) {
            runs::swap_volume_rank(cx, job, index, Some(rank));
        }
        release_service_data(cx, job);
    }

    set_service_timer(cx, job, None);
    release_addresses(cx.state, job);
    remove_images(cx, job);

    cx.state.index.refund_stable_spec(&cx.state.tables, job);
    if let Some(stable) = tables::services::remove(cx.state, &job).and_then(|service| service.stable) {
        runs::release_spec(cx.state, stable.spec);
    }
}

/// Deletes the volumes that instances write to on a dead node, so that they start elsewhere with empty ones.
pub(crate) fn discard_instance_volumes(cx: &mut Change<'_>, node: NodeHandle) {
    for (&((job, index), run), _) in cx.state.tables.service_instances().clone().iter() {
        let mounts = &cx.state.spec(cx.state.run(run).spec).tasks[0].volumes;
        let names: Vec<String> =
            mounts.iter().filter(|mount| !mount.read_only).map(|mount| mount.name_for(index)).collect();

        let tenant = cx.state.job(job).tenant;
        for name in names {
            if cx.state.volume(tenant, &name).is_some_and(|volume| volume.files == FileLocation::Node(node)) {
                runs::remove_volume(cx, &(tenant, name), node);
            }
        }
    }
}

/// Returns true if a run that a node reports after a restore may be recreated. Of a service, only the newest
/// live instance of each index is.
pub(crate) fn may_adopt_run(cx: &Change<'_>, job: JobHandle, cause: RunCause, is_live: bool) -> bool {
    let RunCause::Instance { index, serial } = cause else { return cx.state.service(job).is_none() };
    let is_older =
        |run| matches!(cx.state.run(run).cause, RunCause::Instance { serial: other, .. } if other < serial);
    is_live
        && index < REPLICAS_MAX
        && cx.state.service(job).is_some()
        && runs_of_index(cx.state, job, index).all(is_older)
}

/// Makes a run that was recovered after a restore the instance of its index, and cancels the older instances.
///
/// `node` has reported the run with the job version `version`. If the backup lacks that version, the rollout
/// is paused, so that the instance is not automatically replaced with the backup's older spec.
pub(crate) fn adopt_instance(cx: &mut Change<'_>, handle: RunHandle, node: NodeHandle, version: u64) {
    let run = cx.state.run(handle);
    let RunCause::Instance { index, serial } = run.cause else { return };
    let job = run.job;
    let id = run.id;
    let unknown_spec = run.version != version;

    let spec = cx.state.spec(cx.state.job(job).spec);
    let node = is_per_node(spec).then_some(node);

    // The service may have been scaled up after the backup. `count` is the number of replicas that includes this index.
    let indexes = cx.state.service(job).into_iter().flat_map(Service::all_indexes);
    let count =
        (1..=REPLICAS_MAX).zip(indexes).find(|(_, other)| *other == index).map_or(0, |(count, _)| count);
    let may_grow = node.is_none() && spec.tasks[0].replicas_error(count).is_none();
    let may_grow = may_grow && reserve_addresses(cx.state, job, index + 1).is_ok();

    let older: Vec<RunHandle> = runs_of_index(cx.state, job, index).collect();
    for run in older {
        runs::cancel_run(cx, run, ReplaceCause::Update.as_str());
    }

    let record = ServiceInstance { node, unknown_spec, ..ServiceInstance::default() };
    insert_instance_record(cx, job, index, handle, record);

    update_service(cx, job, |service| {
        service.next_serial = service.next_serial.max(serial.wrapping_add(1));
        if may_grow {
            service.replicas = service.replicas.max(count);
        }
        if unknown_spec {
            let reason = format!(
                "instances run version {version}, which the restored backup lacks; apply that spec again, or \
                     promote the service to replace them with the spec from the backup; until then, those that \
                     write to volumes do not restart"
            );
            service.rollout.state = RolloutState::Paused;
            service.rollout.failure = Some(RolloutFailure { run: id, reason });
        }
    });
}
