//! Fetches the log segments that other members have and this one lacks. Segments are append-only, so no consensus is needed.
//!
//! A *segment* is a file of stored task output, not a part of the Raft log. A shorter copy is always a prefix
//! of a longer one, so comparing lengths is enough. Every member (server) polls each of the others in
//! *rounds*: it lists the segments that have changed since its cursor, and appends the bytes that it lacks.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_daemon::metrics::Gauge;
use berth_logstore::segment::SegmentName;
use berth_proto::internal::{ListSegmentsRequest, ReadSegmentRequest};
use berth_proto::peer::peer_reply::Response;
use berth_proto::peer::peer_request::PeerRequest;
use berth_raft::membership::MemberId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use super::segments::SegmentSource;
use super::writer::WriterHandle;
use crate::raft_log::Log;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for one replication round. The next round restarts with the newest segments, so that a long
/// catch-up does not delay recent lines.
const ROUND_MAX: Duration = Duration::from_secs(3);

struct Replicator {
    log: Log,
    own: SegmentSource,
    writer: WriterHandle,
}

/// Replicates from all other members concurrently, so that an unresponsive one does not block the rest.
pub(super) async fn run(log: Log, own: SegmentSource, writer: WriterHandle, unreplicated: Gauge) {
    let this = log.node().identity().member;
    let replicator = &Replicator { log, own, writer };
    let mut missing: BTreeMap<MemberId, i64> = BTreeMap::new();
    // The segment listing cursor for each member, or `None` while a replication round with that member is in
    // progress.
    let mut cursors: BTreeMap<MemberId, Option<String>> = BTreeMap::new();
    let mut rounds = FuturesUnordered::new();

    loop {
        for member in replicator.log.members().into_iter().filter(|member| *member != this) {
            let Some(cursor) = cursors.entry(member).or_insert(Some(String::new())).take() else { continue };
            rounds.push(async move {
                let next = replicator.round(member, cursor.clone()).await;
                sleep(POLL_INTERVAL).await;
                (member, next.unwrap_or((cursor, 0)))
            });
        }

        let Some((member, (cursor, bytes))) = rounds.next().await else {
            // There is no other member yet.
            sleep(POLL_INTERVAL).await;
            continue;
        };

        cursors.insert(member, Some(cursor));
        missing.insert(member, bytes);
        missing.retain(|member, _| replicator.log.members().contains(member));
        unreplicated.set(missing.values().copied().max().unwrap_or(0));
    }
}

impl Replicator {
    /// Copies the segments that have grown, newest first. Returns the cursor for the next round and the bytes
    /// still missing, or `None` if the member does not respond.
    async fn round(&self, member: MemberId, cursor: String) -> Option<(String, i64)> {
        let request = ListSegmentsRequest { cursor: cursor.clone() };
        let Response::Segments(listed) = self.query(member, PeerRequest::ListSegments(request)).await? else {
            return None;
        };

        let deadline = Instant::now() + ROUND_MAX;
        let mut remaining = 0;
        for (name, length) in listed.lengths.into_iter().rev() {
            // A newer release may have other kinds of segments.
            let Some(name) = SegmentName::parse(&name) else { continue };
            let catalog = self.own.catalog();
            let missing = length.saturating_sub(catalog.length_of(name.id));

            // Do not fetch again what this member's retention has deleted.
            if catalog.is_evicted(&name) {
                continue;
            }

            if Instant::now() >= deadline || self.copy(member, name, length).await.is_none() {
                remaining += i64::from(missing);
            }
        }

        // Keep the old cursor while anything is missing, so that the next round lists those segments again.
        let next_cursor = if remaining == 0 { listed.cursor } else { cursor };
        Some((next_cursor, remaining))
    }

    /// Extends the local copy of a segment to `length`. Returns `None` if a read or a write fails.
    async fn copy(&self, member: MemberId, name: SegmentName, length: u32) -> Option<()> {
        let mut previous_offset: Option<u32> = None;
        loop {
            let offset = self.own.catalog().length_of(name.id);
            // Stop when the local copy is complete or has stopped growing. It stops growing if the segment
            // exceeds the local limits, belongs to a deleted tenant, or was deleted on the other member.
            if offset >= length || previous_offset.is_some_and(|previous| offset <= previous) {
                return Some(());
            }
            previous_offset = Some(offset);

            let request = ReadSegmentRequest { name: name.to_string(), offset };
            let Response::Chunks(read) = self.query(member, PeerRequest::ReadSegment(request)).await? else {
                return None;
            };

            let chunks = read.chunks.into_iter().map(Into::into).collect();
            if !self.writer.extend(name.clone(), offset, chunks).await {
                return None;
            }
        }
    }

    async fn query(&self, member: MemberId, request_kind: PeerRequest) -> Option<Response> {
        timeout(RESPONSE_TIMEOUT, self.log.query(member, request_kind)).await.ok()?
    }
}
