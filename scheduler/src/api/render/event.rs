//! Renders state events for the clients that watch runs.

use berth_proto::time;
use berth_proto::v1::{self, run_event};
use berth_state::State;
use berth_types::command::event::StateEvent;
use berth_types::id::{AttemptHandle, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::model::Step;

use super::run_values::with_values;
use super::{run, run_with_steps, step, summary, task, with_value};
use crate::raft_log::views::RecordedEvent;

/// Renders a run event, with the changed object as it is in `state`. Returns `None` if the event has no run
/// or the run was deleted. Task and attempt events are omitted unless `with_tasks` is set.
pub(in crate::api) fn run_event(
    state: &State,
    recorded: &RecordedEvent,
    with_tasks: bool,
) -> Option<(RunId, v1::RunEvent)> {
    use run_event::Kind;

    let (kind, subject) = match recorded.event {
        StateEvent::RunCreated { run, .. } => (Kind::RunCreated, Subject::Run(run)),
        StateEvent::RunCancelling(run) => (Kind::RunCancelling, Subject::Run(run)),
        StateEvent::RunEnded { run, id } => (Kind::RunEnded, Subject::RunOrSummary(run, id)),
        StateEvent::RunRetried { run, .. } => (Kind::RunRetried, Subject::Run(run)),
        StateEvent::RunUpdated(run) => (Kind::RunUpdated, Subject::Run(run)),
        StateEvent::RunCompacted { id, .. } => (Kind::RunCompacted, Subject::Summary(id)),
        StateEvent::StepOpened(step) => (Kind::StepOpened, Subject::Step(step)),
        StateEvent::StepEnded(step) => (Kind::StepEnded, Subject::Step(step)),
        StateEvent::StepUpdated(step) => (Kind::StepUpdated, Subject::Step(step)),
        StateEvent::TaskReady(task) => (Kind::TaskReady, Subject::Task(task)),
        StateEvent::TaskBackoff { task, .. } => (Kind::TaskBackoff, Subject::Task(task)),
        StateEvent::TaskEnded(task) => (Kind::TaskEnded, Subject::Task(task)),
        StateEvent::AttemptPlaced { attempt, .. } => (Kind::AttemptPlaced, Subject::Attempt(attempt)),
        StateEvent::AttemptStarted { attempt, .. } => (Kind::AttemptStarted, Subject::Attempt(attempt)),
        StateEvent::AttemptStopping { attempt, .. } => (Kind::AttemptStopping, Subject::Attempt(attempt)),
        StateEvent::AttemptEnded { attempt, .. } => (Kind::AttemptEnded, Subject::Attempt(attempt)),
        StateEvent::TenantApplied(_)
        | StateEvent::JobApplied { .. }
        | StateEvent::JobStopped(_)
        | StateEvent::JobPaused(_)
        | StateEvent::JobDeleted(_)
        | StateEvent::FireDecided { .. }
        | StateEvent::NodeRegistered { .. }
        | StateEvent::NodeLost(_)
        | StateEvent::NodeDrainChanged(_)
        | StateEvent::NodeHealthChanged(_)
        | StateEvent::NodeRemoved(_)
        | StateEvent::PoolApplied
        | StateEvent::SemaphoreChanged
        | StateEvent::ServiceChanged(_)
        | StateEvent::LeaderChanged { .. }
        | StateEvent::HealthChanged { .. }
        | StateEvent::VolumeRemoved(_) => return None,
    };
    if !with_tasks && matches!(subject, Subject::Task(_) | Subject::Attempt(_)) {
        return None;
    }

    let (id, now) = subject.render(state, kind)?;
    let event = v1::RunEvent {
        id: Some(v1::EventId { index: recorded.id.index, ordinal: recorded.id.ordinal }),
        kind: kind.into(),
        run: id.to_string(),
        time: Some(time::timestamp(recorded.time.0)),
        now: Some(now),
    };
    Some((id, event))
}

/// Returns `None` for a step that no longer exists, and for the entry or the exit of a group.
fn visible_step(state: &State, handle: StepHandle) -> Option<&Step> {
    let step = state.tables().steps().get(handle)?;
    let has_run = state.tables().runs().get(step.run).is_some();

    let is_visible = has_run && state.task_spec(step).boundary().is_none();
    is_visible.then_some(step)
}

/// The object that an event refers to.
enum Subject {
    Run(RunHandle),
    RunOrSummary(RunHandle, RunId),
    Summary(RunId),
    Step(StepHandle),
    Task(TaskHandle),
    Attempt(AttemptHandle),
}

impl Subject {
    fn render(&self, state: &State, kind: run_event::Kind) -> Option<(RunId, run_event::Now)> {
        let tables = state.tables();
        match *self {
            Subject::Run(handle) | Subject::RunOrSummary(handle, _)
                if tables.runs().get(handle).is_some() =>
            {
                let view = match kind {
                    run_event::Kind::RunCreated
                    | run_event::Kind::RunRetried
                    | run_event::Kind::RunUpdated => run_with_steps(state, handle),
                    _ => with_values(state, handle, run(state, handle)),
                };
                Some((state.run(handle).id, run_event::Now::RunView(view)))
            }
            Subject::Run(_) => None,
            Subject::RunOrSummary(_, id) | Subject::Summary(id) => {
                let record = tables.summaries().get(&id)?;
                Some((id, run_event::Now::RunView(summary(state, id, record))))
            }
            Subject::Step(handle) => {
                let run = visible_step(state, handle)?.run;
                Some((tables.runs().get(run)?.id, run_event::Now::Step(step(state, handle))))
            }
            Subject::Task(handle) => {
                let record = tables.tasks().get(handle)?;
                let run = visible_step(state, record.step)?.run;
                let id = tables.runs().get(run)?.id;

                let view = task(state, record.step, handle, false)?;
                Some((id, run_event::Now::Task(with_value(state, record.step, view))))
            }
            Subject::Attempt(handle) => {
                Subject::Task(tables.attempts().get(handle)?.task).render(state, kind)
            }
        }
    }
}
