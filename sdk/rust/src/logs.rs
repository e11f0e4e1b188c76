//! Reads and searches task logs. A read resumes on another server if one fails.

mod query;
pub(crate) mod decoder;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use berth_proto::v1::log_chunk::Piece;
use berth_proto::v1::logs_client::LogsClient;
use berth_proto::v1::read_logs_request::From as WireFrom;
use berth_proto::v1::search_client::SearchClient;
use berth_proto::v1::{FindReply, FindRequest, LogChunk, LogStream as WireStream, ReadLogsRequest};
use futures_util::stream::{BoxStream, Stream, StreamExt, select};
use tonic::Streaming;

use crate::client::endpoint::Endpoint;
use crate::client::{Client, call};
use crate::error::Error;
use crate::runs::watch::Outage;

pub use query::{LogFrom, LogPiece, LogQuery, LogStream};

/// How long a follower pauses between tries while the logs cannot be reached.
const UNAVAILABLE_PAUSE: Duration = Duration::from_millis(500);

/// The pieces of a log. The stream ends after its first error.
pub struct Logs(BoxStream<'static, Result<LogPiece, Error>>);

impl Client {
    /// Reads the output of one attempt, and follows it if `query.follow` is set. If a server fails, continues
    /// at another one with the next byte.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::io::Write;
    ///
    /// use berth_client::{LogPiece, LogQuery};
    /// use futures_util::StreamExt;
    ///
    /// let mut logs = client.logs(LogQuery { follow: true, ..LogQuery::of("3kd9", "load") });
    /// while let Some(piece) = logs.next().await {
    ///     if let LogPiece::Data { bytes, .. } = piece? {
    ///         std::io::stdout().write_all(&bytes)?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn logs(&self, query: LogQuery) -> Logs {
        let read = |stream| Reading::new(self.clone(), &query, stream).pieces();
        Logs(match query.stream {
            Some(stream) => read(stream),
            None => select(read(LogStream::Stdout), read(LogStream::Stderr)).boxed(),
        })
    }

    /// One page of the lines that match, the newest first, with a histogram and the groups of errors.
    ///
    /// # Errors
    /// Those of every read; also [`Error::Invalid`] for a mistake in the query.
    pub async fn search(&self, request: FindRequest) -> Result<FindReply, Error> {
        self.read(call!(SearchClient::find, request)).await
    }
}

/// The reading of one stream of one attempt.
struct Reading {
    client: Client,
    request: ReadLogsRequest,
    stream: LogStream,
    open: Option<(Streaming<LogChunk>, Arc<Endpoint>)>,
    ended: bool,
    outage: Outage,
}

impl Reading {
    fn new(client: Client, query: &LogQuery, stream: LogStream) -> Reading {
        let wire = match stream {
            LogStream::Stdout => WireStream::Stdout,
            LogStream::Stderr => WireStream::Stderr,
        };
        let request = ReadLogsRequest {
            run: query.run.run.clone(),
            tenant: query.run.tenant.clone(),
            task: query.task.clone(),
            index: query.index,
            attempt: query.attempt.unwrap_or(0),
            stream: wire.into(),
            from: match query.from {
                LogFrom::Beginning => None,
                LogFrom::Offset(offset) => Some(WireFrom::Offset(offset)),
                LogFrom::TailBytes(bytes) => Some(WireFrom::TailBytes(bytes)),
                LogFrom::TailLines(lines) => Some(WireFrom::TailLines(lines)),
                LogFrom::Since(ms) => Some(WireFrom::SinceMs(ms)),
            },
            follow: query.follow,
            times: query.times,
        };
        Reading { client, request, stream, open: None, ended: false, outage: Outage::default() }
    }

    fn pieces(self) -> BoxStream<'static, Result<LogPiece, Error>> {
        futures_util::stream::unfold(Some(self), |reading| async {
            let mut reading = reading?;
            if reading.ended {
                return None;
            }
            let next = reading.next().await;
            let rest = next.is_ok().then_some(reading);
            Some((next, rest))
        })
        .boxed()
    }

    async fn next(&mut self) -> Result<LogPiece, Error> {
        loop {
            let (chunks, endpoint) = self.open().await?;
            match chunks.message().await {
                Ok(Some(chunk)) => {
                    self.outage = Outage::default();
                    if let Some(piece) = self.take(chunk) {
                        return Ok(piece);
                    }
                }
                ended => {
                    let endpoint = Arc::clone(endpoint);
                    self.open = None;
                    match self.outage.after(&self.client, &endpoint, ended.err()).await {
                        Err(Error::LogsUnavailable(_)) if self.request.follow => {
                            tokio::time::sleep(UNAVAILABLE_PAUSE).await;
                        }
                        result => result?,
                    }
                }
            }
        }
    }

    async fn open(&mut self) -> Result<&mut (Streaming<LogChunk>, Arc<Endpoint>), Error> {
        let began = tokio::time::Instant::now();
        while self.open.is_none() {
            match self.client.ask(None, call!(LogsClient::read, self.request)).await {
                Ok(open) => self.open = Some(open),
                // Retry, because the agent that stores the logs may be restarting.
                Err(Error::LogsUnavailable(_))
                    if self.request.follow && began.elapsed() < self.client.config().deadline =>
                {
                    tokio::time::sleep(UNAVAILABLE_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(self.open.as_mut().expect("it was opened above"))
    }

    /// Notes the place at which to continue, and stays with the attempt that was the latest.
    fn take(&mut self, chunk: LogChunk) -> Option<LogPiece> {
        let LogChunk { locator, offset, piece, written_ms } = chunk;
        let stream = self.stream;
        if let Some(locator) = locator {
            self.request.attempt = locator.attempt;
            self.request.run = locator.run;
            self.request.task = locator.task;
        }
        let (piece, length) = match piece? {
            Piece::Data(bytes) => {
                let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
                let attempt = self.request.attempt;
                let written_ms = (written_ms > 0).then_some(written_ms);
                (LogPiece::Data { stream, attempt, offset, bytes: bytes.to_vec(), written_ms }, length)
            }
            Piece::GapBytes(bytes) => (LogPiece::Gap { stream, offset, bytes }, bytes),
            Piece::End(end) => {
                self.ended = true;
                (LogPiece::End { stream, offset, complete: end.complete }, 0)
            }
        };
        self.request.from = Some(WireFrom::Offset(offset.saturating_add(length)));
        Some(piece)
    }
}

impl Stream for Logs {
    type Item = Result<LogPiece, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for Logs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Logs")
    }
}
