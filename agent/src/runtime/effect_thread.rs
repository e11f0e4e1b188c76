//! The thread that runs effects and inspects the host. It may block on a disk or an engine; no other thread waits for it.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use berth_executors::executor::{Executor, Health};
use berth_types::job_spec::ExecutorKind;

use super::{AgentHandle, Request};
use crate::disk::Files;
use crate::effect::Effect;
use crate::effect::runner::EffectRunner;
use crate::inventory::Inventory;
use crate::journal;
use crate::supervisor::Input;

/// How often the machine is examined when everything is ready.
const PROBE_EVERY: Duration = Duration::from_secs(60);
/// How often the machine is examined while an executor is not ready, and the delay of the first check. So a
/// slow executor does not delay the start.
const PROBE_AGAIN: Duration = Duration::from_secs(5);
/// How often executors are asked for their health. A change has the machine examined at once.
const HEALTH_EVERY: Duration = Duration::from_secs(1);
/// How often executors are asked for processes and containers that belong to no attempt.
const SWEEP_EVERY: Duration = Duration::from_secs(10);

pub(super) struct EffectThread {
    pub(super) performer: EffectRunner<Files>,
    pub(super) batches: Receiver<Vec<Effect>>,
    pub(super) handle: AgentHandle,
    /// The executors that get new work. The others only finish the attempts that they have.
    pub(super) offered: BTreeSet<ExecutorKind>,
    pub(super) inventory: Inventory,
}

impl EffectThread {
    /// Runs until the driver is gone.
    ///
    /// # Errors
    /// The journal cannot be written, and nothing may be done without it.
    pub(super) fn run(mut self) -> Result<(), journal::Error> {
        let (mut probe_at, mut sweep_at) = (Instant::now() + PROBE_AGAIN, Instant::now());
        let (mut health_at, mut offers) = (Instant::now(), self.offers());
        loop {
            let pause = probe_at.min(sweep_at).min(health_at).saturating_duration_since(Instant::now());
            let told = match self.batches.recv_timeout(pause) {
                Ok(effects) => {
                    let answers = self.performer.perform(effects)?;
                    self.tell(Request::Performed(answers))
                }
                Err(RecvTimeoutError::Timeout) => true,
                Err(RecvTimeoutError::Disconnected) => false,
            };
            if !told {
                return Ok(());
            }
            if Instant::now() >= health_at {
                health_at = Instant::now() + HEALTH_EVERY;
                if std::mem::replace(&mut offers, self.offers()) != offers {
                    probe_at = Instant::now();
                }
            }
            if Instant::now() >= probe_at {
                let well = self.probe();
                probe_at = Instant::now() + if well { PROBE_EVERY } else { PROBE_AGAIN };
            }
            if Instant::now() >= sweep_at {
                self.sweep();
                sweep_at = Instant::now() + SWEEP_EVERY;
            }
        }
    }

    /// Sends a request to the driver, which never keeps a sender waiting for long; returns false when the
    /// driver is gone.
    fn tell(&self, request: Request) -> bool {
        self.handle.requests.blocking_send(request).is_ok()
    }

    fn executors(&mut self) -> impl Iterator<Item = &mut Box<dyn Executor>> {
        self.performer.executors().filter(|executor| self.offered.contains(&executor.kind()))
    }

    fn offers(&mut self) -> Vec<(ExecutorKind, Health)> {
        self.executors().flat_map(|executor| executor.offers()).collect()
    }

    /// Examines the machine; returns true when it has no trouble and all executors are ready.
    fn probe(&mut self) -> bool {
        let ready = self.executors().all(|executor| matches!(executor.health(), Health::Ready { .. }));
        let offers = self.offers();
        let facts = Box::new(self.inventory.facts(offers.into_iter()));
        let well = ready && facts.trouble.is_none();
        self.tell(Request::Input(Box::new(Input::Facts(facts))));
        well
    }

    /// Asks the executors for what belongs to no attempt, and reports that to the driver.
    fn sweep(&mut self) {
        let seen: Vec<_> =
            self.performer.executors().map(|executor| (executor.kind(), executor.rogues())).collect();
        for (kind, names) in seen {
            self.tell(Request::Input(Box::new(Input::Orphans(kind, names))));
        }
    }
}
