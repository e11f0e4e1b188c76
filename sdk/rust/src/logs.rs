//! Reads and searches task logs. A read resumes on another server if one fails.

mod query;
pub(crate) mod decoder;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use berth_api::time;
use berth_api::v1::log_chunk::Piece;
use berth_api::v1::logs_client::LogsClient;
use berth_api::v1::read_logs_request::From as WireFrom;
use berth_api::v1::search_client::SearchClient;
use berth_api::v1::{FindReply, FindRequest, LogChunk, LogStream as WireStream, ReadLogsRequest};
use futures_util::stream::{BoxStream, Stream, StreamExt, select};
use tonic::Streaming;

use crate::client::endpoint::Endpoint;
use crate::client::{Client, call};
use crate::error::Error;
use crate::runs::watch::Outage;

pub use query::{LogFrom, LogItem, LogQuery, LogStream};

/// Retry delay while following logs that are unavailable.
const UNAVAILABLE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A stream of log output. It ends after the first error.
pub struct Logs(BoxStream<'static, Result<LogItem, Error>>);

impl Client {
    /// Reads an attempt's output, and follows it if `query.follow` is set. If a server fails, reading resumes
    /// on another one at the next byte. A read that follows, or that has begun, outlasts an outage of all servers.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::io::Write;
    ///
    /// use berth_client::{LogItem, LogQuery};
    /// use futures_util::StreamExt;
    ///
    /// let mut logs = client.logs(LogQuery { follow: true, ..LogQuery::new("3kd9", "load") });
    /// while let Some(piece) = logs.next().await {
    ///     if let LogItem::Data { bytes, .. } = piece? {
    ///         std::io::stdout().write_all(&bytes)?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn logs(&self, query: LogQuery) -> Logs {
        let read = |stream| LogReader::new(self.clone(), &query, stream).into_stream();
        Logs(match query.stream {
            Some(stream) => read(stream),
            None => select(read(LogStream::Stdout), read(LogStream::Stderr)).boxed(),
        })
    }

    /// Searches logs. Returns one page of matching lines, newest first, with a histogram and grouped errors.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the query is invalid.
    pub async fn search(&self, request: FindRequest) -> Result<FindReply, Error> {
        self.read(call!(SearchClient::find, request)).await
    }
}

/// A resumable read of one output stream of an attempt.
struct LogReader {
    client: Client,
    request: ReadLogsRequest,
    stream: LogStream,
    open: Option<(Streaming<LogChunk>, Arc<Endpoint>)>,
    ended: bool,
    outage: Outage,
}

impl LogReader {
    fn new(client: Client, query: &LogQuery, stream: LogStream) -> LogReader {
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
                LogFrom::Since(ms) => Some(WireFrom::Since(time::timestamp(ms))),
            },
            follow: query.follow,
            times: query.times,
        };

        let client = if request.follow { client.reconnecting() } else { client };
        LogReader { client, request, stream, open: None, ended: false, outage: Outage::default() }
    }

    fn into_stream(self) -> BoxStream<'static, Result<LogItem, Error>> {
        futures_util::stream::unfold(Some(self), |reader| async {
            let mut reader = reader?;
            if reader.ended {
                return None;
            }

            let next = reader.next().await;
            // An error ends the stream.
            let rest = next.is_ok().then_some(reader);
            Some((next, rest))
        })
        .boxed()
    }

    async fn next(&mut self) -> Result<LogItem, Error> {
        let mut waited = Duration::ZERO;
        loop {
            let (chunks, endpoint) = self.open().await?;
            match chunks.message().await {
                Ok(Some(chunk)) => {
                    self.outage = Outage::default();
                    self.client = self.client.reconnecting();
                    if let Some(piece) = self.handle_chunk(chunk) {
                        return Ok(piece);
                    }
                }
                ended => {
                    let endpoint = Arc::clone(endpoint);
                    self.open = None;
                    match self.outage.on_stream_error(&self.client, &endpoint, ended.err()).await {
                        Err(Error::LogsUnavailable(_)) if self.request.follow => {
                            tokio::time::sleep(UNAVAILABLE_RETRY_DELAY).await;
                        }
                        Err(error) => Self::wait_for_node(&self.client, error, &mut waited).await?,
                        Ok(()) => {}
                    }
                }
            }
        }
    }

    async fn open(&mut self) -> Result<&mut (Streaming<LogChunk>, Arc<Endpoint>), Error> {
        let mut waited = Duration::ZERO;
        while self.open.is_none() {
            match self.client.send_with_failover(None, call!(LogsClient::read, self.request)).await {
                Ok(open) => self.open = Some(open),
                Err(error) => Self::wait_for_node(&self.client, error, &mut waited).await?,
            }
        }
        Ok(self.open.as_mut().expect("opened above"))
    }

    /// Pauses before a retry if the agent that stores the logs may be restarting, and otherwise returns `error`.
    /// Only these pauses count toward the deadline, so that agents have time to reconnect after an outage.
    async fn wait_for_node(client: &Client, error: Error, waited: &mut Duration) -> Result<(), Error> {
        let may_retry = client.is_reconnecting() && matches!(error, Error::LogsUnavailable(_));
        if !may_retry || *waited >= client.config().deadline {
            return Err(error);
        }

        tokio::time::sleep(UNAVAILABLE_RETRY_DELAY).await;
        *waited += UNAVAILABLE_RETRY_DELAY;
        Ok(())
    }

    /// Advances the resume offset, and pins the request to the attempt being read.
    fn handle_chunk(&mut self, chunk: LogChunk) -> Option<LogItem> {
        let LogChunk { locator, offset, piece, written_at } = chunk;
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
                let written_ms = written_at.map(time::timestamp_ms);
                (LogItem::Data { stream, attempt, offset, bytes: bytes.to_vec(), written_ms }, length)
            }
            Piece::GapBytes(bytes) => (LogItem::Gap { stream, offset, bytes }, bytes),
            Piece::End(end) => {
                self.ended = true;
                (LogItem::End { stream, offset, complete: end.complete }, 0)
            }
        };

        self.request.from = Some(WireFrom::Offset(offset.saturating_add(length)));
        Some(piece)
    }
}

impl Stream for Logs {
    type Item = Result<LogItem, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for Logs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Logs")
    }
}
