//! Diagnoses the runs that wait for each other, or for runs that do, and finds the change that lets them proceed.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_state::runs::admission::{Admission, Hold};
use berth_types::encoding::hash;
use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::model::{StallCause, StallKind, StalledDate};

use super::SEARCHED_MAX;
use super::diagnosis::{Advice, Cause, Diagnosis, Link, Remedy, root_at};
use super::trace::Trace;
use super::wait_graph::{self, Graph, Node, Waits};

/// Returns a diagnosis for each set of jobs whose runs wait for each other, if it holds up a run of the job.
pub(super) fn deadlocks(trace: &mut Trace<'_>) -> Vec<Diagnosis> {
    let Trace { state, job, .. } = *trace;
    let stuck = wait_graph::stuck_nodes(trace);

    let mut found: BTreeMap<StallCause, Diagnosis> = BTreeMap::new();
    let mut roots: BTreeMap<Node<'_>, StallCause> = BTreeMap::new();
    for &start in stuck.keys() {
        let Node::Run(handle) = start else { continue };
        let run = state.run(handle);
        if run.job != job {
            continue;
        }

        // Always following the first wait leads every job to the same cycle.
        let mut path = Vec::new();
        let mut visited = BTreeSet::new();
        let mut node = start;
        while !roots.contains_key(&node) && visited.insert(node) {
            path.push(node);
            node = stuck[&node].nodes[0].0;
        }

        let root = roots.get(&node).copied().unwrap_or_else(|| {
            let cycle = Vec::from_iter(path.iter().copied().skip_while(|other| *other != node));
            let root = root_of(state, &cycle);
            found.entry(root).or_insert_with(|| diagnose(trace, &stuck, root, cycle));
            root
        });
        roots.extend(path.into_iter().map(|node| (node, root)));
        found.entry(root).and_modify(|known| known.dates.push(StalledDate::of_run(run.logical_date, run.id)));
    }

    for diagnosis in found.values_mut() {
        diagnosis.dates.sort_unstable();
    }
    found.into_values().collect()
}

fn run_of(node: Node<'_>) -> Option<RunHandle> {
    match node {
        Node::Run(run) | Node::Progress(run) => Some(run),
        Node::Permits { .. } | Node::Slot { .. } | Node::Backfill(_) | Node::Step(_) => None,
    }
}

fn is_limit(node: Node<'_>) -> bool {
    matches!(node, Node::Permits { .. } | Node::Slot { .. })
}

/// All jobs that a cycle holds up name the same cause, so that it is sent once.
fn root_of(state: &State, cycle: &[Node<'_>]) -> StallCause {
    let jobs = BTreeSet::from_iter(cycle.iter().filter_map(|node| Some(state.run(run_of(*node)?).job)));
    let jobs = Vec::from_iter(jobs);
    StallCause { key: hash::fingerprint(&jobs), ..root_at(jobs[0], StallKind::Unplaceable) }
}

/// Diagnoses a cycle, in which each node waits for the next, and the last for the first.
fn diagnose(
    trace: &mut Trace<'_>,
    stuck: &Graph<'_>,
    root: StallCause,
    mut cycle: Vec<Node<'_>>,
) -> Diagnosis {
    let Trace { state, job, .. } = *trace;

    // Begin with the run that holds the first limit. Without a limit, prefer a run of the job itself.
    let limit = (0..cycle.len()).filter(|at| is_limit(cycle[*at])).min_by_key(|at| cycle[*at]);
    let runs = cycle.iter().enumerate().filter_map(|(at, node)| Some((at, run_of(*node)?)));
    let own = runs.min_by_key(|(_, run)| (state.run(*run).job != job, *run)).map_or(0, |(at, _)| at);
    cycle.rotate_left(limit.map_or(own, |limit| limit + 1));

    let run = run_of(cycle[0]).expect("only runs hold a limit");
    let link_of = |node: &Node<'_>| match *node {
        Node::Permits { semaphore, .. } => Some(Link::Semaphore(semaphore.to_owned())),
        node => run_of(node).map(Link::Run),
    };
    let cause = Cause::Deadlock { run, through: cycle[1..].iter().filter_map(link_of).collect() };

    let (Some(_), &[.., waiter, _]) = (limit, &cycle[..]) else {
        let remedies =
            vec![Remedy::Advice(Advice::RemoveDependency), Remedy::Cancel(vec![state.run(run).id])];
        return Diagnosis::new(job, root, cause, remedies);
    };

    // The waiter needs all of its limits at once.
    let mut remedies = Vec::new();
    let mut holders = BTreeSet::new();
    for (limit, _) in &stuck[&waiter].nodes {
        let waits = &stuck[limit];
        remedies.push(match *limit {
            Node::Permits { semaphore, needed } => more_permits(trace, semaphore, needed, waits),
            Node::Slot { job, .. } => Remedy::Advice(Advice::RaiseConcurrency(job)),
            Node::Backfill(_) | Node::Run(_) | Node::Progress(_) | Node::Step(_) => continue,
        });
        holders.extend(holders_to_cancel(state, waits));
    }

    let alternatives = vec![Remedy::Cancel(holders.into_iter().take(SEARCHED_MAX).collect())];
    Diagnosis { alternatives, ..Diagnosis::new(job, root, cause, remedies) }
}

/// Returns the size of a semaphore that leaves `needed` permits besides those of its stuck holders. Further runs of
/// their jobs would take new permits first and get stuck likewise, so they count too.
fn more_permits(trace: &mut Trace<'_>, semaphore: &str, needed: u64, holders: &Waits<'_>) -> Remedy {
    let state = trace.state;
    let runs = holders.nodes.iter().filter_map(|(node, _)| run_of(*node));
    let jobs: BTreeSet<JobHandle> = runs.map(|run| state.run(run).job).collect();

    let queues = jobs.into_iter().flat_map(|job| [(job, false), (job, true)]);
    let queued = queues.flat_map(|(job, is_batch)| state.index().queued_runs_of(job, is_batch));
    let mut permits = holders.weight() + needed;
    for run in queued.take(SEARCHED_MAX).map(|run| state.run(run)) {
        trace.reads += 1;
        if state.admission(run) == Admission::Wait(Hold::Semaphore) {
            permits += state.spec(run.spec).semaphores.get(semaphore).copied().map_or(0, u64::from);
        }
    }
    Remedy::SetPermits { tenant: state.job(trace.job).tenant, semaphore: semaphore.to_owned(), permits }
}

/// Returns the first holders of a limit, as many as have to end for it to admit its waiter.
fn holders_to_cancel(state: &State, holders: &Waits<'_>) -> Vec<RunId> {
    let mut held = holders.weight();
    let mut runs = Vec::new();
    for (node, weight) in &holders.nodes {
        if held <= holders.spare {
            break;
        }
        runs.extend(run_of(*node).map(|run| state.run(run).id));
        held -= weight;
    }
    runs
}
