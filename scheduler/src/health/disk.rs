//! Monitors the free space on the disk of the data directory.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use berth_daemon::metrics::Gauge;
use berth_raft::driver::TransferError;
use nix::sys::statvfs::statvfs;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::raft_log::Log;
use crate::raft_log::disk_space::DiskSpace;

/// The interval between two checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a leader waits before it hands leadership over again. Otherwise leadership would move in circles
/// when all disks are full.
const HAND_OVER_AGAIN: Duration = Duration::from_secs(30);

/// Checks the free space at intervals.
#[derive(Debug)]
pub struct DiskMonitor {
    dir: PathBuf,
    room: watch::Sender<DiskSpace>,
    free: Gauge,
}

impl DiskMonitor {
    /// Makes a prober for the disk of this directory, and checks the disk once. Also returns the receiver of
    /// the results.
    pub fn new(dir: PathBuf, free: Gauge) -> (DiskMonitor, watch::Receiver<DiskSpace>) {
        let (room, judged) = watch::channel(DiskSpace::default());
        let disk_monitor = DiskMonitor { dir, room, free };
        disk_monitor.look();
        (disk_monitor, judged)
    }

    /// Runs until `stop`. If the disk is full, a leader hands leadership to another member, if there is one.
    pub async fn run(self, log: Log, stop: CancellationToken) {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        let mut handed_over: Option<Instant> = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = looks.tick() => {}
            }
            self.look();
            let lately = handed_over.is_some_and(|at| at.elapsed() < HAND_OVER_AGAIN);
            if *self.room.borrow() == DiskSpace::Exhausted && log.leads() && !lately {
                match log.node().transfer_leadership(None).await {
                    Ok(to) => {
                        handed_over = Some(Instant::now());
                        tracing::warn!(to, "leadership is handed over, because the disk here is full");
                    }
                    Err(TransferError::NoSuccessor | TransferError::NotLeader { .. }) => {}
                    Err(TransferError::Stopped) => return,
                }
            }
        }
    }

    fn look(&self) {
        let (free, total) = match statvfs(&self.dir) {
            Ok(disk) => (
                disk.blocks_available().saturating_mul(disk.fragment_size()),
                disk.blocks().saturating_mul(disk.fragment_size()),
            ),
            Err(error) => {
                tracing::error!(dir = %self.dir.display(), %error, "the disk cannot be looked at");
                return;
            }
        };
        self.free.set(i64::try_from(free).unwrap_or(i64::MAX));
        let now = DiskSpace::of(free, total);
        let before = self.room.send_replace(now);
        if before == now {
            return;
        }
        let (dir, free_mib) = (self.dir.display(), free >> 20);
        match now.alarm() {
            None => tracing::info!(%dir, free_mib, "the disk has room again"),
            Some(alarm) if now == DiskSpace::Low => tracing::warn!(%dir, free_mib, "{alarm}"),
            Some(alarm) => tracing::error!(%dir, free_mib, "{alarm}"),
        }
    }
}
