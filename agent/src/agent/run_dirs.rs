//! Removes the directories of runs that the servers have forgotten.
//!
//! They can be on a mount that does not answer, so nothing else of the agent waits for this work.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::line::Line;
use crate::disk::{measure, trash};

const SWEEP_EVERY: Duration = Duration::from_secs(3600);
/// A directory stays so long after the last write, whatever the servers say: they may have been put back from a copy.
const IDLE_MIN: Duration = Duration::from_secs(7 * 24 * 3600);
/// The most names in one question to the servers.
const NAMES_MAX: usize = 1024;
/// Directories of runs have their own trash, because they can be on another file system than the agent's data.
const TRASH: &str = ".trash";

#[derive(Debug, Clone)]
pub(super) struct RunDirs {
    path: PathBuf,
    /// When the next sweep is due. A sweep holds the lock, also beyond the end of its session.
    due: Arc<Mutex<Instant>>,
}

impl RunDirs {
    pub(super) fn new(path: PathBuf) -> RunDirs {
        RunDirs { path, due: Arc::new(Mutex::new(Instant::now())) }
    }

    /// Sweeps again and again, until the session is over.
    pub(super) async fn look_after(&self, line: Line, session: CancellationToken) {
        loop {
            let mut due = Arc::clone(&self.due).lock_owned().await;
            sleep_until(*due).await;
            let (path, line, session) = (self.path.clone(), line.clone(), session.clone());
            let work = move || {
                *due = Instant::now() + SWEEP_EVERY;
                sweep(&path, AgentsClient::new(line), &session);
            };
            let _ = spawn_blocking(work).await;
        }
    }
}

fn sweep(dir: &Path, mut servers: AgentsClient<Line>, session: &CancellationToken) {
    let (trash, stop) = (dir.join(TRASH), || session.is_cancelled());
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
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
                && let Err(error) = trash::discard(&path, &trash)
            {
                tracing::warn!(path = %path.display(), %error, "the directory of an old run stays");
            }
        }
    }
    trash::empty(&trash, stop);
}
