//! Listeners for clients and agents: a TCP port, and a Unix socket for local users. The kernel reports the user at the
//! other end of the socket (`SO_PEERCRED`).

use std::io;
use std::sync::Arc;

use berth_listener::{Connection, Limiter, Limits, Source};
use berth_tls::{AcceptPolicy, Accepted, Credentials, PeerInfo, ServerNames, incoming};
use futures_util::{Stream, StreamExt, stream};
use tokio::net::{TcpListener, UnixListener};

use super::ConnectionSecurity;
use super::certificates::Revocable;
use super::identify::is_privileged;
use crate::raft_log::Log;

/// The remote end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// A client on the TCP port.
    Remote(PeerInfo),
    /// A local user on the Unix socket.
    Local { user: u32 },
}

impl Peer {
    pub fn security(&self) -> ConnectionSecurity {
        match self {
            Peer::Local { .. } => ConnectionSecurity::Socket,
            Peer::Remote(caller) if caller.is_private() => ConnectionSecurity::Private,
            Peer::Remote(_) => ConnectionSecurity::Plaintext,
        }
    }

    /// Returns the client's IP address, `local` for the Unix socket, or an empty string if unknown.
    pub fn address(&self) -> String {
        match self {
            Peer::Remote(caller) => {
                caller.address.map_or_else(String::new, |address| address.ip().to_string())
            }
            Peer::Local { .. } => "local".to_owned(),
        }
    }

    /// Returns a peer about which nothing is known, for example because its connection has just closed.
    pub fn unknown() -> Peer {
        Peer::Remote(PeerInfo { address: None, certificate: None, encrypted: false })
    }
}

/// The connection on which a request arrived.
#[derive(Debug, Clone)]
pub(crate) struct ClientConnection {
    pub(super) peer: Peer,
    pub(super) connection: Connection,
}

/// The limiters of both listeners. They are separate, so that a flood on the port cannot affect the socket.
#[derive(Debug, Clone)]
pub(crate) struct Limiters {
    pub(crate) port: Limiter,
    pub(crate) socket: Limiter,
}

impl Default for Limiters {
    fn default() -> Limiters {
        Limiters {
            port: Limiter::new("clients and agents", Limits::default()),
            socket: Limiter::new("Unix socket", Limits { unauthenticated: 128, ..Limits::default() }),
        }
    }
}

/// Merges the incoming connections of both listeners. A connection is closed when its certificate is revoked.
pub(crate) fn connections(
    port: TcpListener,
    keys: Option<Arc<Credentials>>,
    names: ServerNames,
    socket: Option<UnixListener>,
    limiters: Limiters,
    log: Log,
) -> impl Stream<Item = io::Result<Accepted<ClientConnection>>> {
    let remote = incoming(port, keys, AcceptPolicy::Everyone(names), limiters.port)
        .map(move |accepted| Ok(accept_remote(accepted?, &log)));
    let local = stream::unfold((socket, limiters.socket), |(socket, limiter)| async {
        let accepted = accept_local(socket.as_ref()?, &limiter).await;
        Some((Ok(accepted), (socket, limiter)))
    });
    stream::select(Box::pin(remote), Box::pin(local))
}

fn accept_remote(mut accepted: Accepted, log: &Log) -> Accepted<ClientConnection> {
    if let Some(Ok(certificate)) = accepted.peer().certificate.as_ref().map(Revocable::of) {
        accepted.keep_open_while(certificate.into_condition(log.clone()));
    }
    let connection = accepted.connection().clone();
    accepted.map(|peer| ClientConnection { peer: Peer::Remote(peer), connection })
}

async fn accept_local(socket: &UnixListener, limiter: &Limiter) -> Accepted<ClientConnection> {
    let (stream, connection) = limiter.accept_local(socket).await;
    let peer = match connection.source() {
        Source::User(user) => Peer::Local { user },
        Source::Address(_) => Peer::unknown(),
    };
    // The web gateway connects as the server's own user. The failed requests that it relays must not close its
    // connection, which all of its users share.
    if matches!(peer, Peer::Local { user } if is_privileged(user)) {
        connection.authenticate(None);
    }
    Accepted::new(connection.guard(Box::new(stream)), ClientConnection { peer, connection })
}
