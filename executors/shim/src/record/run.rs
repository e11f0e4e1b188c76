//! `run.rec`: the task runs.

use super::{Error, Fields, Record};
use crate::cgroup::CgroupSet;
use crate::process::Process;

/// What is known once the task runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRecord {
    pub shim: Process,
    /// The task's first process: its init when it has a pid namespace, else the program itself.
    pub task: Process,
    /// The boot to which these pids belong.
    pub boot_id: String,
    pub groups: CgroupSet,
    /// When the program began, wall clock, in milliseconds since the epoch.
    pub started_ms: u64,
    /// The same instant on the boot clock.
    pub started_boot_ms: u64,
}

impl Record for RunRecord {
    const KIND: &'static str = "run";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("shim_pid", self.shim.pid);
        fields.put("shim_ticks", self.shim.start_ticks);
        fields.put("task_pid", self.task.pid);
        fields.put("task_ticks", self.task.start_ticks);
        fields.put("boot", &self.boot_id);
        self.groups.put(&mut fields);
        fields.put("started", self.started_ms);
        fields.put("started_boot", self.started_boot_ms);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        Ok(RunRecord {
            shim: Process { pid: fields.need("shim_pid")?, start_ticks: fields.need("shim_ticks")? },
            task: Process { pid: fields.need("task_pid")?, start_ticks: fields.need("task_ticks")? },
            boot_id: fields.need("boot")?,
            groups: CgroupSet::take(fields),
            started_ms: fields.need("started")?,
            started_boot_ms: fields.need("started_boot")?,
        })
    }
}
