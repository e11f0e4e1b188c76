//! Serves the requests of other members: forwarded commands, status queries, and reads of log segments.

use std::sync::Arc;

use async_trait::async_trait;
use berth_proto::convert::status::{detail, to_status};
use berth_proto::peer;
use berth_proto::peer::errand::Errand;
use berth_proto::peer::errand_reply::Answer;
use berth_proto::v1::{ErrorCode, ErrorDetail, Release};
use berth_raft::transport::ForwardHandler;
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::sync::OnceCell;

use crate::clock;
use crate::logs::segments::SegmentSource;
use crate::raft_log::{Log, this_release};

/// Handles requests that other members forward to this one. The member needs this value to start, and the log
/// exists only afterwards; see [`PeerHandler::open`].
#[derive(Debug, Clone)]
pub(super) struct PeerHandler {
    /// This member's address for clients and agents.
    address: String,
    has_keys: bool,
    packs: SegmentSource,
    log: Arc<OnceCell<Log>>,
}

impl PeerHandler {
    /// `address` is this member's address for clients and agents.
    pub(super) fn new(address: String, has_keys: bool, packs: SegmentSource) -> PeerHandler {
        PeerHandler { address, has_keys, packs, log: Arc::default() }
    }

    /// Answers requests from now on.
    pub(super) fn open(&self, log: Log) {
        // A second log would mean a second member in one process. The first one is kept.
        let _ = self.log.set(log);
    }

    /// The kept hash of the state at an index; empty if it is not known.
    fn hash_at(&self, index: u64) -> Bytes {
        let hashes = self.log.get().map(|log| Arc::clone(&log.latest().hashes)).unwrap_or_default();
        let kept = hashes.iter().find(|(at, _)| *at == index);
        kept.map(|(_, hash)| Bytes::copy_from_slice(&hash.to_be_bytes())).unwrap_or_default()
    }

    async fn command(&self, bytes: &[u8]) -> Result<Answer, ErrorDetail> {
        let starting = || detail(ErrorCode::NoLeader, "this server is starting");
        let log = self.log.get().ok_or_else(starting)?;
        log.write_forwarded(bytes).await
    }
}

#[async_trait]
impl ForwardHandler for PeerHandler {
    async fn forward(&self, request: Bytes) -> Result<Bytes, tonic::Status> {
        let errand = peer::Errand::decode(request)
            .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
        let answer = match errand.errand {
            Some(Errand::Command(bytes)) => self.command(&bytes).await.map_err(|error| to_status(&error))?,
            Some(Errand::AskAddress(_)) => Answer::Address(self.address.clone()),
            Some(Errand::AskTime(_)) => Answer::TimeMs(clock::now().wall.0),
            Some(Errand::AskKeys(_)) => Answer::HasKeys(self.has_keys),
            Some(Errand::AskHash(peer::AskHash { index })) => Answer::Hash(self.hash_at(index)),
            Some(Errand::ListPacks(request)) => Answer::Packs(self.packs.list(&request)),
            Some(Errand::ReadPack(request)) => Answer::Chunks(self.packs.read(request).await?),
            None => return Err(tonic::Status::invalid_argument("an errand of another kind")),
        };
        let Release { feature_level, version } = this_release();
        Ok(peer::ErrandReply { answer: Some(answer), feature_level, version }.encode_to_vec().into())
    }
}
