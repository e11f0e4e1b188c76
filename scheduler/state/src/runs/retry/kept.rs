//! Finds the results that a retry keeps although something outside their task's definition has changed
//! (`docs/design/jobs.md#outdated-results`). Only the user knows whether that matters, so the retry proceeds and names them.
//!
//! A retry can move a run to its job's current version while reusing the results of the tasks that succeeded.
//! It is rejected if the definition of such a task has changed. But a task also depends on uploaded files,
//! packages, the image behind a tag, and the jobs that it runs as children. If a user edits one file of an
//! upload to fix `load`, the servers cannot tell whether the finished `extract` used that file too. Such
//! results are recorded in the run, and `retry_warnings` reports them until they are discarded.

use std::collections::BTreeSet;

use berth_types::image_reference::Reference;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::upload::UPLOAD_DIR;
use berth_types::job_spec::{JobSpec, ProgramSpec, TaskSpec};
use berth_types::model::{ChangedInput, KeptResult, Run, Step};

use super::plan::{StepAction, has_results};
use crate::State;

/// Maximum number of tasks that one warning names. It counts the others.
const NAMED_TASKS_MAX: usize = 50;
/// Maximum number of tasks of child jobs that one retry reads. Jobs beyond that count as changed.
const CHILD_READS_MAX: usize = 20_000;

/// Returns true if a step still has results of its own after this action.
pub(super) fn keeps_result(state: &State, step: &Step, action: &StepAction) -> bool {
    if state.task_spec(step).service.is_some() {
        return false;
    }

    match action {
        StepAction::Keep => has_results(state, step) && (step.mark.is_none() || step.succeeded > 0),
        StepAction::Reopen | StepAction::Items(_) => step.succeeded + step.skipped > 0,
        StepAction::Reset => false,
    }
}

/// Returns the results that earlier retries have named, and that these actions keep again.
pub(super) fn still_kept(state: &State, run: &Run, actions: &[StepAction]) -> BTreeSet<KeptResult> {
    let is_kept = |kept: &KeptResult| {
        keeps_result(state, state.step(run.step(kept.position)), &actions[usize::from(kept.position)])
    };
    let Some(retries) = &run.retries else { return BTreeSet::new() };
    retries.kept.iter().copied().filter(is_kept).collect()
}

/// Returns the kept results that a new run of `current` might not reproduce. Adds the records visited to `reads`.
pub(super) fn newly_kept(
    state: &State,
    run: &Run,
    current: &JobSpec,
    actions: &[StepAction],
    reads: &mut usize,
) -> Vec<KeptResult> {
    let has_new_upload = state.spec(run.spec).upload != current.upload;
    let mut kept = Vec::new();

    for (handle, action) in run.step_handles().zip(actions) {
        let step = state.step(handle);
        if step.succeeded + step.skipped == 0 || !keeps_result(state, step, action) {
            continue;
        }

        let position = step.position;
        let task = &current.tasks[usize::from(position)];
        let reads_new_upload = has_new_upload && may_read_upload(task);
        let has_new_packages = has_new_packages(state.task_spec(step), task);
        if reads_new_upload || has_new_packages || runs_files_of_the_node(current, task) {
            kept.push(KeptResult { position, input: ChangedInput::Files });
        }
        if has_image_tag(task) {
            kept.push(KeptResult { position, input: ChangedInput::Image });
        }
        if has_new_child_job(state, run, step, reads) {
            kept.push(KeptResult { position, input: ChangedInput::ChildJob });
        }
    }
    kept
}

/// Without an upload, a task's scripts are on its node, where the servers cannot see an edit.
fn runs_files_of_the_node(job: &JobSpec, task: &TaskSpec) -> bool {
    job.upload.is_none() && matches!(task.program, ProgramSpec::Exec { .. } | ProgramSpec::Python { .. })
}

fn may_read_upload(task: &TaskSpec) -> bool {
    match task.program {
        ProgramSpec::Exec { .. }
        | ProgramSpec::Container { .. }
        | ProgramSpec::Python { .. }
        | ProgramSpec::Transfer(_) => true,
        ProgramSpec::Wait(_) | ProgramSpec::Remote(_) => {
            let mut pieces = task.templates().flat_map(Template::pieces);
            pieces.any(|piece| piece.text().is_some_and(|text| text.contains(UPLOAD_DIR)))
        }
        ProgramSpec::Fake(_) | ProgramSpec::Sql(_) | ProgramSpec::Control(_) => false,
    }
}

fn has_new_packages(old: &TaskSpec, new: &TaskSpec) -> bool {
    let (Some(old), Some(new)) = (old.python(), new.python()) else { return false };
    old.requirements != new.requirements || old.dependencies != new.dependencies || old.index != new.index
}

/// Returns true for a container whose image is not named by its digest. Only a node can tell whether a tag has moved.
fn has_image_tag(task: &TaskSpec) -> bool {
    let ProgramSpec::Container { image, .. } = &task.program else { return false };
    let reference = image.to_literal().and_then(|name| name.parse::<Reference>().ok());
    reference.is_none_or(|reference| !reference.to_string().contains('@'))
}

/// Returns true if the job that a step ran, or one that this job runs in turn, has had a new version since.
fn has_new_child_job(state: &State, run: &Run, step: &Step, reads: &mut usize) -> bool {
    let Some(child) = state.task_spec(step).child_job() else { return false };
    let tenant = state.job(run.job).tenant;

    // `since` must not be later than the start of any kept child run. A retry resets a step's ready time
    // while an array keeps its earlier successes, so an array uses the run's creation time.
    let since = if step.size == 1 { step.times.ready().unwrap_or(run.created) } else { run.created };

    let mut seen = BTreeSet::from([&child.name]);
    let mut pending = vec![&child.name];
    while let Some(name) = pending.pop() {
        let Some(handle) = state.job_named(tenant, name) else { continue };
        let job = state.job(handle);
        if job.updated > since || *reads > CHILD_READS_MAX {
            return true;
        }

        let tasks = &state.spec(job.spec).tasks;
        *reads += tasks.len();
        for called in tasks.iter().filter_map(TaskSpec::child_job) {
            if seen.insert(&called.name) {
                pending.push(&called.name);
            }
        }
    }
    false
}

impl State {
    /// Names the results of a retried run that may be out of date, in one sentence for each cause.
    pub fn retry_warnings(&self, run: &Run) -> Vec<String> {
        let Some(retries) = &run.retries else { return Vec::new() };
        let spec = self.spec(run.spec);
        let tasks = &spec.tasks;
        let files_cause = if spec.upload.is_some() {
            "the job's upload or packages have changed"
        } else {
            "a script on the node or a package may have changed"
        };

        let mut warnings = Vec::new();
        for (input, cause) in [
            (ChangedInput::Files, files_cause),
            (ChangedInput::Image, "an image's tag may have moved"),
            (ChangedInput::ChildJob, "a child job has changed"),
        ] {
            let kept = retries.kept.iter().filter(|kept| kept.input == input);
            let names: Vec<&str> = kept.map(|kept| tasks[usize::from(kept.position)].name.as_str()).collect();
            if names.is_empty() {
                continue;
            }

            let (named, others) = names.split_at(names.len().min(NAMED_TASKS_MAX));
            let named = named.join("`, `");
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            warnings.push(format!(
                "the retry kept the results of `{named}`{more}, although {cause}; \
                 to rerun a task and those after it, retry with `--from TASK`"
            ));
        }
        warnings
    }
}
