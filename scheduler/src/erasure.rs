//! Deletes the logs, search entries and blobs of erased tenants from this server's disk, and confirms that in the
//! Raft log (ADR 193). Every member does this, including standbys.

use std::io;
use std::time::Duration;

use berth_proto::v1::ErrorDetail;
use berth_types::command::Command;
use berth_types::model::DataHost;
use tokio::time::sleep;

use crate::blobs::BlobStore;
use crate::logs::TaskLogs;
use crate::raft_log::{Deadlines, Log, Request};

/// The pause between two passes. A pass covers all erasures so far, so tenants cannot cause more passes than that.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot delete the logs of erased tenants: {0}")]
    Logs(#[source] io::Error),
    #[error("cannot delete the blobs of erased tenants: {0}")]
    Blobs(#[source] io::Error),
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
}

impl Eraser {
    pub(crate) fn new(log: Log, task_logs: TaskLogs, blobs: BlobStore) -> Eraser {
        Eraser { log, task_logs, blobs, erased: 0 }
    }

    pub(crate) async fn run(mut self) {
        let mut has_warned = false;
        loop {
            let result = self.catch_up().await;
            if !has_warned && let Err(error) = &result {
                tracing::warn!(%error, "an erasure is unfinished on this server; retrying");
            }

            has_warned = result.is_err();
            sleep(if has_warned { RETRY_DELAY } else { POLL_INTERVAL }).await;
        }
    }

    async fn catch_up(&mut self) -> Result<(), Error> {
        let through = self.log.latest().state.last_erasure();
        if self.erased < through {
            // A failure of one store must not keep data in the other.
            let (logs, blobs) = tokio::join!(self.task_logs.erase(), self.blobs.erase());
            logs.map_err(Error::Logs)?;
            blobs.map_err(Error::Blobs)?;
            self.erased = through;
        }

        let member = self.log.node().identity().member;
        let host = DataHost::Server(member);
        if self.log.latest().state.confirmed_erasures(host) >= through {
            return Ok(());
        }

        let command = Command::ConfirmErasures { host, through };
        let request = Request { actor: format!("server {member}"), ..Request::from_leader(command) };
        let written = self.log.write(Deadlines::from_now(), request).await;
        written.map(drop).map_err(|detail| Error::Confirm(Box::new(detail)))
    }
}
