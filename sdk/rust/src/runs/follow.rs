//! Follows one run until it finishes.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use berth_proto::convert;
use berth_proto::v1::run_event::{Kind, Now};
use berth_proto::v1::{RunEvent, RunState, RunView};
use berth_types::reason::EndReason;
use futures_util::stream::{BoxStream, Stream, StreamExt};

use crate::client::Client;
use crate::error::Error;
use crate::runs::RunRef;
use crate::runs::watch::{RunWatch, WatchFilter, Watched};

/// How often [`Client::wait`] asks for the run. Between these requests, the watch reports changes.
const WAIT_REFRESH: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq)]
pub struct RunResult {
    pub run: RunView,
    /// Why the run ended.
    pub reason: EndReason,
}

/// The views of a run, one after each change, up to its end. The stream ends after its first error.
pub struct Followed(BoxStream<'static, Result<RunView, Error>>);

impl RunResult {
    /// Whether the whole run succeeded.
    pub fn succeeded(&self) -> bool {
        self.reason.is_success()
    }
}

impl Client {
    /// Waits until a run has ended. Continues at another server if one fails.
    ///
    /// You can drop the future at any time, as `tokio::time::timeout` does. The run continues.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`] and [`Error::AmbiguousRun`].
    pub async fn wait(&self, run: impl Into<RunRef>) -> Result<RunResult, Error> {
        let mut views = self.follow(run, WAIT_REFRESH);
        let mut last = None;
        while let Some(view) = views.next().await {
            last = Some(view?);
        }
        let run = last.ok_or(Error::Malformed { what: "the run" })?;
        let reason = run.reason.clone().ok_or(Error::Malformed { what: "the reason of the run's end" })?;
        let reason = convert::reason::from_proto(reason)
            .map_err(|_| Error::Malformed { what: "a known reason of the run's end" })?;
        Ok(RunResult { run, reason })
    }

    /// Follows one run. Returns the complete view now and after each change. The last view shows the end of
    /// the run. Counts within steps are updated every `refresh`.
    pub fn follow(&self, run: impl Into<RunRef>, refresh: Duration) -> Followed {
        let following = Following {
            client: self.clone(),
            run: run.into(),
            refresh,
            watch: None,
            view: None,
            ready: VecDeque::new(),
        };
        Followed(
            futures_util::stream::unfold(Some(following), |following| async {
                let mut following = following?;
                match following.next().await {
                    Ok(Some(view)) => Some((Ok(view), Some(following))),
                    Ok(None) => None,
                    Err(error) => Some((Err(error), None)),
                }
            })
            .boxed(),
        )
    }
}

struct Following {
    client: Client,
    run: RunRef,
    refresh: Duration,
    /// `None` before the first view and after the last one.
    watch: Option<RunWatch>,
    view: Option<RunView>,
    ready: VecDeque<RunView>,
}

impl Following {
    async fn next(&mut self) -> Result<Option<RunView>, Error> {
        loop {
            if let Some(view) = self.ready.pop_front() {
                return Ok(Some(view));
            }
            let Some(watch) = &mut self.watch else {
                if self.view.is_some() {
                    return Ok(None);
                }
                self.begin().await?;
                continue;
            };
            match tokio::time::timeout(self.refresh, watch.next()).await {
                Ok(Some(watched)) => self.take(watched?).await?,
                // There was no change for a while, but the watch may have missed some.
                Ok(None) | Err(_) => self.look().await?,
            }
        }
    }

    async fn begin(&mut self) -> Result<(), Error> {
        let view = self.client.run(self.run.clone()).await?;
        self.run = RunRef { run: view.id.clone(), tenant: view.tenant.clone() };
        if view.state() != RunState::Ended {
            let filter = WatchFilter { run: Some(self.run.clone()), ..WatchFilter::default() };
            self.watch = Some(self.client.watch(filter));
        }
        self.tell(view);
        Ok(())
    }

    async fn look(&mut self) -> Result<(), Error> {
        match self.client.run(self.run.clone()).await {
            Ok(view) => {
                self.tell(view);
                Ok(())
            }
            // The watch decides how long to retry.
            Err(error) if error.is_safe_to_repeat() => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn take(&mut self, watched: Watched) -> Result<(), Error> {
        match watched {
            Watched::Snapshot(view) => self.tell(*view),
            Watched::Event(event) if event.kind() == Kind::RunEnded => {
                let view = self.client.run(self.run.clone()).await?;
                self.tell(view);
            }
            Watched::Event(event) => self.change(*event),
            Watched::Gap { .. } | Watched::Mark(_) => {}
        }
        Ok(())
    }

    /// Puts the changed part into the view.
    fn change(&mut self, event: RunEvent) {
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
        self.tell(view);
    }

    fn tell(&mut self, view: RunView) {
        if view.state() == RunState::Ended {
            self.watch = None;
        }
        if self.view.as_ref() != Some(&view) {
            self.view = Some(view.clone());
            self.ready.push_back(view);
        }
    }
}

impl Stream for Followed {
    type Item = Result<RunView, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for Followed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Followed")
    }
}
