//! Lists jobs by tenant and name, or by their next scheduled time.
//!
//! A page token is the `TENANT/JOB` at which the next page starts. A list by scheduled time has only one
//! page.

use std::collections::BinaryHeap;

use berth_planner::health::{self, Health};
use berth_proto::v1;
use berth_state::State;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{ParseSelectorError, Selector};
use tonic::Status;

use crate::api::{error_status, pagination, render};
use crate::auth::Scope;

/// Maximum number of runs returned with each job.
pub(super) const RUNS_MAX: u32 = 20;

/// Returns one page of jobs and the token for the next page.
pub(in crate::api) fn list(
    state: &State,
    scope: &Scope,
    request: &v1::ListJobsRequest,
    selector: Option<&Selector>,
) -> Result<(Vec<v1::JobView>, String), Status> {
    let jobs = jobs_from(state, scope, &request.page_token)?
        .filter(|handle| matches_filters(state, *handle, request) && is_selected(state, selector, *handle));

    let runs = request.runs.clamp(1, RUNS_MAX) as usize;
    let size = pagination::size(request.page_size);
    let view = |job: &JobHandle| render::job(state, *job, runs, false);
    if request.firing_next {
        return Ok((
            pagination::first_page(firing_next(state, jobs, size).into_iter(), size, view),
            String::new(),
        ));
    }
    Ok(pagination::paginate(jobs, size, view, |job| page_token(state, *job)))
}

/// Returns whether a job passes all of a request's filters other than its selector.
fn matches_filters(state: &State, handle: JobHandle, request: &v1::ListJobsRequest) -> bool {
    let job = state.job(handle);
    if !job.name.contains(&request.name_contains) {
        return false;
    }
    if !request.repository.is_empty()
        && job.source.as_ref().is_none_or(|source| source.repository != request.repository)
    {
        return false;
    }
    if !request.with_services && state.service(handle).is_some() {
        return false;
    }
    if request.failing_only && job.failing.is_none() {
        return false;
    }

    !request.unhealthy_only || health::job_health(state, handle).is_some_and(Health::needs_attention)
}

/// Returns the jobs and services in a scope by tenant and name, starting at a page token.
pub(in crate::api) fn jobs_from<'a>(
    state: &'a State,
    scope: &'a Scope,
    token: &'a str,
) -> Result<impl Iterator<Item = JobHandle>, Status> {
    let (tenant, job) = pagination::parse_tenant_and_name(token)?;
    let tenants = state
        .index()
        .tenants()
        .iter()
        .filter(move |(name, _)| scope.includes(name) && name.as_str() >= tenant);
    Ok(tenants.flat_map(move |(name, owner)| jobs_of(state, *owner, if name == tenant { job } else { "" })))
}

/// Returns the token of the page that starts with a job.
pub(in crate::api) fn page_token(state: &State, job: JobHandle) -> String {
    let job = state.job(job);
    format!("{}/{}", state.tenant(job.tenant).name, job.name)
}

/// Parses the `selector` field of a request, if it is set.
pub(in crate::api) fn parse_selector(text: &str) -> Result<Option<Selector>, Status> {
    if text.is_empty() {
        return Ok(None);
    }

    text.parse::<Selector>().map(Some).map_err(|error: ParseSelectorError| {
        error_status(v1::ErrorCode::Invalid, format!("invalid selector: {error}"))
    })
}

/// Returns whether a job's current labels match the selector, if there is one.
pub(in crate::api) fn is_selected(state: &State, selector: Option<&Selector>, job: JobHandle) -> bool {
    let Some(selector) = selector else { return true };
    let spec = state.spec(state.job(job).spec);

    // A poller is an internal job that watches for another job's trigger events. It has no labels, so a
    // selector such as `team!=data` would match it even if it excludes that other job. Pollers are therefore
    // never selected.
    selector.matches(&spec.metadata.labels) && !(spec.tasks.len() == 1 && spec.is_poller())
}

/// Returns a tenant's jobs in name order, starting at `first`.
pub(in crate::api) fn jobs_of(
    state: &State,
    owner: TenantHandle,
    first: &str,
) -> impl Iterator<Item = JobHandle> {
    let jobs = state.index().jobs().range((owner, first.to_owned())..);
    jobs.take_while(move |((tenant, _), _)| *tenant == owner).map(|(_, handle)| *handle)
}

/// Returns the `limit` jobs that are due soonest. The heap drops the latest one whenever it has too many.
fn firing_next(state: &State, jobs: impl Iterator<Item = JobHandle>, limit: usize) -> Vec<JobHandle> {
    let mut soonest = BinaryHeap::new();
    for handle in jobs {
        soonest.extend(state.job(handle).next_fire().map(|at| (at, handle)));
        if soonest.len() > limit {
            soonest.pop();
        }
    }
    soonest.into_sorted_vec().into_iter().map(|(_, handle)| handle).collect()
}
