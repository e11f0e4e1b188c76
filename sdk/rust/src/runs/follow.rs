//! Follows one run until it finishes.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use berth_api::v1::run_event::{Kind, Now};
use berth_api::v1::{EndReason, RunEvent, RunState, RunView, end_reason};
use futures_util::stream::{BoxStream, Stream, StreamExt};

use crate::client::Client;
use crate::error::Error;
use crate::runs::RunRef;
use crate::runs::watch::{RunWatch, WatchFilter, WatchMessage};

/// Interval at which [`Client::wait`] polls the run. Between polls, a watch stream reports changes.
const WAIT_REFRESH: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq)]
pub struct RunResult {
    pub run: RunView,
    /// The reason why the run finished.
    pub reason: EndReason,
}

/// A stream that yields a run's state after each change until the run finishes. It ends after the first
/// error.
pub struct RunUpdates(BoxStream<'static, Result<RunView, Error>>);

impl RunResult {
    pub fn succeeded(&self) -> bool {
        self.reason.kind() == end_reason::Kind::Succeeded
    }
}

impl Client {
    /// Waits for a run to finish. The wait outlasts an outage, as described for [`Client::reconnecting`].
    ///
    /// This method is cancel safe: dropping the future, as `tokio::time::timeout` does, does not affect the
    /// run.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no run matches, or [`Error::AmbiguousRun`] if several do.
    pub async fn wait(&self, run: impl Into<RunRef>) -> Result<RunResult, Error> {
        let mut views = self.follow(run, WAIT_REFRESH);
        let mut last = None;
        while let Some(view) = views.next().await {
            last = Some(view?);
        }

        let run = last.ok_or(Error::Malformed { what: "the run" })?;
        let reason = run.reason.clone().ok_or(Error::Malformed { what: "the run's result" })?;
        Ok(RunResult { run, reason })
    }

    /// Follows a run. Yields its full state now and after each change, ending with its final state. Task
    /// counts within steps are updated every `refresh`.
    pub fn follow(&self, run: impl Into<RunRef>, refresh: Duration) -> RunUpdates {
        let follower = RunFollower {
            client: self.clone(),
            run: run.into(),
            refresh,
            watch: None,
            view: None,
            ready: VecDeque::new(),
        };

        let updates = futures_util::stream::unfold(Some(follower), |follower| async {
            let mut follower = follower?;
            match follower.next().await {
                Ok(Some(view)) => Some((Ok(view), Some(follower))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        });
        RunUpdates(updates.boxed())
    }
}

struct RunFollower {
    client: Client,
    run: RunRef,
    refresh: Duration,
    /// The watch on the run. `None` before the run is first fetched and after it has finished.
    watch: Option<RunWatch>,
    view: Option<RunView>,
    ready: VecDeque<RunView>,
}

impl RunFollower {
    async fn next(&mut self) -> Result<Option<RunView>, Error> {
        loop {
            if let Some(view) = self.ready.pop_front() {
                return Ok(Some(view));
            }

            let Some(watch) = &mut self.watch else {
                // A run that was fetched and is not being watched has finished.
                if self.view.is_some() {
                    return Ok(None);
                }
                self.start().await?;
                continue;
            };

            match tokio::time::timeout(self.refresh, watch.next()).await {
                Ok(Some(message)) => self.handle_message(message?).await?,
                // The watch stream timed out or ended. Fetch the run again, in case the stream missed a
                // change.
                Ok(None) | Err(_) => self.refresh_view().await?,
            }
        }
    }

    async fn start(&mut self) -> Result<(), Error> {
        let view = self.client.reconnecting().run(self.run.clone()).await?;
        self.run = RunRef { run: view.id.clone(), tenant: view.tenant.clone() };
        if view.state() != RunState::Ended {
            let filter = WatchFilter { run: Some(self.run.clone()), ..WatchFilter::default() };
            self.watch = Some(self.client.watch(filter));
        }

        self.publish(view);
        Ok(())
    }

    async fn refresh_view(&mut self) -> Result<(), Error> {
        match self.client.run(self.run.clone()).await {
            Ok(view) => {
                self.publish(view);
                Ok(())
            }
            // Ignore a transient error. The watch stream reconnects, and reports what has changed.
            Err(error) if error.is_retryable() => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn handle_message(&mut self, message: WatchMessage) -> Result<(), Error> {
        match message {
            WatchMessage::Snapshot(view) => self.publish(*view),
            WatchMessage::Event(event) if event.kind() == Kind::RunEnded => {
                let view = self.client.reconnecting().run(self.run.clone()).await?;
                self.publish(view);
            }
            WatchMessage::Event(event) => self.apply_event(*event),
            WatchMessage::Gap { .. } | WatchMessage::Mark(_) => {}
        }
        Ok(())
    }

    /// Applies an event to the current view.
    fn apply_event(&mut self, event: RunEvent) {
        let Some(mut view) = self.view.clone() else { return };
        match event.now {
            Some(Now::RunView(mut now)) => {
                if now.steps.is_empty() {
                    now.steps = view.steps;
                }
                view = now;
            }
            Some(Now::Step(step)) => match view.steps.iter_mut().find(|known| known.name == step.name) {
                Some(known) => *known = step,
                None => view.steps.push(step),
            },
            Some(Now::Task(_)) | None => return,
        }
        self.publish(view);
    }

    fn publish(&mut self, view: RunView) {
        if view.state() == RunState::Ended {
            self.watch = None;
        }

        if self.view.as_ref() != Some(&view) {
            self.view = Some(view.clone());
            self.ready.push_back(view);
        }
    }
}

impl Stream for RunUpdates {
    type Item = Result<RunView, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for RunUpdates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunUpdates")
    }
}
