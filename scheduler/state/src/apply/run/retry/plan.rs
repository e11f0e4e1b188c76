//! Decides what becomes of the steps and the directory of a run that begins again. Changes nothing.

use berth_types::command::RetryRun;
use berth_types::command::reply::Refusal;
use berth_types::id::SpecHandle;
use berth_types::job_spec::{self, JobSpec, TaskSpec, Verdict};
use berth_types::model::{Files, NodeState, Run, Step, StepState};
use berth_types::reason::EndReason;

use crate::State;

/// The most tasks that a refusal names.
const NAMED_MAX: usize = 10;

/// What becomes of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// The step succeeded and is not retried.
    Stays,
    /// Its failed tasks are retried.
    OpensAgain,
    /// It begins anew, after this number of steps that are retried too.
    WaitsAgain { waits_for: u16 },
}

/// What becomes of the run's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Directory {
    /// It stays, and tasks that are not retried have used it.
    Needed,
    /// It stays, and may be made again where it is missing.
    Stays,
    /// The run gets a new one.
    New,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// What becomes of each step, by its position in the spec.
    pub(super) parts: Vec<Part>,
    pub(super) directory: Directory,
    pub(super) spec: SpecHandle,
    /// The version of the job.
    pub(super) version: u64,
    /// True if runs of other jobs that stand on this one are retried after it.
    pub(super) downstream: bool,
    /// True if nothing is left of what the run did before.
    pub(super) from_start: bool,
}

impl Plan {
    pub(super) fn new(state: &State, run: &Run, retry: &RetryRun) -> Result<Plan, Refusal> {
        let (spec, version) =
            if retry.current { newest_version(state, run)? } else { (run.spec, run.version) };
        let parts = parts(state, run, &state.spec(spec).tasks, &retry.from)?;
        if parts.iter().all(|part| *part == Part::Stays) {
            return Err(Refusal::NothingFailed(run.id));
        }
        let directory = directory(state, run, &parts)?;
        let from_start = parts.iter().all(|part| matches!(part, Part::WaitsAgain { .. }));
        Ok(Plan { parts, directory, spec, version, downstream: retry.downstream, from_start })
    }

    /// Decides which steps go on after a person has decided how the one at `marked` has ended: those that did not
    /// begin because of it.
    pub(super) fn after_mark(state: &State, run: &Run, marked: u16) -> Result<Plan, Refusal> {
        let tasks = &state.spec(run.spec).tasks;
        let mut parts: Vec<Part> = Vec::with_capacity(tasks.len());
        for (place, task) in (0u16..).zip(tasks) {
            let step = state.step(run.step(place));
            let retried = task.after.iter().filter(|&&at| parts[usize::from(at)] != Part::Stays).count();
            let never_began = step.opened == 0 && (step.state == StepState::Skipped || of_others(step));
            let goes_on = place != marked
                && never_began
                && (retried > 0 || task.after.contains(&marked))
                && (retried > 0 || task.trigger.after_all(state.endings_before(step)) == Verdict::Start);
            let waits_for = u16::try_from(retried).expect("a spec has at most 5,000 tasks");
            parts.push(if goes_on { Part::WaitsAgain { waits_for } } else { Part::Stays });
        }
        let directory = match parts.iter().all(|part| *part == Part::Stays) {
            true => Directory::Stays,
            false => directory(state, run, &parts)?,
        };
        let (spec, version) = (run.spec, run.version);
        Ok(Plan { parts, directory, spec, version, downstream: false, from_start: false })
    }
}

/// Decides what becomes of each step. `from` names the tasks to repeat with all that comes after them.
fn parts(state: &State, run: &Run, tasks: &[TaskSpec], from: &[String]) -> Result<Vec<Part>, Refusal> {
    if let Some(unknown) = from.iter().find(|name| tasks.iter().all(|task| task.name != **name)) {
        return Err(Refusal::Invalid(format!("run {} has no task `{unknown}`", run.id)));
    }
    let before = &state.spec(run.spec).tasks;
    let mut parts: Vec<Part> = Vec::with_capacity(tasks.len());
    for ((place, task), before) in (0u16..).zip(tasks).zip(before) {
        let step = state.step(run.step(place));
        let retried = task.after.iter().filter(|&&before| parts[usize::from(before)] != Part::Stays).count();
        let waits_for = u16::try_from(retried).expect("a spec has at most 5,000 tasks");
        let goes_on = step.size > 0 && step.mark.is_none() && task.count == before.count;
        parts.push(match step.state {
            _ if retried > 0 || from.contains(&task.name) => Part::WaitsAgain { waits_for },
            StepState::Succeeded | StepState::Skipped => Part::Stays,
            StepState::Failed if goes_on => Part::OpensAgain,
            // The step never opened, a person has said that it failed, or its array has another size in the newest
            // version of the job.
            StepState::Failed | StepState::Waiting | StepState::Open => Part::WaitsAgain { waits_for },
        });
    }
    Ok(parts)
}

/// True if a step ended because of other tasks, or with its run.
fn of_others(step: &Step) -> bool {
    matches!(
        step.first_failure,
        Some(EndReason::UpstreamFailed | EndReason::Cancelled(_) | EndReason::TimedOut)
    )
}

/// Decides what becomes of the run's directory. Refuses if tasks that are kept need it, and it is on a node
/// that is out of reach.
fn directory(state: &State, run: &Run, parts: &[Part]) -> Result<Directory, Refusal> {
    let uses = |step: &Step| state.class(state.step_class(step)).uses_run_dir;
    let steps = || run.step_handles().map(|step| state.step(step)).zip(parts);
    let kept = |(step, part): &(&Step, &Part)| {
        !matches!(part, Part::WaitsAgain { .. }) && step.succeeded > 0 && uses(step)
    };
    let needed = steps().any(|step| kept(&step));
    let goes_on = steps().any(|(step, part)| *part == Part::OpensAgain && uses(step));
    match run.files.as_ref().and_then(|files| out_of_reach(state, files)) {
        Some(node) if needed => {
            let needed: Vec<bool> = steps().map(|step| kept(&step)).collect();
            Err(Refusal::FilesGone { run: run.id, node, from: roots(state.spec(run.spec), &needed) })
        }
        Some(_) => Ok(Directory::New),
        None if needed => Ok(Directory::Needed),
        None if goes_on || run.files.is_none() => Ok(Directory::Stays),
        None => Ok(Directory::New),
    }
}

/// Describes the node that alone has the files, if it is lost or was removed.
fn out_of_reach(state: &State, files: &Files) -> Option<String> {
    let Files::Node(handle) = files else { return None };
    match state.tables().nodes.get(*handle) {
        Some(node) if node.state == NodeState::Ready => None,
        Some(node) => Some(format!("node `{}`, which is lost", node.name)),
        None => Some("a node that was removed".to_owned()),
    }
}

/// Names the first of these tasks on each path through the spec, as arguments of the command line. All others
/// come after them.
fn roots(spec: &JobSpec, needed: &[bool]) -> String {
    let mut retried: Vec<bool> = Vec::with_capacity(needed.len());
    let mut names = Vec::new();
    for (task, needed) in spec.tasks.iter().zip(needed) {
        let follows = task.after.iter().any(|before| retried[usize::from(*before)]);
        if *needed && !follows {
            names.push(format!("--from {}", task.name));
        }
        retried.push(*needed || follows);
    }
    names.truncate(NAMED_MAX);
    names.join(" ")
}

/// Returns the newest spec of the run's job with its version, if the run can go on with it.
fn newest_version(state: &State, run: &Run) -> Result<(SpecHandle, u64), Refusal> {
    let job = state.job(run.job);
    let (old, new) = (state.spec(run.spec), state.spec(job.spec));
    let params = run.params.as_deref().cloned().unwrap_or_default();
    match difference(old, new).or_else(|| job_spec::mistake(&new.params, &params)) {
        None => Ok((job.spec, job.version)),
        Some(what) => Err(Refusal::SpecDiffers { version: job.version, what }),
    }
}

/// Says how the tasks of a new spec differ in their names, order or dependencies; `None` if they do not.
fn difference(old: &JobSpec, new: &JobSpec) -> Option<String> {
    for (old, new) in old.tasks.iter().zip(&new.tasks) {
        if old.name != new.name {
            return Some(format!("it has task `{}` in the place of `{}`", new.name, old.name));
        }
        if old.after != new.after {
            return Some(format!("task `{}` comes after other tasks", new.name));
        }
    }
    let (old, new) = (old.tasks.len(), new.tasks.len());
    (old != new).then(|| format!("it has {new} tasks, and the run has {old}"))
}
