//! Determines the result of an attempt whose shim died without recording one.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use berth_shim::cgroup::CgroupSet;
use berth_shim::process::Process;
use berth_shim::record::{
    ExitRecord, FailureSource, LAUNCH_SPEC_FILE, LaunchSpec, Outcome, RUN_FILE, Record, RunRecord,
};
use berth_shim::supervisor::shutdown::SHUTDOWN_FILE;
use berth_shim::{clock, fault};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::executor::AttemptResult;
use crate::executor::exit::{self, end, write};

/// How long to wait for a task's cgroup to become empty after its shim has died. After that, the result is
/// recorded anyway, but is not reported until the cgroup is empty. The timeout is short because many cgroups
/// may have to be killed in sequence.
const KILL_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns the boot ID under which an attempt was started, if recorded. Falls back to `run.rec`, because a
/// power loss may have discarded the launch spec.
pub(super) fn recorded_boot_id(dir: &Path) -> io::Result<Option<String>> {
    if let Some(spec) = LaunchSpec::find(&dir.join(LAUNCH_SPEC_FILE))? {
        return Ok(Some(spec.boot_id));
    }
    Ok(RunRecord::find(&dir.join(RUN_FILE))?.map(|run| run.boot_id))
}

/// Cleans up an attempt whose shim exited without writing an exit record since the host last booted. Kills
/// the remaining processes, then records and returns the result. The cgroup may not be empty yet when this
/// returns.
///
/// `last_status` is the shim's last status line, if it was read. `started` is the start time that the shim
/// reported, if any. `fault` applies only if the attempt certainly never started: `Node` if the shim died, or
/// `AgentRestart` if the agent restarted before spawning it.
///
/// The kernel kills a task when its shim dies, so a task that ran is reported as killed by SIGKILL, unless
/// the host was shutting down. After an error, nothing has been recorded, or the record stands, so the caller can
/// try again.
pub(super) fn clean_up(
    dir: &Path,
    boot_id: &str,
    last_status: Option<&str>,
    started: Option<Timestamp>,
    fault: FailureSource,
) -> io::Result<AttemptResult> {
    let run = RunRecord::find(&dir.join(RUN_FILE))?;
    let spec = LaunchSpec::find(&dir.join(LAUNCH_SPEC_FILE))?;
    let earlier_cpu_us = spec.as_ref().map_or(0, |spec| spec.earlier_cpu_us);
    let groups = match (spec, &run) {
        (Some(spec), _) => spec.cgroups,
        (None, Some(run)) => run.cgroups.clone(),
        (None, None) => CgroupSet::default(),
    };

    // Ignore a run record from an earlier boot, because its PIDs now belong to unrelated processes.
    let current_run = run.as_ref().filter(|run| run.boot_id == boot_id);
    let has_survivors = !kill_remaining(&groups, current_run);
    let usage = groups.usage();

    // The shim reports the start time before it writes the run record, so use whichever of the two is
    // available.
    let started_ms = run.as_ref().map(|run| run.started_ms).or(started.map(|started| started.0));
    let outcome = match started_ms {
        Some(_) if berth_durable::exists(dir.join(SHUTDOWN_FILE))? => Outcome::Disconnected,
        Some(_) => Outcome::Signaled(9),
        None => {
            let shim_log =
                berth_durable::if_exists(fs::read_to_string(dir.join("shim.log")))?.unwrap_or_default();
            let last_status = shim_log.lines().next().or(last_status).unwrap_or("no reason was reported");
            let cause = format!("the supervisor process exited before starting the task: {last_status}");

            // The shim creates this file before starting the task. If it exists, the task may have started,
            // which counts against its retries.
            let may_have_started = berth_durable::exists(dir.join(RUN_FILE))?;
            let fault = if may_have_started { FailureSource::Task } else { fault };
            Outcome::NotStarted { cause, source: fault }
        }
    };

    let record = ExitRecord {
        oom: groups.oom_kills()? > 0,
        started_ms,
        ran_ms: run.as_ref().map_or(0, |run| clock::boot_ms().saturating_sub(run.started_boot_ms)),
        memory_peak: usage.memory_peak,
        cpu_ms: usage.cpu_us.saturating_sub(earlier_cpu_us) / 1000,
        has_survivors,
        ..ExitRecord::new(outcome, clock::wall_ms())
    };
    write(dir, &record);
    end(dir, record)
}

/// Returns the result of an attempt that has no exit record because the host rebooted, or the agent's
/// container was replaced, while it was in progress.
pub(super) fn from_earlier_boot(dir: &Path) -> io::Result<AttemptResult> {
    let started = RunRecord::find(&dir.join(RUN_FILE))?.map(|run| Timestamp(run.started_ms));
    Ok(AttemptResult { started, ..exit::not_started(EndReason::NodeLost, FailureSource::Task) })
}

/// Kills the remaining processes. Returns `false` if some may have survived.
fn kill_remaining(groups: &CgroupSet, run: Option<&RunRecord>) -> bool {
    if groups.is_empty() {
        if let Some(run) = run {
            return fault::retry_briefly(|| kill_session(run.task)).is_ok();
        }
        return true;
    }

    groups.kill(KILL_TIMEOUT).unwrap_or_else(|error| {
        tracing::error!(?groups, %error, "cannot kill the processes left behind by a dead shim");
        false
    })
}

/// Kills the processes in the task's session that started no earlier than the task. This is the fallback when
/// there are no cgroups. Processes that called setsid(2) escape it, but that matters only if the task has no
/// isolation and its shim also died.
fn kill_session(task: Process) -> io::Result<()> {
    for entry in fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        if nix::unistd::getsid(Some(Pid::from_raw(pid))) != Ok(Pid::from_raw(task.pid)) {
            continue;
        }

        // The process may have just exited.
        let process = fault::if_available(Process::from_pid(pid))?;
        if process.is_some_and(|process| process.start_ticks >= task.start_ticks) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
    Ok(())
}
