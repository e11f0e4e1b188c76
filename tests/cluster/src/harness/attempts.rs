//! What runs on a node, as its data directory and the kernel show.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use berth_shim::process::Process;
use berth_shim::record::{EXIT_FILE, ExitRecord, RUN_FILE, Record as _, RunRecord};
use nix::sys::signal::Signal;

use crate::harness::daemon::signal;

/// The names of the attempts that have begun and ended, as the agent's data directory shows.
pub(crate) fn ran(data_dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for dir in directories(data_dir) {
        if ExitRecord::read(&dir.join(EXIT_FILE))?.is_some_and(|record| record.started_ms.is_some()) {
            names.push(dir.file_name().expect("it was listed").to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// The attempts whose shims have recorded that they run, by name. A very short task of an array is not among them.
fn begun(data_dir: &Path) -> Result<BTreeMap<String, RunRecord>> {
    let mut begun = BTreeMap::new();
    for dir in directories(data_dir) {
        if let Some(record) = RunRecord::read(&dir.join(RUN_FILE))? {
            let name = dir.file_name().expect("it was listed").to_string_lossy().into_owned();
            begun.insert(name, record);
        }
    }
    Ok(begun)
}

/// The attempts that have begun and not ended.
pub(crate) fn running(data_dir: &Path) -> Result<BTreeMap<String, RunRecord>> {
    let mut all = begun(data_dir)?;
    all.retain(|name, record| !has_ended(data_dir, name) && lives(record.shim));
    Ok(all)
}

/// Returns true when the end of an attempt is recorded.
pub(crate) fn has_ended(data_dir: &Path, name: &str) -> bool {
    attempts(data_dir).join(name).join(EXIT_FILE).exists()
}

/// Returns true when this process still runs. A dead process that nothing has waited for does not count.
pub(crate) fn lives(process: Process) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.pid)).unwrap_or_default();
    let state = stat.rfind(')').and_then(|end| stat[end + 1..].trim_start().chars().next());
    Process::of(process.pid).is_ok_and(|now| now == process) && state != Some('Z')
}

/// Kills the shims and their tasks.
pub(crate) fn kill_all(data_dir: &Path) {
    for record in begun(data_dir).unwrap_or_default().into_values() {
        for process in [record.shim, record.task].into_iter().filter(|&process| lives(process)) {
            let _ = u32::try_from(process.pid).map(|pid| signal(pid, Signal::SIGKILL));
        }
    }
}

/// How many attempts the docker executor has begun.
pub(crate) fn containers(data_dir: &Path) -> usize {
    directories(data_dir).iter().filter(|dir| dir.join("container.rec").exists()).count()
}

fn attempts(data_dir: &Path) -> PathBuf {
    data_dir.join("attempts")
}

fn directories(data_dir: &Path) -> Vec<PathBuf> {
    // The directory is made with the first attempt.
    let Ok(entries) = fs::read_dir(attempts(data_dir)) else { return Vec::new() };
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}
