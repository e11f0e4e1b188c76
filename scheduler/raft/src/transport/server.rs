//! The gRPC server for the peer protocol.

use std::sync::Arc;

use berth_tls::{PeerInfo, Peering, incoming};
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

/// A peer resets a stream whenever a client abandons a forwarded request. With the default limit of 20, a burst of these
/// would close the connection that carries all others.
const PENDING_RESETS_MAX: usize = 8_192;

/// Serves peers on this listener until shutdown.
pub(crate) fn serve(
    transport: &Transport,
    listener: TcpListener,
    peering: Peering,
    snapshots: Arc<SnapshotStore>,
    forward: Arc<dyn ForwardHandler>,
) {
    let service = Service { transport: transport.clone(), snapshots, forward };
    let service = PeerServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);

    let tasks = transport.shared.tasks.clone();
    transport.shared.tasks.spawn(async move {
        let incoming =
            incoming(listener, peering.keys.clone(), peering.accept_policy(), peering.limiter.clone());
        let served = tonic::transport::Server::builder()
            .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
            .add_service(service)
            .serve_with_incoming_shutdown(incoming, tasks.shutdown.cancelled())
            .await;
        if let Err(error) = served {
            tracing::error!(%error, "the peer server failed");
        }
    });
}

struct Service {
    transport: Transport,
    snapshots: Arc<SnapshotStore>,
    forward: Arc<dyn ForwardHandler>,
}

impl Service {
    /// Verifies the identity that a caller claims. `subject` is the identity in the caller's certificate.
    async fn admit(
        &self,
        subject: Option<berth_tls::Identity>,
        caller: Option<proto::Identity>,
    ) -> Result<Identity, Status> {
        let shared = &self.transport.shared;
        if let (Some(berth_tls::Identity::Server(member)), Some(caller)) = (subject, &caller)
            && caller.member_id != member
        {
            return Err(Status::permission_denied("the certificate belongs to a different server"));
        }

        if let Some(checked) = shared.admission.try_check(caller.as_ref()) {
            return checked.map_err(super::Rejection::to_status);
        }

        // The full check can block, so it runs on another thread.
        let admission = shared.admission.clone();
        let checked = shared.tasks.blocking(move || admission.check(caller.as_ref())).await;
        let checked = checked.ok_or_else(|| Status::unavailable("shutting down"))?;
        checked.map_err(super::Rejection::to_status)
    }
}

/// Returns the identity in the caller's certificate, if it has presented one.
fn subject<T>(request: &Request<T>) -> Option<berth_tls::Identity> {
    request.extensions().get::<PeerInfo>()?.identity().cloned()
}

#[tonic::async_trait]
impl Peer for Service {
    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let subject = subject(&request);
        let source = request.extensions().get::<PeerInfo>().and_then(|peer| peer.address);
        let HelloRequest { identity, to, dialed } = request.into_inner();
        let shared = &self.transport.shared;

        // A caller from a different cluster epoch is not admitted, but still gets a reply so that it can
        // learn this member's epoch.
        if identity.as_ref().is_none_or(|caller| shared.admission.check_epoch(caller).is_ok()) {
            shared.admission.check_receiver(to).map_err(super::Rejection::to_status)?;
            self.admit(subject, identity.clone()).await?;

            let identity = identity.unwrap_or_default();
            let source = source.map(|source| source.ip());
            self.transport.with_addresses(|book| book.record_announcement(&identity, source));
            if super::endpoint(&dialed).is_ok() {
                shared.local.on_located(to, dialed).await;
            }
        }

        Ok(Response::new(HelloReply { identity: Some(shared.own.clone()) }))
    }

    async fn raft(&self, request: Request<Streaming<RaftMessages>>) -> Result<Response<RaftClosed>, Status> {
        let subject = subject(&request);
        let mut frames = request.into_inner();
        let shared = &self.transport.shared;

        // Only the first frame identifies the caller.
        let first = frames.message().await?.ok_or_else(|| Status::invalid_argument("empty stream"))?;
        let start = first.identity.as_ref().map_or(0, |identity| identity.start);
        let caller = self.admit(subject, first.identity).await?;

        loop {
            let frame = tokio::select! {
                () = shared.tasks.shutdown.cancelled() => return Err(Status::unavailable("shutting down")),
                frame = frames.message() => frame?,
            };
            let Some(frame) = frame else { return Ok(Response::new(RaftClosed {})) };

            // The peer may have been removed since the stream started, and this is how it finds out.
            shared.admission.check_present(caller.member).map_err(super::Rejection::to_status)?;
            shared.admission.record_progress(caller.member, start, frame.written);
            for message in frame.messages {
                shared.local.on_raft_message(caller.member, message);
            }
        }
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardReply>, Status> {
        let subject = subject(&request);
        let ForwardRequest { identity, requests } = request.into_inner();
        self.admit(subject, identity).await?;

        let handler = Arc::clone(&self.forward);
        let tasks = &self.transport.shared.tasks;
        let results =
            tasks.run_on_server(async move { forward::handle_batch(&*handler, requests).await }).await;
        let results = results.ok_or_else(|| Status::unavailable("shutting down"))?;
        Ok(Response::new(ForwardReply { results }))
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexReply>, Status> {
        let subject = subject(&request);
        self.admit(subject, request.into_inner().identity).await?;
        match self.transport.shared.local.confirm_read().await {
            Ok(index) => Ok(Response::new(ReadIndexReply { index })),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn snapshot_chunk(
        &self,
        request: Request<SnapshotChunkRequest>,
    ) -> Result<Response<SnapshotChunkReply>, Status> {
        let subject = subject(&request);
        let SnapshotChunkRequest { identity, index, number, .. } = request.into_inner();
        let caller = self.admit(subject, identity).await?;

        let shared = &self.transport.shared;
        let snapshots = Arc::clone(&self.snapshots);
        let chunk = shared.tasks.blocking(move || snapshots.chunk(index, number)).await;
        shared.local.on_chunk_request(caller.member, index, matches!(chunk, Some(Ok(_))));

        match chunk {
            Some(Ok(chunk)) => {
                Ok(Response::new(SnapshotChunkReply { chunk: chunk.bytes, crc32c: chunk.crc32c }))
            }
            Some(Err(snapshots::Error::NotFound { .. })) => {
                Err(Status::not_found("snapshot chunk not found"))
            }
            Some(Err(error)) => {
                tracing::error!(error = &error as &dyn std::error::Error, "cannot read a snapshot");
                Err(Status::data_loss("cannot read the snapshot"))
            }
            None => Err(Status::unavailable("shutting down")),
        }
    }
}
