//! `berth transfer plan | verify | ls`: asks about the copies of a job, or what a store has, without copying.

use berth_client::api::TaskView;
use berth_client::{Client, JobSpec, TaskFilter};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, ProgramSpec, TaskSpec, Trigger};
use berth_types::name::{NAME_MAX, counted};
use clap::Subcommand;
use futures_util::TryStreamExt;
use serde_json::{Value, json};

use crate::commands::data::{cp, one_off_job};
use crate::commands::jobs::job::{JobOrFile, parts, registered_spec};
use crate::commands::runs::run::NamedRun;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;
use crate::spec_file::{self, Wanted};

#[derive(Debug, Subcommand)]
pub(crate) enum Transfer {
    /// Say what the copies of a job would copy and delete
    Plan {
        #[command(flatten)]
        what: JobOrFile,
    },
    /// Read what a run has copied once more, and say whether it is still as it was
    ///
    /// After a copy with `verify: read_back` only the destination is read; else it is compared with the source.
    Verify {
        #[command(flatten)]
        run: NamedRun,
    },
    /// List the files of a place, without a server
    Ls {
        /// A path, or az://CONNECTION/CONTAINER/PATH; a slash at the end means a folder with all that is in it
        place: String,
    },
}

impl Transfer {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Transfer::Ls { place } => list(session, &place),
            Transfer::Plan { what } => {
                let client = session.client()?;
                let spec = if spec_file::is_file(&what.what) {
                    let wanted = Wanted { file: &what.what, upload: None, tenant: what.tenant.as_deref() };
                    spec_file::read(wanted)?.job
                } else {
                    let tenant = what.tenant.as_deref().unwrap_or(crate::session::contexts::usual_tenant());
                    let (tenant, name) = parts(&what.what, tenant);
                    registered(&client, tenant, name).await?
                };
                let spec = only_copies(spec, "plan", |_| None)?;
                Box::pin(one_off_job::ask(session, &client, spec, |submit| submit, None)).await
            }
            Transfer::Verify { run } => {
                let client = session.client()?;
                let run = run.find(&client).await?;
                let filter = TaskFilter { with_outputs: true, ..TaskFilter::default() };
                let tasks: Vec<TaskView> = client.tasks(&run.id, filter).try_collect().await?;
                let seal = |name: &str| {
                    // The seals of an array are for its shares.
                    let task = tasks.iter().find(|task| task.name == name && !task.array)?;
                    task.outputs.get("seal")?.values.first().cloned()
                };
                let spec = match client.spec_of_run(&run.id).await? {
                    Some(spec) => spec,
                    // An old run has only its summary left.
                    None => registered(&client, &run.tenant, &run.job).await?,
                };
                let spec = only_copies(spec, "verify", seal)?;
                let how = |mut submit: berth_client::Submit| {
                    for (name, value) in &run.params {
                        submit = submit.param(name, value);
                    }
                    submit.as_of(run.nominal_ms)
                };
                Box::pin(one_off_job::ask(session, &client, spec, how, None)).await
            }
        }
    }
}

/// Lists what a store has, with the connections of this user.
fn list(session: &Session, place: &str) -> Result<Exit, Failure> {
    let files = cp::list(place)?;
    let number = |file: &Value, name: &str| file[name].as_u64();
    let bytes = files.iter().filter_map(|file| number(file, "size")).sum::<u64>();
    let table = || {
        let mut table = Table::new(["SIZE", "CHANGED", "PATH"]).right([0]);
        for file in &files {
            let changed = number(file, "modified_ms").map_or_else(|| "-".to_owned(), units::instant);
            let size = units::bytes(number(file, "size").unwrap_or_default());
            table.row([size, changed, file["path"].as_str().unwrap_or_default().to_owned()]);
        }
        format!("{}{} with {}\n", table.render(), counted(files.len(), "file"), units::bytes(bytes))
    };
    session.output.data(table, || json!({ "files": files, "bytes": bytes }))
}

async fn registered(client: &Client, tenant: &str, name: &str) -> Result<JobSpec, Failure> {
    let job = client.job(tenant, name, 1).await?;
    let gone = || Failure::new(Exit::NotFound, None, format!("job {tenant}/{name} has no spec any more"));
    registered_spec(&job)?.ok_or_else(gone)
}

/// The job with nothing but its copies, which only look. `seal` gives what an earlier copy of a task has said about the contents.
fn only_copies(
    spec: JobSpec,
    purpose: &str,
    seal: impl Fn(&str) -> Option<String>,
) -> Result<JobSpec, Failure> {
    let mut tasks: Vec<TaskSpec> = Vec::new();
    for mut task in spec.tasks {
        let needs_others = task.uses_outputs() || matches!(task.count, Count::LengthOf { .. });
        let ProgramSpec::Transfer(transfer) = &mut task.program else { continue };
        if needs_others {
            let message =
                format!("the copy `{}` needs outputs of other tasks, which have not run", task.name);
            return Err(Failure::other(message));
        }
        transfer.options.push(("only".to_owned(), Template::literal(purpose)));
        if let Some(seal) = seal(&task.name) {
            transfer.options.push(("seal".to_owned(), Template::literal(seal)));
        }
        tasks.push(TaskSpec { after: Vec::new(), trigger: Trigger::default(), ..task });
    }
    if tasks.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            None,
            format!("job {}/{} copies nothing", spec.tenant, spec.name),
        ));
    }
    let name = format!("{}-{purpose}", &spec.name[..spec.name.len().min(NAME_MAX - purpose.len() - 1)]);
    Ok(JobSpec { name, tasks, schedule: None, after: None, notify: Some(Vec::new()), deadline: None, ..spec })
}
