//! The autoscaler: grows and shrinks pools. It runs on the leader.
//!
//! ```text
//!   state ──> scaling::decide ──> Grow, Release ──> log
//!   state ──> scaling::call_for ──> provider ──> Answered ──> log
//! ```
//! A request is committed before its provider is called. If the leader fails before the response is committed too, the next
//! leader repeats the call with the same instance name.

mod calls;
mod program;
mod provider;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use berth_daemon::tasks::with_causes;
use berth_planner::scaling::{self, IdleTracker};
use berth_types::command::{Command, ProviderCall, ProviderResponse, Scale};
use futures_util::StreamExt as _;
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::leader::runner::{propose_once, run_while_leader};
use crate::notifier::HttpClient;
use crate::raft_log::Log;
use calls::{Call, Calls};

pub(crate) use provider::Provider;

/// Minimum interval between scaling decisions. Also the interval at which to check for provider calls that
/// are due.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After each scaling decision, the autoscaler sleeps at least this many times as long as the decision took.
const IDLE_FACTOR: u32 = 9;
/// Maximum number of changes per log entry. The next decision picks up the rest.
const CHANGES_MAX: usize = 500;
/// Maximum length of a recorded error.
const ERROR_BYTES_MAX: usize = 400;

#[derive(Debug)]
pub struct Autoscaler {
    log: Log,
    /// Path of the providers file.
    providers: Option<PathBuf>,
    http: HttpClient,
}

impl Autoscaler {
    pub fn new(log: Log, providers: Option<PathBuf>) -> Autoscaler {
        Autoscaler { log, providers, http: HttpClient::default() }
    }

    /// Runs until the server stops.
    pub async fn run(self) {
        let work = |term| select(Box::pin(self.decide(term)), Box::pin(self.call_providers(term)));
        run_while_leader(&self.log, work).await;
    }

    /// Periodically decides which instances to add and release, and proposes those changes.
    async fn decide(&self, term: u64) {
        let mut idleness = IdleTracker::default();
        let mut took = Duration::ZERO;
        loop {
            sleep(POLL_INTERVAL.max(took * IDLE_FACTOR)).await;
            let view = self.log.latest();
            if view.state.tables().pools().iter().all(|(_, pool)| pool.spec.scaling.is_none()) {
                continue;
            }

            let now = self.log.clocks().cluster_time(&view.state);
            let started = Instant::now();
            let file = self.providers.clone();
            let decided = spawn_blocking(move || {
                let known = Provider::valid_names(file.as_deref());
                idleness.observe(&view.state, now);
                (scaling::decide(&view.state, &known, &idleness, now), idleness)
            });
            let Ok((mut changes, observed)) = decided.await else { return };
            idleness = observed;
            took = started.elapsed();

            changes.truncate(CHANGES_MAX);
            if !changes.is_empty() {
                // If the proposal is rejected, the next scaling decision proposes the changes again.
                propose_once(&self.log, term, Command::Scale(changes)).await;
            }
        }
    }

    /// Makes the provider calls that the committed changes require, several at a time.
    async fn call_providers(&self, term: u64) {
        let mut calls = Calls::default();
        let mut in_flight = FuturesUnordered::new();
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

        loop {
            tokio::select! {
                _ = tick.tick() => {
                    let due = Call::all_due(&self.log.latest().state);
                    for call in calls.start(due, Instant::now()) {
                        in_flight.push(self.call(term, call));
                    }
                }
                Some(call) = in_flight.next() => calls.finish(&call, Instant::now()),
            }
        }
    }

    /// Performs one provider call and commits its response, unless that would change nothing.
    async fn call(&self, term: u64, call: Call) -> Call {
        let response = match Provider::find(self.providers.clone(), &call.provider).await {
            Ok(provider) => {
                let response = provider.invoke(&call, &self.http, self.log.time().time).await;
                response.map_err(|error| with_causes(&error))
            }
            Err(error) => {
                Err(format!("server {}: {}", self.log.node().identity().member, with_causes(&error)))
            }
        };

        let response = response.map_err(|mut error| {
            error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
            format!("`{}` failed: {error}", call.kind.as_str())
        });

        // Calls are repeated, so a response that says nothing new is neither logged nor committed.
        let last_error =
            self.log.latest().state.instance(&call.instance).and_then(|instance| instance.error.clone());
        let node = &call.instance;
        let action = call.kind.as_str();
        match &response {
            Err(error) if last_error.as_ref() == Some(error) => return call,
            Ok(ProviderResponse::Accepted) if call.kind != ProviderCall::Add && last_error.is_none() => {
                return call;
            }
            Err(error) => tracing::warn!(node, error = error, "provider call failed"),
            Ok(response) => tracing::info!(node, action, response = ?response, "provider call succeeded"),
        }

        let response = response.unwrap_or_else(ProviderResponse::Failed);
        let command = Scale::Responded { instance: node.clone(), call: call.kind, response };
        propose_once(&self.log, term, Command::Scale(vec![command])).await;
        call
    }
}
