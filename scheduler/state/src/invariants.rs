//! Rules for every state, and for every step from one state to the next. The property tests and the
//! simulation check them after every command. Each predicate has the name of its rule.

mod details;
mod lineage;
mod shares;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::{RunHandle, StepHandle};
use berth_types::model::transition::Phased;
use berth_types::model::{AttemptState, RunState, RunWait, Step, StepState, TaskState, Timer};

use crate::State;

/// A rule that does not hold, and where.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {what}")]
pub struct Broken {
    pub rule: &'static str,
    /// Where it does not hold.
    pub what: String,
}

type Check = Result<(), Broken>;

fn holds(rule: &'static str, holds: bool, what: impl FnOnce() -> String) -> Check {
    if holds { Ok(()) } else { Err(Broken { rule, what: what() }) }
}

/// Checks a state by itself.
pub fn check(state: &State) -> Check {
    the_index_is_what_the_tables_say(state)?;
    steps_count_their_tasks(state)?;
    details::the_details_of_runs_are_counted(state)?;
    a_live_task_has_exactly_its_latest_attempt_live(state)?;
    what_waits_for_time_has_a_timer(state)?;
    only_runs_that_are_over_collapse(state)?;
    runs_know_their_open_steps(state)?;
    nothing_is_lost(state)?;
    lineage::nothing_waits_for_data_without_a_reason(state)?;
    a_name_means_one_node(state)?;
    usages_belong_to_attempts(state)?;
    a_run_that_collapses_is_no_longer_found(state)?;
    the_outbox_is_bounded(state)?;
    no_more_deeds_are_remembered_than_allowed(state)?;
    the_hash_is_the_sum_of_the_records(state)
}

/// Checks the step from one state to the next.
pub fn check_step(before: &State, after: &State) -> Check {
    time_does_not_go_back(before, after)?;
    // What is adopted runs already, whatever the limits of the backup are.
    if !before.restore().is_some_and(|restore| restore.adopts()) {
        shares::usage_grows_only_within_limits(before, after)?;
        shares::only_borrowers_are_preempted(before, after)?;
    }
    registrations_and_reports_go_forward(before, after)?;
    what_was_decided_stays_decided(before, after)?;
    moves_are_legal(before, after)
}

fn the_index_is_what_the_tables_say(state: &State) -> Check {
    let rebuilt = State::from_tables(state.tables.clone());
    holds("the index is what the tables say", rebuilt.index == state.index, || {
        let (is, should) = (format!("{:#?}", state.index), format!("{:#?}", rebuilt.index));
        let differs = is.lines().zip(should.lines()).find(|(is, should)| is != should);
        format!("is, should be: {differs:?}")
    })
}

fn steps_count_their_tasks(state: &State) -> Check {
    let mut counts: BTreeMap<StepHandle, (u32, u32, u32, u32, u32)> = BTreeMap::new();
    for (handle, task) in state.tables.tasks.iter() {
        let step = state.tables.steps.get(task.step);
        // Tasks from before a retry count no more.
        if !step.is_some_and(|step| (step.task(0)..step.task(step.size)).contains(&handle)) {
            continue;
        }
        let (ready, live, backoff, succeeded, failed) = counts.entry(task.step).or_default();
        *match &task.state {
            TaskState::Ready => ready,
            TaskState::Live => live,
            TaskState::Backoff { .. } => backoff,
            TaskState::Ended(reason) if reason.is_success() => succeeded,
            TaskState::Ended(_) => failed,
        } += 1;
    }
    for (handle, step) in state.tables.steps.iter() {
        // The records of a run that collapses are removed one by one.
        if !is_kept(state, step.run) {
            continue;
        }
        let (ready, live, backoff, succeeded, failed) = counts.get(&handle).copied().unwrap_or_default();
        let done = details::small_records(state, step);
        let (succeeded, unopened) = (succeeded + done, step.size - step.opened);
        let waits = if step.is_ended() { 0 } else { ready + unopened };
        let given_up = if step.is_ended() { unopened } else { 0 };
        let open = step.state != StepState::Open || step.ready() == waits;
        let same = (step.live, step.backoff, step.succeeded, step.failed + step.to_retry())
            == (live, backoff, succeeded, failed + given_up);
        // A cancelled step counts its unplaced indexes as failed before its last attempt has ended.
        let cancelled = step.state == StepState::Open
            && (step.live, step.backoff, step.succeeded, step.failed)
                == (live, backoff, succeeded, failed + unopened)
            && step.ready() == ready;
        holds("steps count their tasks", (same && open) || cancelled, || {
            format!(
                "{handle:?} {step:?} has {ready} ready {live} live {backoff} backoff {succeeded} succeeded {failed} failed"
            )
        })?;
    }
    Ok(())
}

fn is_kept(state: &State, run: RunHandle) -> bool {
    state.tables.runs.get(run).is_some_and(|record| state.index.runs.get(&record.id) == Some(&run))
}

fn a_live_task_has_exactly_its_latest_attempt_live(state: &State) -> Check {
    for (handle, attempt) in state.tables.attempts.iter() {
        let Some(task) = state.tables.tasks.get(attempt.task) else {
            return holds("an attempt has a task", false, || format!("{handle:?}"));
        };
        let latest = task.latest == handle;
        let should_live = latest && task.state == TaskState::Live;
        holds("a live task has exactly its latest attempt live", attempt.is_live() == should_live, || {
            format!("{handle:?} {attempt:?} of {task:?}")
        })?;
        holds(
            "a live attempt is on a node that is known",
            !attempt.is_live() || state.tables.nodes.get(attempt.node).is_some(),
            || format!("{handle:?} {attempt:?}"),
        )?;
    }
    Ok(())
}

/// A run that began again after its end keeps its steps and tasks.
fn only_runs_that_are_over_collapse(state: &State) -> Check {
    for ((at, timer), ()) in state.tables.timers.iter() {
        let Timer::Collapse(handle) = timer else { continue };
        let ended = state.tables.runs.get(*handle).and_then(|run| match run.state {
            RunState::Ended { at, .. } => Some(at),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => None,
        });
        holds("only runs that are over collapse", ended.is_some_and(|ended| ended <= *at), || {
            format!("{handle:?} at {at:?}, ended {ended:?}")
        })?;
    }
    Ok(())
}

fn what_waits_for_time_has_a_timer(state: &State) -> Check {
    let armed = |instant, timer| state.tables.timers.get(&(instant, timer)).is_some();
    for (handle, task) in state.tables.tasks.iter() {
        if let TaskState::Backoff { until } = task.state {
            holds("a task that waits for a retry has a timer", armed(until, Timer::Retry(handle)), || {
                format!("{handle:?}")
            })?;
        }
    }
    if let Some((next, run)) = state.next_to_collapse() {
        let armed = armed(next, Timer::ForgetDetails);
        holds("a run that is over has a timer", armed, || format!("{run:?} {next:?}"))?;
    }
    for (handle, job) in state.tables.jobs.iter() {
        if let Some(next) = job.due_at() {
            holds("a schedule has a timer", armed(next, Timer::Fire(handle)), || format!("{handle:?}"))?;
        }
    }
    Ok(())
}

fn runs_know_their_open_steps(state: &State) -> Check {
    for (handle, run) in state.tables.runs.iter() {
        if !is_kept(state, handle) {
            continue;
        }
        let open = run.step_handles().filter(|&step| !state.step(step).is_ended()).count();
        let ended = matches!(run.state, RunState::Ended { .. });
        holds(
            "a run is over exactly when all its steps are",
            usize::from(run.steps_open) == open && ended == (open == 0),
            || format!("{handle:?} {run:?} has {open} open steps"),
        )?;
    }
    Ok(())
}

/// Every open step of an active run is in the queue, or has a task that is live or waits for a retry. Every
/// waiting step waits for another step. A timer may still have to make failed tasks ready, or to end the steps
/// of a cancelled run.
fn nothing_is_lost(state: &State) -> Check {
    let goes_on = |step: &Step| step.live > 0 || step.backoff > 0;
    for (handle, step) in state.tables.steps.iter() {
        let Some(run) = state.tables.runs.get(step.run) else { continue };
        let sweeps = || state.tables.timers.iter().any(|((_, timer), ())| *timer == Timer::Cancel(step.run));
        let retries =
            || state.tables.timers.iter().any(|((_, timer), ())| *timer == Timer::RetryStep(handle));
        let kept = match (step.state, &run.state) {
            (StepState::Open, RunState::Active) if step.to_retry() > 0 => retries(),
            (StepState::Open, RunState::Active) => goes_on(step) || step.ready() > 0,
            (StepState::Open, RunState::Cancelling { .. }) => goes_on(step) || sweeps(),
            (StepState::Waiting, RunState::Active) => step.waits_for > 0,
            (StepState::Waiting, RunState::Waiting(RunWait::Turn)) => {
                state.runs_at_work(run.job).next().is_some()
            }
            (StepState::Waiting, RunState::Waiting(RunWait::Period { .. } | RunWait::Inputs)) => true,
            (StepState::Waiting, RunState::Waiting(RunWait::Until(instant))) => {
                state.tables.timers.get(&(*instant, Timer::Begin(step.run))).is_some()
            }
            (StepState::Waiting, RunState::Cancelling { .. }) => sweeps(),
            (StepState::Succeeded | StepState::Failed | StepState::Skipped, _) => true,
            (StepState::Open | StepState::Waiting, RunState::Ended { .. })
            | (StepState::Open, RunState::Waiting(_)) => false,
        };
        holds("nothing is lost", kept, || format!("{handle:?} {step:?} of {run:?}"))?;
    }
    Ok(())
}

/// A node that has lost its name stays only while it may still run something, or until a timer ends the rest.
fn a_name_means_one_node(state: &State) -> Check {
    let mut names = BTreeSet::new();
    for (handle, node) in state.tables.nodes.iter() {
        if node.has_its_name() {
            let fresh = names.insert(&node.name);
            holds("a name means one node", fresh, || format!("{handle:?} {}", node.name))?;
            continue;
        }
        let waits = state.index.attempts_on(handle).next().is_some();
        let ends = || state.tables.timers.iter().any(|((_, timer), ())| *timer == Timer::Evacuate(handle));
        holds("a node without name goes with its last attempt", waits || ends(), || format!("{node:?}"))?;
    }
    Ok(())
}

fn the_hash_is_the_sum_of_the_records(state: &State) -> Check {
    let sum = state.tables.hash_anew();
    holds("the hash is the sum of the records", sum == state.hash(), || {
        format!("{sum:032x}, and the state says {:032x}", state.hash())
    })
}

/// A restored member derives from the record whether a run is found. The result must be the same here.
fn a_run_that_collapses_is_no_longer_found(state: &State) -> Check {
    for (handle, run) in state.tables.runs.iter() {
        let found = state.index.runs.get(&run.id) == Some(&handle);
        holds("a run that collapses is no longer found", found != run.collapsing, || format!("{handle:?}"))?;
    }
    Ok(())
}

fn the_outbox_is_bounded(state: &State) -> Check {
    let (notices, most) = (state.tables.notices.len(), state.ceilings.notices);
    holds("the outbox is bounded", notices <= most, || format!("{notices} notices, {most} are the most"))
}

fn no_more_deeds_are_remembered_than_allowed(state: &State) -> Check {
    let tables = &state.tables;
    let (most, known) = (
        state.ceilings.deeds,
        [&tables.deeds_of_rule, &tables.deeds_of_work, &tables.deeds_of_runs]
            .map(crate::table::ColdTable::len),
    );
    let fits = known.iter().all(|known| *known <= most);
    holds("no more deeds are remembered than allowed", fits, || format!("{known:?}, {most} are the most"))
}

fn time_does_not_go_back(before: &State, after: &State) -> Check {
    holds("time does not go back", before.time() <= after.time(), || {
        format!("{:?} {:?}", before.time(), after.time())
    })
}

/// A node's epoch never goes back. The number of the last report in a journal does not go back either, so
/// that what was acknowledged stays acknowledged.
fn registrations_and_reports_go_forward(before: &State, after: &State) -> Check {
    for (handle, was) in before.tables.nodes.unshared(&after.tables.nodes) {
        let Some(is) = after.tables.nodes.get(handle) else { continue };
        let same_registration = was.epoch == is.epoch;
        let forward = match was.journal == is.journal {
            true => was.epoch <= is.epoch && was.reported <= is.reported,
            false => was.epoch < is.epoch,
        };
        let kept = !same_registration || (was.journal, &was.facts) == (is.journal, &is.facts);
        holds("registrations and reports go forward", forward && kept, || format!("{was:?} {is:?}"))?;
    }
    Ok(())
}

/// Within one generation, a schedule's cursor only goes forward.
fn what_was_decided_stays_decided(before: &State, after: &State) -> Check {
    for (handle, was) in before.tables.jobs.iter() {
        let cursors = was.cursor.zip(after.tables.jobs.get(handle).and_then(|job| job.cursor));
        let Some((was, is)) = cursors else { continue };
        let forward =
            was.generation < is.generation || (was.generation == is.generation && was.last <= is.last);
        holds("what was decided stays decided", forward, || format!("{handle:?} {was:?} {is:?}"))?;
    }
    Ok(())
}

/// One command may move a task or an attempt several times. A record that is over does not change, unless its run
/// begins again.
fn moves_are_legal(before: &State, after: &State) -> Check {
    let times = |state: &State, run: RunHandle| {
        state.tables.runs.get(run).and_then(|run| Some(run.retries.as_ref()?.count)).unwrap_or_default()
    };
    let begins_again = |run: RunHandle| times(before, run) < times(after, run);
    for (handle, attempt) in before.tables.attempts.unshared(&after.tables.attempts) {
        let Some(next) = after.tables.attempts.get(handle) else { continue };
        let stays = matches!(attempt.state, AttemptState::Ended { .. });
        let legal = if stays {
            attempt == next
        } else {
            attempt.state == next.state || attempt.state.may_become(&next.state) || next_is_ended(&next.state)
        };
        holds("an attempt moves as the table says", legal, || format!("{handle:?} {attempt:?} {next:?}"))?;
    }
    for (handle, run) in before.tables.runs.unshared(&after.tables.runs) {
        let Some(next) = after.tables.runs.get(handle) else { continue };
        let legal = match run.state {
            RunState::Ended { .. } => run.state == next.state || begins_again(handle),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => {
                // One adoption can end a run and begin it again.
                run.state == next.state || run.state.may_become(&next.state) || begins_again(handle)
            }
        };
        holds("a run moves as the table says", legal, || format!("{handle:?} {run:?} {next:?}"))?;
    }
    for (handle, step) in before.tables.steps.unshared(&after.tables.steps) {
        let Some(next) = after.tables.steps.get(handle) else { continue };
        let legal = match step.state {
            StepState::Waiting => true,
            StepState::Open => next.state != StepState::Waiting,
            StepState::Succeeded | StepState::Failed | StepState::Skipped => next.state == step.state,
        };
        // When a run collapses, a step's tasks are removed before the step.
        let collapses = after.tables.runs.get(step.run).is_some_and(|run| run.collapsing);
        let grows = step.opened <= next.opened || collapses;
        holds("a step does not go back", (legal && grows) || begins_again(step.run), || {
            format!("{handle:?} {step:?} {next:?}")
        })?;
    }
    for (handle, task) in before.tables.tasks.unshared(&after.tables.tasks) {
        let Some(next) = after.tables.tasks.get(handle) else { continue };
        // A timer may still have to make failed tasks ready.
        let retried = before.tables.steps.get(task.step).is_some_and(|step| {
            begins_again(step.run) || (step.to_retry() > 0 && next.blameless == task.attempts)
        });
        let stays = matches!(task.state, TaskState::Ended(_)) && !retried;
        holds("what is over stays so", !stays || task == next, || format!("{handle:?} {task:?} {next:?}"))?;
    }
    Ok(())
}

/// The usage and the progress of an attempt are removed together with the attempt.
fn usages_belong_to_attempts(state: &State) -> Check {
    let is_over = |handle| state.tables.attempts.get(handle).is_some_and(|attempt| !attempt.is_live());
    for (handle, usage) in state.tables.usages.iter() {
        holds("a usage belongs to an attempt that is over", is_over(*handle), || {
            format!("{handle:?} {usage:?}")
        })?;
    }
    for (handle, said) in state.tables.progress.iter() {
        holds("progress belongs to an attempt that is over", is_over(*handle), || {
            format!("{handle:?} {said:?}")
        })?;
    }
    Ok(())
}

fn next_is_ended(state: &AttemptState) -> bool {
    matches!(state, AttemptState::Ended { .. })
}
