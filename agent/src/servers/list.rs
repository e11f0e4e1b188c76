//! Saves the server addresses that the session learns, so that a restarted agent finds servers that joined after it.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_tls::Credentials;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::disk::log_failure;

/// The file, next to the certificate, with the addresses of the servers for the agent's next start.
const SERVERS: &str = "servers";
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the server addresses that were last saved in a credentials directory.
pub fn saved_servers(keys: &Credentials) -> Vec<String> {
    log_failure(servers_in(keys.dir()), "read the servers' addresses in", keys.dir()).unwrap_or_default()
}

pub(crate) fn servers_in(dir: &Path) -> io::Result<Vec<String>> {
    Ok(fs::read_to_string(dir.join(SERVERS))?.lines().map(str::to_owned).collect())
}

/// Saves the server addresses in the directory of the credentials or of the proxy.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save_servers(dir: &Path, servers: &[String]) -> io::Result<()> {
    berth_durable::create_private_dir(dir)?;
    berth_durable::write_private_file(&dir.join(SERVERS), servers.join("\n").as_bytes())
}

/// Writes the list in the background. A newer list replaces one that is still waiting to be written.
#[derive(Debug)]
pub(crate) struct ServerFile(watch::Sender<Vec<String>>);

impl ServerFile {
    /// `dir` is the directory of the credentials. A node without one saves nothing.
    pub(crate) fn spawn(dir: Option<&Path>, tasks: &Tasks) -> ServerFile {
        let (sender, receiver) = watch::channel(Vec::new());
        if let Some(dir) = dir {
            tasks.spawn_until_stop("agent.servers", OnFailure::Log, save_changes(dir.to_owned(), receiver));
        }
        ServerFile(sender)
    }

    pub(crate) fn update(&self, servers: &[String]) {
        if self.0.borrow().as_slice() != servers {
            self.0.send_replace(servers.to_vec());
        }
    }
}

async fn save_changes(dir: PathBuf, mut lists: watch::Receiver<Vec<String>>) {
    while lists.changed().await.is_ok() {
        let servers = lists.borrow_and_update().clone();
        let dir = dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || save_servers(&dir, &servers)).await {
            tracing::warn!(%error, "cannot save the servers' addresses; retrying");
            sleep(RETRY_DELAY).await;
            lists.mark_changed();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn saves_the_latest_list_and_keeps_the_old_one_until_there_is_one() {
        let dir = tempfile::tempdir().unwrap();
        save_servers(dir.path(), &["old".to_owned()]).unwrap();
        for (advertised, expected) in [("", "old"), ("active standby", "active standby")] {
            let (sender, receiver) = watch::channel(Vec::new());
            ServerFile(sender).update(&Vec::from_iter(advertised.split_whitespace().map(str::to_owned)));
            save_changes(dir.path().to_owned(), receiver).await;
            assert_eq!(servers_in(dir.path()).unwrap().join(" "), expected);
        }
    }
}
