//! Epoch fencing: prevents the servers from before a restore from continuing as a second cluster.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_raft::transport::announce;
use berth_tls::{Dialer, Keys};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

/// A file in the data directory of the server that began the epoch. It has the addresses of the former servers, one a line.
pub(crate) const FORMER: &str = "former-servers";
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster was restored without this server (epoch {0}), so it must never serve again. To use this machine, move its data \
     directory aside and let it join anew: `berth operator join-token server`"
)]
pub struct Replaced(pub u64);

/// Fails if this server has heard of a later epoch.
pub(crate) fn check(keys: Option<&Keys>) -> Result<(), Replaced> {
    keys.and_then(Keys::replaced_by).map_or(Ok(()), |epoch| Err(Replaced(epoch)))
}

/// Ends the process when this server hears of a later epoch, and tells the former servers of its own one. Those could
/// otherwise form a majority that nobody of the new epoch ever calls.
pub(crate) fn watch(tasks: &Tasks, keys: Arc<Keys>, dialer: Dialer, data_dir: &Path) {
    let (former, stop) = (fs::read_to_string(data_dir.join(FORMER)).unwrap_or_default(), tasks.token());
    if let Some(statement) = keys.statement().filter(|_| !former.is_empty()).map(ToString::to_string) {
        let stop = stop.clone();
        tasks.spawn("announce", OnFailure::Log, async move {
            let tell =
                |address| timeout(ANNOUNCE_EVERY, announce(address, dialer.clone(), statement.clone()));
            while stop.run_until_cancelled(sleep(ANNOUNCE_EVERY)).await.is_some() {
                let calls: Vec<_> = former.lines().map(tell).collect();
                join_all(calls).await;
            }
        });
    }
    tasks.spawn("epoch", OnFailure::StopProcess, async move {
        stop.run_until_cancelled(keys.replaced()).await;
        check(Some(&keys))
    });
}
