//! Tracks when each token was last used. Requests only update a map in memory, which reaches the Raft log at most
//! once per token and [`RECORD_INTERVAL_MS`].

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_state::State;
use berth_types::command::Command;
use berth_types::id::TokenHash;
use berth_types::model::Token;
use berth_types::time::Timestamp;

use crate::clock;
use crate::raft_log::{Deadlines, Log, Request};

/// How far the last use in the cluster state may lag, in milliseconds.
const RECORD_INTERVAL_MS: u64 = 5 * 60_000;
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// The last use of each token on this server. It holds only tokens that exist. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct TokenUse(Arc<Mutex<HashMap<TokenHash, Timestamp>>>);

impl TokenUse {
    pub(super) fn record(&self, token: TokenHash) {
        self.lock().insert(token, clock::now().wall);
    }

    /// Returns the last use of a token that this server knows of.
    pub(crate) fn last(&self, hash: TokenHash, token: &Token) -> Option<Timestamp> {
        self.lock().get(&hash).copied().max(token.last_used)
    }

    /// Writes uses to the Raft log until the future is dropped.
    pub(crate) async fn run(self, log: Log) {
        loop {
            tokio::time::sleep(FLUSH_INTERVAL).await;
            let due = self.due(&log.latest().state);
            if due.is_empty() {
                continue;
            }
            let command = Command::RecordTokenUse(due.keys().copied().collect());
            if let Err(error) = log.write(Deadlines::from_now(), Request::from_leader(command)).await {
                tracing::debug!(error = error.message, "cannot record the use of tokens");
            } else {
                // Do not write these again, even if this server's clock differs from the leader's.
                self.lock().retain(|hash, used| due.get(hash) != Some(used));
            }
        }
    }

    /// Forgets revoked tokens, and returns the uses that the state is missing.
    fn due(&self, state: &State) -> HashMap<TokenHash, Timestamp> {
        let mut due = HashMap::new();
        self.lock().retain(|hash, used| {
            let Some(token) = state.tables().tokens().get(hash) else { return false };
            if token.last_used.is_none_or(|recorded| recorded.0.abs_diff(used.0) >= RECORD_INTERVAL_MS) {
                due.insert(*hash, *used);
            }
            true
        });
        due
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<TokenHash, Timestamp>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
