//! Tests of the fake executor. Its tasks live in a `World`, which stands for the host and outlives executors.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, sync_channel};

use berth_types::fixtures::test_launch;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::*;
use crate::executor::{Event, Program};

fn program(runs_for: Millis, exit_code: i32, output: &str) -> Program {
    Program::Fake { runs_for, exit_code, output: output.to_owned() }
}

/// Returns a task that succeeds after `runs_for` milliseconds.
fn launch(attempt: u64, runs_for: u64) -> Launch {
    Launch {
        attempt: AttemptHandle(attempt),
        name: format!("a{attempt}"),
        dir: PathBuf::new(),
        boot_id: "boot".to_owned(),
        contact: PathBuf::new(),
        restarts: 0,
        params: test_launch(program(Millis(runs_for), 0, "")),
    }
}

fn all(events: &Receiver<Event>) -> Vec<Event> {
    events.try_iter().collect()
}

#[test]
fn work_finishes_at_its_due_time_despite_time_jump() {
    let world = World::simulated(Timestamp(100));
    let (sink, events) = sync_channel(16);
    let mut executor = FakeExecutor::simulated(world.clone(), sink);
    executor.start(launch(1, 50));
    assert_eq!(
        all(&events),
        [Event::Started { attempt: AttemptHandle(1), at: Timestamp(100), ports: vec![] }]
    );
    assert_eq!(world.next_end(), Some(Timestamp(150)));
    world.advance(Timestamp(9_000));
    match all(&events).as_slice() {
        [Event::Ended { end, .. }] => {
            assert_eq!((end.reason.clone(), end.finished), (EndReason::Succeeded, Timestamp(150)));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn work_outlives_executor_but_not_reboot() {
    let world = World::simulated(Timestamp(0));
    let (sink, _events) = sync_channel(16);
    let mut executor = FakeExecutor::simulated(world.clone(), sink);

    let short = launch(1, 10);
    let long = launch(2, 1_000);
    let gone = launch(3, 1_000);
    executor.start(short.clone());
    executor.start(long.clone());

    drop(executor);
    world.advance(Timestamp(20));
    let (sink, events) = sync_channel(16);
    let mut executor = FakeExecutor::simulated(world.clone(), sink);

    // At 20 ms, the short task has ended and the long one is running. The third was never started.
    let found = executor.recover(vec![short.clone(), long.clone(), gone]).unwrap();
    assert!(matches!(
        &found[..],
        [Recovered::Ended { .. }, Recovered::Running { started: Timestamp(0), .. }]
    ));

    // A reboot ends the long task at 20 ms, without an event or a result to recover.
    world.reboot();
    world.advance(Timestamp(5_000));
    assert_eq!(all(&events), []);
    assert!(matches!(&executor.recover(vec![short, long]).unwrap()[..], [Recovered::Ended { .. }]));
    let ends: Vec<_> = world.history().iter().map(|lived| lived.ended).collect();
    assert_eq!(ends, [Some(Timestamp(10)), Some(Timestamp(20))]);
    assert_eq!(world.starts(AttemptHandle(1)), 1);
}

#[test]
fn events_are_deferred_when_sink_is_full() {
    let world = World::simulated(Timestamp(0));
    let (sink, events) = sync_channel(1);
    let mut executor = FakeExecutor::simulated(world.clone(), sink);
    for attempt in 1..=3 {
        executor.start(launch(attempt, 10_000));
    }
    for attempt in 1..=3 {
        let received = all(&events);
        assert_eq!(
            received,
            [Event::Started { attempt: AttemptHandle(attempt), at: Timestamp(0), ports: vec![] }]
        );
        world.advance(Timestamp(1));
    }
}
