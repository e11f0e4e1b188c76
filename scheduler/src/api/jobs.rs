//! The `Jobs` service: submits, lists, pauses and deletes jobs.
//!
//! A job is a named, versioned spec. Handlers authorize and validate a request, and then either read the
//! state or propose a command to the Raft log. `Submit` has three uses:
//!
//! - With a spec only, it *applies* the job: it registers the spec and activates its triggers, such as a
//!   schedule.
//! - With a spec and `start`, it registers the spec and starts a run. A job that has never been applied is a
//!   *draft*, whose triggers stay inactive.
//! - With `start` only, it runs the registered spec.
//!
//! A rollback submits an earlier spec again. A *template* is a job with `for_each_tenant`, of which each
//! child tenant runs an *instance*.

mod dates;
mod instances;
pub(super) mod list;
mod spec_text;
mod together;
mod versions;

use std::sync::Arc;

use super::agents::task_token;
use berth_proto::convert::status::from_invalid;
use berth_proto::convert::{job_spec, optional_timestamp};
use berth_proto::v1::jobs_server::Jobs;
use berth_proto::v1::{self, ErrorCode};
use berth_state::services::with_current_scale;
use berth_state::{State, assignment};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, PauseRequest, Submit};
use berth_types::id::JobHandle;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{JobSpec, TaskSpec, Values};
use tonic::{Request, Response, Status};

use super::authorize::{Authorized, fill_tenant};
use super::lineage::facts;
use super::{
    Api, channel_checks, error_status, failed, fill_if_empty, find_tenant, invalid, key_or_random, malformed,
    parse_idempotency_key, render, unexpected,
};
use crate::auth::{Resource, Scope};
use crate::notifier;
use crate::raft_log::admission;

/// Maximum number of runs returned with a job.
const RUNS_MAX: usize = 100;
/// Maximum number of schedule outcomes (the records of whether each scheduled time was run or skipped)
/// returned with a job.
const OUTCOMES_MAX: usize = 1_000;
/// Maximum length of a user-supplied note.
pub(super) const NOTE_BYTES_MAX: usize = 1_000;

#[tonic::async_trait]
impl Jobs for Api {
    async fn submit(
        &self,
        mut request: Request<v1::SubmitRequest>,
    ) -> Result<Response<v1::SubmitReply>, Status> {
        // The request and its spec both name the job, and either is enough.
        if let v1::SubmitRequest { tenant, job, spec: Some(spec), .. } = request.get_mut() {
            fill_if_empty(tenant, &spec.tenant);
            fill_if_empty(job, &spec.name);
        }

        let (admitted, mut request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        if let Some(spec) = &mut request.spec {
            fill_if_empty(&mut spec.tenant, &request.tenant);
            fill_if_empty(&mut spec.name, &request.job);
        }

        submit(&admitted, request, None).await
    }

    async fn rollback(
        &self,
        request: Request<v1::RollbackJobRequest>,
    ) -> Result<Response<v1::SubmitReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let v1::RollbackJobRequest { tenant, job, version, idempotency_key } = request;

        let (spec, values_are_text) = {
            let view = admitted.read(false).await?;
            let handle = find_job(&view.state, admitted.scope(), &job)?;
            let earlier = versions::find_spec(&view.state, handle, version)?;

            if view.state.job(handle).draft && earlier.has_triggers() {
                let message = format!(
                    "cannot roll back job `{job}`: it has never been applied, and a rollback would activate its \
                     triggers; run or apply the output of `berth job show {job} --spec --at {version}`"
                );
                return Err(error_status(ErrorCode::Invalid, message));
            }

            if let Some(deleted) = view.state.tenant_deleted_since(handle, version) {
                let message = format!(
                    "cannot roll back job `{job}`: version {version} names tenant `{}`, which has been deleted since; \
                     edit and apply the output of `berth job show {job} --spec --at {version}`",
                    deleted.name
                );
                return Err(error_status(ErrorCode::Invalid, message));
            }

            let current = view.state.spec(view.state.job(handle).spec);
            (Some(job_spec::to_proto(&with_current_scale(&earlier, current))), earlier.values_are_text)
        };

        let note = format!("rollback to version {version}");
        let request = v1::SubmitRequest { tenant, job, spec, idempotency_key, note, ..Default::default() };
        submit(&admitted, request, Some(values_are_text)).await
    }

    async fn list_versions(
        &self,
        request: Request<v1::ListJobVersionsRequest>,
    ) -> Result<Response<v1::ListJobVersionsReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;

        let versions = versions::list(&view.state, find_job(&view.state, admitted.scope(), &request.job)?);
        Ok(Response::new(v1::ListJobVersionsReply { versions, as_of_index: view.applied.index }))
    }

    async fn get_version(
        &self,
        request: Request<v1::GetJobVersionRequest>,
    ) -> Result<Response<v1::GetJobVersionReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;

        let handle = find_job(&view.state, admitted.scope(), &request.job)?;
        let spec = Some(job_spec::to_proto(&versions::find_spec(&view.state, handle, request.version)?));
        Ok(Response::new(v1::GetJobVersionReply { spec, as_of_index: view.applied.index }))
    }

    async fn validate(
        &self,
        mut request: Request<v1::ValidateRequest>,
    ) -> Result<Response<v1::ValidateReply>, Status> {
        if request.get_ref().spec.is_some() {
            fill_tenant(&mut request, |request| &mut request.spec.get_or_insert_default().tenant);
        }

        let (admitted, request) = self.auth.admit(request, |request| {
            Resource::Tenant(request.spec.as_ref().map_or("", |spec| spec.tenant.as_str()))
        })?;
        let spec = request.spec.ok_or_else(|| invalid("spec", "missing"))?;
        let view = admitted.read(request.stale_ok).await?;
        let as_of_index = view.applied.index;

        if !request.preceding.is_empty() {
            let tenant = spec.tenant.clone();
            let specs = request.preceding.into_iter().chain([spec]).collect();
            let violations =
                Vec::from_iter(together::first_violation(&admitted, &view.state, &tenant, specs).await?);
            return Ok(Response::new(v1::ValidateReply { violations, changes: true, as_of_index }));
        }

        let spec = match job_spec::from_client(spec) {
            Ok(spec) => for_feature_level(&view.state, spec),
            Err(error) => {
                let violations = from_invalid(&error).violations;
                return Ok(Response::new(v1::ValidateReply { violations, changes: false, as_of_index }));
            }
        };

        let batch = job_spec::batch_from_client(request.batch).map_err(malformed)?;
        let (mut violations, changes) = admission::violations(&view.state, &spec, &batch);
        let resolved_data = facts::resolve(&view.state, admitted.server.vault.as_deref(), &spec)?;
        if violations.iter().all(|found| found.severity() != v1::Severity::Error) {
            violations.extend(admission::data::violations(&view.state, &spec, resolved_data));
        }

        if notifier::channels_of(&spec).next().is_some() {
            violations.extend(channel_checks::violations(&mut admitted.preflight(&view.state), &spec));
        }

        Ok(Response::new(v1::ValidateReply { violations, changes, as_of_index }))
    }

    async fn parse(
        &self,
        mut request: Request<v1::ParseRequest>,
    ) -> Result<Response<v1::ParseReply>, Status> {
        fill_tenant(&mut request, |request| &mut request.tenant);
        let (_, request) = self.auth.admit(request, |_| Resource::Visible)?;
        spec_text::parse(&self.parsing, request).map(Response::new)
    }

    async fn stop(&self, request: Request<v1::StopJobRequest>) -> Result<Response<v1::StopJobReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;

        let command = Command::StopJob { tenant: request.tenant, job: request.job };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::StopJobReply { index }))
    }

    async fn dismiss(
        &self,
        request: Request<v1::DismissDatesRequest>,
    ) -> Result<Response<v1::DismissDatesReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;

        let (from, until) = {
            let view = admitted.read(false).await?;
            let job = find_job(&view.state, admitted.scope(), &request.job)?;
            dates::dismissed_range(&view.state, job, &request, admitted.server.log.time().time)?.into_inner()
        };

        let stall = (!request.stall.is_empty()).then(|| u64::from_str_radix(&request.stall, 16)).transpose();
        let stall = stall.map_err(|_| invalid("stall", "must be an ID as `berth why` prints it"))?;

        let command = Command::DismissDates { tenant: request.tenant, job: request.job, from, until, stall };
        let (index, reply) = admitted.write(key, command).await?;
        let Reply::Dismissed { dates, remaining } = reply else { return Err(unexpected(&reply)) };
        Ok(Response::new(v1::DismissDatesReply { index, dates, remaining }))
    }

    async fn pause(
        &self,
        request: Request<v1::PauseJobRequest>,
    ) -> Result<Response<v1::PauseJobReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let pause = parse_pause(request.pause, request.resume)?;

        let command = Command::PauseJob { tenant: request.tenant, job: request.job, pause };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::PauseJobReply { index }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteJobRequest>,
    ) -> Result<Response<v1::DeleteJobReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;

        let command = Command::DeleteJob { tenant: request.tenant, job: request.job };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::DeleteJobReply { index }))
    }

    async fn get(&self, request: Request<v1::GetJobRequest>) -> Result<Response<v1::GetJobReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;
        let handle = find_job(&view.state, admitted.scope(), &request.job)?;

        let clamp = |requested: u32, max: usize| usize::try_from(requested).unwrap_or(max).min(max);
        let runs = clamp(request.runs, RUNS_MAX);
        let mut job = render::job(&view.state, handle, runs, request.with_spec);
        job.outcomes = render::outcomes(&view.state, handle, clamp(request.outcomes, OUTCOMES_MAX));
        job.batches = render::latest_batches(&view.state, handle);
        job.next_times = render::next_scheduled_times(&view.state, handle);
        job.upstream_failures = dates::upstream_failures(&view.state, handle);
        if job.is_template {
            job.active_runs = instances::active_runs(&view.state, handle);
        }
        job.template_error = instances::error_of(&view.state, handle);

        let job = Some(job);
        Ok(Response::new(v1::GetJobReply { job, as_of_index: view.applied.index }))
    }

    async fn list_instances(
        &self,
        request: Request<v1::ListJobInstancesRequest>,
    ) -> Result<Response<v1::ListJobInstancesReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;
        let template = find_job(&view.state, admitted.scope(), &request.job)?;
        if !view.state.is_template(template) {
            return Err(invalid("job", "has no `for_each_tenant`, so it has no instances"));
        }

        let (instances, next_page_token) =
            instances::list(&view.state, admitted.caller_scope(), template, &request)?;
        Ok(Response::new(v1::ListJobInstancesReply {
            instances,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }

    async fn list(
        &self,
        request: Request<v1::ListJobsRequest>,
    ) -> Result<Response<v1::ListJobsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;

        let selector = list::parse_selector(&request.selector)?;
        let (jobs, next_page_token) = list::list(&view.state, admitted.scope(), &request, selector.as_ref())?;
        Ok(Response::new(v1::ListJobsReply { jobs, next_page_token, as_of_index: view.applied.index }))
    }
}

/// Records in a submitted spec what its unquoted variables mean. Until an upgrade is finalized, it could still run on a
/// release that takes their values for code, and so counts as one of that release.
fn for_feature_level(state: &State, spec: JobSpec) -> JobSpec {
    let values_are_text = !state.is_at_level_1() && assignment::has_unquoted_values(&spec);
    JobSpec { values_are_text, ..spec }
}

/// A rollback gives `values_are_text`, so that the earlier version keeps its meaning.
async fn submit(
    admitted: &Authorized<'_>,
    request: v1::SubmitRequest,
    values_are_text: Option<bool>,
) -> Result<Response<v1::SubmitReply>, Status> {
    let key = key_or_random(&request.idempotency_key)?;
    let spec = request.spec.map(job_spec::from_client).transpose();
    let spec = spec.map_err(|error| malformed(error.in_field("spec")))?;
    let spec = spec.map(|spec| match values_are_text {
        Some(values_are_text) => JobSpec { values_are_text, ..spec },
        None => for_feature_level(&admitted.server.log.latest().state, spec),
    });

    if spec.is_none() && request.job.is_empty() {
        return Err(invalid("spec", "must be set, unless `job` names a registered job"));
    }
    if spec.is_none() && !request.start {
        return Err(invalid("start", "must be set if there is no spec"));
    }
    if spec.is_none() && (request.source.is_some() || !request.note.is_empty()) {
        return Err(invalid("spec", "must be set with `source` or `note`"));
    }
    if request.note.len() > NOTE_BYTES_MAX {
        return Err(invalid("note", "must be at most 1,000 bytes"));
    }

    let run_options = [
        ("params", !request.params.is_empty()),
        ("as_of", !request.as_of.is_empty()),
        ("force", request.force),
        ("no_downstream", request.no_downstream),
    ];
    for (field, is_set) in run_options {
        if is_set && !request.start {
            return Err(invalid(field, "requires `start`"));
        }
    }

    if let Some(error) = spec.as_ref().and_then(admission::check_schedule) {
        return Err(failed(&error));
    }

    if spec.iter().flat_map(|spec| &spec.tasks).any(|task| task.runtime.api.is_some()) {
        task_token::check_cluster(admitted.server, &admitted.server.log.latest().state)
            .map_err(|cause| error_status(ErrorCode::Invalid, format!("cannot use `api`: {cause}")))?;
    }

    if let Some(spec) = spec.as_ref().filter(|spec| notifier::channels_of(spec).next().is_some()) {
        let view = admitted.read(false).await?;
        if let Some(error) = channel_checks::check_spec(&mut admitted.preflight(&view.state), spec) {
            return Err(failed(&error));
        }
    }

    // The previous release would fail such a task in `apply`, and so disagree with this one.
    let mut sources = spec.iter().flat_map(|spec| &spec.tasks).flat_map(TaskSpec::sources);
    if sources.any(Template::has_secret) && admitted.server.log.latest().state.is_at_level_1() {
        return Err(invalid(
            "spec",
            "can have a secret in a URL only once the cluster's upgrade is finalized",
        ));
    }

    let mut params: Values = request.params.into_iter().collect();
    if !params.is_empty() {
        let view = admitted.read(false).await?;
        let tenant = view.state.tenant_named(&request.tenant);
        let job = tenant.and_then(|tenant| view.state.job_named(tenant, &request.job));
        let registered = job.map(|job| &**view.state.spec(view.state.job(job).spec));
        if let Some(spec) = spec.as_ref().or(registered) {
            normalize_params(spec, &mut params);
        }
    }

    // The locations of a job's inputs and outputs can depend on connections, which are encrypted. The state
    // machine cannot decrypt them, so they are resolved here and carried in the command.
    let resolved_data = match spec.as_ref().filter(|spec| spec.data.is_some()) {
        Some(spec) => {
            facts::resolve(&admitted.read(false).await?.state, admitted.server.vault.as_deref(), spec)?
        }
        None => None,
    };

    // Running a spec does not activate its triggers, so tell the caller if the job has never been applied.
    let tries_triggers = request.start && spec.as_ref().is_some_and(JobSpec::has_triggers);
    let triggers_inactive = tries_triggers && {
        let view = admitted.read(false).await?;
        let tenant = view.state.tenant_named(&request.tenant);
        let job = tenant.and_then(|tenant| view.state.job_named(tenant, &request.job));
        job.is_none_or(|job| view.state.job(job).draft)
    };

    let mut submit = Submit {
        facts: resolved_data,
        tenant: request.tenant,
        job: request.job,
        spec: spec.map(Arc::new),
        source: request.source.map(versions::parse_source).transpose()?,
        note: request.note,
        start: request.start.then_some(key),
        params,
        as_of: None,
        ad_hoc: false,
        force: request.force,
        no_downstream: request.no_downstream,
        is_rollback: values_are_text.is_some() && !admitted.server.log.latest().state.is_at_level_1(),
    };

    let mut date_notes = Vec::new();
    if !request.as_of.is_empty() {
        let view = admitted.read(false).await?;
        date_notes =
            dates::resolve(&view.state, &mut submit, &request.as_of, admitted.server.log.time().time)?;
    }

    match admitted.write(Some(key), Command::Submit(submit)).await? {
        (index, Reply::Submitted { job, version, changed, run }) => {
            let now = admitted.server.log.time().time;
            if request.start && request.as_of.is_empty() {
                date_notes = dates::notes_for_ad_hoc_run(&admitted.server.log.latest().state, job, now);
            } else if changed && !request.start {
                date_notes.extend(dates::notes_for_edit(&admitted.server.log.latest().state, job, now));
            }

            let run = run.map(|run| run.to_string()).unwrap_or_default();
            Ok(Response::new(v1::SubmitReply { version, changed, run, index, date_notes, triggers_inactive }))
        }
        (_, other) => Err(unexpected(&other)),
    }
}

/// Returns the requested pause, which is indefinite by default, or `None` to resume the job.
fn parse_pause(pause: Option<v1::Pause>, resume: bool) -> Result<Option<PauseRequest>, Status> {
    if resume && pause.is_some() {
        return Err(invalid("resume", "cannot be set with `pause`"));
    }
    if resume {
        return Ok(None);
    }

    let pause = pause.unwrap_or_default();
    if pause.note.len() > NOTE_BYTES_MAX {
        return Err(invalid("pause.note", "must be at most 1,000 bytes"));
    }

    let until = optional_timestamp(pause.until, "pause.until").map_err(malformed)?;
    Ok(Some(PauseRequest { note: pause.note, until }))
}

/// Finds a job by name in the topmost tenant of `scope`.
pub(super) fn find_job(state: &State, scope: &Scope, job: &str) -> Result<JobHandle, Status> {
    let tenant = scope.top().ok_or_else(|| invalid("tenant", "must be set with a job name"))?;
    let owner = find_tenant(state, tenant)?;

    state.job_named(owner, job).ok_or_else(|| {
        error_status(ErrorCode::UnknownJob, format!("job `{job}` not found in tenant `{tenant}`"))
    })
}

/// Finds the most recent deleted job of this name that still has runs.
pub(super) fn find_deleted_job(state: &State, scope: &Scope, job: &str) -> Option<JobHandle> {
    let owner = state.tenant_named(scope.top()?)?;
    let jobs = state.tables().jobs().iter();
    let deleted = jobs.filter(|(_, known)| known.deleted && known.tenant == owner && known.name == job);

    deleted.map(|(handle, _)| handle).max()
}

/// Gives the values of a run's parameters the spelling that every program reads alike.
pub(super) fn normalize_params(spec: &JobSpec, params: &mut Values) {
    for param in &spec.params {
        if let Some(value) = params.get_mut(&param.name) {
            *value = param.normalize(value);
        }
    }
}
