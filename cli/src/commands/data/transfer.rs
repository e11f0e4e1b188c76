//! `berth transfer plan | verify | ls | generations | check`: read-only inspection of transfers and of stores.
//! `berth transfer keygen` creates the key of a backup.
//!
//! A *transfer* is a task that copies data between stores. `ls`, `generations` and `check` run `berth-transfer`
//! on this host. `plan` and `verify` need the tenant's credentials, so they run on the cluster, as a derived job
//! that has only the transfer tasks and their groups, in a read-only mode.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use berth_client::api::{RunView, StepState, TaskView};
use berth_client::{Client, TaskFilter, time};
use berth_transfer_spec::document::Mode;
use berth_types::job_spec::template::{Piece, Template, Variable};
use berth_types::job_spec::{
    Count, Data, FileContent, Inspection, JobSpec, Metadata, ProgramSpec, TaskRole, TaskSpec, Trigger,
    link_groups, scopes_of,
};
use berth_types::name::pluralize;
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
        /// Lists the files in a generation of the backup at this location: `latest`, a name or a time
        #[arg(long, value_name = "TIME")]
        generation: Option<String>,
        /// File with the key of an encrypted backup
        #[arg(long, value_name = "FILE", requires = "generation")]
        key_file: Option<PathBuf>,
    },
    /// List the generations of a backup, without a server
    Generations {
        /// The backup's location: the destination of a transfer with `generations`
        location: String,
        /// File with the key of an encrypted backup
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
    },
    /// Verify the objects of a backup generation, without its source or a server
    Check {
        /// The backup's location: the destination of a transfer with `generations`
        location: String,
        /// The generation to verify: `latest`, a name or a time
        #[arg(long, value_name = "TIME", default_value = "latest")]
        generation: String,
        /// File with the key of an encrypted backup
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
    },
    /// Create a key that encrypts backups
    ///
    /// Keep a copy outside the cluster, because nothing can be restored without it. Give it to `berth cp` with
    /// `--key-file`, or to a job as the secret that `backup.encryption_key` names.
    Keygen {
        /// File to write the key to, which must not exist
        file: PathBuf,
    },
}

impl Transfer {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Transfer::Ls { location, generation, key_file } => {
                list(session, &location, generation.as_deref(), key_file.as_deref())
            }
            Transfer::Check { location, generation, key_file } => {
                transfer_program::list(&location, Mode::Check, Some(&generation), key_file.as_deref())?;
                session.output.data(String::new, || json!({ "verified": true }))
            }
            Transfer::Generations { location, key_file } => {
                generations(session, &location, key_file.as_deref())
            }
            Transfer::Keygen { file } => generate_key(session, &file),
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

                let spec = read_only_transfers(session, spec, None, |_| Inspection::Plan)?;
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
                let spec = read_only_transfers(session, spec, Some(&run), verify)?;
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
fn list(
    session: &Session,
    location: &str,
    generation: Option<&str>,
    key_file: Option<&Path>,
) -> Result<Exit, Failure> {
    let files = transfer_program::list(location, Mode::List, generation, key_file)?;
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
fn generations(session: &Session, location: &str, key_file: Option<&Path>) -> Result<Exit, Failure> {
    let generations = transfer_program::list(location, Mode::Generations, None, key_file)?;
    let table = || {
        let mut table = Table::new(["GENERATION", "TIME", "FILES", "SIZE", "STATE", "SERIES"]).right([2, 3]);
        for generation in &generations {
            let number = |name: &str| generation[name].as_u64().unwrap_or_default();
            let state = if generation["damaged"] == true {
                "damaged"
            } else if generation["trial"] == true && generation["complete"] == true {
                "trial"
            } else if generation["complete"] == true {
                "complete"
            } else {
                "incomplete"
            };
            table.row([
                generation["name"].as_str().unwrap_or_default().to_owned(),
                units::timestamp(number("time_ms")),
                number("files").to_string(),
                units::bytes(number("bytes")),
                state.to_owned(),
                generation["full_series"].as_str().unwrap_or_default().to_owned(),
            ]);
        }
        table.render()
    };
    session.output.data(table, || json!({ "generations": generations }))
}

/// Writes 32 random bytes in hexadecimal to a new private file. Replacing a key would lose its backups.
fn generate_key(session: &Session, path: &Path) -> Result<Exit, Failure> {
    let mut key = [0_u8; 32];
    getrandom::fill(&mut key).map_err(|error| Failure::other(format!("cannot generate a key: {error}")))?;
    let digits = key.map(|byte| format!("{byte:02x}")).concat();

    let write = || -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        writeln!(file, "{digits}")?;
        file.sync_all()?;
        berth_durable::sync_parent(path)
    };
    write().map_err(|error| Failure::cannot_write(path, &error))?;

    let file = path.display().to_string();
    let advice = "Keep a copy outside the cluster, such as in a password manager. Without it, no backup can be restored.";
    session.output.data(
        || format!("Wrote a new backup key to {file}.\n{advice}\n"),
        || json!({ "file": file, "advice": advice }),
    )
}

async fn fetch_spec(client: &Client, tenant: &str, name: &str) -> Result<JobSpec, Failure> {
    let job = client.job(tenant, name, 1).await?;
    let gone = || Failure::new(Exit::NotFound, None, format!("job {tenant}/{name} no longer has a spec"));
    registered_spec(&job)?.ok_or_else(gone)
}

/// Returns a copy of the job with only its transfer tasks and their groups. `run` is the run to verify, or
/// `None` for a plan. `inspection` returns what the task with a given name does instead of copying.
fn read_only_transfers(
    session: &Session,
    mut spec: JobSpec,
    run: Option<&RunView>,
    inspection: impl Fn(&str) -> Inspection,
) -> Result<JobSpec, Failure> {
    let mode = if run.is_some() { "verify" } else { "plan" };
    let steps = run.map(|run| run.steps.as_slice()).unwrap_or_default();
    substitute_identity(&mut spec, run.map(|run| run.id.as_str()));
    spec.metadata.labels.entry(Metadata::COPY_OF.to_owned()).or_insert_with(|| spec.name.clone());

    let mut tasks: Vec<TaskSpec> = Vec::new();
    let mut used_groups = BTreeSet::new();
    for mut task in spec.tasks {
        if task.boundary().is_some() {
            tasks.push(task);
            continue;
        }

        let needs_results = task.uses_outputs()
            || matches!(task.count, Count::LengthOf { .. })
            || task.templates().flat_map(Template::variables).any(|used| *used == Variable::FailedTasks);
        let ProgramSpec::Transfer(transfer) = &mut task.program else { continue };
        if steps.iter().any(|step| step.name == task.name && step.state() == StepState::Skipped) {
            session.output.warn(&format!("skipping task `{}`: it was skipped in the run", task.name));
            continue;
        }
        if needs_results {
            let message =
                format!("cannot {mode} transfer `{}`: it uses the results of other tasks", task.name);
            return Err(Failure::other(message));
        }

        transfer.only = Some(inspection(&task.name));
        if let Err(error) = transfer.check_options() {
            session.output.warn(&format!("skipping task `{}`: {error}", task.name));
            continue;
        }
        used_groups.extend(scopes_of(&task.name).map(str::to_owned));
        tasks.push(task);
    }

    tasks.retain(|task| task.boundary().is_none() || used_groups.contains(&task.name));
    for task in &mut tasks {
        detach(task, !steps.is_empty());
    }
    link_groups(&mut tasks);

    if tasks.is_empty() {
        let message = format!("job {}/{} has no transfer tasks to {mode}", spec.tenant, spec.name);
        return Err(Failure::new(Exit::NotFound, None, message));
    }

    // The copy needs the job's time windows for its paths. It writes nothing, so it must not claim the job's
    // outputs, or a run of it would mark them as written.
    let data =
        spec.data.map(|data| Data { inputs: Vec::new(), outputs: Vec::new(), rebuilds: false, ..data });
    Ok(JobSpec { name: format!("{}-{mode}", spec.name), tasks, data, ..spec })
}

/// Makes a task or a group's boundary independent of the job's other tasks and of its declared outputs.
/// `has_run` is true if a run shows that the task was not skipped.
fn detach(task: &mut TaskSpec, has_run: bool) {
    task.after.clear();
    task.flow.after_each.clear();
    task.trigger = Trigger::default();
    task.role = TaskRole::Main;
    task.flow.outputs.clear();

    // Everything must be inspected, and every difference must fail the command.
    task.flow.allow_failure = None;
    task.flow.fail_fast = false;

    // An `if` that reads other tasks cannot be evaluated without them. One that the run has already decided
    // could now give another answer, because `run.cause` may differ, so it stays only to select array items.
    let Some(condition) = &task.flow.condition else { return };
    let is_decided = has_run && !task.is_per_item();
    let reads_tasks = condition.sources().next().is_some();
    if is_decided || reads_tasks {
        task.flow.condition = None;
    }
}

/// Replaces `${job.name}`, and `${run.id}` if there is a `run_id`, in the transfer tasks and in the defaults of
/// parameters. A copy of the job has its own name and run, and would otherwise inspect the wrong paths.
fn substitute_identity(spec: &mut JobSpec, run_id: Option<&str>) {
    let job_name = &spec.name;
    let substitute = |template: &Template| {
        let texts = template.pieces().iter().map(|piece| match (piece, run_id) {
            (Piece::Variable(Variable::JobName), _) => job_name.clone(),
            (Piece::Variable(Variable::RunId), Some(id)) => id.to_owned(),
            _ => Template::from(piece.clone()).to_string(),
        });
        Template::parse(&texts.collect::<String>()).expect("job names and run IDs contain no template syntax")
    };

    for param in &mut spec.params {
        param.default = param.default.as_ref().map(substitute);
    }
    for task in &mut spec.tasks {
        let ProgramSpec::Transfer(transfer) = &mut task.program else { continue };
        transfer.from = substitute(&transfer.from);
        transfer.to = substitute(&transfer.to);
        transfer.options = transfer.options.map_texts(substitute);

        for (_, value) in &mut task.env {
            *value = substitute(value);
        }
        for file in &mut task.files {
            if let FileContent::Text(text) | FileContent::Download { url: text, .. } = &mut file.content {
                *text = substitute(text);
            }
        }
    }
}
