//! Serves the requests of other members: forwarded commands, status queries, log segments and blobs.

use std::sync::Arc;

use async_trait::async_trait;
use berth_proto::convert::status::{detail, to_status};
use berth_proto::peer;
use berth_proto::peer::peer_reply::Response;
use berth_proto::peer::peer_request::PeerRequest;
use berth_proto::v1::{ErrorCode, ErrorDetail, Release};
use berth_raft::transport::ForwardHandler;
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::sync::OnceCell;

use crate::auth::rotation::KeyringReplica;
use crate::blobs::{self, BlobStore};
use crate::clock;
use crate::leader::runner::renewals::Renewals;
use crate::logs::segments::SegmentSource;
use crate::raft_log::{Log, this_release};
use crate::standby::LagMonitor;

/// Handles requests from other members. The Raft node needs the handler to start, but the [`Log`] exists only
/// afterwards, so it is attached later with [`PeerHandler::attach`].
#[derive(Debug, Clone)]
pub(super) struct PeerHandler {
    /// This member's client address.
    address: String,
    /// `None` if this member has no certificates.
    keyring: Option<KeyringReplica>,
    segments: SegmentSource,
    log: Arc<OnceCell<Log>>,
    blobs: Arc<OnceCell<BlobStore>>,
    lag: Arc<OnceCell<LagMonitor>>,
    renewals: Arc<OnceCell<Renewals>>,
}

impl PeerHandler {
    /// Creates the handler. `address` is this member's client address.
    pub(super) fn new(
        address: String,
        keyring: Option<KeyringReplica>,
        segments: SegmentSource,
    ) -> PeerHandler {
        PeerHandler {
            address,
            keyring,
            segments,
            log: Arc::default(),
            blobs: Arc::default(),
            lag: Arc::default(),
            renewals: Arc::default(),
        }
    }

    /// Attaches the log and the subsystems that depend on it, which enables the requests that need them.
    pub(super) fn attach(&self, log: Log, blobs: BlobStore, lag: LagMonitor, renewals: Renewals) {
        // Only the first call has an effect, because a process has only one member.
        let _ = self.log.set(log);
        let _ = self.blobs.set(blobs);
        let _ = self.lag.set(lag);
        let _ = self.renewals.set(renewals);
    }

    /// Returns the recorded state hash at an index, or empty bytes if there is none.
    fn hash_at(&self, index: u64) -> Bytes {
        let hashes = self.log.get().map(|log| Arc::clone(&log.latest().hashes)).unwrap_or_default();
        let recorded = hashes.iter().find(|(at, _)| *at == index);
        recorded.map(|(_, hash)| Bytes::copy_from_slice(&hash.to_be_bytes())).unwrap_or_default()
    }

    async fn sync_keyring(&self, offered: &[u8]) -> Result<Response, tonic::Status> {
        let replica =
            self.keyring.as_ref().ok_or_else(|| tonic::Status::failed_precondition("no certificates"))?;
        let own = replica
            .serve(offered)
            .await
            .map_err(|error| tonic::Status::failed_precondition(error.to_string()))?;
        Ok(Response::Keyring(own.into()))
    }

    async fn command(&self, bytes: &[u8]) -> Result<Response, ErrorDetail> {
        let log = self.log.get().ok_or_else(starting)?;
        log.write_forwarded(bytes).await
    }
}

fn starting() -> ErrorDetail {
    detail(ErrorCode::NoLeader, "this server is starting")
}

#[async_trait]
impl ForwardHandler for PeerHandler {
    async fn forward(&self, request: Bytes) -> Result<Bytes, tonic::Status> {
        let peer_request = peer::PeerRequest::decode(request)
            .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
        let response = match peer_request.peer_request {
            Some(PeerRequest::Command(bytes)) => {
                self.command(&bytes).await.map_err(|error| to_status(&error))?
            }
            Some(PeerRequest::GetAddress(_)) => Response::Address(self.address.clone()),
            Some(PeerRequest::GetTime(peer::GetTime { raw })) => {
                let time = match self.log.get() {
                    Some(log) if !raw => log.clocks().steady_wall(),
                    Some(_) | None => clock::now().wall,
                };
                Response::TimeMs(time.0)
            }
            Some(PeerRequest::GetReplication(_)) => {
                Response::Replication(self.lag.get().map(LagMonitor::report).unwrap_or_default())
            }
            Some(PeerRequest::GetLogEnd(_)) => {
                let log =
                    self.log.get().ok_or_else(|| tonic::Status::unavailable("this server is starting"))?;
                let last = log.node().status().borrow().last;
                Response::LogEnd(peer::LogEnd { term: last.term, index: last.index })
            }
            Some(PeerRequest::GetTlsStatus(_)) => Response::HasKeys(self.keyring.is_some()),
            Some(PeerRequest::GetHash(peer::GetHash { index })) => Response::Hash(self.hash_at(index)),
            Some(PeerRequest::ListSegments(request)) => Response::Segments(self.segments.list(&request)),
            Some(PeerRequest::ReadSegment(request)) => Response::Chunks(self.segments.read(request).await?),
            Some(PeerRequest::SyncKeyring(offered)) => self.sync_keyring(&offered).await?,
            Some(PeerRequest::Blobs(request)) => {
                Response::Blobs(self.blobs.get().ok_or(blobs::Error::Unavailable)?.serve(request).await?)
            }
            Some(PeerRequest::RenewSession(request)) => {
                let renewals = self.renewals.get().ok_or_else(|| to_status(&starting()))?;
                Response::Renewed(renewals.renew_as_leader(request).await.map_err(|error| to_status(&error))?)
            }
            None => return Err(tonic::Status::invalid_argument("unknown peer request type")),
        };
        let Release { feature_level, version } = this_release();
        Ok(peer::PeerReply { response: Some(response), feature_level, version }.encode_to_vec().into())
    }
}
