//! `exit.rec`: the task's result.

use serde::{Deserialize, Serialize};

use super::Record;
use crate::clock;
use crate::fault::FailureSource;

/// How the task's process ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Exited with this code.
    #[serde(rename = "Exited")]
    Exited(i32),
    /// Killed by this signal.
    #[serde(rename = "Signaled")]
    Signaled(i32),
    /// Stopped because its disconnect timeout expired, or because its host or container engine went down.
    #[serde(rename = "Disconnected")]
    Disconnected,
    /// Ended, but the node cannot tell how, or cannot make the task's files durable.
    #[serde(rename = "Failed")]
    Failed {
        #[serde(rename = "cause")]
        cause: String,
    },
    /// Failed to start.
    #[serde(rename = "NotStarted")]
    NotStarted {
        #[serde(rename = "cause")]
        cause: String,
        #[serde(rename = "source")]
        source: FailureSource,
    },
}

/// The authoritative result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    #[serde(rename = "outcome")]
    pub outcome: Outcome,
    /// The OOM killer killed one of the task's processes.
    #[serde(rename = "oom")]
    pub oom: bool,
    /// Start time in Unix milliseconds; `None` if the task never started.
    #[serde(rename = "started_ms")]
    pub started_ms: Option<u64>,
    /// Finish time in Unix milliseconds.
    #[serde(rename = "finished_ms")]
    pub finished_ms: u64,
    /// Run time in milliseconds, measured on the boot clock.
    #[serde(rename = "ran_ms")]
    pub ran_ms: u64,
    /// Peak memory usage in bytes; 0 if unknown.
    #[serde(rename = "memory_peak")]
    pub memory_peak: u64,
    /// CPU time in milliseconds; 0 if unknown.
    #[serde(rename = "cpu_ms")]
    pub cpu_ms: u64,
    /// Bytes of output that could not be written to the log, or were rotated away before they were uploaded.
    #[serde(rename = "log_lost")]
    pub log_lost: u64,
    /// Some of the task's processes survived SIGKILL and may still exist.
    #[serde(rename = "has_survivors")]
    pub has_survivors: bool,
    /// The task exited after being asked to stop, so exit code 0 does not mean that its work is complete.
    #[serde(rename = "stopped")]
    pub stopped: bool,
    /// The final lengths of the output streams, including lost bytes.
    #[serde(rename = "log_ends")]
    pub log_ends: LogEnds,
}

impl Outcome {
    /// Converts the exit code of a container's init, which reports death by signal n as 128 + n.
    pub fn of_container(code: i32) -> Outcome {
        match code {
            129..=159 => Outcome::Signaled(code - 128),
            code => Outcome::Exited(code),
        }
    }
}

impl ExitRecord {
    /// Creates a record with only an outcome and a finish time.
    pub fn new(outcome: Outcome, finished_ms: u64) -> ExitRecord {
        ExitRecord {
            outcome,
            oom: false,
            started_ms: None,
            finished_ms,
            ran_ms: 0,
            memory_peak: 0,
            cpu_ms: 0,
            log_lost: 0,
            has_survivors: false,
            stopped: false,
            log_ends: LogEnds::default(),
        }
    }

    /// Creates the record of a start failure at the current time.
    pub fn not_started(cause: impl Into<String>, source: FailureSource) -> ExitRecord {
        ExitRecord::new(Outcome::NotStarted { cause: cause.into(), source }, clock::wall_ms())
    }
}

/// Total bytes that a task wrote to each stream, including lost ones; `None` if not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnds {
    #[serde(rename = "stdout")]
    pub stdout: Option<u64>,
    #[serde(rename = "stderr")]
    pub stderr: Option<u64>,
}

impl Record for ExitRecord {
    const KIND: &'static str = "exit";
}
