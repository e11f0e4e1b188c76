//! Checks which jobs a job may follow, and that a job which others follow stays.

use std::collections::BTreeMap;

use berth_types::command::reply::Refusal;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{AFTER_MAX, After, JobSpec, Join, Upon};

use crate::State;
use crate::apply::Change;

impl Change<'_> {
    /// Refuses a spec that follows unknown jobs or, through others, itself.
    pub(super) fn check_after(&self, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Refusal> {
        match mistake_in_after(self.state, tenant, spec) {
            Some((_, mistake)) => Err(Refusal::Invalid(mistake)),
            None => Ok(()),
        }
    }

    /// Refuses to delete a job that others follow.
    pub(super) fn check_not_followed(&self, handle: JobHandle) -> Result<(), Refusal> {
        let followers: Vec<String> = self
            .state
            .followers_of(handle)
            .take(10)
            .map(|follower| format!("`{}`", self.state.job(follower).name))
            .collect();
        match followers.is_empty() {
            true => Ok(()),
            false => {
                let name = &self.state.job(handle).name;
                let by = followers.join(", ");
                Err(Refusal::JobFollowed(format!("{by} would never start again after `{name}`")))
            }
        }
    }
}

/// Finds what is wrong with the jobs that a job follows: the position of a name, and a message.
pub fn mistake_in_after(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Option<(usize, String)> {
    let after = spec.after.as_ref()?;
    if after.on != Upon::Succeeded && (after.join != Join::SameRun || spec.schedule.is_some()) {
        let message =
            format!("`on: {}` starts the job after each run, without `join` or `schedule`", after.on.word());
        return Some((0, message));
    }
    let window = after.join == Join::Window;
    if window != spec.schedule.is_some() {
        let message = match window {
            true => "`join: window` needs a `schedule`, whose instants are the ends of the windows",
            false => "a job with a `schedule` needs `join: window`; otherwise it would start twice",
        };
        return Some((0, message.to_owned()));
    }
    for (place, first) in after.jobs.iter().enumerate() {
        if *first == spec.name {
            return Some((place, "a job cannot follow itself".to_owned()));
        }
        let Some(handle) = state.job_named(tenant, first) else {
            return Some((place, format!("there is no job `{first}` in the tenant; submit it first")));
        };
        if window && state.spec(state.job(handle).spec).schedule.is_none() {
            return Some((place, format!("`{first}` has no schedule, so it has no instants in a window")));
        }
        let others = state.followers_of(handle).filter(|other| state.job(*other).name != spec.name);
        if others.count() >= AFTER_MAX {
            return Some((place, format!("{AFTER_MAX} jobs follow `{first}` already, which is the most")));
        }
    }
    let circle = circle(state, tenant, &spec.name, after)?;
    Some((0, format!("the jobs would follow each other in a circle: {circle}")))
}

/// Finds a way from the jobs that a job follows back to the job itself.
fn circle(state: &State, tenant: TenantHandle, job: &str, after: &After) -> Option<String> {
    // For each job that was found, the one that follows it.
    let mut found: BTreeMap<&str, &str> = after.jobs.iter().map(|first| (first.as_str(), job)).collect();
    let mut left: Vec<&str> = found.keys().copied().collect();
    while let Some(name) = left.pop() {
        let Some(handle) = state.job_named(tenant, name) else { continue };
        for next in state.spec(state.job(handle).spec).after.iter().flat_map(|after| &after.jobs) {
            if next == job {
                let mut way = vec![job, name];
                while let Some(follower) = found.get(way[way.len() - 1]).filter(|name| **name != job) {
                    way.push(follower);
                }
                way.push(job);
                way.reverse();
                return Some(way.join(" after "));
            }
            if !found.contains_key(next.as_str()) {
                found.insert(next, name);
                left.push(next);
            }
        }
    }
    None
}
