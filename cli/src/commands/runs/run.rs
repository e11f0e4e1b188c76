//! `berth run list | show | wait | cancel | retry | mark | approve | reject | output | files`

mod approval;
mod control;
mod failures;
mod files;
mod isolation;
mod list;
mod named;
mod output;
mod wait;

pub(crate) use failures::{failed_tasks, last_lines};
pub(crate) use list::parse_count;
pub(crate) use named::{Named, RunArg, RunArgs, find, resolve};
pub(crate) use wait::{exit_code, print_result, report_waiting, wait};

use berth_client::api::{RunState, RunView};
use berth_client::{Client, IdempotencyKey, RunRef, TaskFilter};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::args::duration::DurationArg;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{labels, units};
use crate::session::Session;
use crate::spec_file;
use crate::view::{progress, run as view, task, usage};

/// Maximum number of running tasks whose resource usage `run show` displays.
const RUNNING_SHOWN: usize = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Run {
    /// List runs, newest first
    List(list::List),
    /// Show a run's tasks, what they are waiting for, and any failures
    Show {
        #[command(flatten)]
        run: RunArg,
        /// Also list the tasks; use --tasks=failed for failed tasks only
        #[arg(long, value_name = "FILTER", num_args = 0..=1, require_equals = true, default_missing_value = "all")]
        tasks: Option<TaskSelection>,
        /// Print the spec that the run was created from, which may differ from the job's current spec
        #[arg(long, conflicts_with = "tasks")]
        spec: bool,
    },
    /// Wait for a run to finish; exits with code 20 if it does not succeed
    Wait {
        #[command(flatten)]
        run: RunArg,
        /// Exit with code 8 after this long; the run continues
        #[arg(long, value_name = "DURATION")]
        timeout: Option<DurationArg>,
    },
    /// Cancel runs
    Cancel(control::Cancel),
    /// Rerun the failed tasks of runs, keeping the successful ones
    Retry(control::Retry),
    /// Mark a finished task or index as succeeded or failed, and resume its downstream tasks
    Mark(control::Mark),
    /// Approve a task that is waiting for approval
    Approve(approval::Decide),
    /// Reject a task that is waiting for approval, which fails it
    Reject(approval::Decide),
    /// Print the values of a task's output, or an output file
    Output(output::Output),
    /// List, print and download the files of a task or run
    #[command(subcommand)]
    Files(files::Files),
}

/// Selects the tasks that `run show` lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum TaskSelection {
    All,
    Failed,
}

/// Rejects an idempotency key for several runs, because a key identifies a single request.
fn check_key(runs: &[RunView], key: Option<IdempotencyKey>) -> Result<(), Failure> {
    if key.is_some() && runs.len() > 1 {
        return Err(Failure::usage("--idempotency-key can only be used with a single run"));
    }
    Ok(())
}

/// The JSON output: a single result, or a list if there are several.
fn document(mut results: Vec<Value>) -> Value {
    if results.len() == 1 { results.remove(0) } else { json!({ "runs": results }) }
}

impl Run {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Run::List(list) => Box::pin(list.run(session, &client)).await,
            Run::Show { run, spec: true, .. } => Box::pin(show_spec(session, &client, &run)).await,
            Run::Show { run, tasks, .. } => Box::pin(show(session, &client, &run, tasks)).await,
            Run::Wait { run, timeout } => {
                let timeout = timeout.map(DurationArg::get);
                Box::pin(wait::find_and_wait(session, &client, &run, timeout)).await
            }
            Run::Cancel(cancel) => Box::pin(cancel.run(session, &client)).await,
            Run::Retry(retry) => Box::pin(retry.run(session, &client)).await,
            Run::Mark(mark) => Box::pin(mark.run(session, &client)).await,
            Run::Approve(decide) => Box::pin(decide.run(session, &client, true)).await,
            Run::Reject(decide) => Box::pin(decide.run(session, &client, false)).await,
            Run::Output(output) => Box::pin(output.run(session, &client)).await,
            Run::Files(files) => Box::pin(files.run(session, &client)).await,
        }
    }
}

/// Suggests the `berth run retry` that the servers would accept for a run that has failed, or says why there is none.
pub(crate) async fn suggest_retry(session: &Session, client: &Client, run: &RunView) {
    let Some(reason) = &run.reason else { return };
    let has_failed_tasks = !matches!(labels::reason_kind(reason), "succeeded" | "skipped");
    if !is_finished(run) || !has_failed_tasks || run.compacted {
        return;
    }

    // A view from a watch has no advice. Servers of an earlier release give none.
    let advice = match &run.retry_advice {
        Some(advice) => Some(advice.clone()),
        None => client.run(run.id.as_str()).await.ok().and_then(|fetched| fetched.retry_advice),
    };
    session.output.info(&view::retry_advice(run, &advice.unwrap_or_default()));
}

/// Suggests `berth why` if the run has queued tasks.
async fn suggest_why(session: &Session, client: &Client, run: &RunView) {
    let has_queued_tasks = run.steps.iter().any(|step| step.ready > 0);
    if is_finished(run) || !has_queued_tasks {
        return;
    }

    let Ok(why) = client.why(&run.id, None).await else { return };
    let preempted =
        if why.preempted > 0 { format!("preemptions: {}; ", why.preempted) } else { String::new() };
    let id = labels::short_id(&run.id);
    session.output.info(&format!("{preempted}to see why tasks are waiting: berth why {id}"));
}

/// Prints a run's spec in a form that can be applied again.
async fn show_spec(session: &Session, client: &Client, run: &RunArg) -> Result<Exit, Failure> {
    let run = run.find(client).await?;
    let gone = || {
        let message = format!(
            "run {} has been compacted to a summary, and its spec is no longer available",
            labels::short_id(&run.id)
        );
        Failure::new(Exit::NotFound, None, message)
    };

    let message = client.run_spec(&run.id).await?.ok_or_else(gone)?;
    let spec = berth_spec::to_yaml(&spec_file::from_api(message)?);
    let json = || json!({ "run": run.id, "version": run.version, "spec": spec });
    session.output.data(|| spec.clone(), json)
}

async fn show(
    session: &Session,
    client: &Client,
    run: &RunArg,
    tasks: Option<TaskSelection>,
) -> Result<Exit, Failure> {
    let view = run.find(client).await?;
    let failed = failed_tasks(client, &view).await;
    let listed = match tasks {
        Some(which) => {
            let failed_only = which == TaskSelection::Failed;
            let filter = TaskFilter { with_outputs: true, failed_only, ..TaskFilter::default() };
            Some(client.tasks(&view.id, filter).collect().await?)
        }
        None => None,
    };

    // Live resource usage is best effort.
    let running =
        if is_finished(&view) { None } else { client.usage(Some(&RunRef::from(&view.id))).await.ok() };
    let running = running.map(|reply| reply.tasks).unwrap_or_default();

    let now_ms = units::now_ms();
    let table = || {
        let mut text = view::show(&view, &failed, now_ms);
        if running.iter().any(|task| task.usage.is_some()) {
            text.push_str(&format!("\n{}", usage::running(&running, RUNNING_SHOWN)));
        }
        let progress_lines = progress::lines(&running, RUNNING_SHOWN);
        if !progress_lines.is_empty() {
            text.push_str(&format!("\n{}\n", progress_lines.join("\n")));
        }
        if let Some(listed) = &listed {
            text.push_str(&format!("\n{}", task::tasks(listed, now_ms)));
        }
        text
    };

    let json = || {
        let mut value = json::render(&view);
        let all = listed.as_ref().map(|listed| json::render_all(listed));
        value["all_tasks"] = all.into();
        value["failed_tasks"] = task::failed_to_json(&failed);
        value["running_tasks"] = json::render_all(&running);
        value
    };
    session.output.data(table, json)?;

    isolation::warn_if_reduced(session, client, &view).await;
    suggest_why(session, client, &view).await;
    suggest_retry(session, client, &view).await;
    Ok(Exit::Ok)
}

pub(crate) fn is_finished(run: &RunView) -> bool {
    run.state() == RunState::Ended
}
