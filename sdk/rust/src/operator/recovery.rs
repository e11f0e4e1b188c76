//! Snapshots, promoting a standby, and resuming a cluster after a restore.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_api::internal::log_segments_client::LogSegmentsClient;
use berth_api::internal::{ListSegmentsRequest, ReadSegmentRequest};
use berth_api::time;
use berth_api::v1::recovery_client::RecoveryClient;
use berth_api::v1::{
    BackupChunk, PlanPromotionReply, PlanPromotionRequest, PlanResumeReply, PlanResumeRequest,
    PromoteRequest, ResumeRequest, SaveSnapshotRequest, SetFenceAfterRequest, TransferLeaderRequest,
};
use tonic::Streaming;

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::status::stream_error;
use crate::client::{Client, call};
use crate::error::Error;

/// A snapshot download.
#[derive(Debug)]
pub struct Snapshot(Streaming<BackupChunk>);

impl Snapshot {
    /// Returns the next chunk, or `None` at the end.
    ///
    /// # Errors
    /// Returns an error if the connection was lost. The download cannot be resumed.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let chunk = self.0.message().await.map_err(|status| stream_error(&status))?;
        Ok(chunk.map(|chunk| chunk.data.into()))
    }
}

impl Client {
    /// Downloads a snapshot that includes all writes acknowledged before this call. It does not contain the
    /// cluster's keys.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        let request = SaveSnapshotRequest { stale_ok: self.stale_ok() };
        self.read(call!(RecoveryClient::save_snapshot, request)).await.map(Snapshot)
    }

    /// Lists the segments of task logs that a server stores, with their lengths. Segments are append-only.
    #[doc(hidden)]
    pub async fn log_segments(&self) -> Result<BTreeMap<String, u32>, Error> {
        let mut lengths = BTreeMap::new();
        let mut request = ListSegmentsRequest::default();
        loop {
            let reply = self.read(call!(LogSegmentsClient::list, request)).await?;
            lengths.extend(reply.lengths);
            if !reply.more {
                return Ok(lengths);
            }
            request.cursor = reply.cursor;
        }
    }

    /// Reads the chunks of a log segment starting at `offset`. Returns no chunks at the end of the segment.
    #[doc(hidden)]
    pub async fn read_log_segment(&self, name: &str, offset: u32) -> Result<Vec<Vec<u8>>, Error> {
        let request = ReadSegmentRequest { name: name.to_owned(), offset };
        let reply = self.read(call!(LogSegmentsClient::read, request)).await?;
        Ok(reply.chunks.into_iter().map(Into::into).collect())
    }

    /// Performs a dry run of [`Client::resume`].
    pub async fn plan_resume(&self, catch_up: bool) -> Result<PlanResumeReply, Error> {
        self.read(call!(RecoveryClient::plan_resume, PlanResumeRequest { catch_up })).await
    }

    /// Resumes schedules and placement in a restored cluster. After a promotion, the times that the lost site may
    /// have fired are skipped, unless `catch_up` is set.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a node has not reported its attempts yet, unless `force` is set.
    pub async fn resume(&self, force: bool, catch_up: bool) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = ResumeRequest { idempotency_key: key.wire(), force, catch_up };
        self.write(key, call!(RecoveryClient::resume, request)).await.map(drop)
    }

    /// Sets how long the voters keep serving without a response from any standby. `None` means indefinitely.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if the cluster would stop at once.
    pub async fn set_fence_after(&self, duration: Option<Duration>) -> Result<(), Error> {
        let request =
            SetFenceAfterRequest { fence_after: duration.map(time::from_std), clear: duration.is_none() };
        self.read(call!(RecoveryClient::set_fence_after, request)).await.map(drop)
    }

    /// Finds the standby with the longest log, and performs a dry run of [`Client::promote_standby`] on it.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a server at the other site responds.
    pub async fn plan_promotion(&self, catch_up: bool) -> Result<PlanPromotionReply, Error> {
        self.read(call!(RecoveryClient::plan_promotion, PlanPromotionRequest { catch_up })).await
    }

    /// Makes a standby restart as the cluster's only server, which then waits for [`Client::resume`]. This client
    /// must be connected to that standby.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a server at the other site responds, or if another standby does not and `force`
    /// is not set.
    pub async fn promote_standby(&self, member_id: u64, force: bool) -> Result<(), Error> {
        self.read(call!(RecoveryClient::promote, PromoteRequest { member_id, force })).await.map(drop)
    }

    /// Transfers leadership to the member `to` and waits until it is the leader.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if the member is not a voter or does not respond.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), Error> {
        self.read(call!(RecoveryClient::transfer_leader, TransferLeaderRequest { to })).await.map(drop)
    }
}
