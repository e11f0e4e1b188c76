//! The queue through which the rest of the daemon reaches the driver, the thread that owns the supervisor.

use std::time::Duration;

use berth_types::id::AttemptHandle;
use tokio::sync::{mpsc, oneshot};

use super::{AttemptLocation, Input, LogSources, Stats};
use crate::effect::EffectResult;

/// A request to the driver.
#[derive(Debug)]
pub(crate) enum Request {
    Input(Box<Input>),
    /// The effect thread has finished a batch, with these results.
    EffectsDone(Vec<EffectResult>),
    Locate(AttemptHandle, oneshot::Sender<Option<AttemptLocation>>),
    Writers(u64, oneshot::Sender<LogSources>),
    Stats(oneshot::Sender<Stats>),
    /// Asks whether any effects are queued or running.
    HasEffects(oneshot::Sender<bool>),
    /// A load report for the leader. It is dropped if there is no session.
    Load(berth_proto::agent::LoadReport),
    /// Asks for the next disk cleanup to start within the given duration.
    Cleanup(Duration),
    /// The host is shutting down.
    ShutDown,
}

/// Sends requests to a running agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AgentHandle {
    pub(crate) requests: mpsc::Sender<Request>,
}

impl AgentHandle {
    /// Makes the agent stop all attempts because the host is shutting down, report them, and then stop its task group.
    pub async fn shut_down(&self) {
        // The queue is closed only if the agent has stopped already.
        let _ = self.requests.send(Request::ShutDown).await;
    }

    /// Returns the location of an attempt's logs, or `None` if the attempt is unknown or the agent has
    /// stopped.
    pub async fn locate(&self, attempt: AttemptHandle) -> Option<AttemptLocation> {
        self.ask(|reply| Request::Locate(attempt, reply)).await.flatten()
    }

    /// Returns the current statistics, or `None` if the agent has stopped.
    pub async fn stats(&self) -> Option<Stats> {
        self.ask(Request::Stats).await
    }

    /// Returns whether the journal may lag behind what the agent has accepted and reported, or `None` if the agent has
    /// stopped.
    pub(crate) async fn has_pending_effects(&self) -> Option<bool> {
        self.ask(Request::HasEffects).await
    }

    /// Returns the attempts that may have written logs since `cursor`, or `None` if the agent has stopped.
    pub(crate) async fn writers(&self, cursor: u64) -> Option<LogSources> {
        self.ask(|reply| Request::Writers(cursor, reply)).await
    }

    /// Sends a request and waits for its reply. Either fails only if the agent has stopped.
    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.requests.send(request(reply)).await.ok()?;
        response.await.ok()
    }

    /// Passes an input to the supervisor. Returns false if the agent has stopped.
    pub(crate) async fn input(&self, input: Input) -> bool {
        self.requests.send(Request::Input(Box::new(input))).await.is_ok()
    }
}
