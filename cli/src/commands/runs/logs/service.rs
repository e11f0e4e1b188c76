//! `berth logs SERVICE`: prints the output of the instances, and follows them across restarts and replacements.
//!
//! Each instance of a service is a run with one task, and each attempt of that task has its own log.
//! Replacing an instance creates a new run and moves the old one to the service's `history`. `follow` polls
//! the service, remembers the highest attempt number that it has opened for each run, and opens a stream for
//! every later one.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_client::api::{ServiceInstanceView, ServiceStatus, ServiceView};
use berth_client::{Client, Error, LogFrom, LogQuery};
use berth_spec::Code;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::follow::STREAMS_MAX;
use super::{Logs, Printer};
use crate::commands::jobs::service::Selection;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::warn;
use crate::session::Session;

/// The interval at which new attempts are looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// An attempt number that no attempt exceeds. It marks all attempts of a run as not wanted.
const ALL_ATTEMPTS: u32 = u32::MAX;

/// Prints all output of a service until it is stopped.
pub(crate) async fn follow_service(
    session: &Session,
    client: &Client,
    service: ServiceView,
) -> Result<Exit, Failure> {
    let mut selection = Selection { service, index: None };
    let logs = Logs { follow: true, ..Logs::default() };
    follow(session, client, &mut selection, &logs).await
}

pub(super) async fn print(
    session: &Session,
    client: &Client,
    selection: &mut Selection,
    logs: &Logs,
) -> Result<Exit, Failure> {
    if logs.follow && selection.service.status() != ServiceStatus::Stopped {
        return follow(session, client, selection, logs).await;
    }

    let mut instances: Vec<_> = selection.instances().filter(|instance| instance.attempt.is_some()).collect();
    if instances.is_empty() {
        instances.push(selection.choose()?);
    }

    let mut failures = Vec::new();
    for instance in &instances {
        let (printer, query) = reader(session, selection, logs, instance);
        match printer.print(client, query).await {
            Err(failure) if failure.is_silent() => return Err(failure),
            Err(failure) => failures.push(failure.note(format!("instance {}", instance.name))),
            Ok(()) => {}
        }
    }

    if failures.is_empty() {
        return Ok(Exit::Ok);
    }
    let message = format!("cannot read the logs of {} of {} instances", failures.len(), instances.len());
    Err(Failure::several(failures, instances.len(), message))
}

async fn follow(
    session: &Session,
    client: &Client,
    selection: &mut Selection,
    logs: &Logs,
) -> Result<Exit, Failure> {
    // Fail now if the named instance does not exist.
    if selection.index.is_some() {
        selection.choose()?;
    }

    let ServiceView { tenant, name, .. } = selection.service.clone();
    // `opened` maps each run to the last attempt that needs no new stream. Start it so that past instances
    // are skipped entirely, and current ones begin with their latest attempt.
    let finished = selection.service.history.iter().map(|instance| (instance.run.clone(), ALL_ATTEMPTS));
    let earlier = selection
        .instances()
        .map(|instance| (instance.run.clone(), instance.attempt.unwrap_or(1).saturating_sub(1)));
    let mut opened: BTreeMap<String, u32> = finished.chain(earlier).collect();

    let mut streams = FuturesUnordered::new();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut is_first_pass = true;
    let mut is_stopped = false;
    let mut unreadable = 0;

    loop {
        if selection.index.is_none() && selection.service.desired as usize > STREAMS_MAX {
            return Err(Failure::usage(format!("cannot follow more than {STREAMS_MAX} instances"))
                .help(format!("name one, such as {name}-0, or use `berth search`")));
        }

        // Open a stream for each new attempt. Rebuilding the map drops the runs that are no longer listed.
        let before = std::mem::take(&mut opened);
        let known = selection.service.history.iter().chain(&selection.service.instances);
        for instance in known.filter(|instance| selection.includes(instance)) {
            let done = before.get(&instance.run).copied().unwrap_or(0);
            let latest = instance.attempt.unwrap_or(0);
            opened.insert(instance.run.clone(), done.max(latest));

            for previous in done..latest {
                let (printer, query) = reader(session, selection, logs, instance);

                // `--tail` and `--since` apply only to the attempts that existed at the start.
                let from = if is_first_pass { query.from } else { LogFrom::Beginning };
                let printed = printer.print(client, LogQuery { attempt: Some(previous + 1), from, ..query });
                let name = instance.name.clone();
                streams.push(printed.map(|result| (name, result)).boxed());
            }
        }
        is_first_pass = false;

        tokio::select! {
            Some((name, result)) = streams.next() => match result {
                Err(failure) if failure.is_silent() => return Err(failure),
                Err(failure) => {
                    unreadable += 1;
                    warn(&format!("cannot read the logs of {name}: {}", failure.summary()));
                }
                Ok(()) => {}
            },
            _ = ticker.tick(), if !is_stopped => match client.reconnecting().service(&tenant, &name).await {
                Ok(service) => {
                    is_stopped = service.status() == ServiceStatus::Stopped;
                    selection.service = service;
                }
                Err(Error::NotFound { .. }) => is_stopped = true,
                Err(error) => return Err(error.into()),
            },
            // The service has stopped, and all streams have ended.
            else => break,
        }
    }

    if unreadable > 0 {
        let message = format!("cannot read the logs of {unreadable} of the attempts");
        return Err(Failure::new(Exit::NotFound, Code::LogsUnavailable, message));
    }
    Ok(Exit::Ok)
}

/// Returns what prints the latest attempt of an instance. Lines have a prefix unless the user named the instance.
fn reader(
    session: &Session,
    selection: &Selection,
    logs: &Logs,
    instance: &ServiceInstanceView,
) -> (Printer, LogQuery) {
    let task = &selection.service.name;
    let printer = logs.printer(session, task, instance.index);
    let printer = if selection.index.is_none() { printer.with_prefix(&instance.name) } else { printer };
    (printer, logs.query(&instance.run, task, 0, instance.attempt))
}
