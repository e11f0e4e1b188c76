//! Where clients and agents come in: a port that other machines may reach, and a socket for the users of this machine. The
//! kernel says which user is at the other end of the socket.

use std::io;
use std::sync::Arc;

use berth_tls::{Accepted, Admits, Keys, Newcomer, incoming};
use futures_util::{Stream, StreamExt, stream};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;

use crate::access::Way;

pub use epoch::{EpochLayer, EpochService};
pub use hand_on::{HandOn, HandOnLayer};
pub use identify::{Bearers, Everyone, Identify, Stranger};
pub use layer::{Access, AccessLayer, AccessService};

mod epoch;
mod hand_on;
mod identify;
mod layer;
mod relayed;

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
