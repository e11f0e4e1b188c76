//! Snapshots, and resuming a cluster after a restore.

use std::collections::BTreeMap;

use berth_proto::v1::packs_client::PacksClient;
use berth_proto::v1::recovery_client::RecoveryClient;
use berth_proto::v1::{
    ForecastReply, ForecastRequest, ListPacksRequest, ReadPackRequest, ResumeRequest, SaveSnapshotRequest,
    SnapshotPiece, TransferLeaderRequest,
};
use tonic::Streaming;

use crate::client::request_key::RequestKey;
use crate::client::status::broken;
use crate::client::{Client, call};
use crate::error::Error;

/// The file of a backup, piece by piece.
#[derive(Debug)]
pub struct Snapshot(Streaming<SnapshotPiece>);

impl Snapshot {
    /// The next bytes; `None` at the end.
    ///
    /// # Errors
    /// The connection broke. The pieces so far are of no use.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let piece = self.0.message().await.map_err(|status| broken(&status))?;
        Ok(piece.map(|piece| piece.data.into()))
    }
}

impl Client {
    /// A backup with everything that was acknowledged before this call, but without the keys of the cluster.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        let request = SaveSnapshotRequest { stale_ok: self.stale_ok() };
        self.read(call!(RecoveryClient::save_snapshot, request)).await.map(Snapshot)
    }

    /// The files in which a server keeps the logs of tasks, with their lengths. They only grow.
    pub async fn packs(&self) -> Result<BTreeMap<String, u32>, Error> {
        let (mut lengths, mut request) = (BTreeMap::new(), ListPacksRequest::default());
        loop {
            let reply = self.read(call!(PacksClient::list, request)).await?;
            lengths.extend(reply.lengths);
            if !reply.more {
                return Ok(lengths);
            }
            request.cursor = reply.cursor;
        }
    }

    /// The next chunks of such a file, for a copy of this length; none at its end.
    pub async fn read_pack(&self, name: &str, offset: u32) -> Result<Vec<Vec<u8>>, Error> {
        let request = ReadPackRequest { name: name.to_owned(), offset };
        Ok(self.read(call!(PacksClient::read, request)).await?.chunks.into_iter().map(Into::into).collect())
    }

    /// What [`Client::resume`] would do now.
    pub async fn forecast(&self) -> Result<ForecastReply, Error> {
        self.read(call!(RecoveryClient::forecast, ForecastRequest {})).await
    }

    /// Lets a restored cluster fire schedules and place tasks again.
    ///
    /// # Errors
    /// Those of every write; without `force` also [`Error::Conflict`] while a node has not said what it ran.
    pub async fn resume(&self, force: bool) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = ResumeRequest { key: key.wire(), force };
        self.write(key, call!(RecoveryClient::resume, request)).await.map(drop)
    }

    /// Lets the member `to` lead, and waits until it does.
    ///
    /// # Errors
    /// Those of every read; also [`Error::Conflict`] if the member has no vote or does not answer.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), Error> {
        self.read(call!(RecoveryClient::transfer_leader, TransferLeaderRequest { to })).await.map(drop)
    }
}
