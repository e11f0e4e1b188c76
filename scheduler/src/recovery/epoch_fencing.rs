//! Epoch fencing: prevents the servers from before a restore from continuing as a second cluster.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_raft::transport::announce;
use berth_tls::{Credentials, Dialer};
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A file in the restored server's data directory that lists the previous epoch's server addresses, one per
/// line.
pub(crate) const FORMER_SERVERS_FILE: &str = "former-servers";
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Allows for a TLS handshake with a distant site.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster was restored without this server (epoch {0}), so this server must not be \
            started again. To reuse this host, move its data directory elsewhere and rejoin through \
            `server.peers` or `berth operator join-token server`"
)]
pub struct FencedError(pub u64);

/// Fails if this server has seen a later epoch.
pub(crate) fn check(keys: Option<&Credentials>) -> Result<(), FencedError> {
    match keys.and_then(Credentials::fenced_by) {
        Some(epoch) => Err(FencedError(epoch)),
        None => Ok(()),
    }
}

/// Stops the process when this server sees a later cluster epoch, and announces its own epoch to the servers
/// from before the restore. Otherwise, those servers could form a quorum and never learn of the new epoch.
/// `last_seen` receives the time of each response from one of them.
pub(crate) fn watch(
    tasks: &Tasks,
    keys: Arc<Credentials>,
    dialer: Dialer,
    data_dir: &Path,
    last_seen: watch::Sender<Instant>,
) {
    let former = read_former_servers(data_dir);
    let stop = tasks.token();

    if !former.is_empty()
        && let Some(signed_epoch) = keys.signed_epoch().map(ToString::to_string)
    {
        let stop = stop.clone();
        tasks.spawn("announce", OnFailure::Log, async move {
            let notify =
                |address| timeout(ANNOUNCE_TIMEOUT, announce(address, dialer.clone(), signed_epoch.clone()));
            while stop.run_until_cancelled(sleep(ANNOUNCE_INTERVAL)).await.is_some() {
                let calls: Vec<_> = former.lines().map(notify).collect();
                if join_all(calls).await.contains(&Ok(true)) {
                    last_seen.send_replace(Instant::now());
                }
            }
        });
    }

    tasks.spawn("epoch", OnFailure::StopProcess, async move {
        stop.run_until_cancelled(keys.wait_until_fenced()).await;
        check(Some(&keys))
    });
}

/// Reads [`FORMER_SERVERS_FILE`], which exists only after a restore.
fn read_former_servers(data_dir: &Path) -> String {
    let path = data_dir.join(FORMER_SERVERS_FILE);

    match fs::read_to_string(&path) {
        Ok(addresses) => addresses,
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        Err(error) => {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot read the list of former servers; stop them by hand");
            String::new()
        }
    }
}
