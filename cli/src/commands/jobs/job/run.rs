//! `berth job run`

use berth_client::api::wait_reason;
use berth_client::{Client, Error, IdempotencyKey, Submit, Submitted};
use clap::{Args, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use super::files::UploadArgs;
use super::specs;
use crate::args::completion;
use crate::args::duration::DurationArg;
use crate::args::timestamp::PastTimestampArg;
use crate::commands::runs::run::{report_waiting, wait};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels::short_id;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};
use crate::spec_file;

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
    /// Set a job parameter (repeatable)
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE", value_parser = parse_param)]
    params: Vec<(String, String)>,
    /// Logical date of the run: a timestamp, or a duration ago (e.g. 1d); tasks read it from BERTH_LOGICAL_DATE
    /// [default: now]
    #[arg(long, value_name = "TIME")]
    as_of: Option<PastTimestampArg>,
    /// Do not trigger downstream jobs
    #[arg(long)]
    no_downstream: bool,
    /// Start the run regardless of the job's max_active_runs, overlap policy and upstream jobs; it still waits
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
    /// Spec file (- for stdin), or a registered job (NAME or TENANT/NAME)
    #[arg(value_name = "FILE|JOB", value_hint = ValueHint::FilePath, add = ArgValueCandidates::new(completion::jobs))]
    pub(crate) target: String,
    /// Tenant for a spec or job name that does not specify one [default: default]
    #[arg(long, env = "BERTH_TENANT")]
    pub(crate) tenant: Option<String>,
}

impl Run {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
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
        let Started { submitted, run, warnings } =
            start(session, &client, &self.target, &self.upload, configure, self.key).await?;
        if submitted.changed && submitted.version > 1 {
            let version = submitted.version;
            session.output.info(&format!(
                "updated the job to version {version}; to see an earlier run's spec: berth run show \
                 RUN --spec"
            ));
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
        if exit == Exit::RunFailed && !self.upload.is_enabled() && uses_spec_dir() {
            session.output.info("if a task could not find its files in ${spec.dir}, rerun with --upload");
        }
        Ok(exit)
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

/// Submits a job and starts a run.
pub(crate) async fn start(
    session: &Session,
    client: &Client,
    target: &JobOrFile,
    upload: &UploadArgs,
    configure: impl FnOnce(Submit) -> Submit,
    key: Option<IdempotencyKey>,
) -> Result<Started, Failure> {
    let key = key.unwrap_or_else(IdempotencyKey::random);
    let (submitted, warnings) = if spec_file::is_file(&target.target) {
        let sources = (std::slice::from_ref(&target.target), target.tenant.as_deref(), upload);
        let (spec, validation) = specs::read_and_validate(session, client, sources).await?.remove(0);
        spec.submit(session, client, &validation, |spec| configure(spec.start().key(key))).await
    } else if upload.is_enabled() {
        return Err(Failure::usage(
            "--upload requires a spec file; a registered job reuses the directory that was uploaded with \
            it",
        ));
    } else {
        let (tenant, name) =
            split_qualified(&target.target, target.tenant.as_deref().unwrap_or(default_tenant()));
        let submitted = client.submit(configure(Submit::job(tenant, name).start().key(key))).await;
        submitted.map(|submitted| (submitted, Vec::new())).map_err(Failure::from)
    }
    .map_err(|failure| failure.with_key(key))?;
    let run = submitted.run.clone().ok_or(Error::Malformed { what: "the run ID" })?;
    Ok(Started { submitted, run, warnings })
}
