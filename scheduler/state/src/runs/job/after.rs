//! Validates job dependencies (`after`), and rejects changes to a job that would break the jobs that depend on it.
//!
//! A job can depend on another job of its tenant in two ways. A downstream job lists it in `after`, and runs
//! after it. A caller has a task that starts it as a child run or waits for one of its runs. Both refer to it
//! by name, so the checks go in both directions when a spec is submitted or a job is deleted.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::command::reply::Rejection;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{AFTER_MAX, JobSpec, JoinPolicy, TaskRole, UpstreamJobs, UpstreamResult};
use berth_types::model::Job;

use crate::State;
use crate::runs::outcomes::{date_sources, required_tasks};
use crate::store::Change;

/// Maximum number of jobs that list one job in `after`.
const DOWNSTREAM_JOBS_MAX: usize = 2_000;
/// Maximum number of dependencies that are followed in search of a cycle.
const DEPENDENCIES_SEARCHED_MAX: usize = 100_000;
/// Maximum number of jobs listed in an error message.
const LISTED_JOBS_MAX: usize = 10;

/// Rejects a spec with unknown upstream jobs, with a dependency cycle, or without a task that others depend on.
pub(super) fn check_after(
    cx: &Change<'_>,
    tenant: TenantHandle,
    existing: Option<JobHandle>,
    spec: &JobSpec,
) -> Result<(), Rejection> {
    if let Some((_, error)) = find_after_error(cx.state, tenant, spec) {
        return Err(Rejection::Invalid(error));
    }

    // Only a change to an existing job can break the jobs that depend on it.
    let Some(job) = existing else { return Ok(()) };
    if let Some(error) = find_removed_task(cx.state, job, spec) {
        return Err(Rejection::Invalid(error));
    }
    if let Some((_, error)) = find_broken_callers(cx.state, job, spec).next() {
        return Err(Rejection::Invalid(error));
    }
    Ok(())
}

/// Returns the downstream jobs that a change to this job must not break. That excludes drafts (jobs that were
/// tried but never applied) without unfinished runs, because they are validated again when they are applied.
pub(in crate::runs) fn dependents_of(state: &State, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
    state.downstream_of(job).filter(move |downstream| {
        !state.job(*downstream).draft || state.index.active_runs_of(*downstream).next().is_some()
    })
}

/// Rejects deletion of a job that has downstream jobs.
pub(super) fn check_no_downstream_jobs(cx: &Change<'_>, handle: JobHandle) -> Result<(), Rejection> {
    let downstream_jobs: Vec<String> = dependents_of(cx.state, handle)
        .take(LISTED_JOBS_MAX)
        .map(|downstream| format!("`{}`", cx.state.job(downstream).name))
        .collect();
    if downstream_jobs.is_empty() {
        return Ok(());
    }

    let name = &cx.state.job(handle).name;
    let by = downstream_jobs.join(", ");
    Err(Rejection::JobHasDownstream(format!(
        "downstream jobs ({by}) would never run again without job `{name}`"
    )))
}

/// Returns the jobs with a task that runs or waits for this job.
fn callers_of(state: &State, job: JobHandle) -> impl Iterator<Item = &Job> {
    let job = state.job(job);
    let key = |caller| (job.tenant, job.name.clone(), JobHandle(caller));
    state.index.callers().range(key(0)..=key(u64::MAX)).map(|(.., caller)| state.job(*caller))
}

/// Rejects the deletion of a job that another job calls.
pub(in crate::runs) fn check_not_called(state: &State, job: JobHandle) -> Result<(), Rejection> {
    let record = state.job(job);
    // If both jobs were derived from job templates, the same check of the templates has covered them.
    let caller = callers_of(state, job).find(|caller| caller.template.is_none() || record.template.is_none());
    let Some(caller) = caller else { return Ok(()) };

    Err(Rejection::InUse(format!(
        "cannot delete job `{}`: a task of job `{}/{}` runs it or waits for it; change or delete that job first",
        record.name,
        state.tenant(caller.tenant).name,
        caller.name
    )))
}

/// Returns the jobs that can run a job as a child now, but could not run its new version, each with an error message.
pub fn find_broken_callers<'a>(
    state: &'a State,
    job: JobHandle,
    spec: &'a JobSpec,
) -> impl Iterator<Item = (&'a str, String)> {
    let old = state.spec(state.job(job).spec);
    // Unless the interface has changed, there is no need to read the callers.
    let may_break = old.params != spec.params
        || !old.tasks.iter().map(|task| &task.name).eq(spec.tasks.iter().map(|task| &task.name));

    callers_of(state, job).take_while(move |_| may_break).filter_map(move |caller| {
        let calls = state.spec(caller.spec).tasks.iter().filter_map(|task| task.child_job());
        let mut working = calls.filter(|call| call.name == spec.name && call.mismatch(old).is_none());
        let cause = working.find_map(|call| call.mismatch(spec))?;
        let name = caller.name.as_str();
        Some((
            name,
            format!("job `{name}` could no longer run this job, because {cause}; change `{name}` first"),
        ))
    })
}

/// Returns an error message if a new version of a job lacks a task that a downstream job depends on.
pub fn find_removed_task(state: &State, job: JobHandle, spec: &JobSpec) -> Option<String> {
    dependents_of(state, job).find_map(|downstream| {
        let task = missing_task(spec, required_tasks(state, job, downstream))?;
        let name = &state.job(downstream).name;
        Some(format!("job `{name}` would never run again without task `{task}`; change its `after` first"))
    })
}

fn missing_task<'a>(spec: &JobSpec, required: &'a [String]) -> Option<&'a String> {
    let mut missing: BTreeSet<&String> = required.iter().collect();
    for task in spec.tasks.iter().filter(|task| task.role == TaskRole::Main) {
        missing.remove(&task.name);
    }
    missing.pop_first()
}

/// Validates a job's `after` list. On failure, returns the index of the offending job name and an error
/// message.
pub fn find_after_error(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Option<(usize, String)> {
    let after = spec.after.as_ref()?;
    if after.on != UpstreamResult::Succeeded && (after.join != JoinPolicy::SameRun || spec.schedule.is_some())
    {
        let message = format!(
            "`on: {}` triggers the job after each upstream run and cannot be combined with `join` \
             or `schedule`",
            after.on.as_str()
        );
        return Some((0, message));
    }

    let window = after.join == JoinPolicy::Window;
    if window != spec.schedule.is_some() {
        let message = if window {
            "`join: window` requires a `schedule` to define where each window ends"
        } else {
            "a job with both `schedule` and `after` requires `join: window`; otherwise it would \
        start twice"
        };
        return Some((0, message.to_owned()));
    }
    if after.allow_gaps && !window {
        return Some((0, "`allow_gaps` applies only to `join: window`; remove it".to_owned()));
    }

    for (position, upstream) in after.jobs.iter().enumerate() {
        if let Some(message) = find_upstream_error(state, tenant, spec, after, upstream) {
            return Some((position, message));
        }
    }

    // Only new dependencies of a job that has downstream jobs can close a cycle. Even a new job can have some,
    // because a draft may name a job that was deleted.
    let edge = |downstream| (tenant, spec.name.clone(), JobHandle(downstream));
    let has_downstream = state.index.downstream().range(edge(0)..=edge(u64::MAX)).next().is_some();
    let existing = state.job_named(tenant, &spec.name);
    let old_after = existing.and_then(|job| state.spec(state.job(job).spec).after.as_ref());
    let before = old_after.map_or(&[][..], |after| &after.jobs);
    if !has_downstream || after.jobs.iter().all(|name| before.contains(name)) {
        return None;
    }

    find_cycle(state, tenant, &spec.name, after).map(|message| (0, message))
}

/// Returns an error message if a job cannot run after the job named `upstream`.
fn find_upstream_error(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
    after: &UpstreamJobs,
    upstream: &str,
) -> Option<String> {
    if upstream == spec.name {
        let message =
            "a job cannot depend on itself; to wait for its previous run, set `depends_on_past: true`";
        return Some(message.to_owned());
    }

    let Some(handle) = state.job_named(tenant, upstream) else {
        return Some(format!("job `{upstream}` not found in this tenant; submit it first"));
    };
    if state.service(handle).is_some() {
        return Some(format!("`{upstream}` is a service, which never finishes; remove it from `after`"));
    }
    if state.is_template(handle) != spec.is_template() {
        return Some(format!(
            "this job and `{upstream}` would run in different tenants; set `for_each_tenant` in both or in neither"
        ));
    }

    let upstream_spec = state.spec(state.job(handle).spec);
    if let Some(task) = missing_task(upstream_spec, after.tasks_of(upstream)) {
        return Some(format!("job `{upstream}` has no task `{task}` in its `tasks`"));
    }
    if after.join == JoinPolicy::Window && date_sources(state, handle).is_empty() {
        return Some(format!(
            "`join: window` requires upstream job `{upstream}` to have a schedule, or to run after jobs that have one"
        ));
    }

    let others = state.downstream_of(handle).filter(|other| state.job(*other).name != spec.name);
    let (limit, remedy) = if state.is_at_level_1() {
        (AFTER_MAX, "`berth operator upgrade finalize` raises the limit")
    } else {
        (DOWNSTREAM_JOBS_MAX, "let some of them follow a job in between")
    };
    if others.count() >= limit {
        return Some(format!("job `{upstream}` would have more than {limit} downstream jobs; {remedy}"));
    }
    None
}

/// Searches for a path from the job's upstream jobs back to the job. Returns an error message if there is one, or if
/// the search takes too long.
fn find_cycle(state: &State, tenant: TenantHandle, job: &str, after: &UpstreamJobs) -> Option<String> {
    let mut searched = 0;
    // Maps each visited job to the downstream job it was reached from.
    let mut visited: BTreeMap<&str, &str> =
        after.jobs.iter().map(|upstream| (upstream.as_str(), job)).collect();
    let mut pending: Vec<&str> = visited.keys().copied().collect();

    while let Some(name) = pending.pop() {
        let Some(handle) = state.job_named(tenant, name) else { continue };
        for next in state.spec(state.job(handle).spec).after.iter().flat_map(|after| &after.jobs) {
            searched += 1;
            if searched > DEPENDENCIES_SEARCHED_MAX {
                return Some(format!(
                    "cannot check for dependency cycles: the upstream jobs have more than \
                     {DEPENDENCIES_SEARCHED_MAX} dependencies; add this dependency before those of its downstream jobs"
                ));
            }

            if next == job {
                let path = cycle_path(&visited, job, name);
                return Some(format!("dependency cycle between jobs: {}", path.join(" after ")));
            }

            if !visited.contains_key(next.as_str()) {
                visited.insert(next, name);
                pending.push(next);
            }
        }
    }
    None
}

/// Lists a cycle from `job` through `last` back to `job`, abbreviating a long one. `reached_from` maps each job to the
/// downstream job from which the search has reached it.
fn cycle_path<'a>(reached_from: &BTreeMap<&'a str, &'a str>, job: &'a str, last: &'a str) -> Vec<&'a str> {
    let mut path = vec![job, last];
    let mut current = last;
    while let Some(&downstream) = reached_from.get(current)
        && downstream != job
    {
        path.push(downstream);
        current = downstream;
    }
    path.push(job);
    path.reverse();

    // The ellipsis and the final job take two of the places.
    if path.len() > LISTED_JOBS_MAX {
        path.splice(LISTED_JOBS_MAX - 2..path.len() - 1, ["..."]);
    }
    path
}
