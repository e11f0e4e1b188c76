//! Renders runs, their summaries and their steps.
//!
//! These functions convert records of the replicated state to API messages. A *run* is one execution of a
//! job. It has a *step* for each task of the spec. A step *opens* when its dependencies are met, and then has
//! `size` *tasks*: one, or one per index of an array. Only the first `opened` of them have a record yet. An
//! old run is *compacted* to a summary, which keeps the totals but no steps.

use berth_planner::explain;
use berth_proto::convert::reason;
use berth_proto::{time, v1};
use berth_state::State;
use berth_types::id::{AttemptHandle, JobHandle, RunHandle, RunId, StepHandle};
use berth_types::job_spec::{Count, OptionValue, ProgramSpec, UpstreamResult, scopes_of};
use berth_types::model::{
    ItemMark, Mark, Outputs, RootCause, RunCause, RunState, RunSummary, Step, StepState, TaskState,
};
use berth_types::name::pluralize;
use berth_types::reason::{EndReason, SkipReason};

use super::control;
use super::image::{describe_restrictions, has_failed_restricted, image};
use super::run_values::{describe_unreached, nodes, unreached_nodes, with_values};
use super::task::disconnection;
use crate::api::runs::list::FoundRun;

/// Maximum number of jobs listed as blocked by a run.
const BLOCKED_JOBS_MAX: usize = 20;
/// The output in which a Python function names the type of a result that no task reads and that it could not store.
const UNSTORED_KEY: &str = "berth-unstored";
/// Maximum length of that type's name in a step's warning, in bytes.
const TYPE_NAME_BYTES_MAX: usize = 100;
/// Maximum length of the list of files in a step's warning, in bytes.
const LEFT_BEHIND_BYTES_MAX: usize = 256;
/// Maximum number of remote jobs that a step's warning names.
const REMOTE_JOBS_NAMED_MAX: usize = 10;
/// Maximum number of an array's tasks that are searched for the note of its failure. Lists do this for each run.
const FAILURE_SCAN_MAX: u32 = 1_000;

/// Renders a run without its steps.
pub(in crate::api) fn run(state: &State, handle: RunHandle) -> v1::RunView {
    let run = state.run(handle);
    let job = state.job(run.job);
    let steps = || state.task_steps(run);
    let sum = |count: fn(&Step) -> u32| steps().map(|step| u64::from(count(step))).sum();
    let sizes = steps().filter_map(|step| known_size(step, &state.task_spec(step).count)).map(u64::from);

    let (run_state, end, cancelled_by, ended_ms) = match &run.state {
        RunState::Waiting(_) => (v1::RunState::Waiting, None, String::new(), None),
        RunState::Active => (v1::RunState::Active, None, String::new(), None),
        RunState::Cancelling { by, .. } => (v1::RunState::Cancelling, None, by.clone(), None),
        RunState::Ended { reason, at } => (v1::RunState::Ended, Some(reason), String::new(), Some(at.0)),
    };
    let window =
        run.target.as_ref().map(|target| target.window).filter(|window| !state.is_table(window.dataset));

    with_status(v1::RunView {
        id: run.id.to_string(),
        tenant: state.tenant(job.tenant).name.clone(),
        job: job.name.clone(),
        instance: instance_name(&job.name, run.cause),
        version: run.version,
        state: run_state.into(),
        reason: end.map(reason::to_proto),
        failure: steps().find_map(|step| describe_failure(state, step)).unwrap_or_default(),
        cancelled_by,
        cause: cause(run.cause).into(),
        root_cause: root_cause(run.cause.root()).into(),
        parent_run: run.cause.parent().map(|id| id.to_string()).unwrap_or_default(),
        timezone: run.timezone.as_deref().cloned().unwrap_or_default(),
        logical_date: Some(time::timestamp(run.logical_date.0)),
        created_at: Some(time::timestamp(run.created.0)),
        started_at: run.started.map(|at| time::timestamp(at.0)),
        started_by: run.started_by.as_deref().cloned().unwrap_or_default(),
        ended_at: ended_ms.map(time::timestamp),
        tasks: sizes.sum(),
        tasks_succeeded: sum(|step| step.succeeded),
        tasks_failed: sum(Step::own_failures),
        tasks_tolerated: steps().map(|step| u64::from(state.tolerated_failures(step))).sum(),
        tasks_skipped: steps().map(|step| u64::from(skipped_tasks(state, step))).sum(),
        tasks_running: sum(|step| step.live),
        stale: run.is_stale(),
        newer_version: if job.version > run.version { job.version } else { 0 },
        window: window.map(|window| state.grid(window.dataset).name(&window.numbers())).unwrap_or_default(),
        upstream_run: run
            .upstream
            .and_then(|run| state.tables().runs().get(run))
            .map(|run| run.id.to_string())
            .unwrap_or_default(),
        params: run.params.iter().flat_map(|params| (**params).clone()).collect(),
        retries: run.retries.as_ref().map(|retries| v1::RunRetries {
            count: retries.count,
            time: Some(time::timestamp(retries.at.0)),
            by: retries.by.clone(),
            warnings: state.retry_warnings(run),
        }),
        ..Default::default()
    })
}

/// Says why a step fails its run. Returns `None` if it does not, or if the cause lies elsewhere.
fn describe_failure(state: &State, step: &Step) -> Option<String> {
    let reason = step.first_failure.as_ref().filter(|reason| reason.is_failure())?;
    let is_consequence = matches!(reason, EndReason::UpstreamFailed | EndReason::Cancelled(_));
    if step.state != StepState::Failed || is_consequence || state.is_tolerated(step) {
        return None;
    }

    let name = &state.task_spec(step).name;
    Some(match (reason, last_note(state, step)) {
        (EndReason::FailedExit(code), Some(note)) => format!("{name}: {note} (exit code {code})"),
        (EndReason::PostconditionFailed, Some(note)) => format!("{name}: {note} ({reason})"),
        _ => format!("{name}: {reason}"),
    })
}

/// Returns a task's last progress note, which often states why it failed. For an array, the note is that of
/// the first task whose exit code equals the step's first failure.
fn last_note<'a>(state: &'a State, step: &Step) -> Option<&'a str> {
    if step.size == 1 {
        return state.last_note(step);
    }

    let failure = step.first_failure.as_ref().filter(|reason| matches!(reason, EndReason::FailedExit(_)))?;
    let task = (0..step.opened.min(FAILURE_SCAN_MAX))
        .filter_map(|index| state.tables().tasks().get(step.task(index)))
        .find(|task| matches!(&task.state, TaskState::Ended(reason) if reason == failure))?;

    let progress = state.tables().progress().get(&task.latest_attempt()?)?;
    Some(&*progress.note).filter(|note| !note.is_empty())
}

pub(in crate::api) fn run_with_steps(state: &State, handle: RunHandle) -> v1::RunView {
    let record = state.run(handle);
    let steps = state.task_steps(record).map(|listed| step(state, record.step(listed.position))).collect();
    let pins = state.tables().run_images().get(&handle).into_iter().flat_map(|pins| pins.iter());

    v1::RunView {
        steps,
        images: pins.map(|(name, pin)| image(name, pin)).collect(),
        approvals: control::approvals(state, handle),
        child_runs: control::child_runs(state, handle),
        blocked_jobs: blocked_jobs(state, handle),
        ..with_values(state, handle, run(state, handle))
    }
}

/// Returns the downstream jobs, direct or transitive, that are blocked because this run failed.
fn blocked_jobs(state: &State, handle: RunHandle) -> Vec<String> {
    let run = state.run(handle);
    let RunState::Ended { reason, .. } = &run.state else { return Vec::new() };
    let has_succeeded = reason.is_success() || *reason == EndReason::Skipped(SkipReason::AlreadySucceeded);
    if has_succeeded || run.no_downstream {
        return Vec::new();
    }

    let mut found: Vec<JobHandle> = Vec::new();
    let mut stack = vec![run.job];
    while let Some(job) = stack.pop() {
        for downstream in state.triggered_by(job) {
            let after = state.spec(state.job(downstream).spec).after.as_ref();
            let waits = after.is_some_and(|after| after.on == UpstreamResult::Succeeded);
            if waits && !found.contains(&downstream) && found.len() < BLOCKED_JOBS_MAX {
                found.push(downstream);
                stack.push(downstream);
            }
        }
    }

    found.into_iter().map(|job| state.job(job).name.clone()).collect()
}

/// Renders a run without its steps, or its summary if the run was compacted.
pub(in crate::api) fn found_run(state: &State, found: FoundRun) -> v1::RunView {
    match found {
        FoundRun::Detailed(handle) => run(state, handle),
        FoundRun::Summary(id) => {
            let record = state.tables().summaries().get(&id).expect("the summary was just looked up");
            summary(state, id, record)
        }
    }
}

/// Renders the summary of a compacted run.
pub(in crate::api) fn summary(state: &State, id: RunId, summary: &RunSummary) -> v1::RunView {
    let job = state.job(summary.job);
    let was_skipped = matches!(summary.reason, EndReason::Skipped(_));
    with_status(v1::RunView {
        id: id.to_string(),
        tenant: state.tenant(job.tenant).name.clone(),
        job: job.name.clone(),
        instance: instance_name(&job.name, summary.cause),
        version: summary.version,
        state: v1::RunState::Ended.into(),
        reason: Some(reason::to_proto(&summary.reason)),
        cause: cause(summary.cause).into(),
        root_cause: root_cause(summary.cause.root()).into(),
        parent_run: summary.cause.parent().map(|id| id.to_string()).unwrap_or_default(),
        logical_date: Some(time::timestamp(summary.logical_date.0)),
        created_at: Some(time::timestamp(summary.created.0)),
        started_by: summary.started_by.as_deref().cloned().unwrap_or_default(),
        ended_at: Some(time::timestamp(summary.ended.0)),
        tasks: summary.tasks,
        tasks_succeeded: summary.succeeded,
        tasks_failed: if was_skipped { 0 } else { summary.failed },
        tasks_tolerated: summary.tolerated,
        tasks_skipped: summary.skipped,
        compacted: true,
        ..Default::default()
    })
}

fn with_status(run: v1::RunView) -> v1::RunView {
    v1::RunView { status: berth_proto::labels::run_status(&run).into(), ..run }
}

/// Renders a step with its task counts and, if it is waiting, the reason.
pub(in crate::api) fn step(state: &State, handle: StepHandle) -> v1::StepView {
    let step = state.step(handle);
    let spec = state.task_spec(step);
    let note = if step.is_ended() { last_note(state, step) } else { None };

    v1::StepView {
        name: spec.name.clone(),
        state: step_state(step).into(),
        ready_at: step.times.ready().map(|at| time::timestamp(at.0)),
        placed_at: step.times.placed().map(|at| time::timestamp(at.0)),
        ended_at: step.times.ended().map(|at| time::timestamp(at.0)),
        size: known_size(step, &spec.count),
        ready: step.ready(),
        live: step.live,
        backoff: step.backoff + step.to_retry(),
        succeeded: step.succeeded,
        failed: step.own_failures(),
        not_run: step.failed - step.own_failures(),
        skipped: skipped_tasks(state, step),
        blocked: step.blocked,
        tolerated: state.is_tolerated(step),
        group: scopes_of(&spec.name).last().unwrap_or_default().to_owned(),
        skip_cause: step.skip_reason.map(|reason| skip_cause(state, step, reason)).unwrap_or_default(),
        wait: explain::step_wait_reason(state, handle).as_ref().map(reason::wait_to_proto),
        first_failure: step.first_failure.as_ref().map(reason::to_proto),
        array: spec.count != Count::Single,
        disconnection: explain::step_disconnection(state, handle).map(|one| disconnection(state, one)),
        mark: step.mark.as_deref().map(mark),
        index_marks: step.item_marks().iter().map(index_mark).collect(),
        note: note.unwrap_or_default().to_owned(),
        warning: warning(state, step),
        nodes: nodes(state, step),
        unreached_nodes: unreached_nodes(state, step),
    }
}

fn mark(mark: &Mark) -> v1::TaskMark {
    v1::TaskMark { by: mark.by.clone(), note: mark.note.clone(), time: Some(time::timestamp(mark.at.0)) }
}

fn index_mark(item: &ItemMark) -> v1::IndexMark {
    v1::IndexMark { index: item.index, mark: Some(mark(&item.mark)) }
}

fn warning(state: &State, step: &Step) -> String {
    let warnings = [
        describe_unreached(state, step),
        abandoned_remote_jobs(state, step),
        restrictions(state, step),
        unstored_result(state, step),
        left_behind(state, step),
        log_gap(state, step),
    ];
    warnings.into_iter().flatten().collect::<Vec<String>>().join("; ")
}

/// Returns the latest attempts of a step's first [`FAILURE_SCAN_MAX`] tasks.
fn latest_attempts(state: &State, step: &Step) -> impl Iterator<Item = AttemptHandle> {
    let indexes = 0..step.opened.min(FAILURE_SCAN_MAX);
    indexes.filter_map(move |index| state.tables().tasks().get(step.task(index))?.latest_attempt())
}

/// Names the remote jobs that a step's finished tasks may have left running, and says how to stop them.
fn abandoned_remote_jobs(state: &State, step: &Step) -> Option<String> {
    let ProgramSpec::Remote(remote) = &state.task_spec(step).program else { return None };
    let indexes = 0..step.opened.min(FAILURE_SCAN_MAX);
    let mut keys = state.replaced_remote_jobs(step, FAILURE_SCAN_MAX);
    let event = if keys.is_empty() { "has ended" } else { "was rerun" };
    keys.extend(indexes.filter_map(|index| state.abandoned_remote_job(step, index)));

    let (jobs, key) = match keys.as_slice() {
        [] => return None,
        [key] => (format!("its remote job {key}"), key.as_str()),
        keys => {
            let named = keys[..keys.len().min(REMOTE_JOBS_NAMED_MAX)].join(", ");
            let more = if keys.len() > REMOTE_JOBS_NAMED_MAX { ", ..." } else { "" };
            (format!("{} remote jobs ({named}{more})", keys.len()), "KEY")
        }
    };

    // The service's address is left out, because it may contain a secret.
    let kind = remote.settings.get("kind").and_then(OptionValue::as_text).map(ToString::to_string);
    let remedy = match kind.as_deref() {
        Some("livy") => format!("send Livy `DELETE /batches/{key}`"),
        Some("yarn") => {
            format!("run `yarn application -list -appTags {key}`, then `yarn application -kill ID`")
        }
        _ => "search the service for that key, and cancel the job there".to_owned(),
    };
    Some(format!("{event}, but {jobs} may still be running; to stop a job, {remedy}"))
}

/// Describes the output that is missing from the logs of a step's latest attempts.
fn log_gap(state: &State, step: &Step) -> Option<String> {
    let attempts = latest_attempts(state, step);
    let lost: u64 =
        attempts.filter_map(|attempt| Some(state.tables().usages().get(&attempt)?.log_lost())).sum();
    if lost == 0 {
        return None;
    }

    // A container engine does not say how much it has dropped, which then counts as one byte. A node also counts
    // the bytes whose upload was in progress, so the amount is an upper bound.
    let amount = match lost >> 20 {
        0 => "a part".to_owned(),
        mebibytes => format!("up to {} MiB", mebibytes + 1),
    };
    Some(format!(
        "lost {amount} of its log, because it wrote faster than the output could be stored, or the disk was \
         full; `berth logs` marks the gaps"
    ))
}

/// Describes the container runtime's security restrictions, if a task has failed in a way that they can
/// cause.
fn restrictions(state: &State, step: &Step) -> Option<String> {
    if step.failed + step.backoff == 0 || state.tables().run_images().get(&step.run).is_none() {
        return None;
    }

    let mut attempts = latest_attempts(state, step);
    attempts
        .any(|attempt| has_failed_restricted(state, attempt))
        .then(|| describe_restrictions(&state.task_spec(step).security))
}

/// Says that a finished step's function has returned a value that cannot be stored.
fn unstored_result(state: &State, step: &Step) -> Option<String> {
    // Every function has an upload.
    if !step.is_ended() || state.spec(state.run(step.run).spec).upload.is_none() {
        return None;
    }

    let name = state.outputs_of(step).find_map(|outputs| outputs.values(UNSTORED_KEY).last())?;
    let name = &name[..name.floor_char_boundary(TYPE_NAME_BYTES_MAX)];
    Some(format!(
        "has no result, because the `{name}` that it returned cannot be stored; its log has the reason"
    ))
}

/// Describes the files that a finished step's tasks have left in their copies of the project.
fn left_behind(state: &State, step: &Step) -> Option<String> {
    if !step.is_ended() || state.spec(state.run(step.run).spec).upload.is_none() {
        return None;
    }

    let mut lists =
        state.outputs_of(step).filter_map(|outputs| outputs.values(Outputs::LEFT_BEHIND_KEY).last());
    let first = lists.next()?;

    // Truncate the list, because a task can set this output to arbitrary text.
    let files = &first[..first.floor_char_boundary(LEFT_BEHIND_BYTES_MAX)];
    let others = match lists.count() {
        0 => String::new(),
        count => format!(", as did {} of the array", pluralize(count, "other task")),
    };

    Some(format!(
        "left {files} in its working directory{others}; later tasks and runs see only the uploaded files. To share a \
         file within the run, write it to `${{run.dir}}`, which the job passes as an argument; to keep it, \
         to a volume; to discard it, to /tmp"
    ))
}

pub(in crate::api) fn step_state(step: &Step) -> v1::StepState {
    match step.state {
        StepState::Waiting => v1::StepState::Waiting,
        StepState::Open => v1::StepState::Open,
        StepState::Succeeded => v1::StepState::Succeeded,
        StepState::Skipped => v1::StepState::Skipped,
        StepState::Failed => match step.first_failure {
            Some(EndReason::Cancelled(_)) => v1::StepState::Cancelled,
            Some(EndReason::Skipped(_)) => v1::StepState::Skipped,
            _ => v1::StepState::Failed,
        },
    }
}

fn skipped_tasks(state: &State, step: &Step) -> u32 {
    if step.state == StepState::Skipped {
        known_size(step, &state.task_spec(step).count).unwrap_or(0)
    } else {
        step.skipped
    }
}

/// Explains why a step was skipped. If its whole task group was skipped, reports the cause recorded on the
/// group's entry, the internal step that precedes all of the group's members.
fn skip_cause(state: &State, step: &Step, reason: SkipReason) -> String {
    if reason == SkipReason::Upstream
        && let Some(entry) = state.entry_of(step)
        && let Some(reason) = entry.skip_reason
    {
        return format!(
            "group `{}` is skipped: {}",
            state.task_spec(entry).name,
            skip_cause(state, entry, reason)
        );
    }

    let spec = state.task_spec(step);
    match (reason, &spec.flow.condition) {
        (SkipReason::Condition, Some(condition)) => {
            format!("`{}` is false", berth_proto::labels::condition(condition.text()))
        }
        (SkipReason::Upstream, _) => format!("`trigger_rule: {}` is not met", spec.trigger.as_str()),
        (SkipReason::ExitCode, _) => "exited with one of its `skip_exit_codes`".to_owned(),
        (SkipReason::NotApproved, _) => "an approval before it was not granted".to_owned(),
        (SkipReason::Timeout, _) => "timed out".to_owned(),
        (SkipReason::NoItems, _) => "it has no indexes".to_owned(),
        _ => reason.as_str().to_owned(),
    }
}

/// Returns the number of tasks in a step, or `None` if it is not known yet. For a step that has not opened
/// yet, the number comes from the spec if it is fixed there.
pub(in crate::api) fn known_size(step: &Step, count: &Count) -> Option<u32> {
    let opened = match step.state {
        StepState::Waiting => false,
        StepState::Skipped => step.size > 0 || step.skip_reason == Some(SkipReason::NoItems),
        StepState::Open | StepState::Succeeded => true,
        // A step that failed because of an upstream failure was never opened and has size 0. An opened step
        // of size 0 would have succeeded, so a failed step was opened only if its size is nonzero.
        StepState::Failed => step.size > 0,
    };

    if opened {
        return Some(step.size);
    }

    match count {
        Count::Single => Some(1),
        Count::Fixed(size) => Some(*size),
        Count::Each(values) => u32::try_from(values.len()).ok(),
        Count::LengthOf { .. } | Count::Param(_) | Count::PerNode => None,
    }
}

/// Returns a name such as `web-0`, or an empty string if the run is not an instance of a service.
pub(super) fn instance_name(job: &str, cause: RunCause) -> String {
    cause.instance_index().map(|index| format!("{job}-{index}")).unwrap_or_default()
}

fn cause(cause: RunCause) -> v1::RunCause {
    match cause {
        RunCause::After(_) => v1::RunCause::After,
        RunCause::Parent { .. } => v1::RunCause::Parent,
        _ => root_cause(cause.root()),
    }
}

fn root_cause(cause: RootCause) -> v1::RunCause {
    match cause {
        RootCause::Manual => v1::RunCause::Manual,
        RootCause::Schedule => v1::RunCause::Schedule,
        RootCause::Backfill => v1::RunCause::Backfill,
        RootCause::Inputs => v1::RunCause::Inputs,
        RootCause::Repair => v1::RunCause::Repair,
        RootCause::TriggerEvents => v1::RunCause::Events,
    }
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;

    use super::*;

    #[test]
    fn items_that_never_started_are_not_counted_as_failed() {
        let text = "apiVersion: berth/v1\nkind: Job\nname: j\n\
            tasks: [{ name: t, count: 4, max_parallel: 1, fail_fast: true, fake: {} }]\n";
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let handle = cluster.run(berth_spec::parse(text.as_bytes(), "job.yaml").unwrap().job);
        let id = cluster.state.run(handle).id;
        let attempt = cluster.place(cluster.task(handle, 0, 0), node).unwrap();
        cluster.end(attempt, EndReason::FailedExit(64));
        cluster.advance_all();

        let view = run_with_steps(&cluster.state, handle);
        assert_eq!((view.tasks_failed, view.steps[0].failed, view.steps[0].not_run), (1, 1, 3));

        cluster.sleep(cluster.state.retention().failed);
        cluster.advance_all();
        assert_eq!(found_run(&cluster.state, FoundRun::Summary(id)).tasks_failed, 1);
    }
}
