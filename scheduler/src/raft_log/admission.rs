//! Admission control: checks a spec for problems that depend on the cluster state and cannot be found from
//! its text alone.
//!
//! There are two kinds of entry point. `violations` serves the `Validate` call, and collects every error and
//! warning with the path of its field. The `check_*` functions run before a submission enters the Raft log.
//! They return the error that rejects it, or `None` if it may proceed.

pub(crate) mod data;
mod references;
mod upstream;
mod schedule;
pub(crate) mod services;
pub(crate) mod stuck_runs;
mod templates;
mod variables;

use berth_planner::explain::{self, Obstacle, UnschedulableTask};
use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};
use berth_state::apply::after::{find_after_error, find_broken_callers, find_removed_task};
use berth_state::quota::Quota;
use berth_state::{State, assignment};
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::CALLED_BY_PATH;
use berth_types::job_spec::Values;
use berth_types::job_spec::{CONNECTION_PREFIX, JobSpec, JobTriggers, Permission, ProgramSpec, TaskSpec};
use berth_types::resources::MEMORY;

use crate::clock;

/// The hint for a task whose executor no current node provides.
const WAIT_HINT: &str = "the task will wait until a suitable node joins";

/// Returns all errors and warnings for the spec, and whether submitting it would change anything. `batch` has
/// the jobs that are applied together with it.
pub(crate) fn violations(
    state: &State,
    spec: &JobSpec,
    batch: &[JobTriggers],
) -> (Vec<FieldViolation>, bool) {
    let Some(tenant) = state.tenant_named(&spec.tenant) else {
        let message = format!("tenant `{}` does not exist or is not visible to you", spec.tenant);
        let help = "ask an operator to add the tenant with `berth tenant apply`";
        return (vec![violation("tenant".into(), Code::NotVisible, message, help, Severity::Error)], true);
    };

    let misfits = explain::unschedulable_tasks(state, spec);
    let mut violations = queued(state, tenant, spec, &misfits);
    violations.extend(misfits.iter().map(never_fits));
    violations.extend(unknown_names(state, spec));
    violations.extend(schedule::lint(state, tenant, spec, clock::now().wall));
    violations.extend(upstream::warnings(state, tenant, spec, batch, clock::now().wall));
    if let Some((index, message)) = find_after_error(state, tenant, spec) {
        let path = format!("after.jobs[{index}]");
        violations.push(violation(path, Code::Cycle, message, "", Severity::Error));
    }

    let known = state.job_named(tenant, &spec.name);
    if let Some(message) = known.and_then(|job| find_removed_task(state, job, spec)) {
        violations.push(violation("tasks".into(), Code::Cycle, message, "", Severity::Error));
    }
    if let Some(job) = known {
        for (caller, message) in find_broken_callers(state, job, spec) {
            let path = format!("{CALLED_BY_PATH}{caller}");
            violations.push(violation(path, Code::Cycle, message, "", Severity::Error));
        }
        violations.extend(stuck_runs::warning(state, job));
        violations.extend(data::lost_events(state, job, spec));
    }

    violations.extend(data::repeated_files(state, tenant, spec));
    violations.extend(forbidden(state, spec));
    violations.extend(missing_secret(state, &spec.tenant, spec));
    violations.extend(variables::find_error(state, &spec.tenant, spec, &Values::new()));
    violations.extend(references::missing_semaphore(state, spec));
    violations.extend(references::warnings(state, tenant, spec, batch));
    violations.extend(services::warnings(state, tenant, spec));
    violations.extend(templates::violations(state, tenant, spec));

    let changes = known.is_none_or(|job| {
        !state.job(job).enabled || state.has_inactive_triggers(job) || state.spec_of(job) != *spec
    });
    (violations, changes)
}

/// Rejects a request to start an existing job if a secret or a variable is missing, or its run would wait forever.
pub(crate) fn check_start(state: &State, tenant: &str, job: &str, params: &Values) -> Option<ErrorDetail> {
    let owner = state.tenant_named(tenant)?;
    let job = state.job_named(owner, job)?;
    let spec = state.spec(state.job(job).spec);

    // At higher levels, `apply` fails just that task.
    if state.is_at_level_1()
        && let Some(unexpanded) = spec.tasks.iter().find_map(TaskSpec::unexpanded_constraint)
    {
        return Some(detail(ErrorCode::NeverFits, assignment::Error::Unexpanded(unexpanded).to_string()));
    }

    let violation =
        missing_secret(state, tenant, spec).or_else(|| variables::find_error(state, tenant, spec, params))?;
    Some(missing_object_error(violation))
}

pub(crate) fn missing_object_error(violation: FieldViolation) -> ErrorDetail {
    let code = violation.code.clone();
    let message = violation.message.clone();
    ErrorDetail { code, violations: vec![violation], ..detail(ErrorCode::Invalid, message) }
}

/// Finds the first secret that the spec references but its tenant does not have, or may not use in that way.
fn missing_secret(state: &State, owner: &str, spec: &JobSpec) -> Option<FieldViolation> {
    let tenant = state.tenant_named(owner)?;
    let (index, name) = state.missing_secret(tenant, spec)?;
    let is_inherited = state.secret_for(tenant, &name).is_some();
    let refusal = || {
        let poller = spec.poller().map(|poller| poller.tasks).unwrap_or_default();
        state.secret_of_task(tenant, spec.tasks.iter().chain(&poller).nth(index)?, &name).err()
    };
    let refusal = is_inherited.then(refusal).flatten();

    let (kind, name, field) = match name.strip_prefix(CONNECTION_PREFIX) {
        Some(connection) => ("connection", connection, connection_field(spec, index)),
        None => ("secret", name.as_str(), "env"),
    };

    let message = refusal.unwrap_or_else(|| format!("tenant `{owner}` has no {kind} `{name}`"));
    let what = if is_inherited { "give the tenant one of its own" } else { "add it" };
    let help = format!("run `berth {kind} set {name}` to {what}");
    let path = if index < spec.tasks.len() { format!("tasks[{index}].{field}") } else { "events".to_owned() };
    Some(violation(path, Code::NotVisible, message, &help, Severity::Error))
}

/// Returns the field in which the task at `index` names its connections.
fn connection_field(spec: &JobSpec, index: usize) -> &'static str {
    match spec.tasks.get(index).map(|task| &task.program) {
        Some(ProgramSpec::Sql(_)) => "sql",
        Some(ProgramSpec::Exec { .. } | ProgramSpec::Python { .. } | ProgramSpec::Container { .. }) => {
            "connections"
        }
        _ => "transfer",
    }
}

/// Rejects a spec whose schedule is invalid.
///
/// The state machine cannot check this, because servers may have different time zone data and would disagree.
/// The check can be expensive, so the API handler calls it, where the tenant's CPU limit applies.
pub(crate) fn check_schedule(spec: &JobSpec) -> Option<ErrorDetail> {
    let errors = schedule::errors(spec);
    let first = errors.first()?;

    let code = first.code.clone();
    let message = format!("{}: {}", first.path, first.message);
    Some(ErrorDetail { code, violations: errors, ..detail(ErrorCode::Invalid, message) })
}

/// Rejects a spec whose tasks cannot run on any node. The state machine enforces quotas. These checks run only on
/// the leader, because nodes come and go, and log replay must not depend on them.
pub(crate) fn check_spec(state: &State, spec: &JobSpec) -> Option<ErrorDetail> {
    if let Some(violation) = forbidden(state, spec) {
        let message = violation.message.clone();
        return Some(ErrorDetail { violations: vec![violation], ..detail(ErrorCode::NeverFits, message) });
    }

    let missing = missing_secret(state, &spec.tenant, spec)
        .or_else(|| references::missing_semaphore(state, spec))
        .or_else(|| variables::find_error(state, &spec.tenant, spec, &Values::new()));
    if let Some(violation) = missing {
        return Some(missing_object_error(violation));
    }

    let known = state.tenant_named(&spec.tenant).and_then(|tenant| state.job_named(tenant, &spec.name));
    if let Some(violation) = known.and_then(|job| data::lost_events(state, job, spec)) {
        return Some(detail(ErrorCode::Invalid, violation.message));
    }

    let too_large = |misfit: &UnschedulableTask| matches!(misfit.obstacle, Obstacle::Nodes(_));
    let misfits: Vec<UnschedulableTask> =
        explain::unschedulable_tasks(state, spec).into_iter().filter(too_large).collect();
    let violations = misfits.iter().map(never_fits).collect();
    let message = misfits.first()?.to_string();
    Some(ErrorDetail { violations, ..detail(ErrorCode::NeverFits, message) })
}

/// Reports a task that needs a permission that no node's policy grants.
fn forbidden(state: &State, spec: &JobSpec) -> Option<FieldViolation> {
    let (index, permission) = explain::find_forbidden(state, spec)?;
    let task = &spec.tasks[usize::from(index)].name;
    let line = permission.policy_line(&spec.tenant);
    let field = match permission.key {
        Permission::HOST_NETWORK => "network",
        Permission::STATIC_PORTS => "container.ports",
        _ => "security",
    };

    let message = format!("no node is allowed to run task {task}: it requires `{line}` in the node's policy");
    let help = "ask the node's operator to set this under `[policy]` in the agent's configuration";
    Some(violation(format!("tasks[{index}].{field}"), Code::NeverFits, message, help, Severity::Error))
}

/// Warns about names in the tasks' requirements that no node has, which are probably misspelled.
fn unknown_names(state: &State, spec: &JobSpec) -> impl Iterator<Item = FieldViolation> {
    let help = "check the spelling, unless a matching node will join later";
    spec.tasks.iter().enumerate().flat_map(move |(index, task)| {
        explain::unknown_names(state, task).into_iter().map(move |(field, message)| {
            violation(format!("tasks[{index}].{field}"), Code::NotVisible, message, help, Severity::Warning)
        })
    })
}

/// Reports a task that could not run even in an idle cluster. Exceeding a limit or the size of every node is
/// an error. Lacking an executor, or enough nodes for a gang (tasks that must start together), is only a
/// warning.
fn never_fits(misfit: &UnschedulableTask) -> FieldViolation {
    let (field, severity, help) = match &misfit.obstacle {
        Obstacle::Limit { resource, .. } => (
            format!("resources.{resource}"),
            Severity::Error,
            if resource == MEMORY {
                "lower `memory` or `memory_max`, or ask an operator to raise the limit"
            } else {
                "request fewer resources, or ask an operator to raise the limit"
            },
        ),
        Obstacle::Nodes(_) => {
            ("resources".to_owned(), Severity::Error, "request fewer resources, or add a larger node")
        }
        Obstacle::Gang { .. } => {
            ("gang".to_owned(), Severity::Warning, "the gang cannot start until more nodes join")
        }
        Obstacle::Executor(kind) => (kind.as_str().to_owned(), Severity::Warning, WAIT_HINT),
    };
    violation(format!("tasks[{}].{field}", misfit.task), Code::NeverFits, misfit.to_string(), help, severity)
}

/// Warns about tasks that are ready to start immediately but will be queued, because they would put their
/// tenant over its limit.
fn queued(
    state: &State,
    owner: TenantHandle,
    spec: &JobSpec,
    misfits: &[UnschedulableTask],
) -> Vec<FieldViolation> {
    let quota = Quota::of(state, owner);
    let mut queued = Vec::new();
    for (index, task) in (0u16..).zip(&spec.tasks) {
        if !task.after.is_empty() || misfits.iter().any(|misfit| misfit.task == index) {
            continue;
        }

        for excess in quota.excesses(task) {
            let position = match explain::tasks_ahead(state, owner, spec.priority) {
                0 => "first".to_owned(),
                1 => "behind 1 other task of this tenant".to_owned(),
                ahead => format!("behind {ahead} other tasks of this tenant"),
            };
            let message = format!("task {} is accepted and queued {position}: {excess}", task.name);
            let help = "the task starts once the tenant's running tasks finish or the limit is raised";
            let path = format!("tasks[{index}].resources.{}", excess.resource);
            queued.push(violation(path, Code::QuotaQueued, message, help, Severity::Warning));
        }
    }
    queued
}

pub(crate) fn violation(
    path: String,
    code: Code,
    message: String,
    help: &str,
    severity: Severity,
) -> FieldViolation {
    FieldViolation { path, code: code.to_string(), message, help: help.to_owned(), severity: severity.into() }
}
