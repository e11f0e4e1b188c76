//! Checks the health of all jobs in turn, a slice at a time (`docs/design/notifications.md#stalls`).
//!
//! A pass over all jobs begins every few seconds. Tenants take turns within it, so one with many jobs or expensive
//! checks delays only its own. A check that finds nothing new proposes nothing, so an idle cluster writes no entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use berth_state::State;
use berth_types::command::StallReport;
use berth_types::encoding::stored::footprint;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::Calendar;
use berth_types::time::{Millis, Timestamp};

use crate::explain::lasting_obstacle;
use crate::health::{self, Diagnosis};

/// The time between the beginnings of two passes.
const PASS_INTERVAL: Millis = Millis::from_secs(5);
/// The work of one slice, in records read. An idle job costs one.
const SLICE_WORK: usize = 500;
/// The work of one tenant's turn.
const TURN_WORK: usize = 50;
/// The checks rest for a millisecond after this much work, which bounds their share of the leader's time.
const WORK_PER_MS: usize = 10;
/// The size of the reports after which a slice ends, in bytes.
const COMMAND_BYTES_MAX: u64 = 128 << 10;

/// The leader's position in its passes over the jobs.
#[derive(Debug, Default)]
pub struct HealthChecks {
    /// The tenants that the pass has not finished, each with the name of its next job.
    turns: VecDeque<(TenantHandle, String)>,
    /// The tenants whose last turn took much work, each with the time until which it rests.
    resting: BTreeMap<TenantHandle, Millis>,
    next_pass: Millis,
    next_slice: Millis,
}

impl HealthChecks {
    /// Waits before the first pass, so that the nodes can report what has finished while there was no leader.
    pub fn new(monotonic: Millis) -> HealthChecks {
        HealthChecks { next_slice: monotonic + PASS_INTERVAL, ..HealthChecks::default() }
    }

    /// Checks the next jobs if it is time, and returns what has changed. `now` is cluster time.
    pub fn due(
        &mut self,
        state: &State,
        calendar: &mut dyn Calendar,
        now: Timestamp,
        monotonic: Millis,
    ) -> Vec<StallReport> {
        if monotonic < self.next_slice {
            return Vec::new();
        }
        if monotonic >= self.next_pass {
            self.begin_pass(state);
            self.next_pass = monotonic + PASS_INTERVAL;
        }

        let mut slice = Slice::default();
        while slice.work < SLICE_WORK
            && slice.bytes < COMMAND_BYTES_MAX
            && let Some((tenant, from)) = self.next_turn(monotonic)
        {
            let before = slice.work;
            let next = slice.take_turn(state, calendar, now, tenant, from);
            let work = slice.work - before;
            if work > SLICE_WORK {
                self.resting.insert(tenant, monotonic + Millis((work / WORK_PER_MS) as u64));
            }
            self.turns.extend(next.map(|next| (tenant, next)));
        }

        // A tenant rests for its own expensive checks, so the others wait for only a small part of that.
        let excess = slice.work.saturating_sub(SLICE_WORK);
        let rested = monotonic + Millis(((SLICE_WORK + excess / 20) / WORK_PER_MS) as u64);
        self.next_slice = if self.turns.is_empty() { rested.max(self.next_pass) } else { rested };
        slice.reports
    }

    /// Takes the turn of the next tenant that is not resting.
    fn next_turn(&mut self, monotonic: Millis) -> Option<(TenantHandle, String)> {
        self.resting.retain(|_, until| *until > monotonic);
        let position = self.turns.iter().position(|(tenant, _)| !self.resting.contains_key(tenant))?;
        self.turns.remove(position)
    }

    /// Starts over with the tenants that have finished the previous pass.
    fn begin_pass(&mut self, state: &State) {
        let unfinished: BTreeSet<TenantHandle> = self.turns.iter().map(|(tenant, _)| *tenant).collect();
        let tenants = state.index().tenants().values().filter(|tenant| !unfinished.contains(tenant));
        self.turns.extend(tenants.map(|tenant| (*tenant, String::new())));
    }
}

#[derive(Default)]
struct Slice {
    reports: Vec<StallReport>,
    work: usize,
    bytes: u64,
}

impl Slice {
    /// Checks some of a tenant's jobs, and returns the name of the next one.
    fn take_turn(
        &mut self,
        state: &State,
        calendar: &mut dyn Calendar,
        now: Timestamp,
        tenant: TenantHandle,
        from: String,
    ) -> Option<String> {
        self.work += 1;
        let until = self.work + TURN_WORK;

        let jobs = state.index().jobs().range((tenant, from)..);
        for ((_, name), job) in jobs.take_while(|((owner, _), _)| *owner == tenant) {
            if self.work >= until {
                return Some(name.clone());
            }

            let checked = health::check(state, calendar, lasting_obstacle, *job, now);
            self.work += checked.work;
            self.bytes += checked.report.as_ref().map_or(0, footprint);
            self.reports.extend(checked.report);
        }
        None
    }
}

/// Checks all jobs at once, which suits only a small state.
pub fn check_all(state: &State, calendar: &mut dyn Calendar, now: Timestamp) -> Vec<StallReport> {
    let jobs = state.index().jobs().values();
    jobs.filter_map(|job| health::check(state, calendar, lasting_obstacle, *job, now).report).collect()
}

/// Returns the typed causes and remedies of a job's stalls, with the obstacles that placement knows.
pub fn diagnose(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    now: Timestamp,
) -> Vec<Diagnosis> {
    health::diagnose(state, calendar, lasting_obstacle, job, now)
}

#[cfg(test)]
mod tests {
    use berth_state::testing::{Cluster, every, submit};
    use berth_types::command::{Command, TenantInTree, TenantSpec};
    use berth_types::fixtures::{SimpleCalendar, test_job, test_task};
    use berth_types::job_spec::{Constraint, JobSpec, Overlap, TaskSpec};

    use super::*;
    use crate::testing::Leader;

    const MONTH: Millis = Millis::from_secs(30 * 24 * 3600);

    fn monthly(name: &str, task: TaskSpec) -> JobSpec {
        JobSpec { schedule: every(MONTH, Overlap::Skip), ..test_job(name, vec![task]) }
    }

    fn limit_cpu(cluster: &mut Cluster, cpu: u64) {
        let limit = [("cpu".to_owned(), cpu)].into();
        cluster.execute(Command::apply_tenant(TenantSpec { limit, ..TenantInTree::new("default").spec }));
    }

    /// Lets the first run of a job come due after `change`, and returns what a check says ten minutes later.
    fn report_for(task: TaskSpec, change: fn(&mut Cluster)) -> Option<String> {
        let mut cluster = Cluster::new();
        cluster.node("n1");
        cluster.execute(submit(monthly("invoice", task), None));
        change(&mut cluster);
        cluster.sleep(MONTH);
        cluster.fire_all();
        assert_eq!(check_all(&cluster.state, &mut SimpleCalendar, cluster.now), []);

        cluster.sleep(Millis::from_secs(600));
        let report = check_all(&cluster.state, &mut SimpleCalendar, cluster.now).pop()?;
        Some(report.stalls[0].description.clone())
    }

    #[test]
    fn run_that_nothing_can_admit_is_reported_within_minutes() {
        let large = |cpu| TaskSpec { resources: [("cpu".to_owned(), cpu)].into(), ..test_task("t", &[]) };
        let constraints = vec![Constraint::parse("class == gpu").unwrap()];

        let text = report_for(TaskSpec { constraints, ..large(1000) }, |_| {}).unwrap();
        assert!(text.contains("class == gpu") && text.contains("berth run cancel"), "{text}");
        assert!(report_for(large(64_000), |_| {}).unwrap().contains("never fits"));
        assert!(
            report_for(large(2000), |cluster| limit_cpu(cluster, 1000))
                .unwrap()
                .contains("berth tenant apply")
        );

        // This task is merely pending.
        assert_eq!(report_for(large(1000), |_| {}), None);
    }

    #[test]
    fn task_that_finds_no_room_for_a_week_is_reported() {
        let mut cluster = Cluster::new();
        cluster.node("n1");
        cluster.run(test_job("crowded", vec![test_task("t", &[])]));
        cluster.execute(submit(test_job("crowded", vec![test_task("t", &[])]), None));

        for (days, reports) in [(6, 0), (8, 1)] {
            let now = cluster.now + Millis::from_secs(days * 24 * 3600);
            assert_eq!(check_all(&cluster.state, &mut SimpleCalendar, now).len(), reports);
        }
    }

    #[test]
    fn idle_jobs_cost_one_unit_each_and_delay_no_other_tenant() {
        let mut cluster = Cluster::new();
        cluster.execute(Command::replace_tenants(vec![TenantInTree::new("small")], false));
        for number in 0..SLICE_WORK + 1 {
            let spec = monthly(&format!("idle{number}"), test_task("t", &[]));
            berth_state::forecast::simulate(&mut cluster.state, submit(spec, None), cluster.now);
        }

        // The cluster has no node.
        let spec = JobSpec { tenant: "small".into(), ..test_job("stuck", vec![test_task("t", &[])]) };
        cluster.execute(submit(spec.clone(), None));
        cluster.run(spec);

        let now = cluster.now + MONTH;
        let mut checks = HealthChecks::default();
        assert_eq!(checks.due(&cluster.state, &mut SimpleCalendar, now, Millis(0)).len(), 1);
        assert_eq!(checks.turns.len(), 1);
        assert_eq!(checks.due(&cluster.state, &mut SimpleCalendar, now, Millis(100)), []);
        assert_eq!((checks.turns.len(), checks.next_slice), (0, PASS_INTERVAL));
    }
}
