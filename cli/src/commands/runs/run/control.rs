//! `berth run cancel | mark | retry`

use std::time::Instant;

use berth_client::api::{RetryRunReply, RunView};
use berth_client::{Client, IdempotencyKey, RunFilter};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::{RunArg, RunArgs, is_finished, report_waiting, wait};
use crate::args::duration::DurationArg;
use crate::args::selector;
use crate::commands::runs::task_name::with_index;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels;
use crate::session::Session;
use crate::view;

#[derive(Debug, Args)]
#[command(mut_arg("runs", |runs| runs.required(false).required_unless_present("selector")))]
pub(crate) struct Cancel {
    #[command(flatten)]
    runs: RunArgs,
    /// Cancel all unfinished runs of the tenant's jobs whose labels match (e.g. team=data)
    #[arg(short = 'l', long, value_parser = selector::parse, conflicts_with_all = ["runs", "key"])]
    selector: Option<String>,
    /// Do not run the `finally` tasks, and stop them if they have started
    #[arg(long)]
    skip_finally: bool,
    /// Kill the running tasks without waiting for their `stop_grace`; implies --skip-finally
    #[arg(long)]
    force: bool,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
    #[arg(long = "idempotency-key", value_name = "KEY")]
    key: Option<IdempotencyKey>,
}

impl Cancel {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let runs = if self.selector.is_some() {
            let tenant = Some(self.runs.tenant().to_owned());
            let selector = self.selector.clone();
            let filter = RunFilter { tenant, selector, active_only: true, ..RunFilter::default() };

            // The list has the newest runs first. Cancelling in that order keeps a queued run from starting
            // when the cancellation of an older one frees its place under the job's concurrency limit.
            client.runs(filter).collect().await?
        } else {
            self.runs.find(client).await?
        };
        if runs.is_empty() {
            let tenant = self.runs.tenant();
            session.output.info(&format!("no unfinished run of tenant {tenant} matches the selector"));
        }

        let options = berth_client::Cancel { skip_finally: self.skip_finally, force: self.force };
        let mut results = Vec::new();
        super::check_key(&runs, self.key)?;
        for run in &runs {
            results.push(cancel(session, client, run, options, self.key, runs.len() > 1).await?);
        }

        let text = || runs.iter().map(|run| format!("{}\n", run.id)).collect();
        let json =
            || if self.selector.is_some() { json!({ "runs": results }) } else { super::document(results) };
        session.output.data(text, json)
    }
}

async fn cancel(
    session: &Session,
    client: &Client,
    run: &RunView,
    options: berth_client::Cancel,
    key: Option<IdempotencyKey>,
    is_one_of_several: bool,
) -> Result<Value, Failure> {
    let id = client.cancel_with_key(&run.id, options, key).await?;
    let short = labels::short_id(&id);

    // Ignore a failure to fetch the run, because the cancellation has already been applied.
    let updated = client.run(&id).await.ok();
    let end = updated.as_ref().filter(|run| is_finished(run)).map(labels::run);
    let message = match &end {
        Some(end) if is_finished(run) => format!("already finished: {end}"),
        Some(end) => format!("finished: {end}"),
        None => format!("cancellation requested; to wait for it: berth run wait {short}"),
    };

    let line = if is_one_of_several { format!("{short}: {message}") } else { message };
    session.output.info(&line);
    print_warnings(session, updated.as_ref());
    Ok(json!({ "run": id, "result": end }))
}

/// Prints the warnings of a run's steps, such as that of a remote job that was left running.
fn print_warnings(session: &Session, run: Option<&RunView>) {
    for warning in run.iter().flat_map(|run| &run.steps).filter_map(view::run::warning) {
        session.output.warn(&warning);
    }
}

#[derive(Debug, Args)]
pub(crate) struct Mark {
    #[command(flatten)]
    run: RunArg,
    /// Task name, or one index of an array, such as `check[de]`
    task: String,
    /// Result to record for the task
    result: MarkResult,
    /// Reason for the change, shown with the task
    #[arg(long, value_name = "TEXT")]
    note: String,
    /// Output of the succeeded task; repeat it for more values, or write `KEY=` for none [default: tasks that read
    /// its outputs fail]
    #[arg(long = "with-output", value_name = "KEY=VALUE")]
    outputs: Vec<String>,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
    #[arg(long = "idempotency-key", value_name = "KEY")]
    key: Option<IdempotencyKey>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MarkResult {
    /// Mark the task as succeeded, and resume the tasks that depend on it
    Succeeded,
    /// Mark the task as failed, so that `berth run retry` reruns it and its downstream tasks
    Failed,
}

impl Mark {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let succeeded = self.result == MarkResult::Succeeded;
        if !succeeded && !self.outputs.is_empty() {
            return Err(Failure::usage("--with-output requires the result `succeeded`"));
        }

        let run = self.run.find(client).await?.id;
        let task = with_index(client, &run, &self.task).await?;
        let id = if self.outputs.is_empty() {
            client.mark_task(&run, &task, succeeded, &self.note, self.key).await?
        } else {
            client.mark_task_with_outputs(&run, &task, &self.outputs, &self.note, self.key).await?
        };

        let next = match self.result {
            MarkResult::Succeeded => {
                "marked; to see which of its downstream tasks can now run: berth run show"
            }
            MarkResult::Failed => "to rerun it and its downstream tasks: berth run retry",
        };
        session.output.info(&format!("{next} {}", labels::short_id(&id)));

        // Ignore a failure to fetch the run, because the mark has already been applied.
        print_warnings(session, client.run(&id).await.ok().as_ref());
        session.output.data(|| format!("{id}\n"), || json!({ "run": id }))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Retry {
    #[command(flatten)]
    runs: RunArgs,
    /// Also rerun this task and its downstream tasks, even if they succeeded (repeatable); with an index, such
    /// as `check[de]`, other failed tasks are not retried
    #[arg(long, value_name = "TASK")]
    from: Vec<String>,
    /// Use the job's current spec instead of the run's, and resolve the tags of its images again
    #[arg(long)]
    current: bool,
    /// On success, also rerun downstream jobs and rebuild data derived from the run's output
    #[arg(long)]
    downstream: bool,
    /// Wait for the runs to finish; exits with code 20 if any does not succeed
    #[arg(long)]
    wait: bool,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
    #[arg(long = "idempotency-key", value_name = "KEY")]
    key: Option<IdempotencyKey>,
    /// With --wait, exit with code 8 after this long; the runs continue
    #[arg(long, requires = "wait", value_name = "DURATION")]
    timeout: Option<DurationArg>,
}

impl Retry {
    async fn retry(&self, client: &Client, run: &str) -> Result<RetryRunReply, Failure> {
        let mut from = Vec::new();
        for task in &self.from {
            from.push(with_index(client, run, task).await?);
        }

        let retry = berth_client::Retry { from, current: self.current, downstream: self.downstream };
        Ok(client.retry_with_key(run, retry, self.key).await?)
    }

    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let runs = self.runs.find(client).await?;

        let mut replies = Vec::new();
        let mut failures = Vec::new();
        super::check_key(&runs, self.key)?;
        for run in &runs {
            // A task that is rerun does not reattach to a remote job that it has left running.
            if !self.from.is_empty() {
                print_warnings(session, Some(&client.run(&run.id).await?));
            }

            match Box::pin(self.retry(client, &run.id)).await {
                Ok(reply) => replies.push(reply),
                Err(failure) => failures.push(failure),
            }
        }

        let mut documents = Vec::new();
        let ids: Vec<String> = replies.iter().map(|reply| reply.run.clone()).collect();
        for RetryRunReply { run: id, warnings, .. } in &replies {
            let next = if self.wait {
                String::new()
            } else {
                format!("; to wait for it: berth run wait {}", labels::short_id(id))
            };
            session.output.info(&format!("retrying run {id}{next}"));
            for warning in warnings {
                session.output.warn(warning);
            }

            let wait_reason = report_waiting(session, client, id).await;
            let wait_reason = wait_reason.as_ref().map(crate::json::render);
            documents.push(json!({ "run": id, "wait": wait_reason, "warnings": warnings }));
        }

        if !failures.is_empty() {
            let message = format!("cannot retry {} of {} runs", failures.len(), runs.len());
            return Err(Failure::several(failures, runs.len(), message));
        }

        if !self.wait {
            let text = || ids.iter().map(|id| format!("{id}\n")).collect();
            return session.output.data(text, || super::document(documents));
        }

        let deadline = self.timeout.map(|timeout| Instant::now() + timeout.get());
        let mut overall = Exit::Ok;
        for id in &ids {
            let timeout = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let exit = Box::pin(wait(session, client, id, timeout, &[])).await?;

            // The first run that does not succeed decides the exit code.
            if overall == Exit::Ok {
                overall = exit;
            }
        }
        Ok(overall)
    }
}
