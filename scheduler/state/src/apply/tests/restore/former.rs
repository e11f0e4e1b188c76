//! A cluster that is about to be lost, with the journals of its nodes.

use std::collections::BTreeMap;

use berth_types::assignment::Intent;
use berth_types::command::reply::Reply;
use berth_types::command::{AttemptUpdate, Command, Registration, Trace, Traces};
use berth_types::fixtures::a_node;
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::model::{AttemptState, Usage};
use berth_types::reason::{EndReason, Fault};

use crate::testing::Cluster;
use crate::{State, assignment};

pub(in crate::apply::tests) struct Former {
    pub(in crate::apply::tests) cluster: Cluster,
    pub(in crate::apply::tests) journals: BTreeMap<AttemptHandle, (NodeHandle, Trace)>,
    pub(in crate::apply::tests) volumes: Vec<String>,
    backup: State,
}

impl Former {
    /// It has the nodes `n0` and `n1`.
    pub(in crate::apply::tests) fn new() -> Former {
        let mut cluster = Cluster::new();
        cluster.node("n0");
        cluster.node("n1");
        Former { backup: cluster.state.clone(), cluster, journals: BTreeMap::new(), volumes: Vec::new() }
    }

    pub(in crate::apply::tests) fn save(&mut self) {
        self.backup = self.cluster.state.clone();
    }

    /// Places the task with this place in the spec and this index.
    pub(in crate::apply::tests) fn start(
        &mut self,
        run: RunHandle,
        (place, index): (u16, u32),
        node: u32,
    ) -> AttemptHandle {
        let attempt = self.cluster.place(self.cluster.task(run, place, index), NodeHandle(node)).unwrap();
        self.write_journals();
        attempt
    }

    pub(in crate::apply::tests) fn finish(
        &mut self,
        run: RunHandle,
        task: (u16, u32),
        node: u32,
        reason: EndReason,
    ) {
        let attempt = self.start(run, task, node);
        self.cluster.end_with_output(attempt, reason, "k=1\nk=2\n");
        self.write_journals();
    }

    pub(in crate::apply::tests) fn write_journals(&mut self) {
        let state = &self.cluster.state;
        for (handle, attempt) in state.tables().attempts.iter() {
            if attempt.is_live()
                && let Ok(Intent::Start(launch)) =
                    assignment::resolve(state, handle, assignment::day_in_utc).map(|order| order.intent)
            {
                let update = Some(AttemptUpdate::Started { at: attempt.placed, ports: Vec::new() });
                let trace = Trace {
                    attempt: handle,
                    labels: launch.labels,
                    origin: launch.origin,
                    user: launch.user,
                    update,
                    acknowledged: false,
                };
                self.journals.entry(handle).or_insert((attempt.node, trace));
            }
            let live = self.journals.get_mut(&handle).filter(|(_, trace)| trace.is_live());
            if let (Some((_, trace)), AttemptState::Ended { reason, at }) = (live, attempt.state.clone()) {
                trace.acknowledged = true;
                trace.update = Some(AttemptUpdate::Ended {
                    reason,
                    started: Some(attempt.placed),
                    at,
                    output: state.tables().outputs.get(&attempt.task).map_or("", |_| "k=1\nk=2\n").into(),
                    usage: Usage::default(),
                    fault: Fault::Task,
                    stopped: false,
                    progress: None,
                });
            }
        }
    }

    /// Restores the backup. These nodes send their traces.
    pub(in crate::apply::tests) fn restore(&self, nodes: &[u32]) -> Cluster {
        let mut restored = Cluster { state: self.backup.clone().restored(2), ..self.cluster };
        for node in nodes {
            self.send_traces(&mut restored, *node);
        }
        restored
    }

    pub(in crate::apply::tests) fn send_traces(&self, restored: &mut Cluster, node: u32) {
        let Some(record) = self.cluster.state.tables().nodes.get(NodeHandle(node)) else { return };
        let own = self.journals.values().filter(|(own, _)| own.0 == node);
        let traces = own.map(|(_, trace)| trace.clone()).collect();
        let registration = Registration { journal: record.journal, ..a_node(&record.name) };
        if let Reply::Registered { node, epoch } = restored.ask(Command::RegisterNode(registration)) {
            let traces = Traces { node, epoch, traces, volumes: Some(self.volumes.clone()) };
            assert_eq!(restored.ask(Command::KeepTraces(traces)), Reply::Done);
        }
    }
}

impl Cluster {
    /// Resumes, and adopts all traces.
    pub(in crate::apply::tests) fn resumed(mut self) -> Cluster {
        self.ask(Command::Resume { force: true });
        while self.state.restore().unwrap().adopts() {
            self.ask(Command::Adopt);
        }
        self
    }

    pub(in crate::apply::tests) fn active(&self) -> Vec<RunHandle> {
        self.state.index().active_runs.iter().map(|(_, run)| *run).collect()
    }
}
