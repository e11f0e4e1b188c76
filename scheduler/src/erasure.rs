//! Deletes the logs, search entries and blobs of erased tenants from this server's disk, purges its Raft log and
//! snapshots, and confirms that in the log (`docs/design/placement.md#erasure`). Every member does this, including standbys.

use std::io;
use std::time::Duration;

use berth_proto::v1::ErrorDetail;
use berth_raft::node::PurgeError;
use berth_types::command::Command;
use berth_types::model::DataHost;
use tokio::time::{Instant, sleep};

use crate::blobs::BlobStore;
use crate::logs::TaskLogs;
use crate::raft_log::{Deadlines, Log, Request};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The sustained interval between passes. A pass covers all erasures so far, so tenants cannot cause more passes than that.
const PASS_INTERVAL: Duration = Duration::from_secs(30);
/// The number of passes that need not wait after a quiet period.
const PASS_BURST: u32 = 10;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot delete the logs of erased tenants")]
    Logs(#[source] io::Error),
    #[error("cannot delete the blobs of erased tenants")]
    Blobs(#[source] io::Error),
    #[error("cannot remove erased tenants from the Raft log and its snapshots")]
    RaftFiles(#[source] PurgeError),
    #[error("cannot confirm the erasure of tenants: {}", .0.message)]
    Confirm(Box<ErrorDetail>),
}

#[derive(Debug)]
pub(crate) struct Eraser {
    log: Log,
    task_logs: TaskLogs,
    blobs: BlobStore,
    /// The number of the last erasure that this process has carried out. It starts at 0, because an operator may have
    /// copied saved logs into the data directory while the server was stopped.
    erased: u64,
    /// The same for the Raft log and its snapshots, which are not rewritten again if something else has failed.
    purged: u64,
    pace: Pace,
}

impl Eraser {
    pub(crate) fn new(log: Log, task_logs: TaskLogs, blobs: BlobStore) -> Eraser {
        Eraser { log, task_logs, blobs, erased: 0, purged: 0, pace: Pace { refilled_at: Instant::now() } }
    }

    pub(crate) async fn run(mut self) {
        let mut has_warned = false;
        loop {
            let result = self.catch_up().await;
            if !has_warned && let Err(error) = &result {
                tracing::warn!(
                    error = error as &dyn std::error::Error,
                    "an erasure is unfinished on this server; retrying"
                );
            }

            has_warned = result.is_err();
            sleep(if has_warned { RETRY_DELAY } else { POLL_INTERVAL }).await;
        }
    }

    /// Carries out the erasures that this process has not handled yet, and then confirms them.
    async fn catch_up(&mut self) -> Result<(), Error> {
        if self.erased < self.log.latest().state.last_erasure() {
            sleep(self.pace.next_delay(Instant::now())).await;
        }

        let member = self.log.node().identity().member;
        let host = DataHost::Server(member);
        let view = self.log.latest();
        let (through, applied) = (view.state.last_erasure(), view.applied);
        let is_confirmed = view.state.confirmed_erasures(host) >= through;
        drop(view);

        if self.erased < through {
            // A failure of one store must not keep data in the others.
            let is_purged = is_confirmed || self.purged >= through;
            let purge = async { if is_purged { Ok(()) } else { self.log.node().purge(applied).await } };
            let (logs, blobs, raft) = tokio::join!(self.task_logs.erase(), self.blobs.erase(), purge);
            raft.map_err(Error::RaftFiles)?;
            self.purged = through;
            logs.map_err(Error::Logs)?;
            blobs.map_err(Error::Blobs)?;
            self.erased = through;
        }
        if is_confirmed {
            return Ok(());
        }

        let command = Command::ConfirmErasures { host, through };
        let request = Request { actor: format!("server {member}"), ..Request::from_leader(command) };
        let written = self.log.write(Deadlines::from_now(), request).await;
        written.map(drop).map_err(|detail| Error::Confirm(Box::new(detail)))
    }
}

/// A token bucket that limits the rate of passes.
#[derive(Debug)]
struct Pace {
    refilled_at: Instant,
}

impl Pace {
    /// Takes a token, and returns how long to wait for it.
    fn next_delay(&mut self, now: Instant) -> Duration {
        self.refilled_at = self.refilled_at.max(now) + PASS_INTERVAL;
        self.refilled_at.saturating_duration_since(now + PASS_INTERVAL * PASS_BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_wait_only_after_a_burst() {
        let now = Instant::now();
        let mut pace = Pace { refilled_at: now };
        for _ in 0..PASS_BURST {
            assert_eq!(pace.next_delay(now), Duration::ZERO);
        }

        assert_eq!(pace.next_delay(now), PASS_INTERVAL);
        assert_eq!(pace.next_delay(now + PASS_INTERVAL * 2), Duration::ZERO);
    }
}
