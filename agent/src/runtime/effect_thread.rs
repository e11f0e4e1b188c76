//! The thread that runs effects and inspects the host. It may block on a disk or a container engine, and no
//! other thread waits for it.
//!
//! *Effects* are the journal writes and executor calls that the supervisor asks for. The driver, which is the
//! agent's event loop, sends them in batches. This thread owns the executors, so between batches it also
//! *probes* the node's capacity and health, and *sweeps* for orphans: processes and containers that belong to
//! no known attempt.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use berth_executors::executor::{Executor, Health};
use berth_shim::fault;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::NodeFacts;

use crate::disk::FsDisk;
use crate::effect::Effect;
use crate::effect::runner::EffectRunner;
use crate::inventory::Inventory;
use crate::journal;
use crate::network::ServiceNetwork;
use crate::supervisor::Input;
use crate::supervisor::handle::{AgentHandle, Request};

/// Interval for inspecting the host while everything is healthy.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval for inspecting the host while an executor is not ready. Also the delay before the first
/// inspection, so that a slow executor does not delay startup.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval for polling executor health. A change triggers an immediate host inspection.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for scanning for orphaned processes and containers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct EffectThread {
    pub(super) effect_runner: EffectRunner<FsDisk>,
    pub(super) batches: Receiver<Vec<Effect>>,
    pub(super) handle: AgentHandle,
    /// The executors that accept new work. The others only finish their existing attempts.
    pub(super) enabled: BTreeSet<ExecutorKind>,
    pub(super) inventory: Inventory,
    /// The result of the latest inspection that succeeded.
    pub(super) last_facts: NodeFacts,
    pub(super) network: Option<Arc<ServiceNetwork>>,
}

impl EffectThread {
    /// Runs until the driver is dropped.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written, which is fatal.
    pub(super) fn run(mut self) -> Result<(), journal::Error> {
        let mut probe_at = Instant::now() + PROBE_RETRY_INTERVAL;
        let mut sweep_at = Instant::now();
        let mut health_at = Instant::now();
        let mut offers = self.offers();
        let mut network_problem = None;

        loop {
            let pause = probe_at.min(sweep_at).min(health_at).saturating_duration_since(Instant::now());
            let is_driver_alive = match self.batches.recv_timeout(pause) {
                Ok(effects) => {
                    let results = self.effect_runner.run(effects)?;
                    self.send(Request::EffectsDone(results))
                }
                Err(RecvTimeoutError::Timeout) => true,
                Err(RecvTimeoutError::Disconnected) => false,
            };
            if !is_driver_alive {
                return Ok(());
            }

            if Instant::now() >= health_at {
                health_at = Instant::now() + HEALTH_INTERVAL;
                let current_offers = self.offers();
                if current_offers != offers {
                    probe_at = Instant::now();
                }
                offers = current_offers;

                if self.effect_runner.executors().any(|executor| executor.needs_self_test()) {
                    self.send(Request::Input(Box::new(Input::SelfTestWanted)));
                }
            }

            if let Some(network) = &self.network {
                let current_problem = network.problem();
                let has_new_problem = current_problem != network_problem;
                network_problem = current_problem;
                let has_new_attributes = network.advertise(&mut self.inventory.attributes);
                if has_new_attributes || has_new_problem {
                    probe_at = Instant::now();
                }
            }

            if Instant::now() >= probe_at {
                let healthy = self.probe();
                let interval = if healthy { PROBE_INTERVAL } else { PROBE_RETRY_INTERVAL };
                probe_at = Instant::now() + interval;
            }

            if Instant::now() >= sweep_at {
                self.sweep();
                sweep_at = Instant::now() + SWEEP_INTERVAL;
            }
        }
    }

    /// Sends a request to the driver, which never blocks a sender for long. Returns false if the driver has
    /// stopped.
    fn send(&self, request: Request) -> bool {
        self.handle.requests.blocking_send(request).is_ok()
    }

    fn executors(&mut self) -> impl Iterator<Item = &mut Box<dyn Executor>> {
        self.effect_runner
            .executors()
            .filter(|executor| executor.kinds().iter().any(|kind| self.enabled.contains(kind)))
    }

    /// Returns the kinds of task that the enabled executors can run, each with its current health.
    fn offers(&mut self) -> Vec<(ExecutorKind, Health)> {
        self.executors().flat_map(|executor| executor.offered_kinds()).collect()
    }

    /// Inspects the host. Returns true if it is healthy and all executors are ready.
    fn probe(&mut self) -> bool {
        let ready = self.executors().all(|executor| matches!(executor.health(), Health::Ready { .. }));
        let offers = self.offers();
        match fault::retry_briefly(|| self.inventory.facts(offers.iter().cloned())) {
            Ok(facts) => self.last_facts = facts,
            Err(error) => self.last_facts.unhealthy = Some(format!("cannot inspect the host: {error}")),
        }

        let mut facts = Box::new(self.last_facts.clone());
        if facts.unhealthy.is_none()
            && let Some(network) = &self.network
        {
            facts.unhealthy = network.problem();
        }

        let healthy = ready && facts.unhealthy.is_none();
        self.send(Request::Input(Box::new(Input::Facts(facts))));
        healthy
    }

    /// Collects orphans from the executors and reports them to the driver.
    fn sweep(&mut self) {
        let seen: Vec<_> = self
            .effect_runner
            .executors()
            .map(|executor| (executor.kinds()[0], executor.orphans()))
            .collect();
        for (kind, names) in seen {
            self.send(Request::Input(Box::new(Input::Orphans(kind, names))));
        }
    }
}
