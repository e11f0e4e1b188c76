//! `berth job versions | diff | rollback`

use berth_client::{Client, Error};
use berth_spec::Change;
use berth_types::job_spec::JobSpec;
use clap::Args;
use serde_json::{Value, json};

use super::JobArg;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::spec_file;
use crate::view::job as view;

#[derive(Debug, Args)]
pub(crate) struct Diff {
    #[command(flatten)]
    job: JobArg,
    /// Version to compare from [default: the previous one]
    from: Option<u64>,
    /// Version to compare to [default: the current one]
    to: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    #[command(flatten)]
    job: JobArg,
    /// Version to restore; `berth job versions` lists them
    #[arg(value_name = "VERSION")]
    target: u64,
}

pub(super) async fn list(session: &Session, job: &JobArg) -> Result<Exit, Failure> {
    let (tenant, name) = job.parts();
    let versions = session.client()?.job_versions(tenant, name).await?;
    let json = || json!({ "tenant": tenant, "job": name, "versions": json::render_all(&versions) });
    session.output.data(|| view::versions(&versions), json)
}

pub(super) async fn show_spec(session: &Session, job: &JobArg, version: u64) -> Result<Exit, Failure> {
    let (tenant, name) = job.parts();
    let yaml = berth_spec::to_yaml(&fetch(&session.client()?, job, version).await?);
    let json = || json!({ "tenant": tenant, "name": name, "version": version, "spec": yaml });
    session.output.data(|| yaml.clone(), json)
}

pub(super) async fn diff(session: &Session, Diff { job, from, to }: Diff) -> Result<Exit, Failure> {
    let client = session.client()?;
    let (tenant, name) = job.parts();

    let to = match to {
        Some(to) => to,
        None => client.job(tenant, name, 0).await?.version,
    };
    let from = match from {
        Some(from) => from,
        None if to > 1 => to - 1,
        None => {
            return Err(Failure::new(Exit::NotFound, None, format!("{tenant}/{name} has only one version")));
        }
    };

    let before = fetch(&client, &job, from).await?;
    let after = fetch(&client, &job, to).await?;
    let (lines, differences) = compare(&before, &after);

    let lines = match lines.as_str() {
        "" if before == after => "  no differences\n",
        "" => "  the tasks are in a different order\n",
        lines => lines,
    };
    let json =
        || json!({ "tenant": tenant, "job": name, "from": from, "to": to, "differences": differences });
    session.output.data(|| format!("{tenant}/{name}: version {from} -> {to}\n{lines}"), json)
}

pub(super) async fn rollback(session: &Session, Rollback { job, target }: Rollback) -> Result<Exit, Failure> {
    let (tenant, name) = job.parts();
    let submitted = session.client()?.rollback_job(tenant, name, target).await.map_err(to_failure)?;
    for note in &submitted.date_notes {
        session.output.warn(&berth_spec::escape(note));
    }

    let version = submitted.version;
    let changed = submitted.changed;
    let outcome = if changed { format!("restored version {target} as") } else { "unchanged,".to_owned() };
    let json = || json!({ "tenant": tenant, "job": name, "restored": target, "version": version, "changed": changed });
    session.output.data(|| format!("{tenant}/{name}: {outcome} version {version}\n"), json)
}

/// Returns the differences between two specs, as indented lines and as JSON.
pub(super) fn compare(before: &JobSpec, after: &JobSpec) -> (String, Vec<Value>) {
    let changes = berth_spec::changes(before, after);
    let lines = changes.iter().map(|change| format!("  {}\n", change.line())).collect();
    (lines, changes.iter().map(Change::to_json).collect())
}

async fn fetch(client: &Client, job: &JobArg, version: u64) -> Result<JobSpec, Failure> {
    let (tenant, name) = job.parts();
    let spec = client.job_version(tenant, name, version).await.map_err(to_failure)?;
    spec_file::from_api(spec)
}

fn to_failure(error: Error) -> Failure {
    if matches!(error, Error::NotFound { .. }) {
        Failure::from(error).help("see `berth job list` and `berth job versions JOB`")
    } else {
        error.into()
    }
}
