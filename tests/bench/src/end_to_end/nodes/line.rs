//! The connection of one node to a server.

use std::future::ready;

use anyhow::Result;
use berth_agent::protocol::{FromAgent, wire};
use berth_agent::session::SessionId;
use berth_agent::supervisor::Input;
use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::bearer::Bearer;
use berth_tls::{Connector, Dialer};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryFutureExt as _};
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

/// The most messages that wait to be sent. When the queue is full, the node begins a new session, as an agent does.
const QUEUE: usize = 256;

/// How nodes get into the cluster.
#[derive(Clone)]
pub(super) struct Access {
    pub(super) dialer: Dialer,
    pub(super) bearer: Bearer,
}

/// Dropping it ends the connection.
pub(super) struct Line {
    pub(super) session: SessionId,
    outgoing: mpsc::Sender<proto::FromAgent>,
    incoming: BoxStream<'static, Result<Input>>,
}

impl Line {
    pub(super) fn dial(session: SessionId, address: String, access: Access) -> Line {
        let (outgoing, mut queue) = mpsc::channel(QUEUE);
        let connecting = async move {
            let channel = match address.starts_with("unix:") {
                true => Endpoint::from_shared(address)?.connect().await?,
                false => {
                    Endpoint::from_shared(format!("http://{address}"))?
                        .connect_with_connector(Connector(access.dialer))
                        .await?
                }
            };
            let mut client = AgentsClient::with_interceptor(channel, access.bearer);
            let messages = client.session(stream::poll_fn(move |context| queue.poll_recv(context))).await?;
            let said = messages
                .into_inner()
                .map(move |message| Ok(Input::Said(session, wire::from_leader(message?)?)));
            anyhow::Ok(stream::once(ready(Ok(Input::Connected(session)))).chain(said))
        };
        Line { session, outgoing, incoming: Box::pin(connecting).try_flatten_stream().boxed() }
    }

    /// What happens next. The line must be dropped after `Disconnected`.
    pub(super) async fn next(&mut self) -> Input {
        self.incoming.next().await.and_then(Result::ok).unwrap_or(Input::Disconnected(self.session))
    }

    pub(super) fn send(&mut self, message: &FromAgent) {
        if let Err(mpsc::error::TrySendError::Full(_)) = self.outgoing.try_send(wire::to_leader(message)) {
            self.incoming = stream::empty().boxed();
        }
    }
}
