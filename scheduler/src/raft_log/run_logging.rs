//! Debug-level log events that carry the ID of a run, so that one run can be followed through the server's log.
//!
//! State events and commands refer to runs, tasks and attempts by handle. The functions here resolve those handles.
//! Callers check [`is_enabled`] first, so the lookups cost nothing at the default log level. Only names and IDs
//! are logged: never specs, parameters, outputs or error texts, which may contain secrets.

use berth_state::State;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Placement};
use berth_types::id::{AttemptHandle, NodeHandle, RunId};
use berth_types::model::AttemptState;
use tracing::{Level, debug};

/// Whether the log filter accepts the events of this module.
pub(crate) fn is_enabled() -> bool {
    tracing::event_enabled!(Level::DEBUG)
}

/// The run that a command targets, if it names exactly one.
pub(crate) fn run_of_command(command: &Command) -> Option<RunId> {
    match command {
        Command::CancelRun { run, .. } | Command::KillRun { run } => Some(*run),
        Command::RetryRun(retry) => Some(retry.run),
        Command::MarkTask(mark) => Some(mark.run),
        Command::DecideApproval(decision) => Some(decision.run),
        _ => None,
    }
}

/// The run that a submission started.
pub(crate) fn run_of_reply(reply: &Reply) -> Option<RunId> {
    if let Reply::Submitted { run, .. } = reply { *run } else { None }
}

/// Logs the changes that one log entry made to runs and attempts. `before` and `after` are the states around it.
pub(crate) fn log_events(before: &State, after: &State, events: &[StateEvent]) {
    for event in events {
        match *event {
            StateEvent::RunCreated { run, id } => {
                let job = after.tables().runs().get(run).map(|run| after.job(run.job));
                let tenant = job.map(|job| after.tenant(job.tenant).name.as_str());
                debug!(run = %id, tenant, job = job.map(|job| job.name.as_str()), "run created");
            }
            StateEvent::RunRetried { id, .. } => debug!(run = %id, "run retried"),
            StateEvent::RunEnded { id, .. } => {
                debug!(run = %id, result = after.run_result(id).map(|reason| reason.as_str()), "run finished");
            }
            StateEvent::AttemptPlaced { attempt, .. } => log_attempt(after, attempt, "attempt placed"),
            StateEvent::AttemptStarted { attempt, .. } => {
                log_change(before, after, attempt, "attempt started")
            }
            StateEvent::AttemptStopping { attempt, .. } => {
                log_change(before, after, attempt, "attempt stopping")
            }
            StateEvent::AttemptEnded { attempt, .. } => {
                log_change(before, after, attempt, "attempt finished")
            }
            _ => {}
        }
    }
}

/// Logs a change to an attempt. Falls back to the earlier state, because the entry that finishes an attempt
/// may also compact its record.
fn log_change(before: &State, after: &State, attempt: AttemptHandle, message: &str) {
    let state = if after.tables().attempts().get(attempt).is_some() { after } else { before };
    log_attempt(state, attempt, message);
}

/// Logs a message with the IDs of an attempt. Does nothing if the state no longer has the attempt.
pub(crate) fn log_attempt(state: &State, handle: AttemptHandle, message: &str) {
    let Some(attempt) = state.tables().attempts().get(handle) else { return };
    let Some(task) = state.tables().tasks().get(attempt.task) else { return };
    let step = state.step(task.step);
    let result =
        if let AttemptState::Ended { reason, .. } = &attempt.state { Some(reason.as_str()) } else { None };
    debug!(
        run = %state.run(step.run).id,
        task = state.task_spec(step).name,
        task.index = task.index,
        attempt.number = attempt.number,
        attempt.id = handle.0,
        node = node_name(state, attempt.node),
        result,
        "{message}"
    );
}

/// Logs the node that a placement pass selected for each task.
pub(crate) fn log_placements(state: &State, placements: &[Placement]) {
    for placement in placements {
        let Some(step) = state.step_of(placement.task).map(|step| state.step(step)) else { continue };
        debug!(
            run = %state.run(step.run).id,
            task = state.task_spec(step).name,
            task.index = placement.task.0 - step.first_task.0,
            node = node_name(state, placement.node),
            "node selected"
        );
    }
}

fn node_name(state: &State, node: NodeHandle) -> Option<&str> {
    state.tables().nodes().get(node).map(|node| node.name.as_str())
}
