//! Doubles one dimension of a workload at a time, and reports how the CPU time of the state machine and the planner
//! grows. A factor of 2 is linear, and 4 is quadratic.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use berth_planner::placement::Planner;
use berth_state::testing::submit;
use berth_state::timers;
use berth_types::command::event::StateEvent;
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, NodeReport, RetentionUpdate, TenantInTree,
};
use berth_types::fixtures::{service, test_job, test_node, test_task};
use berth_types::id::RequestId;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, JobSpec, TaskSpec};
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::baseline::{Baseline, thread_cpu_nanos};
use crate::in_process::state::driver::{Driver, Measurement};
use crate::report::row::{Kind, Row};
use crate::report::{Report, Size};

/// The growth of n log n at these sizes, with some room for cache misses.
const TARGET: f64 = 2.5;
/// A workload is repeated for this long, because the kernel updates a thread's CPU time only every few milliseconds.
const DURATION_MIN: Duration = Duration::from_millis(300);
const NODES: u32 = 8;
const PASS_SIZE: usize = 256;

/// Runs a workload of the given size, and checks that all of it was done.
type Workload = fn(&mut Cluster, u32) -> Result<()>;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    // Each row has a name, the smallest size and a workload. The result compares four times that size with
    // twice it.
    let dimensions: [(&str, u32, Workload); 6] = [
        ("tasks", size.pick(100_000, 500), tasks),
        ("outputs", size.pick(25_000, 500), outputs),
        ("jobs", size.pick(25_000, 200), jobs),
        ("tenants", size.pick(2_500, 100), tenants),
        // A tenant has addresses for 2,047 services.
        ("services", size.pick(500, 100), services),
        ("history", size.pick(10_000, 200), history),
    ];

    for (name, smallest, workload) in dimensions {
        report.section(name);
        let measure = |count: u32| {
            let seconds = cpu_seconds(workload, count).with_context(|| format!("cannot measure {name}"))?;
            report.note(&count.to_string(), &Kind::Time.format(seconds));
            anyhow::Ok(seconds)
        };

        measure(smallest)?;
        let half = Baseline::from_seconds("half the size", measure(2 * smallest)?);
        let whole = measure(4 * smallest)?;
        report.target(Row::time(name, whole, &half), TARGET);
    }
    Ok(())
}

fn cpu_seconds(workload: Workload, count: u32) -> Result<f64> {
    let started = Instant::now();
    let before = thread_cpu_nanos();
    let mut rounds = 0u32;
    while rounds == 0 || started.elapsed() < DURATION_MIN {
        workload(&mut Cluster::new(), count)?;
        rounds += 1;
    }

    let used = Duration::from_nanos(thread_cpu_nanos() - before);
    ensure!(!used.is_zero(), "the kernel does not report the CPU time of threads");
    Ok((used / rounds).as_secs_f64())
}

/// Runs one array.
fn tasks(cluster: &mut Cluster, count: u32) -> Result<()> {
    cluster.start([test_job("array", vec![array(count)])]);
    cluster.finish_tasks(count, "")
}

/// Runs an array, and a second one with a task for each of its outputs.
fn outputs(cluster: &mut Cluster, count: u32) -> Result<()> {
    let value = Template::parse("${task.value}").ok().context("the template is invalid")?;

    // Each task of the first array (position 0) outputs one `item`, so there are `2 * count` tasks in all.
    let mapped = TaskSpec {
        count: Count::LengthOf { task: 0, key: "item".into() },
        env: vec![("ITEM".into(), value)],
        ..test_task("mapped", &[0])
    };
    cluster.start([test_job("outputs", vec![array(count), mapped])]);
    cluster.finish_tasks(2 * count, "item=a\n")
}

/// Queues jobs in one tenant, and then runs them.
fn jobs(cluster: &mut Cluster, count: u32) -> Result<()> {
    cluster.start((0..count).map(|number| one_task(&format!("job-{number}"))));
    cluster.finish_tasks(count, "")
}

/// Creates tenants one by one, and runs a job in each.
fn tenants(cluster: &mut Cluster, count: u32) -> Result<()> {
    let names = || (0..count).map(|number| format!("tenant-{number}"));
    cluster.apply(names().map(|name| Command::replace_tenants(vec![TenantInTree::new(&name)], false)));
    cluster.start(names().map(|tenant| JobSpec { tenant, ..one_task("job") }));
    cluster.finish_tasks(count, "")
}

/// Starts services with one instance in one tenant.
fn services(cluster: &mut Cluster, count: u32) -> Result<()> {
    cluster.apply((0..count).map(|number| submit(service(&format!("web{number}"), 1), None)));
    let started = AttemptUpdate::Started { at: cluster.driver.now(), ports: Vec::new() };
    cluster.place_tasks(count, &started)
}

/// Runs one job many times, and then lets the details of its runs expire.
fn history(cluster: &mut Cluster, count: u32) -> Result<()> {
    for _ in 0..count {
        cluster.start([one_task("job")]);
        cluster.finish_tasks(1, "")?;
    }

    let retention = Millis::from_secs(60);
    cluster.driver.advance_to(cluster.driver.now() + retention);
    cluster.apply([Command::SetRetention(RetentionUpdate {
        succeeded: Some(retention),
        failed: None,
        bytes: None,
    })]);
    cluster.fire_timers();
    ensure!(cluster.driver.state().tables().runs().is_empty(), "some runs were not compacted");
    Ok(())
}

fn array(count: u32) -> TaskSpec {
    TaskSpec { count: Count::Fixed(count), ..test_task("work", &[]) }
}

fn one_task(name: &str) -> JobSpec {
    test_job(name, vec![test_task("work", &[])])
}

/// A state machine and a planner, with nodes that report at once.
pub(super) struct Cluster {
    pub(super) driver: Driver,
    planner: Planner,
}

impl Cluster {
    pub(super) fn new() -> Cluster {
        let driver = Driver::new();
        let planner = Planner::new(driver.state());
        let mut cluster = Cluster { driver, planner };
        cluster.apply((0..NODES).map(|number| {
            let mut node = test_node(&format!("node-{number}"));

            // With 512 cores each, the nodes hold 4,096 one-core tasks at once.
            node.facts.capacity.insert("cpu".into(), 512_000);
            Command::RegisterNode(node)
        }));
        cluster
    }

    pub(super) fn apply(&mut self, commands: impl IntoIterator<Item = Command>) -> Vec<StateEvent> {
        let commands: Vec<_> = commands.into_iter().map(|command| (None, command)).collect();
        let events = self.driver.apply(&commands, &mut Measurement::default());
        self.planner.observe(self.driver.state(), &events);
        events
    }

    /// Submits jobs, and starts a run of each.
    fn start(&mut self, specs: impl IntoIterator<Item = JobSpec>) {
        // Each submission advances the log index, so keys that start from it are never reused.
        let keys = (u128::from(self.driver.applied().index)..).map(RequestId);
        self.apply(specs.into_iter().zip(keys).map(|(spec, key)| submit(spec, Some(key))));
    }

    fn fire_timers(&mut self) {
        while timers::advance_needed(self.driver.state(), self.driver.now()) {
            self.apply([Command::Advance]);
        }
    }

    /// Lets all tasks succeed with this output.
    fn finish_tasks(&mut self, expected: u32, output: &str) -> Result<()> {
        let at = self.driver.now();
        let ended = AttemptUpdate::Ended {
            reason: EndReason::Succeeded,
            started: Some(at),
            at,
            output: output.into(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: None,
        };

        self.place_tasks(expected, &ended)?;
        ensure!(self.driver.state().index().active_runs().is_empty(), "some runs have not finished");
        Ok(())
    }

    /// Places tasks until none is pending, and reports `update` for each.
    pub(super) fn place_tasks(&mut self, expected: u32, update: &AttemptUpdate) -> Result<()> {
        let mut placed = 0;
        loop {
            self.fire_timers();
            let size = self.planner.min_pass_size().max(PASS_SIZE);
            let placements = self.planner.pass(self.driver.state(), size);
            if placements.is_empty() {
                break;
            }

            let batches = placements.chunks(PASS_SIZE).map(|chunk| Command::Place(chunk.to_vec()));
            let events = self.apply(batches);

            // Each node numbers its reports consecutively.
            let mut sequences = BTreeMap::new();
            let mut commands = Vec::new();
            for event in events {
                let StateEvent::AttemptPlaced { attempt, node } = event else { continue };
                ensure!(self.driver.state().attempt(attempt).is_live(), "a task failed when it was placed");

                let record = self.driver.state().node(node);
                let sequence = sequences.entry(node).or_insert(record.reported);
                *sequence += 1;
                let reports = vec![AttemptReport { sequence: *sequence, attempt, update: update.clone() }];
                commands.push(Command::Report(NodeReport {
                    node,
                    epoch: record.epoch,
                    journal: record.journal,
                    reports,
                }));
                placed += 1;
            }
            self.apply(commands);
        }

        ensure!(placed == expected, "{placed} of {expected} tasks were placed");
        Ok(())
    }
}
