//! Listeners for clients and agents: a TCP port, and a Unix socket for local users. The kernel reports the user at the
//! other end of the socket (`SO_PEERCRED`).

use std::io;
use std::sync::Arc;

use berth_tls::{AcceptPolicy, Accepted, Credentials, PeerInfo, incoming};
use futures_util::{Stream, StreamExt, stream};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;

use super::ConnectionSecurity;
use super::certificates::Revocable;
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

/// Merges the incoming connections of both listeners. A connection is closed when its certificate is revoked.
pub(crate) fn connections(
    port: TcpListener,
    keys: Option<Arc<Credentials>>,
    socket: Option<UnixListener>,
    log: Log,
) -> impl Stream<Item = io::Result<Accepted<Peer>>> {
    let remote =
        incoming(port, keys, AcceptPolicy::Everyone).map(move |accepted| Ok(accept_remote(accepted?, &log)));
    let local = stream::iter(socket.map(UnixListenerStream::new)).flatten();
    stream::select(Box::pin(remote), local.map(|stream| stream.map(accept_local)))
}

fn accept_remote(mut accepted: Accepted, log: &Log) -> Accepted<Peer> {
    if let Some(Ok(certificate)) = accepted.peer().certificate.as_ref().map(Revocable::of) {
        accepted.keep_open_while(certificate.into_condition(log.clone()));
    }
    accepted.map(Peer::Remote)
}

fn accept_local(stream: UnixStream) -> Accepted<Peer> {
    let peer = stream.peer_cred().map_or_else(|_| Peer::unknown(), |peer| Peer::Local { user: peer.uid() });
    Accepted::new(Box::new(stream), peer)
}
