//! Grows and shrinks pools. It runs on the leader.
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

use berth_planner::scaling::{self, Idleness};
use berth_types::command::{Command, ProviderAnswer, ProviderCall, Scale};
use futures_util::StreamExt as _;
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::leader::runner::{in_each_term, propose_once};
use crate::notifier::HttpClient;
use crate::raft_log::Log;
use calls::{Call, Calls};

pub(crate) use provider::Provider;

/// The shortest time between two decisions, and the time between two looks for due calls.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// After a decision the scaler rests so many times as long as the decision took.
const REST: u32 = 9;
/// The most changes in one entry of the log. The next decision finds the others again.
const CHANGES_MAX: usize = 500;
/// The most bytes of an error that are noted.
const ERROR_BYTES_MAX: usize = 400;

#[derive(Debug)]
pub struct Autoscaler {
    log: Log,
    /// The file that says what the providers are.
    providers: Option<PathBuf>,
    post: HttpClient,
}

impl Autoscaler {
    pub fn new(log: Log, providers: Option<PathBuf>) -> Autoscaler {
        Autoscaler { log, providers, post: HttpClient::default() }
    }

    /// Runs until the server stops.
    pub async fn run(self) {
        let work = |term| select(Box::pin(self.decide(term)), Box::pin(self.call_providers(term)));
        in_each_term(&self.log, work).await;
    }

    async fn decide(&self, term: u64) {
        let (mut idleness, mut took) = (Idleness::default(), Duration::ZERO);
        loop {
            sleep(LOOK_EVERY.max(took * REST)).await;
            let view = self.log.latest();
            if view.state.tables().pools.iter().all(|(_, pool)| pool.spec.scaling.is_none()) {
                continue;
            }
            let (now, began) = (self.log.time().time.max(view.state.time()), Instant::now());
            let file = self.providers.clone();
            let decided = spawn_blocking(move || {
                let known = Provider::known(file.as_deref());
                idleness.observe(&view.state, now);
                (scaling::decide(&view.state, &known, &idleness, now), idleness)
            });
            let Ok((mut changes, observed)) = decided.await else { return };
            (idleness, took) = (observed, began.elapsed());
            changes.truncate(CHANGES_MAX);
            if !changes.is_empty() {
                // What the log refuses stays due.
                propose_once(&self.log, term, Command::Scale(changes)).await;
            }
        }
    }

    async fn call_providers(&self, term: u64) {
        let (mut calls, mut in_flight) = (Calls::default(), FuturesUnordered::new());
        let mut tick = interval(LOOK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                _ = tick.tick() => {
                    let due = Call::all_due(&self.log.latest().state);
                    in_flight.extend(calls.begin(due, Instant::now()).into_iter().map(|call| self.call(term, call)));
                }
                Some(call) = in_flight.next() => calls.end(&call, Instant::now()),
            }
        }
    }

    /// Makes one call, and has its answer noted if that changes something.
    async fn call(&self, term: u64, call: Call) -> Call {
        let answer = match Provider::find(self.providers.clone(), &call.provider).await {
            Ok(provider) => provider.ask(&call, &self.post, self.log.time().time).await,
            Err(why) => Err(format!("server {}: {why}", self.log.node().identity().member)),
        };
        let answer = answer.map_err(|mut why| {
            why.truncate(why.floor_char_boundary(ERROR_BYTES_MAX));
            format!("`{}` failed: {why}", call.kind.word())
        });
        let known = self.log.latest().state.machine(&call.machine).and_then(|machine| machine.error.clone());
        let (node, action) = (&call.machine, call.kind.word());
        match &answer {
            Err(why) if known.as_ref() == Some(why) => return call,
            Ok(ProviderAnswer::Taken) if call.kind != ProviderCall::Add && known.is_none() => return call,
            Err(why) => tracing::warn!(node, why, "a provider has failed"),
            Ok(answer) => tracing::info!(node, action, ?answer, "a provider has answered"),
        }
        let answer = answer.unwrap_or_else(ProviderAnswer::Failed);
        let answered = Scale::Answered { machine: node.clone(), call: call.kind, answer };
        propose_once(&self.log, term, Command::Scale(vec![answered])).await;
        call
    }
}
