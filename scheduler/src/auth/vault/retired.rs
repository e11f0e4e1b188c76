//! Has the former values of secrets deleted, once no run needs them for masking.

use std::time::Duration;

use berth_types::command::Command;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::raft_log::{Log, Request};

/// Each search visits all runs of the tenants that have such values.
const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of records that one command deletes.
const KEYS_MAX: usize = 500;

/// Runs on every server, and acts while it leads.
pub(crate) async fn forget_periodically(log: Log) {
    loop {
        sleep(INTERVAL).await;
        let Some(term) = log.node().status().borrow().leader_ready_term else { continue };

        let view = log.latest();
        let unused = spawn_blocking(move || view.state.unused_retired_values()).await.unwrap_or_default();
        for keys in unused.chunks(KEYS_MAX) {
            let request = Request::from_leader(Command::ForgetSecretValues(keys.to_vec()));
            if let Err(error) = log.propose(term, request).await {
                tracing::debug!(%error, "cannot delete the former values of secrets");
                break;
            }
        }
    }
}
