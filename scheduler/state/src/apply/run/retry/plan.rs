//! Plans a retry: decides what happens to each step and to the run directory, without modifying the state.

use std::collections::BTreeSet;

use berth_types::command::RetryRun;
use berth_types::command::reply::Rejection;
use berth_types::id::SpecHandle;
use berth_types::job_spec::{
    self, AllowFailure, Control, Count, JobSpec, ProgramSpec, TaskRole, TaskSpec, TriggerDecision,
};
use berth_types::model::{FileLocation, NodeState, Run, Step, StepState, TaskState};
use berth_types::reason::{EndReason, SkipReason};

use super::setup;
use crate::State;

/// Maximum number of tasks listed in an error message.
const LISTED_TASKS_MAX: usize = 10;

/// The effect of a retry on one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepAction {
    /// The step succeeded and is not retried.
    Keep,
    /// The step's failed tasks are retried, and so are its tasks whose item is retried in an upstream array.
    Reopen,
    /// The step is reset, and waits for this many upstream steps that are also retried.
    Reset { waits_for: u16 },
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
}

impl Plan {
    pub(super) fn new(state: &State, run: &Run, retry: &RetryRun) -> Result<Plan, Rejection> {
        let (spec, version) =
            if retry.current { latest_version(state, run)? } else { (run.spec, run.version) };
        let mut actions = step_actions(state, run, &state.spec(spec).tasks, &retry.from)?;
        let setup = setup::plan(state, run, &state.spec(spec).tasks, &mut actions)?;
        if actions.iter().all(|action| *action == StepAction::Keep) {
            return Err(Rejection::NothingFailed(run.id));
        }
        let directory = dir_action(state, run, &actions)?;
        let from_start = actions.iter().all(|action| matches!(action, StepAction::Reset { .. }));
        Ok(Plan { actions, setup, directory, spec, version, downstream: retry.downstream, from_start })
    }

    /// Plans how a run continues after a user has marked the step at position `marked` as succeeded or
    /// failed. The steps that it had prevented from starting are resumed, and the `finally` steps downstream
    /// of them run again.
    pub(super) fn after_mark(state: &State, run: &Run, marked: u16) -> Result<Plan, Rejection> {
        let tasks = &state.spec(run.spec).tasks;
        let mut actions: Vec<StepAction> = Vec::with_capacity(tasks.len());
        for (position, task) in (0u16..).zip(tasks) {
            let step = state.step(run.step(position));
            let retried =
                task.after.iter().filter(|&&at| actions[usize::from(at)] != StepAction::Keep).count();
            let never_started =
                step.opened == 0 && (step.state == StepState::Skipped || ended_externally(step));
            let resumes = position != marked
                && (never_started || (task.role == TaskRole::Finally && retried > 0))
                && (retried > 0 || task.after.contains(&marked))
                && (retried > 0
                    || task.trigger.decide(state.upstream_results(step)) == TriggerDecision::Start);
            let waits_for = u16::try_from(retried).expect("a spec has at most 5,000 tasks");
            let is_unblocked = retried > 0
                || (!task.flow.after_each.is_empty()
                    && task.after.contains(&marked)
                    && state.step(run.step(marked)).state == StepState::Succeeded);
            actions.push(if resumes {
                StepAction::Reset { waits_for }
            } else if is_unblocked
                && has_failed_tasks(step)
                && follows_retried_items(task, &actions)
                && stops_retried_items(task, tasks, &actions)
            {
                StepAction::Reopen
            } else {
                StepAction::Keep
            });
        }
        let setup = setup::plan(state, run, tasks, &mut actions)?;
        let directory = if actions.iter().all(|action| *action == StepAction::Keep) {
            DirAction::Reuse
        } else {
            dir_action(state, run, &actions)?
        };
        let (spec, version) = (run.spec, run.version);
        Ok(Plan { actions, setup, directory, spec, version, downstream: false, from_start: false })
    }
}

/// Chooses the action for each step. The tasks in `from` are rerun along with everything downstream of them.
fn step_actions(
    state: &State,
    run: &Run,
    tasks: &[TaskSpec],
    from: &[String],
) -> Result<Vec<StepAction>, Rejection> {
    let names: BTreeSet<&String> = tasks.iter().map(|task| &task.name).collect();
    if let Some(unknown) = from.iter().find(|name| !names.contains(name)) {
        return Err(Rejection::Invalid(format!("run {} has no task `{unknown}`", run.id)));
    }
    let failures = failures_to_retry(state, run);
    let services = state.run_services(run);
    let failed_tasks = failures.iter().copied().filter(|at| {
        tasks[usize::from(*at)].service.is_none() && state.step(run.step(*at)).state == StepState::Failed
    });
    let used = services.map(|services| services.used_by(failed_tasks)).unwrap_or_default();
    let from: BTreeSet<&String> = from.iter().collect();
    let before = &state.spec(run.spec).tasks;
    let mut actions: Vec<StepAction> = Vec::with_capacity(tasks.len());
    let mut requested: Vec<bool> = Vec::with_capacity(tasks.len());
    // The reopened steps in which a retried item may have succeeded.
    let mut repeating = BTreeSet::new();
    for ((position, task), before) in (0u16..).zip(tasks).zip(before) {
        let step = state.step(run.step(position));
        let is_requested =
            from.contains(&task.name) || task.after.iter().any(|at| requested[usize::from(*at)]);
        requested.push(is_requested);
        let retried =
            task.after.iter().filter(|&&before| actions[usize::from(before)] != StepAction::Keep).count();
        let waits_for = u16::try_from(retried).expect("a spec has at most 5,000 tasks");
        let resumes = has_failed_tasks(step)
            && task.count == before.count
            && !task.flow.setup
            && task.service.is_none();
        let serves_retry =
            step.was_ready && services.is_some_and(|services| services.contains(used, position));
        if retried > 0 && has_own_results(step) && !is_requested && follows_retried_items(task, &actions) {
            let repeats = !stops_retried_items(task, tasks, &actions)
                || task.after.iter().any(|at| repeating.contains(at));
            if !repeats || can_repeat_items(state, step, task) {
                repeating.extend(repeats.then_some(position));
                actions.push(StepAction::Reopen);
                continue;
            }
        }
        // The values of a fan-out can move to other indexes, so its earlier results cannot be reused.
        let is_fan_out = matches!(task.count, Count::LengthOf { .. }) && task.role == TaskRole::Main;
        if retried > 0 && is_fan_out && step.succeeded > 0 && !is_requested {
            return Err(Rejection::Invalid(format!(
                "cannot retry run {}: task `{name}` would process values again that it has already processed; to \
                 allow that, add `--from {name}`",
                run.id,
                name = task.name
            )));
        }
        if retried > 0 && step.opened > 0 && appends_rows(task) && !is_requested {
            return Err(Rejection::Invalid(format!(
                "cannot retry run {}: task `{name}` would append its rows a second time; to allow that, add `--from {name}`",
                run.id,
                name = task.name
            )));
        }
        actions.push(match step.state {
            _ if retried > 0 || from.contains(&task.name) => StepAction::Reset { waits_for },
            StepState::Succeeded | StepState::Skipped => StepAction::Keep,
            StepState::Failed if !failures.contains(&position) => StepAction::Keep,
            // `setup::plan` repeats it without its downstream steps.
            StepState::Failed if setup::is_pending(run, step) || serves_retry => StepAction::Keep,
            StepState::Failed if resumes => StepAction::Reopen,
            // The step never opened, was manually marked as failed, or has a different array size in the
            // latest job version.
            StepState::Failed | StepState::Waiting | StepState::Open => StepAction::Reset { waits_for },
        });
    }
    check_approvals(state, run, tasks, &actions)?;
    Ok(actions)
}

fn appends_rows(task: &TaskSpec) -> bool {
    let ProgramSpec::Transfer(transfer) = &task.program else { return false };
    task.role == TaskRole::Main
        && transfer.options.iter().any(|(name, value)| name == "rows" && value.to_string() == "append")
}

/// Rejects a retry that would start a step which was skipped because nobody decided an approval in time.
fn check_approvals(
    state: &State,
    run: &Run,
    tasks: &[TaskSpec],
    actions: &[StepAction],
) -> Result<(), Rejection> {
    let mut skipped_by: Vec<Option<&str>> = Vec::with_capacity(tasks.len());
    for ((position, task), action) in (0u16..).zip(tasks).zip(actions) {
        let step = state.step(run.step(position));
        let inherited = task
            .after
            .iter()
            .find_map(|at| skipped_by[usize::from(*at)])
            .filter(|_| step.state == StepState::Skipped);
        if let (Some(approval), StepAction::Reset { waits_for: 0 }) = (inherited, action) {
            return Err(Rejection::Invalid(format!(
                "cannot retry run {}: task `{}` was not approved; use `--from {approval}`",
                run.id, task.name
            )));
        }
        let has_expired = task.control().is_some() && step.skip_reason == Some(SkipReason::Timeout);
        skipped_by.push(
            inherited.or(has_expired.then_some(task.name.as_str())).filter(|_| *action == StepAction::Keep),
        );
    }
    Ok(())
}

fn has_failed_tasks(step: &Step) -> bool {
    step.state == StepState::Failed && has_own_results(step)
}

/// Returns true if a step's result is that of its tasks.
fn has_own_results(step: &Step) -> bool {
    step.size > 0 && step.mark.is_none()
}

/// Returns the positions of the failed steps to retry. Retrying a tolerated failure reruns everything downstream of
/// it, so that happens only if a failed step lacked its success, or if nothing else failed.
fn failures_to_retry(state: &State, run: &Run) -> BTreeSet<u16> {
    let failed =
        || run.step_handles().map(|step| state.step(step)).filter(|step| step.state == StepState::Failed);
    let mut positions = BTreeSet::new();
    for step in failed().filter(|step| !step.tolerated) {
        positions.insert(step.position);
        let task = state.task_spec(step);
        if step.first_failure == Some(EndReason::UpstreamFailed) && !task.trigger.forbids_failure() {
            positions.extend(&task.after);
            let checked = state.upstream_steps(step).filter_map(|upstream| state.checked_step(upstream));
            positions.extend(checked.map(|checked| checked.position));
        }
    }
    // The members of a group that finished before it exceeded its limit were tolerated, but share the blame.
    let group_of = |step: &Step| state.task_spec(step).flow.failure_group.as_ref();
    let groups: BTreeSet<&String> = failed().filter(|step| !step.tolerated).filter_map(group_of).collect();
    let members = failed().filter(|step| group_of(step).is_some_and(|group| groups.contains(group)));
    positions.extend(members.map(|step| step.position));
    // An item that an upstream array has stopped can only be retried from there.
    for step in failed().rev() {
        if positions.contains(&step.position) {
            let stops_items =
                |upstream: &&Step| state.task_spec(upstream).flow.allow_failure != Some(AllowFailure::Always);
            positions.extend(
                state.item_upstream_steps(step).filter(stops_items).map(|upstream| upstream.position),
            );
        }
    }
    if positions.is_empty() { failed().map(|step| step.position).collect() } else { positions }
}

/// Returns true if only single items are retried upstream of an array. Its other items then keep their results.
fn follows_retried_items(task: &TaskSpec, actions: &[StepAction]) -> bool {
    task.after.iter().all(|&at| match actions[usize::from(at)] {
        StepAction::Keep => true,
        StepAction::Reopen => task.flow.follows_items_of(at),
        StepAction::Reset { .. } => false,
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
    // A retry finds items by their failed records. Those that were abandoned without one must not have continued here.
    let was_stopped = |index: u32| {
        index >= step.opened
            || state.tables.tasks.get(step.task(index)).is_some_and(|task| {
                task.attempts == 0
                    && matches!(
                        task.state,
                        TaskState::Ended(
                            EndReason::UpstreamFailed | EndReason::Cancelled(_) | EndReason::TimedOut
                        )
                    )
            })
    };
    let mut failed = state.item_upstream_steps(step).filter(|upstream| has_failed_tasks(upstream));
    failed.all(|upstream| was_stopped(upstream.opened)) && (step.succeeded == 0 || !appends_rows(task))
}

/// Returns true if a step ended because of an upstream failure, or because its run was cancelled or timed
/// out.
fn ended_externally(step: &Step) -> bool {
    matches!(
        step.first_failure,
        Some(
            EndReason::UpstreamFailed | EndReason::Cancelled(_) | EndReason::TimedOut | EndReason::Skipped(_)
        )
    )
}

/// Chooses the action for the run directory. Fails if tasks whose results are reused depend on the directory
/// and its node is unreachable.
fn dir_action(state: &State, run: &Run, actions: &[StepAction]) -> Result<DirAction, Rejection> {
    let uses = |step: &Step| state.class(state.step_class(step)).uses_run_dir;
    let steps = || run.step_handles().map(|step| state.step(step)).zip(actions);
    let is_reused = |(step, action): &(&Step, &StepAction)| {
        !matches!(action, StepAction::Reset { .. }) && step.succeeded > 0 && uses(step)
    };
    let needed = steps().any(|step| is_reused(&step));
    let resumes = steps().any(|(step, action)| *action == StepAction::Reopen && uses(step));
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
    match state.tables().nodes.get(*handle) {
        Some(node) if node.state == NodeState::Ready => None,
        Some(node) => Some(format!("node `{}`, which is lost", node.name)),
        None => Some("a node that was removed".to_owned()),
    }
}

/// Formats `--from` arguments for the tasks in `needed` that are furthest upstream. Retrying from those tasks
/// also retries all other tasks in `needed`.
fn roots(spec: &JobSpec, needed: &[bool]) -> String {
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

/// Returns the job's latest spec and version, if the run is compatible with them.
fn latest_version(state: &State, run: &Run) -> Result<(SpecHandle, u64), Rejection> {
    let job = state.job(run.job);
    let (old, new) = (state.spec(run.spec), state.spec(job.spec));
    let params = run.params.as_deref().cloned().unwrap_or_default();
    match difference(old, new)
        .or_else(|| resized(old, new, &params))
        .or_else(|| job_spec::params_error(&new.params, &params))
    {
        None => Ok((job.spec, job.version)),
        Some(what) => Err(Rejection::SpecDiffers { version: job.version, what }),
    }
}

/// Describes a changed default that would give an array other tasks than those whose results the run has.
fn resized(old: &JobSpec, new: &JobSpec, values: &job_spec::Values) -> Option<String> {
    let is_changed = |param: &&job_spec::Param| {
        !values.contains_key(&param.name)
            && old.param(&param.name).is_some_and(|old| old.default != param.default)
    };
    let param = new.count_params().find(is_changed)?;
    Some(format!("parameter `{}`, which is the `count` of a task, has a different default", param.name))
}

/// Describes the first difference in task names, order or dependencies between two specs, if there is one.
fn difference(old: &JobSpec, new: &JobSpec) -> Option<String> {
    for (old, new) in old.tasks.iter().zip(&new.tasks) {
        if old.name != new.name {
            return Some(format!("it has task `{}` instead of `{}`", new.name, old.name));
        }
        if old.control().map(Control::as_str) != new.control().map(Control::as_str)
            || old.service.is_some() != new.service.is_some()
        {
            return Some(format!("task `{}` is a different kind of task", new.name));
        }
        if !new.flow.after_each.is_empty() && old.count != new.count {
            return Some(format!("task `{}` has different items", new.name));
        }
        if old.after != new.after || old.flow.after_each != new.flow.after_each {
            return Some(format!("task `{}` has different dependencies", new.name));
        }
    }
    let (old, new) = (old.tasks.len(), new.tasks.len());
    (old != new).then(|| format!("it has {new} tasks, but the run has {old}"))
}
