//! Deterministic workloads for the hot paths of the scheduler. None uses a clock, a thread or I/O.
//!
//! Their allocations and instructions are counted and compared with a committed table, to catch regressions.
//! Each `prepare` function does the setup, and returns a closure with the work to measure.

use std::any::Any;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_planner::placement::Planner;
use berth_state::apply::apply;
use berth_state::testing::submit;
use berth_state::{State, snapshot};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Applied, Reply};
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, Envelope, NodeReport, Origin, Submit, TRANSITIONS_MAX,
    TenantInTree,
};
use berth_types::encoding::level;
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, EntryId, RequestId};
use berth_types::job_spec::{Count, JobSpec, Overlap, Pattern, Recurrence, Schedule, TaskSpec};
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;

/// The number of tasks in each workload. They all fit on the nodes at once.
pub(crate) const TASKS: u32 = 2_000;
/// The instruction count of a workload's preparation varies between runs, by as much as 4% of that of one snapshot.
const SNAPSHOTS: u32 = 10;
const NODES: u32 = 100;
const TENANTS: u32 = 10;
/// A server publishes a view of the state after each batch of commands. The next batch must copy what it changes.
const COMMANDS_PER_VIEW: usize = 64;
/// An arbitrary date in 2023.
const START: Timestamp = Timestamp(1_700_000_000_000);
const SPECS: u32 = 50;
const SPEC: &str = include_str!("../spec.yaml");

/// The part of a workload that is measured. It returns what it has built, so that freeing it is not measured.
type Work = Box<dyn Fn() -> Result<Box<dyn Any>>>;

pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// What the counts are divided by, and how many of them the workload has.
    unit: &'static str,
    pub(crate) units: u32,
    pub(crate) prepare: fn() -> Result<Work>,
}

impl Workload {
    /// Returns the name of a count, such as `placement: instructions per task`.
    pub(crate) fn label(&self, what: &str) -> String {
        format!("{}: {what} per {}", self.name, self.unit)
    }
}

pub(crate) const WORKLOADS: [Workload; 7] = [
    Workload { name: "apply single-task jobs", unit: "task", units: TASKS, prepare: || replay(1) },
    Workload { name: "apply arrays", unit: "task", units: TASKS, prepare: || replay(100) },
    Workload { name: "fire schedules", unit: "run", units: TASKS, prepare: fire_schedules },
    Workload { name: "placement", unit: "task", units: TASKS, prepare: place },
    Workload { name: "snapshot", unit: "task", units: TASKS * SNAPSHOTS, prepare: write_snapshots },
    Workload { name: "restore", unit: "task", units: TASKS, prepare: restore_snapshot },
    Workload { name: "parse", unit: "spec", units: SPECS, prepare: parse_specs },
];

/// Decodes and applies the log entries that submit, place, start and finish all tasks.
fn replay(tasks_per_job: u32) -> Result<Work> {
    let (initial, log) = record_log(tasks_per_job)?;
    Ok(Box::new(move || {
        let mut state = initial.clone();
        for batch in log.chunks(COMMANDS_PER_VIEW) {
            // Stands for a published view. While it shares the state's data, changes have to copy that data.
            let _view = state.clone();
            for (entry, data) in batch {
                apply(&mut state, *entry, Envelope::decode(data)?);
            }
        }
        ensure!(state.index().active_runs().is_empty(), "some runs have not finished");
        Ok(Box::new(state))
    }))
}

/// Finds the schedules that are due at the same time, and creates their runs.
fn fire_schedules() -> Result<Work> {
    let due_at = Timestamp(START.0 + 3_600_000);
    let mut cluster = Cluster::new()?;
    cluster.schedule_jobs(due_at)?;

    // This only computes each schedule's first time.
    cluster.fire()?;

    Ok(Box::new(move || {
        let mut cluster =
            Cluster { state: cluster.state.clone(), log: Log::new(), index: cluster.index, now: due_at };
        cluster.fire()?;
        ensure!(cluster.state.tables().runs().len() == TASKS as usize, "some schedules have not fired");
        Ok(Box::new(cluster))
    }))
}

fn place() -> Result<Work> {
    let mut cluster = Cluster::new()?;
    cluster.submit_jobs(10)?;
    Ok(Box::new(move || {
        let placements = Planner::new(&cluster.state).pass(&cluster.state, TASKS as usize);
        ensure!(placements.len() == TASKS as usize, "only {} tasks were placed", placements.len());
        Ok(Box::new(placements))
    }))
}

fn write_snapshots() -> Result<Work> {
    let state = running_tasks()?;
    Ok(Box::new(move || {
        let chunks = (0..SNAPSHOTS).flat_map(|_| snapshot::encode(state.tables()));
        Ok(Box::new(chunks.collect::<Vec<_>>()))
    }))
}

fn restore_snapshot() -> Result<Work> {
    let chunks: Vec<Vec<u8>> = snapshot::encode(running_tasks()?.tables()).collect();
    Ok(Box::new(move || Ok(Box::new(State::from_tables(snapshot::decode(chunks.clone())?)))))
}

fn parse_specs() -> Result<Work> {
    let parse =
        || berth_spec::parse(SPEC.as_bytes(), "spec.yaml").map_err(|report| anyhow!(report.render(false)));
    // The first call initializes static tables.
    parse()?;
    Ok(Box::new(move || Ok(Box::new((0..SPECS).map(|_| parse()).collect::<Result<Vec<_>>>()?))))
}

/// Returns a state in which [`TASKS`] tasks are running, in jobs of ten.
pub(crate) fn running_tasks() -> Result<State> {
    let mut cluster = Cluster::new()?;
    cluster.submit_jobs(10)?;
    cluster.start_tasks()?;
    Ok(cluster.state)
}

/// Returns the size of all log entries for a job with one task.
pub(crate) fn log_bytes_per_job() -> Result<f64> {
    let (_, log) = record_log(1)?;
    Ok(log.iter().map(|(_, data)| data.len()).sum::<usize>() as f64 / f64::from(TASKS))
}

type Log = Vec<(EntryId, Vec<u8>)>;

/// Runs all tasks to completion. Returns the idle cluster's state, and the log entries that follow it.
fn record_log(tasks_per_job: u32) -> Result<(State, Log)> {
    let mut cluster = Cluster::new()?;
    let initial = cluster.state.clone();
    let first = cluster.log.len();
    cluster.submit_jobs(tasks_per_job)?;
    for attempt in cluster.start_tasks()? {
        let at = cluster.state.time();
        let ended = AttemptUpdate::Ended {
            reason: EndReason::Succeeded,
            started: Some(at),
            at,
            output: Vec::new(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: None,
        };
        cluster.report(attempt, ended)?;
    }
    Ok((initial, cluster.log.split_off(first)))
}

/// A state, and the log that produced it.
struct Cluster {
    state: State,
    log: Log,
    /// The index of the latest entry.
    index: u64,
    /// Advances by a millisecond with each entry.
    now: Timestamp,
}

impl Cluster {
    fn new() -> Result<Cluster> {
        let mut cluster = Cluster { state: State::new(), log: Log::new(), index: 0, now: START };

        // Allow the state 1 TiB, so that its size limit rejects nothing.
        cluster.execute(Origin::Client, Command::SetStateMemory { bytes: 1 << 40 })?;
        let tenants = (0..TENANTS).map(|tenant| TenantInTree::new(&format!("tenant-{tenant}"))).collect();
        cluster.execute(Origin::Client, Command::replace_tenants(tenants, false))?;
        for number in 0..NODES {
            let mut node = test_node(&format!("node-{number}"));
            node.facts.capacity = [("cpu".into(), 64_000), ("memory".into(), 256 << 30)].into();
            cluster.execute(Origin::Agent, Command::RegisterNode(node))?;
        }
        Ok(cluster)
    }

    fn submit_jobs(&mut self, tasks_per_job: u32) -> Result<()> {
        for job in 0..TASKS / tasks_per_job {
            let mut task = test_task("work", &[]);
            if tasks_per_job > 1 {
                task = TaskSpec { count: Count::Fixed(tasks_per_job), ..task };
            }
            let tenant = format!("tenant-{}", job % TENANTS);
            let spec = JobSpec { tenant, ..test_job(&format!("job-{job}"), vec![task]) };
            self.execute(Origin::Client, submit(spec, Some(RequestId(u128::from(job) + 1))))?;
        }
        Ok(())
    }

    /// Registers [`TASKS`] jobs that are each scheduled once.
    fn schedule_jobs(&mut self, at: Timestamp) -> Result<()> {
        for number in 0..TASKS {
            let tenant = format!("tenant-{}", number % TENANTS);
            let job = format!("job-{number}");
            let schedule = Some(Schedule::new(Recurrence::new(Pattern::At(at)), Overlap::Skip));
            let spec =
                JobSpec { tenant: tenant.clone(), schedule, ..test_job(&job, vec![test_task("work", &[])]) };

            let submit = Submit { tenant, job, spec: Some(Arc::new(spec)), ..Submit::default() };
            self.execute(Origin::Client, Command::Submit(submit))?;
        }
        Ok(())
    }

    /// Fires all due schedules in successive commands, as the leader does.
    fn fire(&mut self) -> Result<()> {
        let mut calendar = ScheduleCache::default();
        loop {
            let fires = due::fires(&self.state, &mut calendar, self.now, TRANSITIONS_MAX);
            if fires.is_empty() {
                return Ok(());
            }
            self.execute(Origin::Leader, Command::Fire(fires))?;
        }
    }

    /// Places and starts all tasks, and returns their attempts.
    fn start_tasks(&mut self) -> Result<Vec<AttemptHandle>> {
        let placements = Planner::new(&self.state).pass(&self.state, TASKS as usize);
        let mut attempts = Vec::new();
        for batch in placements.chunks(10) {
            for event in self.execute(Origin::Leader, Command::Place(batch.to_vec()))?.events {
                if let StateEvent::AttemptPlaced { attempt, .. } = event {
                    attempts.push(attempt);
                }
            }
        }
        ensure!(attempts.len() == TASKS as usize, "only {} tasks were placed", attempts.len());
        for &attempt in &attempts {
            self.report(attempt, AttemptUpdate::Started { at: self.state.time(), ports: Vec::new() })?;
        }
        Ok(attempts)
    }

    fn report(&mut self, attempt: AttemptHandle, update: AttemptUpdate) -> Result<()> {
        let node = self.state.attempt(attempt).node;
        let record = self.state.node(node);
        let reports = vec![AttemptReport { sequence: record.reported + 1, attempt, update }];
        let report = NodeReport { node, epoch: record.epoch, journal: record.journal, reports };
        self.execute(Origin::Agent, Command::Report(report)).map(drop)
    }

    fn execute(&mut self, origin: Origin, command: Command) -> Result<Applied> {
        self.index += 1;
        self.now = Timestamp(self.now.0 + 1);

        let entry = EntryId { term: 1, index: self.index };
        let envelope = Envelope {
            feature_level: level::MAX_SUPPORTED,
            cluster_epoch: self.state.tables().header.cluster_epoch,
            term: entry.term,
            time: self.now,
            request: if let Command::Submit(submit) = &command { submit.start } else { None },
            actor: "ann".to_owned(),
            origin,
            command,
            from: String::new(),
            audit_event: None,
        };
        self.log.push((entry, envelope.encode()));
        let applied = apply(&mut self.state, entry, envelope);
        if let Reply::Rejected(rejection) = applied.reply {
            bail!(rejection);
        }
        Ok(applied)
    }
}
