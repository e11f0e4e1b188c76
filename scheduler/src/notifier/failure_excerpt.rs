//! Selects the output to include in a run's notification: the last lines of the task that failed first or,
//! for a successful run, of the last task.
//!
//! The notifier first picks the task from the replicated state, with `first_failure` or `last_task`.
//! `read_output` then fetches the lines from the task's node. That is best effort: if it fails, the
//! notification is sent with the reason in place of the output.

use std::fmt;
use std::time::Duration;

use berth_proto::agent::{LogOpen, log_frame, log_open};
use berth_proto::v1::LogStream;
use berth_state::State;
use berth_types::id::{AttemptHandle, RunId, TaskHandle};
use berth_types::job_spec::Count;
use berth_types::model::{AttemptState, TaskState};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use tokio::time::{Instant, sleep, timeout_at};

use crate::auth::vault::{Mask, Origin};
use crate::logs::hub::{LogHub, LogReader};

/// Maximum number of lines per stream.
const LINES_MAX: usize = 20;
/// Maximum number of bytes per stream.
const BYTES_MAX: usize = 8 * 1024;
/// Timeout for reading the output. After an election, nodes need some time to reconnect.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval while waiting for the node to connect.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of tasks to scan for the first failure.
const SCANNED_MAX: usize = 100_000;

/// The reason why a task's output cannot be read.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("node {0} is not connected")]
    NotConnected(String),
    #[error("the node closed the connection")]
    Closed,
    #[error("timed out reading from the node")]
    TimedOut,
    /// The node has responded with this message.
    #[error("{0}")]
    Node(String),
}

/// A finished task, with the tail of its output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FailureExcerpt {
    pub(super) task: String,
    /// The task's array index, or `None` if it is not part of an array.
    pub(super) index: Option<u32>,
    pub(super) reason: EndReason,
    /// The task's last progress note, which often states the cause of a failure.
    pub(super) note: String,
    /// The number of the last attempt.
    pub(super) attempt: u32,
    pub(super) node: String,
    pub(super) stdout: Vec<String>,
    pub(super) stderr: Vec<String>,
    /// The reason why the output could not be read.
    pub(super) output_error: Option<String>,
    handle: AttemptHandle,
}

/// Formats as `load[3]: failed(exit code 1), attempt 2 on node a`.
impl fmt::Display for FailureExcerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.task)?;
        if let Some(index) = self.index {
            write!(f, "[{index}]")?;
        }
        write!(f, ": {}, attempt {} on node {}", self.cause(), self.attempt, self.node)
    }
}

impl FailureExcerpt {
    /// Returns the task whose output this is, or else its run. Returns `None` if that was compacted.
    pub(super) fn origin(&self, state: &State, run: RunId) -> Option<Origin> {
        let run = state.run_with_id(run)?;
        let position = state.spec(state.run(run).spec).task(&self.task).map(|(position, _)| position);
        Some(position.map_or(Origin::Run(run), |position| Origin::Step(state.run(run).step(position))))
    }

    /// Finds the task that failed first, or the last crash of a service instance. Returns `None` if no attempt failed,
    /// or if the run was compacted.
    pub(super) fn first_failure(state: &State, run: RunId) -> Option<FailureExcerpt> {
        let handle = state.run_with_id(run)?;
        let run = state.run(handle);
        if run.cause.instance_index().is_some() {
            // A service instance can fail by never becoming ready, without any crash. Report its latest
            // attempt as timed out.
            let latest = || Some((state.instance_attempts(handle).next()?.0, &EndReason::TimedOut));
            let (attempt, reason) = state.last_instance_failure(handle).or_else(latest)?;
            return Some(FailureExcerpt::with_reason(state, attempt, reason));
        }

        let tasks = state
            .task_steps(run)
            .filter(|step| step.failed > 0 && !state.is_tolerated(step))
            .flat_map(|step| (0..step.opened).map(|at| step.task(at)));
        let failed = tasks.take(SCANNED_MAX).filter_map(|task| Some((failed_at(state, task)?, task)));
        let (_, task) = failed.min()?;
        FailureExcerpt::of(state, state.task(task).latest)
    }

    /// Finds the first task of the last step that ran, which usually holds the result of a successful run.
    /// Returns `None` if the run was compacted.
    pub(super) fn last_task(state: &State, run: RunId) -> Option<FailureExcerpt> {
        let run = state.run(state.run_with_id(run)?);
        let steps = run.step_handles().filter_map(|step| state.tables().steps().get(step));
        let attempts: Vec<AttemptHandle> = steps.filter_map(|step| state.latest_attempt(step, 0)).collect();
        FailureExcerpt::of(state, *attempts.last()?)
    }

    fn of(state: &State, handle: AttemptHandle) -> Option<FailureExcerpt> {
        let TaskState::Ended(reason) = &state.task(state.attempt(handle).task).state else { return None };
        Some(FailureExcerpt::with_reason(state, handle, reason))
    }

    fn with_reason(state: &State, handle: AttemptHandle, reason: &EndReason) -> FailureExcerpt {
        let attempt = state.attempt(handle);
        let task = state.task(attempt.task);
        let spec = state.task_spec(state.step(task.step));
        let progress = state.tables().progress().get(&handle);
        FailureExcerpt {
            task: spec.name.clone(),
            index: (spec.count != Count::Single).then_some(task.index),
            reason: reason.clone(),
            note: progress.map(|progress| progress.note.clone()).unwrap_or_default(),
            attempt: attempt.number,
            node: state.node_name(attempt.node).to_owned(),
            stdout: Vec::new(),
            stderr: Vec::new(),
            output_error: None,
            handle,
        }
    }

    /// Returns the task's result, followed by its last progress note.
    pub(super) fn cause(&self) -> String {
        let colon = if self.note.is_empty() { "" } else { ": " };
        format!("{}{colon}{}", self.reason, self.note)
    }

    /// Reads the tail of the task's output from its node, with secrets masked.
    pub(super) async fn read_output(&mut self, hub: &LogHub, mask: &Mask) {
        let deadline = Instant::now() + OUTPUT_TIMEOUT;

        // Read further back, so that a secret that straddles the start of the excerpt is masked.
        let bytes = BYTES_MAX + mask.lookbehind();
        let read = timeout_at(deadline, tail(hub, &self.node, self.handle, bytes, deadline)).await;
        match read.unwrap_or(Err(Error::TimedOut)) {
            Ok(mut output) => {
                for stream in &mut output {
                    mask.apply(stream);
                    stream.drain(..stream.len().saturating_sub(BYTES_MAX));
                }

                let [stdout, stderr] = output;
                self.stdout = last_lines(&stdout);
                self.stderr = last_lines(&stderr);
            }
            Err(error) => self.output_error = Some(error.to_string()),
        }
    }
}

/// Returns the time at which a failed task's last attempt finished, or `None` for other tasks.
fn failed_at(state: &State, task: TaskHandle) -> Option<Timestamp> {
    let task = state.tables().tasks().get(task)?;
    match (&task.state, &state.attempt(task.latest_attempt()?).state) {
        (TaskState::Ended(EndReason::Succeeded | EndReason::Skipped(_) | EndReason::Cancelled(_)), _) => None,
        (TaskState::Ended(_), AttemptState::Ended { at, .. }) => Some(*at),
        _ => None,
    }
}

/// Reads the last `bytes` bytes of stdout and stderr.
async fn tail(
    hub: &LogHub,
    node: &str,
    attempt: AttemptHandle,
    bytes: usize,
    deadline: Instant,
) -> Result<[Vec<u8>; 2], Error> {
    let mut reader = open(hub, node, attempt, bytes, deadline).await?;

    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    loop {
        let frame = reader.next().await.and_then(|frame| frame.message);
        match frame {
            Some(log_frame::Message::Data(data)) if data.stream() == LogStream::Stderr => {
                stderr.extend_from_slice(&data.data);
            }
            Some(log_frame::Message::Data(data)) => stdout.extend_from_slice(&data.data),
            Some(log_frame::Message::Gap(_)) => {}
            Some(log_frame::Message::End(_)) => return Ok([stdout, stderr]),
            Some(log_frame::Message::Error(error)) => return Err(Error::Node(error.message)),
            Some(log_frame::Message::Hello(_)) | None => return Err(Error::Closed),
        }
    }
}

/// Starts a read, waiting for the node to connect if necessary.
async fn open(
    hub: &LogHub,
    node: &str,
    attempt: AttemptHandle,
    bytes: usize,
    deadline: Instant,
) -> Result<LogReader, Error> {
    loop {
        let open = LogOpen {
            attempt: attempt.0,
            stream: LogStream::Both.into(),
            from: Some(log_open::From::TailBytes(bytes as u64)),
            ..LogOpen::default()
        };
        match hub.open(node, open).await {
            Some(reader) => return Ok(reader),
            None if Instant::now() + POLL_INTERVAL < deadline => sleep(POLL_INTERVAL).await,
            None => return Err(Error::NotConnected(node.to_owned())),
        }
    }
}

/// Returns the last lines of `bytes`. The first line is omitted if it may be truncated.
fn last_lines(bytes: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(bytes);
    let mut lines: Vec<&str> = text.lines().collect();
    if bytes.len() >= BYTES_MAX && lines.len() > 1 {
        lines.remove(0);
    }

    let first = lines.len().saturating_sub(LINES_MAX);
    lines[first..].iter().map(|line| (*line).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_has_only_the_last_complete_lines() {
        let lines: String = (1..=50).map(|n| format!("line {n}\n")).collect();
        assert_eq!(last_lines(lines.as_bytes()).first().unwrap(), "line 31");
        assert_eq!(last_lines(b"a\nb"), ["a", "b"]);
        let long = [vec![b'x'; BYTES_MAX - 6], b"\nlast\n".to_vec()].concat();
        assert_eq!(last_lines(&long), ["last"]);
        assert_eq!(last_lines(&vec![b'x'; BYTES_MAX]).len(), 1, "a single truncated line is kept");
    }
}
