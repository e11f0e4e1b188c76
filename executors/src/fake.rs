//! The fake executor: simulated work, for simulations, tests and trials.
//!
//! ```text
//! FakeExecutor --start, stop--> World (goes on when the executor is dropped) --Started, Ended--> agent
//!                                 ^ advance(now): a simulation's clock, or a timer thread
//! ```
//!
//! The [`World`] stands for the machine. What runs in it goes on while there is no executor, like processes
//! that outlive their agent. A new executor over the same world finds it again.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use berth_shim::clock;
use berth_types::id::AttemptHandle;
use berth_types::time::{Millis, Timestamp};

use crate::executor::{EventSink, Executor, Found, Health, Kind, Launch};
pub use world::{Lived, World};

#[cfg(test)]
mod tests;
mod world;

/// Runs attempts without real work. The world stays as it is when the executor is dropped.
#[derive(Debug)]
pub struct FakeExecutor {
    world: World,
    /// The number of this executor among all that the world has had.
    seat: u64,
}

impl FakeExecutor {
    /// Makes an executor over a world whose time passes only with [`World::advance`]. The calls that cause
    /// events put them into the sink, and never wait: events that do not fit are sent with a later call. An
    /// earlier executor over the same world gets no more events.
    pub fn simulated(world: World, sink: EventSink) -> FakeExecutor {
        let seat = world.attach(sink, false);
        FakeExecutor { world, seat }
    }

    /// Makes an executor over a world that has the time of this machine. A thread ends the attempts that are
    /// due. It ends with the executor.
    pub fn real_time(world: World, sink: EventSink) -> FakeExecutor {
        let seat = world.attach(sink, true);
        let clock = world.clone();
        thread::Builder::new()
            .name("fake-timer".to_owned())
            .spawn(move || run_timer(&clock, seat))
            .expect("threads can be started at start-up");
        FakeExecutor { world, seat }
    }
}

impl Executor for FakeExecutor {
    fn kind(&self) -> Kind {
        Kind::Fake
    }

    fn health(&self) -> Health {
        Health::Ready { detail: "simulated work".to_owned(), missing: BTreeSet::new() }
    }

    fn recover(&mut self, known: Vec<Launch>) -> Vec<Found> {
        self.world.take_up(&known)
    }

    fn start(&mut self, launch: Launch) {
        self.world.start(&launch);
    }

    fn stop(&mut self, attempt: AttemptHandle, _grace: Millis) {
        self.world.stop(attempt);
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        self.world.remove(attempt);
    }
}

impl Drop for FakeExecutor {
    fn drop(&mut self) {
        self.world.detach(self.seat);
    }
}

/// How long the thread sleeps when nothing is due.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// Ends what is due and sends events, until the world has another executor or none.
fn run_timer(world: &World, seat: u64) {
    loop {
        world.advance(Timestamp(clock::wall_ms()));
        let Some((sink, events)) = world.events(seat) else { return };
        for event in events {
            // If the agent is gone, nothing needs the events.
            if sink.send(event).is_err() {
                return;
            }
        }
        let now = Timestamp(clock::wall_ms());
        let sleep = world.next_end().map_or(SLEEP_MAX, |end| Duration::from(end.since(now)).min(SLEEP_MAX));
        world.wait(seat, sleep);
    }
}
