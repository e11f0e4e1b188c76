//! Receives batches of task output from nodes. Each part of a batch is matched to its attempt in the cluster
//! state, and secrets are masked before anything is written.
//!
//! A *part* is a range of bytes from the stdout or stderr of one attempt (one execution of a task). The reply
//! has a *receipt* for each part, which says how many bytes were accepted, and the node sends the rest again
//! later:
//!
//! - Normally all bytes are accepted, except for an ending that could be the start of a secret.
//! - None are accepted if the tenant is over its rate limit, or if the write fails.
//! - All are accepted but discarded if the attempt is unknown.

mod owner;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Component, Counter};
use berth_logstore::chunk::{FRAGMENT_BYTES_MAX, Fragment, Kind, Source, Weight};
use berth_logstore::segment::RetentionGroup;
use berth_proto::agent::{LogBatch, LogBatchReceipt, LogPart, LogParts, PartReceipt};
use berth_proto::codec;
use berth_proto::convert::report::MESSAGE_BYTES_MAX;
use berth_state::State;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::time::Timestamp;
use futures_util::future::join_all;
use tokio::sync::{Mutex, Semaphore};
use tonic::Status;

use super::writer::WriterHandle;
use crate::auth::vault::{Mask, Origin, Vault};
use owner::Owner;

/// Maximum number of batches being decoded or written. Each node has one in flight; the rest wait in FIFO
/// order.
const LOG_BATCHES_MAX: usize = 32;
/// The burst size of a tenant's rate limit, expressed as a duration of output at the sustained rate.
const BURST: Duration = Duration::from_secs(10);
/// Limits each tenant to a quarter of a core, by charging it this multiple of the CPU time that it uses.
const CPU_COST_FACTOR: u32 = 4;
/// Maximum number of trailing bytes that are not stored yet because they could be the start of a secret. The
/// node resends them later. No secret is this long.
const DEFERRED_BYTES_MAX: usize = 256 << 10;

/// The time at which each top-level tenant's token bucket is full again.
///
/// Each part moves that time forward by its cost: at 1 MiB/s, storing 3 MiB costs 3 s. The bucket is empty
/// while the time is more than `BURST` in the future.
type Buckets = BTreeMap<TenantHandle, Instant>;

#[derive(Debug)]
pub(crate) struct Intake {
    writer: WriterHandle,
    vault: Option<Arc<Vault>>,
    rate: Weight,
    permits: Semaphore,
    /// The per-tenant rate limit state. The lock is held while a batch is decoded, so that ingestion uses at
    /// most one of the leader's cores.
    buckets: Arc<Mutex<Buckets>>,
    ingested: Counter,
    dropped: Counter,
    throttled: Counter,
}

/// The parts of a log batch that belong to one tenant.
#[derive(Debug, Default)]
struct TenantParts {
    pieces: Vec<Fragment>,
    /// The index of each part, and how many of its bytes are in `pieces`.
    parts: Vec<(usize, u64)>,
}

impl Intake {
    pub(super) fn new(
        writer: WriterHandle,
        vault: Option<Arc<Vault>>,
        rate: Weight,
        metrics: &Component,
    ) -> Intake {
        Intake {
            writer,
            vault,
            rate,
            permits: Semaphore::new(LOG_BATCHES_MAX),
            buckets: Arc::default(),
            ingested: metrics
                .counter("ingested_bytes", "Bytes of task output that this server has ingested from nodes"),
            dropped: metrics
                .counter("dropped_bytes", "Bytes of task output dropped because their run was deleted"),
            throttled: metrics.counter(
                "throttled_batches",
                "Log batches deferred because a tenant exceeded its rate limit",
            ),
        }
    }

    /// Stores a batch. `state` must be at least as recent as the batch.
    pub(crate) async fn ingest(
        self: &Arc<Intake>,
        state: State,
        log_batch: LogBatch,
        now: Timestamp,
    ) -> Result<LogBatchReceipt, Status> {
        let _permit = self.permits.acquire().await;

        let intake = Arc::clone(self);
        let mut buckets = Arc::clone(&self.buckets).lock_owned().await;
        let decode = move || intake.decode(&state, &log_batch, &mut buckets, now);
        let decoded = tokio::task::spawn_blocking(decode).await.map_err(std::io::Error::from)?;
        let (shares, mut parts) =
            decoded.ok_or_else(|| Status::invalid_argument("cannot decode the log batch"))?;

        let stored = shares.into_iter().map(|(tenant, share)| async move {
            self.writer.add(RetentionGroup::Output(tenant), share.pieces).await.then_some(share.parts)
        });
        for written in join_all(stored).await {
            // Parts that could not be written keep their default receipts.
            for (position, taken) in written.unwrap_or_default() {
                self.ingested.inc_by(taken);
                parts[position].accepted_bytes = Some(taken);
            }
        }

        Ok(LogBatchReceipt { parts })
    }

    /// Decodes a log batch. Returns the fragments to store for each tenant, and the default receipts, which
    /// are sent to the node if no fragments can be written.
    fn decode(
        &self,
        state: &State,
        log_batch: &LogBatch,
        buckets: &mut Buckets,
        now: Timestamp,
    ) -> Option<(BTreeMap<String, TenantParts>, Vec<PartReceipt>)> {
        let encoded = zstd::bulk::decompress(&log_batch.parts, MESSAGE_BYTES_MAX).ok()?;
        let LogParts { parts } = codec::decode(encoded.into()).ok()?;

        let mut receipts = vec![PartReceipt::default(); parts.len()];
        let mut shares = BTreeMap::<String, TenantParts>::new();
        let mut masks = BTreeMap::<StepHandle, Mask>::new();
        let mut throttled_tenants = BTreeSet::new();

        for (position, part) in parts.iter().enumerate() {
            let instant = Instant::now();
            let Some(Owner { tenant_key, run, step, source, has_failed }) =
                Owner::of(state, &log_batch.node, part)
            else {
                // Acknowledge the dropped bytes, or the node would resend them forever.
                self.dropped.inc_by(part.data.len() as u64);
                receipts[position].accepted_bytes = Some(part.data.len() as u64);
                continue;
            };

            let tenant = state.job(state.run(run).job).tenant;
            let full_at = buckets.entry(state.index().quotas.top(tenant)).or_insert(instant);
            if *full_at > instant + BURST {
                throttled_tenants.insert(tenant_key);
                continue;
            }

            // A mask can be large, so only the latest is kept.
            masks.retain(|other, _| *other == step);
            let mask = masks
                .entry(step)
                .or_insert_with(|| Mask::of(state, Origin::Step(step), self.vault.as_deref()));
            let mut text = part.data.to_vec();
            let cut = mask.apply(&mut text);
            // Limit how many bytes are left for the node to resend. Otherwise, output that consists entirely
            // of secrets would be resent forever.
            let length = if part.last || text.len() - cut > DEFERRED_BYTES_MAX { text.len() } else { cut };

            // Clamp the timestamps, because a node's clock may be far off.
            let mut pieces = split_into_pieces(part, &text[..length], &source, |ms| {
                ms.min(now.0).max(state.run(run).created.0)
            });
            if let Some(last) = pieces.last_mut() {
                last.has_cause = last.is_last && has_failed && source.kind() == Kind::Stderr;
            }

            let cost = self.cost(&pieces, instant);
            *full_at = instant.max(*full_at) + cost;

            let share = shares.entry(tenant_key).or_default();
            share.pieces.extend(pieces);
            share.parts.push((position, length as u64));
        }

        self.throttled.inc_by(throttled_tenants.len() as u64);
        Some((shares, receipts))
    }

    /// Returns how much of a tenant's rate limit is used by the pieces whose processing began at `started`.
    fn cost(&self, pieces: &[Fragment], started: Instant) -> Duration {
        let weight: Weight = pieces.iter().map(Fragment::weight).sum();
        let cost_of_bytes = Duration::from_micros(weight * 1_000_000 / self.rate.max(1));

        // CPU time counts too, because masking many secrets can make even a few bytes expensive.
        cost_of_bytes.max(CPU_COST_FACTOR * started.elapsed())
    }
}

/// Splits a log part's text into fragments at line boundaries. Each line gets the timestamp of its first
/// byte.
fn split_into_pieces(
    part: &LogPart,
    text: &[u8],
    source: &Source,
    clamp_time: impl Fn(u64) -> u64,
) -> Vec<Fragment> {
    let mut pieces = Vec::new();
    let mut start = 0;

    // The last part of a stream yields a fragment even if it is empty, to record that the stream has ended.
    while start < text.len() || (pieces.is_empty() && part.last) {
        let offset = start as u64;
        let rest = &text[start..];

        // Text without a timestamp gets the latest one that `clamp_time` allows.
        let written_ms = part.written_ms.range(..=offset).next_back().map_or(u64::MAX, |(_, ms)| *ms);
        let later = part.written_ms.range(offset + 1..).find(|(_, ms)| **ms != written_ms);
        let length = piece_length(rest, later.and_then(|(at, _)| usize::try_from(at - offset).ok()));

        start += length;
        pieces.push(Fragment {
            source: source.clone(),
            offset: part.offset.saturating_add(offset),
            time_ms: clamp_time(written_ms),
            text: rest[..length].to_vec(),
            is_last: part.last && start == text.len(),
            has_cause: false,
        });
    }
    pieces
}

/// Returns the length of the next piece of `text`. The bytes from `later` onward have a different timestamp.
fn piece_length(text: &[u8], later: Option<usize>) -> usize {
    let window = &text[..text.len().min(FRAGMENT_BYTES_MAX)];

    // End with the line in which the timestamp changes. The search starts one byte early, so that a change
    // right after a line break ends the piece at that break.
    if let Some(later) = later
        && let Some(rest) = window.get(later - 1..)
        && let Some(line_end) = memchr::memchr2(b'\n', b'\r', rest)
    {
        return later + line_end;
    }
    if window.len() == text.len() {
        return text.len();
    }

    // End with the last whole line that fits, if there is one.
    memchr::memrchr2(b'\n', b'\r', window).map_or(window.len(), |line_end| line_end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the offset, length, time and `is_last` of each piece of a part that starts at offset 100.
    fn split(text: &str, written_ms: &[(u64, u64)]) -> Vec<(u64, usize, u64, bool)> {
        let part = LogPart {
            offset: 100,
            written_ms: written_ms.iter().copied().collect(),
            last: true,
            ..LogPart::default()
        };
        let pieces = split_into_pieces(&part, text.as_bytes(), &Source::default(), |ms| ms.min(9));
        pieces.iter().map(|piece| (piece.offset, piece.text.len(), piece.time_ms, piece.is_last)).collect()
    }

    #[test]
    fn line_stays_whole_with_time_of_first_byte() {
        let times = [(0, 1), (2, 1), (5, 2), (14, 3), (99, 4)];
        assert_eq!(
            split("one\ntwo\nthree\nfour", &times),
            [(100, 8, 1, false), (108, 6, 2, false), (114, 4, 3, true)]
        );
        assert_eq!(split("", &[]), [(100, 0, 9, true)]);
    }

    #[test]
    fn splits_only_lines_longer_than_a_piece() {
        let text = format!("short\n{}\n", "x".repeat(FRAGMENT_BYTES_MAX + 1));
        let lengths: Vec<usize> = split(&text, &[]).into_iter().map(|piece| piece.1).collect();
        assert_eq!(lengths, ["short\n".len(), FRAGMENT_BYTES_MAX, "x\n".len()]);
    }
}
