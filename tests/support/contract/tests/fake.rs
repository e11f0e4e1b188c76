//! Runs the contract tests against a fake executor that uses the system clock.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::path::PathBuf;
use std::time::Duration;

use berth_executor_contract::{AttemptDirs, Harness, Work};
use berth_executors::executor::{EventSink, Executor, Launch, Program};
use berth_executors::fake::{FakeExecutor, World};
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

struct Fake {
    world: World,
    dirs: AttemptDirs,
    _home: tempfile::TempDir,
}

fn fake() -> Fake {
    let home = tempfile::tempdir().unwrap();
    Fake { world: World::real_time(), dirs: AttemptDirs::new(home.path().to_owned()), _home: home }
}

fn program(runs_for: Millis, exit_code: i32, output: &str) -> Program {
    Program::Fake { runs_for, exit_code, output: output.to_owned() }
}

impl Harness for Fake {
    fn executor(&self, sink: EventSink) -> Box<dyn Executor> {
        Box::new(FakeExecutor::real_time(self.world.clone(), sink))
    }

    fn program(&self, work: Work) -> Option<Program> {
        match work {
            Work::Exit(code) => Some(program(Millis(5), code, "")),
            Work::Sleep => Some(program(Millis::from_secs(600), 0, "")),
            Work::Output(text) => Some(program(Millis(5), 0, text)),
            Work::KillItself | Work::IgnoreTerm | Work::Print(_) | Work::Script(_) | Work::Missing => None,
        }
    }

    fn new_attempt(&self) -> (AttemptHandle, PathBuf) {
        self.dirs.new_attempt()
    }

    fn log(&self, _: &Launch) -> Vec<u8> {
        Vec::new()
    }

    fn outlives_executor(&self) -> bool {
        true
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(20)
    }
}

berth_executor_contract::contract_suite!(fake());
