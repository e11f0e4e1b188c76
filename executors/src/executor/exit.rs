//! Converts the exit record of an attempt to its result.
//!
//! The *exit record* is the file in an attempt's directory that says how its process ended. Because it is on
//! disk, a restarted agent can still report the result. Other files in that directory refine it: the task's
//! output (`BERTH_OUTPUT`), its last progress report, and markers that can override the exit status.
//!
//! If one of these files cannot be read, the result is unknown. Callers read again for a while, and then report
//! [`unreadable`].

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use berth_shim::fence::was_fenced;
use berth_shim::log::masking::REJECTED_OUTPUT;
use berth_shim::record::fsync;
use berth_shim::record::{self, EXIT_FILE, ExitRecord, Outcome, Record};
use berth_shim::{clock, fault};
use berth_types::model::{OUTPUT_BYTES_MAX, Progress, RemoteJobState};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;

use crate::executor::{AttemptResult, function};

/// Starts the output of `berth-transfer` if it cannot execute the program that it wraps. The rest says why.
const NOT_STARTED: &[u8] = b"berth-not-started=";
const CAUSE_BYTES_MAX: usize = 300;

/// The directories of attempts whose files could not be read, each with the time of the latest try. They stay until a
/// self-test can read their records.
#[derive(Debug, Default)]
pub(crate) struct UnreadableDirs(Mutex<BTreeMap<PathBuf, Instant>>);

impl UnreadableDirs {
    pub(crate) fn insert(&self, dir: &Path) {
        self.dirs().insert(dir.to_owned(), Instant::now());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.dirs().is_empty()
    }

    /// Reads each exit record again, and the runtime's own records with `read`. No task can reach them, so a failure is
    /// the node's own.
    pub(crate) fn read_again<T>(&self, read: impl Fn(&Path) -> io::Result<T>) -> io::Result<()> {
        // A disk that has lost one file and passes the rest of the self-test can take work again.
        self.dirs().retain(|_, last_read| last_read.elapsed() < fault::RETRY_PERIOD);

        let dirs = Vec::from_iter(self.dirs().keys().cloned());
        for dir in dirs {
            record(&dir)?;
            read(&dir)?;
            self.dirs().remove(&dir);
        }
        Ok(())
    }

    fn dirs(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the recorded result, including the attempt's output, or `None` if there is no complete record.
pub(crate) fn recorded(dir: &Path) -> io::Result<Option<AttemptResult>> {
    record(dir)?.map(|record| end(dir, record)).transpose()
}

/// Reads an attempt's exit record, if it exists and is complete.
pub(crate) fn record(dir: &Path) -> io::Result<Option<ExitRecord>> {
    match ExitRecord::read(&dir.join(EXIT_FILE)) {
        Ok(record) => Ok(record),
        Err(record::Error::Io(error)) => Err(fault::with_context(format!("cannot read {EXIT_FILE}"), error)),
        // The record is intact, so reading it again would not help.
        Err(error) => {
            let cause = format!("the node cannot use the attempt's result: {error}");
            Ok(Some(ExitRecord::new(Outcome::Failed { cause }, clock::wall_ms())))
        }
    }
}

/// Like [`end`], but blocks until the attempt's files can be read, or have stayed unreadable for too long.
pub(crate) fn wait_for_end(dir: &Path, record: &ExitRecord) -> AttemptResult {
    fault::retry(|| end(dir, record.clone()))
        .unwrap_or_else(|error| unreadable(&error, record.started_ms.map(Timestamp)))
}

/// Returns the result of an attempt whose files have stayed unreadable. Its command may have run, so it runs again
/// only if the task has a retry left.
pub(crate) fn unreadable(error: &io::Error, started: Option<Timestamp>) -> AttemptResult {
    let reason = EndReason::Failed(format!("the node cannot read the attempt's result: {error}").into());
    AttemptResult { started, ..not_started(reason, record::FailureSource::Task) }
}

/// Converts an exit record to a result, including the attempt's output.
pub(crate) fn end(dir: &Path, record: ExitRecord) -> io::Result<AttemptResult> {
    let mut fault = match &record.outcome {
        Outcome::NotStarted { source: fault, .. } => convert_failure_source(*fault),
        Outcome::Exited(_) | Outcome::Signaled(_) | Outcome::Disconnected | Outcome::Failed { .. } => {
            FailureSource::Task
        }
    };

    let has_failed = record.oom || record.outcome != Outcome::Exited(0);
    let mut reason = match record.outcome {
        // A service's leader is killed ("fenced") when its lock is about to expire. That is not a crash.
        _ if has_failed && was_fenced(dir)? => EndReason::Fenced,
        // Report an OOM kill regardless of the exit code. In `a | b`, the shell succeeds even if `a` was
        // OOM-killed, but the output is incomplete.
        Outcome::Exited(_) | Outcome::Signaled(_) if record.oom => EndReason::OomKilled,
        Outcome::Exited(0) => EndReason::Succeeded,
        Outcome::Exited(code) => EndReason::FailedExit(code),
        Outcome::Signaled(signal) => EndReason::FailedSignal(signal),
        Outcome::Disconnected => EndReason::NodeLost,
        Outcome::Failed { cause } => EndReason::Failed(cause.into()),
        Outcome::NotStarted { cause, .. } => EndReason::StartFailed(cause.into()),
    };

    let mut output = match output(dir) {
        Ok(output) => output,
        Err(error) if fault::is_node_error(&error) => {
            return Err(fault::with_context("cannot read BERTH_OUTPUT", error));
        }
        Err(error) => {
            // If the task failed anyway, its own failure is the more useful reason.
            if reason.is_success() {
                reason = EndReason::InvalidOutput(format!("cannot read BERTH_OUTPUT: {error}").into());
            }
            Vec::new()
        }
    };

    if let Some(cause) = output.strip_prefix(REJECTED_OUTPUT.as_bytes()) {
        // The outputs of a task that was stopped are not stored anyway.
        if reason.is_success() && !record.stopped {
            let cause = String::from_utf8_lossy(&cause[..cause.len().min(CAUSE_BYTES_MAX)]);
            let cause = cause.lines().next().unwrap_or_default();
            reason = EndReason::InvalidOutput(format!("BERTH_OUTPUT: {cause}").into());
        }
        output.clear();
    }

    // The exit code can mislead in two ways. A task of the Python SDK can exit with 0 although its function
    // never returned. And a failure can come from the `berth-transfer` wrapper, which could not start the
    // program.
    if reason.is_success()
        && let Some(cause) = function::failure(dir)?
    {
        reason = EndReason::InvalidOutput(cause.into());
    } else if matches!(reason, EndReason::FailedExit(_))
        && let Some(cause) = output.strip_prefix(NOT_STARTED)
    {
        let cause = String::from_utf8_lossy(&cause[..cause.len().min(CAUSE_BYTES_MAX)]);
        reason = EndReason::StartFailed(cause.into_owned().into());
        fault = FailureSource::MissingProgram;
    }

    // Only a failed attempt needs its progress, for the state of its remote job.
    let progress = if reason.is_success() {
        fault::retry_briefly(|| progress(dir)).unwrap_or(None)
    } else {
        progress(dir)?
    };

    Ok(AttemptResult {
        reason,
        started: record.started_ms.map(Timestamp),
        finished: Timestamp(record.finished_ms),
        memory_peak: record.memory_peak,
        cpu_ms: record.cpu_ms,
        log_lost: record.log_lost,
        output,
        fault,
        stopped: record.stopped,
        progress,
    })
}

/// Reads the attempt's last reported progress.
fn progress(dir: &Path) -> io::Result<Option<Progress>> {
    let reported = berth_shim::progress::Progress::load(dir)?;
    Ok(reported.map(|reported| Progress {
        done: reported.done,
        total: reported.total,
        unit: reported.unit,
        note: reported.note,
        remote_job: reported.remote_job.as_deref().and_then(RemoteJobState::parse),
    }))
}

pub(crate) fn convert_failure_source(fault: record::FailureSource) -> FailureSource {
    match fault {
        record::FailureSource::Task => FailureSource::Task,
        record::FailureSource::Node => FailureSource::Node,
        record::FailureSource::MissingProgram => FailureSource::MissingProgram,
        record::FailureSource::AgentRestart => FailureSource::Restart,
    }
}

/// Reads [`AttemptResult::output`]. It is empty if the file is missing or not a regular file.
fn output(dir: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(file) = fsync::open_output(dir)? {
        // Read one byte more than the limit, so that an oversized output can be recognized later.
        file.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Returns the result of an attempt that never started, timestamped now.
pub(crate) fn not_started(reason: EndReason, fault: record::FailureSource) -> AttemptResult {
    AttemptResult::not_started(reason, convert_failure_source(fault), Timestamp(clock::wall_ms()))
}

/// Returns the result of an accepted attempt whose agent exited before launching it.
pub(crate) fn never_launched() -> AttemptResult {
    let cause = "the agent restarted before the attempt started";
    not_started(EndReason::StartFailed(cause.into()), record::FailureSource::AgentRestart)
}

/// Records that an attempt never started.
pub(crate) fn record_not_started(dir: &Path, cause: &str, fault: record::FailureSource) {
    write(dir, &ExitRecord::not_started(cause, fault));
}

/// Writes an exit record into the attempt's directory.
pub(crate) fn write(dir: &Path, record: &ExitRecord) {
    let write = || record.write_atomically(&dir.join(EXIT_FILE));
    // Without the record of a failed sync, the next agent process would sync again, which may then succeed.
    let written =
        if matches!(record.outcome, Outcome::Failed { .. }) { fault::retry(write) } else { write() };
    if let Err(error) = written {
        // Not fatal: the result is still reported as an event. It is lost only if the agent restarts before
        // it is acknowledged.
        tracing::error!(dir = %dir.display(), %error, "cannot write exit record");
    }
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn directory_stays_unreadable_until_its_records_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let unreadable = UnreadableDirs::default();
        unreadable.insert(dir.path());

        assert!(unreadable.read_again(|_| Err::<(), _>(io::Error::from(Errno::EIO))).is_err());
        assert!(!unreadable.is_empty());

        unreadable.read_again(|_| Ok(())).unwrap();
        assert!(unreadable.is_empty());
    }
}
