//! Prints the logs of one attempt.

use berth_client::{Client, LogDecoder, LogItem, LogQuery, LogStream};
use futures_util::StreamExt;
use serde_json::json;

use crate::failure::Failure;
use crate::output::units;
use crate::output::{Output, info};

/// When output is line-buffered, longer lines are split at this many bytes.
const LINE_MAX: usize = 64 << 10;
/// The value of `gap_bytes` for a gap of unknown size, as `logs.proto` defines it.
const UNKNOWN_GAP: u64 = 1;

/// Writes one attempt's log chunks to stdout: as raw bytes, as text escaped for a terminal, as lines prefixed
/// with the task name, or as JSON.
#[derive(Debug)]
pub(crate) struct Printer {
    output: Output,
    /// Whether to escape control characters.
    escape: bool,
    task: String,
    index: u32,
    decoder: LogDecoder,
    lines: Option<LineBuffer>,
}

/// Line buffers for both streams, and the prefix for each line.
#[derive(Debug, Default)]
struct LineBuffer {
    prefix: String,
    stdout: PartialLine,
    stderr: PartialLine,
}

/// An incomplete line, and the time its first byte was written.
#[derive(Debug, Default)]
struct PartialLine {
    bytes: Vec<u8>,
    written_ms: Option<u64>,
}

impl Printer {
    pub(crate) fn new(output: Output, escape: bool, task: &str, index: u32) -> Printer {
        let task = task.to_owned();
        Printer { output, escape, task, index, decoder: LogDecoder::default(), lines: None }
    }

    /// Prints whole lines only, prefixed with `name`, so that output from several tasks can be interleaved.
    #[must_use]
    pub(crate) fn with_prefix(mut self, name: &str) -> Printer {
        self.lines.get_or_insert_default().prefix = format!("{} | ", berth_spec::escape(name));
        self
    }

    /// Prints whole lines only, prefixed with the time they were written.
    #[must_use]
    pub(crate) fn with_timestamps(mut self) -> Printer {
        self.lines.get_or_insert_default();
        self
    }

    /// Prints all output that matches `query`.
    pub(crate) async fn print(mut self, client: &Client, query: LogQuery) -> Result<(), Failure> {
        let mut chunks = client.logs(query);
        while let Some(piece) = chunks.next().await {
            self.print_chunk(&piece?)?;
        }
        Ok(())
    }

    fn print_chunk(&mut self, chunk: &LogItem) -> Result<(), Failure> {
        if self.output.is_json() {
            return self.json(chunk);
        }

        if let Some(lines) = &mut self.lines {
            let bytes = lines.push(chunk, self.escape);
            if !bytes.is_empty() {
                self.output.raw(&bytes)?;
            }
        } else if self.escape {
            if let Some(found) = self.decoder.text(chunk) {
                self.output.raw(escaped(&found.text).as_bytes())?;
            }
        } else if let LogItem::Data { bytes, .. } = chunk {
            self.output.raw(bytes)?;
        }

        if let LogItem::Gap { bytes, .. } = chunk {
            let prefix = self.lines.as_ref().map_or("", |lines| &lines.prefix);
            let message = match *bytes {
                UNKNOWN_GAP => "an unknown amount of output may be missing here".to_owned(),
                bytes => format!(
                    "{} of output missing: written faster than it could be stored, or a disk was full or damaged",
                    units::bytes(bytes)
                ),
            };
            info(&format!("{prefix}... {message} ..."));
        }
        Ok(())
    }

    fn json(&mut self, piece: &LogItem) -> Result<(), Failure> {
        let task = &self.task;
        let index = self.index;
        if let Some(found) = self.decoder.text(piece) {
            let (attempt, written_ms) = match piece {
                LogItem::Data { attempt, written_ms, .. } => (Some(*attempt), *written_ms),
                LogItem::Gap { .. } | LogItem::End { .. } => (None, None),
            };
            let mut line = json!({
                "task": task,
                "index": index,
                "attempt": attempt,
                "stream": stream_name(found.stream),
                "offset": found.offset,
                "text": found.text,
            });
            if let Some(ms) = written_ms {
                line["written_ms"] = ms.into();
            }
            self.output.json_line(&line)?;
        }

        if let LogItem::Gap { stream, offset, bytes } = piece {
            self.output.json_line(&json!({
                "task": task, "index": index, "stream": stream_name(*stream), "offset": offset, "gap_bytes": bytes,
            }))?;
        }
        Ok(())
    }
}

impl LineBuffer {
    /// Buffers a chunk and returns the lines it completes.
    fn push(&mut self, piece: &LogItem, escape: bool) -> Vec<u8> {
        let (stream, bytes, written_ms): (_, &[u8], _) = match piece {
            LogItem::Data { stream, bytes, written_ms, .. } => (stream, bytes, *written_ms),
            LogItem::Gap { stream, .. } | LogItem::End { stream, .. } => (stream, &[], None),
        };
        let at_end = bytes.is_empty();

        let partial = match stream {
            LogStream::Stdout => &mut self.stdout,
            LogStream::Stderr => &mut self.stderr,
        };
        if partial.bytes.is_empty() {
            partial.written_ms = written_ms;
        }
        partial.bytes.extend_from_slice(bytes);

        // Hold back an incomplete last line, unless nothing will complete it or it has grown too long.
        let complete = if at_end || partial.bytes.len() > LINE_MAX {
            partial.bytes.len()
        } else {
            partial.bytes.iter().rposition(|&byte| byte == b'\n').map_or(0, |newline| newline + 1)
        };
        let rest = partial.bytes.split_off(complete);
        let lines = std::mem::replace(&mut partial.bytes, rest);

        let mut output_bytes = Vec::with_capacity(lines.len() + self.prefix.len());
        for line in lines.split_inclusive(|&byte| byte == b'\n') {
            let line = line.strip_suffix(b"\n").unwrap_or(line);
            if let Some(ms) = partial.written_ms {
                output_bytes.extend_from_slice(units::timestamp(ms).as_bytes());
                output_bytes.push(b' ');
            }

            // Only the first line can have started in an earlier chunk.
            partial.written_ms = written_ms;
            output_bytes.extend_from_slice(self.prefix.as_bytes());
            if escape {
                output_bytes.extend_from_slice(escaped(&String::from_utf8_lossy(line)).as_bytes());
            } else {
                output_bytes.extend_from_slice(line);
            }
            output_bytes.push(b'\n');
        }
        output_bytes
    }
}

fn stream_name(stream: LogStream) -> &'static str {
    match stream {
        LogStream::Stdout => "stdout",
        LogStream::Stderr => "stderr",
    }
}

/// Escapes control characters, except newlines and tabs, for display on a terminal.
fn escaped(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(berth_spec::escape).collect::<Vec<_>>().join("\t");
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(stream: LogStream, bytes: &[u8]) -> LogItem {
        LogItem::Data { stream, attempt: 1, offset: 0, bytes: bytes.into(), written_ms: None }
    }

    #[test]
    fn line_is_stamped_with_time_of_first_byte() {
        let mut lines = LineBuffer::default();
        let mut take = |written_ms, bytes: &[u8]| {
            let stream = LogStream::Stdout;
            let bytes = bytes.into();
            let piece = LogItem::Data { stream, attempt: 1, offset: 0, bytes, written_ms: Some(written_ms) };
            String::from_utf8(lines.push(&piece, false)).unwrap()
        };
        assert_eq!(take(1_000, b"one\ntw"), "1970-01-01T00:00:01Z one\n");
        assert_eq!(take(9_000, b"o\nthree\n"), "1970-01-01T00:00:01Z two\n1970-01-01T00:00:09Z three\n");
        assert_eq!(take(11_000, b"four\n"), "1970-01-01T00:00:11Z four\n");
    }

    #[test]
    fn escapes_terminal_control_sequences() {
        assert_eq!(escaped("a\tb\n\x1b[2Jc\r\n\u{fc}"), "a\tb\n\\x1b[2Jc\\r\n\u{fc}");
    }

    #[test]
    fn prefixes_whole_lines_with_task_name() {
        let mut lines = LineBuffer { prefix: "count[3] | ".into(), ..LineBuffer::default() };
        let mut take = |piece: &LogItem| String::from_utf8(lines.push(piece, false)).unwrap();
        assert_eq!(take(&data(LogStream::Stdout, b"one\ntw")), "count[3] | one\n");
        assert_eq!(take(&data(LogStream::Stderr, b"\xc3")), "");
        assert_eq!(take(&data(LogStream::Stdout, b"o\n\nthree")), "count[3] | two\ncount[3] | \n");
        assert_eq!(take(&data(LogStream::Stderr, b"\xbc\n")), "count[3] | \u{fc}\n");
        let end = LogItem::End { stream: LogStream::Stdout, offset: 0, complete: true };
        assert_eq!(take(&end), "count[3] | three\n");
        assert_eq!(take(&end), "");
        assert!(take(&data(LogStream::Stdout, &[b'x'; LINE_MAX + 1])).ends_with("x\n"));
    }
}
