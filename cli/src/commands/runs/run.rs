//! `berth run list | show | wait | cancel | retry | mark | files`

mod control;
mod failures;
mod files;
mod isolation;
mod list;
mod named;
mod wait;

pub(crate) use failures::failed_tasks;
pub(crate) use list::count;
pub(crate) use named::{NamedRun, NamedRuns, find};
pub(crate) use wait::{conclude, exit_of, wait};

use berth_client::api::{RunState, RunView};
use berth_client::{Client, RequestKey, RunRef, TaskFilter};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::args::duration::Span;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{units, words};
use crate::session::Session;
use crate::view::{progress, run as view, task, usage};

/// The most running tasks whose use is shown with a run.
const RUNNING_SHOWN: usize = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Run {
    /// List runs, newest first
    List(list::List),
    /// Show a run: its steps, what they wait for, what failed and why
    Show {
        #[command(flatten)]
        run: NamedRun,
        /// List its tasks too: all of them, or with --tasks=failed those that failed
        #[arg(long, value_name = "WHICH", num_args = 0..=1, require_equals = true, default_missing_value = "all")]
        tasks: Option<Which>,
        /// Print the spec from which the run was made; its job may have another one by now
        #[arg(long, conflicts_with = "tasks")]
        spec: bool,
    },
    /// Follow a run to its end; exits 20 when it does not succeed
    Wait {
        #[command(flatten)]
        run: NamedRun,
        /// Exit 8 after this time; the run goes on
        #[arg(long, value_name = "TIME")]
        wait_timeout: Option<Span>,
    },
    /// Ask runs to end
    Cancel(control::Cancel),
    /// Repeat what failed in runs that are over, and keep what succeeded
    Retry(control::Retry),
    /// Say how a task of a run that is over has ended, where you know better; what waited for it goes on
    Mark(control::Mark),
    /// List, print and copy the files of a task and its run
    #[command(subcommand)]
    Files(files::Files),
}

/// The tasks that are listed with a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Which {
    All,
    Failed,
}

/// Gives each run its key. A key that a person gives is that of one request.
fn with_one_key(runs: &[RunView], key: Option<RequestKey>) -> Result<Vec<(&RunView, RequestKey)>, Failure> {
    if key.is_some() && runs.len() > 1 {
        return Err(Failure::usage("--key is that of one request, so it takes one run"));
    }
    Ok(runs.iter().map(|run| (run, key.unwrap_or_else(RequestKey::random))).collect())
}

/// The answer about one run, or a list of several.
fn document(mut answers: Vec<Value>) -> Value {
    if answers.len() == 1 { answers.remove(0) } else { json!({ "runs": answers }) }
}

impl Run {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Run::List(list) => Box::pin(list.run(session, &client)).await,
            Run::Show { run, spec: true, .. } => Box::pin(show_spec(session, &client, &run)).await,
            Run::Show { run, tasks, .. } => Box::pin(show(session, &client, &run, tasks)).await,
            Run::Wait { run, wait_timeout } => {
                let limit = wait_timeout.map(Span::get);
                let run = run.find(&client).await?.id;
                Box::pin(wait(session, &client, &run, limit, &[])).await
            }
            Run::Cancel(cancel) => Box::pin(cancel.run(session, &client)).await,
            Run::Retry(retry) => Box::pin(retry.run(session, &client)).await,
            Run::Mark(mark) => Box::pin(mark.run(session, &client)).await,
            Run::Files(files) => Box::pin(files.run(session, &client)).await,
        }
    }
}

/// Says how to repeat what failed in a run, if the run can begin again.
pub(crate) fn offer_retry(session: &Session, run: &RunView) {
    let succeeded = run.reason.as_ref().is_none_or(|reason| words::reason_word(reason) == "succeeded");
    if is_over(run) && !succeeded && !run.collapsed {
        let (id, newer) = (words::short(&run.id), run.newer_version);
        let current =
            if newer > 0 { format!("   with version {newer} of the job: --current") } else { String::new() };
        session.output.say(&format!("repeat what failed: berth run retry {id}{current}"));
    }
}

/// Points to `berth why` while tasks of a run wait for nodes.
async fn offer_why(session: &Session, client: &Client, run: &RunView) {
    if !is_over(run)
        && run.steps.iter().any(|step| step.ready > 0)
        && let Ok(why) = client.why(&run.id, None).await
    {
        let preempted =
            if why.preempted > 0 { format!("preemptions: {}; ", why.preempted) } else { String::new() };
        session.output.say(&format!("{preempted}why tasks wait: berth why {}", words::short(&run.id)));
    }
}

/// Prints the spec of a run, in the form in which it can be applied again.
async fn show_spec(session: &Session, client: &Client, run: &NamedRun) -> Result<Exit, Failure> {
    let run = run.find(client).await?;
    let gone = || {
        let message = format!("run {} is so old that only a summary of it is left", words::short(&run.id));
        Failure::new(Exit::NotFound, None, message)
    };
    let spec = berth_spec::to_yaml(&client.spec_of_run(&run.id).await?.ok_or_else(gone)?);
    let json = || json!({ "run": run.id, "version": run.version, "spec": spec });
    session.output.data(|| spec.clone(), json)
}

async fn show(
    session: &Session,
    client: &Client,
    run: &NamedRun,
    tasks: Option<Which>,
) -> Result<Exit, Failure> {
    let view = run.find(client).await?;
    let failed = failed_tasks(client, &view).await;
    let listed = match tasks {
        Some(which) => {
            let failed_only = which == Which::Failed;
            let filter = TaskFilter { with_outputs: true, failed_only, ..TaskFilter::default() };
            Some(client.tasks(&view.id, filter).collect().await?)
        }
        None => None,
    };
    // What tasks use now is told if it can be had; the run itself does not depend on it.
    let running = if is_over(&view) { None } else { client.usage(Some(&RunRef::from(&view.id))).await.ok() };
    let running = running.map(|reply| reply.tasks).unwrap_or_default();
    let now_ms = units::now_ms();
    let table = || {
        let mut text = view::show(&view, &failed, now_ms);
        if running.iter().any(|task| task.usage.is_some()) {
            text.push_str(&format!("\n{}", usage::running(&running, RUNNING_SHOWN)));
        }
        let said = progress::lines(&running, RUNNING_SHOWN);
        if !said.is_empty() {
            text.push_str(&format!("\n{}\n", said.join("\n")));
        }
        let tasks = listed.as_ref().map(|listed| format!("\n{}", task::tasks(listed, now_ms)));
        text + &tasks.unwrap_or_default()
    };
    let json = || {
        let mut value = json::run(&view);
        let all = listed.as_ref().map(|listed| listed.iter().map(json::task).collect::<Vec<Value>>());
        value["all_tasks"] = all.into();
        value["failed_tasks"] = task::failed_to_json(&failed);
        value["running_tasks"] = running.iter().map(json::usage).collect::<Vec<Value>>().into();
        value
    };
    session.output.data(table, json)?;
    isolation::warn_of_missing(session, client, &view).await;
    offer_why(session, client, &view).await;
    offer_retry(session, &view);
    Ok(Exit::Ok)
}

/// Whether the run has ended.
pub(crate) fn is_over(run: &RunView) -> bool {
    run.state() == RunState::Ended
}
