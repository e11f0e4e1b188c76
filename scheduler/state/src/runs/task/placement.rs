//! The `Place` and `Reserve` commands: validates the planner's decisions, then creates attempts, reserves
//! capacity or preempts attempts.
//!
//! The planner runs on the leader, and chooses nodes from a snapshot that may be outdated by the time its
//! command is applied. Each placement is therefore checked again against the task, the node, semaphores and
//! quotas. A rejected task stays queued for the next pass. An accepted one gets an attempt, and its launch
//! spec (the rendered command, environment and files) is built as a trial, so that an error fails the attempt
//! at once.
//!
//! A step is an array of tasks, and a gang is a step whose tasks are placed all or none. A reservation holds
//! capacity on certain nodes for a step that does not fit yet, and may name attempts to preempt for it.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Placement, Reserve};
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::{CONTROL_ARRAY_MAX, Control, GANG_MAX};
use berth_types::model::{
    Attempt, AttemptState, FileLocation, Node, Preemption, RequestClass, ReservationKind, Step, StepState,
    TaskState,
};
use berth_types::reason::{EndReason, FailureSource};

use super::{AttemptResult, attempt_ended, enter_attempt, may_stop, stop_attempt};
use crate::cluster::Quota;
use crate::cluster::Shortage;
use crate::runs::run::flow::halt_ready_task;
use crate::runs::run::stop::stop_reason;
use crate::runs::semaphores::shortages;
use crate::runs::volumes::claim_volumes;
use crate::runs::{assignment, metering, remote_job, tables};
use crate::store::{Change, QuotaTree};
use crate::{cluster, hooks};

/// The work that one log entry spends on the launch specs of one top-level tenant, in the units of
/// [`assignment::Trial::work`]. Its other placements are left to later passes.
const LAUNCH_WORK_PER_TENANT: usize = 8 << 20;

/// Applies placements in order. A rejected placement affects only the other members of its gang.
pub(crate) fn place_all(cx: &mut Change<'_>, placements: &[Placement]) -> Reply {
    let mut rejected = Vec::new();
    let mut grants: BTreeMap<TenantHandle, u64> = BTreeMap::new();
    let mut launch_work: BTreeMap<TenantHandle, usize> = BTreeMap::new();

    let mut rest = placements;
    let mut at = 0;
    while let Some(first) = rest.first() {
        // Split off the placements that succeed or fail together: those of one gang, or a single one.
        let step = cx.state.step_of(first.task).map(|step| cx.state.step(step));
        let size = step.map_or(1, |step| cx.state.placed_together(step));
        let tasks = step.map(|step| step.task(0)..step.task(step.size));
        let is_of_step = |other: &&Placement| tasks.as_ref().is_some_and(|tasks| tasks.contains(&other.task));

        // Count the leading placements of this step, up to `size`. Take at least one, so that the loop
        // advances.
        let count = (1..=size).zip(rest.iter().take_while(is_of_step)).last().map_or(1, |(count, _)| count);
        let (together, later) = rest.split_at(count as usize);

        let tenant = step.map(|step| cx.state.job(cx.state.run(step.run).job).tenant);
        let spent = tenant.map(|tenant| launch_work.entry(cx.state.index.quotas.top(tenant)).or_default());
        let placed = match tenant.zip(spent) {
            Some((tenant, spent)) if *spent < LAUNCH_WORK_PER_TENANT => {
                let placed = place_together(cx, together, size);
                if let Ok(work) = &placed {
                    *grants.entry(tenant).or_default() += u64::from(count);
                    *spent += *work;
                }
                placed
            }
            Some(_) | None => Err(Rejection::NotReady),
        };
        if let Err(rejection) = placed {
            rejected.extend((at..at + count).map(|at| (at, rejection.clone())));
        }

        rest = later;
        at += count;
    }

    // Update each tenant once, because the record is large and there may be thousands of placements.
    for (tenant, tasks) in grants {
        cluster::count_grants(cx, tenant, tasks);
    }
    Reply::Placed { rejected }
}

/// Applies a group of placements for one step atomically. `size` is the number of tasks that must be
/// placed together. Returns the work that their launch specs took.
fn place_together(cx: &mut Change<'_>, placements: &[Placement], size: u32) -> Result<usize, Rejection> {
    // An attempt that fails at once can finish a whole run, which is expensive, so placements respect the log
    // entry's work budget. The next pass places the remaining tasks.
    if !cx.has_budget() {
        return Err(Rejection::NotReady);
    }

    if let [only] = placements
        && size <= 1
    {
        let placed = place(cx, only)?;
        return Ok(check_launch(cx, placed));
    }

    if placements.is_empty() || placements.len() != size as usize {
        return Err(Rejection::DoesNotFit("other tasks in its gang are not placed".to_owned()));
    }

    // A task that fails at once stops the others, so they must all be placed first.
    let all: Vec<Placed> =
        cx.atomically(|cx| placements.iter().map(|placement| place(cx, placement)).collect())?;
    Ok(all.into_iter().map(|placed| check_launch(cx, placed)).sum())
}

/// A new attempt that has yet to pass [`check_launch`].
struct Placed {
    attempt: AttemptHandle,
    volume_failure: Option<EndReason>,
}

/// Creates an attempt for one placement.
fn place(cx: &mut Change<'_>, placement: &Placement) -> Result<Placed, Rejection> {
    let handle = placement.task;
    let step_handle = cx.state.step_of(handle).ok_or(Rejection::NotReady)?;
    if halt_ready_task(cx, step_handle, handle) {
        return Err(Rejection::NotReady);
    }

    let step = cx.state.step(step_handle);
    let run = cx.state.run(step.run);
    check_ready(cx, handle, step)?;
    // A manual retry can take several log entries to requeue all tasks of a gang.
    if step.to_retry() > 0 && cx.state.task_spec(step).placement.gang {
        return Err(Rejection::NotReady);
    }
    cx.state.task_spec(step).executor().ok_or(Rejection::NotReady)?;

    let spec = cx.state.spec_record(run.spec);
    let position = usize::from(step.position);
    let class = cx.state.class(spec.classes[position]);
    check_node(cx, placement, class, step)?;
    check_not_excluded(cx, step, placement.node)?;
    if cx.state.step_nodes(step).is_some() && cx.state.task_for_node(step, placement.node) != Some(handle) {
        return Err(Rejection::DoesNotFit("the index belongs to another node".to_owned()));
    }

    let tenant = cx.state.job(run.job).tenant;
    if let Some(shortage) =
        shortages(cx.state, tenant, &spec.spec.tasks[position].placement.semaphores, 1).next()
    {
        return Err(Rejection::DoesNotFit(format!("semaphore `{}` has too few free permits", shortage.name)));
    }
    if let Some(excess) = Quota::of(cx.state, tenant).excess(class.claim(), 1) {
        let tenant = excess.tenant.to_owned();
        let resource = excess.resource.to_owned();
        return Err(Rejection::OverLimit { tenant, resource });
    }

    let attempt = allocate_attempt_handle(cx);
    let volumes = claim_volumes(cx, step_handle, attempt, placement.node);
    create_attempt(cx, attempt, step_handle, handle, placement.node);
    use_reservation(cx, step_handle, placement.node);

    let volume_failure = volumes.err().map(|cause| EndReason::StartFailed(cause.to_string().into()));
    Ok(Placed { attempt, volume_failure })
}

pub(crate) fn allocate_attempt_handle(cx: &mut Change<'_>) -> AttemptHandle {
    let handle = AttemptHandle(cx.state.tables.header.next.attempt);
    cx.state.tables.header.next.attempt += 1;
    handle
}

/// Creates an attempt for a ready task on a node.
pub(crate) fn create_attempt(
    cx: &mut Change<'_>,
    attempt: AttemptHandle,
    step: StepHandle,
    task: TaskHandle,
    node: NodeHandle,
) {
    let record = cx.state.step(step);
    let run_handle = record.run;
    let run = cx.state.run(record.run);
    let class = cx.state.step_class(record);
    let tenant = cx.state.job(run.job).tenant;
    let is_service = cx.state.task_spec(record).service.is_some();

    if run.files.is_none() && cx.state.class(class).uses_run_dir {
        let files = files_on(node, cx.state.node(node));
        tables::runs::update(cx.state, run_handle, |run| run.files = Some(files));
    }

    hooks::use_kept_capacity(cx, step, node);
    let (number, previous) = enter_attempt(cx, step, task, attempt);
    let record = Attempt {
        task,
        number,
        node,
        class,
        stop_after_s: cx.state.tables.header.stop_after_s,
        previous: previous.into(),
        placed: cx.now,
        started: None,
        state: AttemptState::Starting,
    };

    cx.state.index.reserve(&cx.state.tables, attempt, &record, tenant);
    tables::attempts::insert(cx.state, attempt, record);
    if is_service {
        hooks::open_service_attempt(cx, attempt);
    }
    cx.emit(StateEvent::AttemptPlaced { attempt, node });
}

/// Fails an attempt that lacks a volume, or whose launch spec is too large or lacks a value. Returns the work that
/// this took.
fn check_launch(cx: &mut Change<'_>, Placed { attempt, volume_failure }: Placed) -> usize {
    if let Some(reason) = volume_failure {
        attempt_ended(cx, attempt, AttemptResult { at: cx.now, ..AttemptResult::from_reason(reason) });
        return 0;
    }

    let assignment::Trial { error, work } = assignment::try_launch(cx.state, attempt);
    if let Some(cause) = error {
        let mut result = AttemptResult { at: cx.now, ..AttemptResult::from_reason(cause.end_reason()) };
        if !cx.state.is_at_level_1() {
            result.source = FailureSource::Values;
        }
        attempt_ended(cx, attempt, result);
    }
    work
}

/// Checks that a task may start now. Records are created in index order, so of the tasks that have none yet,
/// only the one at `step.opened` may start.
pub(in crate::runs) fn check_ready(
    cx: &Change<'_>,
    handle: TaskHandle,
    step: &Step,
) -> Result<(), Rejection> {
    let waits = match cx.state.tables.tasks().get(handle) {
        Some(task) => task.state == TaskState::Ready,
        None => step.blocked == 0 && step.opened < step.size && step.task(step.opened) == handle,
    };

    // Tasks that were never placed have no record, so only the step and run show whether they have ended.
    let may_start = if cx.state.cancels_remote_jobs(step) {
        remote_job::may_cancel_jobs(cx, step) && cx.state.tables.tasks().get(handle).is_some()
    } else {
        cx.state.may_run(step) && stop_reason(cx, step).is_none()
    };
    let open = step.state == StepState::Open && may_start;
    if open && waits && cx.state.placeable(step) > 0 { Ok(()) } else { Err(Rejection::NotReady) }
}

fn check_node(
    cx: &Change<'_>,
    placement: &Placement,
    class: &RequestClass,
    step: &Step,
) -> Result<(), Rejection> {
    let unknown = || Rejection::UnknownNode(placement.node.to_string());
    let node = cx.state.tables.nodes().get(placement.node).ok_or_else(unknown)?;
    if node.epoch != placement.epoch {
        return Err(Rejection::StaleEpoch);
    }

    if let Some(reason) = node.unschedulable_reason()
        && !cx.state.may_restart_on(step, placement.node)
        && !cx.state.may_finish_on(step, placement.node)
    {
        return Err(Rejection::NodeUnschedulable(reason.to_owned()));
    }
    if !cx.state.may_run_on(cx.state.tenant_of_step(step), node) {
        return Err(Rejection::DoesNotFit("the node is bound to other tenants".to_owned()));
    }

    if !node.facts.executors.get(&class.executor).is_some_and(|executor| executor.ready) {
        return Err(Rejection::DoesNotFit(format!(
            "the node does not have the {} executor",
            class.executor.as_str()
        )));
    }
    if let Some(constraint) = class.unmet_by(node) {
        return Err(Rejection::DoesNotFit(format!("the node does not satisfy `{constraint}`")));
    }
    if let Some(affinity) =
        cx.state.affinities(step).iter().find(|affinity| !affinity.is_accessible_from(placement.node, node))
    {
        return Err(Rejection::DoesNotFit(format!("another node has the task's {}", affinity.describe())));
    }

    let used = cx.state.index.used_on(placement.node);
    match used.first_over(&class.resources, &node.capacity) {
        Some(resource) => {
            Err(Rejection::DoesNotFit(format!("insufficient {}", cx.state.resource_name(resource))))
        }
        None => Ok(()),
    }
}

/// Rejects a node that suits the step's request class, but not this step.
fn check_not_excluded(cx: &Change<'_>, step: &Step, node: NodeHandle) -> Result<(), Rejection> {
    if step.excluded_nodes().is_some_and(|nodes| nodes.contains(&node)) {
        return Err(Rejection::DoesNotFit("the task's binary or image is missing on the node".to_owned()));
    }
    if cx.state.violates_distinct(step, node) {
        return Err(Rejection::DoesNotFit("the node already runs another task of the array".to_owned()));
    }
    if cx.state.pinned_node(step.run).is_some_and(|pinned| pinned != node) {
        return Err(Rejection::DoesNotFit("the `per_node` instance belongs to another node".to_owned()));
    }

    Ok(())
}

fn files_on(handle: NodeHandle, node: &Node) -> FileLocation {
    match &node.facts.shared {
        Some(name) => FileLocation::Shared(name.clone()),
        None => FileLocation::Node(handle),
    }
}

/// Applies reservations and preemptions, skipping any that are outdated. The leader's next preemption
/// pass reconsiders the skipped ones.
pub(crate) fn reserve_all(cx: &mut Change<'_>, changes: Vec<Reserve>) -> Reply {
    let mut quotas = cx.state.quotas_after_stops();
    for Reserve { step, reservation, victims } in changes {
        let Some((mut reservation, key)) = reservation.zip(cx.state.queue_key(step)) else {
            tables::reservations::remove(cx.state, &step);
            continue;
        };

        let Some(after) = quotas_without(cx, &quotas, &victims, key.tenant) else { continue };
        quotas = after;

        let record = cx.state.step(step);
        let for_run = cx.state.run(record.run).id;
        reservation.nodes.truncate(cx.state.placeable(record) as usize);
        tables::reservations::insert(cx.state, step, reservation);

        for victim in victims {
            preempt(cx, victim, Preemption { for_tenant: key.tenant, for_run, at: cx.now });
        }
    }
    Reply::Done
}

/// Returns the quota tree as it would be after preempting `victims`, or `None` if a victim can no longer
/// be preempted because it is within its tenant's guarantee.
fn quotas_without(
    cx: &Change<'_>,
    quotas: &QuotaTree,
    victims: &[AttemptHandle],
    preemptor: TenantHandle,
) -> Option<QuotaTree> {
    let mut quotas = quotas.clone();
    let mut released = BTreeSet::new();
    for victim in victims {
        if !is_preemptible(cx, *victim) || released.contains(victim) {
            continue;
        }

        let step = cx.state.step_of_attempt(*victim);
        let tenant = cx.state.tenant_of_step(step);

        // The planner knows what is short. Here, it is enough that the victim borrows anything.
        let claim = cx.state.claim_of(step);
        let counted = Shortage::of_memory_max(cx.state);
        let mut held = claim.resources.iter().map(|(resource, _)| resource).chain(counted.iter());
        let borrows = held.any(|resource| {
            counted.claimed(claim, resource) > 0 && counted.borrowed(&quotas, tenant, preemptor, resource) > 0
        });
        if !borrows {
            return None;
        }

        for attempt in cx.state.stopped_together(*victim) {
            released.insert(attempt);
            quotas.release(tenant, cx.state.claim_of(step));
        }
    }
    Some(quotas)
}

fn is_preemptible(cx: &Change<'_>, attempt: AttemptHandle) -> bool {
    cx.state.tables.attempts().get(attempt).is_some() && may_stop(cx, attempt)
}

fn preempt(cx: &mut Change<'_>, victim: AttemptHandle, preemption: Preemption) {
    if !is_preemptible(cx, victim) {
        return;
    }

    // The planner bounds the number of attempts, and relies on all of them stopping in this entry.
    let tenant = cx.state.tenant_of_step(cx.state.step_of_attempt(victim));
    for attempt in cx.state.stopped_together(victim) {
        metering::count_preemption(cx.state, tenant);
        tables::preemptions::insert(cx.state, attempt, preemption.clone());
        if may_stop(cx, attempt) {
            stop_attempt(cx, attempt, EndReason::Preempted);
        }
    }
}

/// Shrinks a step's reservation by one task, after a task of the step is placed.
fn use_reservation(cx: &mut Change<'_>, step: StepHandle, node: NodeHandle) {
    let Some(reservation) = cx.state.tables.reservations().get(&step) else { return };
    if reservation.kind == ReservationKind::Waits || reservation.nodes.len() <= 1 {
        tables::reservations::remove(cx.state, &step);
    } else {
        let used = reservation.nodes.iter().position(|reserved| *reserved == node).unwrap_or(0);
        tables::reservations::update(cx.state, &step, |reservation| reservation.nodes.remove(used));
    }
}

/// Returns `size`, or an error if it exceeds the limit for a gang or for control tasks.
pub(in crate::runs) fn check_step_size(cx: &Change<'_>, step: &Step, size: u32) -> Result<u32, EndReason> {
    let spec = cx.state.task_spec(step);
    if size > GANG_MAX && spec.placement.gang {
        let message = format!("the task has {size} indexes, but a gang is limited to {GANG_MAX}");
        return Err(EndReason::StartFailed(message.into()));
    }

    if let Some(control) = spec.control()
        && size > CONTROL_ARRAY_MAX
        && !matches!(control, Control::Group(_))
    {
        let kind = control.as_str();
        let message = format!("the task has {size} indexes, but `{kind}` is limited to {CONTROL_ARRAY_MAX}");
        return Err(EndReason::StartFailed(message.into()));
    }

    Ok(size)
}
