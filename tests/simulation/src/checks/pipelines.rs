//! Checks that the pipelines neither lose nor repeat work.
//!
//! The pipelines are the fixed jobs that `client/pipelines.rs` operates with backfills, repairs, events and
//! approvals. Each request has its own dates or ID, so its effects can be counted. `Successes::check` runs
//! after every log entry, and `check_pipelines` once at the end.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::command::Command;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::fixtures::timestamp;
use berth_types::id::{AttemptHandle, RunId};
use berth_types::job_spec::EVENTS_PARAM;
use berth_types::model::{AttemptState, BatchState, Run, RunCause};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use crate::client::pipelines::{ARCHIVE, CLEAN, HOUR, LOAD, RAW, REPORT, runs_of};
use crate::simulation::Simulation;

/// The successful attempt of each task, by its run and position. Unlike the state, this survives a restore.
#[derive(Debug, Default)]
pub(crate) struct Successes(BTreeMap<(RunId, u16), AttemptHandle>);

impl Successes {
    /// Checks that a log entry neither repeats a task that has succeeded, nor fires a paused schedule.
    pub(crate) fn check(
        &mut self,
        before: &State,
        after: &State,
        events: &[StateEvent],
    ) -> Result<(), String> {
        for event in events {
            match *event {
                StateEvent::AttemptEnded { attempt, .. } => {
                    if let Some(task) = task_of(after, attempt)
                        && matches!(
                            after.attempt(attempt).state,
                            AttemptState::Ended { reason: EndReason::Succeeded, .. }
                        )
                    {
                        self.0.insert(task, attempt);
                    }
                }
                // A restored cluster is frozen while it records what the nodes have run. Its events then
                // describe past work, not a repetition.
                _ if before.is_frozen() => {}
                StateEvent::AttemptPlaced { attempt, .. } => {
                    if let Some(first) = task_of(after, attempt).and_then(|task| self.0.get(&task)) {
                        let run = after.run(after.step_of_attempt(attempt).run);
                        let job = &after.job(run.job).name;
                        let record = after.tables().attempts().get(*first);
                        return Err(format!(
                            "{attempt:?} of `{job}` repeats the successful {first:?}, now {record:?}: {run:?}"
                        ));
                    }
                }
                StateEvent::RunCreated { run, .. } => {
                    let run = after.run(run);
                    if matches!(run.cause, RunCause::Schedule { .. }) && after.job(run.job).pause.is_some() {
                        return Err(format!("a paused schedule has fired: {run:?}"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Identifies an attempt's task by its run and position. Returns `None` if the attempt's record is gone, or
/// if a user has retried the run, which may legitimately repeat any of its tasks.
fn task_of(state: &State, attempt: AttemptHandle) -> Option<(RunId, u16)> {
    state.tables().attempts().get(attempt)?;
    let step = state.step_of_attempt(attempt);
    let run = state.run(step.run);
    run.retries.is_none().then_some((run.id, step.position))
}

impl Simulation {
    /// Checks that each acknowledged request has taken effect exactly once, and that each success was notified once.
    pub(super) fn check_pipelines(&self, state: &State) -> Result<(), String> {
        for (_, command, index, reply) in self.client.acknowledged() {
            check_effect(state, command, reply).map_err(|problem| {
                format!("{command:?} got {reply:?} at log index {index}, but {problem}")
            })?;
        }
        // The outbox is lost with the servers, so a restore may drop or repeat the notifications of earlier runs.
        let resumed = state.restore().and_then(|restore| restore.resumed);
        for run in runs_of(state, LOAD).into_iter().filter(|run| Some(run.created) > resumed) {
            let received = self.receiver.successes.get(&run.id);
            if received.map_or(0, BTreeSet::len) != usize::from(has_succeeded(state, run.id)) {
                return Err(format!("the receiver got the success notifications {received:?} for {run:?}"));
            }
        }
        Ok(())
    }
}

fn check_effect(state: &State, command: &Command, reply: &Reply) -> Result<(), String> {
    let find = |id: RunId| state.run_with_id(id).map(|run| state.run(run));
    match (command, reply) {
        (_, Reply::Rejected(_)) => Ok(()),
        (Command::Backfill(request), Reply::BatchStarted { id }) => request
            .logical_dates
            .iter()
            .try_for_each(|date| check_batch(state, *id, [ARCHIVE, REPORT], *date)),
        (Command::Repair(request), Reply::BatchStarted { id }) => {
            // The request names the start of an hourly window, and the logical date of its run is the
            // window's end.
            check_batch(state, *id, [RAW, CLEAN], timestamp(&request.windows.text) + HOUR)
        }
        (Command::Emit(emit), _) => {
            let deliveries = |run: &Run| {
                let events = run.params.as_ref().and_then(|params| params.get(EVENTS_PARAM));
                events.map_or(0, |events| events.lines().filter(|line| *line == emit.id).count())
            };
            let runs = runs_of(state, LOAD);
            match runs.iter().copied().map(deliveries).sum::<usize>() {
                1 => Ok(()),
                count => Err(format!("it was delivered {count} times to {runs:?}")),
            }
        }
        (Command::DecideApproval(decision), _) if has_succeeded(state, decision.run) != decision.approved => {
            Err(format!("the run has the opposite result: {:?}", find(decision.run)))
        }
        (Command::RetryRun(retry), _) if find(retry.run).is_none_or(|run| run.retries.is_none()) => {
            Err(format!("the run was not retried: {:?}", find(retry.run)))
        }
        (Command::ReserveBlobs { blobs, .. }, _)
            if !blobs.iter().all(|blob| state.stored_blobs().any(|(_, stored)| stored == *blob)) =>
        {
            Err("the blob is not stored".to_owned())
        }
        _ => Ok(()),
    }
}

/// Checks that each job has succeeded once for a date, or at most once if the batch was cancelled.
fn check_batch(state: &State, id: u64, jobs: [&str; 2], date: Timestamp) -> Result<(), String> {
    let batch = state.tables().batches().get(&id).ok_or("the batch is missing")?;
    // A restore can lose a cancellation that a node has carried out. The batch then fails for that run.
    let is_cancelled = |run: &Run| matches!(state.run_result(run.id), Some(EndReason::Cancelled(_)));
    let has_lost_cancellation = batch.state == BatchState::Failed
        && state.restore().is_some()
        && jobs.iter().flat_map(|job| runs_of(state, job)).any(is_cancelled);
    let result = if has_lost_cancellation { BatchState::Cancelled } else { batch.state };
    for job in jobs {
        let mut runs = runs_of(state, job);
        runs.retain(|run| run.logical_date == date);
        let successes = runs.iter().filter(|run| has_succeeded(state, run.id)).count();
        if !matches!((result, successes), (BatchState::Succeeded, 1) | (BatchState::Cancelled, 0 | 1)) {
            return Err(format!("`{job}` has succeeded {successes} times for {date:?}: {batch:?} {runs:?}"));
        }
    }
    Ok(())
}

fn has_succeeded(state: &State, run: RunId) -> bool {
    state.run_result(run) == Some(&EndReason::Succeeded)
}
