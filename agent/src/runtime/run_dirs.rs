//! Removes the directories of runs that the servers have forgotten.
//!
//! They can be on a mount that does not answer, so nothing else of the agent waits for this work.

use std::collections::BTreeMap;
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

use super::connection::ServerChannel;
use crate::disk::{measure, trash};

const SWEEP_EVERY: Duration = Duration::from_secs(3600);
/// A directory stays so long after the last write, whatever the servers say: they may have been put back from a copy.
const IDLE_MIN: Duration = Duration::from_secs(7 * 24 * 3600);
/// The most names in one question to the servers.
const NAMES_MAX: usize = 1024;
/// The longest wait for the owners of so many directories.
const OWNERS_WITHIN: Duration = Duration::from_secs(3);
/// Directories of runs have their own trash, because they can be on another file system than the agent's data.
const TRASH: &str = ".berth-trash";

#[derive(Debug, Clone)]
pub(super) struct RunDirs {
    path: PathBuf,
    /// When the next sweep is due. A sweep holds the lock, also beyond the end of its session.
    due: Arc<Mutex<Instant>>,
    /// The connection of the latest session.
    line: watch::Sender<Option<ServerChannel>>,
}

impl RunDirs {
    pub(super) fn new(path: PathBuf) -> RunDirs {
        RunDirs { path, due: Arc::new(Mutex::new(Instant::now())), line: watch::Sender::new(None) }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Asks the servers whose directories these are, and blocks meanwhile. `None` if they do not answer.
    pub(super) fn owners(&self, names: &[String]) -> Option<BTreeMap<String, proto::RunDirOwner>> {
        let mut owners = BTreeMap::new();
        for names in names.chunks(NAMES_MAX) {
            let mut servers = AgentsClient::new(self.line.borrow().clone()?);
            let question = servers.run_dir_owners(proto::RunDirs { names: names.to_vec() });
            owners.extend(
                Handle::current().block_on(timeout(OWNERS_WITHIN, question)).ok()?.ok()?.into_inner().owners,
            );
        }
        Some(owners)
    }

    /// Sweeps again and again, until the session is over.
    pub(super) async fn look_after(&self, line: ServerChannel, session: CancellationToken) {
        self.line.send_replace(Some(line.clone()));
        loop {
            let mut due = Arc::clone(&self.due).lock_owned().await;
            sleep_until(*due).await;
            let (path, line, session) = (self.path.clone(), line.clone(), session.clone());
            let work = move || {
                *due = Instant::now() + SWEEP_EVERY;
                if let Err(error) = sweep(&path, AgentsClient::new(line), &session) {
                    tracing::warn!(path = %path.display(), %error, "the directories of old runs stay");
                }
            };
            let _ = spawn_blocking(work).await;
        }
    }
}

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
        let question = servers.unused_run_dirs(proto::RunDirs { names: names.clone() });
        let Some(Ok(unused)) = Handle::current().block_on(session.run_until_cancelled(question)) else {
            break;
        };
        // Only names that were found here become paths.
        for name in names.iter().filter(|name| unused.get_ref().names.contains(name)) {
            let path = dir.join(name);
            if measure::is_idle(&path, IDLE_MIN, &stop)
                && let Err(error) = in_trash(dir, |trash| trash::discard(&path, trash))?
            {
                tracing::warn!(path = %path.display(), %error, "the directory of an old run stays");
            }
        }
    }
    if dir.join(TRASH).exists() {
        in_trash(dir, |trash| trash::empty(trash, stop))?;
    }
    Ok(())
}

/// Gives `work` a path to the trash that nobody can turn elsewhere. Others may write to a shared directory, and a link
/// in the place of the trash must not make the agent empty a directory of its machine.
fn in_trash<T>(dir: &Path, work: impl FnOnce(&Path) -> T) -> io::Result<T> {
    let (path, flags) = (dir.join(TRASH), OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC);
    DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    let trash = File::from(open(&path, flags, Mode::empty())?);
    let found = trash.metadata()?;
    if found.uid() != geteuid().as_raw() || found.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!("{TRASH} does not belong to the agent alone")));
    }
    Ok(work(Path::new(&format!("/proc/self/fd/{}", trash.as_raw_fd()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_no_trash() {
        let (honest, hostile) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        in_trash(honest.path(), |_| ()).unwrap();
        std::os::unix::fs::symlink(honest.path().join(TRASH), hostile.path().join(TRASH)).unwrap();
        assert!(in_trash(hostile.path(), |_| ()).is_err());
    }
}
