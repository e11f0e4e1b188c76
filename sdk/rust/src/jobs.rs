//! Jobs: submit, stop, read, and trigger by events. The submodules cover specs, uploads, backfills and lineage.

pub(crate) mod backfill;
pub(crate) mod lineage;
pub(crate) mod spec;
pub(crate) mod upload;

use berth_proto::convert;
use berth_proto::v1::events_client::EventsClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::{
    DeleteJobRequest, EmitReply, EmitRequest, EmitSignedRequest, GetJobRequest, JobView, ListEventsReply,
    ListEventsRequest, ListJobsRequest, Pause, PauseJobRequest, StopJobRequest, SubmitRequest,
};
use berth_types::job_spec::JobSpec;

use crate::client::pagination::Pages;
use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;
use crate::jobs::spec::too_large;

/// The number of decisions about due instants that come with a job.
const OUTCOMES_SHOWN: u32 = 20;

/// What to submit: a spec, the start of a run, or both in one command.
///
/// ```no_run
/// # async fn example(client: berth_client::Client, spec: berth_client::JobSpec) -> Result<(), berth_client::Error> {
/// use berth_client::{RequestKey, Submit};
///
/// client.submit(Submit::spec(spec.clone())).await?; // register only
/// client.submit(Submit::spec(spec).start()).await?; // register and run
/// let key = RequestKey::new(*b"nightly-20260731"); // known after a restart of this program too
/// client.submit(Submit::job("acme", "nightly").start().key(key)).await?; // run the job as it is
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct Submit {
    tenant: String,
    job: String,
    spec: Option<Box<JobSpec>>,
    start: bool,
    key: Option<RequestKey>,
    params: Vec<(String, String)>,
    as_of_ms: Option<u64>,
    alone: bool,
}

/// The result of a submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Submitted {
    /// The present version of the job.
    pub version: u64,
    /// Whether the spec differed from the registered one.
    pub changed: bool,
    /// The id of the started run; `None` if none was started.
    pub run: Option<String>,
    /// The index of the command in the log.
    pub index: u64,
}

impl Submit {
    /// Registers this spec.
    pub fn spec(spec: JobSpec) -> Submit {
        let (tenant, job) = (spec.tenant.clone(), spec.name.clone());
        Submit { tenant, job, spec: Some(Box::new(spec)), ..Submit::default() }
    }

    /// Uses the registered job. Call [`Submit::start`] too.
    pub fn job(tenant: impl Into<String>, job: impl Into<String>) -> Submit {
        Submit { tenant: tenant.into(), job: job.into(), ..Submit::default() }
    }

    /// The name of the job, as `TENANT/NAME`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.tenant, self.job)
    }

    /// Also starts a run.
    #[must_use]
    pub fn start(mut self) -> Submit {
        self.start = true;
        self
    }

    /// Gives the run's parameter this value.
    #[must_use]
    pub fn param(mut self, name: impl Into<String>, value: impl Into<String>) -> Submit {
        self.params.push((name.into(), value.into()));
        self
    }

    /// Starts the run for this instant, in milliseconds since the Unix epoch, instead of now.
    #[must_use]
    pub fn as_of(mut self, instant_ms: u64) -> Submit {
        self.as_of_ms = Some(instant_ms);
        self
    }

    /// The run starts no jobs that follow this one.
    #[must_use]
    pub fn alone(mut self) -> Submit {
        self.alone = true;
        self
    }

    /// Uses this key instead of a random one.
    #[must_use]
    pub fn key(mut self, key: RequestKey) -> Submit {
        self.key = Some(key);
        self
    }
}

impl Client {
    /// Registers a job, starts a run of it, or both at once.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`], [`Error::NeverFits`] and [`Error::NotFound`] for the
    /// tenant or job.
    pub async fn submit(&self, submit: Submit) -> Result<Submitted, Error> {
        if let Some(violation) = submit.spec.as_deref().and_then(too_large) {
            return Err(Error::Invalid { message: violation.message.clone(), violations: vec![violation] });
        }
        let key = submit.key.unwrap_or_else(RequestKey::random);
        let request = SubmitRequest {
            tenant: submit.tenant,
            job: submit.job,
            spec: submit.spec.as_deref().map(convert::job_spec::to_proto),
            start: submit.start,
            key: key.wire(),
            params: submit.params.into_iter().collect(),
            as_of_ms: submit.as_of_ms,
            alone: submit.alone,
        };
        let reply = self.write(key, call!(JobsClient::submit, request)).await?;
        let run = (!reply.run.is_empty()).then_some(reply.run);
        Ok(Submitted { version: reply.version, changed: reply.changed, run, index: reply.index })
    }

    /// Disables a job's schedule and cancels its active runs. The job can be submitted again.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn stop_job(&self, tenant: &str, job: &str) -> Result<(), Error> {
        self.stop_job_with_key(tenant, job, RequestKey::random()).await
    }

    /// Like [`Client::stop_job`], with a key of your choice.
    ///
    /// # Errors
    /// Those of [`Client::stop_job`].
    pub async fn stop_job_with_key(&self, tenant: &str, job: &str, key: RequestKey) -> Result<(), Error> {
        let request = StopJobRequest { tenant: tenant.to_owned(), job: job.to_owned(), key: key.wire() };
        self.write(key, call!(JobsClient::stop, request)).await.map(drop)
    }

    /// Suspends a job's schedule. Active runs go on. Without `until`, somebody has to resume the job.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn pause_job(
        &self,
        tenant: &str,
        job: &str,
        note: &str,
        until_ms: Option<u64>,
    ) -> Result<(), Error> {
        let pause = Pause { note: note.to_owned(), until_ms, ..Pause::default() };
        self.set_pause(tenant, job, Some(pause)).await
    }

    /// Lets the schedule of a paused job go on from now. What passed during the pause is not caught up with.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn resume_job(&self, tenant: &str, job: &str) -> Result<(), Error> {
        self.set_pause(tenant, job, None).await
    }

    async fn set_pause(&self, tenant: &str, job: &str, pause: Option<Pause>) -> Result<(), Error> {
        let key = RequestKey::random();
        let (tenant, job) = (tenant.to_owned(), job.to_owned());
        let request = PauseJobRequest { tenant, job, pause, key: key.wire() };
        self.write(key, call!(JobsClient::pause, request)).await.map(drop)
    }

    /// Deletes a job that has no active runs. Its past runs stay for as long as those of other jobs.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`] and [`Error::Conflict`].
    pub async fn delete_job(&self, tenant: &str, job: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = DeleteJobRequest { tenant: tenant.to_owned(), job: job.to_owned(), key: key.wire() };
        self.write(key, call!(JobsClient::delete, request)).await.map(drop)
    }

    /// A job with its spec, its latest `runs` runs (at most 100), and the decisions about its latest due
    /// instants.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn job(&self, tenant: &str, job: &str, runs: u32) -> Result<JobView, Error> {
        self.job_with_history(tenant, job, runs, OUTCOMES_SHOWN).await
    }

    /// The same with up to `outcomes` decisions (at most 1,000), newest first.
    ///
    /// # Errors
    /// Those of [`Client::job`].
    pub async fn job_with_history(
        &self,
        tenant: &str,
        job: &str,
        runs: u32,
        outcomes: u32,
    ) -> Result<JobView, Error> {
        let request = GetJobRequest {
            tenant: tenant.to_owned(),
            job: job.to_owned(),
            with_spec: true,
            runs,
            outcomes,
            stale_ok: self.stale_ok(),
        };
        let reply = self.read(call!(JobsClient::get, request)).await?;
        reply.job.ok_or(Error::Malformed { what: "the job" })
    }

    /// The jobs of a tenant, or of all tenants that the caller sees, ordered by tenant and name.
    pub fn jobs(&self, tenant: Option<&str>) -> Pages<JobView> {
        Pages::new(self, tenant.unwrap_or_default().to_owned(), |client, tenant, page_token| async move {
            let request =
                ListJobsRequest { tenant, page_token, stale_ok: client.stale_ok(), ..Default::default() };
            let reply = client.read(call!(JobsClient::list, request)).await?;
            Ok((reply.jobs, reply.next_page_token))
        })
    }

    /// Gives an event to the jobs of a tenant that wait for its name. Each takes one event with this `id`; an empty one is
    /// always new. `data` is the line that a run gets.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`] if no job waits for the name.
    pub async fn emit_event(
        &self,
        tenant: &str,
        name: &str,
        id: &str,
        data: &str,
    ) -> Result<EmitReply, Error> {
        let (key, [tenant, name, id, data]) =
            (RequestKey::random(), [tenant, name, id, data].map(str::to_owned));
        let request = EmitRequest { tenant, name, id, data, key: key.wire() };
        self.write(key, call!(EventsClient::emit, request)).await
    }

    /// Passes a webhook on. Only its signature counts, whatever rights this client has. The sender repeats it after an error.
    ///
    /// # Errors
    /// As [`Client::emit_event`], and a refusal of the signature.
    pub async fn emit_signed(&self, request: EmitSignedRequest) -> Result<EmitReply, Error> {
        self.once(call!(EventsClient::emit_signed, request)).await
    }

    /// The newest events of a job, with the runs that have taken them.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn events(&self, tenant: &str, job: &str) -> Result<ListEventsReply, Error> {
        let request =
            ListEventsRequest { tenant: tenant.to_owned(), job: job.to_owned(), stale_ok: self.stale_ok() };
        self.read(call!(EventsClient::list, request)).await
    }
}
