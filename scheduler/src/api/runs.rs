//! The `Runs` service: reads, lists, watches, cancels and retries runs.
//!
//! A *run* is one execution of a job, and requests may name it by any unique prefix of its ID. It has a
//! *step* for each task of the spec, and a step has one *task* per array index. An old run is compacted to a
//! summary without steps, so lookups yield either `FoundRun::Detailed` or `FoundRun::Summary`.

mod approval;
mod changed_files;
pub(super) mod compacted;
pub(super) mod list;
mod watch;

use berth_proto::convert::{job_spec, optional_timestamp};
use berth_proto::time;
use berth_proto::v1::runs_server::Runs;
use berth_proto::v1::{self, ErrorCode, RunStatus};
use berth_state::State;
use berth_types::command::{Command, MarkTask, RetryRun, split_item};
use berth_types::id::{RequestId, RunHandle, RunId, StepHandle, TaskHandle};
use berth_types::job_spec::{Count, local_name};
use berth_types::model::OUTPUT_BYTES_MAX;
use berth_types::model::{Step, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use futures_util::StreamExt as _;
use tonic::{Request, Response, Status};

use super::authorize::{Authorized, fill_tenant};
use super::jobs::NOTE_BYTES_MAX;
use super::{
    Api, ReplyStream, allowed_tenants, error_status, invalid, malformed, pagination, parse_enum,
    parse_idempotency_key, render,
};
use crate::auth::{Resource, Scope};
use compacted::CompactedRun;
use list::{Cursor, FoundRun, RunFilter, find_run_by_prefix};
use watch::Selection;

/// Maximum number of tasks examined for one page. A page of a filtered list can therefore be short, or even empty.
const TASKS_SCANNED_MAX: usize = 250_000;
/// Maximum number of tasks that the error for an unknown task names.
const NAMED_TASKS_MAX: usize = 20;
/// Starts a page token that points into the pass over the failed tasks.
const FAILURES_PREFIX: &str = "failed/";
/// The step and index at which the first page of a run's tasks starts.
const FIRST_TASK: (StepHandle, u32) = (StepHandle(0), 0);

#[tonic::async_trait]
impl Runs for Api {
    async fn get(&self, request: Request<v1::GetRunRequest>) -> Result<Response<v1::GetRunReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;

        let run = match find_run_by_prefix(state, &request.run, admitted.scope())? {
            FoundRun::Detailed(handle) => {
                let spec = request.with_spec.then(|| job_spec::to_proto(&state.spec_of_run(handle)));
                let retry_advice = render::retry_advice(state, state.run(handle));
                v1::RunView { spec, retry_advice, ..render::run_with_steps(state, handle) }
            }
            found @ FoundRun::Summary(_) => render::found_run(state, found),
        };

        Ok(Response::new(v1::GetRunReply { run: Some(run), as_of_index: view.applied.index }))
    }

    async fn list(
        &self,
        mut request: Request<v1::ListRunsRequest>,
    ) -> Result<Response<v1::ListRunsReply>, Status> {
        if !request.get_ref().job.is_empty() {
            fill_tenant(&mut request, |request| &mut request.tenant);
        }
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;

        let cursor = Cursor::from_token(&request.page_token).ok_or_else(pagination::invalid_token)?;
        let filter = run_filter(state, &request, admitted.scope(), admitted.caller_scope())?;
        let (runs, next_page_token) = pagination::paginate(
            list::runs(state, &filter, cursor),
            pagination::size(request.page_size),
            |(found, _)| render::found_run(state, *found),
            |(_, cursor)| cursor.to_string(),
        );

        Ok(Response::new(v1::ListRunsReply { runs, next_page_token, as_of_index: view.applied.index }))
    }

    async fn list_tasks(
        &self,
        request: Request<v1::ListTasksRequest>,
    ) -> Result<Response<v1::ListTasksReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        for number in &request.states {
            parse_enum::<v1::TaskState>(*number, "states")?;
        }

        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;
        let (tasks, next_page_token) = match find_run_by_prefix(state, &request.run, admitted.scope())? {
            FoundRun::Detailed(run) => task_page(state, &find_steps(state, run, &request.task)?, &request)?,
            FoundRun::Summary(id) => {
                let catalog = admitted.server.task_logs.segment_source.catalog();
                CompactedRun::new(state, id).task_page(&catalog, &request)?
            }
        };

        Ok(Response::new(v1::ListTasksReply { tasks, next_page_token, as_of_index: view.applied.index }))
    }

    async fn cancel(
        &self,
        request: Request<v1::CancelRunRequest>,
    ) -> Result<Response<v1::CancelRunReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let view = admitted.read(false).await?;
        let run = resolve_run(&view.state, &request.run, &admitted, key)?;

        let command = if request.force {
            Command::KillRun { run }
        } else {
            Command::CancelRun { run, skip_finally: request.skip_finally }
        };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::CancelRunReply { run: run.to_string(), index }))
    }

    async fn retry(
        &self,
        request: Request<v1::RetryRunRequest>,
    ) -> Result<Response<v1::RetryRunReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let key = parse_idempotency_key(&request.idempotency_key)?;

        let view = admitted.read(false).await?;
        let run = resolve_run(&view.state, &request.run, &admitted, key)?;
        if let Some(handle) = view.state.run_with_id(run) {
            for name in &request.from {
                find_steps(&view.state, handle, split_item(name).0)?;
            }
        }

        // If the run builds a time window of a dataset, its downstream jobs are rerun by a repair. A repair
        // can cross tenants, so the command carries those whose jobs the caller may run.
        let has_window = view.state.run_with_id(run).is_some_and(|run| view.state.run(run).target.is_some());
        let repair = if request.downstream && has_window {
            Some(allowed_tenants(admitted.caller_scope(), &view.state)?)
        } else {
            None
        };

        let retry = RetryRun {
            run,
            from: request.from,
            current: request.current,
            downstream: request.downstream,
            repair,
        };
        let (index, _) = admitted.write(key, Command::RetryRun(retry)).await?;

        let after = admitted.read(true).await?;
        let retried = after.state.run_with_id(run).map(|handle| after.state.run(handle));
        let mut warnings = retried.map(|record| after.state.retry_warnings(record)).unwrap_or_default();
        warnings.extend(changed_files::warning(&admitted, &view.state, &after.state, run).await);
        Ok(Response::new(v1::RetryRunReply { run: run.to_string(), index, warnings }))
    }

    async fn mark_task(
        &self,
        request: Request<v1::MarkTaskRequest>,
    ) -> Result<Response<v1::MarkTaskReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let succeeded = request.succeeded.ok_or_else(|| invalid("succeeded", "missing"))?;
        if request.note.len() > NOTE_BYTES_MAX {
            return Err(invalid("note", "must be at most 1,000 bytes"));
        }

        let view = admitted.read(false).await?;
        let run = resolve_run(&view.state, &request.run, &admitted, key)?;
        if let Some(handle) = view.state.run_with_id(run) {
            approval::check_may_decide(&view.state, &admitted, handle, split_item(&request.task).0)?;
        }

        let v1::MarkTaskRequest { task, note, outputs, .. } = request;
        if outputs.iter().map(|line| line.len() + 1).sum::<usize>() > OUTPUT_BYTES_MAX {
            return Err(invalid("outputs", "must be at most 64 KiB in total"));
        }

        let mark = MarkTask { run, task, succeeded, note, outputs };
        let (index, _) = admitted.write(key, Command::MarkTask(mark)).await?;
        Ok(Response::new(v1::MarkTaskReply { run: run.to_string(), index }))
    }

    async fn approve(
        &self,
        request: Request<v1::ApprovalRequest>,
    ) -> Result<Response<v1::ApprovalReply>, Status> {
        approval::decide(self, request, true).await
    }

    async fn reject(
        &self,
        request: Request<v1::ApprovalRequest>,
    ) -> Result<Response<v1::ApprovalReply>, Status> {
        approval::decide(self, request, false).await
    }

    type WatchStream = ReplyStream<v1::WatchRunsReply>;

    async fn watch(
        &self,
        mut request: Request<v1::WatchRunsRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if !request.get_ref().job.is_empty() {
            fill_tenant(&mut request, |request| &mut request.tenant);
        }
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        if request.until_ended && (request.run.is_empty() || request.after.is_some()) {
            return Err(invalid("until_ended", "requires `run`, and cannot be set with `after`"));
        }

        let view = admitted.read(false).await?;
        let selection = Selection::new(&view.state, &request, admitted.scope(), admitted.caller_scope())?;
        let after = request
            .after
            .map(|id| berth_types::command::event::EventId { index: id.index, ordinal: id.ordinal });

        // After the linearizable read above, this member has applied the last event that the client saw,
        // unless that event came from a different cluster history.
        let stream = watch::stream(admitted.server.log.views(), selection, after);
        let stream = stream.take_until(admitted.revoked()).boxed();
        Ok(Response::new(if request.until_ended { watch::until_ended(stream) } else { stream }))
    }
}

/// Resolves the ID of the run that a request modifies.
fn resolve_run(
    state: &State,
    run: &str,
    admitted: &Authorized<'_>,
    key: Option<RequestId>,
) -> Result<RunId, Status> {
    match find_run_by_prefix(state, run, admitted.scope()) {
        Ok(found) => Ok(found.id(state)),
        // This may be a retry of a request whose run has since been deleted. The original reply still
        // applies.
        Err(error) => find_replayed_run(state, run, key.map(|key| admitted.scoped_key(key))).ok_or(error),
    }
}

/// Returns the ID of a deleted run if a request with this idempotency key is still recorded. `run` must be a
/// full ID.
fn find_replayed_run(state: &State, run: &str, key: Option<RequestId>) -> Option<RunId> {
    let run: RunId = run.parse().ok()?;
    state.tables().requests().get(&key?)?;
    (!state.has_run(run)).then_some(run)
}

/// Returns the run's step with this name, the steps of the group with this name, or all steps if the name is empty.
pub(super) fn find_steps(state: &State, run: RunHandle, name: &str) -> Result<Vec<StepHandle>, Status> {
    let record = state.run(run);
    let handle = |step: &Step| record.step(step.position);
    if name.is_empty() {
        return Ok(state.task_steps(record).map(handle).collect());
    }

    let (position, task) = state.spec(record.spec).task(name).ok_or_else(|| {
        let names = || state.task_steps(record).map(|step| state.task_spec(step).name.as_str());
        let remedy = match names().find(|full| local_name(full) == name) {
            Some(full) => format!("did you mean `{full}`?"),
            None => format!("available tasks: {}", Vec::from_iter(names().take(NAMED_TASKS_MAX)).join(", ")),
        };
        error_status(ErrorCode::UnknownTask, format!("task `{name}` not found in this run; {remedy}"))
    })?;

    // A group's name resolves to its exit, an internal step that follows all of the group's members.
    let step = record.step(position);
    Ok(if task.is_exit() { state.members_of(state.step(step)).map(handle).collect() } else { vec![step] })
}

/// One of the two scans of [`task_page`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Failures,
    Rest,
}

/// Where a scan of a run's tasks stands.
#[derive(Clone, Copy)]
struct TaskPosition {
    pass: Pass,
    step: StepHandle,
    index: u32,
}

impl TaskPosition {
    fn token(self) -> String {
        let prefix = if self.pass == Pass::Failures { FAILURES_PREFIX } else { "" };
        format!("{prefix}{}/{}", self.step, self.index)
    }
}

/// Returns a page of the tasks of these steps, and the next page token. One pass finds the failed tasks if they
/// are requested alone or first, and a second pass finds the rest.
///
/// The token says where to continue. `failed/7/20` resumes the first pass at index 20 of step 7, with the
/// whole second pass still to come. `7/20` resumes the second pass there.
fn task_page(
    state: &State,
    steps: &[StepHandle],
    request: &v1::ListTasksRequest,
) -> Result<(Vec<v1::TaskView>, String), Status> {
    let is_split = request.failed_only || request.failures_first;
    let (failures_from, rest_from) = match request.page_token.strip_prefix(FAILURES_PREFIX) {
        Some(token) => (Some(parse_task_token(token)?), FIRST_TASK),
        None => (request.page_token.is_empty().then_some(FIRST_TASK), parse_task_token(&request.page_token)?),
    };

    let scan = |pass: Pass, start| {
        let sizes = steps.iter().filter_map(move |handle| {
            let step = state.tables().steps().get(*handle)?;
            let is_skipped = request.skip_arrays && state.task_spec(step).count != Count::Single;

            // Only the first `opened` tasks have a record, so no later one can have run and failed.
            let size = if pass == Pass::Failures { step.opened } else { step.size };
            (!is_skipped).then_some((*handle, size))
        });
        indexes_from(sizes, request.index, start).map(move |(step, index)| TaskPosition { pass, step, index })
    };
    let failures_pass = if is_split { failures_from.map(|start| scan(Pass::Failures, start)) } else { None };
    let rest_pass = if request.failed_only { None } else { Some(scan(Pass::Rest, rest_from)) };
    let mut positions = failures_pass.into_iter().chain(rest_pass).flatten();

    let tasks = positions.by_ref().take(TASKS_SCANNED_MAX).filter_map(|position| {
        let TaskPosition { pass, step, index } = position;
        let task = state.step(step).task(index);
        if is_split && has_failed(state, task) != (pass == Pass::Failures) {
            return None;
        }
        let view = render::task(state, step, task, request.with_outputs)?;
        (request.states.is_empty() || request.states.contains(&view.state)).then_some((position, view))
    });

    let (tasks, token) = pagination::paginate(
        tasks,
        pagination::size(request.page_size),
        |(position, view)| render::with_value(state, position.step, view.clone()),
        |(position, _)| position.token(),
    );
    if !token.is_empty() {
        return Ok((tasks, token));
    }

    // The page is not full, but the scan may have reached its limit before the last task.
    Ok((tasks, positions.next().map(TaskPosition::token).unwrap_or_default()))
}

/// Returns `true` if a task ran and failed. Skipped, cancelled and upstream-failed tasks do not count.
fn has_failed(state: &State, task: TaskHandle) -> bool {
    match state.tables().tasks().get(task).map(|task| &task.state) {
        Some(TaskState::Ended(
            EndReason::Cancelled(_) | EndReason::Skipped(_) | EndReason::UpstreamFailed,
        )) => false,
        Some(TaskState::Ended(reason)) => !reason.is_success(),
        Some(TaskState::Blocked(_) | TaskState::Ready | TaskState::Live | TaskState::Backoff { .. })
        | None => false,
    }
}

/// Parses the page token `STEP/INDEX`. Task handles cannot serve as page tokens, because they are assigned when a
/// step opens, and steps can open in any order.
fn parse_task_token(token: &str) -> Result<(StepHandle, u32), Status> {
    if token.is_empty() {
        return Ok(FIRST_TASK);
    }

    let (step, index) = token.split_once('/').ok_or_else(pagination::invalid_token)?;
    match (step.parse(), index.parse()) {
        (Ok(step), Ok(index)) => Ok((StepHandle(step), index)),
        _ => Err(pagination::invalid_token()),
    }
}

/// Iterates over the task indexes of these steps from `start` on. `only` restricts each step to that one
/// index.
fn indexes_from(
    sizes: impl Iterator<Item = (StepHandle, u32)>,
    only: Option<u32>,
    start: (StepHandle, u32),
) -> impl Iterator<Item = (StepHandle, u32)> {
    let (first_step, first) = start;
    sizes.filter(move |(step, _)| *step >= first_step).flat_map(move |(step, size)| {
        let first = if step == first_step { first } else { 0 };
        let indexes = only.map_or(first..size, |only| first.max(only)..size.min(only.saturating_add(1)));
        indexes.map(move |index| (step, index))
    })
}

fn run_filter<'a>(
    state: &State,
    request: &v1::ListRunsRequest,
    scope: &'a Scope,
    visible: &'a Scope,
) -> Result<RunFilter<'a>, Status> {
    let job = if request.job.is_empty() {
        None
    } else {
        Some(super::jobs::find_job(state, scope, &request.job).or_else(|not_found| {
            // Fall back to a deleted job, because its runs are retained for a while.
            super::jobs::find_deleted_job(state, scope, &request.job).ok_or(not_found)
        })?)
    };

    let mut statuses = request.statuses.iter().copied().map(parse_status).collect::<Result<Vec<_>, _>>()?;
    if request.active_only {
        statuses = vec![RunStatus::Waiting, RunStatus::Running];
    }

    let since = Timestamp(time::timestamp_ms(request.since));
    let until = optional_timestamp(request.until, "until").map_err(malformed)?.unwrap_or(Timestamp::MAX);
    let selector = super::jobs::list::parse_selector(&request.selector)?;

    // The runs of a template are in the children of the tenant that the request names.
    let template = job.filter(|job| state.is_template(*job));
    let (scope, job) = if template.is_some() { (visible, None) } else { (scope, job) };
    Ok(RunFilter { scope, job, template, selector, statuses, since, until })
}

/// Parses a status by which runs can be filtered.
fn parse_status(number: i32) -> Result<RunStatus, Status> {
    let status: RunStatus = parse_enum(number, "statuses")?;
    if matches!(
        status,
        RunStatus::Unspecified | RunStatus::Cancelling | RunStatus::Stale | RunStatus::Expired
    ) {
        return Err(invalid("statuses", "must be waiting, running, succeeded, failed, cancelled or skipped"));
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_page_resumes_within_step() {
        let list = |only, token| -> Vec<(u64, u32)> {
            let sizes = [(StepHandle(4), 1), (StepHandle(5), 3), (StepHandle(6), 2)];
            indexes_from(sizes.into_iter(), only, parse_task_token(token).unwrap())
                .map(|(step, index)| (step.0, index))
                .collect()
        };

        assert_eq!(list(None, "").len(), 6);
        assert_eq!(list(None, "5/2"), [(5, 2), (6, 0), (6, 1)]);
        assert_eq!(list(Some(1), ""), [(5, 1), (6, 1)]);
    }

    #[test]
    fn rejects_malformed_task_tokens() {
        for token in ["nonsense", "1", "1/", "a/1", "1/-1"] {
            assert!(parse_task_token(token).is_err(), "{token}");
        }
    }
}
