//! A simulated node's connection to a server.

use std::future::ready;

use anyhow::Result;
use berth_agent::protocol::{FromAgent, wire};
use berth_agent::supervisor::Input;
use berth_agent::supervisor::session::SessionId;
use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::bearer::Bearer;
use berth_tls::{Connector, Dialer};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryFutureExt as _};
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

/// Capacity of the send queue. On overflow, the node starts a new session, as a real agent does.
const QUEUE_CAPACITY: usize = 256;

/// The TLS settings and token that nodes connect with.
#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) dialer: Dialer,
    pub(super) bearer: Bearer,
}

/// A session stream. Dropping it closes the connection.
pub(super) struct Connection {
    pub(super) session: SessionId,
    outgoing: mpsc::Sender<proto::FromAgent>,
    incoming: BoxStream<'static, Result<Input>>,
}

impl Connection {
    pub(super) fn dial(session: SessionId, address: String, credentials: Credentials) -> Connection {
        let (outgoing, mut queue) = mpsc::channel(QUEUE_CAPACITY);
        let connecting = async move {
            let channel = if address.starts_with("unix:") {
                Endpoint::from_shared(address)?.connect().await?
            } else {
                Endpoint::from_shared(format!("http://{address}"))?
                    .connect_with_connector(Connector(credentials.dialer))
                    .await?
            };
            let mut client = AgentsClient::with_interceptor(channel, credentials.bearer);
            let messages = client.session(stream::poll_fn(move |context| queue.poll_recv(context))).await?;
            let received = messages
                .into_inner()
                .map(move |message| Ok(Input::Message(session, wire::from_leader(message?)?)));
            anyhow::Ok(stream::once(ready(Ok(Input::Connected(session)))).chain(received))
        };
        Connection { session, outgoing, incoming: Box::pin(connecting).try_flatten_stream().boxed() }
    }

    /// Returns the next input for the supervisor. The connection must be dropped after `Disconnected`.
    pub(super) async fn next(&mut self) -> Input {
        self.incoming.next().await.and_then(Result::ok).unwrap_or(Input::Disconnected(self.session))
    }

    pub(super) fn send(&mut self, message: &FromAgent) {
        if let Err(mpsc::error::TrySendError::Full(_)) = self.outgoing.try_send(wire::to_leader(message)) {
            // Ending the incoming stream makes `next` report a disconnection.
            self.incoming = stream::empty().boxed();
        }
    }
}
