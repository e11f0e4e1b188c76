//! Plans a retry: chooses the results to discard, without modifying the state. What starts afterwards is not decided here,
//! but by the evaluator of a first run (`docs/design/jobs.md#retries-and-marks`).
//!
//! A step is one entry of the job's `tasks` within a run, identified by its position in the spec. An item is
//! one index of a step that is an array. Each step comes after its upstream steps, so `step_actions` chooses
//! all actions in one pass. Suppose that `load` follows the array `fetch` item by item, and item 3 of `fetch`
//! has failed:
//!
//! ```text
//!                      list ──> fetch ──> load ──> report
//!   plain retry        Keep     Reopen    Reopen   Reset
//!   --from fetch[5]    Keep     Items(5)  Items(5) Reset
//!   --from fetch       Keep     Reset     Reset    Reset
//! ```
//!
//! `Plan::complete` then adds the setup steps, which recreate what the run's cleanup has removed, and decides
//! whether the run keeps its directory. A plan is rejected if it would discard a running task, or duplicate
//! work such as appending rows without the user having asked for that.
//!
//! A task's "gate" is what decides whether it starts: its trigger rule, its `if` and its list of items. A
//! "mark" is a result that a user has set by hand. A group has a synthetic entry step before its members and
//! an exit after them.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::command::reply::Rejection;
use berth_types::command::{RetryRun, split_item};
use berth_types::id::SpecHandle;
use berth_types::job_spec::{
    AllowFailure, Control, Count, JobSpec, Predicate, ProgramSpec, TaskRole, TaskSpec, TriggerDecision,
};
use berth_types::model::{
    BlockedOn, FileLocation, KeptResult, NodeState, Run, RunState, Step, StepState, TaskState,
};
use berth_types::reason::EndReason;

use super::kept::still_kept;
use super::setup;
use super::versions::Versions;
use crate::runs::groups::{exits_of, limiting_exit, own_group};
use crate::runs::remote_job;
use crate::runs::results::{checked_step, decide_again, item_upstream_steps, upstream_steps};
use crate::{State, hooks};

/// Maximum number of tasks listed in an error message.
const LISTED_TASKS_MAX: usize = 10;
/// Maximum number of tasks that one command requeues for [`StepAction::Items`], which cannot span log entries.
const EXAMINED_ITEMS_MAX: usize = 10_000;
/// Reading this many records counts as requeuing one task.
const READS_PER_ITEM: usize = 16;

/// Why the results to discard could not be chosen.
pub(super) struct Refusal {
    pub(super) rejection: Rejection,
    /// The step that the user has to name for the retry to go ahead, if that is the cause.
    pub(super) unconfirmed: Option<u16>,
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Refusal {
        Refusal { rejection, unconfirmed: None }
    }
}

/// The results of one step that a retry discards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StepAction {
    /// No results are discarded.
    Keep,
    /// Discards the failed tasks, and the items that are retried in an upstream array. They are found by a
    /// scan that can span log entries. Only used in a finished run.
    Reopen,
    /// Discards the results of the tasks with these indexes.
    Items(BTreeSet<u32>),
    /// Discards all results, so that the step waits for its upstream steps again.
    Reset,
}

/// The effect of a retry on the run directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DirAction {
    /// The directory must be preserved, because tasks that are not retried have used it.
    Preserve,
    /// The directory is reused, or recreated if it is missing.
    Reuse,
    /// The run gets a new directory.
    Replace,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// The action for each step, indexed by position in the spec.
    pub(super) actions: Vec<StepAction>,
    /// The positions of the setup steps to repeat first.
    pub(super) setup: Vec<u16>,
    pub(super) directory: DirAction,
    pub(super) spec: SpecHandle,
    /// The job version that the retry uses.
    pub(super) version: u64,
    /// True if downstream runs of other jobs are retried afterward.
    pub(super) downstream: bool,
    /// True if no earlier results are reused.
    pub(super) from_start: bool,
    /// The reused results that may be out of date.
    pub(super) kept: BTreeSet<KeptResult>,
}

impl Plan {
    pub(super) fn new(state: &State, run: &Run, retry: &RetryRun) -> Result<Plan, Rejection> {
        let versions = Versions::new(state, run, retry.current)?;
        let requests = resolve_requests(state, run, retry)?;

        let actions = step_actions(state, run, &versions, &requests).map_err(|refusal| refusal.rejection)?;
        if actions.iter().all(|action| *action == StepAction::Keep) && run.state == RunState::Active {
            return Err(Rejection::RunNotFinished(run.id));
        }

        let plan = Plan::complete(state, run, &versions, actions)?;
        if plan.actions.iter().all(|action| *action == StepAction::Keep) {
            return Err(Rejection::NothingFailed(run.id));
        }

        versions.check_kept_results(&plan.actions)?;
        for position in requests.into_keys().filter(|position| !versions.has_new_gate(*position)) {
            plan.check_would_start(state, run, position)?;
        }

        let mut steps = run.step_handles().map(|step| state.step(step)).zip(&plan.actions);
        let from_start = steps.all(|(step, action)| starts_over(state, step, action));
        Ok(Plan { downstream: retry.downstream, from_start, ..plan })
    }

    /// Adds what follows from discarding some results: the setup steps, and the action for the run directory.
    pub(super) fn complete(
        state: &State,
        run: &Run,
        versions: &Versions<'_>,
        mut actions: Vec<StepAction>,
    ) -> Result<Plan, Rejection> {
        let tasks = &versions.spec().tasks;
        let setup = setup::plan(state, run, tasks, &mut actions)?;
        check_steps_have_finished(state, run, tasks, &actions)?;
        check_remote_jobs_have_ended(state, run, &actions)?;

        let is_live = run.state == RunState::Active;
        if is_live && let Some(at) = setup.first() {
            let name = &tasks[usize::from(*at)].name;
            let cause = format!("`{name}` has to be repeated first; wait until the run has finished");
            return Err(reject(run, &cause));
        }
        check_group_limits(state, run, &actions)?;

        let directory = if is_live || actions.iter().all(|action| *action == StepAction::Keep) {
            DirAction::Reuse
        } else {
            dir_action(state, run, &actions)?
        };
        let (spec, version) = versions.target();
        let kept = still_kept(state, run, &actions);
        Ok(Plan { actions, kept, setup, directory, spec, version, downstream: false, from_start: false })
    }

    /// Returns the number of upstream steps that the step at `position` has to wait for after the retry. Each
    /// of them decrements the step's counter when it finishes.
    pub(super) fn waits_for(&self, state: &State, run: &Run, position: u16) -> u16 {
        // Setup steps go first, and hold all others.
        if self.setup.binary_search(&position).is_ok() {
            return 0;
        }

        let tasks = &state.spec(self.spec).tasks;
        let task = &tasks[usize::from(position)];
        let reports = |at: &&u16| {
            if self.setup.binary_search(at).is_ok() {
                // Unlike other setup steps, a service outlasts the setup, so `on_failure` and `finally` wait for it.
                tasks[usize::from(**at)].service.is_some() && task.role != TaskRole::Main
            } else {
                self.actions[usize::from(**at)] != StepAction::Keep
                    || !state.step(run.step(**at)).is_settled_for(task)
            }
        };
        u16::try_from(task.after.iter().filter(reports).count()).expect("a spec has at most 5,000 tasks")
    }

    /// Rejects a request for a step that the results upstream of it would keep from starting again.
    fn check_would_start(&self, state: &State, run: &Run, position: u16) -> Result<(), Rejection> {
        let step = state.step(run.step(position));
        let task = state.task_spec(step);
        if task.after.iter().any(|at| self.actions[usize::from(*at)] != StepAction::Keep)
            || decide_again(state, step).is_none_or(|decision| decision == TriggerDecision::Start)
        {
            return Ok(());
        }

        let remedy = match blocking_origin(state, step) {
            Some(origin) => format!("use `--from {}`", state.task_spec(origin).name),
            None => "start a new run".to_owned(),
        };
        let obstacle = match state.entry_of(step).filter(|entry| entry.state != StepState::Succeeded) {
            Some(entry) => format!("its group `{}` did not", state.task_spec(entry).name),
            None => format!("its rule `{}` is not met", task.trigger.as_str()),
        };
        Err(reject(run, &format!("task `{}` would not start, because {obstacle}; {remedy}", task.name)))
    }
}

/// Rejects discarding the results of a step that is still running.
fn check_steps_have_finished(
    state: &State,
    run: &Run,
    tasks: &[TaskSpec],
    actions: &[StepAction],
) -> Result<(), Rejection> {
    for position in 0..run.steps {
        let step = state.step(run.step(position));
        let must_finish_first = match actions[usize::from(position)] {
            StepAction::Reset => step.state == StepState::Open,
            // A task cannot rejoin the running tasks of its gang.
            StepAction::Items(_) => step.live > 0 && state.task_spec(step).placement.gang,
            StepAction::Keep | StepAction::Reopen => false,
        };

        if must_finish_first {
            return Err(still_running(run, &tasks[usize::from(position)].name));
        }
    }
    Ok(())
}

/// Rejects starting a step over while one of its remote jobs may be running, because the new job would run beside it.
fn check_remote_jobs_have_ended(state: &State, run: &Run, actions: &[StepAction]) -> Result<(), Rejection> {
    let steps = run.step_handles().map(|step| state.step(step)).zip(actions);
    for (step, _) in steps.filter(|(_, action)| **action == StepAction::Reset) {
        let Some(key) = remote_job::job_in_the_way(state, step) else { continue };
        let remedy = if step.mark.is_some() {
            "stop it in its service, and start a new run".to_owned()
        } else {
            format!("`berth run retry {}` reattaches to it, and can be cancelled to stop it", run.id)
        };

        let name = &state.task_spec(step).name;
        let cause =
            format!("task `{name}` would submit a second job while {key} may still be running; {remedy}");
        return Err(reject(run, &cause));
    }
    Ok(())
}

/// Rejects repeating items of a running group with `max_parallel`, because they would start beside those in progress.
fn check_group_limits(state: &State, run: &Run, actions: &[StepAction]) -> Result<(), Rejection> {
    for (handle, action) in run.step_handles().zip(actions) {
        if !matches!(action, StepAction::Items(_)) {
            continue;
        }

        let step = state.step(handle);
        if state.group_limit(step).is_some()
            && let Some(exit) = limiting_exit(state, step)
            && exit.state == StepState::Open
        {
            let name = &state.task_spec(exit).name;
            let cause = format!("group `{name}` could exceed its `max_parallel`; wait until it has finished");
            return Err(reject(run, &cause));
        }
    }
    Ok(())
}

/// Follows the unsuccessful steps upstream of `step` until one has had tasks, or has no such upstream step itself.
fn blocking_origin<'a>(state: &'a State, step: &'a Step) -> Option<&'a Step> {
    let is_unsuccessful = |upstream: &&Step| upstream.is_ended() && upstream.state != StepState::Succeeded;

    let mut origin = upstream_steps(state, step).find(is_unsuccessful)?;
    while origin.size == 0 {
        let Some(upstream) = upstream_steps(state, origin).find(is_unsuccessful) else { break };
        origin = upstream;
    }
    Some(origin)
}

/// The steps that a user has asked to rerun. `None` stands for all items.
type Requests = BTreeMap<u16, BTreeSet<Option<u32>>>;

/// Resolves the names in `--from`. A group stands for its entry, and an item of a group for that item in all its arrays.
fn resolve_requests(state: &State, run: &Run, retry: &RetryRun) -> Result<Requests, Rejection> {
    let mut requests = Requests::new();
    for name in &retry.from {
        let (position, item) = find_task(state, run, name)?;
        let step = state.step(run.step(position));
        let positions = match (own_group(state, step), item) {
            (None, _) => vec![position],
            (Some(group), None) => vec![group.entry],
            (Some(group), Some(_)) => {
                let entry = state.step(run.step(group.entry));
                let steps = std::iter::once(entry).chain(state.members_of(step));
                steps.filter(|step| !step.has_one_result()).map(|step| step.position).collect()
            }
        };

        for position in positions {
            requests.entry(position).or_default().insert(item);
        }
    }
    Ok(requests)
}

/// Resolves `load` or `load[3]` to a position and an index.
pub(super) fn find_task(state: &State, run: &Run, text: &str) -> Result<(u16, Option<u32>), Rejection> {
    let (name, index) = split_item(text);
    let found = state.spec_record(run.spec).position_of(name).map(|at| (at, state.step(run.step(at))));
    let Some((position, step)) = found.filter(|(_, step)| index.is_none_or(|index| index < step.size)) else {
        return Err(Rejection::Invalid(format!("run {} has no task `{text}`", run.id)));
    };

    let task = state.task_spec(step);
    if task.count == Count::Single {
        return Ok((position, None));
    }

    if index.is_some() && (step.mark.is_some() || task.flow.setup || task.service.is_some()) {
        return Err(reject(
            run,
            &format!("the indexes of `{name}` have no results of their own; name the whole task"),
        ));
    }
    Ok((position, index))
}

pub(super) fn reject(run: &Run, cause: &str) -> Rejection {
    Rejection::Invalid(format!("cannot change run {}: {cause}", run.id))
}

pub(super) fn still_running(run: &Run, task: &str) -> Rejection {
    reject(run, &format!("task `{task}` has not finished; wait for it, or cancel the run"))
}

/// Returns why a retry could not choose the results to discard, if it could not.
pub(super) fn find_refusal(state: &State, run: &Run, retry: &RetryRun) -> Option<Refusal> {
    let versions = Versions::new(state, run, retry.current).ok()?;
    let requests = resolve_requests(state, run, retry).ok()?;
    step_actions(state, run, &versions, &requests).err()
}

/// Chooses the results to discard: those that were requested, those of failed tasks, and all that follow from them.
fn step_actions(
    state: &State,
    run: &Run,
    versions: &Versions<'_>,
    requests: &Requests,
) -> Result<Vec<StepAction>, Refusal> {
    let tasks = &versions.spec().tasks;
    let selects_items = requests.values().flatten().any(Option::is_some);
    let failures = if selects_items { BTreeSet::new() } else { failures_to_retry(state, run) };

    // `Reopen` finds the failed tasks by a scan over several log entries. In a run that is in progress, more
    // tasks could fail during that scan, so list the indexes now, as when the user has named them.
    let is_itemized = selects_items || run.state == RunState::Active;

    // A service that a failed task has used is repeated as a setup step, so its downstream steps keep their results.
    let services = hooks::run_services(state, run);
    let failed_tasks = failures.iter().copied().filter(|at| {
        tasks[usize::from(*at)].service.is_none() && state.step(run.step(*at)).state == StepState::Failed
    });
    let used = services.map(|services| services.used_by(failed_tasks)).unwrap_or_default();

    let mut examined = 0;
    let mut items = ItemScan::new(state, run, &mut examined);
    let mut actions: Vec<StepAction> = Vec::with_capacity(tasks.len());
    let mut requested: Vec<bool> = Vec::with_capacity(tasks.len());
    // The reopened steps in which a retried item may have succeeded.
    let mut repeating = BTreeSet::new();

    for (position, task) in (0u16..).zip(tasks) {
        let step = state.step(run.step(position));
        let request = requests.get(&position);

        // `--from` covers the named step and everything downstream of it.
        let is_requested = request.is_some() || task.after.iter().any(|at| requested[usize::from(*at)]);
        requested.push(is_requested);

        if request.is_some() && step.state == StepState::Waiting {
            return Err(still_running(run, &task.name).into());
        }

        let is_affected = task.after.iter().any(|at| actions[usize::from(*at)] != StepAction::Keep);
        let has_failed =
            failures.contains(&position) && (step.state == StepState::Failed || !step.is_ended());
        let serves_retry =
            step.was_ready && services.is_some_and(|services| services.contains(used, position));
        let reruns_members = task.is_entry()
            && state
                .members_of(step)
                .any(|member| failures.contains(&member.position) || requests.contains_key(&member.position));
        let is_admitted =
            !(has_failed || request.is_some() || reruns_members) || is_still_admitted(state, run, step);

        // An array keeps the results of its other items only if the decision that opened it still stands.
        let has_item_results = !step.has_one_result() && !task.flow.setup && task.service.is_none();
        let may_keep_items = has_item_results
            && (step.succeeded > 0 || !versions.has_new_gate(position))
            && is_admitted
            && follows_retried_items(task, &actions);

        // Start the step over if the user has named all of it, if its gate has changed and it has no results
        // to lose, or if it is the entry of a group that has to be decided again before its members rerun.
        let must_reset = request.is_some_and(|request| request.contains(&None))
            || (versions.has_new_gate(position) && !has_results(state, step))
            || (reruns_members && !is_admitted);
        let is_untouched = !is_affected && request.is_none();
        let action = if must_reset {
            StepAction::Reset
        } else if is_untouched && (!has_failed || serves_retry || setup::is_pending(run, step)) {
            // `setup::plan` repeats a failed setup step without its downstream steps.
            StepAction::Keep
        } else if !may_keep_items {
            StepAction::Reset
        } else if is_itemized {
            let mut indexes = retried_items(task, &actions);
            indexes.extend(request.into_iter().flatten().flatten());
            if has_failed {
                indexes.extend(items.select(step, 0..step.opened, |_, reason| reason.is_failure())?);
            }
            let may_repeat_success = is_requested || !appends_rows(task);
            items.repeat(step, indexes, may_repeat_success)?
        } else if !is_affected || !repeats_passed_items(state, step, tasks, &actions, &repeating) {
            StepAction::Reopen
        } else if can_repeat_items(state, step, task) {
            repeating.insert(position);
            StepAction::Reopen
        } else {
            StepAction::Reset
        };

        // A reset discards successes too. If the user has not asked for it, check that repeating them is
        // harmless.
        let is_side_effect = (is_affected || !is_admitted) && !is_requested;
        if action == StepAction::Reset && is_side_effect && task.boundary().is_none() {
            check_may_repeat(run, step, task)
                .map_err(|rejection| Refusal { rejection, unconfirmed: Some(position) })?;
        }
        actions.push(action);
    }
    Ok(actions)
}

/// Returns true if an item that is retried upstream may already have passed this step. `repeating` holds the earlier
/// steps for which that is so.
fn repeats_passed_items(
    state: &State,
    step: &Step,
    tasks: &[TaskSpec],
    actions: &[StepAction],
    repeating: &BTreeSet<u16>,
) -> bool {
    // Normally an item that fails upstream is failed or skipped here. If there are more failures upstream
    // than that, some item has passed this step, for example before a user marked it as failed.
    if item_upstream_steps(state, step).any(|upstream| upstream.failed > step.failed + step.skipped) {
        return true;
    }

    let task = &tasks[usize::from(step.position)];
    !stops_retried_items(task, tasks, actions) || task.after.iter().any(|at| repeating.contains(at))
}

/// Returns true if a retry keeps none of a step's work.
fn starts_over(state: &State, step: &Step, action: &StepAction) -> bool {
    match action {
        StepAction::Reset => true,
        StepAction::Reopen => {
            let keeps_files = state.class(state.step_class(step)).uses_run_dir;
            let keeps_results = step.succeeded > 0 || step.skipped > 0;
            !keeps_files && !keeps_results && !resumes(&state.task_spec(step).program)
        }
        StepAction::Keep | StepAction::Items(_) => false,
    }
}

/// Returns true if a new attempt builds on what a failed one has left: copied data, a committed transaction, a remote job
/// or a child run.
fn resumes(program: &ProgramSpec) -> bool {
    match program {
        ProgramSpec::Transfer(_) | ProgramSpec::Sql(_) | ProgramSpec::Remote(_) => true,
        ProgramSpec::Control(control) => matches!(control, Control::Job(_)),
        ProgramSpec::Exec { .. }
        | ProgramSpec::Container { .. }
        | ProgramSpec::Python { .. }
        | ProgramSpec::Wait(_)
        | ProgramSpec::Fake(_) => false,
    }
}

/// Returns true if a step has had tasks. An entry stands for the successful tasks of its group.
pub(super) fn has_results(state: &State, step: &Step) -> bool {
    step.size > 0
        || (state.task_spec(step).is_entry() && state.members_of(step).any(|member| member.succeeded > 0))
}

/// Returns true if the decision that opened a step still stands, so that its tasks can be retried without deciding again.
/// Only a mark can have changed it.
fn is_still_admitted(state: &State, run: &Run, step: &Step) -> bool {
    let flow = &state.task_spec(step).flow;
    let is_open_gate = state.task_spec(step).is_entry() && step.state == StepState::Succeeded;
    if run.retries.is_none() || !step.is_ended() || (step.has_one_result() && !is_open_gate) {
        return true;
    }

    let reads_results =
        !state.task_spec(step).is_per_item() && flow.condition.as_ref().is_some_and(Predicate::reads_results);
    let is_marked_since =
        |at| state.step(run.step(at)).mark.as_ref().is_some_and(|mark| Some(mark.at) > step.times.ready());
    // A step without successes loses nothing by being decided again.
    let may_differ = reads_results
        && ((step.succeeded == 0 && !is_open_gate)
            || state.spec_record(run.spec).output_sources(step.position).any(is_marked_since));

    !may_differ && decide_again(state, step).is_none_or(|decision| decision == TriggerDecision::Start)
}

/// Rejects rerunning a step that nobody has asked for, if that would duplicate its work.
fn check_may_repeat(run: &Run, step: &Step, task: &TaskSpec) -> Result<(), Rejection> {
    // The values of a fan-out can move to other indexes, so its earlier results cannot be reused.
    let is_fan_out = matches!(task.count, Count::LengthOf { .. }) && task.role == TaskRole::Main;
    if is_fan_out && step.succeeded > 0 {
        Err(needs_confirmation(run, task, "process values again that it has already processed"))
    } else if step.opened > 0 && appends_rows(task) {
        Err(needs_confirmation(run, task, APPEND_AGAIN))
    } else {
        Ok(())
    }
}

const APPEND_AGAIN: &str = "append its rows a second time";

fn needs_confirmation(run: &Run, task: &TaskSpec, effect: &str) -> Rejection {
    reject(run, &format!("task `{0}` would {effect}; to allow that, add `--from {0}`", task.name))
}

/// Returns the items that are retried in the arrays that a task follows.
pub(super) fn retried_items(task: &TaskSpec, actions: &[StepAction]) -> BTreeSet<u32> {
    let mut items = BTreeSet::new();
    for upstream in &task.flow.after_each {
        if let StepAction::Items(indexes) = &actions[usize::from(*upstream)] {
            items.extend(indexes.iter().copied());
        }
    }
    items
}

/// Reads the records of single items, up to [`EXAMINED_ITEMS_MAX`].
pub(super) struct ItemScan<'a> {
    state: &'a State,
    run: &'a Run,
    /// The number of records that the command has read so far.
    examined: &'a mut usize,
}

impl<'a> ItemScan<'a> {
    pub(super) fn new(state: &'a State, run: &'a Run, examined: &'a mut usize) -> ItemScan<'a> {
        ItemScan { state, run, examined }
    }

    fn charge(&mut self, items: usize) -> Result<(), Rejection> {
        *self.examined += items;
        if *self.examined <= EXAMINED_ITEMS_MAX {
            return Ok(());
        }
        let remedy = "name single indexes, or use `berth run retry` once the run has finished";
        Err(reject(self.run, &format!("this involves too many indexes; {remedy}")))
    }

    /// Returns those `indexes` whose tasks have ended, and for whose number of attempts and end reason `is_wanted` holds.
    pub(super) fn select(
        &mut self,
        step: &Step,
        indexes: impl ExactSizeIterator<Item = u32>,
        is_wanted: impl Fn(u32, &EndReason) -> bool,
    ) -> Result<BTreeSet<u32>, Rejection> {
        self.charge(indexes.len() / READS_PER_ITEM)?;

        let mut selected = BTreeSet::new();
        for index in indexes.filter(|index| *index < step.opened) {
            if let Some(task) = self.state.tables.tasks().get(step.task(index))
                && let TaskState::Ended(reason) = &task.state
                && is_wanted(task.attempts, reason)
            {
                selected.insert(index);
            }
        }
        Ok(selected)
    }

    /// Returns the action that discards the results of these items. It omits those that still wait for their upstream tasks.
    pub(super) fn repeat(
        &mut self,
        step: &Step,
        indexes: BTreeSet<u32>,
        may_repeat_success: bool,
    ) -> Result<StepAction, Rejection> {
        self.charge(indexes.len())?;
        let spec = self.state.task_spec(step);
        let name = &spec.name;
        if step.finished() + step.live + step.backoff > step.opened {
            return Err(reject(
                self.run,
                &format!("`{name}` was stopped early; retry the run without naming indexes"),
            ));
        }

        let mut ended = BTreeSet::new();
        for index in indexes.into_iter().filter(|index| *index < step.opened) {
            match self.state.tables.tasks().get(step.task(index)).map(|task| &task.state) {
                // A task without a full record has succeeded and was compacted.
                Some(TaskState::Ended(EndReason::Succeeded)) | None if !may_repeat_success => {
                    return Err(needs_confirmation(self.run, spec, APPEND_AGAIN));
                }
                Some(TaskState::Ended(_)) | None => ended.extend([index]),
                Some(TaskState::Blocked(BlockedOn::Upstream)) => {}
                Some(_) => return Err(still_running(self.run, &format!("{name}[{index}]"))),
            }
        }

        Ok(if ended.is_empty() { StepAction::Keep } else { StepAction::Items(ended) })
    }
}

fn appends_rows(task: &TaskSpec) -> bool {
    let ProgramSpec::Transfer(transfer) = &task.program else { return false };
    task.role == TaskRole::Main && transfer.appends_rows()
}

/// Returns the positions of the failed steps to retry. Retrying a tolerated failure reruns everything downstream of
/// it, so that happens only if a failed step lacked its success, or if nothing else failed.
fn failures_to_retry(state: &State, run: &Run) -> BTreeSet<u16> {
    let has_failed = |step: &&Step| step.state == StepState::Failed || (!step.is_ended() && step.failed > 0);
    let failed = || run.step_handles().map(|step| state.step(step)).filter(has_failed);
    let is_tolerated = |step: &Step| {
        let may_tolerate =
            |step: &Step| !step.is_ended() && state.task_spec(step).flow.allow_failure.is_some();
        state.is_tolerated(step) || may_tolerate(step) || exits_of(state, step).any(may_tolerate)
    };

    let mut positions = BTreeSet::new();
    for step in failed().filter(|step| !is_tolerated(step)) {
        positions.insert(step.position);
        let task = state.task_spec(step);

        // A rule such as `one_success` can be unmet although all failures upstream are tolerated. Retrying
        // the step alone would change nothing, so retry its upstream steps too.
        let has_not_run = step.not_run > 0 || step.first_failure == Some(EndReason::UpstreamFailed);
        if has_not_run && !task.trigger.forbids_failure() {
            positions.extend(&task.after);
            let checked = upstream_steps(state, step).filter_map(|upstream| checked_step(state, upstream));
            positions.extend(checked.map(|checked| checked.position));
        }
    }

    // An item that an upstream array has stopped can only be retried from there, and a group only through its members.
    for step in failed().rev() {
        if positions.contains(&step.position) {
            if state.task_spec(step).is_exit() {
                let blocking =
                    upstream_steps(state, step).filter(|member| member.is_ended() && !member.tolerated);
                positions.extend(blocking.map(|member| member.position));
            }
            let stops_items =
                |upstream: &&Step| state.task_spec(upstream).flow.allow_failure != Some(AllowFailure::Always);
            positions.extend(
                item_upstream_steps(state, step).filter(stops_items).map(|upstream| upstream.position),
            );
        }
    }

    if positions.is_empty() { failed().map(|step| step.position).collect() } else { positions }
}

/// Returns true if only single items are retried upstream of an array. Its other items then keep their results.
fn follows_retried_items(task: &TaskSpec, actions: &[StepAction]) -> bool {
    task.after.iter().all(|&at| match actions[usize::from(at)] {
        StepAction::Keep => true,
        StepAction::Reopen | StepAction::Items(_) => task.flow.follows_items_of(at),
        StepAction::Reset => false,
    })
}

/// Returns true if an item that failed in a retried upstream array has failed in this one too.
fn stops_retried_items(task: &TaskSpec, tasks: &[TaskSpec], actions: &[StepAction]) -> bool {
    task.trigger.forbids_failure()
        && task.after.iter().map(|&at| usize::from(at)).all(|at| {
            actions[at] == StepAction::Keep || tasks[at].flow.allow_failure != Some(AllowFailure::Always)
        })
}

/// Returns true if single items that have passed a step can pass it again.
fn can_repeat_items(state: &State, step: &Step, task: &TaskSpec) -> bool {
    // `Reopen` finds the items to repeat through their failed records upstream. If an upstream array was
    // stopped early, its items from `opened` on have no record and would be missed. That is safe only if they
    // never ran in this step either, which is checked for the first of them.
    let was_stopped = |index: u32| {
        if index >= step.opened {
            return true;
        }

        let Some(task) = state.tables.tasks().get(step.task(index)) else { return false };
        let TaskState::Ended(reason) = &task.state else { return false };
        task.attempts == 0
            && matches!(reason, EndReason::UpstreamFailed | EndReason::Cancelled(_) | EndReason::TimedOut)
    };

    let mut failed = item_upstream_steps(state, step)
        .filter(|upstream| upstream.state == StepState::Failed && !upstream.has_one_result());
    failed.all(|upstream| was_stopped(upstream.opened)) && (step.succeeded == 0 || !appends_rows(task))
}

/// Chooses the action for the run directory. Fails if tasks whose results are reused depend on the directory
/// and its node is unreachable.
fn dir_action(state: &State, run: &Run, actions: &[StepAction]) -> Result<DirAction, Rejection> {
    let uses = |step: &Step| state.class(state.step_class(step)).uses_run_dir;
    let steps = || run.step_handles().map(|step| state.step(step)).zip(actions);
    let is_reused = |(step, action): &(&Step, &StepAction)| {
        **action != StepAction::Reset && step.succeeded > 0 && uses(step)
    };
    let needed = steps().any(|step| is_reused(&step));
    let resumes = steps()
        .any(|(step, action)| matches!(action, StepAction::Reopen | StepAction::Items(_)) && uses(step));

    match run.files.as_ref().and_then(|files| unreachable_node(state, files)) {
        Some(node) if needed => {
            let needed: Vec<bool> = steps().map(|step| is_reused(&step)).collect();
            Err(Rejection::FilesUnavailable { run: run.id, node, from: roots(state.spec(run.spec), &needed) })
        }
        Some(_) => Ok(DirAction::Replace),
        None if needed => Ok(DirAction::Preserve),
        None if resumes || run.files.is_none() => Ok(DirAction::Reuse),
        None => Ok(DirAction::Replace),
    }
}

/// Describes the node that holds the only copy of the files, if that node is lost or removed.
fn unreachable_node(state: &State, files: &FileLocation) -> Option<String> {
    let FileLocation::Node(handle) = files else { return None };
    match state.tables().nodes().get(*handle) {
        Some(node) if node.state == NodeState::Ready => None,
        Some(node) => Some(format!("node `{}`, which is lost", node.name)),
        None => Some("a node that was removed".to_owned()),
    }
}

/// Formats `--from` arguments for the tasks in `needed` that are furthest upstream. Retrying from those tasks
/// also retries all other tasks in `needed`.
pub(super) fn roots(spec: &JobSpec, needed: &[bool]) -> String {
    let mut retried: Vec<bool> = Vec::with_capacity(needed.len());
    let mut names = Vec::new();
    for (task, needed) in spec.tasks.iter().zip(needed) {
        let is_downstream = task.after.iter().any(|before| retried[usize::from(*before)]);
        if *needed && !is_downstream {
            names.push(format!("--from {}", task.name));
        }
        retried.push(*needed || is_downstream);
    }

    names.truncate(LISTED_TASKS_MAX);
    names.join(" ")
}
