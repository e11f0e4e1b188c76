//! The services of this member for its peers.

use std::sync::Arc;

use berth_tls::{Newcomer, Peering, Who, incoming};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, Streaming};

use super::{ForwardHandler, MESSAGE_BYTES_MAX, Transport, forward};
use crate::identity::Identity;
use crate::peer::peer_server::{Peer, PeerServer};
use crate::peer::{
    self as proto, ForwardReply, ForwardRequest, HelloReply, HelloRequest, RaftClosed, RaftMessages,
    ReadIndexReply, ReadIndexRequest, SnapshotChunkReply, SnapshotChunkRequest,
};
use crate::storage::snapshots::{self, SnapshotStore};

/// Serves peers on this listener until the shutdown.
pub(crate) fn serve(
    transport: &Transport,
    (listener, peering): (TcpListener, Peering),
    snapshots: Arc<SnapshotStore>,
    forward: Arc<dyn ForwardHandler>,
) {
    let service = Service { transport: transport.clone(), snapshots, forward };
    let service = PeerServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let tasks = transport.shared.tasks.clone();
    transport.shared.tasks.spawn(async move {
        let incoming = incoming(listener, peering.keys.clone(), peering.admits());
        let served = tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming_shutdown(incoming, tasks.shutdown.cancelled())
            .await;
        if let Err(error) = served {
            tracing::error!(%error, "peers are not served any more");
        }
    });
}

struct Service {
    transport: Transport,
    snapshots: Arc<SnapshotStore>,
    forward: Arc<dyn ForwardHandler>,
}

impl Service {
    /// `who` is whose certificate the caller has shown.
    async fn admit(&self, who: Option<Who>, caller: Option<proto::Identity>) -> Result<Identity, Status> {
        let shared = &self.transport.shared;
        if let (Some(Who::Server(member)), Some(caller)) = (who, &caller)
            && caller.member_id != member
        {
            return Err(Status::permission_denied("the certificate is that of another member"));
        }
        if let Some(checked) = shared.admission.check_at_once(caller.as_ref()) {
            return checked.map_err(super::Refusal::to_status);
        }
        let admission = shared.admission.clone();
        let checked = shared.tasks.blocking(move || admission.check(caller.as_ref())).await;
        checked.ok_or_else(|| Status::unavailable("shutting down"))?.map_err(super::Refusal::to_status)
    }
}

fn who<T>(request: &Request<T>) -> Option<Who> {
    request.extensions().get::<Newcomer>()?.who.clone()
}

#[tonic::async_trait]
impl Peer for Service {
    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let who = who(&request);
        let HelloRequest { identity, to } = request.into_inner();
        let shared = &self.transport.shared;
        // A caller of another epoch gets only the answer, from which it learns the epoch of this member.
        if identity.as_ref().is_none_or(|caller| shared.admission.check_epoch(caller).is_ok()) {
            shared.admission.check_receiver(to).map_err(super::Refusal::to_status)?;
            self.admit(who, identity).await?;
        }
        Ok(Response::new(HelloReply { identity: Some(shared.own.clone()) }))
    }

    async fn raft(&self, request: Request<Streaming<RaftMessages>>) -> Result<Response<RaftClosed>, Status> {
        let who = who(&request);
        let mut frames = request.into_inner();
        let shared = &self.transport.shared;
        let first = frames.message().await?.ok_or_else(|| Status::invalid_argument("an empty stream"))?;
        let start = first.identity.as_ref().map_or(0, |identity| identity.start);
        let caller = self.admit(who, first.identity).await?;
        loop {
            let frame = tokio::select! {
                () = shared.tasks.shutdown.cancelled() => return Err(Status::unavailable("shutting down")),
                frame = frames.message() => frame?,
            };
            let Some(frame) = frame else { return Ok(Response::new(RaftClosed {})) };
            // The peer may have been removed since the stream began, and no other member tells it.
            shared.admission.check_present(caller.member).map_err(super::Refusal::to_status)?;
            shared.admission.goes_on(caller.member, start, frame.written);
            for message in frame.messages {
                shared.local.raft_message(caller.member, message);
            }
        }
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardReply>, Status> {
        let who = who(&request);
        let ForwardRequest { identity, requests } = request.into_inner();
        self.admit(who, identity).await?;
        let (handler, tasks) = (Arc::clone(&self.forward), &self.transport.shared.tasks);
        let answers = tasks.at_server(async move { forward::answer(&*handler, requests).await }).await;
        let answers = answers.ok_or_else(|| Status::unavailable("shutting down"))?;
        Ok(Response::new(ForwardReply { answers }))
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexReply>, Status> {
        let who = who(&request);
        self.admit(who, request.into_inner().identity).await?;
        match self.transport.shared.local.confirm_read().await {
            Ok(index) => Ok(Response::new(ReadIndexReply { index })),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn snapshot_chunk(
        &self,
        request: Request<SnapshotChunkRequest>,
    ) -> Result<Response<SnapshotChunkReply>, Status> {
        let who = who(&request);
        let SnapshotChunkRequest { identity, index, number, .. } = request.into_inner();
        let caller = self.admit(who, identity).await?;
        let shared = &self.transport.shared;
        let snapshots = Arc::clone(&self.snapshots);
        let chunk = shared.tasks.blocking(move || snapshots.chunk(index, number)).await;
        shared.local.chunk_asked(caller.member, index, matches!(chunk, Some(Ok(_))));
        match chunk {
            Some(Ok(chunk)) => {
                Ok(Response::new(SnapshotChunkReply { chunk: chunk.bytes, crc32c: chunk.crc32c }))
            }
            Some(Err(snapshots::Error::Absent { .. })) => Err(Status::not_found("there is no such chunk")),
            Some(Err(error)) => {
                tracing::error!(error = &error as &dyn std::error::Error, "a snapshot cannot be read");
                Err(Status::data_loss("the snapshot cannot be read"))
            }
            None => Err(Status::unavailable("shutting down")),
        }
    }
}
