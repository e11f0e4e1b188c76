//! Adopts one attempt that an agent reported after a restore: finds or creates its run and step, then replays
//! its placement and reports.
//!
//! The attempt's result is processed like any other. An attempt that matches no step is dropped, and the
//! agent then stops it.
//!
//! An attempt is one execution of a task, and a step is one entry of the job's `tasks` within a run, with a
//! task for each array index. The backup lacks everything that led up to the attempt, and nodes remember only
//! attempts. The rest is inferred from the fact that the attempt was started:
//!
//! - Its run existed and had started (`create_run_for`).
//! - If it has a higher retry count than the run, a user had retried the run or overridden a result
//!   (`retry_for`).
//! - The services that it uses were ready (`assume_services_ready`).
//! - The steps that it depends on had succeeded (`open_for`).
//!
//! These inferences are made only while the cluster is frozen, that is, before it schedules work of its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::command::{AttemptReport, AttemptUpdate, MarkTask, RecoveredAttempt, RetryRun};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle, StepHandle};
use berth_types::job_spec::{Count, Trigger};
use berth_types::model::{Job, ReplayedRun, Restore, Run, RunOrigin, RunState, Step, StepState, TaskState};
use berth_types::reason::EndReason;

use super::{cancel_key, may_have_run, pending_recovered, run_key, task_key};
use crate::recovery::share::insert_recovered;
use crate::recovery::tables;
use crate::runs::{RunRequest, Timezone};
use crate::store::Change;
use crate::{hooks, runs, services, triggers};

/// Takes one step toward adopting a recovered attempt. Task records must be created in index order, so
/// this call may handle a lower index of the same array instead.
/// Returns the attempt's run if it has no more attempts to adopt before its next retry.
pub(super) fn adopt(cx: &mut Change<'_>, restore: &Restore, attempt: AttemptHandle) -> Option<ReplayedRun> {
    let (node, recovered) = tables::recovered::remove(cx.state, &attempt)?;
    if !may_have_run(cx, node, &recovered) {
        return None;
    }

    // Replay the attempt at its original time, because by now the run may be past its `timeout`.
    let now = cx.state.time();
    cx.now = recovered.earliest_time().map_or(now, |began| began.min(now));

    // If the original cluster acknowledged the report, it has already created the notifications for it.
    cx.suppress_notifications = recovered.acknowledged;
    if cx.state.tables.attempts().get(attempt).is_some() {
        replay(cx, node, &recovered);
    } else if let Some(step) = step_for(cx, restore, node, &recovered) {
        adopt_in_step(cx, restore, step, node, Arc::clone(&recovered));
    }

    // Cancel the run only after adopting its last recovered attempt, so that its successful tasks are
    // recorded.
    if cx.state.tables.latest_recovered().get(&cancel_key(&recovered)).is_some()
        && pending_recovered(cx, run_key(&recovered)).is_none()
        && let Some(run) = cx.state.run_with_id(recovered.labels.run)
        && cx.state.run(run).times_retried() == recovered.retries()
    {
        runs::cancel_run(cx, run, RecoveredAttempt::CANCELLED_BY);
    }
    runs::open_steps(cx);

    // A run cannot end until the services that it no longer needs are stopped. A work item normally does
    // that, but none runs until the cluster resumes, and later attempts may depend on the end of this run.
    if let Some(run) = cx.state.run_with_id(recovered.labels.run) {
        services::sync_services(cx, run);
        runs::open_steps(cx);
    }
    hooks::propagate_results(cx);

    let at = cx.now;
    cx.now = now;
    cx.suppress_notifications = false;

    let run = cx.state.run_with_id(recovered.labels.run)?;
    let is_last = pending_recovered(cx, run_key(&recovered)).is_none();
    is_last.then_some(ReplayedRun { run, at, acknowledged: recovered.acknowledged, rounds: 0 })
}

/// Places a recovered attempt in an open step and replays its report. Drops it if its task cannot run.
fn adopt_in_step(
    cx: &mut Change<'_>,
    restore: &Restore,
    handle: StepHandle,
    node: NodeHandle,
    recovered: Arc<RecoveredAttempt>,
) {
    // The indexes below `step.opened` have task records. If tasks wait for their dependencies one by one,
    // they get a record before they are placed, so create the records up to this index first.
    let step = cx.state.step(handle);
    runs::release_items(cx, handle, step.opened..step.size.min(recovered.labels.index.saturating_add(1)));

    let step = cx.state.step(handle);
    let index = recovered.labels.index;
    if index >= step.size || (index >= step.opened && (step.ready() == 0 || step.blocked > 0)) {
        return;
    }

    // Records are created in index order, so handle the next index first, and put this attempt back for later.
    if index > step.opened {
        let lower = task_key(&recovered, &recovered.labels.task, Some(step.opened));
        match pending_recovered(cx, lower) {
            Some(lower) => {
                adopt(cx, restore, lower);
            }
            None => lose_next_index(cx, handle, node),
        }
        insert_recovered(cx.state, node, recovered);
        return;
    }

    let task = step.task(index);
    if index < step.opened && !prepare_task_for(cx, handle, &recovered) {
        return;
    }

    runs::create_attempt(cx, recovered.attempt, handle, task, node);
    runs::renumber_attempt(cx, recovered.attempt, recovered.labels.number);
    replay(cx, node, &recovered);
}

/// Marks the step's next array index as lost, so that it runs again. The task was placed before the
/// restore, but no node has a record of it.
fn lose_next_index(cx: &mut Change<'_>, handle: StepHandle, node: NodeHandle) {
    let attempt = runs::allocate_attempt_handle(cx);
    let step = cx.state.step(handle);
    runs::create_attempt(cx, attempt, handle, step.task(step.opened), node);
    runs::lose_attempt(cx, attempt);
}

/// Moves an existing task to the ready state so that the recovered attempt can be placed. Returns false
/// if the task has already progressed past that attempt.
fn prepare_task_for(cx: &mut Change<'_>, step: StepHandle, recovered: &RecoveredAttempt) -> bool {
    let handle = cx.state.step(step).task(recovered.labels.index);
    let task = cx.state.tables.tasks().get(handle);
    let Some(task) = task.filter(|task| task.attempts <= recovered.labels.number) else { return false };

    match task.state {
        TaskState::Live if task.latest < recovered.attempt => runs::lose_attempt(cx, task.latest),
        TaskState::Blocked(_) | TaskState::Backoff { .. } => runs::ready_task(cx, handle),
        TaskState::Ready | TaskState::Live | TaskState::Ended(_) => {}
    }
    cx.state.task(handle).state == TaskState::Ready
}

/// Applies a recovered attempt's last report at its original time. Without one, the attempt counts as
/// started.
fn replay(cx: &mut Change<'_>, node: NodeHandle, recovered: &RecoveredAttempt) {
    let started = AttemptUpdate::Started { at: cx.now, ports: Vec::new() };
    let update = recovered.update.clone().unwrap_or(started);
    if let AttemptUpdate::Ended { at, .. } = update {
        cx.now = at.min(cx.state.time());
    }
    runs::apply_attempt_report(cx, node, AttemptReport { sequence: 0, attempt: recovered.attempt, update });
}

/// Returns the open step for a recovered attempt, or `None` if its job or task is unknown or has
/// finished.
fn step_for(
    cx: &mut Change<'_>,
    restore: &Restore,
    node: NodeHandle,
    recovered: &RecoveredAttempt,
) -> Option<StepHandle> {
    let run = match cx.state.run_with_id(recovered.labels.run) {
        Some(run) => run,
        None if restore.is_frozen() => create_run_for(cx, node, recovered)?,
        // Do not recreate the run. The cluster may have created it after resuming, and deleted it since.
        None => return None,
    };

    let record = cx.state.run(run);
    if Some(record.logical_date.min(record.created)) > restore.resumed && !restore.is_frozen() {
        // The run was created after the cluster resumed, so it cannot have attempts from before the
        // restore.
        return None;
    }

    let (position, task) = cx.state.spec(record.spec).task(&recovered.labels.task)?;
    if task.control().is_some() {
        return None;
    }

    let step = record.step(position);
    if needs_retry(cx, restore, record, step, recovered) {
        // The retry must be complete before the next recovered attempt is processed, and no timer can run in between.
        cx.with_separate_budget(usize::MAX, |cx| retry_for(cx, step, recovered));
    }

    // The attempt shows that the run was admitted before the restore.
    if let RunState::Waiting(_) = cx.state.run(run).state {
        runs::start_run(cx, run);
    }
    runs::open_steps(cx);

    if restore.is_frozen() {
        assume_services_ready(cx, step, recovered);
    }
    if !cx.state.may_run(cx.state.step(step)) {
        return None;
    }

    if restore.is_frozen() {
        runs::restore_user_id(cx, run, recovered.user);
        open_for(cx, step, recovered);
    }
    (cx.state.step(step).state == StepState::Open).then_some(step)
}

/// Returns true if an attempt belongs to a retry that the backup lacks, which must be replayed first.
fn needs_retry(
    cx: &Change<'_>,
    restore: &Restore,
    run: &Run,
    step: StepHandle,
    recovered: &RecoveredAttempt,
) -> bool {
    if !restore.is_frozen() || recovered.retries() <= run.times_retried() {
        return false;
    }

    match run.state {
        RunState::Ended { at, .. } => at <= cx.now.max(restore.as_of),
        RunState::Active => cx.state.step(step).first_failure.is_some(),
        RunState::Waiting(_) | RunState::Cancelling { .. } => false,
    }
}

fn create_run_for(cx: &mut Change<'_>, node: NodeHandle, recovered: &RecoveredAttempt) -> Option<RunHandle> {
    let labels = &recovered.labels;
    let id = recovered.labels.run;
    let RunOrigin { cause, logical_date, params, no_downstream, upstream, version, timezone, ad_hoc, .. } =
        recovered.origin.clone()?;
    let job = cx.state.job_named(cx.state.live_tenant_with_id(labels.tenant_id)?, &labels.job)?;
    // An ordinary job may have replaced the template after the backup.
    if cx.state.is_template(job) || !services::may_adopt_run(cx, job, cause, recovered.is_live()) {
        return None;
    }

    let upstream = upstream.and_then(|id| cx.state.run_with_id(id));
    let request = RunRequest {
        params,
        upstream,
        no_downstream,
        ad_hoc,
        timezone: Timezone::Inherited(timezone),
        ..RunRequest::new(cause, logical_date)
    };

    let run = match cx.state.tables.job_versions().get(&(job, version)).cloned() {
        Some(earlier) => {
            let spec = runs::intern_spec(cx.state, &earlier.spec);
            let run = runs::create_run(cx, id, job, spec, version, request);
            runs::release_spec(cx.state, spec);
            run?
        }
        None => {
            let Job { spec, version, .. } = *cx.state.job(job);
            runs::create_run(cx, id, job, spec, version, request)?
        }
    };

    runs::start_run(cx, run);
    services::adopt_instance(cx, run, node, version);
    triggers::track_backfill_run(cx, run);
    Some(run)
}

/// Replays a user's retry of the run. `recovered` is the first attempt after that retry.
fn retry_for(cx: &mut Change<'_>, handle: StepHandle, recovered: &RecoveredAttempt) {
    let step = cx.state.step(handle).clone();

    // If the retry is rejected, the run stays finished and the recovered attempt is dropped.
    if step.first_failure == Some(EndReason::UpstreamFailed) {
        replay_marks(cx, &step, recovered);
    } else {
        replay_retry(cx, &step, recovered);
    }

    runs::raise_retry_count(cx, step.run, recovered.retries());
}

/// Marks the tasks that kept a step from starting as succeeded, because `recovered` shows that it has started since.
fn replay_marks(cx: &mut Change<'_>, step: &Step, recovered: &RecoveredAttempt) {
    let run = recovered.labels.run;
    let spec = Arc::clone(cx.state.spec(cx.state.run(step.run).spec));
    let own = &spec.tasks[usize::from(step.position)];

    for upstream in blocking_tasks(cx, step) {
        let upstream = &spec.tasks[usize::from(upstream)];
        let mut task = upstream.name.clone();

        // A mapped group runs its tasks once for each item of a list. If both tasks are in the same one, the
        // attempt shows only that the upstream task was marked for this item.
        let outermost = |task| {
            spec.groups_of(task)
                .filter(|group| spec.tasks[usize::from(group.entry)].count != Count::Single)
                .last()
        };
        if outermost(own).is_some() && outermost(own) == outermost(upstream) {
            task = format!("{task}[{}]", recovered.labels.index);
        }

        let note = format!("downstream task `{}` had already started", recovered.labels.task);
        let _ = runs::mark_task(cx, &MarkTask { run, task, succeeded: true, note, outputs: Vec::new() });
    }
}

/// Retries the run, reconstructing the user's `--from` arguments from the tasks that have run again.
fn replay_retry(cx: &mut Change<'_>, step: &Step, recovered: &RecoveredAttempt) {
    // If a task that had already succeeded has a recovered attempt, it was either selected for the
    // retry or is downstream of a task that was.
    let record = cx.state.run(step.run);
    let steps = cx.state.task_steps(record);
    // A retry without `--from` reruns failed indexes, and also the same indexes of the arrays that follow
    // them index by index. An attempt in such an array therefore does not show that all of it was selected.
    let is_plain = step.state == StepState::Failed;
    let names = steps
        .filter(|step| {
            !is_plain || runs::item_upstream_steps(cx.state, step).all(|upstream| upstream.size == 0)
        })
        .filter(|step| step.state == StepState::Succeeded && !step.released)
        .map(|step| cx.state.task_spec(step).name.clone());
    let is_recovered = |name: &String| {
        *name == recovered.labels.task || pending_recovered(cx, task_key(recovered, name, None)).is_some()
    };
    let from = names.filter(is_recovered).collect();

    let run = recovered.labels.run;
    let _ = runs::retry_despite_other_runs(
        cx,
        &RetryRun { run, from, current: false, downstream: false, repair: None },
    );
}

/// Returns the positions of the tasks directly upstream of a step. The entry and exit of a task group are
/// synthetic steps, so each is replaced with the failed steps upstream of it.
fn blocking_tasks(cx: &Change<'_>, step: &Step) -> BTreeSet<u16> {
    let mut pending = Vec::from_iter(runs::upstream_steps(cx.state, step));
    let mut found = BTreeSet::new();
    while let Some(upstream) = pending.pop() {
        if found.insert(upstream.position) && cx.state.task_spec(upstream).boundary().is_some() {
            pending.extend(
                runs::upstream_steps(cx.state, upstream).filter(|step| step.state == StepState::Failed),
            );
        }
    }

    let tasks = &cx.state.spec(cx.state.run(step.run).spec).tasks;
    found.retain(|at| tasks[usize::from(*at)].boundary().is_none());
    found
}

/// Marks as ready the services of the run that this step had to wait for. Nodes do not record readiness, but
/// the step could not have started without it.
fn assume_services_ready(cx: &mut Change<'_>, handle: StepHandle, recovered: &RecoveredAttempt) {
    let run = cx.state.step(handle).run;
    let position = cx.state.step(handle).position;
    let Some(services) = cx.state.spec_record(cx.state.run(run).spec).services.clone() else {
        return;
    };

    for &at in services.positions() {
        let service = cx.state.run(run).step(at);
        let holds_step =
            cx.state.run(run).current_setup() == Some(at) && !cx.state.may_run(cx.state.step(handle));
        if (holds_step || services.contains(services.required_by(position), at))
            && cx.state.may_run(cx.state.step(service))
        {
            open_for(cx, service, recovered);
            let step = cx.state.step(service);
            if step.state == StepState::Open && !step.was_ready {
                runs::mark_service_ready(cx, service);
            }
        }
    }
}

/// Opens a step that is still waiting because the attempts of its upstream steps were not recovered.
fn open_for(cx: &mut Change<'_>, handle: StepHandle, recovered: &RecoveredAttempt) {
    let step = cx.state.step(handle);
    if step.state != StepState::Waiting {
        return;
    }

    if let Some(entry) = cx.state.entry_of(step) {
        open_for(cx, cx.state.run(step.run).step(entry.position), recovered);
    }

    let step = cx.state.step(handle);
    match (&cx.state.task_spec(step).count, &recovered.origin) {
        (Count::LengthOf { .. } | Count::Param(_) | Count::PerNode, Some(origin)) => {
            runs::open_with_size(cx, handle, origin.step_size.min(cx.state.limits.array));
        }
        _ => runs::open_step(cx, handle),
    }

    // The attempt shows that the steps upstream of this one have succeeded, even if no node remembers them.
    let mut pending = vec![handle];
    while let Some(step) = pending.pop() {
        for upstream in implied_successes(cx, step, recovered) {
            runs::assume_succeeded(cx, upstream, &recovered.labels.task);
            pending.push(upstream);
        }
    }
}

/// Returns the unfinished upstream steps that have no pending recovered attempts, but must have succeeded
/// for this step to start.
fn implied_successes(cx: &Change<'_>, handle: StepHandle, recovered: &RecoveredAttempt) -> Vec<StepHandle> {
    let step = cx.state.step(handle);
    let run = cx.state.run(step.run);
    let spec = cx.state.task_spec(step);

    let is_unknown = |upstream: &StepHandle| {
        let upstream = cx.state.step(*upstream);
        let key = task_key(recovered, &cx.state.task_spec(upstream).name, None);
        let needs_success =
            spec.trigger == Trigger::AllSuccess && !spec.flow.follows_items_of(upstream.position);
        // The tasks of a group that has succeeded may also have been skipped. Either way, they must not run again.
        (needs_success || spec.is_exit())
            && !upstream.is_ended()
            && cx.state.task_spec(upstream).service.is_none()
            && pending_recovered(cx, key).is_none()
    };
    spec.after.iter().map(|position| run.step(*position)).filter(is_unknown).collect()
}
