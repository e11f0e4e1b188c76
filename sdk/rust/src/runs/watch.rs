//! Watches runs, and resumes on another server if one fails.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use berth_api::v1::runs_client::RunsClient;
use berth_api::v1::watch_runs_reply::Message;
use berth_api::v1::{EventId, RunEvent, RunView, WatchRunsReply, WatchRunsRequest};
use futures_util::stream::{BoxStream, Stream, StreamExt};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::client::backoff::Backoff;
use crate::client::endpoint::Endpoint;
use crate::client::idempotency_key::IdempotencyKey;
use crate::client::status::{Verdict, classify};
use crate::client::{Client, call};
use crate::error::{Error, ServerFailure};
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
    /// Resumes after this event from an earlier watch, instead of starting with snapshots.
    pub after: Option<EventId>,
    /// Includes task and attempt events in addition to run and step events.
    pub with_tasks: bool,
}

/// A message from a watch.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchMessage {
    /// A run's current state, sent at the start and after a gap.
    Snapshot(Box<RunView>),
    /// A change to a run or step. If [`WatchFilter::with_tasks`] is set, it can also be a change to a task or
    /// attempt.
    Event(Box<RunEvent>),
    /// The events after `after` are no longer retained. Snapshots of all watched runs follow.
    Gap { after: EventId },
    /// All events up to this ID have been sent. A later watch can resume from it.
    Mark(EventId),
}

/// A stream of watch messages. If a server fails, it resumes on another one after the last event. It ends
/// after the first error.
pub struct RunWatch(BoxStream<'static, Result<WatchMessage, Error>>);

impl Client {
    /// Watches runs. The stream starts with a snapshot of each current run and a mark, followed by every
    /// change.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), berth_client::Error> {
    /// use berth_client::{WatchFilter, WatchMessage};
    /// use futures_util::StreamExt;
    ///
    /// let mut watch = client.watch(WatchFilter { job: Some("nightly".into()), ..WatchFilter::default() });
    /// while let Some(watched) = watch.next().await {
    ///     match watched? {
    ///         WatchMessage::Snapshot(run) => println!("{} {:?}", run.id, run.state()),
    ///         WatchMessage::Event(event) => println!("{} {:?}", event.run, event.kind()),
    ///         WatchMessage::Gap { after } => println!("missed the events after {after:?}"),
    ///         WatchMessage::Mark(_) => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, filter: WatchFilter) -> RunWatch {
        let watcher = Watcher::new(self.reconnecting(), filter);
        let messages = futures_util::stream::unfold(Some(watcher), |watcher| async {
            let mut watcher = watcher?;
            let next = watcher.next().await;

            // An error ends the stream.
            let rest = next.is_ok().then_some(watcher);
            Some((next, rest))
        });
        RunWatch(messages.boxed())
    }
}

struct Watcher {
    client: Client,
    request: WatchRunsRequest,
    /// The open stream and its server.
    open: Option<(Streaming<WatchRunsReply>, Arc<Endpoint>)>,
    /// True if the watch can resume from the last event. False while snapshots are being sent, at the start
    /// and after a gap.
    caught_up: bool,
    outage: Outage,
}

impl Watcher {
    fn new(client: Client, filter: WatchFilter) -> Watcher {
        let run = filter.run.unwrap_or_else(|| RunRef::from(""));
        let tenant = filter.tenant.unwrap_or(run.tenant);
        let request = WatchRunsRequest {
            tenant,
            job: filter.job.unwrap_or_default(),
            run: run.run,
            after: filter.after,
            with_tasks: filter.with_tasks,
            until_ended: false,
        };
        Watcher { client, request, open: None, caught_up: false, outage: Outage::default() }
    }

    async fn next(&mut self) -> Result<WatchMessage, Error> {
        loop {
            let (stream, endpoint) = self.stream().await?;
            match stream.message().await {
                Ok(Some(reply)) => {
                    self.outage = Outage::default();
                    if let Some(message) = self.handle_reply(reply) {
                        return Ok(message);
                    }
                }
                ended => {
                    let endpoint = Arc::clone(endpoint);
                    self.open = None;
                    self.outage.on_stream_error(&self.client, &endpoint, ended.err()).await?;
                }
            }
        }
    }

    async fn stream(&mut self) -> Result<&mut (Streaming<WatchRunsReply>, Arc<Endpoint>), Error> {
        if self.open.is_none() {
            self.open =
                Some(self.client.send_with_failover(None, call!(RunsClient::watch, self.request)).await?);
            self.caught_up = self.request.after.is_some();
        }
        Ok(self.open.as_mut().expect("opened above"))
    }

    /// Converts a reply to a message and advances the resume position. After a gap, the position stays fixed
    /// until the next `Mark`, so that all snapshots are sent again if the stream breaks partway through them.
    fn handle_reply(&mut self, reply: WatchRunsReply) -> Option<WatchMessage> {
        Some(match reply.message? {
            Message::Snapshot(snapshot) => WatchMessage::Snapshot(Box::new(snapshot.run?)),
            Message::Event(event) => {
                if self.caught_up && event.id.is_some() {
                    self.request.after = event.id;
                }
                WatchMessage::Event(Box::new(event))
            }
            Message::Gap(gap) => {
                self.caught_up = false;
                WatchMessage::Gap { after: gap.after.or(self.request.after)? }
            }
            Message::Mark(mark) => {
                self.caught_up = true;
                self.request.after = mark.as_of;
                WatchMessage::Mark(mark.as_of?)
            }
        })
    }
}

/// Tracks how long a stream has gone without a message from any server.
#[derive(Default)]
pub(crate) struct Outage {
    since: Option<(Instant, Backoff)>,
    last_retry: Option<Instant>,
    is_reported: bool,
}

impl Outage {
    /// Handles a broken stream from `endpoint`. Backs off, or returns an error if the outage has exceeded the
    /// deadline of a client that is not reconnecting. A reconnecting client reports it once instead.
    pub(crate) async fn on_stream_error(
        &mut self,
        client: &Client,
        endpoint: &Arc<Endpoint>,
        status: Option<Status>,
    ) -> Result<(), Error> {
        client.endpoints().demote(endpoint);

        let mut reason = "the server closed the stream".to_owned();
        if let Some(status) = status {
            match classify(&status) {
                Verdict::Rejected(error) => return Err(*error),
                Verdict::Failover(why) => reason = why.reason,
                Verdict::RetryLater { message, after } => {
                    reason = message;
                    tokio::time::sleep(after.min(client.config().deadline)).await;
                }
            }
        }
        tracing::debug!(endpoint = endpoint.name(), reason, "resuming the stream on another server");

        // If the last retry lasted this long, the stream was only idle, or the request has reported the outage.
        let deadline = client.config().deadline;
        if client.is_reconnecting() && self.last_retry.is_some_and(|retry| retry.elapsed() > deadline) {
            *self = Outage::default();
        }

        let (since, backoff) = self.since.get_or_insert_with(|| (Instant::now(), Backoff::new()));
        if since.elapsed() > deadline && !self.is_reported {
            let tried = vec![ServerFailure { endpoint: endpoint.name().to_owned(), reason }];
            let error = Error::Unreachable { tried };
            if !client.is_reconnecting() {
                return Err(error);
            }
            client.endpoints().report_outage(client.endpoints().responses(), &error);
            self.is_reported = true;
        }

        let jitter = IdempotencyKey::random().bytes()[0];
        tokio::time::sleep(backoff.next_delay(jitter)).await;
        self.last_retry = Some(Instant::now());
        Ok(())
    }
}

impl Stream for RunWatch {
    type Item = Result<WatchMessage, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for RunWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunWatch")
    }
}
