//! Fetches the log segments that other members have and this one lacks. Segments are append-only, so no consensus is needed.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_daemon::metrics::Gauge;
use berth_logstore::pack::PackName;
use berth_proto::peer::errand::Errand;
use berth_proto::peer::errand_reply::Answer;
use berth_proto::v1::{ListPacksRequest, ReadPackRequest};
use berth_raft::membership::MemberId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use super::segments::SegmentSource;
use super::writer::WriterHandle;
use crate::raft_log::Log;

const ASK_EVERY: Duration = Duration::from_millis(500);
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// After this time a round begins again with the newest packs, so that a long catch-up does not hold up new lines.
const ROUND_MAX: Duration = Duration::from_secs(3);

struct Replicator {
    log: Log,
    own: SegmentSource,
    writer: WriterHandle,
}

/// Follows all other members at once, so that a silent one does not hold up the others.
pub(super) async fn run(log: Log, own: SegmentSource, writer: WriterHandle, uncopied: Gauge) {
    let this = log.node().identity().member;
    let copies = &Replicator { log, own, writer };
    let mut lacking: BTreeMap<MemberId, i64> = BTreeMap::new();
    // The cursor of each member. A round that is under way has taken it.
    let mut cursors: BTreeMap<MemberId, Option<String>> = BTreeMap::new();
    let mut rounds = FuturesUnordered::new();
    loop {
        for member in copies.log.members().into_iter().filter(|member| *member != this) {
            let Some(cursor) = cursors.entry(member).or_insert(Some(String::new())).take() else { continue };
            rounds.push(async move {
                let next = copies.round(member, cursor.clone()).await;
                sleep(ASK_EVERY).await;
                (member, next.unwrap_or((cursor, 0)))
            });
        }
        match rounds.next().await {
            Some((member, (cursor, bytes))) => {
                cursors.insert(member, Some(cursor));
                lacking.insert(member, bytes);
                lacking.retain(|member, _| copies.log.members().contains(member));
                uncopied.set(lacking.values().copied().max().unwrap_or(0));
            }
            None => sleep(ASK_EVERY).await,
        }
    }
}

impl Replicator {
    /// Copies the packs that have grown, the newest first. Returns the cursor for the next round, and the bytes that are left
    /// for it; `None` if the member does not answer.
    async fn round(&self, member: MemberId, cursor: String) -> Option<(String, i64)> {
        let request = ListPacksRequest { cursor: cursor.clone() };
        let Answer::Packs(listed) = self.ask(member, Errand::ListPacks(request)).await? else { return None };
        let deadline = Instant::now() + ROUND_MAX;
        let mut left = 0;
        for (name, length) in listed.lengths.into_iter().rev() {
            // A later release may have other kinds of packs.
            let Some(name) = PackName::parse(&name) else { continue };
            let catalog = self.own.catalog();
            let lacking = length.saturating_sub(catalog.length_of(name.id));
            if catalog.has_outlived(&name) {
                continue;
            }
            if Instant::now() >= deadline || self.copy(member, name, length).await.is_none() {
                left += i64::from(lacking);
            }
        }
        Some((if left == 0 { listed.cursor } else { cursor }, left))
    }

    async fn copy(&self, member: MemberId, name: PackName, length: u32) -> Option<()> {
        let mut before = None;
        loop {
            let offset = self.own.catalog().length_of(name.id);
            // A copy that has not grown is beyond the limits here, or its original is gone.
            if offset >= length || before.replace(offset) >= Some(offset) {
                return Some(());
            }
            let request = ReadPackRequest { name: name.to_string(), offset };
            let Answer::Chunks(read) = self.ask(member, Errand::ReadPack(request)).await? else {
                return None;
            };
            let sealed = read.chunks.into_iter().map(Into::into).collect();
            self.writer.extend(name.clone(), offset, sealed).await.then_some(())?;
        }
    }

    async fn ask(&self, member: MemberId, errand: Errand) -> Option<Answer> {
        timeout(ANSWER_MAX, self.log.ask(member, errand)).await.ok()?
    }
}
