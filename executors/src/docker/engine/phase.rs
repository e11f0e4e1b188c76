//! The state of a container, as the engine reports it.

use std::fs;

use berth_shim::process::Process;
use berth_shim::record::Outcome;
use berth_types::time::Timestamp;
use bollard::models::{ContainerInspectResponse, ContainerState};

/// The state of a container, as the engine reports it.
#[derive(Debug)]
pub(crate) enum Phase {
    /// It was never started, or the engine could not start it. The text comes from the engine.
    NotStarted(String),
    /// The container runs.
    Running {
        started: Timestamp,
        /// The first process of the container, if it can be seen from here.
        init: Option<Process>,
    },
    /// The container is over.
    Over(Over),
}

/// How a container ended.
#[derive(Debug)]
pub(crate) struct Over {
    pub(crate) started: Timestamp,
    pub(crate) finished: Timestamp,
    pub(crate) outcome: Outcome,
    pub(crate) oom: bool,
}

/// Reads the engine's answer. The state decides, not the exit code.
pub(crate) fn see(answer: ContainerInspectResponse) -> Phase {
    let state = answer.state.unwrap_or_default();
    let Some(started) = instant(state.started_at.as_deref()) else {
        return Phase::NotStarted(state.error.unwrap_or_default());
    };
    if runs(&state) {
        return Phase::Running { started, init: init(answer.id.as_deref(), state.pid) };
    }
    let code = state.exit_code.and_then(|code| i32::try_from(code).ok()).unwrap_or(-1);
    Phase::Over(Over {
        started,
        finished: instant(state.finished_at.as_deref()).unwrap_or(started).max(started),
        outcome: outcome(code),
        oom: state.oom_killed.unwrap_or(false),
    })
}

/// Finds a container's first process. An agent that is itself in a container may see another process under its number, so
/// the process has to be in the container's control group.
fn init(id: Option<&str>, pid: Option<i64>) -> Option<Process> {
    let (id, pid) = (id?, i32::try_from(pid?).ok()?);
    let init = Process::of(pid).ok()?;
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    (!id.is_empty() && groups.contains(id)).then_some(init)
}

fn runs(state: &ContainerState) -> bool {
    [state.running, state.paused, state.restarting].contains(&Some(true))
}

/// The engine reports signal n as 128 + n.
fn outcome(code: i32) -> Outcome {
    match code {
        129..=159 => Outcome::Signalled(code - 128),
        code => Outcome::Exited(code),
    }
}

/// Reads an instant of the engine; `None` for the year 1, which means never.
fn instant(text: Option<&str>) -> Option<Timestamp> {
    let instant: jiff::Timestamp = text?.parse().ok()?;
    u64::try_from(instant.as_millisecond()).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(code: i64, oom: bool) -> ContainerInspectResponse {
        ContainerInspectResponse {
            state: Some(ContainerState {
                running: Some(false),
                exit_code: Some(code),
                oom_killed: Some(oom),
                started_at: Some("1970-01-01T00:00:01.123456789Z".to_owned()),
                finished_at: Some("1970-01-01T00:00:02Z".to_owned()),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn an_exit_code_above_128_is_a_signal_and_no_oom_unless_the_engine_says_so() {
        for (code, oom, outcome) in [
            (0, false, Outcome::Exited(0)),
            (127, false, Outcome::Exited(127)),
            (137, false, Outcome::Signalled(9)),
            (137, true, Outcome::Signalled(9)),
            (255, false, Outcome::Exited(255)),
        ] {
            let Phase::Over(over) = see(ended(code, oom)) else { panic!("it is over") };
            assert_eq!((over.outcome, over.oom), (outcome, oom));
            assert_eq!((over.started, over.finished), (Timestamp(1_123), Timestamp(2_000)));
        }
    }

    #[test]
    fn a_container_that_never_ran_has_no_start() {
        let mut answer = ended(0, false);
        answer.state.as_mut().unwrap().started_at = Some("0001-01-01T00:00:00Z".to_owned());
        assert!(matches!(see(answer), Phase::NotStarted(_)));
    }
}
