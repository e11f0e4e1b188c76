//! Test fixture: the original cluster before a disaster, with a backup and its nodes' journals.
//!
//! A test calls `save` to take the backup, and then runs work that the backup lacks. `restore(nodes)` returns
//! a new cluster from the backup, to which those nodes have reported their journals. `resumed` makes it adopt
//! the reported attempts. Nodes are given by number: 0 is `n0`.

use std::collections::BTreeMap;

use berth_types::assignment::Intent;
use berth_types::command::reply::Reply;
use berth_types::command::{AttemptUpdate, Command, RecoveredAttempt, RecoveredAttempts, Registration};
use berth_types::fixtures::{SimpleCalendar, test_node};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::model::{AttemptState, Usage};
use berth_types::reason::{EndReason, FailureSource};

use crate::State;
use crate::resume::adoption;
use crate::runs::assignment;
use crate::testing::Cluster;

pub(crate) struct OriginalCluster {
    pub(crate) cluster: Cluster,
    /// What the agents would have on disk: each attempt, with its node and its last known status.
    pub(crate) journals: BTreeMap<AttemptHandle, (NodeHandle, RecoveredAttempt)>,
    /// The volumes that every node reports after a restore.
    pub(crate) volumes: Vec<String>,
    backup: State,
}

impl OriginalCluster {
    /// Creates a cluster with the nodes `n0` and `n1`.
    pub(crate) fn new() -> OriginalCluster {
        let mut cluster = Cluster::new();
        cluster.node("n0");
        cluster.node("n1");
        OriginalCluster {
            backup: cluster.state.clone(),
            cluster,
            journals: BTreeMap::new(),
            volumes: Vec::new(),
        }
    }

    pub(crate) fn save(&mut self) {
        self.backup = self.cluster.state.clone();
    }

    /// Places the task with the given spec position and array index.
    pub(crate) fn start(&mut self, run: RunHandle, position: u16, index: u32, node: u32) -> AttemptHandle {
        let attempt = self.cluster.place(self.cluster.task(run, position, index), NodeHandle(node)).unwrap();
        self.write_journals();
        attempt
    }

    /// Runs the task at (spec position, array index) to its end. It outputs two values of `k`.
    pub(crate) fn finish(&mut self, run: RunHandle, task: (u16, u32), node: u32, reason: EndReason) {
        let attempt = self.start(run, task.0, task.1, node);
        self.cluster.end_with_output(attempt, reason, "k=1\nk=2\n");
        self.write_journals();
    }

    /// Records new attempts and new results in `journals`, as the agents would.
    pub(crate) fn write_journals(&mut self) {
        let state = &self.cluster.state;
        for (handle, attempt) in state.tables().attempts().iter() {
            if attempt.is_live()
                && let Ok(Intent::Start(launch)) = assignment::resolve(state, handle, assignment::date_in_utc)
                    .map(|assigned| assigned.intent)
            {
                let update = Some(AttemptUpdate::Started { at: attempt.placed, ports: Vec::new() });
                let recovered = RecoveredAttempt {
                    attempt: handle,
                    labels: launch.labels,
                    origin: launch.origin,
                    user: launch.user,
                    update,
                    acknowledged: false,
                };
                self.journals.entry(handle).or_insert((attempt.node, recovered));
            }

            // The original cluster has applied this end, so the agent has it as acknowledged.
            let live = self.journals.get_mut(&handle).filter(|(_, recovered)| recovered.is_live());
            if let (Some((_, recovered)), AttemptState::Ended { reason, at }) = (live, attempt.state.clone())
            {
                recovered.acknowledged = true;
                recovered.update = Some(AttemptUpdate::Ended {
                    reason,
                    started: Some(attempt.placed),
                    at,
                    output: state.tables().outputs().get(&attempt.task).map_or("", |_| "k=1\nk=2\n").into(),
                    usage: Usage::default(),
                    failure_source: FailureSource::Task,
                    stopped: false,
                    progress: None,
                });
            }
        }
    }

    /// Restores the backup, and has the given nodes report their attempts.
    pub(crate) fn restore(&self, nodes: &[u32]) -> Cluster {
        // The original cluster has epoch 1, so the restored one gets epoch 2.
        let mut restored = self.cluster.with_state(self.backup.clone().restored(2));
        for node in nodes {
            self.report_attempts(&mut restored, *node);
        }
        restored
    }

    pub(crate) fn report_attempts(&self, restored: &mut Cluster, node: u32) {
        let Some(record) = self.cluster.state.tables().nodes().get(NodeHandle(node)) else { return };
        let own = self.journals.values().filter(|(own, _)| own.0 == node);
        let traces = own.map(|(_, recovered)| recovered.clone()).collect();
        let registration = Registration { journal: record.journal, ..test_node(&record.name) };
        if let Reply::Registered { node, epoch } = restored.execute(Command::RegisterNode(registration)) {
            let traces =
                RecoveredAttempts { node, epoch, attempts: traces, volumes: Some(self.volumes.clone()) };
            assert_eq!(restored.execute(Command::RecordRecoveredAttempts(traces)), Reply::Done);
        }
    }
}

impl Cluster {
    /// Resumes the cluster and adopts all recovered attempts.
    pub(crate) fn resumed(mut self) -> Cluster {
        self.execute(Command::Resume { force: true, catch_up: false });
        while let Some(command) = adoption(&self.state, assignment::date_in_utc, &mut SimpleCalendar) {
            self.execute(command);
        }
        self
    }

    pub(crate) fn active(&self) -> Vec<RunHandle> {
        self.state.index().active_runs().iter().map(|(_, run)| *run).collect()
    }
}
