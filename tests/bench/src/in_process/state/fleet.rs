//! Generates the commands of the `state` benchmark, in place of clients, the planner and agents.
//!
//! Tasks and nodes are numbered from 0 in the order of their creation, so their numbers are also their
//! handles in the state machine. Capacities, quotas and retry limits are so large that they never reject
//! anything.

use std::sync::Arc;

use berth_state::State;
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, NodeReport, Placement, Registration, Submit, TenantSpec,
};
use berth_types::fixtures;
use berth_types::id::{JournalId, NodeEpoch, NodeHandle, RequestId, TaskHandle};
use berth_types::job_spec::{Count, JobSpec, Retry, TaskSpec};
use berth_types::model::NodeFacts;
use berth_types::time::Millis;

use super::{NODES, TASKS_PER_JOB};

const TENANTS: u32 = 10;
/// The retry delay. It is longer than any benchmark phase, so no retry becomes due by accident.
pub(super) const BACKOFF: Millis = Millis::from_secs(600);

/// Simulated clients and agents. They track each task's state and generate the commands.
pub(super) struct Fleet {
    jobs: u32,
    pub(super) nodes: Vec<NodeTasks>,
    random: u64,
}

/// A node's tasks. They belong to many jobs, so each report touches many parts of the tables.
pub(super) struct NodeTasks {
    /// The sequence number of the node's latest report.
    sequence: u64,
    pub(super) ready: Vec<u32>,
    pub(super) running: Vec<u32>,
}

impl Fleet {
    /// Creates the fleet. Allocates and touches all of its memory up front to exclude it from the
    /// measurement.
    pub(super) fn new(jobs: u32) -> Fleet {
        // Twice a node's share of the tasks, so that the lists never grow.
        let capacity = (jobs * TASKS_PER_JOB / NODES + 1) * 2;
        let touched = || {
            let mut list: Vec<u32> = (0..capacity).collect();
            list.clear();
            list
        };
        let nodes =
            (0..NODES).map(|_| NodeTasks { sequence: 0, ready: touched(), running: touched() }).collect();
        Fleet { jobs, nodes, random: 0x9e37_79b9_7f4a_7c15 }
    }

    pub(super) fn tasks(&self) -> u32 {
        self.jobs * TASKS_PER_JOB
    }

    /// Returns a deterministic pseudorandom number below `bound` (xorshift64, Marsaglia 2003).
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        usize::try_from(self.random % bound as u64).expect("the result is below a usize bound")
    }

    /// Returns the node that a task always runs on.
    pub(super) fn node_of(task: u32) -> u32 {
        task % NODES
    }

    pub(super) fn tenants(&self) -> Vec<(Option<RequestId>, Command)> {
        (0..TENANTS)
            .map(|tenant| {
                let limit = [("cpu".to_owned(), u64::MAX / 2)].into();
                (
                    None,
                    Command::apply_tenant(TenantSpec {
                        name: format!("tenant-{tenant}"),
                        weight: 1,
                        limit,
                        notify: Vec::new(),
                    }),
                )
            })
            .collect()
    }

    pub(super) fn registrations(&self) -> Vec<(Option<RequestId>, Command)> {
        let capacity = [("cpu".to_owned(), 1 << 32), ("memory".to_owned(), 1 << 50)].into();
        let facts = NodeFacts { capacity, ..fixtures::test_node("node").facts };
        (0..NODES)
            .map(|node| {
                let name = format!("node-{node}");
                let journal = JournalId(node.into());
                (None, Command::RegisterNode(Registration { name, journal, facts: facts.clone() }))
            })
            .collect()
    }

    pub(super) fn submissions(&self) -> impl Iterator<Item = (Option<RequestId>, Command)> + use<> {
        (0..self.jobs).map(|job| {
            let tenant = format!("tenant-{}", job % TENANTS);
            let name = format!("job-{job}");
            let spec = Some(Arc::new(job_spec(&tenant, &name)));
            let key = RequestId(u128::from(job) + 1);
            (
                Some(key),
                Command::Submit(Submit { tenant, job: name, spec, start: Some(key), ..Submit::default() }),
            )
        })
    }

    pub(super) fn place(tasks: &[u32], state: &State) -> Command {
        let placement = |&task: &u32| {
            let node = NodeHandle(Fleet::node_of(task));
            Placement { task: TaskHandle(task.into()), node, epoch: epoch(state, node) }
        };
        Command::Place(tasks.iter().map(placement).collect())
    }

    /// Builds a node's report for the latest attempts of `tasks`.
    pub(super) fn report(
        &mut self,
        state: &State,
        node: u32,
        tasks: &[u32],
        update: &dyn Fn() -> AttemptUpdate,
    ) -> Command {
        let node_tasks = &mut self.nodes[node as usize];
        let handle = NodeHandle(node);
        let reports = tasks.iter().map(|&task| {
            node_tasks.sequence += 1;
            let attempt = state.task(TaskHandle(task.into())).latest;
            AttemptReport { sequence: node_tasks.sequence, attempt, update: update() }
        });
        Command::Report(NodeReport {
            reports: reports.collect(),
            node: handle,
            epoch: epoch(state, handle),
            journal: JournalId(node.into()),
        })
    }
}

fn epoch(state: &State, node: NodeHandle) -> NodeEpoch {
    state.node(node).epoch
}

fn job_spec(tenant: &str, name: &str) -> JobSpec {
    let task = TaskSpec {
        count: Count::Fixed(TASKS_PER_JOB),
        resources: [("cpu".into(), 100), ("memory".into(), 64 << 20)].into(),
        retry: Retry {
            max_attempts: 1_000_000,
            initial: BACKOFF,
            factor_milli: 1000,
            max: BACKOFF,
            ..Retry::default()
        },
        ..fixtures::test_task("work", &[])
    };
    JobSpec { tenant: tenant.to_owned(), ..fixtures::test_job(name, vec![task]) }
}
