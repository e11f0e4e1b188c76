//! `berth logs`: prints or follows the output of a run's tasks, or of a service's instances.
//!
//! This file works out what the arguments select. In the API, a *step* is one entry of a spec's `tasks`
//! (`--task`), a *task* is one index of a step (`--index`), and an *attempt* is one execution of a task, with
//! its own log.

mod follow;
mod printer;
mod progress;
mod service;

pub(crate) use printer::Printer;
pub(crate) use service::follow_service;

use std::io::IsTerminal;

use berth_client::api::{RunView, StepView, TaskView};
use berth_client::{Client, LogFrom, LogQuery, LogStream, TaskFilter};
use berth_spec::Code;
use clap::{Args, ValueEnum};
use futures_util::{StreamExt, TryStreamExt};

use super::task_name;
use crate::args::timestamp::PastTimestampArg;
use crate::commands::runs::run::{Named, RunArg, is_finished};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels;
use crate::output::{info, warn};
use crate::session::Session;
use crate::view::control;

/// Maximum number of tasks to print without `--follow`.
const TASKS_MAX: usize = 100;

#[derive(Debug, Default, Args)]
pub(crate) struct Logs {
    #[command(flatten)]
    run: RunArg,
    /// Task name [default: all tasks, up to 100 without --follow]
    #[arg(long)]
    task: Option<String>,
    /// Index of the task in its array [default: all indexes]
    #[arg(long)]
    index: Option<u32>,
    /// Attempt number, starting at 1 [default: the latest; with --follow, later attempts too]
    #[arg(long)]
    attempt: Option<u32>,
    /// Output stream to show
    #[arg(long, value_enum, default_value_t)]
    stream: StreamFilter,
    /// Start with the last N lines
    #[arg(long, value_name = "N")]
    tail: Option<u32>,
    /// Only show output since this timestamp, or within this duration (e.g. 10m)
    #[arg(long, value_name = "TIME", conflicts_with = "tail")]
    since: Option<PastTimestampArg>,
    /// Stream output until the tasks finish, across retries; with several tasks, each line is prefixed with
    /// its task
    #[arg(short, long)]
    follow: bool,
    /// Prefix each line with its timestamp (node clock, one-second precision)
    #[arg(short, long)]
    timestamps: bool,
    /// Do not escape control characters when printing to a terminal (redirected output is never escaped)
    #[arg(long)]
    raw: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum StreamFilter {
    Stdout,
    Stderr,
    #[default]
    Both,
}

impl Logs {
    pub(crate) async fn run(mut self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let mut named = if self.follow {
            Box::pin(self.run.resolve_waiting(session, &client)).await?
        } else {
            self.run.resolve(&client).await?
        };

        if let Named::Service(selection) = &mut named {
            // For a service, `--index` selects an instance instead of a task of an array.
            if selection.index.is_none() {
                selection.index = self.index.take();
            }
            if self.task.is_some() || self.index.is_some() {
                return Err(Failure::usage("an instance has only one task; leave out --task and --index"));
            }
            if self.attempt.is_none() {
                return Box::pin(service::print(session, &client, selection, &self)).await;
            }
            if selection.index.is_none() && selection.instances().count() > 1 {
                return Err(Failure::usage(format!(
                    "--attempt requires an instance, such as {}-0",
                    selection.service.name
                )));
            }
        }

        let run = named.into_run(&client).await?;
        self.show_run(session, &client, &run).await
    }

    /// Prints or follows the logs of the selected tasks of a run.
    async fn show_run(&mut self, session: &Session, client: &Client, run: &RunView) -> Result<Exit, Failure> {
        if !self.follow
            && let Some(failure) = explain_skip(run)
        {
            return Err(failure);
        }

        (self.task, self.index) =
            task_name::resolve(client, &run.id, self.task.as_deref(), self.index).await?;
        if run.compacted {
            self.follow = false;
            self.show_all(session, client, run).await?;
            return Ok(Exit::Ok);
        }

        // Exactly one task is selected if the step is not an array, or if `--index` picks one of its tasks.
        let step = self.step(run)?;
        let is_single = step.is_some_and(|step| !step.array || self.index.is_some());
        if is_single && let Some(failure) = self.refer_to_child(run) {
            return Err(failure);
        }

        if self.follow {
            return Box::pin(follow::follow(session, client, run, self, step)).await;
        }
        match step {
            Some(step) if is_single => {
                let index = self.index.unwrap_or(0);
                let printer = self.printer(session, &step.name, index);
                printer.print(client, self.query(&run.id, &step.name, index, self.attempt)).await?;
            }
            _ => self.show_all(session, client, run).await?,
        }
        Ok(Exit::Ok)
    }

    /// Returns the step to show logs for, or `None` to show all steps of a multi-step run.
    fn step<'a>(&self, run: &'a RunView) -> Result<Option<&'a StepView>, Failure> {
        let names = || run.steps.iter().map(|step| step.name.as_str()).collect::<Vec<_>>().join(", ");
        match (&self.task, run.steps.as_slice()) {
            (None, [only]) => self.check_index(only),
            (None, _) if self.index.is_none() && self.attempt.is_none() => Ok(None),
            (None, _) => {
                Err(Failure::usage("--index and --attempt require --task, because the run has several tasks")
                    .help(format!("available tasks: {}", names())))
            }
            (Some(name), steps) => {
                let Some(step) = steps.iter().find(|step| step.name == *name) else {
                    let message = format!("task `{name}` not found in this run");
                    let help = format!("available tasks: {}", names());
                    return Err(Failure::new(Exit::NotFound, Code::NotVisible, message).help(help));
                };
                self.check_index(step)
            }
        }
    }

    /// Returns an error that points to the child run of a selected task, if there is one.
    fn refer_to_child(&self, run: &RunView) -> Option<Failure> {
        let child = run.child_runs.iter().find(|child| {
            self.task.as_ref().is_none_or(|task| *task == child.task)
                && self.index.is_none_or(|index| index == child.index.unwrap_or(0))
        })?;
        let task = control::task_name(&child.task, child.index, &child.value);
        let message = format!("task `{task}` runs job `{}`, and has no logs of its own", child.job);
        let help = format!("see the child run: berth logs {}", labels::short_id(&child.run));
        Some(Failure::new(Exit::NotFound, Code::LogsUnavailable, message).help(help))
    }

    /// Fails if `--index` is out of range for the step.
    fn check_index<'a>(&self, step: &'a StepView) -> Result<Option<&'a StepView>, Failure> {
        match self.index.zip(step.size) {
            Some((index, size)) if index >= size => {
                let message =
                    format!("index out of range: task `{}` has {size} indexes, starting at 0", step.name);
                Err(Failure::new(Exit::NotFound, Code::NotVisible, message))
            }
            _ => Ok(Some(step)),
        }
    }

    /// Prints the logs of every selected task that has run, in sequence.
    async fn show_all(&self, session: &Session, client: &Client, run: &RunView) -> Result<(), Failure> {
        let filter = TaskFilter { task: self.task.clone(), index: self.index, ..TaskFilter::default() };
        let tasks: Vec<TaskView> = client.tasks(&run.id, filter).take(TASKS_MAX + 1).try_collect().await?;
        if tasks.len() > TASKS_MAX {
            let message = format!("more than {TASKS_MAX} tasks match");
            return Err(Failure::usage(message).help("select one with --task NAME and --index N"));
        }

        let ran: Vec<&TaskView> = tasks.iter().filter(|task| !task.attempts.is_empty()).collect();
        if ran.is_empty() {
            return Err(self.refer_to_child(run).unwrap_or_else(|| explain_no_attempts(run)));
        }

        let mut unreadable = 0;
        for task in &ran {
            let name = labels::task(&task.name, task.index, &task.value, task.array);
            let mut printer = self.printer(session, &task.name, task.index);
            if !session.output.is_json() && tasks.len() > 1 {
                if std::io::stdout().is_terminal() {
                    info(&format!("==> {} <==", berth_spec::escape(&name)));
                } else {
                    // When output is redirected, prefix each line with its task.
                    printer = printer.with_prefix(&name);
                }
            }

            match printer.print(client, self.query(&run.id, &task.name, task.index, self.attempt)).await {
                Err(failure) if failure.is_silent() => return Err(failure),
                Err(failure) => {
                    unreadable += 1;
                    warn(&failure.summary());
                }
                Ok(()) => {}
            }
        }

        if unreadable > 0 {
            let message = format!("cannot read the logs of {unreadable} of {} tasks", ran.len());
            return Err(Failure::new(Exit::NotFound, Code::LogsUnavailable, message));
        }
        Ok(())
    }

    fn query(&self, run: &str, task: &str, index: u32, attempt: Option<u32>) -> LogQuery {
        LogQuery {
            index,
            attempt,
            stream: match self.stream {
                StreamFilter::Stdout => Some(LogStream::Stdout),
                StreamFilter::Stderr => Some(LogStream::Stderr),
                StreamFilter::Both => None,
            },
            from: match (self.tail, self.since) {
                (Some(lines), _) => LogFrom::TailLines(lines),
                (None, Some(since)) => LogFrom::Since(since.0),
                (None, None) => LogFrom::Beginning,
            },
            follow: self.follow,
            times: self.timestamps,
            ..LogQuery::new(run, task)
        }
    }

    fn printer(&self, session: &Session, task: &str, index: u32) -> Printer {
        let escapes = !self.raw && std::io::stdout().is_terminal();
        let printer = Printer::new(session.output, escapes, task, index);
        if self.timestamps { printer.with_timestamps() } else { printer }
    }
}

/// Returns an error that says why none of the selected tasks has an attempt.
fn explain_no_attempts(run: &RunView) -> Failure {
    let message = if run.compacted {
        "the run has been compacted, and no stored logs match: they have expired, or no such task wrote any"
    } else if is_finished(run) {
        "none of the run's tasks ran on a node"
    } else {
        "none of the run's tasks has started yet"
    };

    let failure = Failure::new(Exit::NotFound, Code::LogsUnavailable, message);
    if is_finished(run) { failure } else { failure.help("use --follow to wait for them") }
}

/// Returns an error that says why a run was skipped, if it was.
fn explain_skip(run: &RunView) -> Option<Failure> {
    let reason = run.reason.as_ref()?;
    if labels::reason_kind(reason) != "skipped" {
        return None;
    }

    let message = format!("run {} has no logs: {}", labels::short_id(&run.id), labels::reason(Some(reason)));
    let help = format!("choose another run from `berth job history {}/{}`", run.tenant, run.job);
    Some(Failure::new(Exit::NotFound, Code::LogsUnavailable, message).help(help))
}

#[cfg(test)]
mod tests {
    use berth_client::api::end_reason::Kind;
    use berth_client::api::{EndReason, SkipReason};

    use super::*;

    #[test]
    fn skipped_run_is_explained() {
        let ended = |kind: Kind| RunView {
            id: "a".repeat(32),
            reason: Some(EndReason {
                kind: kind.into(),
                skip: SkipReason::AlreadySucceeded.into(),
                ..EndReason::default()
            }),
            ..RunView::default()
        };
        assert!(explain_skip(&ended(Kind::Skipped)).unwrap().summary().contains("skipped"));
        assert!(explain_skip(&ended(Kind::Succeeded)).is_none());
    }
}
