//! `run.rec`: written once the task has started.

use serde::{Deserialize, Serialize};

use super::Record;
use crate::cgroup::CgroupSet;
use crate::process::Process;

/// The processes and start time of a running task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    #[serde(rename = "shim")]
    pub shim: Process,
    /// The task's first process: its init if it has a PID namespace, otherwise the task itself.
    #[serde(rename = "task")]
    pub task: Process,
    /// ID of the host boot in which these PIDs are valid.
    #[serde(rename = "boot_id")]
    pub boot_id: String,
    #[serde(rename = "cgroups")]
    pub cgroups: CgroupSet,
    /// Start time in Unix milliseconds.
    #[serde(rename = "started_ms")]
    pub started_ms: u64,
    /// Start time on the boot clock.
    #[serde(rename = "started_boot_ms")]
    pub started_boot_ms: u64,
}

impl Record for RunRecord {
    const KIND: &'static str = "run";
}
