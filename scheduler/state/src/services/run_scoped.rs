//! Queries about run-scoped services, and guards against the deadlocks that they can cause (`docs/design/services.md`).
//!
//! A run-scoped service, such as a test database, runs for as long as the tasks of its run that use it. It
//! holds resources while those users wait for placement. With a limit of 4 CPUs, two runs whose services take
//! 2 CPUs each would leave nothing for their tasks, and neither would ever finish. Three guards prevent or
//! end that:
//!
//! 1. A job is rejected if a task and its services cannot fit its tenant's limits together
//!    (`check_services_fit`).
//! 2. A run is not admitted while the services of its tenant's other runs leave too little room
//!    (`service_rival`).
//! 3. Services that stall their run anyway fail after [`State::stall_timeout`].

pub(super) mod lifecycle;
#[cfg(test)]
mod tests;

use berth_types::command::reply::Rejection;
use berth_types::id::{RunId, TenantHandle};
use berth_types::job_spec::{Footprint, JobSpec, RunServices, ServiceSet};
use berth_types::model::{Run, RunCause, Step, StepState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::State;
use crate::cluster::Quota;

/// The stall timeout of a job without `queue_timeout`.
const STALL_TIMEOUT: Millis = Millis::from_secs(3_600);
/// The number of a job's tasks that the first guard examines. This bounds its cost; the third covers the rest.
const CHECKED_USERS_MAX: usize = 128;

/// Returns the services of a run, if its job has any.
pub(crate) fn run_services<'a>(state: &'a State, run: &Run) -> Option<&'a RunServices> {
    state.spec_record(run.spec).services.as_deref()
}

impl State {
    /// Returns the services of a run that hold resources.
    pub fn live_services<'a>(&'a self, run: &'a Run) -> impl Iterator<Item = &'a Step> {
        let positions = run_services(self, run).into_iter().flat_map(RunServices::positions);
        positions.map(|at| self.step(run.step(*at))).filter(|step| step.live > 0)
    }

    /// Returns how long a run's services may hold resources while none of its tasks can be placed.
    pub fn stall_timeout(&self, run: &Run) -> Millis {
        self.spec(run.spec).queue_timeout.unwrap_or(STALL_TIMEOUT)
    }
}

/// Returns why a step must stop because a service has failed: the step itself, or one that it requires.
pub(crate) fn service_failure(state: &State, run: &Run, step: &Step) -> Option<EndReason> {
    let services = run_services(state, run)?;
    let mut required =
        services.members(services.required_by(step.position)).map(|at| state.step(run.step(at)));
    // The failure of a service that was never ready spreads through the trigger rules instead.
    if required.any(|service| service.was_ready && service.first_failure.is_some()) {
        return Some(EndReason::UpstreamFailed);
    }

    let has_failed = step.state == StepState::Open && step.first_failure.is_some();
    (has_failed && state.task_spec(step).service.is_some())
        .then(|| EndReason::Cancelled("the service's failure".into()))
}

/// Rejects a job with a task that can never run beside the services that it uses.
pub(crate) fn check_services_fit(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
) -> Result<(), Rejection> {
    let Some(services) = RunServices::of(spec) else { return Ok(()) };
    let tasks = (0u16..).zip(&spec.tasks).map(|(at, task)| (task, services.used_by([at])));
    for (task, used) in tasks.filter(|(_, used)| *used != ServiceSet::default()).take(CHECKED_USERS_MAX) {
        let mut needed = Footprint::of(task);
        for at in services.members(used) {
            needed.include(&Footprint::of(&spec.tasks[usize::from(at)]));
        }

        if let Some(excess) = Quota::of(state, tenant).cannot_hold(&needed) {
            return Err(Rejection::Invalid(format!(
                "task `{}` and the services that it uses need {} {} together, but tenant `{}` is limited to {}; \
                     lower their requests or raise the limit",
                task.name,
                excess.display(excess.requested),
                excess.resource,
                excess.tenant,
                excess.display(excess.limit),
            )));
        }
    }
    Ok(())
}

/// Returns a run that must release its services before `run` starts, or `None` if `run` need not wait.
///
/// Runs cannot deadlock if all of their services fit together with the largest task that uses any of them,
/// because their tasks can then run one at a time. Adds the number of records visited to `reads`.
pub(crate) fn service_rival(state: &State, run: &Run, reads: &mut usize) -> Option<RunId> {
    run_services(state, run)?;

    // A child run never waits. The services in its way may belong to its parent, which releases them only
    // after the child has finished.
    if run.is_forced_start() || matches!(run.cause, RunCause::Parent { .. }) {
        return None;
    }

    let tenant = state.job(run.job).tenant;
    let jobs =
        state.index.jobs().range((tenant, String::new())..).take_while(|((owner, _), _)| *owner == tenant);
    let mut runs = vec![run];
    for (_, job) in jobs {
        *reads += 1;
        let record = state.spec_record(state.job(*job).spec);
        if record.services.is_some() || record.spec.service.is_some() {
            runs.extend(state.index.running_runs_of(*job).map(|other| state.run(other)));
        }
    }

    // Add up the services of these runs, and find the largest task that uses any of them.
    let mut needed = Footprint::default();
    let mut largest_user = Footprint::default();
    let mut rival = None;
    for other in runs {
        let services = run_services(state, other);

        // A run without run-scoped services may be an instance of a `kind: Service`, whose only step is
        // step 0. Its resources are added, but it is never the rival, because it does not finish.
        let steps =
            services.map_or(&[0][..], RunServices::positions).iter().map(|at| state.step(other.step(*at)));
        *reads += steps.len();

        for step in steps.filter(|step| !step.is_ended()) {
            let task = state.task_spec(step);
            if task.service.is_none() {
                continue;
            }

            *reads += 4 * task.resources.len();
            needed.include(&Footprint::of(task));
            if let Some(services) = services {
                largest_user.cover(&services.largest_user);
                if rival.is_none() && other.id != run.id {
                    rival = Some(other.id);
                }
            }
        }
    }

    needed.include(&largest_user);
    *reads += state.tables.nodes().len();

    let rival = rival?;
    let lacks_room =
        Quota::of(state, tenant).cannot_hold(&needed).is_some() || exceeds_cluster(state, &needed);
    lacks_room.then_some(rival)
}

/// Returns true if the cluster is too small for a footprint, and has no pool that could grow.
fn exceeds_cluster(state: &State, needed: &Footprint) -> bool {
    let capacity = state.capacity();
    let total =
        |name: &String| state.index.resources().get(name).map_or(0, |resource| capacity.get(*resource));
    state.tables.pools().iter().all(|(_, pool)| pool.spec.scaling.is_none())
        && needed.resources.iter().any(|(name, amount)| *amount > total(name))
}
