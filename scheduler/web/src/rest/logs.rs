//! Streams task logs as newline-delimited JSON. After a server failure, reading resumes where it left off.

use std::time::Duration;

use axum::http::StatusCode;
use berth_client::{Client, LogDecoder, LogFrom, LogItem, LogQuery, LogStream, RunRef};
use berth_proto::time::timestamp_ms;
use berth_proto::v1::{self, read_logs_request};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::error::ApiError;
use crate::rest::Call;

const RETRY_AFTER: Duration = Duration::from_secs(2);

type Lines = BoxStream<'static, Result<Value, ApiError>>;

/// Streams the lines for a `Logs/Read` call, stopping after the first error.
pub(crate) fn read(client: &Client, call: &Call) -> Lines {
    open(client, query(call))
}

/// Like [`read`], but when following a single output stream, resumes where it left off after a transient
/// error.
pub(crate) fn read_resuming(client: Client, call: &Call) -> Lines {
    resuming(query(call), move |query| open(&client, query))
}

/// Tracks the offset of the lines from `open`, and opens the log there again after an overload or a server error. The
/// error itself is still passed on.
fn resuming(query: LogQuery, open: impl Fn(LogQuery) -> Lines + Send + 'static) -> Lines {
    let reader = ResumingReader { lines: open(query.clone()), query, open: Box::new(open) };
    let lines = stream::unfold(reader, |mut reader| async move {
        let line = reader.lines.next().await?;
        match &line {
            Ok(line) => reader.advance_past(line),
            Err(error) => reader.reopen_if_transient(error),
        }
        Some((line, reader))
    });
    lines.boxed()
}

/// An open log, with what is needed to open it again.
struct ResumingReader {
    lines: Lines,
    /// Asks for the part of the log that has not been read yet.
    query: LogQuery,
    open: Box<dyn Fn(LogQuery) -> Lines + Send>,
}

impl ResumingReader {
    fn advance_past(&mut self, line: &Value) {
        if let Some(offset) = line["next_offset"].as_u64() {
            self.query.from = LogFrom::Offset(offset);
        }
    }

    fn reopen_if_transient(&mut self, error: &ApiError) {
        // One offset cannot describe a position in both stdout and stderr.
        let can_resume = self.query.follow && self.query.stream.is_some();
        let is_transient = error.status >= StatusCode::TOO_MANY_REQUESTS;
        if can_resume && is_transient {
            let reopened = (self.open)(self.query.clone());
            self.lines = sleep(RETRY_AFTER).map(|()| reopened).flatten_stream().boxed();
        }
    }
}

fn open(client: &Client, query: LogQuery) -> Lines {
    let mut decoder = LogDecoder::default();
    let lines = client.logs(query).flat_map(move |item| {
        stream::iter(match item {
            Ok(item) => lines(&item, &mut decoder).map(Ok).collect(),
            Err(error) => vec![Err(error.into())],
        })
    });
    lines.boxed()
}

fn query(call: &Call) -> LogQuery {
    let request: v1::ReadLogsRequest =
        call.request.transcode_to().expect("the message was built from this type's descriptor");
    LogQuery {
        index: request.index,
        attempt: if request.attempt == 0 { None } else { Some(request.attempt) },
        stream: match request.stream() {
            v1::LogStream::Stdout => Some(LogStream::Stdout),
            v1::LogStream::Stderr => Some(LogStream::Stderr),
            v1::LogStream::Both | v1::LogStream::Unspecified => None,
        },
        from: match request.from {
            None => LogFrom::Beginning,
            Some(read_logs_request::From::Offset(offset)) => LogFrom::Offset(offset),
            Some(read_logs_request::From::TailBytes(bytes)) => LogFrom::TailBytes(bytes),
            Some(read_logs_request::From::TailLines(lines)) => LogFrom::TailLines(lines),
            Some(read_logs_request::From::Since(since)) => LogFrom::Since(timestamp_ms(since)),
        },
        follow: request.follow,
        times: request.times,
        ..LogQuery::new(RunRef::from(request.run).of_tenant(request.tenant), &request.task)
    }
}

/// Converts a log item to JSON lines: any text that it completes, followed by its gap or end marker, if any.
/// A disconnected client resumes from the `next_offset` field.
fn lines(item: &LogItem, decoder: &mut LogDecoder) -> impl Iterator<Item = Value> + use<> {
    let text = decoder.text(item);
    let (text_end, written_ms) = match *item {
        LogItem::Data { stream, offset, ref bytes, written_ms, .. } => {
            // The decoder holds back an incomplete character, which a resuming client must read again.
            let end = offset.saturating_add(bytes.len() as u64);
            (end.saturating_sub(decoder.pending(stream) as u64), written_ms)
        }
        LogItem::Gap { offset, .. } | LogItem::End { offset, .. } => (offset, None),
    };

    let text = text.map(|text| {
        json!({
            "stream": name(text.stream),
            "offset": text.offset,
            "text": text.text,
            "written_ms": written_ms,
            "next_offset": text_end,
        })
    });
    text.into_iter().chain(marker(item))
}

/// Returns the line that announces a gap or the end of a stream.
fn marker(item: &LogItem) -> Option<Value> {
    match *item {
        LogItem::Data { .. } => None,
        LogItem::Gap { stream, offset, bytes } => {
            let next = offset.saturating_add(bytes);
            Some(json!({ "stream": name(stream), "offset": offset, "gap_bytes": bytes, "next_offset": next }))
        }
        LogItem::End { stream, complete, .. } => {
            Some(json!({ "stream": name(stream), "complete": complete }))
        }
    }
}

fn name(stream: LogStream) -> &'static str {
    match stream {
        LogStream::Stdout => "stdout",
        LogStream::Stderr => "stderr",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn followed_log_resumes_until_permanent_error() {
        let query =
            LogQuery { follow: true, stream: Some(LogStream::Stdout), ..LogQuery::new("run", "task") };
        let lines = resuming(query, |query| {
            let (next, status) = match query.from {
                LogFrom::Offset(7) => (9, StatusCode::NOT_FOUND),
                _ => (7, StatusCode::SERVICE_UNAVAILABLE),
            };
            stream::iter([Ok(json!({ "next_offset": next })), Err(ApiError::new(status, ""))]).boxed()
        });
        let offsets: Vec<_> = lines.take(5).map(|line| line.ok()?["next_offset"].as_u64()).collect().await;
        assert_eq!(offsets, [Some(7), None, Some(9), None]);
    }

    #[test]
    fn next_offset_precedes_a_split_character() {
        let bytes = b"\xffgr\xc3".to_vec();
        let item =
            LogItem::Data { stream: LogStream::Stdout, attempt: 1, offset: 10, bytes, written_ms: None };
        let line = lines(&item, &mut LogDecoder::default()).next().unwrap();
        assert_eq!((&line["text"], &line["next_offset"]), (&json!("\u{fffd}gr"), &json!(13)));
    }
}
