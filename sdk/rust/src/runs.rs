//! Runs and their tasks: read, cancel, retry, and explain placement. The submodules stream their changes.

pub(crate) mod follow;
pub(crate) mod watch;

use berth_proto::convert::job_spec;
use berth_proto::v1::placement_client::PlacementClient;
use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::{
    CancelRunRequest, GetRunRequest, ListRunsRequest, ListTasksRequest, MarkTaskRequest, PlanReply,
    PlanRequest, RetryRunRequest, RunStatus, RunView, TaskState, TaskView, WhyReply, WhyRequest,
};
use berth_types::job_spec::JobSpec;

use crate::client::pagination::Pages;
use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

/// Selects runs for a list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunFilter {
    /// Only runs of this tenant.
    pub tenant: Option<String>,
    /// Only runs of this job.
    pub job: Option<String>,
    /// Leaves out runs that have ended.
    pub active_only: bool,
    /// Only runs that stand at one of these; empty for all runs.
    pub statuses: Vec<RunStatus>,
    /// Leaves out runs that were over before this instant, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Leaves out runs that were made after this instant; `None` for no end.
    pub until_ms: Option<u64>,
}

/// Selects tasks of a run for a list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFilter {
    /// Only the task with this name in the spec, with all its indexes.
    pub task: Option<String>,
    /// Only the task with this index in each step.
    pub index: Option<u32>,
    /// Only tasks in one of these states; empty for all tasks.
    pub states: Vec<TaskState>,
    /// Leaves out tasks that did not run, succeeded or were cancelled.
    pub failed_only: bool,
    /// Includes the outputs that the tasks have left for later tasks.
    pub with_outputs: bool,
}

/// What to repeat of a run. The default is what failed, with the run's own version of the spec.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retry {
    /// Also these tasks and all that comes after them, even if they succeeded.
    pub from: Vec<String>,
    /// Goes on with the newest version of the job. Its tasks must have the same names, order and
    /// dependencies.
    pub current: bool,
    /// After the run's success, also repeats the runs of other jobs that stand on it.
    pub downstream: bool,
}

impl Client {
    /// A run with its steps.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`] and [`Error::AmbiguousRun`].
    pub async fn run(&self, run: impl Into<RunRef>) -> Result<RunView, Error> {
        self.get_run(run.into(), false).await
    }

    /// The spec from which a run was made, which its job may no longer have. `None` if only a summary of the run is left.
    ///
    /// # Errors
    /// Those of [`Client::run`].
    pub async fn spec_of_run(&self, run: impl Into<RunRef>) -> Result<Option<JobSpec>, Error> {
        let spec = self.get_run(run.into(), true).await?.spec;
        spec.map(job_spec::from_proto).transpose().map_err(|_| Error::Malformed { what: "the spec" })
    }

    async fn get_run(&self, RunRef { run, tenant }: RunRef, with_spec: bool) -> Result<RunView, Error> {
        let request = GetRunRequest { run, tenant, stale_ok: self.stale_ok(), with_spec };
        let reply = self.read(call!(RunsClient::get, request)).await?;
        reply.run.ok_or(Error::Malformed { what: "the run" })
    }

    /// Runs without their steps, newest first.
    pub fn runs(&self, filter: RunFilter) -> Pages<RunView> {
        Pages::new(self, filter, |client, filter, page_token| async move {
            let request = ListRunsRequest {
                tenant: filter.tenant.unwrap_or_default(),
                job: filter.job.unwrap_or_default(),
                active_only: filter.active_only,
                page_size: 0,
                page_token,
                stale_ok: client.stale_ok(),
                statuses: filter.statuses.iter().map(|&status| status.into()).collect(),
                since_ms: filter.since_ms,
                until_ms: filter.until_ms.unwrap_or(0),
            };
            let reply = client.read(call!(RunsClient::list, request)).await?;
            Ok((reply.runs, reply.next_page_token))
        })
    }

    /// The tasks of a run, ordered by step and index.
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
                    page_size: 0,
                    page_token,
                    stale_ok: client.stale_ok(),
                };
                let reply = client.read(call!(RunsClient::list_tasks, request)).await?;
                Ok((reply.tasks, reply.next_page_token))
            },
        )
    }

    /// Begins to cancel a run, and returns its full id. To wait for the end of the run, call
    /// [`Client::wait`].
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`] and [`Error::AmbiguousRun`].
    pub async fn cancel(&self, run: impl Into<RunRef>) -> Result<String, Error> {
        self.cancel_with_key(run, RequestKey::random()).await
    }

    /// Like [`Client::cancel`], with a key of your choice.
    ///
    /// # Errors
    /// Those of [`Client::cancel`].
    pub async fn cancel_with_key(&self, run: impl Into<RunRef>, key: RequestKey) -> Result<String, Error> {
        let RunRef { run, tenant } = run.into();
        let request = CancelRunRequest { run, tenant, key: key.wire() };
        Ok(self.write(key, call!(RunsClient::cancel, request)).await?.run)
    }

    /// Begins a run again that is over, and returns its full id. What succeeded is kept, outputs included. To
    /// wait for the end of the run, call [`Client::wait`].
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`] and [`Error::AmbiguousRun`]. [`Error::Conflict`] says
    /// why the run cannot begin again, for example because nothing in it failed.
    pub async fn retry(&self, run: impl Into<RunRef>, retry: Retry) -> Result<String, Error> {
        self.retry_with_key(run, retry, RequestKey::random()).await
    }

    /// Like [`Client::retry`], with a key of your choice.
    ///
    /// # Errors
    /// Those of [`Client::retry`].
    pub async fn retry_with_key(
        &self,
        run: impl Into<RunRef>,
        retry: Retry,
        key: RequestKey,
    ) -> Result<String, Error> {
        let RunRef { run, tenant } = run.into();
        let Retry { from, current, downstream } = retry;
        let request = RetryRunRequest { run, tenant, key: key.wire(), from, current, downstream };
        Ok(self.write(key, call!(RunsClient::retry, request)).await?.run)
    }

    /// Decides how a task of a run that is over has ended, and returns the run's full id. What waited for the task
    /// goes on. `note` says why, for other people.
    ///
    /// # Errors
    /// Those of [`Client::retry`].
    pub async fn mark_task(
        &self,
        run: impl Into<RunRef>,
        task: &str,
        succeeded: bool,
        note: &str,
        key: RequestKey,
    ) -> Result<String, Error> {
        let RunRef { run, tenant } = run.into();
        let (task, note) = (task.to_owned(), note.to_owned());
        let request = MarkTaskRequest { run, tenant, key: key.wire(), task, succeeded, note };
        Ok(self.write(key, call!(RunsClient::mark_task, request)).await?.run)
    }

    /// Why one task of a run waits, or all of them, and what was preempted.
    ///
    /// # Errors
    /// Those of [`Client::run`].
    pub async fn why(&self, run: &str, task: Option<&str>) -> Result<WhyReply, Error> {
        let task = task.unwrap_or_default().to_owned();
        let request =
            WhyRequest { run: run.to_owned(), tenant: String::new(), task, stale_ok: self.stale_ok() };
        self.read(call!(PlacementClient::why, request)).await
    }

    /// What would happen if a job ran now. Nothing is changed.
    ///
    /// # Errors
    /// Those of every read; also [`Error::Invalid`].
    pub async fn plan(&self, spec: &JobSpec) -> Result<PlanReply, Error> {
        let request = PlanRequest { spec: Some(job_spec::to_proto(spec)), stale_ok: self.stale_ok() };
        self.read(call!(PlacementClient::plan, request)).await
    }
}

/// A run, by its id or a prefix of its id. The prefix must be unique among the runs that the caller sees, or
/// among those of one tenant.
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
    /// Looks only among the runs of this tenant.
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
