//! `berth job run`

use berth_client::{Client, Error, RequestKey, Submit, Submitted};
use clap::{Args, ValueHint};
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use super::files::Upload;
use super::specs;
use crate::args::completion;
use crate::args::duration::Span;
use crate::args::timestamp::Past;
use crate::commands::runs::run::wait;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::words::short;
use crate::session::Session;
use crate::session::contexts::{parts, usual_tenant};
use crate::spec_file;

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    what: JobOrFile,
    /// Follow the run to its end; exits 20 when it does not succeed
    #[arg(long)]
    wait: bool,
    /// Repeat a request whose outcome is not known (E504) with its key, so that it counts only once
    #[arg(long, value_name = "KEY")]
    key: Option<RequestKey>,
    /// A value for a parameter of the job; repeat it for others
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE", value_parser = param)]
    params: Vec<(String, String)>,
    /// Run the job for this instant, or a time ago such as 1d, instead of now: programs find it in BERTH_NOMINAL
    #[arg(long, value_name = "TIME")]
    as_of: Option<Past>,
    /// Start no jobs that follow this one
    #[arg(long)]
    alone: bool,
    #[command(flatten)]
    upload: Upload,
    /// With --wait: exit 8 after this time; the run goes on
    #[arg(long, requires = "wait", value_name = "TIME")]
    wait_timeout: Option<Span>,
}

/// A spec to register and run, or a registered job.
#[derive(Debug, Args)]
pub(crate) struct JobOrFile {
    /// A spec (a path, or - for standard input), or a registered job as NAME or TENANT/NAME
    #[arg(value_name = "FILE|JOB", value_hint = ValueHint::FilePath, add = ArgValueCandidates::new(completion::jobs))]
    pub(crate) what: String,
    /// The tenant of a spec or job given without one [default: default]
    #[arg(long, env = "BERTH_TENANT")]
    pub(crate) tenant: Option<String>,
}

impl Run {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let how = |submit| {
            let submit =
                self.params.into_iter().fold(submit, |all: Submit, (name, value)| all.param(name, value));
            let submit = match self.as_of {
                Some(instant) => submit.as_of(instant.0),
                None => submit,
            };
            if self.alone { submit.alone() } else { submit }
        };
        let Started { submitted, run, warnings } =
            start(session, &client, (&self.what, &self.upload), how, self.key).await?;
        if submitted.changed && submitted.version > 1 {
            let version = submitted.version;
            session.output.say(&format!(
                "the job has this spec from now on, as version {version}; that of an earlier run: berth run show RUN --spec"
            ));
        }
        if !self.wait {
            session
                .output
                .say(&format!("follow it: berth run wait {0}   its output: berth logs {0} -f", short(&run)));
            let json = || {
                json!({
                    "run": run,
                    "version": submitted.version,
                    "changed": submitted.changed,
                    "warnings": warnings,
                })
            };
            return session.output.data(|| format!("{run}\n"), json);
        }
        session.output.say(&format!("run {run}"));
        let limit = self.wait_timeout.map(Span::get);
        let exit = Box::pin(wait(session, &client, &run, limit, &warnings)).await?;
        let names_dir =
            || std::fs::read_to_string(&self.what.what).is_ok_and(|text| text.contains("${spec.dir}"));
        if exit == Exit::RunFailed && !self.upload.is_wanted() && names_dir() {
            session
                .output
                .say("if a task has not found its files in ${spec.dir}, bring them along with --upload");
        }
        Ok(exit)
    }
}

/// Reads `NAME=VALUE`.
fn param(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as day=2026-01-31")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// A run that was started.
#[derive(Debug)]
pub(crate) struct Started {
    pub(crate) submitted: Submitted,
    pub(crate) run: String,
    /// The warnings about the spec, for programs.
    pub(crate) warnings: Vec<Value>,
}

/// Submits a job and starts a run.
pub(crate) async fn start(
    session: &Session,
    client: &Client,
    (what, upload): (&JobOrFile, &Upload),
    how: impl FnOnce(Submit) -> Submit,
    key: Option<RequestKey>,
) -> Result<Started, Failure> {
    let key = key.unwrap_or_else(RequestKey::random);
    let (submitted, warnings) = if spec_file::is_file(&what.what) {
        let wanted = (std::slice::from_ref(&what.what), what.tenant.as_deref(), upload);
        let (spec, answer) = specs::checked(session, client, wanted).await?.remove(0);
        spec.submit(session, client, &answer, |spec| how(spec.start().key(key))).await
    } else if upload.is_wanted() {
        return Err(Failure::usage("--upload needs a spec: the folder of a registered job is kept with it"));
    } else {
        let (tenant, name) = parts(&what.what, what.tenant.as_deref().unwrap_or(usual_tenant()));
        let submitted = client.submit(how(Submit::job(tenant, name).start().key(key))).await;
        submitted.map(|submitted| (submitted, Vec::new())).map_err(Failure::from)
    }
    .map_err(|failure| failure.of_request(key))?;
    let run = submitted.run.clone().ok_or(Error::Malformed { what: "the id of the run" })?;
    Ok(Started { submitted, run, warnings })
}
