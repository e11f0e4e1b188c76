//! Renders tasks and their attempts.
//!
//! A *step* is one entry of a spec's `tasks` within a run, a *task* is one index of a step, and an *attempt*
//! is one execution of a task. Arrays can have a million tasks, so the state holds a task in one of three
//! forms:
//!
//! - No record, if its turn has not come. Its state is then inferred from its step.
//! - A full record, which points to the latest attempt. Each attempt points to the previous one.
//! - A compact `DoneTask`, if it succeeded on its first attempt and its run has finished.

use berth_planner::explain::{self, Disconnection};
use berth_proto::convert::{progress, reason};
use berth_proto::{time, v1};
use berth_state::State;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle};
use berth_types::job_spec::Count;
use berth_types::model::{
    Attempt, AttemptState, DoneTask, OutputPage, PublishedPort, Run, Step, StepState, TaskState, Usage,
};
use berth_types::reason::EndReason;
use berth_types::resources::MEMORY;

use super::control;
use super::image::digest_and_runtime;

/// Renders a task with its attempts. Returns `None` if the step has no such task.
pub(in crate::api) fn task(
    state: &State,
    step: StepHandle,
    handle: TaskHandle,
    with_outputs: bool,
) -> Option<v1::TaskView> {
    let done = state.tables().done_tasks().get(handle);
    if done.is_none() && state.step_of(handle) != Some(step) {
        return None;
    }

    let step = state.step(step);
    let offset = handle.0.checked_sub(step.first_task.0)?;
    let index = u32::try_from(offset).ok()?;
    if index >= step.size {
        return None;
    }

    let spec = state.task_spec(step);
    let record = state.tables().tasks().get(handle);
    let (task_state, end) = match record.map(|task| &task.state) {
        _ if done.is_some() => (v1::TaskState::Ended, Some(&EndReason::Succeeded)),
        None if step.state == StepState::Failed => (v1::TaskState::Ended, step.first_failure.as_ref()),
        None | Some(TaskState::Blocked(_) | TaskState::Ready | TaskState::Backoff { .. }) => {
            (v1::TaskState::Waiting, None)
        }
        // The servers carry out approvals and other control tasks, so there is no attempt to take the state
        // from.
        Some(TaskState::Live) if spec.approval().is_some() => (v1::TaskState::Waiting, None),
        Some(TaskState::Live) if spec.control().is_some() => (v1::TaskState::Running, None),
        Some(TaskState::Live) => (live_state(state, record.map(|task| task.latest)), None),
        Some(TaskState::Ended(end)) => (v1::TaskState::Ended, Some(end)),
    };

    let mut view = v1::TaskView {
        name: spec.name.clone(),
        index,
        value: String::new(),
        state: task_state.into(),
        wait: explain::task_wait_reason(state, handle).as_ref().map(reason::wait_to_proto),
        reason: end.map(reason::to_proto),
        attempts: attempts(state, step, index),
        approval: control::approval(state, handle),
        delay: spec.delay().map(|delay| time::duration(delay.0)),
        child_run: control::child_run(state, handle),
        array: spec.count != Count::Single,
        disconnection: record
            .and_then(|task| explain::attempt_disconnection(state, task.latest_attempt()?))
            .map(|s| disconnection(state, s)),
        memory_max_bytes: spec.memory_max.or_else(|| spec.resources.get(MEMORY).copied()),
        ..Default::default()
    };

    view.outputs_unknown = with_outputs && state.has_unknown_outputs(step, index);
    if with_outputs && let Some(outputs) = state.tables().outputs().get(&handle) {
        let inline = outputs.inline.iter();
        view.outputs =
            inline.map(|(key, values)| (key.clone(), v1::OutputValues { values: values.clone() })).collect();
        view.large_outputs =
            outputs.large.iter().map(|(key, pages)| (key.clone(), large_output(pages))).collect();
        view.output_files = outputs.files.iter().map(ToString::to_string).collect();
    }

    Some(view)
}

fn large_output(pages: &[OutputPage]) -> v1::LargeOutput {
    v1::LargeOutput {
        count: pages.iter().map(|page| u64::from(page.count)).sum(),
        pages: pages.iter().map(|page| page.digest.to_string()).collect(),
    }
}

/// Adds the value of a mapped task. Finding it can take a search, so lists do this after filtering.
pub(in crate::api) fn with_value(state: &State, step: StepHandle, task: v1::TaskView) -> v1::TaskView {
    v1::TaskView { value: state.task_value(state.step(step), task.index).unwrap_or_default(), ..task }
}

/// Renders the disconnection of a node that may still be running a task.
pub(in crate::api) fn disconnection(state: &State, disconnection: Disconnection) -> v1::Disconnection {
    v1::Disconnection {
        node: state.node(disconnection.node).name.clone(),
        since: Some(time::timestamp(disconnection.since.0)),
        reschedule_at: disconnection.reschedule_at.map(|at| time::timestamp(at.0)),
        is_irreplaceable: disconnection.is_irreplaceable,
    }
}

fn live_state(state: &State, latest: Option<AttemptHandle>) -> v1::TaskState {
    match latest.map(|attempt| &state.attempt(attempt).state) {
        Some(AttemptState::Running) => v1::TaskState::Running,
        Some(AttemptState::Stopping(_)) => v1::TaskState::Stopping,
        Some(AttemptState::Starting | AttemptState::Ended { .. }) | None => v1::TaskState::Starting,
    }
}

/// The attempts of a task, oldest first.
fn attempts(state: &State, step: &Step, index: u32) -> Vec<v1::AttemptView> {
    let mut views = Vec::new();
    let mut next = state.latest_attempt(step, index);
    while let Some(handle) = next {
        let tables = state.tables();
        let Some(attempt) = tables.attempts().get(handle) else { break };
        let usage = tables.usages().get(&handle).copied().unwrap_or_default();
        let ports = tables.published().get(&handle);
        let reported = tables.progress().get(&handle);
        let preemption = tables.preemptions().get(&handle);

        let mut view = attempt_view(state, attempt, usage);
        view.progress = reported.map(|reported| progress::to_proto(reported));
        view.ports = ports.into_iter().flat_map(|ports| ports.iter()).map(port).collect();
        view.preemption = preemption.map(|_| v1::PreemptionCause::Reclaim.into()).unwrap_or_default();
        (view.image_digest, view.runtime) = digest_and_runtime(state, next);
        views.push(view);
        next = attempt.previous.get();
    }

    let first = state.done_task(step, index);
    views.extend(first.map(|done| first_attempt(state, state.run(step.run), done)));
    views.reverse();
    views
}

/// Renders the only attempt of a compacted task. The compacted record does not include the placement time.
fn first_attempt(state: &State, run: &Run, done: &DoneTask) -> v1::AttemptView {
    let (started, ended) = done.time_range(run);
    let (image_digest, runtime) = digest_and_runtime(state, Some(done.attempt));
    v1::AttemptView {
        image_digest,
        runtime,
        number: 1,
        node: node_name(state, done.node),
        state: v1::AttemptState::Ended.into(),
        reason: Some(reason::to_proto(&EndReason::Succeeded)),
        placed_at: Some(time::timestamp(started.0)),
        started_at: Some(time::timestamp(started.0)),
        ended_at: Some(time::timestamp(ended.0)),
        memory_peak_bytes: Some(done.usage().memory_peak()).filter(|bytes| *bytes > 0),
        ..Default::default()
    }
}

pub(super) fn node_name(state: &State, node: NodeHandle) -> String {
    state.node_name(node).to_owned()
}

fn port(published: &PublishedPort) -> (String, u32) {
    (published.name.clone(), published.port.into())
}

fn attempt_view(state: &State, attempt: &Attempt, usage: Usage) -> v1::AttemptView {
    let (attempt_state, end, ended_ms) = match &attempt.state {
        AttemptState::Starting => (v1::AttemptState::Starting, None, None),
        AttemptState::Running => (v1::AttemptState::Running, None, None),
        AttemptState::Stopping(reason) => (v1::AttemptState::Stopping, Some(reason), None),
        AttemptState::Ended { reason, at } => (v1::AttemptState::Ended, Some(reason), Some(at.0)),
    };

    v1::AttemptView {
        number: attempt.number,
        node: node_name(state, attempt.node),
        state: attempt_state.into(),
        reason: end.map(reason::to_proto),
        placed_at: Some(time::timestamp(attempt.placed.0)),
        started_at: attempt.started.map(|started| time::timestamp(started.0)),
        ended_at: ended_ms.map(time::timestamp),
        memory_peak_bytes: Some(usage.memory_peak()).filter(|bytes| *bytes > 0),
        cpu: (usage.cpu_ms > 0).then(|| time::duration(usage.cpu_ms.into())),
        ..Default::default()
    }
}
