//! Lists the instances of a job template, including those that cannot be created.

use berth_proto::v1;
use berth_state::State;
use berth_state::apply::instance_error;
use berth_types::id::{JobHandle, TenantHandle};
use tonic::Status;

use super::list::RUNS_MAX;
use crate::api::{pagination, render};
use crate::auth::Scope;

/// Pages are short, because each outdated instance takes a dry run.
const PAGE_SIZE_MAX: usize = 100;

/// Returns one page of instances and the token for the next page.
pub(super) fn list(
    state: &State,
    scope: &Scope,
    template: JobHandle,
    request: &v1::ListJobInstancesRequest,
) -> Result<(Vec<v1::JobInstanceView>, String), Status> {
    let first = pagination::parse_name(&request.page_token)?;
    let name = |child: &TenantHandle| &state.tenant(*child).name;
    let mut children: Vec<TenantHandle> = state.index().quotas.children(state.job(template).tenant).collect();
    children.retain(|child| *name(child) >= first && scope.includes(name(child)));
    children.sort_by_cached_key(name);

    let listed = children.into_iter().filter(|child| {
        state.is_instance_outdated(*child, &request.job)
            || (!request.outdated_only && state.template_for(*child, &request.job).is_some())
    });

    let size = pagination::size(request.page_size).min(PAGE_SIZE_MAX);
    let runs = request.runs.clamp(1, RUNS_MAX);
    Ok(pagination::paginate(
        listed,
        size,
        |child| view(state, *child, &request.job, runs as usize),
        |child| pagination::name_token(name(child)),
    ))
}

fn view(state: &State, child: TenantHandle, name: &str, runs: usize) -> v1::JobInstanceView {
    let instance = state.instance_named(child, name);
    let error = instance_error(state, child, name);
    let instance_state = match instance.map(|(job, _)| state.job(job)).filter(|job| job.enabled) {
        _ if error.is_some() => v1::JobInstanceState::Blocked,
        _ if state.is_instance_outdated(child, name) => v1::JobInstanceState::Pending,
        None => v1::JobInstanceState::Stopped,
        Some(job) if job.pause.is_some() => v1::JobInstanceState::Paused,
        Some(_) => v1::JobInstanceState::Ready,
    };

    v1::JobInstanceView {
        tenant: state.tenant(child).name.clone(),
        state: instance_state.into(),
        error: error.map(|error| error.to_string()).unwrap_or_default(),
        template_version: instance.map(|(_, link)| link.version),
        job: instance.map(|(job, _)| render::job(state, job, runs, false)),
    }
}

/// Returns why a job cannot follow its template. Empty if it can, or if it is not an instance.
pub(super) fn error_of(state: &State, job: JobHandle) -> String {
    let job = state.job(job);
    if job.template.is_none() {
        return String::new();
    }

    let error = instance_error(state, job.tenant, &job.name);
    error.map(|error| error.to_string()).unwrap_or_default()
}

/// Counts the unfinished runs of all instances of a template.
pub(super) fn active_runs(state: &State, template: JobHandle) -> u64 {
    let index = state.index();
    let job = state.job(template);
    let instances =
        index.quotas.children(job.tenant).filter_map(|child| state.instance_named(child, &job.name));
    instances.map(|(instance, _)| index.active_runs_of(instance).count() as u64).sum()
}
