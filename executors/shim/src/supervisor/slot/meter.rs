//! Measures the peak memory of a task in a cgroup that earlier tasks have used.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use crate::cgroup::CgroupSet;

#[derive(Debug)]
pub(crate) struct MemoryMeter {
    /// With cgroup v2, a reset applies only to the descriptor that was written to.
    peak_file: Option<File>,
    peak_before: u64,
    /// Mostly the page cache of earlier tasks.
    usage_before: u64,
}

impl MemoryMeter {
    pub(crate) fn start(cgroups: &CgroupSet) -> MemoryMeter {
        let path = cgroups.memory_peak_file();
        let reset = File::options().read(true).write(true).open(&path).and_then(|mut file| {
            file.write_all(b"0")?;
            Ok(file)
        });
        // Cgroup v2 cannot reset the peak before Linux 6.12.
        let peak_file = reset.or_else(|_| File::open(&path)).ok();

        MemoryMeter { peak_before: read(peak_file.as_ref()), usage_before: cgroups.memory(), peak_file }
    }

    /// Returns how many bytes the task has added to the cgroup at its peak, and at least the size of its largest process.
    pub(crate) fn finish(self, resident_peak: u64) -> u64 {
        let peak = read(self.peak_file.as_ref());
        if peak <= self.peak_before {
            return resident_peak;
        }
        peak.saturating_sub(self.usage_before).max(resident_peak)
    }
}

fn read(file: Option<&File>) -> u64 {
    let mut bytes = [0; 24];
    let length = file.and_then(|file| file.read_at(&mut bytes, 0).ok()).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..length]).trim().parse().unwrap_or(0)
}
