//! Reads, cancels and retries runs and their tasks, and explains why they are waiting. The submodules stream
//! changes to runs.

pub(crate) mod follow;
pub(crate) mod watch;

use berth_api::time;
use berth_api::v1::placement_client::PlacementClient;
use berth_api::v1::runs_client::RunsClient;
use berth_api::v1::{
    ApprovalRequest, CancelRunRequest, GetRunRequest, JobSpec, ListRunsRequest, ListTasksRequest,
    MarkTaskRequest, PlanReply, PlanRequest, RetryRunReply, RetryRunRequest, RunStatus, RunView, TaskState,
    TaskView, WhyReply, WhyRequest,
};

use crate::client::idempotency_key::{IdempotencyKey, WriteKey};
use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;

/// A filter for listing runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunFilter {
    /// Only runs of this tenant.
    pub tenant: Option<String>,
    /// Only runs of this job.
    pub job: Option<String>,
    /// Only runs of jobs whose current labels match this selector, such as `team=data`.
    pub selector: Option<String>,
    /// Excludes finished runs.
    pub active_only: bool,
    /// Only runs with one of these statuses. Empty selects all.
    pub statuses: Vec<RunStatus>,
    /// Excludes runs that finished before this Unix time in milliseconds.
    pub since_ms: u64,
    /// Excludes runs created after this time.
    pub until_ms: Option<u64>,
}

/// A filter for listing a run's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFilter {
    /// Only the task with this name, including all its array indexes.
    pub task: Option<String>,
    /// Only this array index of each step.
    pub index: Option<u32>,
    /// Only tasks in one of these states. Empty selects all.
    pub states: Vec<TaskState>,
    /// Excludes tasks that succeeded, were cancelled or did not run.
    pub failed_only: bool,
    /// Includes the tasks' outputs.
    pub with_outputs: bool,
}

/// Options for retrying a run. By default, failed tasks are retried with the run's original spec version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retry {
    /// Also reruns these tasks and their downstream tasks, even if they succeeded.
    pub from: Vec<String>,
    /// Uses the job's latest version. Its tasks must have the same names, order and dependencies.
    pub current: bool,
    /// Once this run succeeds, also reruns the runs of downstream jobs that depend on it.
    pub downstream: bool,
}

/// Options for [`Client::cancel_with_key`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Cancel {
    /// Do not run the `finally` tasks, and stop them if they have started.
    pub skip_finally: bool,
    /// Kill the running tasks without their grace period. Implies `skip_finally`.
    pub force: bool,
}

/// The approval that [`Client::approve`] or [`Client::reject`] decides.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    /// The task's name. [`RunView::approvals`] lists the pending approvals.
    pub task: String,
    /// The task's index. Required if the step has several tasks.
    pub index: Option<u32>,
    /// The reason for the decision, at most 1,000 bytes.
    pub comment: String,
}

impl Client {
    /// Returns a run with its steps.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no run matches, or [`Error::AmbiguousRun`] if several do.
    pub async fn run(&self, run: impl Into<RunRef>) -> Result<RunView, Error> {
        self.get_run(run.into(), false).await
    }

    /// Returns the spec version that a run was created from, or `None` if the run has been compacted to a
    /// summary.
    ///
    /// # Errors
    /// See [`Client::run`].
    pub async fn run_spec(&self, run: impl Into<RunRef>) -> Result<Option<JobSpec>, Error> {
        Ok(self.get_run(run.into(), true).await?.spec)
    }

    async fn get_run(&self, RunRef { run, tenant }: RunRef, with_spec: bool) -> Result<RunView, Error> {
        let request = GetRunRequest { run, tenant, stale_ok: self.stale_ok(), with_spec };
        let reply = self.read(call!(RunsClient::get, request)).await?;
        reply.run.ok_or(Error::Malformed { what: "the run" })
    }

    /// Lists runs without their steps, newest first.
    pub fn runs(&self, filter: RunFilter) -> Pages<RunView> {
        Pages::new(self, filter, |client, filter, page_token| async move {
            let request = ListRunsRequest {
                tenant: filter.tenant.unwrap_or_default(),
                job: filter.job.unwrap_or_default(),
                selector: filter.selector.unwrap_or_default(),
                active_only: filter.active_only,
                page_size: 0,
                page_token,
                stale_ok: client.stale_ok(),
                statuses: filter.statuses.iter().map(|&status| status.into()).collect(),
                since: (filter.since_ms > 0).then_some(time::timestamp(filter.since_ms)),
                until: filter.until_ms.map(time::timestamp),
            };
            let reply = client.read(call!(RunsClient::list, request)).await?;
            Ok((reply.runs, reply.next_page_token))
        })
    }

    /// Lists a run's tasks, sorted by step and index.
    pub fn tasks(&self, run: impl Into<RunRef>, filter: TaskFilter) -> Pages<TaskView> {
        Pages::new(
            self,
            (run.into(), filter),
            |client, (RunRef { run, tenant }, filter), page_token| async move {
                let request = ListTasksRequest {
                    run,
                    tenant,
                    task: filter.task.unwrap_or_default(),
                    index: filter.index,
                    states: filter.states.iter().map(|&state| state.into()).collect(),
                    with_outputs: filter.with_outputs,
                    failed_only: filter.failed_only,
                    page_token,
                    stale_ok: client.stale_ok(),
                    ..ListTasksRequest::default()
                };
                let reply = client.read(call!(RunsClient::list_tasks, request)).await?;
                Ok((reply.tasks, reply.next_page_token))
            },
        )
    }

    /// Requests cancellation of a run and returns its full ID. Use [`Client::wait`] to wait for it to finish.
    ///
    /// # Errors
    /// See [`Client::run`].
    pub async fn cancel(&self, run: impl Into<RunRef>) -> Result<String, Error> {
        self.cancel_with_key(run, Cancel::default(), None).await
    }

    /// Like [`Client::cancel`], with options and an explicit idempotency key.
    pub async fn cancel_with_key(
        &self,
        run: impl Into<RunRef>,
        Cancel { skip_finally, force }: Cancel,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<String, Error> {
        let key = WriteKey::or_random(key);
        let RunRef { run, tenant } = run.into();
        let request = CancelRunRequest { run, tenant, skip_finally, force, idempotency_key: key.wire() };
        Ok(self.write(key, call!(RunsClient::cancel, request)).await?.run)
    }

    /// Retries a finished run. Successful tasks and their outputs are reused, and the reply's `warnings` name
    /// those that may be out of date. Use [`Client::wait`] to wait for the run to finish.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::run`], or [`Error::Conflict`] if the run cannot be retried, for
    /// example because no task failed.
    pub async fn retry(&self, run: impl Into<RunRef>, retry: Retry) -> Result<RetryRunReply, Error> {
        self.retry_with_key(run, retry, None).await
    }

    /// Like [`Client::retry`], with an explicit idempotency key.
    pub async fn retry_with_key(
        &self,
        run: impl Into<RunRef>,
        retry: Retry,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<RetryRunReply, Error> {
        let key = WriteKey::or_random(key);
        let RunRef { run, tenant } = run.into();
        let Retry { from, current, downstream } = retry;
        let request = RetryRunRequest { run, tenant, idempotency_key: key.wire(), from, current, downstream };
        self.write(key, call!(RunsClient::retry, request)).await
    }

    /// Marks a task of a finished run as succeeded or failed, and resumes its downstream tasks. `note`
    /// records the reason. Returns the run's full ID.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn mark_task(
        &self,
        run: impl Into<RunRef>,
        task: &str,
        succeeded: bool,
        note: &str,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<String, Error> {
        let request = MarkTaskRequest { succeeded: Some(succeeded), ..MarkTaskRequest::default() };
        self.mark(run.into(), task, note, request, WriteKey::or_random(key)).await
    }

    /// Marks a task or an index as succeeded, like [`Client::mark_task`], and supplies the outputs that other tasks
    /// read. Each has the form `KEY=VALUE`, and `KEY=` is an empty list.
    ///
    /// # Errors
    /// See [`Client::retry`].
    pub async fn mark_task_with_outputs(
        &self,
        run: impl Into<RunRef>,
        task: &str,
        outputs: &[String],
        note: &str,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<String, Error> {
        let request = MarkTaskRequest {
            succeeded: Some(true),
            outputs: outputs.to_vec(),
            ..MarkTaskRequest::default()
        };
        self.mark(run.into(), task, note, request, WriteKey::or_random(key)).await
    }

    async fn mark(
        &self,
        run: RunRef,
        task: &str,
        note: &str,
        result: MarkTaskRequest,
        key: WriteKey,
    ) -> Result<String, Error> {
        let request = MarkTaskRequest {
            run: run.run,
            tenant: run.tenant,
            idempotency_key: key.wire(),
            task: task.to_owned(),
            note: note.to_owned(),
            ..result
        };
        Ok(self.write(key, call!(RunsClient::mark_task, request)).await?.run)
    }

    /// Approves a task, so that its run continues. Returns the run's full ID.
    ///
    /// # Errors
    /// Fails if the task is not waiting for approval, or if the caller lacks the role that it names.
    pub async fn approve(
        &self,
        run: impl Into<RunRef>,
        decision: Decision,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<String, Error> {
        let key = WriteKey::or_random(key);
        let RunRef { run, tenant } = run.into();
        let Decision { task, index, comment } = decision;
        let request = ApprovalRequest { run, tenant, idempotency_key: key.wire(), task, index, comment };
        Ok(self.write(key, call!(RunsClient::approve, request)).await?.run)
    }

    /// Rejects a task, which fails it. Returns the run's full ID.
    ///
    /// # Errors
    /// Fails if the task is not waiting for approval, or if the caller lacks the role that it names.
    pub async fn reject(
        &self,
        run: impl Into<RunRef>,
        decision: Decision,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<String, Error> {
        let key = WriteKey::or_random(key);
        let RunRef { run, tenant } = run.into();
        let Decision { task, index, comment } = decision;
        let request = ApprovalRequest { run, tenant, idempotency_key: key.wire(), task, index, comment };
        Ok(self.write(key, call!(RunsClient::reject, request)).await?.run)
    }

    /// Explains why a run's tasks (or one task) are waiting, and reports any preemptions.
    ///
    /// # Errors
    /// See [`Client::run`].
    pub async fn why(&self, run: &str, task: Option<&str>) -> Result<WhyReply, Error> {
        let task = task.unwrap_or_default().to_owned();
        let request =
            WhyRequest { run: run.to_owned(), tenant: String::new(), task, stale_ok: self.stale_ok() };
        self.read(call!(PlacementClient::why, request)).await
    }

    /// Simulates placing a job now, without changing anything.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the spec is invalid.
    pub async fn plan(&self, spec: &JobSpec) -> Result<PlanReply, Error> {
        let request = PlanRequest { spec: Some(spec.clone()), stale_ok: self.stale_ok() };
        self.read(call!(PlacementClient::plan, request)).await
    }
}

/// A run ID or ID prefix. A prefix must be unique among the runs visible to the caller, or within the given
/// tenant.
///
/// ```
/// use berth_client::RunRef;
///
/// let anywhere = RunRef::from("3kd9");
/// let of_acme = RunRef::from("3kd9").of_tenant("acme");
/// assert_ne!(anywhere, of_acme);
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RunRef {
    pub(crate) run: String,
    pub(crate) tenant: String,
}

impl RunRef {
    /// Restricts the lookup to one tenant's runs.
    #[must_use]
    pub fn of_tenant(mut self, tenant: impl Into<String>) -> RunRef {
        self.tenant = tenant.into();
        self
    }
}

impl From<&str> for RunRef {
    fn from(run: &str) -> RunRef {
        RunRef { run: run.to_owned(), tenant: String::new() }
    }
}

impl From<String> for RunRef {
    fn from(run: String) -> RunRef {
        RunRef { run, tenant: String::new() }
    }
}

impl From<&String> for RunRef {
    fn from(run: &String) -> RunRef {
        RunRef::from(run.as_str())
    }
}
