use berth_proto::v1::{self, run_event};
use berth_state::State;
use berth_types::command::event::Event;
use berth_types::id::{AttemptHandle, RunHandle, RunId, StepHandle, TaskHandle};

use super::{run, run_with_steps, step, summary, task};
use crate::raft_log::views::Past;

/// Renders an event of a run, with the changed object as it is in `state`. Returns `None` for an event
/// without a run, or if the run is gone. Leaves out events of tasks and attempts unless `with_tasks` is set.
pub(in crate::api) fn run_event(
    state: &State,
    past: &Past,
    with_tasks: bool,
) -> Option<(RunId, v1::RunEvent)> {
    use run_event::Kind;
    let (kind, subject) = match past.event {
        Event::RunCreated { run, .. } => (Kind::RunCreated, Subject::Run(run)),
        Event::RunCancelling(run) => (Kind::RunCancelling, Subject::Run(run)),
        Event::RunEnded { run, id } => (Kind::RunEnded, Subject::RunOrSummary(run, id)),
        Event::RunRetried { run, .. } => (Kind::RunRetried, Subject::Run(run)),
        Event::RunCollapsed { id, .. } => (Kind::RunCollapsed, Subject::Summary(id)),
        Event::StepOpened(step) => (Kind::StepOpened, Subject::Step(step)),
        Event::StepEnded(step) => (Kind::StepEnded, Subject::Step(step)),
        Event::TaskReady(task) => (Kind::TaskReady, Subject::Task(task)),
        Event::TaskBackoff { task, .. } => (Kind::TaskBackoff, Subject::Task(task)),
        Event::TaskEnded(task) => (Kind::TaskEnded, Subject::Task(task)),
        Event::AttemptPlaced { attempt, .. } => (Kind::AttemptPlaced, Subject::Attempt(attempt)),
        Event::AttemptStarted { attempt, .. } => (Kind::AttemptStarted, Subject::Attempt(attempt)),
        Event::AttemptStopping { attempt, .. } => (Kind::AttemptStopping, Subject::Attempt(attempt)),
        Event::AttemptEnded { attempt, .. } => (Kind::AttemptEnded, Subject::Attempt(attempt)),
        Event::TenantApplied(_)
        | Event::JobApplied { .. }
        | Event::JobStopped(_)
        | Event::JobPaused(_)
        | Event::JobDeleted(_)
        | Event::FireDecided { .. }
        | Event::NodeRegistered { .. }
        | Event::NodeLost(_)
        | Event::NodeDrain(_)
        | Event::NodeTrouble(_)
        | Event::NodeRemoved(_)
        | Event::PoolApplied
        | Event::VolumeRemoved(_) => return None,
    };
    if !with_tasks && matches!(subject, Subject::Task(_) | Subject::Attempt(_)) {
        return None;
    }
    let (id, now) = subject.render(state, kind)?;
    let event = v1::RunEvent {
        id: Some(v1::EventId { index: past.id.index, ordinal: past.id.ordinal }),
        kind: kind.into(),
        run: id.to_string(),
        time_ms: past.time.0,
        now: Some(now),
    };
    Some((id, event))
}

/// The object of an event.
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
            Subject::Run(handle) | Subject::RunOrSummary(handle, _) if tables.runs.get(handle).is_some() => {
                let view = match kind {
                    run_event::Kind::RunCreated | run_event::Kind::RunRetried => {
                        run_with_steps(state, handle)
                    }
                    _ => run(state, handle),
                };
                Some((state.run(handle).id, run_event::Now::RunView(view)))
            }
            Subject::Run(_) => None,
            Subject::RunOrSummary(_, id) | Subject::Summary(id) => {
                let record = tables.summaries.get(&id)?;
                Some((id, run_event::Now::RunView(summary(state, id, record))))
            }
            Subject::Step(handle) => {
                let run = tables.steps.get(handle)?.run;
                Some((tables.runs.get(run)?.id, run_event::Now::Step(step(state, handle))))
            }
            Subject::Task(handle) => {
                let record = tables.tasks.get(handle)?;
                let run = tables.steps.get(record.step)?.run;
                Some((
                    tables.runs.get(run)?.id,
                    run_event::Now::Task(task(state, record.step, handle, false)?),
                ))
            }
            Subject::Attempt(handle) => Subject::Task(tables.attempts.get(handle)?.task).render(state, kind),
        }
    }
}
