//! Prints the logs of one attempt.

use berth_client::{Client, LogDecoder, LogPiece, LogQuery, LogStream};
use berth_shim::log::UNKNOWN_GAP;
use futures_util::StreamExt;
use serde_json::json;

use crate::failure::Failure;
use crate::output::units;
use crate::output::{Output, say};

/// If the lines of several tasks are mixed, a line with more bytes than this is printed in parts.
const LINE_MAX: usize = 64 << 10;

/// Prints the pieces of one attempt's logs to stdout. The form is the original bytes, text for a terminal,
/// lines with the name of the task before them, or JSON.
#[derive(Debug)]
pub(crate) struct Printer {
    output: Output,
    /// Whether to escape control characters.
    escape: bool,
    task: String,
    index: u32,
    decoder: LogDecoder,
    lines: Option<Lines>,
}

/// Incomplete lines, and what stands before each line.
#[derive(Debug, Default)]
struct Lines {
    prefix: String,
    stdout: Begun,
    stderr: Begun,
}

/// A line that is not complete, and when its beginning was written.
#[derive(Debug, Default)]
struct Begun {
    bytes: Vec<u8>,
    written_ms: Option<u64>,
}

impl Printer {
    pub(crate) fn new(output: Output, escape: bool, task: &str, index: u32) -> Printer {
        let task = task.to_owned();
        Printer { output, escape, task, index, decoder: LogDecoder::default(), lines: None }
    }

    /// Prints only whole lines, each with this name before it, so that lines of other tasks can come between
    /// them.
    #[must_use]
    pub(crate) fn behind(mut self, name: &str) -> Printer {
        self.lines.get_or_insert_default().prefix = format!("{} | ", berth_spec::escape(name));
        self
    }

    /// Prints only whole lines, each with the time at which it was written before it.
    #[must_use]
    pub(crate) fn with_times(mut self) -> Printer {
        self.lines.get_or_insert_default();
        self
    }

    /// Prints all that a query finds.
    pub(crate) async fn print(mut self, client: &Client, query: LogQuery) -> Result<(), Failure> {
        let mut pieces = client.logs(query);
        while let Some(piece) = pieces.next().await {
            self.piece(&piece?)?;
        }
        Ok(())
    }

    fn piece(&mut self, piece: &LogPiece) -> Result<(), Failure> {
        if self.output.is_json() {
            return self.json(piece);
        }
        if let Some(lines) = &mut self.lines {
            let bytes = lines.take(piece, self.escape);
            if !bytes.is_empty() {
                self.output.raw(&bytes)?;
            }
        } else if self.escape {
            if let Some(found) = self.decoder.text(piece) {
                self.output.raw(escaped(&found.text).as_bytes())?;
            }
        } else if let LogPiece::Data { bytes, .. } = piece {
            self.output.raw(bytes)?;
        }
        if let LogPiece::Gap { bytes, .. } = piece {
            let prefix = self.lines.as_ref().map_or("", |lines| &lines.prefix);
            let what = match *bytes {
                UNKNOWN_GAP => "some output may be missing here; how much is not known".to_owned(),
                bytes => format!(
                    "{} are missing: they made room for newer lines, or the disk was full",
                    units::bytes(bytes)
                ),
            };
            say(&format!("{prefix}... {what} ..."));
        }
        Ok(())
    }

    fn json(&mut self, piece: &LogPiece) -> Result<(), Failure> {
        let (task, index) = (&self.task, self.index);
        if let Some(found) = self.decoder.text(piece) {
            let (attempt, written_ms) = match piece {
                LogPiece::Data { attempt, written_ms, .. } => (Some(*attempt), *written_ms),
                LogPiece::Gap { .. } | LogPiece::End { .. } => (None, None),
            };
            let mut line = json!({
                "task": task,
                "index": index,
                "attempt": attempt,
                "stream": name(found.stream),
                "offset": found.offset,
                "text": found.text,
            });
            if let Some(ms) = written_ms {
                line["written_ms"] = ms.into();
            }
            self.output.json_line(&line)?;
        }
        if let LogPiece::Gap { stream, offset, bytes } = piece {
            self.output.json_line(&json!({
                "task": task, "index": index, "stream": name(*stream), "offset": offset, "gap_bytes": bytes,
            }))?;
        }
        Ok(())
    }
}

impl Lines {
    /// The lines that this piece completes.
    fn take(&mut self, piece: &LogPiece, escape: bool) -> Vec<u8> {
        let (stream, bytes, written_ms): (_, &[u8], _) = match piece {
            LogPiece::Data { stream, bytes, written_ms, .. } => (stream, bytes, *written_ms),
            LogPiece::Gap { stream, .. } | LogPiece::End { stream, .. } => (stream, &[], None),
        };
        let over = bytes.is_empty();
        let begun = match stream {
            LogStream::Stdout => &mut self.stdout,
            LogStream::Stderr => &mut self.stderr,
        };
        if begun.bytes.is_empty() {
            begun.written_ms = written_ms;
        }
        begun.bytes.extend_from_slice(bytes);
        let complete = match begun.bytes.iter().rposition(|&byte| byte == b'\n') {
            _ if over || begun.bytes.len() > LINE_MAX => begun.bytes.len(),
            Some(end) => end + 1,
            None => 0,
        };
        let rest = begun.bytes.split_off(complete);
        let lines = std::mem::replace(&mut begun.bytes, rest);
        let mut shown = Vec::with_capacity(lines.len() + self.prefix.len());
        for line in lines.split_inclusive(|&byte| byte == b'\n') {
            let line = line.strip_suffix(b"\n").unwrap_or(line);
            if let Some(ms) = begun.written_ms {
                shown.extend_from_slice(units::instant(ms).as_bytes());
                shown.push(b' ');
            }
            // Only the first line can have begun before this piece.
            begun.written_ms = written_ms;
            shown.extend_from_slice(self.prefix.as_bytes());
            if escape {
                shown.extend_from_slice(escaped(&String::from_utf8_lossy(line)).as_bytes());
            } else {
                shown.extend_from_slice(line);
            }
            shown.push(b'\n');
        }
        shown
    }
}

fn name(stream: LogStream) -> &'static str {
    match stream {
        LogStream::Stdout => "stdout",
        LogStream::Stderr => "stderr",
    }
}

/// Escapes text for a terminal. Only line breaks and tabs keep their effect.
fn escaped(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(berth_spec::escape).collect::<Vec<_>>().join("\t");
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(stream: LogStream, bytes: &[u8]) -> LogPiece {
        LogPiece::Data { stream, attempt: 1, offset: 0, bytes: bytes.into(), written_ms: None }
    }

    #[test]
    fn a_line_has_the_time_of_its_beginning() {
        let mut lines = Lines::default();
        let mut take = |written_ms, bytes: &[u8]| {
            let (stream, bytes) = (LogStream::Stdout, bytes.into());
            let piece = LogPiece::Data { stream, attempt: 1, offset: 0, bytes, written_ms: Some(written_ms) };
            String::from_utf8(lines.take(&piece, false)).unwrap()
        };
        assert_eq!(take(1_000, b"one\ntw"), "1970-01-01T00:00:01Z one\n");
        assert_eq!(take(9_000, b"o\nthree\n"), "1970-01-01T00:00:01Z two\n1970-01-01T00:00:09Z three\n");
        assert_eq!(take(11_000, b"four\n"), "1970-01-01T00:00:11Z four\n");
    }

    #[test]
    fn logs_on_a_terminal_cannot_act_on_it() {
        assert_eq!(escaped("a\tb\n\x1b[2Jc\r\n\u{fc}"), "a\tb\n\\x1b[2Jc\\r\n\u{fc}");
    }

    #[test]
    fn lines_of_several_tasks_stay_whole_and_name_their_task() {
        let mut lines = Lines { prefix: "count[3] | ".into(), ..Lines::default() };
        let mut take = |piece: &LogPiece| String::from_utf8(lines.take(piece, false)).unwrap();
        assert_eq!(take(&data(LogStream::Stdout, b"one\ntw")), "count[3] | one\n");
        assert_eq!(take(&data(LogStream::Stderr, b"\xc3")), "");
        assert_eq!(take(&data(LogStream::Stdout, b"o\n\nthree")), "count[3] | two\ncount[3] | \n");
        assert_eq!(take(&data(LogStream::Stderr, b"\xbc\n")), "count[3] | \u{fc}\n");
        let end = LogPiece::End { stream: LogStream::Stdout, offset: 0, complete: true };
        assert_eq!(take(&end), "count[3] | three\n");
        assert_eq!(take(&end), "");
        assert!(take(&data(LogStream::Stdout, &[b'x'; LINE_MAX + 1])).ends_with("x\n"));
    }
}
