//! Child runs. Results travel up and cancellations travel down through [`WorkItem::SyncChild`], so neither recurses.
//!
//! A `job` task starts a run of another job, its child, and waits for the result unless it is detached. When
//! the child ends or the task must stop, a work item is queued, and `sync_child` then updates the other side.
//!
//! A parent keeps its semaphore permits while it waits, so starting a child can deadlock. `start_child` fails
//! the task instead if a bounded search finds that:
//!
//! - The child needs a semaphore that the parent or a waiting ancestor holds.
//! - The child has to run after the job of the parent or of a waiting ancestor.
//! - There is a longer cycle. For example, run A holds `x` and its child needs `y`, while run B holds `y` and
//!   its child needs `x`.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::{JobHandle, RunId, TaskHandle, TenantHandle};
use berth_types::job_spec;
use berth_types::job_spec::{ChildJob, JobSpec, JoinPolicy, UpstreamResult, Values};
use berth_types::model::{
    ChildStop, ControlSubject, OUTPUT_BYTES_MAX, Outputs, Run, RunCause, RunState, WorkItem,
};
use berth_types::reason::EndReason;

use super::lifecycle::{complete_control_task, end_control_task};
use super::{run_of_task, with_waiting_ancestors};
use crate::State;
use crate::runs::admission::provides;
use crate::runs::outcomes::Timezone;
use crate::runs::outputs::check_known;
use crate::runs::run::kill::kill_attempts_of;
use crate::runs::run::stop::{Termination, terminate_run};
use crate::runs::run::{RunRequest, check_waiting_runs, request_run_with_id, run_id, spend_on_steps};
use crate::runs::semaphores::Holder;
use crate::runs::templates::check_runnable;
use crate::store::Change;

/// The maximum number of ancestors of a run.
const DEPTH_MAX: usize = 8;
/// The maximum number of job dependencies that are followed in search of a deadlock.
const DEPENDENCIES_SEARCHED_MAX: usize = 10_000;
/// The length of the longest cycle of semaphores that is detected, and the number of each run's child runs that are examined.
const CYCLE_DEPTH_MAX: usize = 16;
const CYCLE_CHILDREN_MAX: usize = 16;
/// Copying this many bytes of outputs costs about as much as reading a record.
const OUTPUT_BYTES_PER_READ: usize = 16;

/// Requests the child run for a new attempt of a task, unless that run already exists.
pub(super) fn start_child(
    cx: &mut Change<'_>,
    task: TaskHandle,
    spec: &ChildJob,
    params: Values,
) -> Result<ControlSubject, String> {
    let parent = run_of_task(cx.state, task).clone();
    let job = cx.state.job_named(cx.state.job(parent.job).tenant, &spec.name);
    let job = job.ok_or("it does not exist; register it with `berth job apply`")?;

    let cause = RunCause::Parent { run: parent.id, root: parent.root_cause() };
    let run =
        retried_child(cx.state, task, job, &params).unwrap_or_else(|| child_id(cx.state, task, job, cause));

    if !cx.state.has_run(run) {
        let child = cx.state.spec(cx.state.job(job).spec);
        // Checking a parameter reads all of its options.
        let options: usize = child.params.iter().map(|param| param.options.len()).sum();
        cx.spend_on_reads(child.tasks.len() + options);

        check_child(cx.state, &parent, job, spec, &params)?;
        if !spec.detached {
            let mut reads = 0;
            let checked = check_no_deadlock(cx.state, &parent, job, &mut reads);
            cx.spend_on_reads(reads);
            checked?;
        }
        check_waiting_runs(cx, job).map_err(|rejection| rejection.to_string())?;

        let request = RunRequest {
            params,
            ad_hoc: parent.ad_hoc,
            moved_to: parent.moved_start(),
            timezone: Timezone::Inherited(parent.timezone),
            // The parent decides what follows. This also rules out cycles through `after`.
            no_downstream: true,
            ..RunRequest::new(cause, parent.logical_date)
        };
        request_run_with_id(cx, run, job, request);
    }

    // A child that has already finished will not wake this task, so queue the update here.
    if !spec.detached && cx.state.run_result(run).is_some() {
        cx.enqueue_work(WorkItem::SyncChild(task));
    }
    Ok(ControlSubject::Child { run, stop: None })
}

/// Ends a task whose child run has finished, or stops the child run of a task that must stop.
pub(crate) fn sync_child(cx: &mut Change<'_>, task: TaskHandle) {
    let subject = cx.state.live_control_attempt(task).map(|attempt| attempt.subject.clone());
    let Some(ControlSubject::Child { run, stop }) = subject else { return };
    let child = cx.state.run_with_id(run);
    if let Some(child) = child {
        spend_on_steps(cx, child);
    }

    let result = cx.state.run_result(run);
    let unfinished_child = if result.is_none() { child } else { None };

    // `stop` is set once the task has been told to stop. It holds the task's end reason, and how harshly to
    // stop the child. A child that succeeds nevertheless makes the task succeed.
    match (unfinished_child, stop) {
        (Some(_), None) => {}
        (Some(child), Some((_, how))) => {
            let by = format!("parent run {}", run_of_task(cx.state, task).id);
            let skip_finally = how >= ChildStop::SkipFinally;
            terminate_run(cx, child, &by, Termination::Cancel { skip_finally });
            if how == ChildStop::Kill {
                kill_attempts_of(cx, child);
            }
        }
        (None, _) if result.is_some_and(EndReason::is_success) => {
            let outputs = child_outputs(cx, task, run);
            complete_control_task(cx, task, outputs);
        }
        (None, Some((reason, _))) => end_control_task(cx, task, reason),
        (None, None) if let Some(by) = rejecter_of(cx.state, run) => {
            end_control_task(cx, task, EndReason::Rejected(by.into()));
        }
        (None, None) => {
            let result = result.map_or_else(|| "its result has expired".to_owned(), EndReason::to_string);
            end_control_task(cx, task, EndReason::ChildFailed(format!("run {run}: {result}").into()));
        }
    }
}

/// Collects the outputs that a task takes from its successful child run.
fn child_outputs(cx: &mut Change<'_>, task: TaskHandle, child: RunId) -> Result<Outputs, String> {
    let state = &*cx.state;
    let spec = state.task_spec(state.step(state.task(task).step)).child_job();
    let Some(source) = spec.and_then(|spec| spec.outputs_from.clone()) else {
        return Ok(Outputs::default());
    };

    let error = |cause: &str| format!("cannot take the outputs of task `{source}` from run {child}: {cause}");
    let run = state.run(state.run_with_id(child).ok_or_else(|| error("they have expired"))?);
    let (position, _) = state.spec(run.spec).task(&source).ok_or_else(|| error("it has no such task"))?;

    check_known(state, state.step(run.step(position)), None).map_err(|cause| error(&cause.to_string()))?;

    let mut merged = Outputs::default();
    let mut bytes = 0;
    for outputs in state.outputs_of(state.step(run.step(position))) {
        bytes += outputs.bytes() as usize;
        if bytes > OUTPUT_BYTES_MAX {
            break;
        }
        merged.append(outputs).map_err(|cause| error(&cause))?;
    }

    cx.spend_on_reads(usize::from(position) + bytes / OUTPUT_BYTES_PER_READ);
    if bytes > OUTPUT_BYTES_MAX {
        Err(error(&format!("they exceed {OUTPUT_BYTES_MAX} bytes")))
    } else {
        Ok(merged)
    }
}

/// Derives a child run's ID from names and numbers that survive a restore, so that a restored parent finds the
/// child runs that were recovered from the nodes.
fn child_id(state: &State, handle: TaskHandle, job: JobHandle, cause: RunCause) -> RunId {
    let task = state.task(handle);
    let mut hash = blake3::Hasher::new();
    hash.update(&run_id(state, job, cause, run_of_task(state, handle).logical_date).0.to_le_bytes());
    hash.update(&task.index.to_le_bytes()).update(&task.attempts.to_le_bytes());
    hash.update(state.task_spec(state.step(task.step)).name.as_bytes());
    RunId(u128::from_le_bytes(hash.finalize().as_bytes()[..16].try_into().expect("16 of 32 bytes")))
}

/// Returns the user who rejected an approval of a finished run, unless the run tolerates that.
fn rejecter_of(state: &State, run: RunId) -> Option<String> {
    let steps = state.run_with_id(run).into_iter().flat_map(|run| state.task_steps(state.run(run)));
    let failures = steps.filter(|step| !state.is_tolerated(step));
    let mut reasons =
        state.run_result(run).into_iter().chain(failures.filter_map(|step| step.first_failure.as_ref()));
    reasons.find(|reason| matches!(reason, EndReason::Rejected(_))).map(|reason| reason.text().to_owned())
}

/// Returns the child run of the task's previous attempt if a user has retried it, and it has not failed again.
fn retried_child(state: &State, task: TaskHandle, job: JobHandle, params: &Values) -> Option<RunId> {
    let previous = state.control_attempt(task)?;
    let child = state.run(state.run_with_id(previous.child()?)?);
    let (_, attempt_ended) = previous.ended.as_ref()?;

    let is_retried = child.retries.as_ref()?.at >= *attempt_ended;
    let is_same_work = child.job == job && child.params.as_deref().unwrap_or(&Values::new()) == params;
    (is_retried && is_same_work && state.run_result(child.id).is_none_or(EndReason::is_success))
        .then_some(child.id)
}

/// Checks that a new run of `job` is valid and not recursive.
fn check_child(
    state: &State,
    parent: &Run,
    job: JobHandle,
    request: &ChildJob,
    params: &Values,
) -> Result<(), String> {
    let spec = state.spec(state.job(job).spec);
    if !state.job(job).enabled {
        return Err("it is stopped; run `berth job resume` to start it again".to_owned());
    }
    check_runnable(state, job).map_err(|rejection| rejection.to_string())?;
    if let Some(error) = request.mismatch(spec).or_else(|| job_spec::params_error(&spec.params, params)) {
        return Err(error);
    }

    // An ancestor that does not wait for its child may have been compacted.
    let find = |id: RunId| match state.run_with_id(id).map(|run| state.run(run)) {
        Some(run) => Some((id, run.job, run.cause)),
        None => state.tables.summaries().get(&id).map(|summary| (id, summary.job, summary.cause)),
    };
    let ancestors = std::iter::successors(find(parent.id), |(.., cause)| find(cause.parent()?));

    for (depth, (id, ancestor, _)) in ancestors.enumerate() {
        if ancestor == job {
            return Err(format!("its run {id} is an ancestor of this one, and jobs cannot be recursive"));
        }
        if depth >= DEPTH_MAX {
            return Err(format!("child runs can be nested at most {DEPTH_MAX} levels deep"));
        }
    }
    Ok(())
}

/// Checks that a new run of `child` would not wait for permits whose holders wait, through their own child runs, for
/// those of the `waiting` runs. Adds the cost to `reads`.
fn check_no_semaphore_cycle(
    state: &State,
    waiting: &[&Run],
    child: JobHandle,
    reads: &mut usize,
) -> Result<(), String> {
    let holders = waiting.iter().filter(|run| !state.spec(run.spec).semaphores.is_empty());
    let mut search =
        CycleSearch { state, stuck: holders.map(|run| (run.id, Some(Vec::new()))).collect(), reads };
    if search.stuck.is_empty() {
        return Ok(());
    }

    let job = state.job(child);
    match search.blocked_by(job.tenant, state.spec(job.spec).all_semaphores(), 0) {
        // A path of length 1 is a semaphore that an ancestor holds, which `check_semaphores_not_held`
        // reports.
        Some(cycle) if cycle.len() > 1 => Err(format!(
            "it would deadlock: it {}; have the jobs acquire their semaphores in one order",
            cycle.join(", whose child run ")
        )),
        Some(_) | None => Ok(()),
    }
}

/// Checks that neither a new run of `child`, nor an upstream run that it needs, would wait for a run that waits for
/// it. Adds the cost to `reads`.
fn check_no_deadlock(state: &State, parent: &Run, child: JobHandle, reads: &mut usize) -> Result<(), String> {
    let waiting: Vec<&Run> = with_waiting_ancestors(state, parent).collect();
    check_no_semaphore_cycle(state, &waiting, child, reads)?;

    // Visit the child's job, and transitively the upstream jobs that have yet to succeed for the parent's
    // date.
    let mut pending = vec![child];
    let mut seen = BTreeSet::new();
    let mut followed = 0;
    while let Some(job) = pending.pop() {
        let record = state.job(job);
        let spec = state.spec(record.spec);
        let subject =
            if job == child { "it".to_owned() } else { format!("its upstream job `{}`", record.name) };

        check_semaphores_not_held(state, &waiting, spec, &subject, reads)?;

        let Some(after) = &spec.after else { continue };
        let needs_dates =
            after.join == JoinPolicy::Window || (after.join == JoinPolicy::SameRun && !parent.ad_hoc);
        if job == child && !(needs_dates && after.on == UpstreamResult::Succeeded) {
            continue;
        }

        followed += after.jobs.len();
        if followed > DEPENDENCIES_SEARCHED_MAX {
            return Err(format!(
                "it has over {DEPENDENCIES_SEARCHED_MAX} unmet dependencies; run its upstream jobs first"
            ));
        }

        for name in &after.jobs {
            *reads += 1 + after.tasks_of(name).len();
            let Some(upstream) = state.job_named(record.tenant, name) else { continue };
            if provides(state, upstream, parent.logical_date, after) {
                continue;
            }

            if waiting.iter().any(|run| run.job == upstream) {
                return Err(format!(
                    "{subject} runs after job `{name}`, which would wait for it; change `after`, or set `wait: false`"
                ));
            }
            if seen.insert(upstream) {
                pending.push(upstream);
            }
        }
    }
    Ok(())
}

/// Checks that none of the `waiting` runs holds a semaphore that `spec` needs. `subject` names the job in the error.
fn check_semaphores_not_held(
    state: &State,
    waiting: &[&Run],
    spec: &JobSpec,
    subject: &str,
    reads: &mut usize,
) -> Result<(), String> {
    for run in waiting {
        let id = run.id;
        let held = &state.spec(run.spec).semaphores;
        if held.is_empty() {
            continue;
        }

        *reads += spec.tasks.len();
        if let Some((name, _)) = spec.all_semaphores().find(|(name, _)| held.contains_key(*name)) {
            return Err(format!(
                "{subject} needs semaphore `{name}`, which run {id} holds while it waits; remove it from one of the jobs"
            ));
        }
    }
    Ok(())
}

/// A depth-first search of the graph of runs that wait for child runs, which wait for permits, which runs hold.
struct CycleSearch<'a> {
    state: &'a State,
    /// The visited runs. `Some` means that the run cannot finish before the new child does, and holds the
    /// chain of waits for the error message. The child's ancestors start out with an empty chain. `None`
    /// means that no such chain was found, or that the run is still being visited.
    stuck: BTreeMap<RunId, Option<Vec<String>>>,
    reads: &'a mut usize,
}

impl CycleSearch<'_> {
    /// Returns the path for one of the `needed` semaphores, if runs that can never finish leave too few of its permits.
    fn blocked_by<'n>(
        &mut self,
        tenant: TenantHandle,
        needed: impl Iterator<Item = (&'n String, &'n u32)>,
        depth: usize,
    ) -> Option<Vec<String>> {
        let state = self.state;
        for (name, permits) in needed {
            let mut available = state.total_permits(tenant, name);
            for (holder, held) in state.semaphore_holders(tenant, name) {
                // Runs are listed first. The remaining holders are attempts, which never wait for a child
                // run.
                let Holder::Run(run) = holder else { break };
                let run = state.run(run);
                let Some(rest) = self.path_from(run, depth) else { continue };

                available = available.saturating_sub(held.into());
                if available < u64::from(*permits) {
                    let step =
                        format!("needs `{name}`, held by run {} of `{}`", run.id, state.job(run.job).name);
                    return Some([vec![step], rest].concat());
                }
            }
        }
        None
    }

    /// Returns the path from a run to the start of the search, if the run can never finish.
    fn path_from(&mut self, run: &Run, depth: usize) -> Option<Vec<String>> {
        if let Some(known) = self.stuck.get(&run.id) {
            return known.clone();
        }
        self.stuck.insert(run.id, None);

        let state = self.state;
        *self.reads += usize::from(run.steps);
        if depth > CYCLE_DEPTH_MAX || *self.reads > DEPENDENCIES_SEARCHED_MAX {
            return None;
        }

        let steps = || run.step_handles().map(|step| state.step(step)).filter(|step| !step.is_ended());
        let calls = steps().filter(|step| state.task_spec(step).child_job().is_some());
        let tasks = calls.flat_map(|step| state.index.open_tasks_of(step)).take(CYCLE_CHILDREN_MAX);
        let children = tasks.filter_map(|task| state.run_with_id(state.live_control_attempt(task)?.child()?));
        let path =
            children.map(|child| state.run(child)).find_map(|child| self.path_from_child(child, depth + 1));

        self.stuck.insert(run.id, path.clone());
        path
    }

    /// Like [`CycleSearch::path_from`], for a child run, which may also wait for permits itself.
    fn path_from_child(&mut self, child: &Run, depth: usize) -> Option<Vec<String>> {
        let state = self.state;
        *self.reads += usize::from(child.steps);

        let unfinished = child.step_handles().map(|step| state.step(step)).filter(|step| !step.is_ended());
        let of_tasks = unfinished.flat_map(|step| &state.task_spec(step).placement.semaphores);

        let tenant = state.job(child.job).tenant;
        let path = if matches!(child.state, RunState::Waiting(_)) {
            let of_run = state.spec(child.spec).semaphores.iter();
            self.blocked_by(tenant, of_run.chain(of_tasks), depth)
        } else {
            // A run that has started already holds its own semaphores.
            self.blocked_by(tenant, of_tasks, depth)
        };
        path.or_else(|| self.path_from(child, depth))
    }
}
