//! Submits, stops and reads jobs, and triggers them with events. The submodules cover specs, uploads,
//! batches and lineage.

pub(crate) mod batch;
pub(crate) mod lineage;
pub(crate) mod spec;
pub(crate) mod upload;
mod versions;

use berth_api::time;
use berth_api::v1::events_client::EventsClient;
use berth_api::v1::jobs_client::JobsClient;
use berth_api::v1::{
    DeleteJobRequest, DismissDatesRequest, EmitReply, EmitRequest, EmitSignedRequest, GetJobRequest,
    JobInstanceView, JobSource, JobSpec, JobView, ListEventsReply, ListEventsRequest,
    ListJobInstancesRequest, ListJobsRequest, Pause, PauseJobRequest, StopJobRequest, SubmitRequest,
};

use crate::client::idempotency_key::{IdempotencyKey, WriteKey};
use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;

/// Default number of recent schedule outcomes (whether each scheduled time ran or was skipped) to return with
/// a job.
const DEFAULT_OUTCOMES: u32 = 20;

/// The number of events that [`Client::events`] returns.
const RECENT_EVENTS: u32 = 200;

/// A submission that registers a spec, starts a run, or does both atomically.
///
/// ```no_run
/// # async fn example(client: berth_client::Client, spec: berth_client::api::JobSpec) -> Result<(), berth_client::Error> {
/// use berth_client::{IdempotencyKey, Submit};
///
/// client.submit(Submit::spec(spec.clone())).await?; // apply, which activates its triggers
/// client.submit(Submit::spec(spec).start()).await?; // register and run
/// let key = IdempotencyKey::new(*b"nightly-20260731"); // stays the same if this process restarts
/// client.submit(Submit::job("acme", "nightly").start().key(key)).await?; // run the registered version
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct Submit {
    tenant: String,
    job: String,
    spec: Option<Box<JobSpec>>,
    source: Option<JobSource>,
    note: String,
    start: bool,
    key: Option<IdempotencyKey>,
    params: Vec<(String, String)>,
    as_of: String,
    no_downstream: bool,
    force: bool,
}

/// The result of a submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Submitted {
    /// The job's current version.
    pub version: u64,
    /// True if the spec differed from the registered one.
    pub changed: bool,
    /// The ID of the started run, if any.
    pub run: Option<String>,
    /// The Raft log index at which the submission was applied.
    pub index: u64,
    /// Explains why the run may not count for the date that the caller meant, or what a new schedule means for today.
    pub date_notes: Vec<String>,
    /// True if the spec has triggers that start no runs, because the job has only been run and never applied.
    pub triggers_inactive: bool,
}

impl Submit {
    /// Registers this spec.
    pub fn spec(spec: JobSpec) -> Submit {
        let tenant = spec.tenant.clone();
        let job = spec.name.clone();
        Submit { tenant, job, spec: Some(Box::new(spec)), ..Submit::default() }
    }

    /// Uses the registered version of a job. Combine with [`Submit::start`].
    pub fn job(tenant: impl Into<String>, job: impl Into<String>) -> Submit {
        Submit { tenant: tenant.into(), job: job.into(), ..Submit::default() }
    }

    /// Returns the job's name as `TENANT/NAME`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.tenant, self.job)
    }

    /// Records the file that the spec came from, for [`Client::jobs_from`].
    #[must_use]
    pub fn source(mut self, source: JobSource) -> Submit {
        self.source = Some(source);
        self
    }

    /// Sets the note that [`Client::job_versions`] returns for the new version, such as a commit ID.
    #[must_use]
    pub fn note(mut self, note: impl Into<String>) -> Submit {
        self.note = note.into();
        self
    }

    /// Also starts a run. It waits while the job is at its limit of concurrent runs.
    ///
    /// A spec that is submitted like this is only tried: it activates no triggers, and cannot replace a job that has
    /// been applied.
    #[must_use]
    pub fn start(mut self) -> Submit {
        self.start = true;
        self
    }

    /// Sets a run parameter.
    #[must_use]
    pub fn param(mut self, name: impl Into<String>, value: impl Into<String>) -> Submit {
        self.params.push((name.into(), value.into()));
        self
    }

    /// Sets the run's logical date: a day (`2026-12-20`), a number of days ago (`1d`) or a time (`2026-12-20T02:00`) in
    /// the job's time zone, or an RFC 3339 timestamp. A day stands for its scheduled time. Defaults to now.
    #[must_use]
    pub fn as_of(mut self, date: impl Into<String>) -> Submit {
        self.as_of = date.into();
        self
    }

    /// Prevents the run from triggering downstream jobs.
    #[must_use]
    pub fn no_downstream(mut self) -> Submit {
        self.no_downstream = true;
        self
    }

    /// Starts the run regardless of the job's `concurrency` and upstream jobs. The run
    /// still waits for its data inputs.
    #[must_use]
    pub fn force(mut self) -> Submit {
        self.force = true;
        self
    }

    /// Uses this idempotency key, if any, instead of a random one.
    #[must_use]
    pub fn key(mut self, key: impl Into<Option<IdempotencyKey>>) -> Submit {
        self.key = key.into();
        self
    }
}

impl Client {
    /// Registers a job, starts a run, or does both atomically.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the spec or a parameter is invalid, [`Error::NeverFits`] if a task can
    /// never be placed, or [`Error::NotFound`] if the tenant or job does not exist.
    pub async fn submit(&self, submit: Submit) -> Result<Submitted, Error> {
        let key = WriteKey::or_random(submit.key);
        let request = SubmitRequest {
            tenant: submit.tenant,
            job: submit.job,
            spec: submit.spec.map(|spec| *spec),
            source: submit.source,
            note: submit.note,
            start: submit.start,
            idempotency_key: key.wire(),
            params: submit.params.into_iter().collect(),
            as_of: submit.as_of,
            no_downstream: submit.no_downstream,
            force: submit.force,
        };

        let reply = self.write(key, call!(JobsClient::submit, request)).await?;
        let run = (!reply.run.is_empty()).then_some(reply.run);
        Ok(Submitted {
            version: reply.version,
            changed: reply.changed,
            run,
            index: reply.index,
            date_notes: reply.date_notes,
            triggers_inactive: reply.triggers_inactive,
        })
    }

    /// Disables a job's schedule and cancels its active runs. The job can be resumed.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist.
    pub async fn stop_job(&self, tenant: &str, job: &str) -> Result<(), Error> {
        self.stop_job_with_key(tenant, job, None).await
    }

    /// Like [`Client::stop_job`], with an explicit idempotency key.
    pub async fn stop_job_with_key(
        &self,
        tenant: &str,
        job: &str,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<(), Error> {
        let key = WriteKey::or_random(key);
        let request =
            StopJobRequest { tenant: tenant.to_owned(), job: job.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(JobsClient::stop, request)).await.map(drop)
    }

    /// Gives up on a job's stalled dates from `from` through `until`: cancels their runs, and records them as skipped.
    /// Each end is a day or a time as in a backfill, or `None` for no limit. `stall` selects one cause by its ID.
    /// Returns the number of dates.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if no date in the range is stalled.
    pub async fn dismiss_dates(
        &self,
        tenant: &str,
        job: &str,
        from: Option<&str>,
        until: Option<&str>,
        stall: Option<&str>,
    ) -> Result<u32, Error> {
        let mut dates = 0;
        loop {
            let key = WriteKey::or_random(None);
            let request = DismissDatesRequest {
                tenant: tenant.to_owned(),
                job: job.to_owned(),
                from: crate::error::narrowing("from", from)?,
                until: crate::error::narrowing("until", until)?,
                stall: crate::error::narrowing("stall", stall)?,
                idempotency_key: key.wire(),
            };

            let reply = self.write(key, call!(JobsClient::dismiss, request)).await?;
            dates = reply.dates.saturating_add(dates);
            if reply.remaining == 0 {
                return Ok(dates);
            }
        }
    }

    /// Pauses a job's schedule until `until_ms`, or until it is resumed if that is `None`. Active runs
    /// continue.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist.
    pub async fn pause_job(
        &self,
        tenant: &str,
        job: &str,
        note: &str,
        until_ms: Option<u64>,
    ) -> Result<(), Error> {
        let pause = Pause { note: note.to_owned(), until: until_ms.map(time::timestamp), ..Pause::default() };
        self.set_pause(tenant, job, Some(pause)).await
    }

    /// Resumes a paused job's schedule. Runs that were missed during the pause are skipped.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist.
    pub async fn resume_job(&self, tenant: &str, job: &str) -> Result<(), Error> {
        self.set_pause(tenant, job, None).await
    }

    async fn set_pause(&self, tenant: &str, job: &str, pause: Option<Pause>) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let tenant = tenant.to_owned();
        let job = job.to_owned();
        let request =
            PauseJobRequest { tenant, job, resume: pause.is_none(), pause, idempotency_key: key.wire() };
        self.write(key, call!(JobsClient::pause, request)).await.map(drop)
    }

    /// Deletes a job. Its finished runs are retained as usual.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist, or [`Error::Conflict`] if it has active runs.
    pub async fn delete_job(&self, tenant: &str, job: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request =
            DeleteJobRequest { tenant: tenant.to_owned(), job: job.to_owned(), idempotency_key: key.wire() };
        self.write(key, call!(JobsClient::delete, request)).await.map(drop)
    }

    /// Returns a job with its spec, its latest `runs` runs (at most 100) and its recent schedule outcomes.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist.
    pub async fn job(&self, tenant: &str, job: &str, runs: u32) -> Result<JobView, Error> {
        self.job_with_history(tenant, job, runs, DEFAULT_OUTCOMES).await
    }

    /// Like [`Client::job`], with up to `outcomes` schedule outcomes (at most 1,000), newest first.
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

    /// Lists a tenant's jobs, or all visible jobs, ordered by tenant and name.
    pub fn jobs(&self, tenant: Option<&str>) -> Pages<JobView> {
        self.jobs_matching(tenant, None)
    }

    /// Like [`Client::jobs`], for the jobs whose labels match a selector such as `team=data,tier in (1,2)`.
    pub fn jobs_matching(&self, tenant: Option<&str>, selector: Option<&str>) -> Pages<JobView> {
        let tenant = tenant.unwrap_or_default().to_owned();
        let selector = selector.unwrap_or_default().to_owned();
        self.list_jobs(ListJobsRequest { tenant, selector, ..Default::default() })
    }

    /// Lists all visible jobs and services whose [`Submit::source`] is in this repository.
    pub fn jobs_from(&self, repository: &str) -> Pages<JobView> {
        self.list_jobs(ListJobsRequest {
            repository: repository.to_owned(),
            with_services: true,
            ..Default::default()
        })
    }

    /// Lists all visible jobs that are stalled, or blocked by an upstream job.
    pub fn unhealthy_jobs(&self) -> Pages<JobView> {
        self.list_jobs(ListJobsRequest { unhealthy_only: true, ..Default::default() })
    }

    fn list_jobs(&self, filter: ListJobsRequest) -> Pages<JobView> {
        Pages::new(self, filter, |client, filter, page_token| async move {
            let request = ListJobsRequest { page_token, stale_ok: client.stale_ok(), ..filter };
            let reply = client.read(call!(JobsClient::list, request)).await?;
            Ok((reply.jobs, reply.next_page_token))
        })
    }

    /// Lists the child tenants that a job with `for_each_tenant` applies to, each with its instance or the reason why
    /// that is blocked.
    pub fn job_instances(&self, tenant: &str, job: &str) -> Pages<JobInstanceView> {
        Pages::new(self, [tenant, job].map(str::to_owned), |client, [tenant, job], page_token| async move {
            let request = ListJobInstancesRequest {
                tenant,
                job,
                page_token,
                stale_ok: client.stale_ok(),
                ..Default::default()
            };
            let reply = client.read(call!(JobsClient::list_instances, request)).await?;
            Ok((reply.instances, reply.next_page_token))
        })
    }

    /// Delivers an event to the tenant's jobs that subscribe to `name`. If `id` is not empty, each job uses
    /// it to discard duplicates. `data` is a one-line payload that is passed to the run.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if no job subscribes to `name`.
    pub async fn emit_event(
        &self,
        tenant: &str,
        name: &str,
        id: &str,
        data: &str,
    ) -> Result<EmitReply, Error> {
        let key = IdempotencyKey::random();
        let [tenant, name, id, data] = [tenant, name, id, data].map(str::to_owned);
        let request = EmitRequest { tenant, name, id, data, idempotency_key: key.wire() };
        self.write(key, call!(EventsClient::emit, request)).await
    }

    /// Forwards a webhook. It is authorized by its signature alone, not by this client's permissions.
    /// Retrying after an error is up to the webhook's sender.
    ///
    /// # Errors
    /// Fails if the signature is invalid, or for the same reasons as [`Client::emit_event`].
    pub async fn emit_signed(&self, request: EmitSignedRequest) -> Result<EmitReply, Error> {
        self.send_once(call!(EventsClient::emit_signed, request)).await
    }

    /// Returns a job's most recent events and the runs that consumed them.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist.
    pub async fn events(&self, tenant: &str, job: &str) -> Result<ListEventsReply, Error> {
        let request = ListEventsRequest {
            tenant: tenant.to_owned(),
            job: job.to_owned(),
            stale_ok: self.stale_ok(),
            page_size: RECENT_EVENTS,
            page_token: String::new(),
        };
        self.read(call!(EventsClient::list, request)).await
    }
}
