//! Batches: backfills, which run a job for past logical dates, and repairs, which rebuild data.

use std::collections::BTreeMap;

use berth_api::v1::batches_client::BatchesClient;
use berth_api::v1::{self, BatchKind, BatchReply, BatchView};

use crate::client::idempotency_key::{IdempotencyKey, WriteKey};
use crate::client::pagination::{PAGE_SIZE_MAX, Pages};
use crate::client::{Client, call};
use crate::error::Error;

pub use berth_api::v1::{BackfillMode, BatchAction};

/// The parameters of a backfill.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Backfill {
    pub tenant: String,
    pub job: String,
    /// Start of the range (inclusive), in the syntax of [`crate::Submit::as_of`].
    pub from: String,
    /// End of the range (inclusive), or empty for now. A day includes all of its times.
    pub until: String,
    pub mode: BackfillMode,
    /// Runs the latest date first.
    pub newest_first: bool,
    /// Maximum number of concurrent runs, or 0 for one at a time.
    pub max_parallel: u32,
    /// Prevents the runs from triggering downstream jobs.
    pub no_downstream: bool,
    /// Parameter values for all of the runs.
    pub params: BTreeMap<String, String>,
    /// Only returns the dates that the backfill would run.
    pub dry_run: bool,
}

/// The parameters of a repair, which select the time windows of one job to rebuild.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Repair {
    pub tenant: String,
    pub job: String,
    /// The time windows to rebuild: `2026-03-01T05`, `2026-03-01`, `2026-03` or a range `FIRST..LAST`. May be
    /// empty for a table, or if `only_stale` is set.
    pub window: String,
    /// Rebuilds only the stale windows of this job.
    pub only_stale: bool,
    /// Maximum number of concurrent runs, or 0 for the default.
    pub max_parallel: u32,
}

/// Selects batches. An empty or unspecified field matches all of them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchFilter {
    pub tenant: String,
    /// Requires `tenant`.
    pub job: String,
    pub kind: BatchKind,
}

impl Client {
    /// Starts a backfill. Repeating the call with the same key returns the same backfill. For a dry run, or
    /// if no date needs a run, nothing starts and the batch's state is `planned`.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist, or [`Error::Invalid`] if the backfill is
    /// invalid.
    pub async fn backfill(
        &self,
        backfill: Backfill,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<BatchView, Error> {
        let key = WriteKey::or_random(key);
        let request = v1::BackfillRequest {
            tenant: backfill.tenant,
            job: backfill.job,
            from: backfill.from,
            until: backfill.until,
            mode: backfill.mode.into(),
            newest_first: backfill.newest_first,
            max_parallel: backfill.max_parallel,
            dry_run: backfill.dry_run,
            no_downstream: backfill.no_downstream,
            params: backfill.params,
            idempotency_key: key.wire(),
        };
        let reply = self.write(key, call!(BatchesClient::backfill, request)).await?;
        into_batch(reply)
    }

    /// Performs a dry run of [`Client::repair`], with the same errors.
    pub async fn plan_repair(&self, repair: Repair) -> Result<BatchView, Error> {
        let Repair { tenant, job, window, only_stale, max_parallel } = repair;
        let stale_ok = self.stale_ok();
        let request = v1::PlanRepairRequest { tenant, job, window, only_stale, max_parallel, stale_ok };
        let reply = self.read(call!(BatchesClient::plan_repair, request)).await?;
        into_batch(reply)
    }

    /// Starts a repair, which rebuilds the selected windows and everything downstream of them. Repeating the
    /// call with the same key returns the same repair.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist, or [`Error::Invalid`] if the window is invalid.
    pub async fn repair(
        &self,
        repair: Repair,
        key: impl Into<Option<IdempotencyKey>>,
    ) -> Result<BatchView, Error> {
        let key = WriteKey::or_random(key);
        let Repair { tenant, job, window, only_stale, max_parallel } = repair;
        let request =
            v1::RepairRequest { tenant, job, window, only_stale, max_parallel, idempotency_key: key.wire() };
        let reply = self.write(key, call!(BatchesClient::repair, request)).await?;
        into_batch(reply)
    }

    /// Returns a batch and its progress.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the batch does not exist.
    pub async fn batch(&self, id: u64) -> Result<BatchView, Error> {
        let request = v1::GetBatchRequest { id, stale_ok: self.stale_ok() };
        let reply = self.read(call!(BatchesClient::get, request)).await?;
        into_batch(reply)
    }

    /// Lists batches, newest first, without their notes, dates and jobs.
    pub async fn batches(&self, filter: BatchFilter) -> Result<Vec<BatchView>, Error> {
        let pages = Pages::new(self, filter, |client, filter, page_token| async move {
            let request = v1::ListBatchesRequest {
                tenant: filter.tenant,
                job: filter.job,
                kind: filter.kind.into(),
                page_size: PAGE_SIZE_MAX,
                page_token,
                stale_ok: client.stale_ok(),
            };
            let reply = client.read(call!(BatchesClient::list, request)).await?;
            Ok((reply.batches, reply.next_page_token))
        });
        pages.collect().await
    }

    /// Pauses, resumes or cancels a batch.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the batch does not exist, or [`Error::Invalid`] if it has succeeded or
    /// was cancelled.
    pub async fn control_batch(&self, id: u64, action: BatchAction) -> Result<BatchView, Error> {
        let key = IdempotencyKey::random();
        let request = v1::ControlBatchRequest { id, action: action.into(), idempotency_key: key.wire() };
        let reply = self.write(key, call!(BatchesClient::control, request)).await?;
        into_batch(reply)
    }
}

fn into_batch(reply: BatchReply) -> Result<BatchView, Error> {
    reply.batch.ok_or(Error::Malformed { what: "the batch" })
}
