//! Schedules the cleanup of files that attempts leave behind.
//!
//! The driver, which is the agent's event loop, must not block. It takes a snapshot of who uses which
//! directories, and measures and deletes on a blocking thread. That thread sends its findings back as inputs
//! to the supervisor, which stops tasks and evicts logs. A *forgotten* attempt is one that the servers no
//! longer track, and whose directory is kept so that its logs and files can still be read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::tasks::OnFailure;
use berth_shim::TASK_DIR;
use berth_types::assignment::TenantKey;
use tokio::time::Instant;

use super::{Driver, Request};
use crate::cleanup::disk_quota::{self, DiskQuotas};
use crate::cleanup::disks;
use crate::cleanup::erasure::FileErasure;
use crate::disk::quota::LARGE;
use crate::disk::{TRASH, log_failure, measure, trash};
use crate::inventory::disk_shortage;
use crate::staging::uploads;
use crate::supervisor::{DiskUsers, Input};

/// Number of cleanups between size measurements of the directories of attempts that the servers no longer
/// track.
const MEASURE_EVERY: u64 = 20;
/// Minimum bytes charged per file when freeing space, because the disk may be out of inodes.
const PER_FILE: u64 = 1 << 10;
/// Minimum delay between cleanups while the disk is full or a tenant is over quota.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a retry is at least this many times as long as the cleanup took.
const RETRY_DELAY_FACTOR: u32 = 4;

impl Driver {
    /// Measures attempts, empties the trash and enforces disk quotas in the background.
    pub(super) fn spawn_cleanup(&mut self) {
        let Ok(mut quotas) = Arc::clone(&self.deps.quotas).try_lock_owned() else {
            // The previous cleanup, or an erasure, is still running.
            self.next_cleanup = Instant::now() + RETRY_INTERVAL;
            return;
        };

        let deps = &self.deps;
        let measures_forgotten = self.cleanup_count.is_multiple_of(MEASURE_EVERY);
        self.cleanup_count += 1;

        let limited = deps.supervisor.disk_limited_dirs();
        let data_dir = deps.config.data_dir.clone();
        let users = deps.supervisor.disk_users();
        let started = Instant::now();
        let handle = deps.handle.clone();
        let shutdown = deps.tasks.token();
        let stuck = deps.metrics.stuck();

        let work = move || {
            let is_cancelled = || shutdown.is_cancelled();
            let send = |input| tokio::runtime::Handle::current().block_on(handle.input(input));

            // Report what the supervisor needs to enforce tasks' disk limits and the retention of uploads and
            // logs.
            send(Input::DiskUsage(measure::attempt_usage(&limited, 0, &is_cancelled)));
            send(Input::EvictForQuota { attempts: Vec::new(), uploads: uploads::stale(&data_dir) });
            if measures_forgotten {
                send(measure_forgotten(&users, &is_cancelled));
            }

            stuck.set(empty_trash(&data_dir, &is_cancelled));
            if let Err(error) = disks::record_volumes(&data_dir) {
                tracing::debug!(%error, "cannot record the disk of the volumes");
            }

            // If the disk is still full, delete the working files of finished tasks before any tenant is
            // penalized.
            let task_dirs = users.forgotten.values().map(|(dir, _)| dir.join(TASK_DIR));
            let is_full = || {
                matches!(disk_shortage(&data_dir), Ok(Some(_)))
                    || quotas.as_ref().is_some_and(|quotas| quotas.missing_bytes() > 0)
            };
            let has_deleted = free_space(task_dirs, is_full, &is_cancelled);

            let Some(quotas) = quotas.as_mut() else { return };
            if has_deleted {
                quotas.clear_sizes();
            }

            let needs_retry = enforce_quotas(quotas, &users, send, &is_cancelled);
            if needs_retry {
                // Wait longer before the next cleanup if this one was slow. The send only fails during
                // shutdown.
                let delay = RETRY_INTERVAL.max(RETRY_DELAY_FACTOR * started.elapsed());
                let _ = handle.requests.blocking_send(Request::Cleanup(delay));
            }
        };

        deps.tasks.spawn("agent.cleanup", OnFailure::Log, async move {
            let _ = tokio::task::spawn_blocking(work).await;
        });
    }

    /// Deletes the files of erased tenants in the background, and tells the supervisor the result.
    pub(super) fn spawn_erasure(&self, tenants: BTreeSet<TenantKey>) {
        let deps = &self.deps;
        let erasure = FileErasure {
            tenants,
            data_dir: deps.config.data_dir.clone(),
            run_dirs: deps.run_dirs.path().to_owned(),
            run_dirs_lock: Arc::clone(&deps.run_dirs_erasure),
            has_proxy: deps.config.network.is_some(),
            erasers: deps.erasers.clone(),
            cleanup_lock: Arc::clone(&deps.quotas),
            stop: deps.tasks.token(),
        };

        let handle = deps.handle.clone();
        deps.tasks.spawn("agent.erasure", OnFailure::Log, async move {
            let result = match tokio::task::spawn_blocking(move || erasure.run()).await {
                Ok(result) => result.map_err(|error| error.to_string()),
                Err(panic) => Err(panic.to_string()),
            };
            handle.input(Input::FilesErased(result)).await;
        });
    }
}

/// Measures the directories of the attempts that the servers no longer track.
fn measure_forgotten(users: &DiskUsers, is_cancelled: &impl Fn() -> bool) -> Input {
    let sizes =
        users.forgotten.iter().map(|(attempt, (dir, _))| (*attempt, measure::bytes_in(dir, is_cancelled)));
    Input::Sizes(sizes.collect())
}

/// Empties the trash, and returns the number of entries that could not be deleted.
fn empty_trash(data_dir: &Path, is_cancelled: &impl Fn() -> bool) -> i64 {
    // Create the trash in advance. Directories are removed by renaming them into it, and it could not be
    // created once the disk is full.
    let trash_dir = data_dir.join(TRASH);
    log_failure(trash::create_trash_dir(&trash_dir), "create", &trash_dir);

    let emptied = trash::empty(&trash_dir, is_cancelled);
    i64::try_from(emptied.stuck).unwrap_or(i64::MAX)
}

/// Tells the supervisor what to block, stop and evict, and deletes leftovers. Returns true if the quotas should be
/// checked again soon.
fn enforce_quotas(
    quotas: &mut DiskQuotas,
    users: &DiskUsers,
    send: impl Fn(Input) -> bool,
    is_cancelled: &impl Fn() -> bool,
) -> bool {
    let actions = quotas.evaluate(users, is_cancelled);
    send(Input::QuotaExceeded { blocked: actions.blocked.clone(), stop: actions.stop.clone() });
    send(disk_quota::evictions(&actions));
    quotas.reclaim(&actions, users, is_cancelled);

    !actions.is_empty() || quotas.missing_bytes() > 0
}

/// While the disk is full, empties the private directories of finished tasks, largest first, and keeps their
/// logs. Otherwise one task could block the node for the whole log retention period. Returns true if it
/// may have deleted anything.
fn free_space(
    dirs: impl Iterator<Item = PathBuf>,
    is_full: impl Fn() -> bool,
    is_cancelled: &impl Fn() -> bool,
) -> bool {
    let sizes =
        dirs.take_while(|_| is_full()).map(|dir| (measure::charged_bytes(&dir, PER_FILE, is_cancelled), dir));
    let mut large: Vec<(u64, PathBuf)> = sizes.filter(|(bytes, _)| *bytes >= LARGE).collect();
    large.sort();
    let has_large = !large.is_empty();

    while let Some((_, dir)) = large.pop()
        && is_full()
    {
        tracing::warn!(dir = %dir.display(), "the disk is full: deleting the files of a finished task");
        // Delete in place, because a rename into the trash may need free space.
        trash::empty(&dir, is_cancelled);
    }
    has_large
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn full_disk_deletes_largest_dirs_and_spares_small_ones() {
        let home = tempfile::tempdir().unwrap();
        let dirs = [3 << 20, 2 << 20, 100].map(|bytes: usize| {
            let dir = home.path().join(bytes.to_string());
            fs::create_dir_all(dir.join("work")).unwrap();
            fs::write(dir.join("work/file"), vec![1; bytes]).unwrap();
            dir
        });
        let left = || dirs.each_ref().map(|dir| dir.join("work/file").exists());

        free_space(dirs.iter().cloned(), || left()[0], &|| false);
        assert_eq!(left(), [false, true, true]);

        free_space(dirs.iter().cloned(), || true, &|| false);
        assert_eq!(left(), [false, false, true]);
    }
}
