//! Receives log batches from nodes. The state determines the owner of each part, and secrets are masked before any write.

mod owner;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Component, Counter};
use berth_logstore::chunk::{Kind, PIECE_BYTES_MAX, Piece, Source, Weight};
use berth_logstore::pack::Shelf;
use berth_proto::agent::{LogPart, LogParts, PartReceipt, Shipment, ShipmentReceipt};
use berth_proto::convert::report::MESSAGE_BYTES_MAX;
use berth_state::State;
use berth_types::time::Timestamp;
use futures_util::future::join_all;
use prost::Message;
use tokio::sync::{Mutex, Semaphore};
use tonic::Status;

use super::writer::WriterHandle;
use crate::auth::vault::{Mask, Vault};
use owner::Owner;

/// The most shipments that are unpacked or wait for the disk. Each node has one under way; more wait in their order.
const SHIPMENTS_MAX: usize = 32;
/// After a pause, a tenant may add at once what its rate allows in this time.
const BURST: Duration = Duration::from_secs(10);
/// The most bytes that are left to the next part. No value of a secret is so long.
const HELD_BYTES_MAX: usize = 256 << 10;

/// When the token bucket of each tenant is full again.
type Buckets = BTreeMap<String, Instant>;

#[derive(Debug)]
pub(crate) struct Intake {
    writer: WriterHandle,
    vault: Option<Arc<Vault>>,
    rate: Weight,
    room: Semaphore,
    /// Held while a shipment is unpacked, so that logs take at most one core from the leader.
    buckets: Arc<Mutex<Buckets>>,
    taken: Counter,
    dropped: Counter,
    put_off: Counter,
}

/// The parts of one tenant in a shipment.
#[derive(Debug, Default)]
struct Share {
    pieces: Vec<Piece>,
    /// The places of the parts, with the bytes of each that are in the pieces.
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
            room: Semaphore::new(SHIPMENTS_MAX),
            buckets: Arc::default(),
            taken: metrics.counter("taken_bytes", "Output of tasks that this server has stored for nodes"),
            dropped: metrics.counter(
                "dropped_bytes",
                "Output that is not stored, because its run or one of its secrets is gone",
            ),
            put_off: metrics
                .counter("put_off", "Shipments of a tenant that had to wait, because it writes too fast"),
        }
    }

    /// Stores a shipment. The state must be at least as new as the shipment.
    pub(crate) async fn take(
        self: &Arc<Intake>,
        state: State,
        shipment: Shipment,
        now: Timestamp,
    ) -> Result<ShipmentReceipt, Status> {
        let _room = self.room.acquire().await;
        let (intake, mut buckets) = (Arc::clone(self), Arc::clone(&self.buckets).lock_owned().await);
        let unpack = move || intake.unpack(&state, &shipment, &mut buckets, now);
        let unpacked = tokio::task::spawn_blocking(unpack).await.map_err(std::io::Error::from)?;
        let (shares, mut parts) =
            unpacked.ok_or_else(|| Status::invalid_argument("the parts cannot be unpacked"))?;
        let stored = shares.into_iter().map(|(tenant, share)| async move {
            self.writer.add(Shelf::Output(tenant), share.pieces).await.then_some(share.parts)
        });
        for (place, taken) in join_all(stored).await.into_iter().flatten().flatten() {
            self.taken.inc_by(taken);
            parts[place].taken = Some(taken);
        }
        Ok(ShipmentReceipt { parts })
    }

    /// Returns what is to be stored for each tenant, and the receipts if none of that succeeds.
    fn unpack(
        &self,
        state: &State,
        shipment: &Shipment,
        buckets: &mut Buckets,
        now: Timestamp,
    ) -> Option<(BTreeMap<String, Share>, Vec<PartReceipt>)> {
        let LogParts { parts } =
            LogParts::decode(&zstd::bulk::decompress(&shipment.parts, MESSAGE_BYTES_MAX).ok()?[..]).ok()?;
        let mut receipts = vec![PartReceipt::default(); parts.len()];
        let (mut shares, mut masks, mut too_fast) =
            (BTreeMap::<String, Share>::new(), BTreeMap::new(), BTreeSet::new());
        for (place, part) in parts.iter().enumerate() {
            let instant = Instant::now();
            let can_hide =
                |owner: &Owner<'_>| Mask::is_complete(state, owner.run, owner.placed, self.vault.as_deref());
            let Some(Owner { tenant, run, source, has_failed, .. }) =
                Owner::of(state, &shipment.node, part).filter(can_hide)
            else {
                self.dropped.inc_by(part.data.len() as u64);
                receipts[place].taken = Some(part.data.len() as u64);
                continue;
            };
            let full_at = buckets.entry(tenant.to_owned()).or_insert(instant);
            if *full_at > instant + BURST {
                too_fast.insert(tenant);
                continue;
            }
            let mask = masks.entry(run).or_insert_with(|| Mask::of(state, run, self.vault.as_deref()));
            let mut text = part.data.to_vec();
            let cut = mask.hide(&mut text);
            // A whole part of values would come again for ever.
            let length = if part.last || text.len() - cut > HELD_BYTES_MAX { text.len() } else { cut };
            // The clock of a node may be far off.
            let mut pieces =
                pieces(part, &text[..length], &source, |ms| ms.min(now.0).max(state.run(run).created.0));
            if let Some(last) = pieces.last_mut() {
                last.has_cause = last.is_last && has_failed && source.kind() == Kind::Stderr;
            }
            let weight: Weight = pieces.iter().map(Piece::weight).sum();
            // Very many secrets make a few bytes costly, so the time for them counts too.
            let cost =
                Duration::from_micros(weight * 1_000_000 / self.rate.max(1)).max(4 * instant.elapsed());
            *full_at = instant.max(*full_at) + cost;
            let share = shares.entry(tenant.to_owned()).or_default();
            share.pieces.extend(pieces);
            share.parts.push((place, length as u64));
        }
        self.put_off.inc_by(too_fast.len() as u64);
        Some((shares, receipts))
    }
}

/// Cuts the text of a part at the ends of lines. Each line gets the time of its first byte.
fn pieces(part: &LogPart, text: &[u8], source: &Source, checked: impl Fn(u64) -> u64) -> Vec<Piece> {
    let (mut pieces, mut start) = (Vec::new(), 0);
    while start < text.len() || (pieces.is_empty() && part.last) {
        let (place, rest) = (start as u64, &text[start..]);
        let written_ms = part.written_ms.range(..=place).next_back().map_or(u64::MAX, |(_, ms)| *ms);
        let later = part.written_ms.range(place + 1..).find(|(_, ms)| **ms != written_ms);
        let length = piece_length(rest, later.and_then(|(at, _)| usize::try_from(at - place).ok()));
        start += length;
        pieces.push(Piece {
            source: source.clone(),
            offset: part.offset.saturating_add(place),
            time_ms: checked(written_ms),
            text: rest[..length].to_vec(),
            is_last: part.last && start == text.len(),
            has_cause: false,
        });
    }
    pieces
}

/// How many bytes of a text make the next piece, if those from `later` on have another time.
fn piece_length(text: &[u8], later: Option<usize>) -> usize {
    let room = &text[..text.len().min(PIECE_BYTES_MAX)];
    let by_time =
        later.and_then(|later| Some(later + memchr::memchr2(b'\n', b'\r', room.get(later - 1..)?)?));
    let by_room =
        || memchr::memrchr2(b'\n', b'\r', room).filter(|_| room.len() < text.len()).map(|end| end + 1);
    by_time.or_else(by_room).unwrap_or(room.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(text: &str, written_ms: &[(u64, u64)]) -> Vec<(u64, usize, u64, bool)> {
        let part = LogPart {
            offset: 100,
            written_ms: written_ms.iter().copied().collect(),
            last: true,
            ..LogPart::default()
        };
        let pieces = pieces(&part, text.as_bytes(), &Source::default(), |ms| ms.min(9));
        pieces.iter().map(|piece| (piece.offset, piece.text.len(), piece.time_ms, piece.is_last)).collect()
    }

    #[test]
    fn a_line_stays_whole_and_has_the_time_of_its_first_byte() {
        let times = [(0, 1), (2, 1), (5, 2), (14, 3), (99, 4)];
        assert_eq!(
            cut("one\ntwo\nthree\nfour", &times),
            [(100, 8, 1, false), (108, 6, 2, false), (114, 4, 3, true)]
        );
        assert_eq!(cut("", &[]), [(100, 0, 9, true)]);
    }

    #[test]
    fn only_a_line_that_is_longer_than_a_piece_is_cut() {
        let text = format!("short\n{}\n", "x".repeat(PIECE_BYTES_MAX + 1));
        let lengths: Vec<usize> = cut(&text, &[]).into_iter().map(|piece| piece.1).collect();
        assert_eq!(lengths, [6, PIECE_BYTES_MAX, 2]);
    }
}
