//! The fake executor: simulated work for simulations, tests and evaluation.
//!
//! ```text
//! FakeExecutor --start, stop--> World (survives when the executor is dropped) --Started, Ended--> agent
//!                                 ^ advance(now): a simulation's clock, or a timer thread
//! ```
//!
//! The [`World`] models the host. Its work keeps running without an executor, like processes that outlive
//! their agent, and a new executor on the same world recovers it.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::thread;
use std::time::Duration;

use berth_shim::clock;
use berth_types::id::AttemptHandle;
use berth_types::time::{Millis, Timestamp};

use crate::executor::{EventSink, Executor, Health, Kind, Launch, Recovered};
pub use world::{Execution, World};

#[cfg(test)]
mod tests;
mod world;

/// An executor that only simulates attempts. Dropping it does not affect the work running on its simulated
/// host, the [`World`].
#[derive(Debug)]
pub struct FakeExecutor {
    world: World,
    /// Distinguishes this executor from earlier ones that were attached to the same [`World`].
    generation: u64,
}

impl FakeExecutor {
    /// Creates an executor for a world whose time moves only with [`World::advance`]. Events are sent during
    /// method calls, without blocking; those that do not fit in the sink are sent by a later call. Any
    /// previous executor of the world stops receiving events.
    pub fn simulated(world: World, sink: EventSink) -> FakeExecutor {
        let generation = world.attach(sink, false);
        FakeExecutor { world, generation }
    }

    /// Creates an executor for a world that uses the system clock. A timer thread finishes attempts when they
    /// are due, and exits with the executor.
    pub fn real_time(world: World, sink: EventSink) -> FakeExecutor {
        let generation = world.attach(sink, true);
        let clock = world.clone();
        thread::Builder::new()
            .name("fake-timer".to_owned())
            .spawn(move || run_timer(&clock, generation))
            .expect("cannot spawn the timer thread");
        FakeExecutor { world, generation }
    }
}

impl Executor for FakeExecutor {
    fn kinds(&self) -> &'static [Kind] {
        &[Kind::Fake]
    }

    fn health(&self) -> Health {
        Health::Ready { detail: "simulated work".to_owned(), missing: BTreeSet::new() }
    }

    fn recover(&mut self, known: Vec<Launch>) -> io::Result<Vec<Recovered>> {
        Ok(self.world.recover(&known))
    }

    fn start(&mut self, launch: Launch) {
        self.world.start(&launch);
    }

    fn stop(&mut self, attempt: AttemptHandle, _grace: Millis) {
        self.world.stop(attempt);
    }

    fn is_executing(&mut self, attempt: AttemptHandle, _dir: &Path) -> bool {
        self.world.running().contains(&attempt) && !self.world.frozen().contains(&attempt)
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        self.world.remove(attempt);
    }
}

impl Drop for FakeExecutor {
    fn drop(&mut self) {
        self.world.detach(self.generation);
    }
}

/// How long the timer thread sleeps when no attempt is due to finish.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// Finishes due attempts and sends events until this executor is detached.
fn run_timer(world: &World, generation: u64) {
    loop {
        world.advance(Timestamp(clock::wall_ms()));
        let Some((sink, events)) = world.events(generation) else { return };
        for event in events {
            // The agent has shut down.
            if sink.send(event).is_err() {
                return;
            }
        }
        let now = Timestamp(clock::wall_ms());
        let sleep = world.next_end().map_or(SLEEP_MAX, |end| Duration::from(end.since(now)).min(SLEEP_MAX));
        world.wait(generation, sleep);
    }
}
