//! `berth logs`

mod follow;
mod printer;
mod progress;

pub(crate) use printer::Printer;

use std::io::IsTerminal;

use berth_client::api::{RunView, StepView, TaskView};
use berth_client::{Client, LogFrom, LogQuery, LogStream, TaskFilter};
use berth_spec::Code;
use clap::{Args, ValueEnum};
use futures_util::{StreamExt, TryStreamExt};

use crate::args::timestamp::Past;
use crate::commands::runs::run::{NamedRun, is_over};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::words;
use crate::output::{say, warn};
use crate::session::Session;

/// The most tasks whose logs are printed one after the other.
const TASKS_MAX: usize = 100;

#[derive(Debug, Args)]
pub(crate) struct Logs {
    #[command(flatten)]
    run: NamedRun,
    /// The task; without it all of the run, up to 100 unless with --follow
    #[arg(long)]
    task: Option<String>,
    /// The index in an array; without it all of the array
    #[arg(long)]
    index: Option<u32>,
    /// The attempt, counted from 1 [default: the latest; with --follow each one from there on]
    #[arg(long)]
    attempt: Option<u32>,
    /// Which stream
    #[arg(long, value_enum, default_value_t)]
    stream: Which,
    /// Begin with the last N lines
    #[arg(long, value_name = "N")]
    tail: Option<u32>,
    /// Begin with what was written since this instant, or this time ago, such as 10m
    #[arg(long, value_name = "TIME", conflicts_with = "tail")]
    since: Option<Past>,
    /// Wait for tasks to start, and go on over retries until they end; each line of several tasks begins with its task
    #[arg(short, long)]
    follow: bool,
    /// Begin each line with the time at which it was written, by the clock of its node and exact to a second
    #[arg(short, long)]
    timestamps: bool,
    /// Keep control characters on a terminal; elsewhere they are always kept
    #[arg(long)]
    raw: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Which {
    Stdout,
    Stderr,
    #[default]
    Both,
}

impl Logs {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let run = self.run.find(&client).await?;
        let step = self.step(&run)?;
        if self.follow {
            return Box::pin(follow::follow(session, &client, &run, &self, step)).await;
        }
        match step {
            Some(step) if !step.array || self.index.is_some() => {
                let index = self.index.unwrap_or(0);
                let printer = self.printer(session, &step.name, index);
                printer.print(&client, self.query(&run.id, &step.name, index, self.attempt)).await?;
            }
            _ => self.show_all(session, &client, &run, step).await?,
        }
        Ok(Exit::Ok)
    }

    /// The requested step; `None` for all steps of several.
    fn step<'a>(&self, run: &'a RunView) -> Result<Option<&'a StepView>, Failure> {
        let names = || run.steps.iter().map(|step| step.name.as_str()).collect::<Vec<_>>().join(", ");
        match (&self.task, run.steps.as_slice()) {
            (_, []) if is_over(run) => Err(Failure::new(
                Exit::NotFound,
                Code::LogsUnavailable,
                "only a summary of this run is left, and no logs",
            )),
            (None, [only]) => self.with_index(only),
            (None, _) if self.index.is_none() && self.attempt.is_none() => Ok(None),
            (None, _) => {
                Err(Failure::usage("the run has several tasks, so --index and --attempt need --task")
                    .help(format!("it has: {}", names())))
            }
            (Some(name), steps) => {
                self.with_index(steps.iter().find(|step| step.name == *name).ok_or_else(|| {
                    Failure::new(Exit::NotFound, Code::NotVisible, format!("the run has no task `{name}`"))
                        .help(format!("it has: {}", names()))
                })?)
            }
        }
    }

    /// Returns the step if it can have the requested index.
    fn with_index<'a>(&self, step: &'a StepView) -> Result<Option<&'a StepView>, Failure> {
        match self.index.zip(step.size) {
            Some((index, size)) if index >= size => {
                let message = format!("task `{}` has {size} indexes, counted from 0", step.name);
                Err(Failure::new(Exit::NotFound, Code::NotVisible, message))
            }
            _ => Ok(Some(step)),
        }
    }

    /// Prints the logs of all tasks that have run, one after the other.
    async fn show_all(
        &self,
        session: &Session,
        client: &Client,
        run: &RunView,
        step: Option<&StepView>,
    ) -> Result<(), Failure> {
        let filter = TaskFilter { task: step.map(|step| step.name.clone()), ..TaskFilter::default() };
        let tasks: Vec<TaskView> = client.tasks(&run.id, filter).take(TASKS_MAX + 1).try_collect().await?;
        if tasks.len() > TASKS_MAX {
            let message = format!("these are more than {TASKS_MAX} tasks");
            return Err(Failure::usage(message).help("choose one with --task NAME and --index N"));
        }
        let ran: Vec<&TaskView> = tasks.iter().filter(|task| !task.attempts.is_empty()).collect();
        if ran.is_empty() {
            let message =
                if is_over(run) { "none of its tasks ran" } else { "none of its tasks has started yet" };
            let failure = Failure::new(Exit::NotFound, Code::LogsUnavailable, message);
            return Err(if is_over(run) { failure } else { failure.help("wait for them with --follow") });
        }
        let mut unread = 0;
        for task in &ran {
            let name = words::task(&task.name, task.index, task.array);
            let mut printer = self.printer(session, &task.name, task.index);
            if !session.output.is_json() && tasks.len() > 1 {
                if std::io::stdout().is_terminal() {
                    say(&format!("==> {} <==", berth_spec::escape(&name)));
                } else {
                    // In a file, each line says whose it is.
                    printer = printer.behind(&name);
                }
            }
            match printer.print(client, self.query(&run.id, &task.name, task.index, self.attempt)).await {
                Err(failure) if failure.is_silent() => return Err(failure),
                Err(failure) => {
                    unread += 1;
                    warn(&failure.in_short());
                }
                Ok(()) => {}
            }
        }
        if unread > 0 {
            let message = format!("the logs of {unread} of {} tasks cannot be read", ran.len());
            return Err(Failure::new(Exit::NotFound, Code::LogsUnavailable, message));
        }
        Ok(())
    }

    fn query(&self, run: &str, task: &str, index: u32, attempt: Option<u32>) -> LogQuery {
        LogQuery {
            index,
            attempt,
            stream: match self.stream {
                Which::Stdout => Some(LogStream::Stdout),
                Which::Stderr => Some(LogStream::Stderr),
                Which::Both => None,
            },
            from: match (self.tail, self.since) {
                (Some(lines), _) => LogFrom::TailLines(lines),
                (None, Some(since)) => LogFrom::Since(since.0),
                (None, None) => LogFrom::Beginning,
            },
            follow: self.follow,
            times: self.timestamps,
            ..LogQuery::of(run, task)
        }
    }

    fn printer(&self, session: &Session, task: &str, index: u32) -> Printer {
        let escapes = !self.raw && std::io::stdout().is_terminal();
        let printer = Printer::new(session.output, escapes, task, index);
        if self.timestamps { printer.with_times() } else { printer }
    }
}
