//! The timers of a run's `timeout` and `queue_timeout`. `stop` decides what happens when they expire.

use berth_types::id::RunHandle;
use berth_types::model::{Run, RunState, Timer};
use berth_types::time::Timestamp;

use super::spend_on_steps;
use super::stop::{Termination, terminate_run};
use crate::State;
use crate::runs::tables;
use crate::store::Change;

/// Records a run's start time and arms its `timeout` timer.
pub(in crate::runs) fn arm_run_timeout(cx: &mut Change<'_>, handle: RunHandle) {
    let now = cx.now;
    tables::runs::update(cx.state, handle, |run| run.started = Some(now));
    if let Some(at) = times_out_at(cx.state, cx.state.run(handle)) {
        cx.arm(at, Timer::Timeout(handle));
    }
}

/// Arms the timer for the `queue_timeout` of a new run.
pub(in crate::runs) fn arm_queue_timeout(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    if let Some(limit) = cx.state.spec(run.spec).queue_timeout {
        cx.arm(run.queued_since() + limit, Timer::QueueTimeout(handle));
    }
}

/// Disarms the timeout timers of a finished run.
pub(in crate::runs) fn disarm_timeouts(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    let queued = run.queued_since();
    let times_out = times_out_at(cx.state, run);
    if let Some(limit) = cx.state.spec(run.spec).queue_timeout {
        cx.disarm(queued + limit, Timer::QueueTimeout(handle));
    }
    if let Some(at) = times_out {
        cx.disarm(at, Timer::Timeout(handle));
    }

    for step in cx.state.run(handle).step_handles() {
        if let Some(at) = cx.state.step(step).cleanup_until {
            cx.disarm(at, Timer::Timeout(handle));
            tables::steps::update(cx.state, step, |step| step.cleanup_until = None);
        }
    }
}

/// Terminates a run whose `queue_timeout` has expired, unless it has begun to execute.
pub(crate) fn check_queue_timeout(cx: &mut Change<'_>, handle: RunHandle) {
    spend_on_steps(cx, handle);
    let Some(run) = cx.state.tables.runs().get(handle) else { return };

    let is_queued = match run.state {
        RunState::Waiting(_) => true,
        RunState::Active => {
            run.retries.is_none() && run.step_handles().all(|step| cx.state.step(step).attempts == 0)
        }
        RunState::Cancelling { .. } | RunState::Ended { .. } => false,
    };
    if is_queued {
        terminate_run(cx, handle, "its queue_timeout", Termination::QueueTimeout);
    }
}

/// Returns whether the run's `timeout` has expired at the time `now`.
pub(in crate::runs) fn is_timed_out(state: &State, run: &Run, now: Timestamp) -> bool {
    times_out_at(state, run).is_some_and(|at| at <= now)
}

pub(crate) fn times_out_at(state: &State, run: &Run) -> Option<Timestamp> {
    Some(run.started? + state.spec(run.spec).timeout?)
}
