//! Inspects a node's attempts through its data directory and `/proc`.
//!
//! An attempt is one execution of a task. Its supervising process, the shim, writes a run record and an exit
//! record to `attempts/NAME/`, so these functions also work while the agent is down.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use berth_shim::process::Process;
use berth_shim::record::{EXIT_FILE, ExitRecord, RUN_FILE, Record as _, RunRecord};
use nix::sys::signal::Signal;

use crate::harness::daemon::signal;

/// The names of the attempts that started and have exited.
pub(crate) fn finished(data_dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for dir in directories(data_dir) {
        if ExitRecord::read(&dir.join(EXIT_FILE))?.is_some_and(|record| record.started_ms.is_some()) {
            names
                .push(dir.file_name().expect("directory entries have a name").to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// Returns the attempts that have written a run record, by name. Very short array tasks do not write one.
fn started(data_dir: &Path) -> Result<BTreeMap<String, RunRecord>> {
    let mut started = BTreeMap::new();
    for dir in directories(data_dir) {
        if let Some(record) = RunRecord::read(&dir.join(RUN_FILE))? {
            let name = dir.file_name().expect("directory entries have a name").to_string_lossy().into_owned();
            started.insert(name, record);
        }
    }
    Ok(started)
}

/// The attempts that have started and not yet exited.
pub(crate) fn running(data_dir: &Path) -> Result<BTreeMap<String, RunRecord>> {
    let mut all = started(data_dir)?;
    all.retain(|name, record| !has_exited(data_dir, name) && is_alive(record.shim));
    Ok(all)
}

/// Returns true if the attempt has an exit record.
pub(crate) fn has_exited(data_dir: &Path, name: &str) -> bool {
    attempts(data_dir).join(name).join(EXIT_FILE).exists()
}

/// Returns true if the process is still running. Zombies do not count.
pub(crate) fn is_alive(process: Process) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.pid)).unwrap_or_default();

    // The state follows the command name, which is in parentheses and may itself contain some (proc(5)).
    let state = stat.rfind(')').and_then(|end| stat[end + 1..].trim_start().chars().next());

    // Comparing the whole `Process` guards against a reused PID.
    Process::from_pid(process.pid).is_ok_and(|now| now == process) && state != Some('Z')
}

/// Kills the shims and their tasks.
pub(crate) fn kill_all(data_dir: &Path) {
    for record in started(data_dir).unwrap_or_default().into_values() {
        for process in [record.shim, record.task].into_iter().filter(|&process| is_alive(process)) {
            let _ = u32::try_from(process.pid).map(|pid| signal(pid, Signal::SIGKILL));
        }
    }
}

/// The number of attempts that the Docker executor has started.
pub(crate) fn containers(data_dir: &Path) -> usize {
    directories(data_dir).iter().filter(|dir| dir.join("container.rec").exists()).count()
}

fn attempts(data_dir: &Path) -> PathBuf {
    data_dir.join("attempts")
}

fn directories(data_dir: &Path) -> Vec<PathBuf> {
    // The directory does not exist until the first attempt starts.
    let Ok(entries) = fs::read_dir(attempts(data_dir)) else { return Vec::new() };
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}
