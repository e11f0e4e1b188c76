//! Disconnections that outlast the disconnect timeout, with tasks that are long enough to be frozen by them.
//!
//! A node cannot tell the two kinds apart. After a partition, its attempts have been replaced and must not run again.
//! After an outage of the servers, they must continue.

use std::sync::Arc;

use berth_types::command::{Command, Submit};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::RequestId;
use berth_types::job_spec::{Count, FakeProgram, ProgramSpec, TaskSpec};
use berth_types::resources::CPU;
use berth_types::time::Millis;

use crate::agent::AGENTS;
use crate::runtime::events::Event;
use crate::runtime::network::{Endpoint, Partition};
use crate::simulation::Simulation;

/// The time that the cluster gets to elect a leader, or to start or thaw tasks.
const SETTLE_MS: u64 = 4_000;
/// Long enough for the node's lease and its disconnect timeout to expire, and for its tasks to start elsewhere.
const PARTITION_MS: u64 = 28_000;
const OUTAGE_MS: u64 = 15_000;
const TASK_DURATION: Millis = Millis(45_000);

/// The steps of a cycle, in order.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Outage {
    Prepare,
    IsolateNodes,
    StopServers,
}

impl Simulation {
    pub(crate) fn on_outage(&mut self, step: Outage) {
        if self.now + OUTAGE_MS > self.chaos_until {
            return;
        }

        self.history.lock().log_event(|| format!("outage: {step:?}"));
        let (duration, next) = match step {
            Outage::Prepare => {
                self.submit_request(long_run(self.now), SETTLE_MS);
                (SETTLE_MS, Outage::IsolateNodes)
            }
            Outage::IsolateNodes => {
                self.isolate_busiest_nodes();
                (PARTITION_MS, Outage::StopServers)
            }
            Outage::StopServers => {
                self.stop_all_servers();
                (OUTAGE_MS, Outage::Prepare)
            }
        };
        self.events.schedule(self.now + duration + SETTLE_MS, Event::Outage(next));
    }

    /// Isolates two nodes, because another fault may reboot one of them.
    fn isolate_busiest_nodes(&mut self) {
        let mut agents = Vec::from_iter(0..AGENTS);
        agents.sort_by_key(|agent| self.agents[*agent].world.running().len());
        for agent in agents.into_iter().rev().take(2) {
            let partition = self.network.partition(Partition::Isolated(Endpoint::Agent(agent)));
            self.counts.partitions += 1;
            self.events.schedule(self.now + PARTITION_MS, Event::Heal(partition));
        }
    }

    fn stop_all_servers(&mut self) {
        self.outage_until = self.now + OUTAGE_MS;
        self.counts.outages += 1;
        for id in 1..=self.options.servers() {
            if self.server(id).up.is_some() {
                self.kill_server(id);
            }
        }
    }
}

/// Returns a command that starts long tasks with the default disconnect policy.
fn long_run(now: u64) -> Command {
    let program = FakeProgram { runs_for: TASK_DURATION, fail_first: 0, exit_code: 0, output: String::new() };
    let mut task = TaskSpec {
        count: Count::Fixed(10),
        program: ProgramSpec::Fake(program),
        resources: [(CPU.to_owned(), 100)].into(),
        on_disconnect: None,
        ..test_task("long", &[])
    };
    task.runtime.stop_grace = Millis(500);

    let spec = test_job("long", vec![task]);
    Command::Submit(Submit {
        tenant: spec.tenant.clone(),
        job: spec.name.clone(),
        spec: Some(Arc::new(spec)),
        start: Some(RequestId(u128::from(now + 1) << 96)),
        ..Submit::default()
    })
}
