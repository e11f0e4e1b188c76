//! Admission control: validates a spec against the cluster state, beyond what its text alone shows.

pub(crate) mod data;
mod follow;
mod schedule;

use berth_planner::explain::{self, Misfit, Obstacle};
use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail, FieldViolation, Severity};
use berth_state::State;
use berth_state::apply::after::mistake_in_after;
use berth_state::quota::Quota;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{CONNECTIONS, JobSpec};

use crate::clock;

/// What happens to a task whose executor no present node offers.
const WAITS: &str = "it will wait until a node that can take it joins";

/// All problems of the spec, and whether submitting it would change anything.
pub(crate) fn violations(state: &State, spec: &JobSpec) -> (Vec<FieldViolation>, bool) {
    let Some(tenant) = state.tenant_named(&spec.tenant) else {
        let message = format!("tenant `{}` is not found or not visible to you", spec.tenant);
        let help = "an operator adds tenants with `berth tenant apply`";
        return (vec![violation("tenant".into(), Code::NotVisible, message, help, Severity::Error)], true);
    };
    let misfits = explain::misfits(state, spec);
    let mut violations = queued(state, tenant, spec, &misfits);
    violations.extend(misfits.iter().map(never_fits));
    violations.extend(unknown_names(state, spec));
    violations.extend(schedule::errors(spec));
    violations.extend(schedule::doubts(spec, clock::now().wall));
    violations.extend(follow::doubts(state, tenant, spec, clock::now().wall));
    if let Some((place, message)) = mistake_in_after(state, tenant, spec) {
        let path = format!("after.jobs[{place}]");
        violations.push(violation(path, Code::Cycle, message, "", Severity::Error));
    }
    violations.extend(forbidden(state, spec));
    violations.extend(missing_secret(state, &spec.tenant, spec));
    let known = state.job_named(tenant, &spec.name);
    let changes = known.is_none_or(|job| !state.job(job).enabled || state.spec_of(job) != *spec);
    (violations, changes)
}

/// Refuses to start a job that is there already if its tasks could not start.
pub(crate) fn refusal_to_start(state: &State, tenant: &str, job: &str) -> Option<ErrorDetail> {
    let owner = state.tenant_named(tenant)?;
    let spec = state.spec(state.job(state.job_named(owner, job)?).spec);
    Some(of_secret(missing_secret(state, tenant, spec)?))
}

fn of_secret(violation: FieldViolation) -> ErrorDetail {
    let (code, message) = (violation.code.clone(), violation.message.clone());
    ErrorDetail { code, violations: vec![violation], ..detail(ErrorCode::Invalid, message) }
}

/// The first secret that the spec names and its tenant does not have.
fn missing_secret(state: &State, owner: &str, spec: &JobSpec) -> Option<FieldViolation> {
    let tenant = state.tenant_named(owner)?;
    let secrets = &state.tables().secrets;
    let lister = spec.lister().map(|lister| lister.tasks).unwrap_or_default();
    let (place, name) = spec.tasks.iter().chain(&lister).enumerate().find_map(|(place, task)| {
        let missing = task.secrets().find(|name| secrets.get(&(tenant, name.clone())).is_none());
        Some((place, missing?))
    })?;
    let (what, name, field) = match name.strip_prefix(CONNECTIONS) {
        Some(connection) => ("connection", connection, "transfer"),
        None => ("secret", name.as_str(), "env"),
    };
    let message = format!("tenant `{owner}` has no {what} `{name}`");
    let help = format!("`berth {what} set {name}` adds it");
    let path =
        if place < spec.tasks.len() { format!("tasks[{place}].{field}") } else { "events.files".to_owned() };
    Some(violation(path, Code::NotVisible, message, &help, Severity::Error))
}

/// Refuses a spec with a task that is larger than every node, or with a schedule that cannot be understood. The state
/// machine checks the limits, because it knows them exactly. The leader checks the rest, once: nodes come and go, other
/// members may have other time zones, and a replay of the log must not depend on either.
pub(crate) fn refusal(state: &State, spec: &JobSpec) -> Option<ErrorDetail> {
    let unclear = schedule::errors(spec);
    if let Some(first) = unclear.first() {
        let (code, message) = (first.code.clone(), format!("{}: {}", first.path, first.message));
        return Some(ErrorDetail { code, violations: unclear, ..detail(ErrorCode::Invalid, message) });
    }
    if let Some(violation) = forbidden(state, spec) {
        let message = violation.message.clone();
        return Some(ErrorDetail { violations: vec![violation], ..detail(ErrorCode::NeverFits, message) });
    }
    if let Some(violation) = missing_secret(state, &spec.tenant, spec) {
        return Some(of_secret(violation));
    }
    let too_large = |misfit: &Misfit| matches!(misfit.obstacle, Obstacle::Nodes(_));
    let misfits: Vec<Misfit> = explain::misfits(state, spec).into_iter().filter(too_large).collect();
    let violations = misfits.iter().map(never_fits).collect();
    let message = misfits.first()?.to_string();
    Some(ErrorDetail { violations, ..detail(ErrorCode::NeverFits, message) })
}

/// Refuses a spec with a task that needs what the policy of no node allows.
fn forbidden(state: &State, spec: &JobSpec) -> Option<FieldViolation> {
    let (place, permission) = explain::forbidden(state, spec)?;
    let (task, line) = (&spec.tasks[usize::from(place)].name, permission.line());
    let field = if permission.key == "host_network" { "network" } else { "rights" };
    let message = format!("no node may run task {task}: the policy of one would need `{line}`");
    let help = "the operator of a node decides that: `[policy]` in the configuration of its agent";
    Some(violation(format!("tasks[{place}].{field}"), Code::NeverFits, message, help, Severity::Error))
}

fn unknown_names(state: &State, spec: &JobSpec) -> impl Iterator<Item = FieldViolation> {
    let help = "check the spelling, unless such a node joins later";
    spec.tasks.iter().enumerate().flat_map(move |(place, task)| {
        explain::unknown_names(state, task).into_iter().map(move |(field, message)| {
            violation(format!("tasks[{place}].{field}"), Code::NotVisible, message, help, Severity::Warning)
        })
    })
}

fn never_fits(misfit: &Misfit) -> FieldViolation {
    let (field, severity, help) = match &misfit.obstacle {
        Obstacle::Limit { resource, .. } => {
            (format!("resources.{resource}"), Severity::Error, "ask for less, or have the limit raised")
        }
        Obstacle::Nodes(_) => ("resources".to_owned(), Severity::Error, "ask for less, or add a larger node"),
        Obstacle::Gang { .. } => (
            "gang".to_owned(),
            Severity::Warning,
            "it fails after its `gang_timeout`, unless more nodes join",
        ),
        Obstacle::Executor(kind) => (kind.word().to_owned(), Severity::Warning, WAITS),
    };
    violation(format!("tasks[{}].{field}", misfit.task), Code::NeverFits, misfit.to_string(), help, severity)
}

/// Warns about the first tasks of the spec that exceed the present limit of their tenant.
fn queued(state: &State, owner: TenantHandle, spec: &JobSpec, misfits: &[Misfit]) -> Vec<FieldViolation> {
    let quota = Quota::of(state, owner);
    let mut queued = Vec::new();
    for (place, task) in (0u16..).zip(&spec.tasks) {
        if !task.after.is_empty() || misfits.iter().any(|misfit| misfit.task == place) {
            continue;
        }
        for excess in quota.excesses(&task.resources) {
            let line = match explain::ahead(state, owner, spec.priority) {
                0 => "first in line".to_owned(),
                1 => "behind 1 task of the tenant".to_owned(),
                ahead => format!("behind {ahead} tasks of the tenant"),
            };
            let message = format!("task {} is accepted and queued {line}: {excess}", task.name);
            let help = "it starts when running tasks of the tenant have ended, or the limit is raised";
            let path = format!("tasks[{place}].resources.{}", excess.resource);
            queued.push(violation(path, Code::QuotaQueued, message, help, Severity::Warning));
        }
    }
    queued
}

/// Warns about a channel, the one at this place of `notify`, to which nobody could send.
pub(crate) fn unknown_channel((place, why): (usize, String)) -> FieldViolation {
    let message = format!("nobody will be told: {why}");
    let help = "an operator adds channels to the file of the servers; `berth notify test` tries one";
    violation(format!("notify[{place}].channel"), Code::NotVisible, message, help, Severity::Warning)
}

fn violation(path: String, code: Code, message: String, help: &str, severity: Severity) -> FieldViolation {
    FieldViolation { path, code: code.to_string(), message, help: help.to_owned(), severity: severity.into() }
}
