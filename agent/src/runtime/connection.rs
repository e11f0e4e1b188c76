//! A connection to a server and its session stream. The submodules implement the other RPCs on the
//! connection.
//!
//! The *session* is a bidirectional gRPC stream, on which the agent sends heartbeats and reports, and the
//! leader sends assignments. This module only moves messages: the supervisor decides which server to dial and
//! when to give up, and receives each event as an `Input` with the session's ID. The other RPCs, such as
//! those for logs and routes, start once the leader has *welcomed* (accepted) the node, and end with the
//! connection.

use std::error::Error as _;
use std::path::PathBuf;
use std::sync::Arc;

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::bearer::Bearer;
use berth_proto::convert::assignment::MESSAGE_BYTES_MAX;
use berth_proto::convert::status;
use berth_proto::v1::ErrorCode;
use berth_tls::{Connector, Dialer, FIRST_EPOCH};
use berth_types::time::Millis;
use inspect::InspectHandler;
use log_upload::UploadChannel;
use renewal::Renewer;
use rustls::CertificateError;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tracing::Instrument as _;

use super::SecretClient;
use crate::cleanup::run_dirs::RunDirs;
use crate::network::ServiceNetwork;
use crate::protocol::{
    ElectionStatus, HighestFence, Intent, LeaderMessage, RefusalCode, Rejection, ToAgent, wire,
};
use crate::servers::{ServerChannel, endpoint, is_local};
use crate::supervisor::Input;
use crate::supervisor::handle::AgentHandle;
use crate::supervisor::session::SessionId;

pub(super) mod inspect;
pub(super) mod log_stream;
pub(super) mod log_upload;
pub(super) mod renewal;
pub(super) mod restore;
mod routes;
pub(super) mod secrets;

/// Capacity of the send queue. If it fills because the leader is not reading, the agent opens a new session.
const QUEUE_CAPACITY: usize = 256;
/// The delay after a server has rejected the credentials. It is short, because only that server's clock may be
/// wrong.
const REJECTED_RETRY: Millis = Millis::from_secs(1);

/// The driver's handle to a connection. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Connection {
    session: SessionId,
    outgoing: mpsc::Sender<proto::FromAgent>,
    welcomed: Option<oneshot::Sender<HighestFence>>,
    _open: DropGuard,
}

impl Connection {
    /// Starts connecting in the background. Connection events are sent to the agent handle in `context`.
    pub(super) fn open(context: ConnectionContext) -> Connection {
        if let Some(secrets) = &context.secrets {
            secrets.on_session_lost();
        }

        let (outgoing, queue) = mpsc::channel(QUEUE_CAPACITY);
        let (welcomed, welcome) = oneshot::channel();
        let open = CancellationToken::new();
        let session = context.session;
        let tasks = context.tasks.clone();
        let token = open.clone();

        let span = tracing::info_span!(parent: None, "agent.session", node = context.node);
        let run = async move {
            let handle = context.handle.clone();
            tokio::select! {
                () = token.cancelled() => {}
                () = run_session(context, queue, welcome, token.clone()) => {
                    handle.input(Input::Disconnected(session)).await;
                }
            }
        };
        tasks.spawn("agent.session", OnFailure::Log, run.instrument(span));

        Connection { session, outgoing, welcomed: Some(welcomed), _open: open.drop_guard() }
    }

    pub(super) fn session(&self) -> SessionId {
        self.session
    }

    /// Queues a message. Returns false if the queue is full or the connection is closed.
    pub(super) fn send(&self, message: proto::FromAgent) -> bool {
        self.outgoing.try_send(message).is_ok()
    }

    /// Signals that the leader has accepted the session, so the connection can start serving logs.
    pub(super) fn welcomed(&mut self, fence: HighestFence) {
        if let Some(welcomed) = self.welcomed.take() {
            // If the connection has already closed, there are no logs to serve.
            let _ = welcomed.send(fence);
        }
    }
}

/// Connects and forwards the leader's messages until the connection closes.
async fn run_session(
    context: ConnectionContext,
    queue: mpsc::Receiver<proto::FromAgent>,
    welcome: oneshot::Receiver<HighestFence>,
    open: CancellationToken,
) {
    let address = context.address.clone();
    let server = match connect(&address, context.dialer.clone()).await {
        Ok(channel) => InterceptedService::new(channel, context.bearer.clone()),
        Err(error) => {
            let error = explain(&error);
            tracing::debug!(address, error, "cannot connect to the server");
            context.handle.input(Input::ConnectFailed(format!("{address}: {error}"))).await;
            return;
        }
    };
    if !context.handle.input(Input::Connected(context.session)).await {
        return;
    }

    let mut client = AgentsClient::new(server.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let incoming = match client.session(ReceiverStream::new(queue)).await {
        Ok(response) => {
            restore::save_signed_epoch(&context, response.metadata());
            response.into_inner()
        }
        Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            let rejection = ToAgent::Rejected(credentials_rejection(&status));
            context.handle.input(Input::Message(context.session, rejection)).await;
            return;
        }
        Err(status) => {
            tracing::debug!(address, code = ?status.code(), reason = status.message(), "cannot open a session");
            let error = status.source().map_or_else(|| status.message().to_owned(), explain);
            context.handle.input(Input::ConnectFailed(format!("{address}: {error}"))).await;
            return;
        }
    };
    if let Some(secrets) = &context.secrets {
        secrets.set_channel(server.clone());
    }

    let handle = context.handle.clone();
    let session = context.session;
    let tasks = context.tasks.clone();
    let closed = open.clone();
    let (renewed, reconnect) = oneshot::channel();
    let serving = Box::pin(run_other_rpcs(context, server, welcome, renewed, closed));
    tasks.spawn("agent.logs", OnFailure::Log, async move {
        open.run_until_cancelled(serving).await;
    });

    forward_messages(incoming, reconnect, &handle, session, &address).await;
}

/// Passes the leader's messages to the supervisor, until the stream ends or `reconnect` completes.
async fn forward_messages(
    mut incoming: Streaming<proto::ToAgent>,
    mut reconnect: oneshot::Receiver<()>,
    handle: &AgentHandle,
    session: SessionId,
    address: &str,
) {
    loop {
        let received = tokio::select! {
            received = incoming.message() => received,
            // The sender is also dropped when the session is being closed.
            _ = &mut reconnect => return,
        };

        match received {
            Ok(Some(message)) => match wire::from_leader(message) {
                Ok(decoded) => {
                    log_assignments(&decoded);
                    if !handle.input(Input::Message(session, decoded)).await {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(address, %error, "invalid message from the server");
                    return;
                }
            },
            Ok(None) => return tracing::debug!(address, "the server closed the session"),
            // A reconnect would get the same message again, so this is not routine.
            Err(status) if status.code() == Code::OutOfRange => {
                return tracing::warn!(
                    address,
                    reason = status.message(),
                    "oversized message from the server"
                );
            }
            Err(status) => {
                return tracing::debug!(address, code = ?status.code(), reason = status.message(), "session stream failed");
            }
        }
    }
}

/// Waits until the leader has accepted the session, and then runs the RPCs that share its connection. Signals `renewed`
/// when the node has a new certificate, which takes a new connection.
async fn run_other_rpcs(
    context: ConnectionContext,
    server: ServerChannel,
    welcome: oneshot::Receiver<HighestFence>,
    renewed: oneshot::Sender<()>,
    closed: CancellationToken,
) {
    let Ok(fence) = welcome.await else { return };

    // A later epoch means that the cluster has been restored, so its state may lack attempts that ran here.
    if fence.cluster_epoch > FIRST_EPOCH {
        restore::send_recovered_attempts(server.clone(), &context).await;
    }
    context.upload_channel.send_replace(Some(server.clone()));

    let renewal = async {
        context.renewer.run(server.clone()).await;
        // If the session has ended meanwhile, the next one uses the new certificate anyway.
        let _ = renewed.send(());
    };
    tokio::join!(
        renewal,
        routes::follow(server.clone(), &context),
        log_stream::serve(server.clone(), fence, &context),
        context.run_dirs.sweep_periodically(server.clone(), closed)
    );
}

/// Converts a server's rejection of the agent's credentials. A revoked node stops its tasks, like a removed one.
fn credentials_rejection(status: &Status) -> Rejection {
    let error = status::from_status(status).map(|detail| detail.error());
    let is_revoked = matches!(error, Some(ErrorCode::Revoked | ErrorCode::NodeLeft));
    let code = if is_revoked { RefusalCode::Removed } else { RefusalCode::Invalid };
    let message = status.message().to_owned();
    Rejection {
        code,
        message,
        leader: None,
        retry_after: REJECTED_RETRY,
        election: ElectionStatus::default(),
    }
}

/// Logs each start assignment in a message from the leader. Stop assignments lack the run ID, so the
/// supervisor logs those.
fn log_assignments(message: &ToAgent) {
    let ToAgent::Fenced(_, LeaderMessage::Desired(desired)) = message else { return };
    for assignment in &desired.set {
        let name = &assignment.name;
        let id = assignment.attempt.0;
        if let Intent::Start(launch) = &assignment.intent {
            tracing::debug!(run = %launch.labels.run, name, attempt.id = id, "assignment received");
        }
    }
}

async fn connect(address: &str, dialer: Dialer) -> Result<Channel, tonic::transport::Error> {
    let endpoint = endpoint(address)?;
    if is_local(address) {
        endpoint.connect().await
    } else {
        endpoint.connect_with_connector(Connector(dialer)).await
    }
}

/// Describes a connection error by its innermost cause, and adds the likely reason for a bad certificate.
fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    // The `source` of an `io::Error` skips the error that it wraps.
    if let Some(wrapped) = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        return explain(wrapped);
    }
    if let Some(cause) = error.source() {
        return explain(cause);
    }

    let Some(rustls::Error::InvalidCertificate(problem)) = error.downcast_ref() else {
        return error.to_string();
    };
    if matches!(problem, CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }) {
        return format!("{error}; this host's clock is probably behind the server's");
    }
    if matches!(problem, CertificateError::Expired | CertificateError::ExpiredContext { .. }) {
        return format!("{error}; check that this host's clock is not ahead of the server's");
    }
    // The CAs of two clusters can have the same name, in which case only the signature is wrong.
    if matches!(problem, CertificateError::UnknownIssuer | CertificateError::BadSignature) {
        return format!(
            "{error}; the server belongs to another cluster than this agent, so restore the cluster, or empty the \
             agent's data directory"
        );
    }
    error.to_string()
}

#[derive(Debug)]
pub(super) struct ConnectionContext {
    pub(super) session: SessionId,
    pub(super) address: String,
    pub(super) node: String,
    pub(super) data_dir: PathBuf,
    pub(super) bearer: Bearer,
    pub(super) dialer: Dialer,
    pub(super) renewer: Renewer,
    pub(super) secrets: Option<SecretClient>,
    pub(super) network: Option<Arc<ServiceNetwork>>,
    pub(super) upload_channel: UploadChannel,
    pub(super) handle: AgentHandle,
    pub(super) run_dirs: RunDirs,
    pub(super) inspect_handler: InspectHandler,
    pub(super) tasks: Tasks,
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn certificate_that_is_not_valid_yet_points_to_the_clock() {
        let explained = |problem| explain(&io::Error::other(rustls::Error::InvalidCertificate(problem)));
        assert!(explained(CertificateError::NotValidYet).ends_with("clock is probably behind the server's"));
        assert!(!explained(CertificateError::UnknownIssuer).contains("clock"));
        for problem in [CertificateError::UnknownIssuer, CertificateError::BadSignature] {
            assert!(explained(problem).contains("another cluster"));
        }
    }
}
