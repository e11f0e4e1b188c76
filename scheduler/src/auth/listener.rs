//! Listeners for clients and agents: a TCP port, and a Unix socket for local users. The kernel reports the user at the
//! other end of the socket (`SO_PEERCRED`).

use std::io;
use std::sync::Arc;

use berth_tls::{Accepted, Admits, Keys, Newcomer, incoming};
use futures_util::{Stream, StreamExt, stream};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;

use super::Way;

/// Who is at the other end of a connection, as far as the connection tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// Somebody who has reached the port.
    Remote(Newcomer),
    /// A user of this machine.
    Local { user: u32 },
}

impl Peer {
    pub fn way(&self) -> Way {
        match self {
            Peer::Local { .. } => Way::Socket,
            Peer::Remote(caller) if caller.is_private() => Way::Private,
            Peer::Remote(_) => Way::Open,
        }
    }

    /// The address of the other end, or `local`; empty if it is not known.
    pub fn address(&self) -> String {
        match self {
            Peer::Remote(caller) => {
                caller.address.map_or_else(String::new, |address| address.ip().to_string())
            }
            Peer::Local { .. } => "local".to_owned(),
        }
    }

    /// The connection tells nothing, for example because it has just ended.
    pub fn unknown() -> Peer {
        Peer::Remote(Newcomer { address: None, who: None, encrypted: false })
    }
}

/// All who come in, until the listeners fail.
pub(crate) fn connections(
    port: TcpListener,
    keys: Option<Arc<Keys>>,
    socket: Option<UnixListener>,
) -> impl Stream<Item = io::Result<Accepted<Peer>>> {
    let remote = incoming(port, keys, Admits::Everyone).map(|accepted| Ok(accepted?.map(Peer::Remote)));
    let local = stream::iter(socket.map(UnixListenerStream::new)).flatten();
    stream::select(Box::pin(remote), local.map(|stream| stream.map(of_user)))
}

fn of_user(stream: UnixStream) -> Accepted<Peer> {
    let peer = stream.peer_cred().map_or_else(|_| Peer::unknown(), |peer| Peer::Local { user: peer.uid() });
    Accepted::new(Box::new(stream), peer)
}
