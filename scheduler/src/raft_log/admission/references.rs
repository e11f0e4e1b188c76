//! Checks the semaphores and child jobs that a spec refers to.

use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{Control, JobSpec, JobTriggers};

use super::violation;

const MISSING_JOB_HELP: &str = "correct the task, or apply that job before this one runs";

/// Finds the first semaphore that the spec uses but its tenant does not have.
pub(super) fn missing_semaphore(state: &State, spec: &JobSpec) -> Option<FieldViolation> {
    let tenant = state.tenant_named(&spec.tenant)?;
    let missing = state.missing_semaphore(tenant, spec)?;
    let (path, name, _) = semaphores(spec).find(|(_, name, _)| name.as_str() == missing)?;

    let message = format!("tenant `{}` has no semaphore `{name}`", spec.tenant);
    let help = format!("run `berth semaphore set {name} PERMITS` to add it");
    Some(violation(path, Code::NotVisible, message, &help, Severity::Error))
}

/// Warns about the first semaphore that is too small, and the first child job that would fail to start. These are
/// not errors, so that related objects can be changed in any order.
///
/// The jobs in `batch` are about to be created or replaced. Only the client has their specs, so it checks those.
pub(super) fn warnings(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
    batch: &[JobTriggers],
) -> impl Iterator<Item = FieldViolation> {
    let is_in_batch = |name: &str| batch.iter().any(|job| job.name == name);

    let semaphore = semaphores(spec).find_map(|(path, name, needed)| {
        let total = state.semaphore(tenant, name)?.permits;
        if total >= needed {
            return None;
        }

        let message = format!("semaphore `{name}` is too small (permits: {total}, needed: {needed})");
        let help = format!("runs will wait until you run `berth semaphore set {name} {needed}`");
        Some(violation(path, Code::NeverFits, message, &help, Severity::Warning))
    });

    let child = spec.tasks.iter().enumerate().find_map(|(index, task)| {
        let child = task.child_job().filter(|child| !is_in_batch(&child.name))?;
        let cause = match state.job_named(tenant, &child.name) {
            Some(job) => child.mismatch(state.spec(state.job(job).spec))?,
            None => "it does not exist".to_owned(),
        };
        let message = format!("task {} cannot run job `{}`: {cause}", task.name, child.name);
        Some(violation(
            format!("tasks[{index}].job"),
            Code::NotVisible,
            message,
            MISSING_JOB_HELP,
            Severity::Warning,
        ))
    });

    let awaited = spec.tasks.iter().enumerate().find_map(|(index, task)| {
        let Some(Control::Await(awaited)) = task.control() else { return None };
        let is_missing = awaited.job != spec.name && state.job_named(tenant, &awaited.job).is_none();
        if !is_missing || is_in_batch(&awaited.job) {
            return None;
        }

        let message = format!("task {} cannot wait for job `{}`: it does not exist", task.name, awaited.job);
        let path = format!("tasks[{index}].wait_for_run");
        Some(violation(path, Code::NotVisible, message, MISSING_JOB_HELP, Severity::Warning))
    });

    semaphore.into_iter().chain(child).chain(awaited)
}

/// Returns the field path, name and permits of each use of a semaphore.
fn semaphores(spec: &JobSpec) -> impl Iterator<Item = (String, &String, u32)> {
    let of_tasks = spec.tasks.iter().enumerate().flat_map(|(index, task)| {
        task.placement
            .semaphores
            .iter()
            .map(move |(name, count)| (format!("tasks[{index}].semaphores"), name, *count))
    });
    spec.semaphores.iter().map(|(name, count)| ("semaphores".to_owned(), name, *count)).chain(of_tasks)
}
