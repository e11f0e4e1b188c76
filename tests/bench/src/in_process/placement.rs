//! Benchmarks the planner on one core: 10,000 nodes, a tree of 1,000 tenants, and 1,000,000 queued tasks in
//! 2,000 classes.
//!
//! A class is a set of tasks with identical requirements. A pass evaluates each class once, so its cost
//! should hardly depend on the length of the queue. `size.pick(full, short)` chooses a figure for the full or
//! the short form of the benchmark.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use berth_planner::placement::Planner;
use berth_state::State;
use berth_state::apply::apply;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Envelope, Origin, Submit, TenantInTree};
use berth_types::encoding::level;
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{EntryId, RequestId};
use berth_types::job_spec::{Constraint, Count, JobSpec, TaskSpec};

use crate::baseline::{self, Baseline};
use crate::report::row::Row;
use crate::report::{Report, Size};

const TENANTS: u64 = 1_000;
const PARENTS: u64 = 20;
const CLASSES: u64 = 2_000;
/// Number of distinct classes among each tenant's jobs.
const CLASSES_PER_TENANT: u64 = 10;
const SMALL_QUEUE: u64 = 10_000;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let (nodes, jobs) = size.pick((10_000, 100_000), (2_000, 20_000));
    let map_updates = baseline::map_updates();
    let idle = cluster(nodes)?;
    let few = with_jobs(&idle, SMALL_QUEUE, 1)?;
    let many = with_jobs(&idle, jobs, 10)?;
    report.section(&format!(
        "{nodes} nodes, {TENANTS} tenants, {} tasks of {jobs} jobs in {CLASSES} classes",
        jobs * 10
    ));

    let mut leader = Leader::new(&many);
    let (placed, seconds) = leader.place(usize::MAX)?;
    report.note("placed until the nodes are full", &placed.to_string());
    report.limit(Row::rate("placements", placed as f64 / seconds, &map_updates), 100_000.0);

    let (_, full_pass_seconds) = leader.place(1)?;
    report.row(Row::time("placement pass, cluster full", full_pass_seconds, &map_updates));

    let started = Instant::now();
    leader.planner.preemption_pass(&leader.state, leader.state.time());
    report.row(Row::time("preemption pass, cluster full", started.elapsed().as_secs_f64(), &map_updates));

    // At full size, a queue that is 100 times as long may make a placement at most 1.5 times as slow.
    let with_few = second_pass(&few)?;
    let with_many = second_pass(&many)?;
    let reference = Baseline::from_seconds("same with 10,000 queued tasks", with_few);
    report.limit(Row::time("1,000 placements in a pass", with_many, &reference), 1.5 * with_few);
    Ok(())
}

/// Returns the seconds per 1,000 placements, best of five. Skips the first pass, which also evaluates every
/// constraint on every node and would mask any difference.
fn second_pass(state: &State) -> Result<f64> {
    let mut best = f64::MAX;
    for _ in 0..5 {
        let mut leader = Leader::new(state);
        leader.place(1)?;
        let (placed, seconds) = leader.place(1)?;
        best = best.min(1000.0 * seconds / placed as f64);
    }
    Ok(best)
}

struct Leader {
    state: State,
    planner: Planner,
    events: Vec<StateEvent>,
}

impl Leader {
    fn new(state: &State) -> Leader {
        Leader { state: state.clone(), planner: Planner::new(state), events: Vec::new() }
    }

    /// Runs up to `passes` placement passes. Returns the number of placements and the planner's time in
    /// seconds. Excludes `apply`, which `bench state` measures.
    fn place(&mut self, passes: usize) -> Result<(usize, f64)> {
        let mut placed = 0;
        let mut seconds = 0.0;
        for _ in 0..passes {
            let started = Instant::now();
            self.planner.observe(&self.state, &std::mem::take(&mut self.events));
            let placements = self.planner.pass(&self.state, self.planner.min_pass_size());
            seconds += started.elapsed().as_secs_f64();
            if placements.is_empty() {
                break;
            }

            placed += placements.len();
            self.events = execute(&mut self.state, Command::Place(placements))?;
        }
        Ok((placed, seconds))
    }
}

/// Builds an idle cluster of varied nodes and tenants.
fn cluster(nodes: u64) -> Result<State> {
    let mut state = State::new();
    execute(&mut state, Command::SetStateMemory { bytes: 1 << 40 })?;

    for at in 0..nodes {
        let mut node = test_node(&format!("n{at}"));

        // Nodes have 8 to 128 cores with 2, 4 or 8 GiB each, in 100 racks. The moduli are coprime, so that
        // size, zone and generation vary independently.
        let cores = 8u64 << (at % 5);
        node.facts.capacity =
            [("cpu".into(), cores * 1000), ("memory".into(), cores << (31 + at % 3))].into();
        let attributes = [("zone", at % 7), ("rack", at * 100 / nodes), ("generation", at % 11)];
        node.facts.attributes = attributes.map(|(name, value)| (name.to_owned(), value.to_string())).into();
        execute(&mut state, Command::RegisterNode(node))?;
    }

    // Weights are 1 to 3. A node averages 49.6 cores, so an equal share for 1,000 tenants is about 50
    // millicores per node. Every second tenant is guaranteed 40% of that, and every seventh is limited to it.
    let children = (0..TENANTS).map(|at| {
        let mut tenant =
            TenantInTree { parent: format!("p{}", at % PARENTS), ..TenantInTree::new(&format!("t{at}")) };
        tenant.set_weight_milli(1000 * (1 + at % 3));
        if at % 2 == 0 {
            tenant.policy.guarantee.insert("cpu".into(), nodes * 20);
        }
        if at % 7 == 0 {
            tenant.spec.limit.insert("cpu".into(), nodes * 50);
        }
        tenant
    });
    let tenants = children.chain((0..PARENTS).map(|at| TenantInTree::new(&format!("p{at}")))).collect();
    execute(&mut state, Command::replace_tenants(tenants, false))?;
    Ok(state)
}

/// Returns a copy of `idle` with `jobs` queued jobs of `tasks` tasks each, dealt to the tenants in turn.
fn with_jobs(idle: &State, jobs: u64, tasks: u32) -> Result<State> {
    let mut state = idle.clone();
    for at in 0..jobs {
        let tenant = format!("t{}", at % TENANTS);
        let job = format!("j{at}");

        // Tenant `t` uses the ten classes `2t`, `2t + 201`, `2t + 402` and so on. The stride is odd, so that
        // the odd classes are used too.
        let class = (at % TENANTS * 2 + at / TENANTS % CLASSES_PER_TENANT * 201) % CLASSES;
        let task = TaskSpec { count: Count::Fixed(tasks), ..class_task(class)? };
        let spec = Some(Arc::new(JobSpec { tenant: tenant.clone(), ..test_job(&job, vec![task]) }));

        let start = Some(RequestId(at.into()));
        let submit = Submit { tenant, job, spec, start, ..Submit::default() };
        execute(&mut state, Command::Submit(submit))?;
    }

    ensure!(state.tables().classes().len() as u64 == CLASSES, "some classes are identical");
    Ok(state)
}

/// Returns the task of a class. 40 CPU sizes times 50 memory sizes make all 2,000 classes distinct.
fn class_task(class: u64) -> Result<TaskSpec> {
    let texts = match class % 3 {
        0 => vec![format!("zone == {}", class % 7)],
        1 => vec![format!("generation >= {}", class % 10), format!("rack != {}", class % 97)],
        _ => vec![format!("rack in ({}, {})", class % 100, (class + 50) % 100)],
    };
    let constraints = texts.iter().map(|text| Constraint::parse(text).map_err(anyhow::Error::msg));
    let resources =
        [("cpu".into(), 100 * (1 + class % 40)), ("memory".into(), (1 + class / 40) * (200 << 20))];

    Ok(TaskSpec {
        constraints: constraints.collect::<Result<_>>()?,
        resources: resources.into(),
        ..test_task("work", &[])
    })
}

fn execute(state: &mut State, command: Command) -> Result<Vec<StateEvent>> {
    let envelope = Envelope {
        feature_level: level::MAX_SUPPORTED,
        cluster_epoch: state.tables().header.cluster_epoch,
        term: 0,
        time: state.time(),
        request: None,
        actor: String::new(),
        origin: Origin::Leader,
        command,
        from: String::new(),
        audit_event: None,
    };

    let applied = apply(state, EntryId::default(), envelope);
    match applied.reply {
        Reply::Rejected(rejection) => bail!(rejection),
        Reply::Placed { rejected: refused } if !refused.is_empty() => {
            bail!("a placement was rejected: {}", refused[0].1)
        }
        _ => Ok(applied.events),
    }
}
