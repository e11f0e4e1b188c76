//! `berth job run`

use std::collections::BTreeSet;

use berth_calendar::CompiledSchedule;
use berth_client::api::{JobView, wait_reason};
use berth_client::{Client, Error, IdempotencyKey, Submit, Submitted};
use berth_proto::convert::job_spec::schedule_from_proto;
use berth_types::encoding::canonical::Digested;
use berth_types::job_spec::{JobSpec, ScheduleOwner, TaskSpec};
use berth_types::name::NAME_MAX;
use berth_types::time::Timestamp;
use berth_types::time::business::BusinessCalendar;
use clap::{Args, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use super::registered_spec;
use super::specs::Batch;
use crate::args::duration::DurationArg;
use crate::args::timestamp::PastTimestampArg;
use crate::commands::completion;
use crate::commands::jobs::calendar;
use crate::commands::jobs::job::largest_node;
use crate::commands::runs::run::{report_waiting, wait};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels::short_id;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};
use crate::spec_file::{self, Loader, Spec, UploadArgs};

/// Ends the name of the job that runs an edited file in place of the deployed job.
const TRIAL_SUFFIX: &str = "-trial";

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    target: JobOrFile,
    /// Wait for the run to finish; exits with code 20 if it does not succeed
    #[arg(long)]
    wait: bool,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E504)
    #[arg(long = "idempotency-key", value_name = "KEY")]
    key: Option<IdempotencyKey>,
    /// Set a job parameter (repeatable); a list is a JSON array
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE", value_parser = parse_param)]
    params: Vec<(String, String)>,
    /// Logical date of the run: a timestamp, or a duration ago (e.g. 1d); tasks read it from BERTH_LOGICAL_DATE.
    /// A run with -p does not count for this date if the job has a schedule or upstream jobs [default: now]
    #[arg(long, value_name = "TIME")]
    as_of: Option<PastTimestampArg>,
    /// Do not trigger downstream jobs
    #[arg(long)]
    no_downstream: bool,
    /// Start the run regardless of the job's concurrency limit and upstream jobs; it still waits
    /// for its data inputs
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    upload: UploadArgs,
    /// With --wait, exit with code 8 after this long; the run continues
    #[arg(long, requires = "wait", value_name = "DURATION")]
    wait_timeout: Option<DurationArg>,
}

/// A spec to register and run, or a registered job.
#[derive(Debug, Args)]
pub(crate) struct JobOrFile {
    /// YAML or Python file (- for stdin), or a registered job (NAME or TENANT/NAME)
    #[arg(value_name = "FILE|JOB", value_hint = ValueHint::FilePath, add = ArgValueCandidates::new(completion::jobs))]
    target: String,
    /// Job to use, if the file defines several
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// Tenant for a spec or job name that does not specify one [default: default]
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
}

/// What a [`JobOrFile`] refers to.
#[derive(Debug)]
pub(crate) enum Target<'a> {
    File(Box<Spec>),
    Registered { tenant: &'a str, name: &'a str },
}

impl JobOrFile {
    pub(crate) async fn load(&self, session: &Session, upload: UploadArgs) -> Result<Target<'_>, Failure> {
        if spec_file::is_file(&self.target) {
            let mut loader = Loader::new(session.output, self.tenant.clone(), upload);
            let mut loaded = loader.load_one(&self.target, self.job.as_deref()).map(Box::new);
            if let Err(failure) = &mut loaded {
                largest_node::annotate(session, std::slice::from_mut(failure)).await;
            }
            return loaded.map(Target::File);
        }
        if upload.is_enabled() {
            return Err(Failure::usage(
                "--upload requires a spec file; a registered job reuses the directory that was uploaded with it",
            ));
        }
        if self.job.is_some() {
            return Err(Failure::usage(format!("--job requires a file, and `{}` is not one", self.target)));
        }
        let (tenant, name) =
            split_qualified(&self.target, self.tenant.as_deref().unwrap_or(default_tenant()));
        Ok(Target::Registered { tenant, name })
    }
}

impl Run {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let target = self.target.load(session, self.upload).await?;
        let lacks_upload = matches!(&target, Target::File(spec) if spec.upload.is_none());
        let left_out = match &target {
            Target::File(spec) => spec.upload.as_deref().and_then(spec_file::left_out),
            Target::Registered { .. } => None,
        };
        let has_date = self.as_of.is_some();
        let has_params = !self.params.is_empty();
        let configure = |submit| {
            let submit =
                self.params.into_iter().fold(submit, |all: Submit, (name, value)| all.param(name, value));
            let submit = match self.as_of {
                Some(timestamp) => submit.as_of(timestamp.0),
                None => submit,
            };
            let submit = if self.force { submit.force() } else { submit };
            if self.no_downstream { submit.no_downstream() } else { submit }
        };
        let Started { submitted, run, mut warnings } =
            start(session, &client, target, configure, self.key).await?;
        if submitted.changed && submitted.version > 1 {
            let version = submitted.version;
            session.output.info(&format!(
                "updated the job to version {version}; to see an earlier run's spec: berth run show \
                 RUN --spec"
            ));
        }
        if has_date && let Some(message) = Box::pin(date_warning(session, &client, &run, has_params)).await {
            session.output.warn(&message);
            warnings.push(json!({ "severity": "warning", "message": message }));
        }
        let wait_reason = report_waiting(session, &client, &run).await;
        if wait_reason.as_ref().is_some_and(|reason| reason.kind() == wait_reason::Kind::PreviousRun) {
            session.output.info("to start it now, cancel it and run the job with --force");
        }
        if !self.wait {
            session
                .output
                .info(&format!("wait: berth run wait {0}   logs: berth logs {0} -f", short_id(&run)));
            let json = || {
                json!({
                    "run": run,
                    "version": submitted.version,
                    "changed": submitted.changed,
                    "wait": wait_reason.as_ref().map(crate::json::render),
                    "warnings": warnings,
                })
            };
            return session.output.data(|| format!("{run}\n"), json);
        }
        session.output.info(&format!("run {run}"));
        let timeout = self.wait_timeout.map(DurationArg::get);
        let exit = Box::pin(wait(session, &client, &run, timeout, &warnings)).await?;
        let uses_spec_dir =
            || std::fs::read_to_string(&self.target.target).is_ok_and(|text| text.contains("${spec.dir}"));
        if exit == Exit::RunFailed && lacks_upload && uses_spec_dir() {
            session.output.info("if a task could not find its files in ${spec.dir}, rerun with --upload");
        }
        if let Some(names) = left_out.filter(|_| exit == Exit::RunFailed) {
            session.output.info(&berth_spec::escape(&format!(
                "if a task could not find a file: the upload leaves out {names}; to include one, add `!/PATH` to \
                 .berthignore"
            )));
        }
        Ok(exit)
    }
}

/// Explains why a run does not count for the date that the user probably meant. Request errors are ignored,
/// because the run has already started.
async fn date_warning(session: &Session, client: &Client, run: &str, has_params: bool) -> Option<String> {
    let run = client.run(run).await.ok()?;
    let job = client.job(&run.tenant, &run.job, 0).await.ok()?;
    let has_upstream = job.spec.as_ref().is_some_and(|spec| spec.after.is_some());
    if has_params && (job.schedule.is_some() || has_upstream) {
        let message = "a run with -p does not count as the job's run for its logical date: it does not \
            satisfy backfills or downstream jobs, and does not change the job's health";
        return Some(message.to_owned());
    }
    let when = schedule_from_proto(job.schedule.clone()?).ok()?.when;
    let calendar = calendar::fetch(session, &job.tenant, &when).await.ok()?;
    unscheduled_date_warning(&job, calendar.as_ref(), Timestamp(run.logical_date_ms))
}

/// Returns a warning if the job has a schedule and `date` is not one of its times.
fn unscheduled_date_warning(
    job: &JobView,
    calendar: Option<&Digested<BusinessCalendar>>,
    date: Timestamp,
) -> Option<String> {
    let schedule = schedule_from_proto(job.schedule.clone()?).ok()?;
    let owner = ScheduleOwner { tenant: &job.tenant, job: &job.name, calendar };
    let schedule = CompiledSchedule::new(&schedule.when, owner).ok()?;
    let problem = format!("{} is not a scheduled time of {}/{}", date.rfc3339(), job.tenant, job.name);
    match schedule.next_after(Timestamp(date.0.saturating_sub(1))).map(|next| next.at) {
        Some(next) if next == date => None,
        Some(next) => Some(format!(
            "{problem}, so this run does not count for the next one, {0}; to run that one, use --as-of {0}",
            next.rfc3339()
        )),
        None => Some(format!("{problem}, and the schedule has no later times")),
    }
}

/// Parses `NAME=VALUE`.
fn parse_param(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as day=2026-01-31")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// The result of starting a run.
#[derive(Debug)]
pub(crate) struct Started {
    pub(crate) submitted: Submitted,
    pub(crate) run: String,
    /// Spec warnings, for JSON output.
    pub(crate) warnings: Vec<Value>,
}

/// Turns a spec into a job of its own that never starts by itself, if it would replace a job that was applied from a
/// directory or has a trigger. Returns true if it has.
async fn rename_if_deployed(client: &Client, spec: &mut Spec) -> Result<bool, Failure> {
    let job = &mut spec.parsed.job;
    let deployed = match client.job(&job.tenant, &job.name, 0).await {
        Err(Error::NotFound { .. }) => return Ok(false),
        found => found?,
    };
    let Some(current) = registered_spec(&deployed)? else { return Ok(false) };
    let has_trigger = current.schedule.is_some() || current.after.is_some() || current.events.is_some();
    // Only one job can write a dataset, and its inputs would trigger the copy. The servers reject that spec.
    if (deployed.source.is_none() && !has_trigger) || job.data.is_some() || current == *job {
        return Ok(false);
    }
    let name = format!("{}{TRIAL_SUFFIX}", &job.name[..job.name.len().min(NAME_MAX - TRIAL_SUFFIX.len())]);
    // The description tells an earlier trial from another job that happens to have its name.
    job.metadata.description = format!("Trial of {}", job.name);
    let existing = match client.job(&job.tenant, &name, 0).await {
        Err(Error::NotFound { .. }) => None,
        found => registered_spec(&found?)?,
    };
    if existing.is_some_and(|other| other.metadata.description != job.metadata.description) {
        return Err(Failure::usage(format!(
            "cannot try `{}` as `{name}`: another job has that name",
            job.name
        ))
        .help("give the job in the file another name, or replace the deployed job with `berth job apply`"));
    }
    spec.warnings.push(format!(
        "`{}` is deployed and stays as it is, so this file runs as the job `{name}`, without \
         triggers or notifications; to replace the deployed job, use `berth job apply`",
        job.name
    ));
    let zone = job.schedule.as_ref().map_or("", |schedule| schedule.when.timezone.as_str());
    if !matches!(zone, "" | "UTC") {
        spec.warnings
            .push(format!("the trial's dates are in UTC, not in {zone}; to choose the date, use --as-of"));
    }
    for child in
        BTreeSet::from_iter(job.tasks.iter().filter_map(TaskSpec::child_job).map(|child| &child.name))
    {
        spec.warnings.push(format!("the trial starts a real run of the registered job `{child}`"));
    }
    *job = JobSpec {
        name,
        schedule: None,
        after: None,
        depends_on_past: false,
        events: None,
        deadline: None,
        notify: Some(Vec::new()),
        ..job.clone()
    };
    Ok(true)
}

/// Submits a job and starts a run.
pub(crate) async fn start(
    session: &Session,
    client: &Client,
    target: Target<'_>,
    configure: impl FnOnce(Submit) -> Submit,
    key: Option<IdempotencyKey>,
) -> Result<Started, Failure> {
    let (submitted, warnings) = match target {
        Target::File(spec) => {
            let batch = Batch { specs: vec![*spec], ..Batch::default() };
            let (mut spec, mut validation) = batch.sorted()?.validate(session, client).await?.remove(0);
            if validation.changes && Box::pin(rename_if_deployed(client, &mut spec)).await? {
                validation = client.validate(&spec.parsed.job).await?;
            }
            spec.submit(session, client, &validation, |spec| configure(spec.start().key(key))).await?
        }
        Target::Registered { tenant, name } => {
            (client.submit(configure(Submit::job(tenant, name).start().key(key))).await?, Vec::new())
        }
    };
    let run = submitted.run.clone().ok_or(Error::Malformed { what: "the run ID" })?;
    Ok(Started { submitted, run, warnings })
}

#[cfg(test)]
mod tests {
    use berth_proto::convert::job_spec::schedule_to_proto;

    use super::*;

    #[test]
    fn warns_about_a_date_that_is_not_scheduled() {
        let text = "apiVersion: berth/v1\nkind: Job\nname: j\nschedule: { cron: \"0 3 * * *\" }\n\
            tasks: [{ name: t, exec: { command: [x] } }]\n";
        let spec = berth_spec::parse(text.as_bytes(), "job.yaml").unwrap().job;
        let job = JobView { schedule: spec.schedule.as_ref().map(schedule_to_proto), ..JobView::default() };
        let hour = |hours: u64| Timestamp(hours * 3_600_000);
        assert_eq!(unscheduled_date_warning(&job, None, hour(27)), None);
        let warning = unscheduled_date_warning(&job, None, hour(24)).unwrap();
        assert!(warning.ends_with("--as-of 1970-01-02T03:00:00Z"), "{warning}");
        assert_eq!(unscheduled_date_warning(&JobView::default(), None, hour(24)), None);
    }
}
