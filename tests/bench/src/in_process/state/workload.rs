//! The workload for the state machine benchmark. It first brings the tasks into an even mix of queued,
//! running and waiting to retry, and then generates state transitions that preserve this mix.

use berth_types::command::event::StateEvent;
use berth_types::command::{AttemptUpdate, Command};
use berth_types::id::RequestId;
use berth_types::model::Timer;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;

use super::NODES;
use super::driver::{Driver, Measurement};
use super::fleet::{BACKOFF, Fleet};
use crate::report::Report;

/// A command with its idempotency key.
type Keyed = (Option<RequestId>, Command);

/// The number of changes per command.
#[derive(Debug, Clone, Copy)]
pub(super) struct Batching {
    /// Tasks per `Place` command.
    placements: usize,
    /// Tasks per report from a node.
    updates: usize,
    /// Nodes drawn per round. Both presets move up to `nodes * updates` = 1,024 tasks in a round.
    nodes: usize,
}

impl Batching {
    /// Typical of a busy leader: 256 placements per pass and 16 updates per report.
    pub(super) const COALESCED: Batching = Batching { placements: 256, updates: 16, nodes: 64 };
    /// One change per command.
    pub(super) const SINGLE: Batching = Batching { placements: 1, updates: 1, nodes: 1024 };
}

/// The target state of a task. Each state gets a third of the tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Third {
    Pending,
    Running,
    Waiting,
}

fn third(task: u32) -> Third {
    match task % 3 {
        0 => Third::Pending,
        1 => Third::Running,
        _ => Third::Waiting,
    }
}

/// Moves every task into its target state, using the same commands as a real cluster.
pub(super) fn fill(fleet: &mut Fleet, driver: &mut Driver, report: &Report) {
    let mut measured = Measurement::default();
    driver.apply(&fleet.tenants(), &mut measured);
    driver.apply(&fleet.registrations(), &mut measured);

    let mut submissions = fleet.submissions();
    loop {
        let batch: Vec<Keyed> = submissions.by_ref().take(1024).collect();
        if batch.is_empty() {
            break;
        }
        driver.apply(&batch, &mut measured);
    }
    report.note("tenants, nodes, jobs", &measured.to_string());

    let mut measured = Measurement::default();
    let all: Vec<u32> = (0..fleet.tasks()).collect();

    // Place all tasks, with 256 per command and 64 commands per batch.
    for tasks in all.chunks(256 * 64) {
        let commands: Vec<Keyed> =
            tasks.chunks(256).map(|batch| (None, Fleet::place(batch, driver.state()))).collect();
        driver.apply(&commands, &mut measured);
    }
    drop(all);
    report.note("placed", &measured.to_string());

    let started = report_all(fleet, driver, |_| true, &|at| AttemptUpdate::Started { at, ports: Vec::new() });
    report.note("started", &started.to_string());

    // One third fails and waits out its backoff, so it is queued again.
    let pending = report_all(fleet, driver, |task| third(task) == Third::Pending, &failed);
    report.note("failed", &pending.to_string());
    let due = last_timer(driver);
    let mut measured = Measurement::default();
    driver.advance_to(due);
    while !driver.apply(&[(None, Command::Advance)], &mut measured).is_empty() {}
    report.note("ready again", &measured.to_string());

    // Another third fails, and stays in its backoff.
    let waiting = report_all(fleet, driver, |task| third(task) == Third::Waiting, &failed);
    report.note("failed", &waiting.to_string());

    for task in 0..fleet.tasks() {
        let node_tasks = &mut fleet.nodes[Fleet::node_of(task) as usize];
        match third(task) {
            Third::Pending => node_tasks.ready.push(task),
            Third::Running => node_tasks.running.push(task),
            Third::Waiting => {}
        }
    }
}

/// Sends reports from each node in turn, each covering up to 16 of its tasks.
fn report_all(
    fleet: &mut Fleet,
    driver: &mut Driver,
    filter: impl Fn(u32) -> bool,
    update: &dyn Fn(Timestamp) -> AttemptUpdate,
) -> Measurement {
    const UPDATES: u32 = 16;
    let mut measured = Measurement::default();
    let rounds = fleet.tasks().div_ceil(NODES * UPDATES);
    for round in 0..rounds {
        let mut commands = Vec::new();
        for node in 0..NODES {
            // Node `n` runs the tasks `n`, `n + NODES`, `n + 2 * NODES` and so on.
            let first = round * UPDATES;
            let tasks = (first..first + UPDATES).map(|row| row * NODES + node);
            let tasks: Vec<u32> = tasks.filter(|task| *task < fleet.tasks() && filter(*task)).collect();
            if !tasks.is_empty() {
                let at = driver.state().time();
                commands.push((None, fleet.report(driver.state(), node, &tasks, &|| update(at))));
            }
        }
        driver.apply(&commands, &mut measured);
    }
    measured
}

fn failed(at: Timestamp) -> AttemptUpdate {
    AttemptUpdate::Ended {
        reason: EndReason::FailedExit(1),
        started: None,
        at,
        output: Vec::new(),
        usage: berth_types::model::Usage::default(),
        failure_source: FailureSource::Task,
        stopped: false,
        progress: None,
    }
}

/// Returns the time at which the last retry is due.
fn last_timer(driver: &Driver) -> Timestamp {
    driver.state().time() + BACKOFF
}

/// Runs steady-state rounds that keep a third of the tasks in each state. In each round, equal numbers of
/// tasks start, fail and become ready to retry.
pub(super) fn steady(
    fleet: &mut Fleet,
    driver: &mut Driver,
    batching: Batching,
    rounds: usize,
) -> Measurement {
    let mut measured = Measurement::default();
    for _ in 0..rounds {
        round(fleet, driver, batching, &mut measured);
    }
    measured
}

/// Runs one steady-state round.
pub(super) fn round(fleet: &mut Fleet, driver: &mut Driver, batching: Batching, measured: &mut Measurement) {
    // Place queued tasks on random nodes.
    let mut batches: Vec<(u32, Vec<u32>)> = Vec::new();
    for _ in 0..batching.nodes {
        let node = u32::try_from(fleet.below(NODES as usize)).expect("the node count fits in u32");
        let picked = take_random(fleet, node, batching.updates, |node_tasks| &mut node_tasks.ready);
        batches.push((node, picked));
    }

    let placed: Vec<u32> = batches.iter().flat_map(|(_, tasks)| tasks).copied().collect();
    let commands: Vec<Keyed> =
        placed.chunks(batching.placements).map(|tasks| (None, Fleet::place(tasks, driver.state()))).collect();
    driver.apply(&commands, measured);

    let at = driver.state().time();
    let mut commands: Vec<Keyed> = Vec::new();

    // Each of those nodes reports that its new tasks have started, and that a batch of older ones has failed.
    for (node, tasks) in &batches {
        let started = || AttemptUpdate::Started { at, ports: Vec::new() };
        commands.push((None, fleet.report(driver.state(), *node, tasks, &started)));

        let ending = take_random(fleet, *node, batching.updates, |node_tasks| &mut node_tasks.running);
        commands.push((None, fleet.report(driver.state(), *node, &ending, &|| failed(at))));
        fleet.nodes[*node as usize].running.extend(tasks);
    }
    driver.apply(&commands, measured);

    // Let as many retries become due as tasks were placed.
    let due = nth_retry(driver, placed.len());
    driver.advance_to(due);
    for event in driver.apply(&[(None, Command::Advance)], measured) {
        if let StateEvent::TaskReady(task) = event {
            let task = u32::try_from(task.0).expect("the task count fits in u32");
            fleet.nodes[Fleet::node_of(task) as usize].ready.push(task);
        }
    }
}

/// Removes up to `max` random tasks from one of a node's lists.
fn take_random(
    fleet: &mut Fleet,
    node: u32,
    max: usize,
    list: impl Fn(&mut super::fleet::NodeTasks) -> &mut Vec<u32>,
) -> Vec<u32> {
    let mut taken = Vec::with_capacity(max);
    for _ in 0..max {
        let length = list(&mut fleet.nodes[node as usize]).len();
        if length == 0 {
            break;
        }
        let at = fleet.below(length);
        taken.push(list(&mut fleet.nodes[node as usize]).swap_remove(at));
    }
    taken
}

/// Returns the time at which the n-th pending retry is due.
fn nth_retry(driver: &Driver, n: usize) -> Timestamp {
    let timers = driver.state().tables().timers().iter();
    let mut retries = timers.filter(|((_, timer), ())| matches!(timer, Timer::Retry(_)));
    retries.nth(n.saturating_sub(1)).map(|((at, _), ())| *at).expect("a third of the tasks are in backoff")
}
