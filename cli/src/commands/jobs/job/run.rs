//! `berth job run`: starts a run of a registered job or of a spec file, and optionally waits for it.
//!
//! Running a file also registers its spec. A job that has only ever been registered that way is a *draft*,
//! and the next run may overwrite it. A job that was *deployed* with `berth job apply` must not be replaced
//! just because someone tries out an edit. The edited file then runs as a *trial*: a separate job named
//! `NAME-trial`, without triggers or notifications.

use std::collections::BTreeSet;

use berth_client::api::{JobView, RunStatus, RunView, wait_reason};
use berth_client::{Client, Error, IdempotencyKey, RunFilter, Submit, Submitted};
use berth_proto::convert::job_spec;
use berth_spec::Code;
use berth_types::job_spec::{JobSpec, Metadata, Overlap, Schedule, TaskSpec};
use berth_types::name::{NAME_MAX, pluralize};
use clap::{Args, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use super::registered_spec;
use super::specs::Batch;
use crate::args::duration::DurationArg;
use crate::args::timestamp::LogicalDateArg;
use crate::commands::completion;
use crate::commands::jobs::job::largest_node;
use crate::commands::runs::run::{report_waiting, wait};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels::short_id;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};
use crate::spec_file::{self, Loader, Spec, UploadArgs};
use crate::view::job::TRIGGERS_INACTIVE;

/// Ends the name of the job that runs an edited file in place of the deployed job.
const TRIAL_SUFFIX: &str = "-trial";

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    target: JobOrFile,
    /// Wait for the run to finish; exits with code 20 if it does not succeed
    #[arg(long)]
    wait: bool,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
    #[arg(long = "idempotency-key", value_name = "KEY")]
    key: Option<IdempotencyKey>,
    /// Set a job parameter (repeatable); a list is a JSON array
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE", value_parser = parse_param)]
    params: Vec<(String, String)>,
    /// Logical date of the run: a day or time in the job's time zone, days ago (e.g. 1d), or a timestamp. A day
    /// stands for its scheduled time [default: now]
    #[arg(long, value_name = "TIME")]
    as_of: Option<LogicalDateArg>,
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
    timeout: Option<DurationArg>,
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

        let configure = |mut submit: Submit| {
            for (name, value) in self.params {
                submit = submit.param(name, value);
            }
            if let Some(date) = self.as_of {
                submit = submit.as_of(date.0);
            }
            if self.no_downstream {
                submit = submit.no_downstream();
            }
            submit
        };
        let options = StartOptions { key: self.key, force: self.force };
        let Started { submitted, run, mut warnings } =
            Box::pin(start(session, &client, target, configure, options)).await?;

        report_submission(session, &submitted, &mut warnings);

        let wait_reason = report_waiting(session, &client, &run).await;
        if wait_reason.as_ref().is_some_and(|reason| reason.kind() == wait_reason::Kind::PreviousRun) {
            session.output.info("to start it now, cancel it and run the job with --force");
        }

        if !self.wait {
            let id = short_id(&run);
            session.output.info(&format!("wait: berth run wait {id}   logs: berth logs {id} -f"));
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
        let timeout = self.timeout.map(DurationArg::get);
        let exit = Box::pin(wait(session, &client, &run, timeout, &warnings)).await?;

        if exit != Exit::RunFailed {
            return Ok(exit);
        }

        // The run may have failed because a file was not uploaded.
        let uses_spec_dir = || {
            berth_text::read_file(self.target.target.as_ref()).is_ok_and(|text| text.contains("${spec.dir}"))
        };
        if lacks_upload && uses_spec_dir() {
            session.output.info("if a task could not find its files in ${spec.dir}, rerun with --upload");
        }
        if let Some(names) = left_out {
            session.output.info(&berth_spec::escape(&format!(
                "if a task could not find a file: the upload leaves out {names}; to include one, add `!/PATH` to \
                 .berthignore"
            )));
        }
        Ok(exit)
    }
}

/// Says if the job was updated. Also prints the notes about its logical date, and adds them to `warnings`.
fn report_submission(session: &Session, submitted: &Submitted, warnings: &mut Vec<Value>) {
    if submitted.changed && submitted.version > 1 {
        let version = submitted.version;
        session.output.info(&format!(
            "updated the job to version {version}; to see an earlier run's spec: berth run show \
             RUN --spec"
        ));
    }
    for message in &submitted.date_notes {
        session.output.warn(&berth_spec::escape(message));
        warnings.push(json!({ "severity": "warning", "message": message }));
    }
}

/// Parses `NAME=VALUE`.
pub(super) fn parse_param(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as day=2026-01-31")?;
    Ok((name.to_owned(), value.to_owned()))
}

#[derive(Debug, Default)]
pub(crate) struct StartOptions {
    key: Option<IdempotencyKey>,
    /// Overrides the job's concurrency limit and its upstream jobs.
    force: bool,
}

/// The result of starting a run.
#[derive(Debug)]
pub(crate) struct Started {
    pub(crate) submitted: Submitted,
    pub(crate) run: String,
    /// Spec warnings, for JSON output.
    pub(crate) warnings: Vec<Value>,
}

/// Returns the schedule that gives a job its dates and time zone: its own, or the first one upstream of it.
async fn dating_schedule(client: &Client, job: &JobSpec) -> Result<Option<Schedule>, Failure> {
    if job.schedule.is_some() {
        return Ok(job.schedule.clone());
    }

    let mut pending: Vec<String> = job.after.iter().flat_map(|after| after.jobs.clone()).rev().collect();
    let mut visited = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if !visited.insert(name.clone()) {
            continue;
        }

        let view = match client.job(&job.tenant, &name, 0).await {
            Err(Error::NotFound { .. }) => {
                let message = format!(
                    "cannot determine the job's dates and time zone: its upstream job `{name}` is not registered"
                );
                let help = format!("register `{name}` first with `berth job apply`");
                return Err(Failure::new(Exit::NotFound, None, message).help(help));
            }
            found => found?,
        };
        let Some(upstream) = registered_spec(&view)? else { continue };
        if let Some(schedule) = upstream.schedule {
            return Ok(Some(Schedule::new(schedule.when, Overlap::Skip)));
        }
        pending.extend(upstream.after.into_iter().flat_map(|after| after.jobs).rev());
    }
    Ok(None)
}

/// Returns a spec that runs only when asked to and notifies nobody, for a copy of a job under another name.
///
/// The copy keeps a schedule so that it gets the same dates and time zone as the original. That schedule
/// never fires, because a job that is only run remains a draft.
pub(crate) async fn without_triggers(client: &Client, job: JobSpec) -> Result<JobSpec, Failure> {
    Ok(JobSpec {
        schedule: Box::pin(dating_schedule(client, &job)).await?,
        after: None,
        depends_on_past: false,
        events: None,
        deadline: None,
        notify: Some(Vec::new()),
        ..job
    })
}

/// Returns the runs of a job that count toward its concurrency limit. Unlike `active_runs`, this leaves out the runs
/// that are waiting.
async fn running_runs(client: &Client, tenant: &str, job: &str) -> Result<Vec<RunView>, Error> {
    let filter = RunFilter {
        tenant: Some(tenant.to_owned()),
        job: Some(job.to_owned()),
        statuses: vec![RunStatus::Running],
        ..RunFilter::default()
    };
    client.runs(filter).collect().await
}

/// Refuses a trial while the deployed job and its earlier trials are at its concurrency limit, because they all work
/// on the same data. `trial` is the name of the trial job, if that exists.
async fn check_concurrency(
    client: &Client,
    deployed: &JobView,
    trial: Option<&str>,
    options: &StartOptions,
) -> Result<(), Failure> {
    let Some(limit) = deployed.concurrency_limit else { return Ok(()) };
    if options.force {
        return Ok(());
    }

    let mut running = match trial {
        Some(trial) => running_runs(client, &deployed.tenant, trial).await?,
        None => Vec::new(),
    };
    // This may be a retry of the request that started a running trial, which only the servers can tell. If it is
    // not, they apply the trial job's own limit.
    if options.key.is_some() && !running.is_empty() {
        return Ok(());
    }

    running.extend(running_runs(client, &deployed.tenant, &deployed.name).await?);
    if running.len() < limit as usize {
        return Ok(());
    }
    let Some(run) = running.first() else { return Ok(()) };

    let message = format!(
        "cannot start a trial of `{}`: the deployed job is at its limit of {}, counting trials, and the trial \
         would use the same volumes and connections",
        deployed.name,
        pluralize(limit, "run")
    );
    let help = format!("wait with `berth run wait {}`, or pass --force", short_id(&run.id));
    Err(Failure::new(Exit::QuotaOrConflict, Code::Conflict, message).help(help))
}

/// Rewrites `spec` as a trial if submitting it would change a deployed job. Returns true if it did.
async fn rename_if_deployed(
    client: &Client,
    spec: &mut Spec,
    options: &StartOptions,
) -> Result<bool, Failure> {
    let job = &mut spec.parsed.job;
    let deployed = match client.job(&job.tenant, &job.name, 0).await {
        Err(Error::NotFound { .. }) => return Ok(false),
        found => found?,
    };
    let Some(current) = registered_spec(&deployed)? else { return Ok(false) };

    // A draft may be overwritten, and an identical spec changes nothing.
    if deployed.draft || current == *job {
        return Ok(false);
    }

    if job.is_template() {
        let message =
            format!("cannot try `{}`: it has `for_each_tenant`, and a template has no trial", job.name);
        let help = "remove `for_each_tenant`, and run the file under another name in one child tenant; \
                    `berth job apply` would deploy it to all of them";
        return Err(Failure::usage(message).help(help));
    }

    // A service has no runs to try, and only one job may write a dataset. Such a spec is submitted as it is, for
    // the servers to reject.
    if job.service.is_some() || job.data.is_some() {
        return Ok(false);
    }

    let stem_len = job.name.len().min(NAME_MAX - TRIAL_SUFFIX.len());
    let name = format!("{}{TRIAL_SUFFIX}", &job.name[..stem_len]);

    // The description tells an earlier trial from another job that happens to have its name.
    job.metadata.description = format!("Trial of {}", job.name);
    let existing = match client.job(&job.tenant, &name, 0).await {
        Err(Error::NotFound { .. }) => None,
        found => registered_spec(&found?)?,
    };
    if existing.as_ref().is_some_and(|other| other.metadata.description != job.metadata.description) {
        return Err(Failure::usage(format!(
            "cannot try `{}` as `{name}`: another job has that name",
            job.name
        ))
        .help("give the job in the file another name, or replace the deployed job with `berth job apply`"));
    }

    let trial = existing.is_some().then_some(name.as_str());
    check_concurrency(client, &deployed, trial, options).await?;

    spec.warnings.push(format!(
        "`{}` is deployed and stays as it is, so this file runs as the job `{name}`, without \
         triggers or notifications; to replace the deployed job, use `berth job apply`",
        job.name
    ));
    let children: BTreeSet<_> =
        job.tasks.iter().filter_map(TaskSpec::child_job).map(|child| &child.name).collect();
    for child in children {
        spec.warnings.push(format!("the trial starts a real run of the registered job `{child}`"));
    }

    job.metadata.labels.insert(Metadata::COPY_OF.to_owned(), job.name.clone());
    *job = without_triggers(client, JobSpec { name, ..job.clone() }).await?;
    Ok(true)
}

/// Submits a job and starts a run.
pub(crate) async fn start(
    session: &Session,
    client: &Client,
    target: Target<'_>,
    configure: impl FnOnce(Submit) -> Submit,
    options: StartOptions,
) -> Result<Started, Failure> {
    let StartOptions { key, force } = options;
    let configure = |submit: Submit| configure(if force { submit.force() } else { submit });
    let (submitted, warnings) = match target {
        Target::File(spec) => {
            let batch = Batch { specs: vec![*spec], ..Batch::default() };
            let (mut spec, mut validation) = batch.sorted()?.validate(session, client).await?.remove(0);
            let is_trial =
                validation.changes && Box::pin(rename_if_deployed(client, &mut spec, &options)).await?;
            if is_trial {
                validation = client.validate(&job_spec::to_proto(&spec.parsed.job)).await?;
            }

            let (submitted, mut warnings) =
                spec.submit(session, client, &validation, |spec| configure(spec.start().key(key))).await?;
            if submitted.triggers_inactive && !is_trial {
                session.output.warn(TRIGGERS_INACTIVE);
                warnings.push(json!({ "severity": "warning", "message": TRIGGERS_INACTIVE }));
            }
            (submitted, warnings)
        }
        Target::Registered { tenant, name } => {
            let submit = configure(Submit::job(tenant, name).start().key(key));
            (client.submit(submit).await?, Vec::new())
        }
    };

    let run = submitted.run.clone().ok_or(Error::Malformed { what: "the run ID" })?;
    Ok(Started { submitted, run, warnings })
}
