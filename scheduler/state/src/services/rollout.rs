//! The state machine of a service's rolling update.
//!
//! ```text
//!   Rolling ──> Canary ── promote ──> Rolling ──> Done
//!      └───────────┴── failure ──┬──> Reverting ──> Reverted
//!                                └──> Paused
//! ```
//!
//! Applying a spec calls `begin_rollout`, which starts at `Rolling` whatever the state of the previous
//! update. Each reconciliation then calls `advance_rollout` with a survey of the instances, to see whether
//! the update has succeeded or failed. Other modules replace the instances.
//!
//! The current version is the job's latest, and the stable version is the last one that was rolled out
//! completely. Until an update is promoted, only the canaries get the current version. An update that needs
//! no canaries is promoted from the start. With `auto_revert`, a failure submits the stable spec again as a
//! new version.
//!
//! A new task becomes stable only after an instance has run it. An autoscaled service at zero therefore starts
//! one. Any other service without instances stays in `Rolling` until it gets some.

use std::sync::Arc;

use berth_types::command::Submit;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::JobHandle;
use berth_types::job_spec::{JobSpec, Replicas, ServiceSpec, UpdatePolicy};
use berth_types::model::{
    Leadership, NotificationEvent, Rollout, RolloutFailure, RolloutState, RunState, Service,
};

use super::attempts::last_exit;
use super::control::set_replicas;
use super::discovery::reserve_addresses;
use super::images::trim_images;
use super::kv::commands::inherit_service_data;
use super::reconcile::{recover_index_order, update_leader, update_service};
use super::survey::Survey;
use super::{
    CRASHES_MAX, InstanceStatus, Phase, current_release, has_same_task, is_autoscaled, tables,
    with_current_scale,
};
use crate::store::Change;
use crate::{notifications, runs};

fn update_policy(cx: &Change<'_>, job: JobHandle) -> UpdatePolicy {
    let spec = cx.state.spec(cx.state.job(job).spec);
    spec.service.as_ref().map(|service| service.update).unwrap_or_default()
}

/// Begins to roll out a job that was just created, changed or started again, if it is a service. `before` is its
/// previous spec.
pub(crate) fn begin_rollout(cx: &mut Change<'_>, job: JobHandle, before: Option<&JobSpec>) {
    let current = current_release(cx.state, job);
    let now = cx.now;
    let spec = Arc::clone(cx.state.spec(current.spec));
    let Some(policy) = &spec.service else { return };

    // This cannot fail: the spec has just passed `check_names`, or has had its addresses before.
    let _ = reserve_addresses(cx.state, job, policy.replicas.max());

    let rollout = Rollout {
        state: RolloutState::Rolling,
        version: current.version,
        started: now,
        promoted: true,
        failure: None,
    };

    let Some((service, before)) = cx.state.service(job).zip(before) else {
        create_service(cx, job, policy, rollout);
        return cx.emit(StateEvent::ServiceChanged(job));
    };

    // Canaries are needed only if the spec asks for them, the task is untested, and there are instances to protect.
    let promoted = policy.update.canary == 0
        || service.stable.is_none_or(|stable| has_same_task(cx.state.spec(stable.spec), &spec))
        || (service.rollout.promoted && has_same_task(before, &spec))
        || !cx.state.instances_of(job).any(|(_, run, _)| cx.state.run(run).state == RunState::Active);

    let earlier = before.service.as_ref().unwrap_or(policy);
    let keeps_count =
        earlier.replicas == policy.replicas && spec.tasks[0].replicas_error(service.replicas).is_none();
    if !keeps_count {
        set_replicas(cx, job, replicas_under(policy, service.replicas));
    }

    update_service(cx, job, |service| {
        service.rollout = Rollout { promoted, ..rollout };
        if earlier.recycle.cron != policy.recycle.cron {
            service.recycled = now;
        }
    });
    trim_images(cx, job, before);
    update_leader(cx, job);
}

/// Creates the record of a job that has just become a service.
fn create_service(cx: &mut Change<'_>, job: JobHandle, policy: &ServiceSpec, rollout: Rollout) {
    let service = Service {
        // Even a service that scales to zero starts once, to show that it works.
        replicas: replicas_under(policy, 1),
        scaled: cx.now,
        next_serial: 0,
        stable: None,
        previous: None,
        rollout,
        recycled: cx.now,
        crash_looping: false,
        due: None,
        leadership: Leadership::default(),
        index_order: recover_index_order(cx, job),
    };

    tables::services::insert(cx.state, job, service);
    inherit_service_data(cx, job);
}

/// Moves an update to its next state, and returns true, if its instances have succeeded or failed.
pub(super) fn advance_rollout(cx: &mut Change<'_>, job: JobHandle, survey: &Survey) -> bool {
    let Some(service) = cx.state.service(job) else { return false };
    if !cx.state.job(job).enabled {
        return false;
    }
    let Rollout { state, promoted, .. } = service.rollout;

    if state == RolloutState::Rolling && survey.lacks_test_instance {
        return start_test_instance(cx, job);
    }

    // An excused instance neither fails the update nor holds it up. That applies to one that waits for a node
    // that is out of service (`stranded`). It also applies to one whose index was broken before the update,
    // perhaps by its node, provided that another index can test the version.
    let can_verify_elsewhere =
        service.stable.is_some() && promoted && !survey.has_data && has_index_to_test(survey);
    let is_excused = |instance: &InstanceStatus| {
        instance.stranded || (can_verify_elsewhere && was_already_broken(instance))
    };

    if matches!(state, RolloutState::Rolling | RolloutState::Canary) {
        for instance in survey.instances.iter().filter(|instance| !is_excused(instance)) {
            if let Some(failure) = failure_of(cx, job, instance) {
                fail_rollout(cx, job, failure);
                return true;
            }
        }
    }

    let is_updated = |index: &u32| {
        let slot = || survey.instances_at(*index);
        slot().all(|instance| !instance.outdated) && slot().any(|instance| instance.healthy)
    };

    // The targets are the indexes that should get the current version: the canaries before the promotion, and
    // all indexes after it. They cannot all be excused, because at least one must show that the version
    // works.
    let targets = || survey.slots.iter().filter(|(_, slot)| slot.is_updated).map(|(index, _)| index);
    let are_targets_updated = || {
        targets().all(|index| is_updated(index) || survey.instances_at(*index).any(is_excused))
            && (targets().next().is_none() || targets().any(is_updated))
    };

    match state {
        RolloutState::Rolling if !promoted && are_targets_updated() => {
            update_service(cx, job, |service| service.rollout.state = RolloutState::Canary);
        }
        RolloutState::Rolling if are_targets_updated() => finish_rollout(cx, job, RolloutState::Done),
        RolloutState::Reverting if are_targets_updated() => finish_rollout(cx, job, RolloutState::Reverted),
        // The failure was temporary, such as a database that came up late.
        RolloutState::Paused if has_recovered(survey) && survey.slots.keys().all(is_updated) => {
            finish_rollout(cx, job, RolloutState::Done)
        }
        _ => return false,
    }
    true
}

/// Scales an idle service from zero to one instance, and returns true. A fixed count of zero is the user's choice.
fn start_test_instance(cx: &mut Change<'_>, job: JobHandle) -> bool {
    if !is_autoscaled(cx.state.spec(cx.state.job(job).spec)) {
        return false;
    }

    set_replicas(cx, job, 1);
    true
}

/// Returns true if some index is testing the current version, or could be the next to do so.
fn has_index_to_test(survey: &Survey) -> bool {
    let ready = survey.instances.iter().filter(|instance| instance.is_ready()).count();
    let can_test = |other: &InstanceStatus| {
        // A leader is replaced last, so it is not next. Nor is the only ready instance, unless its successor
        // can start beside it.
        let is_next = other.is_ready() && !other.leader && (other.may_overlap || ready > 1);
        let is_testing = !other.outdated && (other.is_ready() || other.replaces_ready_on.is_some());
        !other.stranded && (is_next || is_testing)
    };

    survey.instances.iter().any(can_test)
}

/// Returns true if an instance of the current version has stalled on an index that was not ready before either.
fn was_already_broken(instance: &InstanceStatus) -> bool {
    if !instance.stalled || instance.outdated {
        return false;
    }

    let has_started = instance.phase != Phase::Waiting || instance.crashes > 0;
    has_started && instance.replaces_ready_on.is_none()
}

/// Describes how an instance shows that the current version has failed, if it does.
fn failure_of(cx: &Change<'_>, job: JobHandle, instance: &InstanceStatus) -> Option<RolloutFailure> {
    if instance.outdated || instance.is_draining() || instance.is_ready() {
        return None;
    }

    let health = || cx.state.tables.health().get(&instance.attempt?);
    let problem = if instance.crashes >= CRASHES_MAX {
        let exit = last_exit(cx.state, instance.run)?;
        let exit = if exit.is_success() { "exit code 0".to_owned() } else { exit.to_string() };
        format!("exited {} times in a row, most recently with {exit}", instance.crashes)
    } else if !instance.overdue {
        return None;
    } else if let Some(health) = health() {
        let problem =
            if health.was_ready { "did not stay ready" } else { "was not ready within `start_timeout`" };
        let message = &health.status.message;
        if message.is_empty() { problem.to_owned() } else { format!("{problem}: {message}") }
    } else {
        "could not be placed; add capacity or quota, or set `update.overlap: false`".to_owned()
    };

    let reason = format!("{}-{} {problem}", cx.state.job(job).name, instance.index);
    Some(RolloutFailure { run: cx.state.run(instance.run).id, reason })
}

/// Reverts a failed update, or pauses it if `auto_revert` is off, there is no different stable version, or
/// that version is rejected. Sends a notification in either case.
fn fail_rollout(cx: &mut Change<'_>, job: JobHandle, mut failure: RolloutFailure) {
    let Some(Service { stable, rollout, .. }) = cx.state.service(job).cloned() else { return };
    let version = rollout.version;
    let current = cx.state.job(job).spec;
    let target = stable.filter(|stable| {
        update_policy(cx, job).auto_revert
            && !has_same_task(cx.state.spec(stable.spec), cx.state.spec(current))
    });

    let mut reverted = false;
    if let Some(stable) = target {
        let spec = Arc::clone(cx.state.spec(stable.spec));
        let actor = std::mem::replace(&mut cx.actor, "auto_revert".to_owned());
        match submit_again(cx, job, &spec, format!("revert to version {}", stable.version)) {
            Ok(_) => reverted = true,
            Err(rejection) => failure.reason = format!("{}; cannot revert: {rejection}", failure.reason),
        }
        cx.actor = actor;
    }

    let reason = failure.reason.clone();
    let event = NotificationEvent::UpdateFailed { run: failure.run, version, reason, reverted };
    notifications::notify(cx, job, &event);

    let state = if reverted { RolloutState::Reverting } else { RolloutState::Paused };
    let promoted = reverted || rollout.promoted;
    update_service(cx, job, |service| {
        service.rollout = Rollout { state, promoted, failure: Some(failure), ..rollout }
    });
}

/// Registers an earlier release as a new version at the current scale, with all the checks of a submission.
pub(super) fn submit_again(
    cx: &mut Change<'_>,
    job: JobHandle,
    spec: &JobSpec,
    note: String,
) -> Result<Reply, Rejection> {
    let job = cx.state.job(job);
    let tenant = cx.state.tenant(job.tenant).name.clone();
    let name = job.name.clone();
    let spec = Arc::new(JobSpec {
        tenant: tenant.clone(),
        name: name.clone(),
        ..with_current_scale(spec, cx.state.spec(job.spec))
    });

    let conflict = match spec.service.as_ref().map(|service| &service.replicas) {
        Some(Replicas::Fixed(count)) => spec.tasks[0].replicas_error(*count),
        Some(Replicas::Auto(_)) => spec.validate().err().map(|violation| violation.to_string()),
        Some(Replicas::PerNode) | None => None,
    };
    if let Some(conflict) = conflict {
        return Err(Rejection::Invalid(format!("that version cannot run at the current scale: {conflict}")));
    }

    runs::submit(cx, Submit { tenant, job: name, spec: Some(spec), note, ..Submit::default() })
}

/// Makes the current version the stable one.
fn finish_rollout(cx: &mut Change<'_>, job: JobHandle, state: RolloutState) {
    let current = current_release(cx.state, job);
    let before = cx.state.service(job).and_then(|service| service.stable);
    let replaced =
        before.filter(|before| !has_same_task(cx.state.spec(before.spec), cx.state.spec(current.spec)));

    runs::retain_spec(cx.state, current.spec);
    update_service(cx, job, |service| {
        service.stable = Some(current);
        service.previous = replaced.map(|release| release.version).or(service.previous);
        service.rollout.state = state;
        service.rollout.promoted = true;
        if state == RolloutState::Done {
            service.rollout.failure = None;
        }
    });

    if let Some(before) = before {
        runs::release_spec(cx.state, before.spec);
    }
    update_leader(cx, job);
}

/// Returns true if there are instances, and all have been ready for long enough to reset their crash counts.
fn has_recovered(survey: &Survey) -> bool {
    !survey.slots.is_empty() && survey.instances.iter().all(|instance| instance.crashes == 0)
}

/// Returns the replica count for a new `replicas` setting, given the count so far.
fn replicas_under(policy: &ServiceSpec, count: u32) -> u32 {
    match &policy.replicas {
        Replicas::Fixed(count) => *count,
        Replicas::PerNode => 0,
        Replicas::Auto(scaling) => count.max(scaling.min).min(scaling.max),
    }
}
