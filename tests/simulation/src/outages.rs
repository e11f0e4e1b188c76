//! Disconnections that outlast the disconnect timeout, with tasks that are long enough to be frozen by them.
//!
//! A node cannot tell the two kinds apart. After a partition, its attempts have been replaced and must not run again.
//! After an outage of the servers, they must continue. So must they after a *blackout*, in which the servers ran but reached
//! no node; `checks::abandonment` verifies that.

use std::sync::Arc;

use berth_types::command::{AttemptUpdate, Command, Submit};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{AttemptHandle, RequestId};
use berth_types::job_spec::{Count, FakeProgram, ProgramSpec, TaskSpec};
use berth_types::reason::EndReason;
use berth_types::resources::CPU;
use berth_types::time::Millis;

use crate::agent::AGENTS;
use crate::options::Scenario;
use crate::runtime::events::Event;
use crate::runtime::network::{Endpoint, Partition};
use crate::simulation::Simulation;

/// The time that the cluster gets to elect a leader, or to start or thaw tasks.
const SETTLE_MS: u64 = 4_000;
/// Long enough for the node's lease and its disconnect timeout to expire, and for its tasks to start elsewhere.
const PARTITION_MS: u64 = 28_000;
const OUTAGE_MS: u64 = 15_000;
const JOB: &str = "long";
const TASK_DURATION: Millis = Millis(45_000);

/// The steps of a cycle, in order.
#[derive(Debug, Clone)]
pub(crate) enum Outage {
    Prepare,
    IsolateNodes,
    IsolateAllNodes,
    StopServers,
    Verify(Vec<Survivor>),
}

/// A long attempt that was on a node when the servers stopped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Survivor {
    agent: usize,
    boot: u64,
    attempt: AttemptHandle,
}

impl Simulation {
    pub(crate) fn on_outage(&mut self, step: Outage) {
        if self.now + OUTAGE_MS > self.chaos_until && !matches!(step, Outage::Verify(_)) {
            return;
        }

        self.history.lock().log_event(|| format!("outage: {step:?}"));
        let (duration, next) = match step {
            Outage::Prepare => {
                self.submit_request(long_run(self.now), SETTLE_MS);
                let is_blackout = self.options.scenario == Scenario::Blackouts;
                (2 * SETTLE_MS, if is_blackout { Outage::IsolateAllNodes } else { Outage::IsolateNodes })
            }
            Outage::IsolateAllNodes => {
                self.isolate_all_nodes();
                (PARTITION_MS + 2 * SETTLE_MS, Outage::Prepare)
            }
            Outage::IsolateNodes => {
                self.isolate_busiest_nodes();
                (PARTITION_MS + SETTLE_MS, Outage::StopServers)
            }
            Outage::StopServers => {
                self.stop_all_servers();
                (OUTAGE_MS, Outage::Verify(self.long_attempts()))
            }
            Outage::Verify(survivors) => {
                for survivor in survivors {
                    self.check_survived(survivor);
                }
                (SETTLE_MS, Outage::Prepare)
            }
        };
        self.events.schedule(self.now + duration, Event::Outage(next));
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

    /// The nodes return one after another, so that the first could receive the work of the others.
    fn isolate_all_nodes(&mut self) {
        self.counts.blackouts += 1;
        for agent in 0..AGENTS {
            let partition = self.network.partition(Partition::Isolated(Endpoint::Agent(agent)));
            let duration = PARTITION_MS + SETTLE_MS * agent as u64 / AGENTS as u64;
            self.events.schedule(self.now + duration, Event::Heal(partition));
        }
    }

    fn long_attempts(&self) -> Vec<Survivor> {
        let mut survivors = Vec::new();
        for (agent, host) in self.agents.iter().enumerate() {
            for (attempt, known) in host.up.iter().flat_map(|process| process.supervisor.attempts().iter()) {
                let is_long = known.launch.as_ref().is_some_and(|launch| launch.labels.job == JOB);
                if is_long && known.is_live() && known.state.started.is_some() && known.state.stop.is_none() {
                    survivors.push(Survivor { agent, boot: host.boots, attempt });
                }
            }
        }
        survivors
    }

    /// Checks that the outage has not cost an attempt its work, unless its host has rebooted.
    fn check_survived(&mut self, survivor: Survivor) {
        let host = &self.agents[survivor.agent];
        let known = host.up.as_ref().and_then(|process| process.supervisor.attempts().get(survivor.attempt));
        let end = known.and_then(|known| known.end.as_ref());
        if host.boots == survivor.boot
            && matches!(end, Some(AttemptUpdate::Ended { reason: EndReason::NodeLost, .. }))
        {
            self.fail(format!("an outage of the servers has killed {survivor:?}"));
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

    let spec = test_job(JOB, vec![task]);
    Command::Submit(Submit {
        tenant: spec.tenant.clone(),
        job: spec.name.clone(),
        spec: Some(Arc::new(spec)),
        start: Some(RequestId(u128::from(now + 1) << 96)),
        ..Submit::default()
    })
}
