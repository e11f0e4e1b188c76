//! The `ControlService` and `DecideServices` commands. They only record what is wanted, and reconciliation does the rest.
//!
//! A service is a job whose runs are long-lived instances, each with a stable index. `ControlService` carries
//! a user's request to scale, restart, promote or roll back. `DecideServices` carries the leader's own
//! decisions: autoscaling and scheduled restarts. To promote an update is to let it continue past its canary
//! instances or after a pause.

use std::cmp::Reverse;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{ServiceAction, ServiceDecision};
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{JobSpec, Replicas};
use berth_types::model::{ReplaceCause, RolloutState, Run, RunState, Service};

use super::discovery::reserve_addresses;
use super::images::expire_images;
use super::reconcile::{update_instance_record, update_service};
use super::rollout::submit_again;
use super::survey::Survey;
use super::{InstanceStatus, has_same_task, runs_of_index, slot_of};
use crate::runs;
use crate::store::Change;

pub(crate) fn control_service(
    cx: &mut Change<'_>,
    tenant: &str,
    name: &str,
    action: ServiceAction,
) -> Result<Reply, Rejection> {
    let job = runs::resolve_job(cx, tenant, name)?;
    let verb = match action {
        ServiceAction::Scale { .. } => "scale",
        ServiceAction::Restart { .. } => "restart",
        ServiceAction::Promote { .. } => "promote",
        ServiceAction::Rollback { .. } => "roll back",
    };
    let reject = |cause: &str| Rejection::Invalid(format!("cannot {verb} `{name}`: {cause}"));

    let service = cx.state.service(job).ok_or_else(|| reject("it is a job, not a service"))?;
    if !cx.state.job(job).enabled {
        return Err(reject("it is stopped; run `berth service apply` with its file to start it again"));
    }

    match action {
        ServiceAction::Scale { replicas } => {
            scale_service(cx, job, replicas).map_err(|cause| reject(&cause))?
        }
        ServiceAction::Restart { index } => {
            if index.is_some_and(|index| runs_of_index(cx.state, job, index).next().is_none()) {
                return Err(reject("it has no instance with that index; `berth service show` lists them"));
            }

            // Restarting the whole service resolves its image tag again. A single instance keeps the pinned
            // digest, because it could otherwise run a different image than the others.
            if index.is_none() {
                expire_images(cx, job);
            }
            request_restart(cx, job, ReplaceCause::Restart, |run| {
                index.is_none() || run.cause.instance_index() == index
            });
        }
        ServiceAction::Promote { version } => {
            check_promotable(service, version).map_err(|cause| reject(&cause))?;
            promote(cx, job);
        }
        ServiceAction::Rollback { version } => {
            let (version, spec) =
                rollback_target(cx, job, service, version).map_err(|cause| reject(&cause))?;
            if let Some(cause) = spec.tasks[0].replicas_error(service.replicas) {
                return Err(reject(&cause));
            }

            let reply = submit_again(cx, job, &spec, format!("rollback to version {version}"))?;
            if let Reply::Submitted { changed: true, .. } = reply {
                promote(cx, job);
            }
            return Ok(reply);
        }
    }
    Ok(Reply::Done)
}

/// Applies the leader's decisions. They were made on an earlier state, so one is ignored if the number of
/// replicas has changed since, the restart has already been requested, or the spec no longer has that policy.
pub(crate) fn decide_services(cx: &mut Change<'_>, decisions: Vec<ServiceDecision>) -> Reply {
    for decision in decisions {
        if !cx.try_spend() {
            break;
        }

        let (ServiceDecision::Scale { job, .. } | ServiceDecision::Recycle { job, .. }) = decision;
        let Some(service) = cx.state.service(job) else { continue };
        let Some(policy) = &cx.state.spec(cx.state.job(job).spec).service else { continue };

        match decision {
            ServiceDecision::Scale { from, to, .. }
                if from == service.replicas && policy.replicas.autoscaling().is_some() =>
            {
                // This fails only if the range has changed, and then the leader decides again.
                let _ = scale_service(cx, job, to);
            }
            ServiceDecision::Recycle { at, .. } if at > service.recycled && policy.recycle.cron.is_some() => {
                update_service(cx, job, |service| service.recycled = at);
                request_restart(cx, job, ReplaceCause::Schedule, |run| run.created < at);
            }
            ServiceDecision::Scale { .. } | ServiceDecision::Recycle { .. } => {}
        }
    }
    Reply::Done
}

fn scale_service(cx: &mut Change<'_>, job: JobHandle, replicas: u32) -> Result<(), String> {
    let spec = cx.state.spec(cx.state.job(job).spec);
    match spec.service.as_ref().map(|service| &service.replicas) {
        Some(Replicas::PerNode) => {
            return Err("it has one instance per node; change its constraints instead".into());
        }
        Some(Replicas::Auto(range)) if !(range.min..=range.max).contains(&replicas) => {
            return Err(format!(
                "it is autoscaled from {} to {} instances; change `replicas` in its spec",
                range.min, range.max
            ));
        }
        Some(Replicas::Fixed(_) | Replicas::Auto(_)) | None => {}
    }
    if let Some(cause) = spec.tasks[0].replicas_error(replicas) {
        return Err(cause);
    }

    reserve_addresses(cx.state, job, replicas).map_err(|rejection| rejection.to_string())?;
    set_replicas(cx, job, replicas);
    Ok(())
}

/// Sets the number of instances. Scaling down keeps the leader, then the working instances, then the lowest indexes.
pub(super) fn set_replicas(cx: &mut Change<'_>, job: JobHandle, replicas: u32) {
    let now = cx.now;
    let shrinks = cx.state.service(job).is_some_and(|service| replicas < service.replicas);
    let survey = if shrinks { Survey::of(cx.state, job, now) } else { None };
    cx.spend_on_reads(survey.as_ref().map_or(0, |survey| survey.reads));

    let merit = |instance: &InstanceStatus| {
        let works = instance.is_working() && !instance.stalled;
        (works, instance.leader, instance.is_ready(), !instance.stalled)
    };
    update_service(cx, job, |service| {
        // The service keeps the first `replicas` indexes of its order, so sort the best to the front. If no
        // instance is working, their status says nothing about which to keep, and the previous order stays.
        if let Some(survey) = survey
            && survey.instances.iter().any(InstanceStatus::is_working)
        {
            service.sort_indexes(|&index| (Reverse(survey.instances_at(index).map(merit).max()), index));
        }

        service.replicas = replicas;
        service.scaled = now;
    });
}

fn request_restart(
    cx: &mut Change<'_>,
    job: JobHandle,
    cause: ReplaceCause,
    applies_to: impl Fn(&Run) -> bool,
) {
    let runs = cx.state.instances_of(job).map(|(_, run, _)| run);
    let runs: Vec<RunHandle> = runs.filter(|run| applies_to(cx.state.run(*run))).collect();
    for run in runs {
        update_instance_record(cx, run, |record| record.restart = Some(cause));
    }
    cx.emit(StateEvent::ServiceChanged(job));
}

/// Checks that an update is waiting for a promotion, and that it is to `version` if the user has named one.
fn check_promotable(service: &Service, version: Option<u64>) -> Result<(), String> {
    if service.rollout.promoted && service.rollout.state != RolloutState::Paused {
        return Err("no update is waiting for a promotion".to_owned());
    }

    let waiting = service.rollout.version;
    if version.is_some_and(|version| version != waiting) {
        return Err(format!("the waiting update is to version {waiting}; check its instances first"));
    }
    Ok(())
}

fn promote(cx: &mut Change<'_>, job: JobHandle) {
    update_service(cx, job, |Service { rollout, .. }| {
        rollout.state = RolloutState::Rolling;
        rollout.promoted = true;
        rollout.failure = None;
    });
}

/// Returns the version and spec to roll back to. Unless the user names one, that is the last stable version
/// if its task differs from the current one, as during an update, and otherwise the stable version before
/// that.
fn rollback_target(
    cx: &Change<'_>,
    job: JobHandle,
    service: &Service,
    version: Option<u64>,
) -> Result<(u64, JobSpec), String> {
    let state = &*cx.state;
    let current = state.spec(state.job(job).spec);
    let differing = service.stable.filter(|stable| !has_same_task(state.spec(stable.spec), current));
    let version = version.or(differing.map(|stable| stable.version)).or(service.previous);
    let version =
        version.ok_or("it has no earlier stable version with a different task; apply a spec instead")?;

    let spec = match service.stable {
        Some(stable) if stable.version == version => Some(JobSpec::clone(state.spec(stable.spec))),
        Some(_) | None => state.spec_of_version(job, version),
    };
    Ok((version, spec.ok_or_else(|| format!("version {version} is not retained; apply its spec instead"))?))
}

/// Rejects the cancellation of an instance, which would bypass the disruption budget. One that is draining
/// already can be killed.
pub(crate) fn check_cancellable(cx: &Change<'_>, run: &Run) -> Result<(), Rejection> {
    let Some((job, index)) = slot_of(run) else { return Ok(()) };
    if !matches!(run.state, RunState::Waiting(_) | RunState::Active) {
        return Ok(());
    }

    let name = &cx.state.job(job).name;
    Err(Rejection::Invalid(format!(
        "cannot cancel run {}: it is an instance of a service; run `berth service restart {name}-{index}` or \
             `berth service stop {name}`",
        run.id
    )))
}
