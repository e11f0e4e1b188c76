//! Watches the runs of a job and follows the logs of each task, until one run finishes.
//!
//! Usage: `watch_and_logs JOB [TENANT]`

use std::collections::BTreeSet;
use std::io::Write;

use anyhow::{Context, Result, bail};
use berth_client::api::run_event::{Kind, Now};
use berth_client::api::{RunEvent, RunState};
use berth_client::{Client, LogDecoder, LogQuery, WatchFilter, WatchMessage};
use futures_util::stream::{FuturesUnordered, StreamExt};

#[tokio::main]
async fn main() -> Result<()> {
    let client = berth_examples::client_from_environment()?;
    let job = std::env::args().nth(1).context("usage: watch_and_logs JOB [TENANT]")?;
    let tenant = std::env::args().nth(2).unwrap_or_else(|| "default".to_owned());
    let filter =
        WatchFilter { tenant: Some(tenant), job: Some(job), with_tasks: true, ..WatchFilter::default() };

    let mut watch = client.watch(filter);
    let mut followed = BTreeSet::new();
    let mut logs = FuturesUnordered::new();
    let mut ended = None;
    while ended.is_none() {
        tokio::select! {
            watched = watch.next() => match watched.context("the watch ended unexpectedly")?? {
                WatchMessage::Snapshot(run) if run.state() == RunState::Ended => {}
                WatchMessage::Snapshot(run) => print_line(&format!("{} is already active", run.id))?,
                WatchMessage::Event(event) => {
                    print_event(&event)?;
                    if let Some(query) = log_to_follow(&event)
                        && followed.insert((query.task.clone(), query.index, query.attempt))
                    {
                        logs.push(follow(client.clone(), query));
                    }
                    if event.kind() == Kind::RunEnded {
                        ended = Some(event);
                    }
                }
                // Some events were missed, but the snapshots that follow contain the complete current state.
                WatchMessage::Gap { after } => print_line(&format!("missed events after index {}", after.index))?,
                WatchMessage::Mark(_) => {}
            },
            Some(done) = logs.next(), if !logs.is_empty() => done?,
        }
    }

    // Drain the remaining task output.
    while let Some(done) = logs.next().await {
        done?;
    }

    match ended.and_then(|event| event.now) {
        Some(Now::RunView(run)) => {
            print_line(&format!("{} of {} tasks succeeded", run.tasks_succeeded, run.tasks))
        }
        _ => bail!("the final event does not include the run"),
    }
}

fn print_event(event: &RunEvent) -> Result<()> {
    let subject = match &event.now {
        Some(Now::Step(step)) => step.name.clone(),
        Some(Now::Task(task)) => format!("{}[{}]", task.name, task.index),
        Some(Now::RunView(_)) | None => "the run".to_owned(),
    };
    print_line(&format!("{:?}: {subject}", event.kind()))
}

/// Returns the log to follow if this event shows that an attempt has started. For a short attempt, the first
/// event may be `AttemptEnded`.
fn log_to_follow(event: &RunEvent) -> Option<LogQuery> {
    let Some(Now::Task(task)) = &event.now else { return None };
    let is_attempt_event = matches!(event.kind(), Kind::AttemptStarted | Kind::AttemptEnded);
    let attempt = task.attempts.last()?;
    if !is_attempt_event || attempt.started_at.is_none() {
        return None;
    }

    Some(LogQuery {
        index: task.index,
        attempt: Some(attempt.number),
        follow: true,
        ..LogQuery::new(&event.run, &task.name)
    })
}

async fn follow(client: Client, query: LogQuery) -> Result<()> {
    let name = format!("{}[{}]", query.task, query.index);
    let mut logs = client.logs(query);
    let mut decoder = LogDecoder::default();
    while let Some(chunk) = logs.next().await {
        if let Some(decoded) = decoder.text(&chunk?) {
            for line in decoded.text.lines() {
                print_line(&format!("{name} | {line}"))?;
            }
        }
    }
    Ok(())
}

fn print_line(text: &str) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{text}")?)
}
