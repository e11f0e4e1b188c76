//! `berth transfer plan | verify | ls | generations`: read-only inspection of a job's transfers and of stores.
//!
//! A *transfer* is a task that copies data between stores. `ls` and `generations` run `berth-transfer` on
//! this host. `plan` and `verify` need the tenant's credentials, so they run on the cluster, as a derived job
//! named `JOB-plan` or `JOB-verify` that has only the transfer tasks, in a read-only mode.

use berth_client::api::TaskView;
use berth_client::{Client, TaskFilter, time};
use berth_transfer_spec::document::Mode;
use berth_types::job_spec::{Count, Data, Inspection, JobSpec, ProgramSpec, TaskSpec, Trigger};
use berth_types::name::{NAME_MAX, pluralize};
use berth_types::time::Timestamp;
use clap::Subcommand;
use futures_util::TryStreamExt;
use serde_json::{Value, json};

use crate::commands::data::one_off_job;
use crate::commands::jobs::job::{JobOrFile, Target, registered_spec, without_triggers};
use crate::commands::runs::run::RunArg;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;
use crate::spec_file::{self, UploadArgs};
use crate::transfer_program;

#[derive(Debug, Subcommand)]
pub(crate) enum Transfer {
    /// Show what a job's transfers would copy and delete
    Plan {
        #[command(flatten)]
        what: JobOrFile,
    },
    /// Verify that the data copied by a run is still intact
    ///
    /// If the transfer used `verify: read_back`, only the destination is read. Otherwise it is compared with
    /// the source.
    Verify {
        #[command(flatten)]
        run: RunArg,
    },
    /// List the files at a location, without a server
    Ls {
        /// Path or URI (e.g. az://CONNECTION/CONTAINER/PATH); a trailing slash lists a directory recursively
        location: String,
    },
    /// List the generations of a backup, without a server
    Generations {
        /// The backup's location: the destination of a transfer with `generations`
        location: String,
    },
}

impl Transfer {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Transfer::Ls { location } => list(session, &location),
            Transfer::Generations { location } => generations(session, &location),
            Transfer::Plan { what } => {
                let client = session.client()?;
                let spec = match what.load(session, UploadArgs::default()).await? {
                    Target::File(spec) => {
                        if let Some(upload) = &spec.upload {
                            client.upload(&spec.parsed.job.tenant, upload).await?;
                        }
                        spec.parsed.job
                    }
                    Target::Registered { tenant, name } => fetch_spec(&client, tenant, name).await?,
                };

                let spec = read_only_transfers(session, spec, "plan", |_| Inspection::Plan)?;
                let spec = Box::pin(without_triggers(&client, spec)).await?;
                Box::pin(one_off_job::run_once(session, &client, spec, |submit| submit, None)).await
            }
            Transfer::Verify { run } => {
                let client = session.client()?;
                let run = run.find(&client).await?;

                let filter = TaskFilter { with_outputs: true, ..TaskFilter::default() };
                let tasks: Vec<TaskView> = client.tasks(&run.id, filter).try_collect().await?;
                let data_version = |name: &str| {
                    // Skip task arrays, because each task's data version covers only its own shard.
                    let task = tasks.iter().find(|task| task.name == name && !task.array)?;
                    task.outputs.get("data_version")?.values.first().cloned()
                };

                let spec = match client.run_spec(&run.id).await? {
                    Some(spec) => spec_file::from_api(spec)?,
                    // The run has been compacted and no longer has its spec, so use the job's current spec.
                    None => fetch_spec(&client, &run.tenant, &run.job).await?,
                };

                let verify = |name: &str| Inspection::Verify { data_version: data_version(name) };
                let spec = read_only_transfers(session, spec, "verify", verify)?;
                let spec = Box::pin(without_triggers(&client, spec)).await?;

                // Reuse the run's parameters and logical date, because the transfers' paths may be templates
                // that use them.
                let configure = |mut submit: berth_client::Submit| {
                    for (name, value) in &run.params {
                        submit = submit.param(name, value);
                    }
                    submit.as_of(Timestamp(time::timestamp_ms(run.logical_date)).rfc3339())
                };
                Box::pin(one_off_job::run_once(session, &client, spec, configure, None)).await
            }
        }
    }
}

/// Lists a store, using the local user's connections.
fn list(session: &Session, location: &str) -> Result<Exit, Failure> {
    let files = transfer_program::list(location, Mode::List)?;
    let number = |file: &Value, name: &str| file[name].as_u64();
    let bytes = files.iter().filter_map(|file| number(file, "size")).sum::<u64>();

    let table = || {
        let mut table = Table::new(["SIZE", "MODIFIED", "PATH"]).right([0]);
        for file in &files {
            let changed = number(file, "modified_ms").map_or_else(|| "-".to_owned(), units::timestamp);
            let size = units::bytes(number(file, "size").unwrap_or_default());
            table.row([size, changed, file["path"].as_str().unwrap_or_default().to_owned()]);
        }
        format!("{}{}, {}\n", table.render(), pluralize(files.len(), "file"), units::bytes(bytes))
    };
    session.output.data(table, || json!({ "files": files, "bytes": bytes }))
}

/// Lists the generations of a backup, using the local user's connections.
fn generations(session: &Session, location: &str) -> Result<Exit, Failure> {
    let generations = transfer_program::list(location, Mode::Generations)?;
    let table = || {
        let mut table = Table::new(["GENERATION", "TIME", "FILES", "SIZE", "STATE"]).right([2, 3]);
        for generation in &generations {
            let number = |name: &str| generation[name].as_u64().unwrap_or_default();
            table.row([
                generation["name"].as_str().unwrap_or_default().to_owned(),
                units::timestamp(number("time_ms")),
                number("files").to_string(),
                units::bytes(number("bytes")),
                if generation["complete"] == true { "complete" } else { "incomplete" }.to_owned(),
            ]);
        }
        table.render()
    };
    session.output.data(table, || json!({ "generations": generations }))
}

async fn fetch_spec(client: &Client, tenant: &str, name: &str) -> Result<JobSpec, Failure> {
    let job = client.job(tenant, name, 1).await?;
    let gone = || Failure::new(Exit::NotFound, None, format!("job {tenant}/{name} no longer has a spec"));
    registered_spec(&job)?.ok_or_else(gone)
}

/// Returns a copy of the job with only its transfer tasks, switched to the read-only `mode`. `inspection`
/// returns what the task with a given name does instead.
fn read_only_transfers(
    session: &Session,
    spec: JobSpec,
    mode: &str,
    inspection: impl Fn(&str) -> Inspection,
) -> Result<JobSpec, Failure> {
    let mut tasks: Vec<TaskSpec> = Vec::new();
    for mut task in spec.tasks {
        let needs_outputs = task.uses_outputs() || matches!(task.count, Count::LengthOf { .. });
        let ProgramSpec::Transfer(transfer) = &mut task.program else { continue };
        if needs_outputs {
            let message =
                format!("transfer `{}` depends on outputs of other tasks, which have not run", task.name);
            return Err(Failure::other(message));
        }

        transfer.only = Some(inspection(&task.name));
        if let Err(error) = transfer.check_options() {
            session.output.warn(&format!("skipping task `{}`: {error}", task.name));
            continue;
        }
        task.flow.outputs.clear();
        tasks.push(TaskSpec { after: Vec::new(), trigger: Trigger::default(), ..task });
    }

    if tasks.is_empty() {
        let message = format!("job {}/{} has no transfer tasks to {mode}", spec.tenant, spec.name);
        return Err(Failure::new(Exit::NotFound, None, message));
    }

    let suffix = format!("-{mode}");
    let stem_len = spec.name.len().min(NAME_MAX - suffix.len());
    let name = format!("{}{suffix}", &spec.name[..stem_len]);

    // The copy needs the job's time windows for its paths. It writes nothing, so it must not claim the job's
    // outputs, or a run of it would mark them as written.
    let data =
        spec.data.map(|data| Data { inputs: Vec::new(), outputs: Vec::new(), rebuilds: false, ..data });
    Ok(JobSpec { name, tasks, data, ..spec })
}
