//! `exit.rec`: how the task ended.

use std::io;

use super::{Error, Fields, Record};
use crate::clock;

/// How the task's program ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// With an exit code.
    Exited(i32),
    /// By a signal.
    Signalled(i32),
    /// It was stopped because there was no contact to the servers for longer than its leash.
    Disconnected,
    /// It never began; the text says why.
    NotStarted { cause: String, fault: Fault },
}

/// Whose fault it is that a task never began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    /// The task's: no machine could run it as it is.
    #[default]
    Task,
    /// The machine's: it lacks something that every task needs.
    Node,
    /// The machine does not have the program. Another machine may have it.
    Lacking,
    /// No fault at all: the agent ended before the task began.
    Restart,
}

impl Fault {
    /// Whose fault it is that files of a task cannot be written.
    pub fn of_files(error: &io::Error) -> Fault {
        match error.raw_os_error() {
            // Their names do not fit together, or no file can have them.
            Some(
                libc::EEXIST | libc::ENOTDIR | libc::EISDIR | libc::ENAMETOOLONG | libc::EINVAL | libc::ELOOP,
            ) => Fault::Task,
            _ => Fault::Node,
        }
    }

    const ALL: [Fault; 4] = [Fault::Task, Fault::Node, Fault::Lacking, Fault::Restart];

    fn word(self) -> &'static str {
        match self {
            Fault::Task => "task",
            Fault::Node => "node",
            Fault::Lacking => "lacking",
            Fault::Restart => "restart",
        }
    }
}

/// The true end of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExitRecord {
    pub outcome: Outcome,
    /// The kernel killed a process of the task at the memory limit.
    pub oom: bool,
    /// When it began, wall clock, milliseconds; `None` if it never did.
    pub started_ms: Option<u64>,
    /// When it ended, wall clock, milliseconds.
    pub finished_ms: u64,
    /// How long it ran by the boot clock, in milliseconds.
    pub ran_ms: u64,
    /// The largest memory use seen, in bytes; 0 if unknown.
    pub memory_peak: u64,
    /// Processor time used, in milliseconds; 0 if unknown.
    pub cpu_ms: u64,
    /// Bytes of output that could not be written to the log.
    pub log_lost: u64,
    /// Something of the task could not be killed and may still be there.
    pub leftover: bool,
    /// It ended after the signal to stop was sent. An exit code of 0 then does not mean that the work is
    /// done.
    pub stopped: bool,
    /// Where the streams of output end, including the bytes that were lost.
    pub log_ends: LogEnds,
}

impl ExitRecord {
    /// Makes a record of which only the outcome and the time are known.
    pub fn bare(outcome: Outcome, finished_ms: u64) -> ExitRecord {
        ExitRecord {
            outcome,
            oom: false,
            started_ms: None,
            finished_ms,
            ran_ms: 0,
            memory_peak: 0,
            cpu_ms: 0,
            log_lost: 0,
            leftover: false,
            stopped: false,
            log_ends: LogEnds::default(),
        }
    }

    /// Makes the record of an attempt that never began, with the present time.
    pub fn not_started(cause: impl Into<String>, fault: Fault) -> ExitRecord {
        ExitRecord::bare(Outcome::NotStarted { cause: cause.into(), fault }, clock::wall_ms())
    }
}

/// The bytes that a task has written to each stream, in the log or lost; `None` when they were not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogEnds {
    pub stdout: Option<u64>,
    pub stderr: Option<u64>,
}

impl Record for ExitRecord {
    const KIND: &'static str = "exit";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        match &self.outcome {
            Outcome::Exited(code) => fields.put("exit_code", code),
            Outcome::Signalled(signal) => fields.put("signal", signal),
            Outcome::Disconnected => {
                fields.put("disconnected", true);
            }
            Outcome::NotStarted { cause, fault } => {
                fields.put("not_started", cause);
                fields.put("fault", fault.word());
            }
        }
        fields.put("oom", self.oom);
        fields.put_some("started", self.started_ms);
        fields.put("finished", self.finished_ms);
        fields.put("ran", self.ran_ms);
        fields.put("memory_peak", self.memory_peak);
        fields.put("cpu", self.cpu_ms);
        fields.put("log_lost", self.log_lost);
        fields.put("leftover", self.leftover);
        fields.put("stopped", self.stopped);
        fields.put_some("stdout_end", self.log_ends.stdout);
        fields.put_some("stderr_end", self.log_ends.stderr);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let outcome = if fields.get("disconnected")?.unwrap_or(false) {
            Outcome::Disconnected
        } else if let Some(code) = fields.get("exit_code")? {
            Outcome::Exited(code)
        } else if let Some(signal) = fields.get("signal")? {
            Outcome::Signalled(signal)
        } else {
            let word = fields.get::<String>("fault")?.unwrap_or_default();
            let fault = Fault::ALL.into_iter().find(|fault| fault.word() == word).unwrap_or_default();
            Outcome::NotStarted { cause: fields.need("not_started")?, fault }
        };
        Ok(ExitRecord {
            outcome,
            oom: fields.need("oom")?,
            started_ms: fields.get("started")?,
            finished_ms: fields.need("finished")?,
            ran_ms: fields.need("ran")?,
            memory_peak: fields.need("memory_peak")?,
            cpu_ms: fields.need("cpu")?,
            log_lost: fields.need("log_lost")?,
            leftover: fields.need("leftover")?,
            stopped: fields.need("stopped")?,
            log_ends: LogEnds { stdout: fields.get("stdout_end")?, stderr: fields.get("stderr_end")? },
        })
    }
}
