//! Draws the identity by which the backups of a cluster's tasks differ from those of other clusters.

use std::time::Duration;

use berth_types::command::Command;
use berth_types::id::RequestId;
use ring::rand::{self, SystemRandom};
use tokio::time::{sleep, timeout};

use super::{Log, Request};

/// How long a new leader tries. Its tasks' backups are safe without an identity, so it must not wait for good.
const TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Log {
    /// Gives the cluster an identity, unless it has one. The leader of `term` calls this before it assigns any task.
    pub async fn init_identity(&self, term: u64) {
        let attempts = async {
            while self.latest().state.tables().header.backups.is_none() {
                let random = rand::generate(&SystemRandom::new()).ok();
                let key = random.map(|bytes| RequestId(u128::from_be_bytes(bytes.expose())));
                let request = Request { key, ..Request::from_leader(Command::StartBackups) };
                if self.propose(term, request).await.is_ok() {
                    return;
                }
                sleep(RETRY_DELAY).await;
            }
        };
        if timeout(TIMEOUT, Box::pin(attempts)).await.is_err() {
            tracing::warn!("cannot draw the cluster's identity; the next leader tries again");
        }
    }
}
