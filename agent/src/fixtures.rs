//! Assignments for unit tests.

use berth_types::fixtures;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::protocol::{Intent, Launch, Order, Program};

/// Simulated work that lasts one second.
pub(crate) fn a_launch() -> Launch {
    let program = Program::Fake { runs_for: Millis(1_000), exit_code: 0, output: "k=v".into() };
    Launch { env: vec![("A".into(), "one\r\ntwo".into())], ..fixtures::a_launch(program) }
}

pub(crate) fn start(attempt: u64) -> Order {
    start_of(attempt, a_launch())
}

pub(crate) fn start_of(attempt: u64, launch: Launch) -> Order {
    Order {
        attempt: AttemptHandle(attempt),
        name: format!("a{attempt}"),
        intent: Intent::Start(Box::new(launch)),
    }
}

pub(crate) fn stop(attempt: u64) -> Order {
    let intent = Intent::Stop { grace: Millis(500), reason: EndReason::Preempted };
    Order { intent, ..start(attempt) }
}
