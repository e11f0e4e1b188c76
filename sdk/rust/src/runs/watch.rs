//! Watches runs, and resumes on another server if one fails.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::watch_runs_reply::Message;
use berth_proto::v1::{EventId, RunEvent, RunView, WatchRunsReply, WatchRunsRequest};
use futures_util::stream::{BoxStream, Stream, StreamExt};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::client::backoff::Backoff;
use crate::client::endpoint::Endpoint;
use crate::client::request_key::RequestKey;
use crate::client::status::{Verdict, judge};
use crate::client::{Client, call};
use crate::error::{Error, Tried};
use crate::runs::RunRef;

/// Selects the runs and changes to watch.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WatchFilter {
    /// Only runs of this tenant.
    pub tenant: Option<String>,
    /// Only runs of this job.
    pub job: Option<String>,
    /// Only this run.
    pub run: Option<RunRef>,
    /// Continues after this event of an earlier watch, instead of beginning with the present runs.
    pub after: Option<EventId>,
    /// Includes changes of tasks and attempts, not only those of runs and steps.
    pub with_tasks: bool,
}

/// A message of a watch.
#[derive(Debug, Clone, PartialEq)]
pub enum Watched {
    /// The present state of a run, at the beginning and after a gap.
    Snapshot(Box<RunView>),
    /// A change of a run or step; with [`WatchFilter::with_tasks`] also of a task or attempt.
    Event(Box<RunEvent>),
    /// The events after `after` are no longer known. Snapshots of all watched runs follow.
    Gap { after: EventId },
    /// All events up to this one were sent. A later watch can continue after it.
    Mark(EventId),
}

/// The messages of a watch. If a server fails, the stream continues at another one after the last event. The
/// stream ends after its first error.
pub struct RunWatch(BoxStream<'static, Result<Watched, Error>>);

impl Client {
    /// Watches runs. First sends a snapshot of each present run and a mark, and then every change.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), berth_client::Error> {
    /// use berth_client::{WatchFilter, Watched};
    /// use futures_util::StreamExt;
    ///
    /// let mut watch = client.watch(WatchFilter { job: Some("nightly".into()), ..WatchFilter::default() });
    /// while let Some(watched) = watch.next().await {
    ///     match watched? {
    ///         Watched::Snapshot(run) => println!("{} {:?}", run.id, run.state()),
    ///         Watched::Event(event) => println!("{} {:?}", event.run, event.kind()),
    ///         Watched::Gap { after } => println!("what followed {after:?} was missed"),
    ///         Watched::Mark(_) => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, filter: WatchFilter) -> RunWatch {
        let watching = Watching::new(self.clone(), filter);
        RunWatch(
            futures_util::stream::unfold(Some(watching), |watching| async {
                let mut watching = watching?;
                let next = watching.next().await;
                // An error ends the stream.
                let rest = next.is_ok().then_some(watching);
                Some((next, rest))
            })
            .boxed(),
        )
    }
}

/// The state of a watch between two messages.
struct Watching {
    client: Client,
    request: WatchRunsRequest,
    /// The open stream, with the server that sends it.
    open: Option<(Streaming<WatchRunsReply>, Arc<Endpoint>)>,
    /// Whether the watch may continue after the last event. False while snapshots come: at the beginning, and
    /// after a gap.
    level: bool,
    outage: Outage,
}

impl Watching {
    fn new(client: Client, filter: WatchFilter) -> Watching {
        let run = filter.run.unwrap_or_else(|| RunRef::from(""));
        let tenant = filter.tenant.unwrap_or(run.tenant);
        let request = WatchRunsRequest {
            tenant,
            job: filter.job.unwrap_or_default(),
            run: run.run,
            after: filter.after,
            with_tasks: filter.with_tasks,
        };
        Watching { client, request, open: None, level: false, outage: Outage::default() }
    }

    async fn next(&mut self) -> Result<Watched, Error> {
        loop {
            let (stream, endpoint) = self.stream().await?;
            match stream.message().await {
                Ok(Some(reply)) => {
                    self.outage = Outage::default();
                    if let Some(watched) = self.take(reply) {
                        return Ok(watched);
                    }
                }
                ended => {
                    let endpoint = Arc::clone(endpoint);
                    self.open = None;
                    self.outage.after(&self.client, &endpoint, ended.err()).await?;
                }
            }
        }
    }

    async fn stream(&mut self) -> Result<&mut (Streaming<WatchRunsReply>, Arc<Endpoint>), Error> {
        if self.open.is_none() {
            self.open = Some(self.client.ask(None, call!(RunsClient::watch, self.request)).await?);
            self.level = self.request.after.is_some();
        }
        Ok(self.open.as_mut().expect("it was opened above"))
    }

    /// Notes the place at which to continue. After a gap this place does not change until the next mark. So
    /// if a stream breaks between the snapshots, the next one sends all of them again.
    fn take(&mut self, reply: WatchRunsReply) -> Option<Watched> {
        Some(match reply.message? {
            Message::Snapshot(snapshot) => Watched::Snapshot(Box::new(snapshot.run?)),
            Message::Event(event) => {
                if self.level && event.id.is_some() {
                    self.request.after = event.id;
                }
                Watched::Event(Box::new(event))
            }
            Message::Gap(gap) => {
                self.level = false;
                Watched::Gap { after: gap.after.or(self.request.after)? }
            }
            Message::Mark(mark) => {
                self.level = true;
                self.request.after = mark.as_of;
                Watched::Mark(mark.as_of?)
            }
        })
    }
}

/// A period without any message from any server.
#[derive(Default)]
pub(crate) struct Outage {
    since: Option<(Instant, Backoff)>,
}

impl Outage {
    /// Handles a broken stream from `endpoint`. Waits before the next try, or returns an error if the outage
    /// has lasted too long.
    pub(crate) async fn after(
        &mut self,
        client: &Client,
        endpoint: &Arc<Endpoint>,
        status: Option<Status>,
    ) -> Result<(), Error> {
        client.endpoints().pass_over(endpoint);
        let mut answer = "the server ended the stream".to_owned();
        if let Some(status) = status {
            match judge(&status) {
                Verdict::Refused(error) => return Err(*error),
                Verdict::Elsewhere(why) => answer = why.answer,
                Verdict::Later { message, after } => {
                    answer = message;
                    tokio::time::sleep(after.min(client.config().deadline)).await;
                }
            }
        }
        tracing::debug!(endpoint = endpoint.name(), answer, "going on at another server");
        let (since, backoff) = self.since.get_or_insert_with(|| (Instant::now(), Backoff::new()));
        if since.elapsed() > client.config().deadline {
            let tried = vec![Tried { endpoint: endpoint.name().to_owned(), answer }];
            return Err(Error::Unreachable { tried });
        }
        tokio::time::sleep(backoff.pause(RequestKey::random().bytes()[0])).await;
        Ok(())
    }
}

impl Stream for RunWatch {
    type Item = Result<Watched, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for RunWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunWatch")
    }
}
