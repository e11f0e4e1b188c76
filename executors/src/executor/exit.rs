//! Converts the exit record of an attempt to its result.

use std::io::Read;
use std::path::Path;

use berth_shim::clock;
use berth_shim::record::fsync::{self, OUTPUT_MAX};
use berth_shim::record::{self, EXIT_FILE, ExitRecord, Outcome, Record};
use berth_types::model::Progress;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Timestamp;

use crate::executor::End;

/// Returns the recorded end, with the output of the attempt; `None` when there is no whole record.
pub(crate) fn recorded(dir: &Path) -> Option<End> {
    record(dir).map(|record| end(dir, record))
}

/// The exit record of an attempt, if it is there and whole.
pub(crate) fn record(dir: &Path) -> Option<ExitRecord> {
    ExitRecord::read(&dir.join(EXIT_FILE)).unwrap_or_else(|error| {
        tracing::error!(dir = %dir.display(), %error, "an exit record cannot be read");
        None
    })
}

/// Returns the end that a record describes, with the output of the attempt.
pub(crate) fn end(dir: &Path, record: ExitRecord) -> End {
    let fault = match &record.outcome {
        Outcome::NotStarted { fault, .. } => fault_of(*fault),
        Outcome::Exited(_) | Outcome::Signalled(_) | Outcome::Disconnected => Fault::Task,
    };
    let mut reason = match record.outcome {
        // In `a | b` the shell ends with success although the kernel has killed `a`: what came out is not whole.
        Outcome::Exited(_) | Outcome::Signalled(_) if record.oom => EndReason::OomKilled,
        Outcome::Exited(0) => EndReason::Succeeded,
        Outcome::Exited(code) => EndReason::FailedExit(code),
        Outcome::Signalled(signal) => EndReason::FailedSignal(signal),
        Outcome::Disconnected => EndReason::NodeLost,
        Outcome::NotStarted { cause, .. } => EndReason::StartFailed(cause.into()),
    };
    let output = match output(dir) {
        Some(output) => output,
        None => {
            // A shortened output would be worse than none, because later tasks would take it for whole. If
            // the program failed anyway, its own failure is the more useful reason.
            if reason.is_success() {
                let what = format!("BERTH_OUTPUT: the output is larger than {OUTPUT_MAX} bytes");
                reason = EndReason::PostconditionFailed(what.into());
            }
            Vec::new()
        }
    };
    End {
        reason,
        started: record.started_ms.map(Timestamp),
        finished: Timestamp(record.finished_ms),
        memory_peak: record.memory_peak,
        cpu_ms: record.cpu_ms,
        output,
        fault,
        stopped: record.stopped,
        progress: progress(dir),
    }
}

/// How far the attempt said that it was.
fn progress(dir: &Path) -> Option<Progress> {
    let said = berth_shim::progress::Progress::of_attempt(dir)?;
    Some(Progress { done: said.done, total: said.total, unit: said.unit, note: said.note })
}

fn fault_of(fault: record::Fault) -> Fault {
    match fault {
        record::Fault::Task => Fault::Task,
        record::Fault::Node => Fault::Node,
        record::Fault::Lacking => Fault::Lacking,
        record::Fault::Restart => Fault::Restart,
    }
}

/// What the task wrote. Empty when it wrote nothing, or made something other than a file; `None` when it is
/// more than 64 KiB.
fn output(dir: &Path) -> Option<Vec<u8>> {
    let Some(mut file) = fsync::open_output(dir) else { return Some(Vec::new()) };
    let mut bytes = Vec::new();
    let Ok(length) = file.by_ref().take(OUTPUT_MAX + 1).read_to_end(&mut bytes) else {
        return Some(Vec::new());
    };
    (length as u64 <= OUTPUT_MAX).then_some(bytes)
}

/// Returns the end of an attempt that never began, with the present time.
pub(crate) fn not_started(reason: EndReason, fault: record::Fault) -> End {
    End::not_started(reason, fault_of(fault), Timestamp(clock::wall_ms()))
}

/// Returns the end of an attempt that was taken on, and whose agent ended before it could launch it.
pub(crate) fn never_begun() -> End {
    let cause = "its agent was restarted before it began";
    not_started(EndReason::StartFailed(cause.into()), record::Fault::Restart)
}

/// Records that an attempt never began.
pub(crate) fn record_not_started(dir: &Path, cause: &str, fault: record::Fault) {
    write(dir, &ExitRecord::not_started(cause, fault));
}

/// Writes an exit record into the attempt's directory.
pub(crate) fn write(dir: &Path, record: &ExitRecord) {
    fsync::sync_output(dir);
    if let Err(error) = record.write_atomically(&dir.join(EXIT_FILE)) {
        // The event that follows still reports the end, unless the agent restarts before it is acknowledged.
        tracing::error!(dir = %dir.display(), %error, "an exit record cannot be written");
    }
}
