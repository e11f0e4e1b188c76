//! The state of a container, as the engine reports it.

use std::fs;

use berth_shim::fault;
use berth_shim::process::Process;
use berth_shim::record::Outcome;
use berth_types::time::Timestamp;
use bollard::models::{ContainerInspectResponse, ContainerState};

#[derive(Debug)]
pub(crate) enum Phase {
    /// The container was never started or failed to start. Contains the engine's error message.
    NotStarted(String),
    Running {
        started: Timestamp,
        /// The container's init process, if it is visible in this PID namespace.
        init: std::io::Result<Option<Process>>,
    },
    Exited(Exit),
}

/// The result of an exited container.
#[derive(Debug)]
pub(crate) struct Exit {
    pub(crate) started: Timestamp,
    pub(crate) finished: Timestamp,
    pub(crate) outcome: Outcome,
    pub(crate) oom: bool,
}

/// Parses an inspect response. The phase depends on the state flags, not on the exit code.
pub(crate) fn parse_phase(response: ContainerInspectResponse) -> Phase {
    let state = response.state.unwrap_or_default();
    let Some(started) = timestamp(state.started_at.as_deref()) else {
        return Phase::NotStarted(state.error.unwrap_or_default());
    };
    if is_running(&state) {
        return Phase::Running { started, init: init(response.id.as_deref(), state.pid) };
    }
    let code = state.exit_code.and_then(|code| i32::try_from(code).ok()).unwrap_or(-1);
    Phase::Exited(Exit {
        started,
        finished: timestamp(state.finished_at.as_deref()).unwrap_or(started).max(started),
        outcome: Outcome::of_container(code),
        oom: state.oom_killed.unwrap_or(false),
    })
}

/// Finds a container's init process. If the agent itself runs in a container, the PID may refer to another
/// process, so check that it is in the container's cgroup.
fn init(id: Option<&str>, pid: Option<i64>) -> std::io::Result<Option<Process>> {
    let Some((id, Ok(pid))) = id.zip(pid.map(i32::try_from)) else { return Ok(None) };
    let Some(init) = fault::if_available(Process::from_pid(pid))? else { return Ok(None) };
    let groups = fault::if_available(fs::read_to_string(format!("/proc/{pid}/cgroup")))?;
    Ok(groups.is_some_and(|groups| !id.is_empty() && groups.contains(id)).then_some(init))
}

fn is_running(state: &ContainerState) -> bool {
    [state.running, state.paused, state.restarting].contains(&Some(true))
}

/// Parses an engine timestamp. Year 1 means "never" and yields `None`.
fn timestamp(text: Option<&str>) -> Option<Timestamp> {
    let timestamp: jiff::Timestamp = text?.parse().ok()?;
    u64::try_from(timestamp.as_millisecond()).ok().map(Timestamp)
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
    fn exit_code_above_128_is_signal_and_oom_comes_from_engine() {
        for (code, oom, outcome) in [
            (0, false, Outcome::Exited(0)),
            (127, false, Outcome::Exited(127)),
            (137, false, Outcome::Signaled(9)),
            (137, true, Outcome::Signaled(9)),
            (255, false, Outcome::Exited(255)),
        ] {
            let Phase::Exited(exit) = parse_phase(ended(code, oom)) else {
                panic!("expected an exited container")
            };
            assert_eq!((exit.outcome, exit.oom), (outcome, oom));
            assert_eq!((exit.started, exit.finished), (Timestamp(1_123), Timestamp(2_000)));
        }
    }

    #[test]
    fn unstarted_container_has_no_start_time() {
        let mut response = ended(0, false);
        response.state.as_mut().unwrap().started_at = Some("0001-01-01T00:00:00Z".to_owned());
        assert!(matches!(parse_phase(response), Phase::NotStarted(_)));
    }
}
