//! Warnings about job dependencies (`after`) that are valid but probably unintended.
//!
//! A job that runs after several upstream jobs is a *join*. A join by date starts when all of them have
//! succeeded for the same day if they are daily, and otherwise for the same scheduled time. If one runs hourly on the
//! hour and another at half past, their times never match, and the job never starts.
//!
//! The checks run when a spec is validated, on the graph of jobs as it would be afterwards. That includes the
//! *batch*: the other jobs that the client applies together with this one. Searching schedules can be
//! expensive, so it is bounded by a `SearchBudget`, and a search that exhausts the budget gives no warning.

use std::collections::{BTreeMap, BTreeSet};

use berth_calendar::{CompiledSchedule, ScheduleCache, SearchBudget};
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{Calendar, JobSpec, JobTriggers, Schedule, UpstreamJobs, UpstreamResult};
use berth_types::time::{Millis, Timestamp};

use super::violation;

/// Maximum number of iterations when searching for a scheduled time common to all schedules.
const ITERATIONS_MAX: usize = 1_000;
/// Maximum number of jobs that one search visits.
const VISITED_MAX: usize = 200;

/// Warns if the job, or one that depends on it, would never start once the spec and its batch are applied.
pub(super) fn warnings(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
    batch: &[JobTriggers],
    now: Timestamp,
) -> Vec<FieldViolation> {
    // The batch takes precedence, because a client leaves the upstream jobs that do not exist yet out of the spec.
    let from_spec = JobTriggers::from(spec);
    let mut changed: BTreeMap<&str, &JobTriggers> =
        batch.iter().map(|job| (job.name.as_str(), job)).collect();
    let spec: &JobTriggers = changed.get(spec.name.as_str()).copied().unwrap_or(&from_spec);
    changed.insert(spec.name.as_str(), spec);

    let mut budget = SearchBudget::default();
    let mut graph = Graph { state, tenant, changed, now, budget: &mut budget };
    let mut warnings = Vec::new();
    let mut warn = |path: &str, message: String, help: &str| {
        warnings.push(violation(path.into(), Code::ScheduleRange, message, help, Severity::Warning));
    };

    if let Some(after) = &spec.after {
        if let Some(draft) = after.jobs.iter().find(|name| graph.stays_draft(name)) {
            let message = format!("upstream job `{draft}` has inactive triggers, so it starts no runs");
            warn("after", message, "activate them with `berth job apply`");
        }
        if let Some(manual) = graph.find_manual_member(after) {
            let message =
                format!("upstream job `{manual}` has no trigger, so this job waits until someone runs it");
            warn("after", message, "give that job a trigger, or remove it from `after`");
        }
    }

    if let Some(conflict) = graph.find_conflict(&spec.name) {
        let help = "set `join: latest` to start this job whenever all upstream jobs have succeeded since its \
            last run";
        warn("after", format!("{conflict}, so this job would never start"), help);
        return warnings;
    }

    check_downstream(&mut graph, spec, warn);
    warnings
}

/// Calls `warn` with a field's path, a message and a remedy for each downstream job that `spec` would keep from starting.
fn check_downstream(graph: &mut Graph<'_>, spec: &JobTriggers, mut warn: impl FnMut(&str, String, &str)) {
    let state = graph.state;
    let Some(job) = state.job_named(graph.tenant, &spec.name) else { return };
    let old = state.spec(state.job(job).spec);
    if old.schedule == spec.schedule && old.after == spec.after {
        return;
    }

    let path = if spec.schedule.is_some() { "schedule" } else { "name" };
    let loses_schedule = old.schedule.is_some() && spec.schedule.is_none();
    for downstream in state.triggered_by(job).map(|downstream| state.job(downstream)) {
        let Some(triggers) = graph.triggers(&downstream.name) else { continue };
        if !triggers.after.is_some_and(|after| after.jobs.contains(&spec.name)) {
            continue;
        }

        // A downstream job with a schedule has `join: window`, which reads this job's scheduled times.
        let needs_schedule = triggers.schedule.is_some();
        if spec.on_demand || (loses_schedule && needs_schedule) {
            let message = format!(
                "job `{}` runs after this job, and would no longer start automatically",
                downstream.name
            );
            warn(path, message, "keep this job's trigger, or change that job's `after`");
        }
    }

    for downstream in descendants(state, job) {
        let name = &state.job(downstream).name;
        // A job in the batch gets a warning of its own.
        if graph.changed.contains_key(name.as_str()) {
            continue;
        }

        if let Some(conflict) = graph.find_conflict(name) {
            let help = format!("unless the other schedules change as well, set `join: latest` in `{name}`");
            warn(path, format!("{conflict}, so job `{name}` would never start"), &help);
        }
    }
}

/// Returns a job's direct and indirect downstream jobs, up to a limit.
fn descendants(state: &State, job: JobHandle) -> BTreeSet<JobHandle> {
    let mut found = BTreeSet::new();
    let mut pending = vec![job];
    while found.len() < VISITED_MAX
        && let Some(job) = pending.pop()
    {
        for downstream in state.triggered_by(job) {
            if found.insert(downstream) {
                pending.push(downstream);
            }
        }
    }
    found
}

/// A tenant's jobs as they would be once `changed` is applied.
struct Graph<'a> {
    state: &'a State,
    tenant: TenantHandle,
    changed: BTreeMap<&'a str, &'a JobTriggers>,
    now: Timestamp,
    budget: &'a mut SearchBudget,
}

/// The triggers of a job in a [`Graph`], whether it is registered or about to change.
struct Triggers<'a> {
    schedule: Option<&'a Schedule>,
    after: Option<&'a UpstreamJobs>,
    on_demand: bool,
}

impl<'a> Graph<'a> {
    fn triggers(&self, name: &str) -> Option<Triggers<'a>> {
        if let Some(job) = self.changed.get(name).copied() {
            return Some(Triggers {
                schedule: job.schedule.as_ref(),
                after: job.after.as_ref(),
                on_demand: job.on_demand,
            });
        }

        let state = self.state;
        let spec: &JobSpec = state.spec(state.job(state.job_named(self.tenant, name)?).spec);
        Some(Triggers {
            schedule: spec.schedule.as_ref(),
            after: spec.after.as_ref(),
            on_demand: spec.is_only_run_on_demand(),
        })
    }

    /// Returns whether a job's triggers are inactive because it has never been applied, and it is not being
    /// applied now.
    fn stays_draft(&self, name: &str) -> bool {
        let job = self.state.job_named(self.tenant, name);
        !self.changed.contains_key(name) && job.is_some_and(|job| self.state.has_inactive_triggers(job))
    }

    /// Finds a job without a trigger that is joined with one that has a trigger.
    fn find_manual_member(&self, after: &'a UpstreamJobs) -> Option<&'a String> {
        let is_manual = |name: &str| self.triggers(name).map(|job| job.on_demand);
        let has_automatic_member = after.jobs.iter().any(|name| is_manual(name) == Some(false));
        if after.on != UpstreamResult::Succeeded || !has_automatic_member {
            return None;
        }
        after.jobs.iter().find(|name| is_manual(name) == Some(true))
    }

    /// Returns the upstream jobs that must all succeed for the same logical date.
    fn join(&self, name: &str) -> Option<&'a UpstreamJobs> {
        self.triggers(name)?.after.filter(|after| after.joins_by_date())
    }

    /// Returns a message if the schedules from which a join gets its logical dates have no time in common.
    ///
    /// An upstream job without a schedule inherits its dates, so the search continues upstream until it finds
    /// schedules. `None` means that there is no conflict, or that the question could not be decided.
    fn find_conflict(&mut self, name: &str) -> Option<String> {
        let after = self.join(name).filter(|after| after.jobs.len() > 1)?;
        let mut pending: Vec<&str> = after.jobs.iter().rev().map(String::as_str).collect();
        let mut visited = BTreeSet::new();
        let mut sources = Vec::new();
        let mut plans = Vec::new();

        while visited.len() < VISITED_MAX
            && let Some(name) = pending.pop()
        {
            if !visited.insert(name) {
                continue;
            }

            if let Some(schedule) = self.triggers(name)?.schedule {
                let owner = self.state.schedule_owner(self.tenant, name, &schedule.when);
                plans.push((self.budget.compile(&schedule.when, owner)?, schedule.when.timezone.as_str()));
                sources.push(name);
            } else if let Some(after) = self.join(name) {
                pending.extend(after.jobs.iter().rev().map(String::as_str));
            }
        }

        if share_period(&plans, self.now, self.budget)? {
            return None;
        }
        Some(format!("upstream jobs {} have no day or scheduled time in common", sources.join(" and ")))
    }
}

/// Returns whether the daily schedules share a day, and the first of them shares a time with all other schedules. Each
/// schedule comes with its time zone. Returns `None` if that could not be decided.
fn share_period(
    plans: &[(CompiledSchedule, &str)],
    now: Timestamp,
    budget: &mut SearchBudget,
) -> Option<bool> {
    const DAY_MS: u64 = 86_400_000;
    let clock = ScheduleCache::default();

    let mut by_time = Vec::new();
    let mut shared_days: Option<BTreeSet<u64>> = None;
    for (plan, zone) in plans {
        let mut days = BTreeSet::new();
        let mut is_daily = true;
        let mut after = now;
        while is_daily && days.len() < ITERATIONS_MAX {
            let Some(time) = budget.next_after(plan, after) else { break };
            is_daily = days.insert(clock.wall_clock(zone, time).0 / DAY_MS);
            after = time;
        }

        match &mut shared_days {
            Some(shared) if is_daily => shared.retain(|day| days.contains(day)),
            None if is_daily => {
                shared_days = Some(days);
                by_time.push(plan);
            }
            Some(_) | None => by_time.push(plan),
        }
    }

    if budget.is_exhausted() {
        return None;
    }
    Some(share_scheduled_time(&by_time, now, budget)? && shared_days.is_none_or(|days| !days.is_empty()))
}

/// Returns whether the schedules have a scheduled time in common, or `None` if one of them runs out of
/// scheduled times during the search, or the budget does.
///
/// This is a leapfrog intersection. For schedules of every 4 and every 6 hours, starting at 01:00, the
/// candidate moves to 04:00, 06:00, 08:00 and 12:00, which both accept. Schedules that have not met after
/// `ITERATIONS_MAX` rounds are assumed never to meet.
fn share_scheduled_time(
    plans: &[&CompiledSchedule],
    now: Timestamp,
    budget: &mut SearchBudget,
) -> Option<bool> {
    // Advance each schedule to its first time at or after `latest`. If none moves it, they all include that time.
    let mut latest = now;
    for _ in 0..ITERATIONS_MAX {
        let before = latest;
        for plan in plans {
            latest = budget.next_after(plan, latest - Millis(1))?;
        }
        if latest == before {
            return Some(true);
        }
    }
    Some(false)
}

#[cfg(test)]
mod tests {
    use berth_state::testing::{Cluster, submit};

    use super::*;

    const AT_THREE: &str = "schedule: { cron: '0 3 * * *' }";

    fn job(name: &str, trigger: &str) -> JobSpec {
        let tasks = "tasks: [{ name: t, exec: { command: [date] } }]";
        let text = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\n{trigger}\n{tasks}\n");
        berth_spec::parse(text.as_bytes(), name)
            .unwrap_or_else(|report| panic!("{}", report.render(false)))
            .job
    }

    #[test]
    fn batch_is_judged_as_a_whole() {
        let half_past = "schedule: { cron: '30 * * * *' }";
        let mut cluster = Cluster::new();
        for (name, trigger) in [("a", AT_THREE), ("b", AT_THREE), ("join", "after: [a, b]")] {
            cluster.execute(submit(job(name, trigger), None));
        }
        cluster.run(job("draft", AT_THREE));
        let tenant = cluster.state.tenant_named("default").unwrap();

        for (jobs, expected) in [
            ([("a", half_past), ("b", half_past)], [0, 0]),
            ([("a", half_past), ("b", AT_THREE)], [1, 0]),
            ([("a", half_past), ("join", "after: [a, b]")], [0, 1]),
            ([("a", ""), ("join", "after: [b]")], [0, 0]),
            ([("new", half_past), ("join", "after: [a, new]")], [0, 1]),
            ([("new", ""), ("join", "after: [a, new]")], [0, 1]),
            ([("new", ""), ("join", "after: [new]")], [0, 0]),
            ([("new", ""), ("join", "after: [draft]")], [0, 1]),
            ([("draft", AT_THREE), ("join", "after: [draft]")], [0, 0]),
        ] {
            let specs = jobs.map(|(name, trigger)| job(name, trigger));
            let batch = specs.each_ref().map(JobTriggers::from);
            let counts = specs.map(|spec| warnings(&cluster.state, tenant, &spec, &batch, cluster.now).len());
            assert_eq!(counts, expected, "{jobs:?}");
        }
    }

    #[test]
    fn daily_jobs_need_only_a_day_in_common() {
        let mut cluster = Cluster::new();
        let tenant = cluster.state.tenant_named("default").unwrap();
        for (a, b, is_disjoint) in [
            ("0 2 * * *", "0 3 * * *", false),
            ("0 2 1 * *", "0 3 * * MON", false),
            ("0 2 * * *", "0 * * * *", false),
            ("0 2 * * TUE", "0 2 * * MON", true),
            ("30 2 * * *", "0 * * * *", true),
        ] {
            for (name, cron) in [("a", a), ("b", b)] {
                cluster.execute(submit(job(name, &format!("schedule: {{ cron: '{cron}' }}")), None));
            }
            let found = warnings(&cluster.state, tenant, &job("join", "after: [a, b]"), &[], cluster.now);
            assert_eq!(found.len(), usize::from(is_disjoint), "{a} and {b}");
        }
    }

    #[test]
    fn change_rechecks_the_jobs_that_depend_on_it() {
        let mut cluster = Cluster::new();
        for (name, trigger) in [
            ("orders", AT_THREE),
            ("users", AT_THREE),
            ("clean", "after: [users]"),
            ("report", "after: [orders, clean]"),
        ] {
            cluster.execute(submit(job(name, trigger), None));
        }
        let tenant = cluster.state.tenant_named("default").unwrap();

        for (name, trigger, count) in [
            ("orders", "schedule: { cron: '30 * * * *' }", 1),
            ("users", "schedule: { cron: '30 * * * *' }", 1),
            ("orders", "schedule: { cron: '30 2 * * *' }", 0),
            ("orders", "", 1),
            ("orders", "schedule: { cron: '0 * * * *' }", 0),
            ("orders", "after: [users]", 0),
        ] {
            let found = warnings(&cluster.state, tenant, &job(name, trigger), &[], cluster.now);
            assert_eq!(found.len(), count, "{name} with {trigger}: {found:?}");
            assert!(found.iter().all(|warning| warning.message.contains("job `report`")), "{found:?}");
        }
    }
}
