//! Approvals and child runs.

use berth_proto::convert::ProtoEnum;
use berth_proto::{time, v1};
use berth_state::State;
use berth_types::id::{RunHandle, TaskHandle};
use berth_types::job_spec::{Count, TaskSpec};
use berth_types::model::ControlSubject;
use berth_types::reason::EndReason;

/// Maximum number of approvals, and of child runs, listed with a run.
const LISTED_MAX: usize = 100;

pub(super) fn approvals(state: &State, run: RunHandle) -> Vec<v1::ApprovalView> {
    listed_tasks(state, run, |spec| spec.approval().is_some())
        .filter_map(|task| approval(state, task))
        .collect()
}

pub(super) fn child_runs(state: &State, run: RunHandle) -> Vec<v1::ChildRunView> {
    listed_tasks(state, run, |spec| spec.child_job().is_some())
        .filter_map(|task| child_run(state, task))
        .collect()
}

/// Returns up to [`LISTED_MAX`] of a run's control tasks that have started: live, then unsuccessful, then successful.
fn listed_tasks(
    state: &State,
    run: RunHandle,
    is_listed: fn(&TaskSpec) -> bool,
) -> impl Iterator<Item = TaskHandle> {
    let steps = || {
        state
            .run(run)
            .step_handles()
            .filter_map(|step| state.tables().steps().get(step))
            .filter(move |step| is_listed(state.task_spec(step)))
    };

    let live = steps()
        .flat_map(|step| state.index().open_tasks_of(step))
        .filter(|task| state.live_control_attempt(*task).is_some());
    let ended = |succeeded: bool| {
        steps()
            .flat_map(|step| state.tables().control_attempts().range(step.task(0)..step.task(step.size)))
            .filter(move |(_, attempt)| {
                attempt.ended.as_ref().is_some_and(|(reason, _)| reason.is_success() == succeeded)
            })
            .map(|(task, _)| *task)
    };

    let unsuccessful = ended(false);
    let successful = ended(true);
    live.chain(unsuccessful).chain(successful).take(LISTED_MAX)
}

pub(super) fn approval(state: &State, task: TaskHandle) -> Option<v1::ApprovalView> {
    let attempt = state.control_attempt(task)?;
    let ControlSubject::Approval { message, decision } = &attempt.subject else { return None };
    let (spec, index) = spec_and_index(state, task);

    let status = match &attempt.ended {
        None => v1::ApprovalStatus::Pending,
        Some((EndReason::Rejected(_), _)) => v1::ApprovalStatus::Rejected,
        Some((EndReason::Succeeded | EndReason::InvalidOutput(_), _)) => v1::ApprovalStatus::Approved,
        Some((EndReason::TimedOut | EndReason::Skipped(_), _)) => v1::ApprovalStatus::TimedOut,
        Some(_) => v1::ApprovalStatus::Cancelled,
    };

    let (by, comment) = decision.clone().map(|decision| (decision.by, decision.comment)).unwrap_or_default();
    Some(v1::ApprovalView {
        task: spec.name.clone(),
        index,
        value: item_value(state, task),
        message: message.clone(),
        role: spec.approval()?.role.to_proto(),
        status: status.into(),
        requested_at: Some(time::timestamp(attempt.started.0)),
        expires_at: attempt.expires.map(|at| time::timestamp(at.0)),
        ended_at: attempt.ended.as_ref().map(|(_, at)| time::timestamp(at.0)),
        by,
        comment,
    })
}

pub(super) fn child_run(state: &State, task: TaskHandle) -> Option<v1::ChildRunView> {
    let attempt = state.control_attempt(task)?;
    let id = attempt.child()?;
    let (spec, index) = spec_and_index(state, task);

    // The child may have been compacted to a summary, or have expired altogether.
    let summary = || state.tables().summaries().get(&id).map(|summary| super::summary(state, id, summary));
    let (job, status) = match state.run_with_id(id).map(|run| super::run(state, run)).or_else(summary) {
        Some(child) => (child.job, child.status),
        None => (spec.child_job()?.name.clone(), v1::RunStatus::Expired.into()),
    };

    Some(v1::ChildRunView {
        task: spec.name.clone(),
        index,
        value: item_value(state, task),
        job,
        run: id.to_string(),
        status,
        started_at: Some(time::timestamp(attempt.started.0)),
        ended_at: attempt.ended.as_ref().map(|(_, at)| time::timestamp(at.0)),
    })
}

fn item_value(state: &State, task: TaskHandle) -> String {
    let task = state.task(task);
    state.task_value(state.step(task.step), task.index).unwrap_or_default()
}

fn spec_and_index(state: &State, task: TaskHandle) -> (&TaskSpec, Option<u32>) {
    let task = state.task(task);
    let spec = state.task_spec(state.step(task.step));
    (spec, (spec.count != Count::Single).then_some(task.index))
}
