//! The `ControlService` and `DecideServices` commands. They only record what is wanted, and reconciliation does the rest.

use std::cmp::Reverse;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{ServiceAction, ServiceDecision};
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{JobSpec, Replicas};
use berth_types::model::{ReplaceCause, RolloutState, Run, RunState, Service};

use crate::apply::Change;
use crate::services::{InstanceStatus, Survey, has_same_task, slot_of};

impl Change<'_> {
    pub(in crate::apply) fn control_service(
        &mut self,
        tenant: &str,
        name: &str,
        action: ServiceAction,
    ) -> Result<Reply, Rejection> {
        let job = self.resolve_job(tenant, name)?;
        let verb = match action {
            ServiceAction::Scale { .. } => "scale",
            ServiceAction::Restart { .. } => "restart",
            ServiceAction::Promote { .. } => "promote",
            ServiceAction::Rollback { .. } => "roll back",
        };
        let reject = |cause: &str| Rejection::Invalid(format!("cannot {verb} `{name}`: {cause}"));
        let service = self.state.service(job).ok_or_else(|| reject("it is a job, not a service"))?;
        if !self.state.job(job).enabled {
            return Err(reject("it is stopped; run `berth service apply` with its file to start it again"));
        }
        match action {
            ServiceAction::Scale { replicas } => {
                self.scale_service(job, replicas).map_err(|cause| reject(&cause))?
            }
            ServiceAction::Restart { index } => {
                if index.is_some_and(|index| self.state.runs_of_index(job, index).next().is_none()) {
                    return Err(reject(
                        "it has no instance with that index; `berth service show` lists them",
                    ));
                }
                self.request_restart(job, ReplaceCause::Restart, |run| {
                    index.is_none() || run.cause.instance_index() == index
                });
            }
            ServiceAction::Promote { version } => {
                if service.rollout.promoted && service.rollout.state != RolloutState::Paused {
                    return Err(reject("no update is waiting for a promotion"));
                }
                let waiting = service.rollout.version;
                if version.is_some_and(|version| version != waiting) {
                    return Err(reject(&format!(
                        "the waiting update is to version {waiting}; check its instances first"
                    )));
                }
                self.promote(job);
            }
            ServiceAction::Rollback { version } => {
                let (version, spec) =
                    self.rollback_target(job, service, version).map_err(|cause| reject(&cause))?;
                spec.tasks[0].replicas_error(service.replicas).map_or(Ok(()), |cause| Err(reject(&cause)))?;
                let reply = self.submit_again(job, &spec, format!("rollback to version {version}"))?;
                if let Reply::Submitted { changed: true, .. } = reply {
                    self.promote(job);
                }
                return Ok(reply);
            }
        }
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn decide_services(&mut self, decisions: Vec<ServiceDecision>) -> Reply {
        for decision in decisions {
            if !self.try_spend() {
                break;
            }
            let (ServiceDecision::Scale { job, .. } | ServiceDecision::Recycle { job, .. }) = decision;
            let Some(service) = self.state.service(job) else { continue };
            let Some(policy) = &self.state.spec(self.state.job(job).spec).service else { continue };
            match decision {
                ServiceDecision::Scale { from, to, .. }
                    if from == service.replicas && policy.replicas.autoscaling().is_some() =>
                {
                    // This fails only if the range has changed, and then the leader decides again.
                    let _ = self.scale_service(job, to);
                }
                ServiceDecision::Recycle { at, .. }
                    if at > service.recycled && policy.recycle.cron.is_some() =>
                {
                    self.update_service(job, |service| service.recycled = at);
                    self.request_restart(job, ReplaceCause::Schedule, |run| run.created < at);
                }
                ServiceDecision::Scale { .. } | ServiceDecision::Recycle { .. } => {}
            }
        }
        Reply::Done
    }

    fn scale_service(&mut self, job: JobHandle, replicas: u32) -> Result<(), String> {
        let spec = self.state.spec(self.state.job(job).spec);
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
        spec.tasks[0].replicas_error(replicas).map_or(Ok(()), Err)?;
        self.state.reserve_addresses(job, replicas).map_err(|rejection| rejection.to_string())?;
        self.set_replicas(job, replicas);
        Ok(())
    }

    /// Sets the number of instances. Scaling down keeps the leader, then the working instances, then the lowest indexes.
    pub(super) fn set_replicas(&mut self, job: JobHandle, replicas: u32) {
        let now = self.now;
        let shrinks = self.state.service(job).is_some_and(|service| replicas < service.replicas);
        let survey = shrinks.then(|| Survey::of(self.state, job, now)).flatten();
        self.spend_on_reads(survey.as_ref().map_or(0, |survey| survey.reads));
        let merit = |instance: &InstanceStatus| {
            let works = instance.is_working() && !instance.stalled;
            (works, instance.leader, instance.is_ready(), !instance.stalled)
        };
        self.update_service(job, |service| {
            // A service that is down has no better order than the one that it had before.
            if let Some(survey) =
                survey.filter(|survey| survey.instances.iter().any(InstanceStatus::is_working))
            {
                service.sort_indexes(|&index| (Reverse(survey.instances_at(index).map(merit).max()), index));
            }
            service.replicas = replicas;
            service.scaled = now;
        });
    }

    fn request_restart(&mut self, job: JobHandle, cause: ReplaceCause, applies_to: impl Fn(&Run) -> bool) {
        let runs = self.state.instances_of(job).map(|(_, run, _)| run);
        let runs: Vec<RunHandle> = runs.filter(|run| applies_to(self.state.run(*run))).collect();
        for run in runs {
            self.update_instance_record(run, |record| record.restart = Some(cause));
        }
        self.emit(StateEvent::ServiceChanged(job));
    }

    fn promote(&mut self, job: JobHandle) {
        self.update_service(job, |Service { rollout, .. }| {
            (rollout.state, rollout.promoted, rollout.failure) = (RolloutState::Rolling, true, None);
        });
    }

    fn rollback_target(
        &self,
        job: JobHandle,
        service: &Service,
        version: Option<u64>,
    ) -> Result<(u64, JobSpec), String> {
        let state = &*self.state;
        let current = state.spec(state.job(job).spec);
        let differing = service.stable.filter(|stable| !has_same_task(state.spec(stable.spec), current));
        let version = version.or(differing.map(|stable| stable.version)).or(service.previous);
        let version =
            version.ok_or("it has no earlier stable version with a different task; apply a spec instead")?;
        let spec = match service.stable {
            Some(stable) if stable.version == version => Some(JobSpec::clone(state.spec(stable.spec))),
            Some(_) | None => state.spec_of_version(job, version),
        };
        Ok((
            version,
            spec.ok_or_else(|| format!("version {version} is not retained; apply its spec instead"))?,
        ))
    }

    /// Rejects the cancellation of an instance, which would bypass the disruption budget. One that is draining
    /// already can be killed.
    pub(in crate::apply) fn check_cancellable(&self, run: &Run) -> Result<(), Rejection> {
        let is_wanted = matches!(run.state, RunState::Waiting(_) | RunState::Active);
        let Some((job, index)) = slot_of(run).filter(|_| is_wanted) else { return Ok(()) };
        let name = &self.state.job(job).name;
        Err(Rejection::Invalid(format!(
            "cannot cancel run {}: it is an instance of a service; run `berth service restart {name}-{index}` or \
             `berth service stop {name}`",
            run.id
        )))
    }
}
