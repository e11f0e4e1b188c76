//! Invariants for services: unique indexes, the disruption budget, and no lost wakeups.
//!
//! The property tests and the simulation check them after commands. Each replica of a service has a stable
//! index, and the run that fills an index is an instance. The run that replaces an instance is its successor.
//! The disruption budget, `max_parallel`, limits how many indexes Berth itself may take down at once.

mod kv;

use std::collections::BTreeSet;

use berth_types::id::{AttemptHandle, JobHandle, RunHandle};
use berth_types::model::{AttemptState, NodeState, RunState, Timer};
use berth_types::reason::EndReason;

use self::kv::{
    key_spaces_match_their_records, locks_have_sessions, sessions_outlive_only_abandoned_attempts,
};
use super::survey::Survey;
use super::{
    is_singleton, leader_lock_holder, predecessor, replacement, runs_of_index, service_pin, slot_of,
    successor, task_of_instance,
};
use crate::State;
use crate::store::{Check, ensure};

/// Checks that this subsystem's tables have no missing or orphaned records.
fn records_match(state: &State) -> Check {
    let tables = &state.tables;
    let jobs = tables.jobs().iter().filter(|(_, job)| !job.deleted && state.spec(job.spec).service.is_some());
    let matches = jobs.map(|(job, _)| job).eq(tables.services().iter().map(|(job, _)| *job));
    ensure("exactly the services have a service record", matches, || format!("{:?}", tables.services()))?;

    for (&job, service) in tables.services().iter() {
        let matches = service.leadership.holder == leader_lock_holder(state, job);
        ensure("a service's leader is the holder of its lock", matches, || format!("{service:?}"))?;
    }

    let runs = state.index.active_runs().iter().filter(|(job, _)| state.service(*job).is_some());
    let runs: BTreeSet<_> = runs.map(|(_, run)| (slot_of(state.run(*run)), *run)).collect();
    let instances = tables.service_instances().iter().map(|((slot, run), _)| (Some(*slot), *run));
    let matches = runs.iter().copied().eq(instances);
    ensure("exactly the unfinished runs of services are instances", matches, || format!("{runs:?}"))?;

    for (&task, crashes) in tables.task_crashes().iter() {
        let exists = tables.tasks().get(task).is_some() || tables.done_tasks().get(task).is_some();
        ensure("crashes belong to a task", exists, || format!("{task:?} {crashes:?}"))?;
    }

    let attempts = state
        .index
        .live_attempts()
        .filter(|attempt| state.task_spec(state.step_of_attempt(*attempt)).service.is_some());
    let attempts: BTreeSet<_> = attempts.collect();
    let matches = attempts.iter().eq(tables.health().iter().map(|(attempt, _)| attempt));
    ensure("exactly the live attempts of service tasks have a health record", matches, || {
        format!("{attempts:?}")
    })
}

/// Checks that an instance runs the digest of its release, unless a restart is about to replace it.
fn instances_share_their_images(state: &State) -> Check {
    for (&(job, _), pins) in state.tables.release_images().iter() {
        ensure("the images of a release belong to a service", state.service(job).is_some(), || {
            format!("{pins:?}")
        })?;
    }

    let staying = state.tables.service_instances().iter().filter(|(_, instance)| instance.restart.is_none());
    for (&(_, run), _) in staying {
        let Some(pins) = state.tables.run_images().get(&run) else { continue };
        for (name, own) in pins.iter() {
            let matches = service_pin(state, run, name).is_some_and(|shared| shared.digest == own.digest);
            ensure("an instance runs the digest of its release", matches, || format!("{run:?} {own:?}"))?;
        }
    }
    Ok(())
}

/// Checks that an index has at most one instance and one successor, which run together only if both allow it.
fn indexes_are_unique(state: &State) -> Check {
    for (&((job, index), _), _) in state.tables.service_instances().iter() {
        // After a restore, ignore the runs that are being cancelled. The backup may list their attempts as
        // live although they ended before their successors started.
        let counts = |run: &RunHandle| state.restore().is_none() || !is_draining(state, *run);
        let runs: Vec<_> =
            runs_of_index(state, job, index).filter(counts).map(|run| state.run(run)).collect();

        let started = || runs.iter().filter(|run| !matches!(run.state, RunState::Waiting(_)));

        // Two runs must not overlap if either is a singleton, or if both write to a volume.
        let is_exclusive = started().any(|run| is_singleton(state.spec(run.spec)))
            || started().all(|run| state.spec(run.spec).tasks[0].writes_volume());
        let is_unique = runs.len() <= 2 && (started().count() <= 1 || !is_exclusive);
        ensure("the indexes of a service are unique", is_unique, || format!("{runs:?}"))?;
    }
    Ok(())
}

/// Checks for lost wakeups: if no work item or timer is going to reconcile a service, then reconciling it now
/// must find nothing to do.
fn idle_services_are_reconciled(state: &State) -> Check {
    if !state.tables.work_items().is_empty() || state.is_frozen() {
        return Ok(());
    }

    for (&job, service) in state.tables.services().iter() {
        if let Some(due) = service.due {
            let is_armed = state.tables.timers().get(&(due, Timer::Service(job))).is_some();
            ensure("a service's timer is armed", is_armed, || format!("{service:?}"))?;
            continue;
        }

        let is_pending = state
            .tables
            .timers()
            .iter()
            .any(|((_, timer), ())| matches!(timer, Timer::PerNodeServices(_) | Timer::Cancel(_)));
        if is_pending {
            continue;
        }

        let Some(survey) = Survey::of(state, job, state.time()) else { continue };
        let actions = replacement::plan(&survey).actions;
        ensure("an idle service needs no action", actions.is_empty(), || {
            format!("{actions:?} {:?}", survey.instances)
        })?;
    }
    Ok(())
}

/// Checks that a command takes down a ready index only to replace its instance. If the instance writes to a
/// volume, at most `max_parallel` indexes may be down afterwards.
pub(crate) fn disruptions_stay_within_budget(before: &State, after: &State) -> Check {
    for (&job, service) in after.tables.services().iter().filter(|(job, _)| before.service(**job).is_some()) {
        let limit = max_parallel(before, job).max(max_parallel(after, job));
        let wanted: BTreeSet<u32> = service.indexes().collect();
        let is_stopping = |state: &State| !state.job(job).enabled || state.job(job).stopping.is_some();
        if is_stopping(before) || is_stopping(after) {
            continue;
        }

        for (index, run, _) in after.instances_of(job).filter(|(index, ..)| wanted.contains(index)) {
            // Cancelling a ready run is no interruption if it was itself a successor that is being withdrawn,
            // or if a ready successor takes over.
            let is_interrupted = is_cancelled_while_ready(before, after, run)
                && predecessor(before, run).is_none()
                && successor(after, run).and_then(|successor| ready_attempt(after, successor)).is_none();
            if !is_interrupted {
                continue;
            }

            let is_down = |index: &&u32| {
                runs_of_index(after, job, **index).all(|run| ready_attempt(after, run).is_none())
            };
            let is_replaced = after.instances_of(job).any(|(other, new, record)| {
                other == index && new > run && record.replaces_ready_on.is_some()
            });
            let has_data = after.spec(after.run(run).spec).tasks[0].writes_volume();
            let is_allowed = is_replaced && (!has_data || wanted.iter().filter(is_down).count() <= limit);
            ensure("a ready index is interrupted only within the budget", is_allowed, || {
                format!("{:?}", after.run(run))
            })?;
        }
    }
    Ok(())
}

fn ready_attempt(state: &State, run: RunHandle) -> Option<AttemptHandle> {
    let run = state.tables.runs().get(run)?;
    if run.compacting {
        return None;
    }

    let attempt = task_of_instance(state, run)?.latest;
    state.is_ready(attempt).then_some(attempt)
}

/// Returns true if an instance would still be ready if it had not just been cancelled.
fn is_cancelled_while_ready(before: &State, after: &State, run: RunHandle) -> bool {
    ready_attempt(before, run).is_some_and(|attempt| {
        !is_draining(before, run)
            && after.tables.health().get(&attempt).is_some_and(|health| health.status.ready)
            && matches!(after.attempt(attempt).state, AttemptState::Stopping(EndReason::Cancelled(_)))
            && after.node(after.attempt(attempt).node).state == NodeState::Ready
    })
}

fn is_draining(state: &State, run: RunHandle) -> bool {
    matches!(state.run(run).state, RunState::Cancelling { .. })
}

fn max_parallel(state: &State, job: JobHandle) -> usize {
    state.spec(state.job(job).spec).service.as_ref().map_or(0, |service| service.update.max_parallel as usize)
}

/// Checks the invariants of this subsystem in a single state.
pub(crate) fn check_services(state: &State) -> Check {
    records_match(state)?;
    indexes_are_unique(state)?;
    instances_share_their_images(state)?;
    idle_services_are_reconciled(state)?;
    key_spaces_match_their_records(state)?;
    locks_have_sessions(state)?;
    sessions_outlive_only_abandoned_attempts(state)
}
