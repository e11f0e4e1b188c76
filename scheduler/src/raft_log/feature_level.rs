//! Initializes the feature level of a new cluster, and keeps commands above that level out of the log.

use std::time::Duration;

use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail, MemberRelease};
use berth_raft::driver::ProposeError;
use berth_state::State;
use berth_types::command::{Command, Envelope};
use berth_types::encoding::level;
use berth_types::time::Timestamp;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Log, Request};

/// How long the first leader waits for the levels of all first members, and how often it asks.
const FIRST_LEVEL_WITHIN: Duration = Duration::from_secs(3);
const ASK_AGAIN: Duration = Duration::from_millis(50);
/// How soon an agent or a leader task may try a command again that is above the level, in milliseconds.
const RETRY_ABOVE_MS: u64 = 5_000;

impl Log {
    /// Asks all members for their releases, learners too.
    pub async fn releases(&self) -> Vec<MemberRelease> {
        let ask = async |id| MemberRelease { id, release: self.release_of(id).await };
        join_all(self.members().into_iter().map(ask)).await
    }

    /// Gives a cluster that has applied no command yet the highest level that all its members know. The leader of
    /// `term` calls this before it proposes anything else.
    pub async fn set_first_level(&self, term: u64) {
        let tries = async {
            while self.lacks_first_level() && self.try_first_level(term).await.is_none() {
                sleep(ASK_AGAIN).await;
            }
        };
        if self.lacks_first_level() && timeout(FIRST_LEVEL_WITHIN, Box::pin(tries)).await.is_err() {
            tracing::warn!(
                "a first member is silent; `berth operator upgrade finalize` raises the feature level later"
            );
        }
    }

    fn lacks_first_level(&self) -> bool {
        let header = self.latest().state.tables().header;
        // Every command sets the time.
        header.time == Timestamp(0) && header.feature_level < level::KNOWN
    }

    /// Returns `None` if a member is silent, or if the log takes nothing yet.
    async fn try_first_level(&self, term: u64) -> Option<()> {
        let mut common = level::KNOWN;
        for member in self.releases().await {
            common = common.min(member.release?.feature_level);
        }
        if common == level::BASE {
            return Some(());
        }
        self.propose(term, Request::from_leader(Command::RaiseLevel(common))).await.ok().map(drop)
    }
}

/// Refuses a client's command if any part of it is above the cluster's level.
pub(super) fn refusal(state: &State, command: &Command) -> Option<ErrorDetail> {
    let level = state.tables().header.feature_level;
    let needed = level::needed_for(command).filter(|needed| *needed > level)?;
    let why = format!(
        "this request needs feature level {needed}, and the cluster has {level}; when all servers run the new release, an \
         operator raises it with `berth operator upgrade finalize`"
    );
    Some(detail(ErrorCode::Invalid, why))
}

/// The bytes of an entry. Fields above the level are left out. A variant cannot be left out, so its command waits
/// until the level is raised.
pub(super) fn entry(envelope: &Envelope) -> Result<Vec<u8>, ProposeError> {
    envelope.encode_for_all().map_err(|needed| {
        tracing::error!(by = envelope.actor, needed, "a command waits for `berth operator upgrade finalize`");
        ProposeError::Busy { retry_after_ms: RETRY_ABOVE_MS }
    })
}
