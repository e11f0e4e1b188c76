//! The wait-for graph of a job's unfinished runs, reduced to what can never proceed.
//!
//! A node waits for others, each of which has a weight. It is *stuck* if the stuck ones weigh more than it can spare. A
//! run that needs all of several runs spares nothing, while a request for one of three permits can spare two. Graph
//! reduction starts from "everything is stuck" and releases the nodes that can proceed, so whatever remains leads into
//! a cycle.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_state::runs::admission::{self, Admission, Hold};
use berth_state::runs::{self, Need};
use berth_state::semaphores::{self, Holder, Shortage};
use berth_types::id::{JobHandle, RunHandle, StepHandle};
use berth_types::model::{ControlSubject, Run, RunCause, RunState, RunWait, Step, StepState};
use berth_types::time::Timestamp;

use super::SEARCHED_MAX;
use super::trace::{Awaited, Trace, waits_for_runs};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node<'a> {
    /// This many permits of a semaphore become free.
    Permits { semaphore: &'a str, needed: u64 },
    /// A job's `concurrency` admits another run. The runs in its queue go first if `is_behind_queue`.
    Slot { job: JobHandle, is_behind_queue: bool },
    /// A backfill of a job requests its next date.
    Backfill(JobHandle),
    /// A run finishes.
    Run(RunHandle),
    /// Any further step of a run finishes.
    Progress(RunHandle),
    /// A step finishes.
    Step(StepHandle),
}

/// What a node waits for.
#[derive(Debug, Default)]
pub(super) struct Waits<'a> {
    pub(super) nodes: Vec<(Node<'a>, u64)>,
    /// The weight of the nodes that it can do without.
    pub(super) spare: u64,
}

impl<'a> Waits<'a> {
    fn for_all(nodes: impl IntoIterator<Item = Node<'a>>) -> Waits<'a> {
        Waits::for_all_but(0, nodes)
    }

    fn for_all_but(spare: u64, nodes: impl IntoIterator<Item = Node<'a>>) -> Waits<'a> {
        Waits { nodes: nodes.into_iter().map(|node| (node, 1)).collect(), spare }
    }

    pub(super) fn weight(&self) -> u64 {
        self.nodes.iter().map(|(_, weight)| weight).sum()
    }
}

pub(super) type Graph<'a> = BTreeMap<Node<'a>, Waits<'a>>;

/// Returns what is stuck among the job's runs and what they wait for, each with the stuck nodes that it waits for. Each
/// has at least one. A node that there was no time to examine counts as able to proceed.
pub(super) fn stuck_nodes<'a>(trace: &mut Trace<'a>) -> Graph<'a> {
    let Trace { state, job, .. } = *trace;
    let start = trace.work();
    let mut graph = Graph::new();

    // Only runs in progress hold something, so they come first.
    let roots = state.index().running_runs_of(job).chain(state.index().active_runs_of(job).rev());
    'roots: for root in roots {
        let mut pending = vec![Node::Run(root)];
        while let Some(node) = pending.pop() {
            if graph.contains_key(&node) {
                continue;
            }
            if !trace.has_share_left(start) {
                break 'roots;
            }

            let waits = waits_of(trace, node);
            trace.reads += 1 + waits.nodes.len();
            pending.extend(waits.nodes.iter().map(|(node, _)| *node));
            graph.insert(node, waits);
        }
    }
    reduce(graph)
}

fn reduce(mut graph: Graph<'_>) -> Graph<'_> {
    let mut waiters: BTreeMap<Node<'_>, Vec<(Node<'_>, u64)>> = BTreeMap::new();
    let mut stuck_weights = BTreeMap::new();
    for (waiter, waits) in &graph {
        let mut total = 0;
        for (node, weight) in waits.nodes.iter().filter(|(node, _)| graph.contains_key(node)) {
            waiters.entry(*node).or_default().push((*waiter, *weight));
            total += weight;
        }
        stuck_weights.insert(*waiter, total);
    }

    let mut candidates = Vec::from_iter(graph.keys().copied());
    while let Some(node) = candidates.pop() {
        if graph.get(&node).is_none_or(|waits| stuck_weights[&node] > waits.spare) {
            continue;
        }

        graph.remove(&node);
        for (waiter, weight) in waiters.remove(&node).unwrap_or_default() {
            stuck_weights.entry(waiter).and_modify(|total| *total -= weight);
            candidates.push(waiter);
        }
    }

    let stuck = BTreeSet::from_iter(graph.keys().copied());
    for waits in graph.values_mut() {
        waits.nodes.retain(|(node, _)| stuck.contains(node));
    }
    graph
}

fn waits_of<'a>(trace: &mut Trace<'a>, node: Node<'a>) -> Waits<'a> {
    let state = trace.state;
    match node {
        Node::Permits { semaphore, needed } => holders_of(state, trace.job, semaphore, needed),
        Node::Slot { job, is_behind_queue } => runs_in_slots(state, job, is_behind_queue),
        Node::Backfill(job) => runs_of_backfills(trace, job),
        Node::Run(run) => waits_of_run(trace, state.run(run)),
        Node::Progress(run) => {
            let steps = steps_under_way(trace, state.run(run));
            Waits::for_all_but((steps.len() as u64).saturating_sub(1), steps)
        }
        Node::Step(step) => waits_of_step(trace, state.step(step)),
    }
}

/// An attempt executes on a node and waits for no run, so only the permits of runs can be stuck.
fn holders_of<'a>(state: &State, job: JobHandle, semaphore: &str, needed: u64) -> Waits<'a> {
    let tenant = state.job(job).tenant;

    // A semaphore that is too small in itself is an obstacle, but no deadlock.
    let Some(spare) = state.total_permits(tenant, semaphore).checked_sub(needed) else {
        return Waits::default();
    };

    let runs = state.semaphore_holders(tenant, semaphore).map_while(|(holder, permits)| match holder {
        Holder::Run(run) => Some((Node::Run(run), u64::from(permits))),
        Holder::Attempt(_) => None,
    });
    Waits { nodes: runs.collect(), spare }
}

fn runs_in_slots<'a>(state: &State, job: JobHandle, is_behind_queue: bool) -> Waits<'a> {
    let Some(limit) = state.spec(state.job(job).spec).run_limit() else { return Waits::default() };

    // The default limit does not count the runs of batches.
    let counts = |run: &RunHandle| !(limit.is_default && state.run(*run).cause.root().is_batch());
    let running = state.index().running_runs_of(job).filter(counts);
    let queued =
        state.index().queued_runs_of(job, false).take(if is_behind_queue { SEARCHED_MAX } else { 0 });
    Waits::for_all_but(u64::from(limit.runs).saturating_sub(1), running.chain(queued).map(Node::Run))
}

fn runs_of_backfills<'a>(trace: &mut Trace<'a>, job: JobHandle) -> Waits<'a> {
    let state = trace.state;
    let mut limits = BTreeMap::new();
    let mut runs = Vec::new();
    for run in state.index().active_runs_of(job) {
        trace.reads += 1;
        if let RunCause::Backfill { id, .. } = state.run(run).cause
            && let Some(batch) = state.tables().batches().get(&id)
        {
            limits.insert(id, u64::from(batch.max_parallel));
            runs.push(Node::Run(run));
        }
    }
    Waits::for_all_but(limits.values().sum::<u64>().saturating_sub(1), runs)
}

fn waits_of_run<'a>(trace: &mut Trace<'a>, run: &'a Run) -> Waits<'a> {
    let state = trace.state;
    match run.state {
        RunState::Active | RunState::Cancelling { .. } => Waits::for_all(steps_under_way(trace, run)),
        RunState::Waiting(RunWait::Runs | RunWait::Inputs) => {
            let mut earlier = None;
            let mut same_date = None;
            match state.admission(run) {
                Admission::Wait(Hold::Past(date)) if date < run.logical_date => {
                    earlier = previous_date(trace, run, date);
                }
                Admission::Wait(Hold::SameDate(other)) => same_date = state.run_with_id(other).map(Node::Run),
                Admission::Wait(_) | Admission::Start | Admission::Skip(_) => {}
            }

            let awaited = trace.awaited_by(|trace| {
                trace.gaps_of_upstream(run);
                trace.gaps_of_needs(earlier.as_slice());
            });
            Waits::for_all(nodes_of(trace, awaited).into_iter().chain(same_date))
        }
        RunState::Waiting(RunWait::Queued) => {
            // The first run of a queue holds up the others, and may need other semaphores.
            let head = admission::queue_head(state, run).unwrap_or(run);
            let tenant = state.job(run.job).tenant;
            let shortages =
                |run: &Run| semaphores::shortages(state, tenant, &state.spec(run.spec).semaphores, 1);
            let mut nodes = BTreeSet::from_iter(shortages(run).chain(shortages(head)).map(permits));

            if matches!(state.admission(run), Admission::Wait(Hold::Concurrency(_))) {
                nodes.insert(Node::Slot { job: run.job, is_behind_queue: false });
            }
            Waits::for_all(nodes)
        }
        RunState::Waiting(_) | RunState::Ended { .. } => Waits::default(),
    }
}

/// Returns the date that `depends_on_past` makes a run wait for.
fn previous_date(trace: &mut Trace<'_>, run: &Run, date: Timestamp) -> Option<Need> {
    if run.params.is_none() {
        return Some(Need::of_date(trace.state, run.job, date));
    }

    // Each set of values has a sequence of its own.
    let mut needs = runs::unmet_past(trace.state, run.job, Some(run), date);
    trace.reads += needs.len();
    needs.pop()
}

/// Services are left out, because they last for as long as the other steps.
fn steps_under_way<'a>(trace: &mut Trace<'a>, run: &Run) -> Vec<Node<'a>> {
    let state = trace.state;
    trace.reads += usize::from(run.steps);

    let is_under_way = |step: &&Step| {
        (step.live + step.backoff + step.ready() > 0 || step.awaits_condition)
            && state.task_spec(step).service.is_none()
    };
    state.task_steps(run).filter(is_under_way).map(|step| Node::Step(run.step(step.position))).collect()
}

fn waits_of_step<'a>(trace: &mut Trace<'a>, step: &'a Step) -> Waits<'a> {
    let state = trace.state;
    if !waits_for_runs(state, step) {
        return Waits::for_all(lacking_permits(trace, step));
    }
    if state.task_spec(step).runtime.timeout.is_some() {
        return Waits::default();
    }

    // A parent needs the whole of its child run, whatever tasks other jobs follow.
    let mut children = Vec::new();
    let awaited = trace.awaited_by(|trace| {
        for task in state.index().open_tasks_of(step).take(SEARCHED_MAX) {
            match state.live_control_attempt(task).map(|attempt| &attempt.subject) {
                Some(ControlSubject::Child { run, .. }) => children.extend(state.run_with_id(*run)),
                Some(_) | None => drop(trace.gaps_of_task(task)),
            }
        }
    });
    Waits::for_all(children.into_iter().map(Node::Run).chain(nodes_of(trace, awaited)))
}

/// Returns the permits that a step's next task lacks, or those for which a step ahead of it keeps the free ones.
fn lacking_permits<'a>(trace: &mut Trace<'a>, step: &'a Step) -> Vec<Node<'a>> {
    let state = trace.state;
    let has_semaphores = !state.task_spec(step).placement.semaphores.is_empty();
    if !has_semaphores || step.state != StepState::Open || !state.may_run(step) || state.placeable(step) == 0
    {
        return Vec::new();
    }

    let own = Vec::from_iter(state.shortages_of(step).map(permits));
    if !own.is_empty() {
        return own;
    }

    trace.reads += SEARCHED_MAX;
    Vec::from_iter(state.keeper_of_permits(step).map(|(_, shortage)| permits(shortage)))
}

fn permits(shortage: Shortage<'_>) -> Node<'_> {
    Node::Permits { semaphore: shortage.name, needed: shortage.needed }
}

fn nodes_of<'a>(trace: &mut Trace<'a>, awaited: BTreeSet<Awaited>) -> Vec<Node<'a>> {
    let node_of = |awaited| match awaited {
        Awaited::Run(run) if may_provide_early(trace, run) => Node::Progress(run),
        Awaited::Run(run) => Node::Run(run),
        Awaited::Backfill(job) => Node::Backfill(job),
        Awaited::Slot(job) => Node::Slot { job, is_behind_queue: true },
    };
    awaited.into_iter().map(node_of).collect()
}

/// Returns true if a downstream job follows single tasks of a run in progress, which can succeed while others wait.
fn may_provide_early(trace: &mut Trace<'_>, run: RunHandle) -> bool {
    let state = trace.state;
    let run = state.run(run);
    let mut followers = state.downstream_of(run.job).inspect(|_| trace.reads += 1);
    run.state == RunState::Active
        && followers.any(|job| !runs::required_tasks(state, run.job, job).is_empty())
}
