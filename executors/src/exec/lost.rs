//! The end of an attempt whose shim did not record one.

use std::fs;
use std::path::Path;
use std::time::Duration;

use berth_shim::cgroup::CgroupSet;
use berth_shim::clock;
use berth_shim::process::Process;
use berth_shim::record::{ExitRecord, Fault, LaunchSpec, ORDER_FILE, Outcome, RUN_FILE, Record, RunRecord};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::executor::End;
use crate::executor::exit::{self, end, write};

/// How long the group of a task without a supervisor may take to become empty. After that the end is
/// recorded, and only its report waits. The time is short, because many groups may have to be killed one
/// after the other.
const KILL_PATIENCE: Duration = Duration::from_millis(200);

/// Returns the boot of the machine in which an attempt was begun, if its records tell it. The order may not
/// have reached the disk before the power failed, and `run.rec` says the same.
pub(super) fn boot_of(dir: &Path) -> Option<String> {
    let order = read::<LaunchSpec>(dir, ORDER_FILE).map(|order| order.boot_id);
    order.or_else(|| read::<RunRecord>(dir, RUN_FILE).map(|run| run.boot_id))
}

/// Ends what is left of an attempt of this boot whose shim is gone without an exit record. Records that end,
/// and returns it. Something of the attempt may still be in its group.
///
/// `said` is the shim's last line, if it was read, and `started` the start that the shim reported, if it did.
/// `fault` counts if the attempt certainly never began: it is the machine's when a shim has died by itself,
/// and nobody's when the agent was restarted before there was a shim.
///
/// The kernel kills a task when its shim dies, so the true end of a task that ran is SIGKILL.
pub(super) fn lost(
    dir: &Path,
    boot_id: &str,
    said: Option<&str>,
    started: Option<Timestamp>,
    fault: Fault,
) -> End {
    let run = read::<RunRecord>(dir, RUN_FILE);
    let groups = read::<LaunchSpec>(dir, ORDER_FILE).map(|order| order.groups);
    let groups = groups.or_else(|| run.as_ref().map(|run| run.groups.clone())).unwrap_or_default();
    // Pids of another boot belong to unrelated processes now.
    let leftover = !end_rest(&groups, run.as_ref().filter(|run| run.boot_id == boot_id));
    let usage = groups.usage();
    // The shim reports the start before it writes the record, so only one of the two may exist.
    let started_ms = run.as_ref().map(|run| run.started_ms).or(started.map(|started| started.0));
    let outcome = match started_ms {
        Some(_) => Outcome::Signalled(9),
        None => {
            let noted = fs::read_to_string(dir.join("shim.log")).unwrap_or_default();
            let said = noted.lines().next().or(said).unwrap_or("it left no word why");
            let cause = format!("its supervisor ended before it began: {said}");
            // The shim makes this file before the task can begin. If it exists, the task may have begun, and
            // a task that has begun uses up a try.
            let fault = if dir.join(RUN_FILE).exists() { Fault::Task } else { fault };
            Outcome::NotStarted { cause, fault }
        }
    };
    let record = ExitRecord {
        oom: usage.oom_kills > 0,
        started_ms,
        ran_ms: run.as_ref().map_or(0, |run| clock::boot_ms().saturating_sub(run.started_boot_ms)),
        memory_peak: usage.memory_peak,
        cpu_ms: usage.cpu_us / 1000,
        leftover,
        ..ExitRecord::bare(outcome, clock::wall_ms())
    };
    write(dir, &record);
    end(dir, record)
}

/// The end of an attempt of an earlier boot of this machine that has no exit record.
pub(super) fn of_earlier_boot(dir: &Path) -> End {
    let run = read::<RunRecord>(dir, RUN_FILE);
    let started = run.map(|run| Timestamp(run.started_ms));
    End { started, ..exit::not_started(EndReason::NodeLost, Fault::Task) }
}

/// Reads a record of the attempt; `None` when it does not exist or is not whole.
pub(super) fn read<R: Record>(dir: &Path, file: &str) -> Option<R> {
    R::read(&dir.join(file)).unwrap_or_else(|error| {
        tracing::error!(dir = %dir.display(), file, %error, "a record cannot be read");
        None
    })
}

/// Kills what is left. Returns false when something may still be there.
fn end_rest(groups: &CgroupSet, run: Option<&RunRecord>) -> bool {
    if groups.is_empty() {
        if let Some(run) = run {
            kill_session(run.task);
        }
        return true;
    }
    groups.kill(KILL_PATIENCE).unwrap_or_else(|error| {
        tracing::error!(?groups, %error, "processes without supervisor cannot be killed");
        false
    })
}

/// Kills what is left of a task without a control group: the processes of its session that are not older than
/// the task. Processes that made their own session escape. This can happen only with plain isolation, and
/// when the supervisor dies too.
fn kill_session(task: Process) {
    let Ok(entries) = fs::read_dir("/proc") else { return };
    for pid in entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        let session = nix::unistd::getsid(Some(Pid::from_raw(pid)));
        let young = Process::of(pid).is_ok_and(|process| process.start_ticks >= task.start_ticks);
        if session == Ok(Pid::from_raw(task.pid)) && young {
            // A process that has just ended needs no signal.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}
