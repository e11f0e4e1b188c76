//! The failure excerpt of a run: the last output of the task that failed first, or else of the last task.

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

use crate::auth::vault::Mask;
use crate::logs::hub::{LogHub, Reading};

/// The most lines of each stream that a message has.
const LINES_MAX: usize = 20;
/// The most bytes of each stream that a message has.
const BYTES_MAX: usize = 8 * 1024;
/// How long a message waits for the output. After an election, the nodes need a moment to connect.
const OUTPUT_WITHIN: Duration = Duration::from_secs(5);
/// The interval between two looks for the connection of a node.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The most tasks that are looked at to find the first failure.
const LOOKED_AT_MAX: usize = 100_000;

/// A task that is over, with the end of its output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FailureExcerpt {
    pub(super) task: String,
    /// `None` if the task is no array.
    pub(super) index: Option<u32>,
    pub(super) reason: EndReason,
    /// What it has said last of its progress, which is the cause where a program says it.
    pub(super) note: String,
    /// The number of the last attempt.
    pub(super) attempt: u32,
    pub(super) node: String,
    pub(super) stdout: Vec<String>,
    pub(super) stderr: Vec<String>,
    /// Why the output could not be read.
    pub(super) no_output: Option<String>,
    handle: AttemptHandle,
}

/// The task as people read it: `load[3]: failed(exit code 1), attempt 2 on node a`.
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
    /// Finds the task whose failure came first. `None` if no task failed by itself, or if the run's tasks are no
    /// longer known.
    pub(super) fn first_of(state: &State, run: RunId) -> Option<FailureExcerpt> {
        let run = state.run(state.run_with_id(run)?);
        let steps = run.step_handles().filter_map(|step| state.tables().steps.get(step));
        let tasks =
            steps.filter(|step| step.failed > 0).flat_map(|step| (0..step.opened).map(|at| step.task(at)));
        let failed = tasks.take(LOOKED_AT_MAX).filter_map(|task| Some((failed_at(state, task)?, task)));
        let (_, task) = failed.min()?;
        FailureExcerpt::of(state, state.task(task).latest)
    }

    /// Finds the first task of the last step that ran. It most often has the result of a run that has succeeded. `None` if the
    /// run's tasks are no longer known.
    pub(super) fn last_of(state: &State, run: RunId) -> Option<FailureExcerpt> {
        let run = state.run(state.run_with_id(run)?);
        let steps = run.step_handles().filter_map(|step| state.tables().steps.get(step));
        let attempts: Vec<AttemptHandle> = steps.filter_map(|step| state.latest_attempt(step, 0)).collect();
        FailureExcerpt::of(state, *attempts.last()?)
    }

    fn of(state: &State, handle: AttemptHandle) -> Option<FailureExcerpt> {
        let attempt = state.attempt(handle);
        let task = state.task(attempt.task);
        let TaskState::Ended(reason) = &task.state else { return None };
        let spec = state.task_spec(state.step(task.step));
        let node = state.tables().nodes.get(attempt.node);
        let said = state.tables().progress.get(&handle);
        Some(FailureExcerpt {
            task: spec.name.clone(),
            index: (spec.count != Count::Single).then_some(task.index),
            reason: reason.clone(),
            note: said.map(|said| said.note.clone()).unwrap_or_default(),
            attempt: attempt.number,
            node: node.map_or_else(|| "(removed)".to_owned(), |node| node.name.clone()),
            stdout: Vec::new(),
            stderr: Vec::new(),
            no_output: None,
            handle,
        })
    }

    /// The reason, and what the task itself said last.
    pub(super) fn cause(&self) -> String {
        let colon = if self.note.is_empty() { "" } else { ": " };
        format!("{}{colon}{}", self.reason, self.note)
    }

    /// Reads the last lines of the task's output from its node, without secrets.
    pub(super) async fn read_output(&mut self, hub: &LogHub, mask: &Mask) {
        let deadline = Instant::now() + OUTPUT_WITHIN;
        let late = |_| "the node does not send it in time".to_owned();
        let read = timeout_at(deadline, tail(hub, &self.node, self.handle, deadline)).await;
        match read.map_err(late).flatten() {
            Ok(mut output) => {
                for stream in &mut output {
                    mask.hide(stream);
                }
                let [stdout, stderr] = output;
                (self.stdout, self.stderr) = (last_lines(&stdout), last_lines(&stderr));
            }
            Err(why) => self.no_output = Some(why),
        }
    }
}

/// When the last attempt of a task ended that did not succeed. `None` for other tasks.
fn failed_at(state: &State, task: TaskHandle) -> Option<Timestamp> {
    let task = state.tables().tasks.get(task)?;
    match (&task.state, &state.attempt(task.latest).state) {
        (TaskState::Ended(EndReason::Succeeded | EndReason::Cancelled(_)), _) => None,
        (TaskState::Ended(_), AttemptState::Ended { at, .. }) => Some(*at),
        _ => None,
    }
}

/// The last bytes of stdout and stderr.
async fn tail(
    hub: &LogHub,
    node: &str,
    attempt: AttemptHandle,
    deadline: Instant,
) -> Result<[Vec<u8>; 2], String> {
    let mut reading = open(hub, node, attempt, deadline).await?;
    let mut output = [Vec::new(), Vec::new()];
    loop {
        let frame = reading.next().await.and_then(|frame| frame.message);
        match frame {
            Some(log_frame::Message::Data(data)) if data.stream() == LogStream::Stderr => {
                output[1].extend_from_slice(&data.data);
            }
            Some(log_frame::Message::Data(data)) => output[0].extend_from_slice(&data.data),
            Some(log_frame::Message::Gap(_)) => {}
            Some(log_frame::Message::End(_)) => return Ok(output),
            Some(log_frame::Message::Error(error)) => return Err(error.message),
            Some(log_frame::Message::Hello(_)) | None => return Err("the node has hung up".to_owned()),
        }
    }
}

/// Begins to read. Waits for a node that is not connected yet.
async fn open(
    hub: &LogHub,
    node: &str,
    attempt: AttemptHandle,
    deadline: Instant,
) -> Result<Reading, String> {
    loop {
        let open = LogOpen {
            attempt: attempt.0,
            stream: LogStream::Both.into(),
            from: Some(log_open::From::TailBytes(BYTES_MAX as u64)),
            ..LogOpen::default()
        };
        match hub.open(node, open).await {
            Some(reading) => return Ok(reading),
            None if Instant::now() + LOOK_EVERY < deadline => sleep(LOOK_EVERY).await,
            None => return Err(format!("node {node} is not connected")),
        }
    }
}

/// The last lines of some bytes. The first line is left out if its beginning is missing.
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
    fn a_message_has_whole_lines_and_only_the_last_ones() {
        let lines: String = (1..=50).map(|n| format!("line {n}\n")).collect();
        assert_eq!(last_lines(lines.as_bytes()).first().unwrap(), "line 31");
        assert_eq!(last_lines(b"a\nb"), ["a", "b"]);
        let long = [vec![b'x'; BYTES_MAX - 6], b"\nlast\n".to_vec()].concat();
        assert_eq!(last_lines(&long), ["last"]);
        assert_eq!(last_lines(&vec![b'x'; BYTES_MAX]).len(), 1, "one long line is better than none");
    }
}
