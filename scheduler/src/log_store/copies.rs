//! Copies what the other members have and this one lacks. Packs only grow, so the members need to agree on nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_logs::pack::PackName;
use berth_proto::peer::errand::Errand;
use berth_proto::peer::errand_reply::Answer;
use berth_proto::v1::{ListPacksRequest, ReadPackRequest};
use berth_replica::membership::MemberId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::writer::WriterHandle;
use crate::log::Log;
use crate::pack_offer::PackOffer;

const ASK_EVERY: Duration = Duration::from_millis(500);
const ANSWER_MAX: Duration = Duration::from_secs(20);

struct Copies {
    log: Log,
    own: PackOffer,
    writer: WriterHandle,
}

/// Follows all other members at once, so that a silent one does not hold up the others.
pub(super) async fn run(log: Log, own: PackOffer, writer: WriterHandle) {
    let (this, copies) = (log.node().identity().member, &Copies { log, own, writer });
    // The cursor of each member. A round that is under way has taken it.
    let mut cursors: BTreeMap<MemberId, Option<String>> = BTreeMap::new();
    let mut rounds = FuturesUnordered::new();
    loop {
        for member in copies.log.members().into_iter().filter(|member| *member != this) {
            let Some(cursor) = cursors.entry(member).or_insert(Some(String::new())).take() else { continue };
            rounds.push(async move {
                let next = copies.round(member, cursor.clone()).await;
                sleep(ASK_EVERY).await;
                (member, next.unwrap_or(cursor))
            });
        }
        match rounds.next().await {
            Some((member, cursor)) => drop(cursors.insert(member, Some(cursor))),
            None => sleep(ASK_EVERY).await,
        }
    }
}

impl Copies {
    /// Copies the packs that have grown, the newest first. Returns the next cursor if nothing has failed.
    async fn round(&self, member: MemberId, cursor: String) -> Option<String> {
        let Answer::Packs(listed) = self.ask(member, Errand::ListPacks(ListPacksRequest { cursor })).await?
        else {
            return None;
        };
        for (name, length) in listed.lengths.into_iter().rev() {
            // A later release may have other kinds of packs.
            let Some(name) = PackName::parse(&name) else { continue };
            self.copy(member, name, length).await?;
        }
        Some(listed.cursor)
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
