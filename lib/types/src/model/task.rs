//! Task and attempt records, and the data that attempts report: resource usage, progress, ports and outputs.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use crate::encoding::canonical::{Canonical, canonical};
use crate::encoding::stored::{Error, Reader, Stored, Writer};
use crate::id::{AttemptHandle, ClassHandle, NodeHandle, StepHandle, TaskHandle};
use crate::model::Run;
use crate::reason::EndReason;
use crate::time::{Millis, Timestamp};

/// One index of a step. The record exists from the first placement on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub step: StepHandle,
    /// Counted from 0 within the step.
    pub index: u32,
    /// The number of attempts so far.
    pub attempts: u32,
    /// How many of the attempts used up no try, for example because they were lost with a node or preempted.
    pub blameless: u32,
    pub state: TaskState,
    pub latest: AttemptHandle,
    /// How many attempts of the current try failed because their nodes lack the program or image.
    pub lacked: u32,
}

canonical!(Task { 1: step, 2: index, 3: attempts, 4: blameless, 5: state, 6: latest, 7: lacked });

/// The state of a task. The legal moves are in [`crate::model::transition`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskState {
    /// The task waits for a node.
    Ready,
    /// The latest attempt is live.
    Live,
    /// The task is tried again at this instant.
    Backoff { until: Timestamp },
    /// The task is over.
    Ended(EndReason),
}

canonical!(enum TaskState { 1: Ready, 2: Live, 3: Backoff { 1: until }, 4: Ended(reason) });

/// One start of a task on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub task: TaskHandle,
    /// Counted from 1 within the task.
    pub number: u32,
    pub node: NodeHandle,
    /// The request class of the task. The attempt holds these resources on the node until it ends.
    pub class: ClassHandle,
    /// How many seconds the attempt goes on without contact to the servers if its spec does not say. This was
    /// the rule of the cluster when the attempt was placed.
    pub stop_after_s: u32,
    pub previous: Previous,
    pub placed: Timestamp,
    /// When the program began to run, by the node's clock.
    pub started: Option<Timestamp>,
    pub state: AttemptState,
}

canonical!(Attempt {
    1: task,
    2: number,
    3: node,
    4: class,
    5: previous,
    6: placed,
    7: started,
    8: state,
    9: stop_after_s,
});

/// The attempt of the same task before this one, if there is one. It takes eight bytes where an `Option`
/// takes sixteen, because there are millions of attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Previous(AttemptHandle);

impl Previous {
    /// Handles are counted up from zero and never reach this value.
    const NONE: Previous = Previous(AttemptHandle(u64::MAX));

    /// Returns the attempt, or `None` if this one is the first.
    pub fn get(self) -> Option<AttemptHandle> {
        (self != Previous::NONE).then_some(self.0)
    }
}

impl Canonical for Previous {
    #[inline]
    fn digest(&self) -> u128 {
        self.get().digest()
    }
}

impl Stored for Previous {
    #[inline]
    fn write(&self, to: &mut Writer) {
        self.get().write(to);
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        Option::read(from).map(Previous::from)
    }
}

#[cfg(any(test, feature = "fixtures"))]
impl crate::encoding::stored::sampled::Sampled for Previous {
    fn sample(from: &mut crate::encoding::stored::sampled::Random) -> Previous {
        Option::sample(from).into()
    }
}

impl From<Option<AttemptHandle>> for Previous {
    fn from(attempt: Option<AttemptHandle>) -> Previous {
        attempt.map_or(Previous::NONE, Previous)
    }
}

/// The state of an attempt. The legal moves are in [`crate::model::transition`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptState {
    /// The node was told to start the attempt.
    Starting,
    /// The program runs.
    Running,
    /// The node was told to stop the attempt, for this reason.
    Stopping(EndReason),
    /// The attempt is over.
    Ended { reason: EndReason, at: Timestamp },
}

canonical!(enum AttemptState { 1: Starting, 2: Running, 3: Stopping(reason), 4: Ended { 1: reason, 2: at } });

impl Attempt {
    /// True until the attempt is over.
    pub fn is_live(&self) -> bool {
        match self.state {
            AttemptState::Starting | AttemptState::Running | AttemptState::Stopping(_) => true,
            AttemptState::Ended { .. } => false,
        }
    }
}

/// A task that succeeded at its first attempt, after the end of its run. This record takes the place of those of the
/// task, of its attempt and of what was used, because an array may have a million such tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DoneTask {
    pub attempt: AttemptHandle,
    pub node: NodeHandle,
    /// The milliseconds from the creation of the run to the end of the attempt, and one more. A number that is never
    /// zero saves eight bytes in the table.
    pub ended: NonZeroU32,
    /// For how many milliseconds the program ran.
    pub ran: u32,
    pub memory_peak_kib: u32,
}

canonical!(DoneTask { 1: attempt, 2: node, 3: ended, 4: ran, 5: memory_peak_kib });

impl DoneTask {
    /// Returns `None` if something would be lost that matters: an earlier attempt, or a failure.
    pub fn of(run: &Run, task: &Task, attempt: &Attempt, usage: Usage) -> Option<DoneTask> {
        let TaskState::Ended(reason) = &task.state else { return None };
        let AttemptState::Ended { at, .. } = attempt.state else { return None };
        if !reason.is_success() || attempt.number != 1 {
            return None;
        }
        let millis = |from: Timestamp| u32::try_from(at.since(from).0).ok();
        Some(DoneTask {
            attempt: task.latest,
            node: attempt.node,
            ended: NonZeroU32::MIN.checked_add(millis(run.created)?)?,
            ran: millis(attempt.started?)?,
            memory_peak_kib: usage.memory_peak_kib,
        })
    }

    /// When the program began to run, and when the attempt was over.
    pub fn span(&self, run: &Run) -> (Timestamp, Timestamp) {
        let ended = run.created + Millis(u64::from(self.ended.get()) - 1);
        (ended - Millis(self.ran.into()), ended)
    }

    pub fn usage(&self) -> Usage {
        Usage { memory_peak_kib: self.memory_peak_kib, cpu_ms: 0 }
    }
}

/// What an attempt used, as its node measured it at the end. The record is small, because every attempt that
/// is over has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// The most memory in use at once, in KiB, rounded up; 0 if unknown.
    pub memory_peak_kib: u32,
    /// Processor time in milliseconds, up to 49 days; 0 if unknown.
    pub cpu_ms: u32,
}

canonical!(Usage { 1: memory_peak_kib, 2: cpu_ms });

impl Usage {
    /// Makes the record from bytes and milliseconds. A value that is too large becomes the largest possible
    /// value.
    pub fn new(memory_peak: u64, cpu_ms: u64) -> Usage {
        let small = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        Usage { memory_peak_kib: small(memory_peak.div_ceil(1024)), cpu_ms: small(cpu_ms) }
    }

    /// The most memory in use at once, in bytes.
    pub fn memory_peak(self) -> u64 {
        u64::from(self.memory_peak_kib) * 1024
    }

    /// True if nothing was measured.
    pub fn is_unknown(self) -> bool {
        self == Usage::default()
    }
}

/// What an attempt said last of its progress.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    pub done: u64,
    /// `None` if nobody knows how much there is.
    pub total: Option<u64>,
    /// What is counted, such as `rows`.
    pub unit: String,
    /// In words.
    pub note: String,
}

canonical!(Progress { 1: done, 2: total, 3: unit, 4: note });

impl Progress {
    /// The longest unit, in bytes.
    pub const UNIT_MAX: usize = 24;
    /// The longest note, in bytes.
    pub const NOTE_MAX: usize = 300;
}

/// A port of a node that leads to a port of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The name of the port in the spec.
    pub name: String,
    pub port: u16,
}

canonical!(Published { 1: name, 2: port });

/// The most bytes that a task can leave in its output file.
pub const OUTPUT_BYTES_MAX: usize = 64 * 1024;
/// The most bytes of output that all tasks of a run can leave.
pub const RUN_OUTPUT_BYTES_MAX: u32 = 4 * 1024 * 1024;

/// What a task left for later tasks: keys with one or more values.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outputs(pub BTreeMap<String, Vec<String>>);

canonical!(Outputs(_));

impl Outputs {
    /// Reads lines of `key=value`. A key that occurs again gets another value. Empty lines are skipped, and a
    /// carriage return at the end of a line is ignored.
    ///
    /// # Errors
    /// A text that says what is wrong with the first bad line, or with the size.
    pub fn parse(bytes: &[u8]) -> Result<Outputs, String> {
        if bytes.len() > OUTPUT_BYTES_MAX {
            return Err(format!("the output is larger than {OUTPUT_BYTES_MAX} bytes"));
        }
        let text = std::str::from_utf8(bytes).map_err(|_| "the output is not UTF-8".to_owned())?;
        let mut outputs = Outputs::default();
        // `lines` would keep the carriage return of a last line without a line feed.
        for (number, line) in (1u32..).zip(text.split('\n')) {
            let line = line.strip_suffix('\r').unwrap_or(line);
            if line.is_empty() {
                continue;
            }
            let (key, value) = line
                .split_once('=')
                .filter(|(key, _)| {
                    !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
                })
                .ok_or_else(|| format!("line {number} of the output is not key=value"))?;
            outputs.0.entry(key.to_owned()).or_default().push(value.to_owned());
        }
        Ok(outputs)
    }

    /// The bytes of the lines.
    pub fn bytes(&self) -> u32 {
        let lines =
            self.0.iter().flat_map(|(key, values)| values.iter().map(|value| key.len() + value.len()));
        u32::try_from(lines.map(|text| text + "=\n".len()).sum::<usize>()).unwrap_or(u32::MAX)
    }

    /// The values of a key; none if the key is absent.
    pub fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_carriage_return_before_the_end_of_a_line_does_not_count() {
        let outputs = Outputs::parse(b"a=1\r\na=2\r\n\r\nb=3\r").unwrap();
        assert_eq!(outputs.values("a"), ["1", "2"]);
        assert_eq!(outputs.values("b"), ["3"]);
    }
}
