//! The `MarkTask` command: overrides the result of a finished task or item.
//!
//! Tasks that have run keep their results. Those downstream that never started are evaluated again.
//!
//! For example, in `extract -> load -> report`, `load` has failed and a user has loaded the data by hand.
//! Marking `load` as succeeded lets `report` start. A step is one such task within a run, and an item is one
//! index of a step that is an array. The exit of a group is a synthetic step that combines the results of its
//! members.
//!
//! A mark is carried out as a retry. After setting the result, `revise_downstream` visits the affected steps
//! in spec order, in which each comes after its upstream steps. A step can be affected in two ways. If it may
//! now run, it gets a `StepAction` that discards its result. If it only ends differently, its result is
//! rewritten in place and noted in `Changes`. Later steps take both into account.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::command::MarkTask;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::StepHandle;
use berth_types::job_spec::{Count, StepResult, TaskRole, TaskSpec};
use berth_types::model::{Mark, Outputs, RUN_OUTPUT_BYTES_MAX, Run, RunState, Step, StepState, TaskState};
use berth_types::reason::{EndReason, SkipReason};

use super::plan::{ItemScan, Plan, StepAction, reject};
use super::versions::Versions;
use super::{Initiator, assume_outputs, discard_result, plan, restart_run, retryable_run};
use crate::runs::groups::{exits_of, group_result, has_failed_fast, limiting_exit};
use crate::runs::outcomes::deciding_step;
use crate::runs::results::{
    decide_again, decide_item, has_upstream_items, is_failure_allowed, upstream_steps,
};
use crate::runs::run::step::end_run_if_done;
use crate::runs::tables;
use crate::store::{Change, SharedResource};
use crate::{State, hooks, store};

/// The steps whose results a mark has changed, by position.
type Changes = BTreeMap<u16, Changed>;

/// The part of a step whose result has changed.
#[derive(Clone, Copy)]
enum Changed {
    WholeStep,
    Item(u32),
}

impl Changed {
    fn item(self) -> Option<u32> {
        match self {
            Changed::WholeStep => None,
            Changed::Item(index) => Some(index),
        }
    }
}

pub(crate) fn mark_task(cx: &mut Change<'_>, request: &MarkTask) -> Result<Reply, Rejection> {
    let handle = retryable_run(cx, request.run)?;
    let run = cx.state.run(handle).clone();
    let (position, item) = plan::find_task(cx.state, &run, &request.task)?;
    let step = run.step(position);
    check_markable(cx, &run, cx.state.step(step), item, request)?;
    let supplied = supplied_outputs(cx.state, &run, cx.state.step(step), item, request)?;

    let message = format!("marked by {}: {}", cx.actor, request.note);
    let reason = if request.succeeded { EndReason::Succeeded } else { EndReason::Failed(message.into()) };

    // Find the steps that `fail_fast` has stopped before the mark removes the failure that shows it.
    let halted =
        if request.succeeded { halted_steps(cx.state, cx.state.step(step)) } else { BTreeSet::new() };

    // The plan depends on the new result, so the mark is rolled back if the plan is rejected.
    let plan = cx.atomically(|cx| {
        let mark = Mark { by: cx.actor.clone(), note: request.note.clone(), at: cx.now };
        match item {
            Some(index) => {
                set_item_result(cx, step, index, reason);
                tables::steps::update(cx.state, step, |step| step.add_item_mark(index, mark));
            }
            None => mark_step(cx, step, reason, mark),
        }

        // A step's own mark shows that its outputs are unknown, but only the latest marks of items are retained.
        let is_unknown = request.succeeded && item.is_some();
        let outputs =
            supplied.or_else(|| is_unknown.then(|| Outputs { unknown: true, ..Outputs::default() }));
        if let Some(outputs) = outputs {
            let task = cx.state.step(step).task(item.unwrap_or(0));
            assume_outputs(cx, task, outputs);
        }

        let actions = revise_downstream(cx, &run, position, item, &halted)?;
        Plan::complete(cx.state, &run, &Versions::new(cx.state, &run, false)?, actions)
    })?;

    restart_run(cx, handle, &plan, Initiator::User);
    let exits = exits_of(cx.state, cx.state.step(step)).map(|exit| run.step(exit.position));
    for changed in Vec::from_iter(std::iter::once(step).chain(exits)) {
        hooks::trigger_task_dependents(cx, changed);
    }
    end_run_if_done(cx, step);

    if !request.succeeded {
        let had_succeeded = matches!(run.state, RunState::Ended { reason: EndReason::Succeeded, .. });
        hooks::withdraw_result(cx, handle, had_succeeded);
    }
    Ok(Reply::Done)
}

/// Parses the outputs that come with a mark, if there are any, and checks that the run can store them.
fn supplied_outputs(
    state: &State,
    run: &Run,
    step: &Step,
    item: Option<u32>,
    request: &MarkTask,
) -> Result<Option<Outputs>, Rejection> {
    if request.outputs.is_empty() {
        return Ok(None);
    }

    let name = &request.task;
    if !request.succeeded {
        return Err(reject(run, "a task that is marked as failed has no outputs"));
    }
    if item.is_none() && state.task_spec(step).count != Count::Single {
        return Err(reject(run, &format!("outputs belong to one index; name it, as in `{name}[0]`")));
    }
    if state.tables.tasks().get(step.task(item.unwrap_or(0))).is_none() || step.opened == 0 {
        return Err(reject(run, &format!("`{name}` has no attempt to hold outputs; retry the run instead")));
    }

    // Only a node can store files and large lists.
    let is_inline = |line: &String| {
        line.split_once('=').is_some_and(|(key, _)| !key.contains('<')) && !line.contains(['\n', '\r'])
    };
    if !request.outputs.iter().all(is_inline) {
        return Err(reject(run, "an output must be one line of the form `KEY=VALUE`"));
    }
    let outputs =
        Outputs::parse(request.outputs.join("\n").as_bytes()).map_err(|cause| reject(run, &cause))?;

    if run.output_bytes.saturating_add(outputs.bytes()) > RUN_OUTPUT_BYTES_MAX {
        return Err(reject(run, &format!("its outputs would exceed {RUN_OUTPUT_BYTES_MAX} bytes")));
    }
    store::check_share(state, state.job(run.job).tenant, SharedResource::Memory, outputs.memory())?;
    Ok(Some(outputs))
}

/// Rejects a mark of a group or an unfinished task, and one that changes nothing, bypasses an approval, or
/// would pass off the unstarted items of a partly failed array as done.
fn check_markable(
    cx: &Change<'_>,
    run: &Run,
    step: &Step,
    item: Option<u32>,
    request: &MarkTask,
) -> Result<(), Rejection> {
    let name = &request.task;
    if cx.state.task_spec(step).is_exit() {
        let cause = format!("`{name}` is a group, whose result follows from its tasks; mark those instead");
        return Err(reject(run, &cause));
    }

    let has_that_result = match item.map(|index| (index, cx.state.tables.tasks().get(step.task(index)))) {
        None if !step.is_ended() => return Err(plan::still_running(run, name)),
        None if request.succeeded => step.state == StepState::Succeeded,
        None => step.state == StepState::Failed && !step.tolerated,
        Some((index, _)) if index >= step.opened => {
            return Err(reject(run, &format!("`{name}` has not started; name the whole task")));
        }
        // A missing record was compacted, which happens only to successful tasks.
        Some((_, None)) => request.succeeded,
        Some((_, Some(task))) => match &task.state {
            TaskState::Ended(reason) if request.succeeded => reason.is_success(),
            TaskState::Ended(reason) => reason.is_failure(),
            _ => return Err(plan::still_running(run, name)),
        },
    };
    let supplies_outputs =
        !request.outputs.is_empty() && cx.state.has_unknown_outputs(step, item.unwrap_or(0));
    if has_that_result && !supplies_outputs {
        let result = if request.succeeded { "succeeded" } else { "failed" };
        return Err(Rejection::Invalid(format!("task `{name}` has already {result}")));
    }

    // An attempt that was recovered after a restore shows that the approval was given.
    if cx.is_adopting {
        return Ok(());
    }

    if let Some(approval) = missing_approval(cx.state, step, item) {
        let cause = format!(
            "the tasks after `{name}` would run without approval; retry `{approval}`, and approve it"
        );
        return Err(reject(run, &cause));
    }

    // `failed` includes the items that never ran because of an upstream failure, which `not_run` counts.
    let has_unstarted_items = step.not_run > 0;
    let has_own_failures = step.failed > step.not_run;
    let is_mixed = item.is_none() && step.mark.is_none() && has_unstarted_items && has_own_failures;
    if is_mixed && request.succeeded {
        let cause = format!(
            "`{name}` has indexes that never started, which would count as done; mark the failed ones, as in `{name}[0]`"
        );
        return Err(reject(run, &cause));
    }
    Ok(())
}

fn mark_step(cx: &mut Change<'_>, handle: StepHandle, reason: EndReason, mark: Mark) {
    tables::steps::update(cx.state, handle, |step| {
        step.state = if reason.is_success() { StepState::Succeeded } else { StepState::Failed };
        step.first_failure = Some(reason).filter(EndReason::is_failure);
        step.mark = Some(Arc::new(mark));
        step.tolerated = false;
    });
}

fn set_item_result(cx: &mut Change<'_>, handle: StepHandle, index: u32, reason: EndReason) {
    let task = cx.state.step(handle).task(index);
    discard_result(cx, handle, index);
    tables::tasks::update(cx.state, task, |task| task.state = TaskState::Ended(reason.clone()));
    tables::steps::update(cx.state, handle, |step| step.add_result(&reason));

    let step = cx.state.step(handle);
    if step.is_ended() {
        let state = step.final_state();
        let tolerated = state == StepState::Failed && is_failure_allowed(cx.state, step);
        tables::steps::update(cx.state, handle, |step| (step.state, step.tolerated) = (state, tolerated));
    }
}

/// Returns the actions that discard the outdated results of tasks that never started. A step that still cannot start
/// gets its new result at once, so that a mark which lets nothing start does not repeat setup and `finally` tasks.
/// `halted` holds the steps in which `fail_fast` may have stopped items because of the marked task.
fn revise_downstream(
    cx: &mut Change<'_>,
    run: &Run,
    marked: u16,
    item: Option<u32>,
    halted: &BTreeSet<u16>,
) -> Result<Vec<StepAction>, Rejection> {
    let mut actions = vec![StepAction::Keep; run.steps.into()];
    let mut changes = Changes::from([(marked, item.map_or(Changed::WholeStep, Changed::Item))]);

    // If the task has postconditions, downstream steps see its result through the step that checks them.
    let name = &cx.state.task_spec(cx.state.step(run.step(marked))).name;
    if let Some(check) = deciding_step(cx.state, run, name)
        && check != marked
    {
        changes.insert(check, Changed::WholeStep);
    }

    let mut examined = 0;

    // `fail_fast` in a group can also have stopped items in members that come before the marked one.
    let after_marked = marked + 1;
    let first_affected = halted.first().map_or(after_marked, |first| after_marked.min(*first));
    for position in first_affected..run.steps {
        let is_halted = halted.contains(&position);
        let action = revise_step(cx, run, position, is_halted, &actions, &mut changes, &mut examined)?;
        actions[usize::from(position)] = action;
    }
    Ok(actions)
}

/// Returns the action for one step, given those for the steps before it. If the step gets a new result at once, it is
/// added to `changes`.
fn revise_step(
    cx: &mut Change<'_>,
    run: &Run,
    position: u16,
    is_halted: bool,
    actions: &[StepAction],
    changes: &mut Changes,
    examined: &mut usize,
) -> Result<StepAction, Rejection> {
    let handle = run.step(position);
    let step = cx.state.step(handle);
    let task = cx.state.task_spec(step);

    let is_discarded = |at: &u16| actions[usize::from(*at)] != StepAction::Keep;
    let is_changed = |at: &u16| is_discarded(at) || changes.contains_key(at);
    let has_new_inputs = cx.state.spec_record(run.spec).output_sources(position).any(|at| is_changed(&at));
    if !has_new_inputs && !is_halted && !task.after.iter().any(is_changed) {
        return Ok(StepAction::Keep);
    }

    let follows_rerun = task.after.iter().any(is_discarded);
    let must_wait_again = follows_rerun && (never_started(step) || task.role == TaskRole::Finally);
    if step.state == StepState::Waiting || must_wait_again {
        return Ok(StepAction::Reset);
    }

    if task.is_exit() {
        return revise_exit(cx, run, position, actions, changes, examined);
    }
    if !never_started(step) {
        let mut scan = ItemScan::new(cx.state, run, examined);
        return revise_items(cx.state, &mut scan, step, actions, changes, is_halted);
    }

    // A step that still cannot start may now have a different reason.
    if let Some(reason) = decide_again(cx.state, step).and_then(|decision| decision.end_reason()) {
        let before = step.result(task);
        replace_end_reason(cx, handle, reason);

        let step = cx.state.step(handle);
        if step.result(cx.state.task_spec(step)) != before {
            changes.insert(position, Changed::WholeStep);
        }
        return Ok(StepAction::Keep);
    }

    // With the same inputs, a false condition or an empty list would skip the step again.
    let is_skipped_by_inputs = matches!(step.skip_reason, Some(SkipReason::Condition | SkipReason::NoItems));
    if is_skipped_by_inputs && !has_new_inputs { Ok(StepAction::Keep) } else { Ok(StepAction::Reset) }
}

/// Derives the result of a group again after some of its members have changed. Returns the action for what has to wait
/// until they have run.
fn revise_exit(
    cx: &mut Change<'_>,
    run: &Run,
    position: u16,
    actions: &[StepAction],
    changes: &mut Changes,
    examined: &mut usize,
) -> Result<StepAction, Rejection> {
    let handle = run.step(position);
    let exit = cx.state.step(handle);
    let task = cx.state.task_spec(exit);
    let awaits_members = task.after.iter().any(|at| actions[usize::from(*at)] != StepAction::Keep);

    if exit.has_one_result() {
        if awaits_members || has_upstream_items(cx.state, exit) || decide_again(cx.state, exit).is_none() {
            return Ok(StepAction::Reset);
        }

        replace_end_reason(cx, handle, group_result(cx.state, exit, None));
        let exit = cx.state.step(handle);
        let tolerated = exit.state == StepState::Failed && is_failure_allowed(cx.state, exit);
        tables::steps::update(cx.state, handle, |exit| exit.tolerated = tolerated);
        changes.insert(position, Changed::WholeStep);
        return Ok(StepAction::Keep);
    }

    // The group has a result for each item. Find the finished items that the mark affects.
    let mut indexes = plan::retried_items(task, actions);
    indexes.extend(task.after.iter().filter_map(|at| changes.get(at)?.item()));
    let changes_all = task.after.iter().any(|at| changes_all_items(task, *at, actions, changes));
    if exit.is_ended() && (changes_all || exit.opened < exit.size) {
        return Ok(StepAction::Reset);
    }

    let mut scan = ItemScan::new(cx.state, run, examined);
    let finished = if changes_all {
        scan.select(exit, 0..exit.opened, |_, _| true)?
    } else {
        scan.select(exit, indexes.into_iter(), |_, _| true)?
    };
    let Some(&index) = finished.first() else { return Ok(StepAction::Keep) };

    // A single item that waits for nothing gets its new result at once.
    if finished.len() == 1 && !awaits_members && decide_item(cx.state, exit, index).is_some() {
        set_item_result(cx, handle, index, group_result(cx.state, exit, Some(index)));
        changes.insert(position, Changed::Item(index));
        return Ok(StepAction::Keep);
    }

    scan.repeat(exit, finished, true)
}

/// Changes the result of a finished step that has had no tasks.
fn replace_end_reason(cx: &mut Change<'_>, handle: StepHandle, reason: EndReason) {
    tables::steps::update(cx.state, handle, |step| {
        *step = Step { times: step.times, ..step.reset(0) };
        step.state = step.set_end_reason(reason);
    });
}

/// Returns the action for an array whose tasks start one by one, which discards the items that never started.
fn revise_items(
    state: &State,
    scan: &mut ItemScan<'_>,
    step: &Step,
    actions: &[StepAction],
    changes: &Changes,
    is_halted: bool,
) -> Result<StepAction, Rejection> {
    let task = state.task_spec(step);
    if !task.is_per_item() || step.has_one_result() || (step.is_ended() && step.opened < step.size) {
        return Ok(StepAction::Keep);
    }

    let is_unstarted = |attempts, reason: &EndReason| match reason {
        EndReason::UpstreamFailed
        | EndReason::Skipped(SkipReason::Upstream | SkipReason::NotApproved | SkipReason::Condition) => true,
        _ => attempts == 0 && is_caused_by_others(reason),
    };

    let mut indexes: BTreeSet<u32> = plan::retried_items(task, actions);
    indexes.extend(task.flow.after_each.iter().filter_map(|at| changes.get(at)?.item()));
    let indexes = if is_halted
        || indexes.is_empty()
        || task.after.iter().any(|at| changes_all_items(task, *at, actions, changes))
    {
        scan.select(step, 0..step.opened, is_unstarted)?
    } else {
        scan.select(step, indexes.into_iter(), is_unstarted)?
    };
    if indexes.is_empty() { Ok(StepAction::Keep) } else { scan.repeat(step, indexes, true) }
}

/// Returns true if what a mark does to the upstream step at `position` can affect every item of a task.
fn changes_all_items(task: &TaskSpec, position: u16, actions: &[StepAction], changes: &Changes) -> bool {
    match (changes.get(&position), &actions[usize::from(position)]) {
        (None, StepAction::Keep) => false,
        (Some(Changed::Item(_)), _) | (None, StepAction::Items(_)) => !task.flow.follows_items_of(position),
        (Some(Changed::WholeStep), _) | (None, StepAction::Reopen | StepAction::Reset) => true,
    }
}

/// Returns the positions of the steps in which a failure of this one has made `fail_fast` stop items.
fn halted_steps(state: &State, step: &Step) -> BTreeSet<u16> {
    let counted = limiting_exit(state, step).unwrap_or(step);
    if !has_failed_fast(state, counted) {
        return BTreeSet::new();
    }

    let affected = std::iter::once(step).chain(state.members_of(counted));
    affected.filter(|step| step.not_run > 0).map(|step| step.position).collect()
}

/// Returns true if a step has ended before any of its tasks got a record, and through no fault of its own.
fn never_started(step: &Step) -> bool {
    step.opened == 0
        && step.mark.is_none()
        && (step.state == StepState::Skipped || step.first_failure.as_ref().is_some_and(is_caused_by_others))
        && step.is_ended()
}

fn is_caused_by_others(reason: &EndReason) -> bool {
    matches!(
        reason,
        EndReason::UpstreamFailed | EndReason::Cancelled(_) | EndReason::TimedOut | EndReason::Skipped(_)
    )
}

/// Returns the name of an approval that was not granted, and that a task which never started has been waiting for.
fn missing_approval<'a>(state: &'a State, step: &'a Step, item: Option<u32>) -> Option<&'a str> {
    // The API checks who may mark an approval itself.
    if state.task_spec(step).approval().is_some() {
        return None;
    }

    // Search upstream through the steps that did not run. A step that has run had the approvals that it
    // needed, so the search ends there.
    let mut pending = vec![(step, item)];
    let mut seen = BTreeSet::new();
    while let Some((step, item)) = pending.pop() {
        let task = state.task_spec(step);
        let result = match item {
            Some(index) => state.item_result(step, index),
            None => step.result(task),
        };
        let has_unstarted_items =
            item.is_none() && step.mark.is_none() && step.not_run + step.not_approved > 0;
        // The failure of a group can stand for a rejection too.
        let has_failed = result == Some(StepResult::Failed) && !task.is_exit();
        let has_run = (has_failed || result == Some(StepResult::Succeeded)) && !has_unstarted_items;
        if has_run || !seen.insert((step.position, item)) {
            continue;
        }

        if task.approval().is_some()
            || (step.rejected > 0 && !task.is_exit() && result == Some(StepResult::Rejected))
        {
            return Some(&task.name);
        }

        // A task that has skipped itself did start.
        if step.skip_reason != Some(SkipReason::ExitCode) {
            for upstream in upstream_steps(state, step) {
                let upstream_item = if task.flow.follows_items_of(upstream.position) { item } else { None };
                pending.push((upstream, upstream_item));
            }
        }
    }
    None
}
