//! Monitors the free space on the disk of the data directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_daemon::metrics::Gauge;
use berth_raft::driver::TransferError;
use nix::sys::statvfs::statvfs;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::raft_log::Log;
use crate::raft_log::disk_space::DiskSpace;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between leadership transfers. Without it, leadership would keep rotating when all disks
/// are full.
const TRANSFER_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// Checks the free space at intervals.
#[derive(Debug)]
pub struct DiskMonitor {
    dir: PathBuf,
    space: watch::Sender<DiskSpace>,
    free: Gauge,
}

impl DiskMonitor {
    /// Creates a monitor for this directory's disk and runs the first check. Also returns a receiver for the
    /// results.
    pub fn new(dir: PathBuf, free: Gauge) -> (DiskMonitor, watch::Receiver<DiskSpace>) {
        let (space, receiver) = watch::channel(DiskSpace::default());
        let disk_monitor = DiskMonitor { dir, space, free };
        disk_monitor.check();
        (disk_monitor, receiver)
    }

    /// Runs until `stop` is cancelled. If this member is the leader and its disk is full, it tries to
    /// transfer leadership to another member.
    pub async fn run(self, log: Log, stop: CancellationToken) {
        let mut ticker = tokio::time::interval(CHECK_INTERVAL);
        let mut last_transfer: Option<Instant> = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticker.tick() => {}
            }
            self.check();

            let recently_transferred = last_transfer.is_some_and(|at| at.elapsed() < TRANSFER_INTERVAL_MIN);
            let is_full = *self.space.borrow() == DiskSpace::Exhausted;
            if !is_full || !log.is_leader() || recently_transferred {
                continue;
            }

            match log.node().transfer_leadership(None).await {
                Ok(to) => {
                    last_transfer = Some(Instant::now());
                    tracing::warn!(to, "disk full; transferring leadership");
                }
                Err(TransferError::NoSuccessor | TransferError::NotLeader { .. }) => {}
                Err(TransferError::Stopped) => return,
            }
        }
    }

    fn check(&self) {
        let (free, total) = match measure(&self.dir) {
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::error!(dir = %self.dir.display(), %error, "cannot read free disk space");
                return;
            }
        };
        self.free.set(i64::try_from(free).unwrap_or(i64::MAX));

        let now = DiskSpace::of(free, total);
        let before = self.space.send_replace(now);
        if before == now {
            return;
        }

        let dir = self.dir.display();
        let free_mib = free >> 20;
        match now.alarm() {
            None => tracing::info!(%dir, free_mib, "disk space has recovered"),
            Some(alarm) if now == DiskSpace::Low => tracing::warn!(%dir, free_mib, "{alarm}"),
            Some(alarm) => tracing::error!(%dir, free_mib, "{alarm}"),
        }
    }
}

/// Returns the free and the total bytes of the disk that holds `path`.
pub(crate) fn measure(path: &Path) -> nix::Result<(u64, u64)> {
    let disk = statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Ok((bytes(disk.blocks_available()), bytes(disk.blocks())))
}
