//! Removes the directories of runs that the servers no longer track.
//!
//! These directories may be on a hung mount, so no other part of the agent waits for this work.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::geteuid;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::disk::{measure, trash};
use crate::servers::ServerChannel;

const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// Minimum time since the last write before a run directory is removed. Applies even to runs that are unknown
/// to the servers, because the cluster may have been restored from a backup.
const IDLE_MIN: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of directory names per request to the servers.
const NAMES_MAX: usize = 1024;
/// Timeout for asking the servers who owns a batch of run directories.
const OWNERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Name of the trash directory for run directories. It is separate from the agent's main trash, because run
/// directories may be on a different file system than the data directory.
pub(super) const TRASH: &str = ".berth-trash";

#[derive(Debug, Clone)]
pub(crate) struct RunDirs {
    path: PathBuf,
    data_dir: PathBuf,
    /// When the next sweep is due. A sweep holds the lock until it finishes, even if its session ends.
    due: Arc<Mutex<Instant>>,
    /// The connection of the latest session.
    channel: watch::Sender<Option<ServerChannel>>,
}

impl RunDirs {
    pub(crate) fn new(path: PathBuf, data_dir: PathBuf) -> RunDirs {
        RunDirs {
            path,
            data_dir,
            due: Arc::new(Mutex::new(Instant::now())),
            channel: watch::Sender::new(None),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Asks the servers who owns the named run directories, blocking the thread. Returns `None` if the
    /// servers do not respond.
    pub(crate) fn owners(&self, names: &[String]) -> Option<proto::RunDirOwnersReply> {
        let mut all = proto::RunDirOwnersReply::default();
        for names in names.chunks(NAMES_MAX) {
            let mut servers = AgentsClient::new(self.channel.borrow().clone()?);
            let request = servers.run_dir_owners(proto::RunDirs { names: names.to_vec() });
            let reply = match Handle::current().block_on(timeout(OWNERS_TIMEOUT, request)) {
                Ok(Ok(reply)) => reply.into_inner(),
                failure => {
                    tracing::debug!(?failure, "cannot look up the owners of run directories");
                    return None;
                }
            };

            all.owners.extend(reply.owners);
            all.ownerless_volumes.extend(reply.ownerless_volumes);
        }
        Some(all)
    }

    /// Periodically removes unused run directories until the session ends.
    pub(crate) async fn sweep_periodically(&self, channel: ServerChannel, session: CancellationToken) {
        self.channel.send_replace(Some(channel.clone()));

        loop {
            let mut due = Arc::clone(&self.due).lock_owned().await;
            sleep_until(*due).await;

            let (path, data_dir) = (self.path.clone(), self.data_dir.clone());
            let channel = channel.clone();
            let session = session.clone();
            let work = move || {
                *due = Instant::now() + SWEEP_INTERVAL;
                let mounted = super::disks::check_mounted(&data_dir, super::disks::RUN_DIRS, &path);
                if let Err(error) = sweep(&path, AgentsClient::new(channel), &session).and(mounted) {
                    tracing::warn!(path = %path.display(), %error, "cannot clean up the directories of old runs");
                }
            };
            let _ = spawn_blocking(work).await;
        }
    }
}

/// Removes the directories in `dir` that are idle and that the servers report as unused.
fn sweep(
    dir: &Path,
    mut servers: AgentsClient<ServerChannel>,
    session: &CancellationToken,
) -> io::Result<()> {
    let stop = || session.is_cancelled();
    let entries = fs::read_dir(dir)?.flatten();
    let mut all = entries.filter_map(|entry| entry.file_name().into_string().ok()).peekable();

    while all.peek().is_some() {
        let names: Vec<String> = all.by_ref().take(NAMES_MAX).collect();
        let request = servers.unused_run_dirs(proto::RunDirs { names: names.clone() });
        let unused = match Handle::current().block_on(session.run_until_cancelled(request)) {
            Some(Ok(unused)) => unused,
            Some(Err(error)) => {
                tracing::debug!(%error, "cannot ask the servers which run directories are unused");
                break;
            }
            None => break,
        };

        // Build paths only from names found on the local disk, never from names in the server's response.
        for name in names.iter().filter(|name| unused.get_ref().names.contains(name)) {
            let path = dir.join(name);
            if !measure::is_idle(&path, IDLE_MIN, &stop) {
                continue;
            }

            let discarded = with_trash(dir, |trash| trash::discard(&path, trash))?;
            if let Err(error) = discarded {
                tracing::warn!(path = %path.display(), %error, "cannot remove the directory of an old run");
            }
        }
    }

    if berth_durable::exists(dir.join(TRASH))? {
        with_trash(dir, |trash| trash::empty(trash, stop))?;
    }
    Ok(())
}

/// Calls `work` with a `/proc/self/fd` path to the trash directory. Other users can write to a shared
/// directory, and this path keeps them from swapping in a symlink to make the agent empty an arbitrary host
/// directory.
pub(super) fn with_trash<T>(dir: &Path, work: impl FnOnce(&Path) -> T) -> io::Result<T> {
    let path = dir.join(TRASH);
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    let trash = File::from(open(&path, flags, Mode::empty())?);

    let metadata = trash.metadata()?;
    if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!(
            "{TRASH} must be owned by the agent and inaccessible to other users"
        )));
    }

    let pinned_path = format!("/proc/self/fd/{}", trash.as_raw_fd());
    Ok(work(Path::new(&pinned_path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_symlinked_trash() {
        let target = tempfile::tempdir().unwrap();
        let hostile = tempfile::tempdir().unwrap();
        with_trash(target.path(), |_| ()).unwrap();
        std::os::unix::fs::symlink(target.path().join(TRASH), hostile.path().join(TRASH)).unwrap();
        assert!(with_trash(hostile.path(), |_| ()).is_err());
    }
}
