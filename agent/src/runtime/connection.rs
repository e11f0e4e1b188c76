//! One connection to a server, with its session stream. The submodules are the other calls on that connection: `log_stream`,
//! `log_upload`, `inspect`, `secrets` and `restore`.

use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::bearer::Bearer;
use berth_tls::{Connector, Dialer, FIRST_EPOCH};
use inspect::InspectHandler;
use log_upload::UploadChannel;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Code;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tracing::Instrument as _;

use super::run_dirs::RunDirs;
use super::{AgentHandle, SecretClient};
use crate::protocol::{HighestFence, Intent, Said, ToAgent, wire};
use crate::session::SessionId;
use crate::supervisor::Input;

pub(super) mod inspect;
pub(super) mod log_stream;
pub(super) mod log_upload;
pub(super) mod restore;
pub(super) mod secrets;

/// The most messages that wait to be sent. When a leader does not read and the queue is full, the agent
/// begins a new session.
const QUEUE: usize = 256;
/// The longest time to connect.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The largest message that the agent accepts: one part of a node's orders.
const MESSAGE_MAX: usize = 16 << 20;

/// The driver's end of a connection. Dropping it ends the connection.
#[derive(Debug)]
pub(super) struct Connection {
    session: SessionId,
    outgoing: mpsc::Sender<proto::FromAgent>,
    welcomed: Option<oneshot::Sender<HighestFence>>,
    _open: DropGuard,
}

impl Connection {
    /// Begins to connect. The handle receives what follows.
    pub(super) fn open(seat: ConnectionContext) -> Connection {
        let (outgoing, queue) = mpsc::channel(QUEUE);
        let (welcomed, welcome) = oneshot::channel();
        let open = CancellationToken::new();
        let (session, tasks) = (seat.session, seat.tasks.clone());
        let token = open.clone();
        let span = tracing::info_span!(parent: None, "agent.session", node = seat.node);
        let run = async move {
            let handle = seat.handle.clone();
            tokio::select! {
                () = token.cancelled() => {}
                () = converse(seat, queue, welcome, token.clone()) => {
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

    /// Queues a message; returns false when there is no room or no connection.
    pub(super) fn send(&self, message: proto::FromAgent) -> bool {
        self.outgoing.try_send(message).is_ok()
    }

    /// Notes that the leader has welcomed the session, so that logs may be served.
    pub(super) fn welcomed(&mut self, known: HighestFence) {
        if let Some(welcomed) = self.welcomed.take() {
            // If the connection has ended meanwhile, nothing reads logs.
            let _ = welcomed.send(known);
        }
    }
}

/// Connects, and passes on the leader's messages until the connection ends.
async fn converse(
    seat: ConnectionContext,
    queue: mpsc::Receiver<proto::FromAgent>,
    welcome: oneshot::Receiver<HighestFence>,
    open: CancellationToken,
) {
    let address = seat.address.clone();
    let line = match connect(&address, seat.dialer.clone()).await {
        Ok(channel) => InterceptedService::new(channel, seat.bearer.clone()),
        Err(error) => {
            tracing::debug!(address, error = reason(&error), "no connection");
            return;
        }
    };
    if !seat.handle.input(Input::Connected(seat.session)).await {
        return;
    }
    let mut client = AgentsClient::new(line.clone()).max_decoding_message_size(MESSAGE_MAX);
    let mut incoming = match client.session(ReceiverStream::new(queue)).await {
        Ok(response) => {
            restore::learn_epoch(&seat, response.metadata());
            response.into_inner()
        }
        Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            let help = "`berth token create NAME --role node` makes a token, and --token-file names its file";
            tracing::warn!(address, reason = status.message(), help, "the server does not let this agent in");
            return;
        }
        Err(status) => {
            tracing::debug!(address, code = ?status.code(), reason = status.message(), "no session");
            return;
        }
    };
    seat.secrets.iter().for_each(|secrets| secrets.connected(line.clone()));
    let (handle, session) = (seat.handle.clone(), seat.session);
    let (tasks, over) = (seat.tasks.clone(), open.clone());
    let serving = async move {
        if let Ok(known) = welcome.await {
            if known.cluster_epoch > FIRST_EPOCH {
                restore::send_traces(line.clone(), &seat).await;
            }
            seat.shipping.send_replace(Some(line.clone()));
            tokio::join!(log_stream::serve(line.clone(), known, &seat), seat.run_dirs.look_after(line, over));
        }
    };
    tasks.spawn("agent.logs", OnFailure::Log, async move {
        open.run_until_cancelled(serving).await;
    });
    loop {
        match incoming.message().await {
            Ok(Some(message)) => match wire::from_leader(message) {
                Ok(said) => {
                    log_assignments(&said);
                    if !handle.input(Input::Said(session, said)).await {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(address, %error, "the server makes no sense");
                    return;
                }
            },
            Ok(None) => return tracing::debug!(address, "the server has ended the session"),
            Err(status) => {
                return tracing::debug!(address, code = ?status.code(), reason = status.message(), "the session broke");
            }
        }
    }
}

/// Logs each assignment in a message from the leader. An assignment to stop does not contain the full run ID.
fn log_assignments(message: &ToAgent) {
    let ToAgent::Fenced(_, Said::Desired(desired)) = message else { return };
    for order in &desired.set {
        let (name, id) = (&order.name, order.attempt.0);
        match &order.intent {
            Intent::Start(launch) => {
                tracing::debug!(run = %launch.labels.run, name, attempt.id = id, "assignment received");
            }
            Intent::Stop { .. } => tracing::debug!(name, attempt.id = id, "stop request received"),
        }
    }
}

async fn connect(address: &str, dialer: Dialer) -> Result<Channel, tonic::transport::Error> {
    let is_local = address.starts_with("unix:");
    let address = if is_local { address.to_owned() } else { format!("http://{address}") };
    let endpoint = Endpoint::from_shared(address)?.connect_timeout(CONNECT_MAX);
    match is_local {
        true => endpoint.connect().await,
        false => endpoint.connect_with_connector(Connector(dialer)).await,
    }
}

/// The last cause in the chain, which is the operating system's message.
fn reason(error: &tonic::transport::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        text = next.to_string();
        cause = next.source();
    }
    text
}

/// A connection that shows the agent's token with each call.
pub(super) type ServerChannel = InterceptedService<Channel, Bearer>;

#[derive(Debug)]
pub(super) struct ConnectionContext {
    pub(super) session: SessionId,
    pub(super) address: String,
    pub(super) node: String,
    pub(super) data_dir: PathBuf,
    pub(super) bearer: Bearer,
    pub(super) dialer: Dialer,
    pub(super) secrets: Option<SecretClient>,
    pub(super) shipping: UploadChannel,
    pub(super) handle: AgentHandle,
    pub(super) run_dirs: RunDirs,
    pub(super) reception: InspectHandler,
    pub(super) tasks: Tasks,
}
