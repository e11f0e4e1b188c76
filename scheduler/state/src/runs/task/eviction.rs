//! What happens to attempts and steps when their node is drained or lost.
//!
//! An attempt is one execution of a task. On a draining node, attempts are asked to stop, and end when the
//! agent reports that they have. A lost node reports nothing, so the servers "abandon" its attempts by
//! recording them as lost. Either way the tasks can run elsewhere, unless they need files of their run that
//! only this node had.

use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::model::{RunState, Timer};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::{lose_attempt, may_stop, stop_attempt};
use crate::runs::run::kill::kill_attempt;
use crate::runs::run::sweep_step;
use crate::store::Change;

/// Stops the attempts on a draining node until the Raft log entry's work budget is exhausted. A timer
/// handles the remaining attempts.
pub(crate) fn stop_attempts_on(cx: &mut Change<'_>, handle: NodeHandle) {
    let attempts: Vec<AttemptHandle> = cx.state.index.attempts_on(handle).collect();
    let drain = cx.state.node(handle).drain.as_ref();
    let force = drain.is_some_and(|drain| drain.force && drain.deadline.is_some_and(|at| at <= cx.now));

    for attempt in attempts {
        // Skip the attempts that an earlier call has handled. A forced drain also kills those that are
        // already stopping gracefully.
        let is_pending = if force { !cx.state.is_killed(attempt) } else { may_stop(cx, attempt) };
        if !is_pending {
            continue;
        }
        if !cx.try_spend() {
            return cx.arm(cx.now, Timer::DrainDeadline(handle));
        }

        if force {
            kill_attempt(cx, attempt, EndReason::Preempted);
        } else {
            stop_attempt(cx, attempt, EndReason::Preempted);
        }
    }
}

/// Abandons the attempts whose disconnect timeout has elapsed, given that the node has been disconnected
/// for `disconnected_for`, of which `outage` was without any other node. If `disconnected_for` is `None`,
/// abandons all attempts. Returns false if the Raft log entry's budget ran out first.
pub(crate) fn abandon_attempts(
    cx: &mut Change<'_>,
    handle: NodeHandle,
    disconnected_for: Option<Millis>,
    outage: Millis,
) -> bool {
    let state = &*cx.state;
    let is_gone = |attempt: &AttemptHandle| {
        let Some(disconnected_for) = disconnected_for else { return true };
        let timeout = state.abandon_after(state.attempt(*attempt), outage);
        timeout.is_some_and(|timeout| timeout <= disconnected_for)
    };
    let attempts: Vec<AttemptHandle> = state.index.attempts_on(handle).filter(is_gone).collect();

    for attempt in attempts {
        if !cx.try_spend() {
            return false;
        }
        lose_attempt(cx, attempt);
    }
    true
}

/// Ends the steps of a run that need its run directory. Returns false if the Raft log entry's budget ran
/// out first.
pub(crate) fn end_steps_needing_files(cx: &mut Change<'_>, run: RunHandle, reason: &EndReason) -> bool {
    // Go in reverse, so that each step gets `reason` instead of being marked as an upstream failure.
    for handle in cx.state.run(run).step_handles().rev() {
        let step = cx.state.step(handle);
        // A waiting run has files only if it was retried.
        let is_waiting = matches!(cx.state.run(run).state, RunState::Waiting(_));
        let is_allowed = cx.state.run(step.run).state.allows(cx.state.task_spec(step).role);
        let may_still_run = !step.is_ended() && (is_waiting || is_allowed);

        let needs_files = may_still_run && cx.state.class(cx.state.step_class(step)).uses_run_dir;
        if needs_files && !sweep_step(cx, handle, reason) {
            return false;
        }
    }
    true
}
