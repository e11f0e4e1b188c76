//! Which output to read, and what comes back.

use crate::runs::RunRef;

/// The task whose output to read, and the part of the output.
///
/// ```
/// use berth_client::{LogFrom, LogQuery};
///
/// let query = LogQuery { index: 3, from: LogFrom::TailLines(20), ..LogQuery::of("3kd9", "count") };
/// assert_eq!(query.attempt, None);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogQuery {
    pub run: RunRef,
    /// The name of the task; may be empty if the run has only one task.
    pub task: String,
    /// The task's index in its array.
    pub index: u32,
    /// The number of the attempt, counted from 1; `None` for the latest.
    pub attempt: Option<u32>,
    /// Only this stream; `None` for both, in the order in which pieces arrive.
    pub stream: Option<LogStream>,
    pub from: LogFrom,
    /// Whether to continue until the attempt has ended.
    pub follow: bool,
    /// Whether to say of each piece when it was written.
    pub times: bool,
}

/// The two output streams of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LogStream {
    Stdout,
    Stderr,
}

/// The place in a stream where reading begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFrom {
    /// At the first byte that is kept.
    Beginning,
    /// At this byte of the stream.
    Offset(u64),
    /// At the last bytes of each stream, as many as this.
    TailBytes(u64),
    /// At the last lines of each stream, as many as this.
    TailLines(u32),
    /// At what was written since this time, in milliseconds since the Unix epoch, by the clock of the node.
    Since(u64),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogPiece {
    /// Bytes as the program wrote them, at most 64 KiB. `offset` is the place of the first byte in the
    /// stream. `written_ms` is when they were written, by the clock of the node and exact to a second, if the
    /// query asked for it.
    Data { stream: LogStream, attempt: u32, offset: u64, bytes: Vec<u8>, written_ms: Option<u64> },
    /// This many bytes are no longer kept; 1 stands for an unknown number.
    Gap { stream: LogStream, offset: u64, bytes: u64 },
    /// The end of this stream. `complete` if the attempt has ended.
    End { stream: LogStream, offset: u64, complete: bool },
}

impl LogQuery {
    /// Both streams of the latest attempt of a task's first index, from the beginning.
    pub fn of(run: impl Into<RunRef>, task: impl Into<String>) -> LogQuery {
        LogQuery {
            run: run.into(),
            task: task.into(),
            index: 0,
            attempt: None,
            stream: None,
            from: LogFrom::Beginning,
            follow: false,
            times: false,
        }
    }
}
