//! Debug-level log events that carry the ID of a run, so that one run can be followed through the server's log.
//!
//! State events and commands refer to runs, tasks and attempts by handle. The functions here resolve those handles.
//! Callers check [`is_enabled`] first, so the lookups cost nothing at the default log level. Only names, IDs
//! and the scheduler's own reasons are logged: never specs, parameters, outputs or error texts, which may contain secrets.

mod waits;

use berth_state::State;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Applied, Reply};
use berth_types::command::{Command, Placement};
use berth_types::encoding::canonical::VariantName as _;
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::{AttemptState, RunState, Step, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use tracing::{Level, debug};

pub(crate) use waits::WaitLogger;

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

/// Logs what one log entry has decided about runs. `before` and `after` are the states around it.
pub(crate) fn log_entry(before: &State, after: &State, command: &Command, applied: &Applied) {
    log_command(before, command, &applied.reply);

    // A run is admitted when it stops waiting and becomes active. No event marks that, so it is found by
    // comparing the states. To keep the lines in causal order, log creations first, then admissions, then all
    // other events.
    for event in &applied.events {
        match *event {
            StateEvent::RunCreated { run, id } => log_creation(after, run, id),
            StateEvent::RunRetried { id, .. } => debug!(run = %id, "run retried"),
            _ => {}
        }
    }
    log_admissions(before, after);

    for event in &applied.events {
        log_progress(before, after, *event);
    }
}

/// Logs reports and rejected placements, which need not cause any event.
fn log_command(state: &State, command: &Command, reply: &Reply) {
    match (command, reply) {
        (Command::Report(batch), _) => {
            let is_rejected = matches!(reply, Reply::Rejected(_));
            let message = if is_rejected { "report rejected" } else { "report received" };
            for report in &batch.reports {
                // The state machine ignores what a node reports about the attempts of other nodes.
                let attempt = state.tables().attempts().get(report.attempt);
                if attempt.is_some_and(|attempt| attempt.node == batch.node) {
                    log_attempt(state, report.attempt, message);
                }
            }
        }
        (Command::Place(placements), Reply::Placed { rejected }) => {
            for (position, rejection) in rejected {
                let Some(placement) = placements.get(*position as usize) else { continue };
                log_placement(state, placement, Some(rejection.variant_name()), "placement rejected");
            }
        }
        _ => {}
    }
}

fn log_creation(state: &State, handle: RunHandle, id: RunId) {
    let record = state.tables().runs().get(handle);
    let cause = record.map(|run| run.cause.variant_name());
    let logical_date = record.map(|run| run.logical_date.rfc3339());
    let job = record.map(|run| state.job(run.job));
    let tenant = job.map(|job| state.tenant(job.tenant).name.as_str());

    debug!(run = %id, tenant, job = job.map(|job| job.name.as_str()), cause, logical_date, "run created");
}

/// Logs the runs that have become active. The two states share most of their records, which are not visited.
fn log_admissions(before: &State, after: &State) {
    let earlier_runs = before.tables().runs();

    for (handle, run) in after.tables().runs().unshared(earlier_runs) {
        let was_active = earlier_runs.get(handle).is_some_and(|earlier| earlier.state == RunState::Active);
        if run.state == RunState::Active && !was_active {
            debug!(run = %run.id, "run admitted");
        }
    }
}

/// Logs an event of a run that already exists.
fn log_progress(before: &State, after: &State, event: StateEvent) {
    match event {
        StateEvent::RunCancelling(run) => log_run(after, run, "run cancelling"),
        StateEvent::RunUpdated(run) => log_run(after, run, "run updated"),
        StateEvent::RunEnded { id, .. } => {
            debug!(run = %id, result = after.run_result(id).map(|reason| reason.as_str()), "run finished");
        }

        StateEvent::StepOpened(step) => log_step(after, step, "step opened"),
        StateEvent::StepUpdated(step) => log_step(after, step, "step updated"),
        StateEvent::StepEnded(step) => log_step(after, step, "step finished"),

        StateEvent::TaskReady(task) => log_task(after, task, None, "task queued"),
        StateEvent::TaskBackoff { task, until } => log_task(after, task, Some(until), "retry scheduled"),
        StateEvent::TaskEnded(task) => {
            let is_compacted = after.tables().tasks().get(task).is_none();
            let state = if is_compacted { before } else { after };
            log_task(state, task, None, "task finished");
        }

        StateEvent::AttemptPlaced { attempt, .. } => log_attempt(after, attempt, "attempt placed"),
        StateEvent::AttemptStarted { attempt, .. } => log_change(before, after, attempt, "attempt started"),
        StateEvent::AttemptStopping { attempt, .. } => log_change(before, after, attempt, "attempt stopping"),
        StateEvent::AttemptEnded { attempt, .. } => log_change(before, after, attempt, "attempt finished"),
        StateEvent::HealthChanged { attempt, .. } => log_change(before, after, attempt, "health changed"),
        _ => {}
    }
}

fn log_run(state: &State, handle: RunHandle, message: &str) {
    if let Some(run) = state.tables().runs().get(handle) {
        debug!(run = %run.id, version = run.version, "{message}");
    }
}

fn log_step(state: &State, handle: StepHandle, message: &str) {
    let Some(StepInRun { run, name, step }) = StepInRun::find(state, handle) else { return };

    let failure = step.first_failure.as_ref().map(|reason| reason.as_str());
    let skipped = step.skip_reason.map(|reason| reason.as_str());
    debug!(%run, task = name, size = step.size, state = ?step.state, failure, skipped, "{message}");
}

fn log_task(state: &State, handle: TaskHandle, retry_at: Option<Timestamp>, message: &str) {
    let Some(task) = state.tables().tasks().get(handle) else { return };
    let Some(StepInRun { run, name, .. }) = StepInRun::find(state, task.step) else { return };

    let retry_at = retry_at.map(Timestamp::rfc3339);
    let result = if let TaskState::Ended(reason) = &task.state { Some(reason.as_str()) } else { None };
    debug!(%run, task = name, task.index = task.index, retry_at, result, "{message}");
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
    let Some(StepInRun { run, name, .. }) = StepInRun::find(state, task.step) else { return };

    let reason = match &attempt.state {
        AttemptState::Stopping(reason) | AttemptState::Ended { reason, .. } => Some(reason),
        AttemptState::Starting | AttemptState::Running => None,
    };
    let exit_code = if let Some(EndReason::FailedExit(code)) = reason { Some(*code) } else { None };
    let signal = if let Some(EndReason::FailedSignal(signal)) = reason { Some(*signal) } else { None };

    // The state does not record what preempted an attempt, so log whether its node is being drained.
    let draining = if matches!(reason, Some(EndReason::Preempted)) {
        state.tables().nodes().get(attempt.node).map(|node| node.is_draining())
    } else {
        None
    };

    debug!(
        %run,
        task = name,
        task.index = task.index,
        attempt.number = attempt.number,
        attempt.id = handle.0,
        node = node_name(state, attempt.node),
        result = reason.map(EndReason::as_str),
        exit_code,
        signal,
        draining,
        "{message}"
    );
}

/// Logs the node that a placement pass selected for each task.
pub(crate) fn log_placements(state: &State, placements: &[Placement]) {
    for placement in placements {
        log_placement(state, placement, None, "node selected");
    }
}

fn log_placement(state: &State, placement: &Placement, reason: Option<&str>, message: &str) {
    let Some(handle) = state.step_of(placement.task) else { return };
    let Some(StepInRun { run, name, step }) = StepInRun::find(state, handle) else { return };

    let index = placement.task.0.checked_sub(step.first_task.0);
    let node = node_name(state, placement.node);
    debug!(%run, task = name, task.index = index, node, reason, "{message}");
}

/// A step, with the run ID and the task name by which users know it.
struct StepInRun<'a> {
    run: RunId,
    name: &'a str,
    step: &'a Step,
}

impl<'a> StepInRun<'a> {
    /// Returns `None` if the step or its run has been compacted or deleted.
    fn find(state: &'a State, handle: StepHandle) -> Option<StepInRun<'a>> {
        let step = state.tables().steps().get(handle)?;
        let run = state.tables().runs().get(step.run)?;
        let task = state.spec(run.spec).tasks.get(usize::from(step.position))?;

        Some(StepInRun { run: run.id, name: &task.name, step })
    }
}

fn node_name(state: &State, node: NodeHandle) -> Option<&str> {
    state.tables().nodes().get(node).map(|node| node.name.as_str())
}
