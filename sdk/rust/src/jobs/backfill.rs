//! Backfills: runs a job for past scheduled times.

use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::{BackfillReply, BackfillRequest, CancelBackfillRequest};

use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

pub use berth_proto::v1::BackfillMode;

/// Which instants of a job's schedule get a run, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backfill {
    /// The first instant, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// The last instant.
    pub until_ms: u64,
    pub mode: BackfillMode,
    /// Begins with the latest instant.
    pub newest_first: bool,
    /// How many runs may be active at the same time.
    pub max_parallel: u32,
    /// The runs start no jobs that follow this one.
    pub alone: bool,
}

impl Client {
    /// Begins a backfill, or with `plan` only finds its instants. The reply has the id of the backfill, which
    /// is 0 if there is nothing to do.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`] and [`Error::NotFound`].
    pub async fn backfill(
        &self,
        tenant: &str,
        job: &str,
        backfill: Backfill,
        plan: bool,
    ) -> Result<BackfillReply, Error> {
        let key = RequestKey::random();
        let request = BackfillRequest {
            tenant: tenant.to_owned(),
            job: job.to_owned(),
            from_ms: backfill.from_ms,
            until_ms: backfill.until_ms,
            mode: backfill.mode.into(),
            newest_first: backfill.newest_first,
            max_parallel: backfill.max_parallel,
            plan,
            alone: backfill.alone,
            key: key.wire(),
        };
        self.write(key, call!(JobsClient::backfill, request)).await
    }

    /// Ends a backfill: starts no more of its runs, and cancels the active ones.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn cancel_backfill(&self, tenant: &str, job: &str, id: u64) -> Result<(), Error> {
        let key = RequestKey::random();
        let (tenant, job) = (tenant.to_owned(), job.to_owned());
        let request = CancelBackfillRequest { tenant, job, id, key: key.wire() };
        self.write(key, call!(JobsClient::cancel_backfill, request)).await.map(drop)
    }
}
