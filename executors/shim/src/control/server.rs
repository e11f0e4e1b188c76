//! The server side of the control socket. It never blocks on a peer; a stalled peer is dropped.
//!
//! The agent uses this Unix socket to query or stop a task. The server runs in the shim, the process that
//! supervises the task, whose event loop polls `descriptors` and then calls `serve`. A frame is a
//! little-endian `u32` length, followed by that many bytes: a version, a kind and the body.

use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::geteuid;

use super::{BODY_MAX, Reply, Request, SOCKET};

/// Maximum number of concurrent connections; additional ones are closed. Each `berth exec` session briefly
/// needs one.
const PEERS_MAX: usize = 72;
/// Size of a frame's length prefix.
const PREFIX_BYTES: usize = 4;
/// Size of the version and the kind, which precede a frame's body.
const HEADER_BYTES: usize = 2;

/// The control socket server. It does not accept connections until [`Server::listen`] is called.
#[derive(Debug, Default)]
pub(crate) struct Server {
    listener: Option<UnixListener>,
    peers: Vec<Peer>,
}

#[derive(Debug)]
struct Peer {
    stream: UnixStream,
    received: Vec<u8>,
    closed: bool,
}

impl Server {
    /// Binds the socket in the current directory (the attempt directory), unless it is already bound.
    pub(crate) fn listen(&mut self) -> io::Result<()> {
        if self.listener.is_some() {
            return Ok(());
        }

        // Binding fails if an earlier socket was left behind.
        match fs::remove_file(SOCKET) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let listener = UnixListener::bind(SOCKET)?;
        fs::set_permissions(SOCKET, fs::Permissions::from_mode(0o700))?;
        listener.set_nonblocking(true)?;
        self.listener = Some(listener);
        Ok(())
    }

    /// Returns the file descriptors to poll.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.listener.iter().map(AsFd::as_fd).chain(self.peers.iter().map(|peer| peer.stream.as_fd()))
    }

    /// Accepts new connections and serves all received requests with `handle`.
    pub(crate) fn serve(&mut self, mut handle: impl FnMut(Request) -> Reply) {
        self.accept_pending();

        for peer in &mut self.peers {
            peer.serve(&mut handle);
        }
        self.peers.retain(|peer| !peer.closed);
    }

    /// Accepts the waiting connections, and closes those that cannot be served.
    fn accept_pending(&mut self) {
        let Some(listener) = &self.listener else { return };

        while let Ok((stream, _)) = listener.accept() {
            if self.peers.len() >= PEERS_MAX || !is_authorized(&stream) {
                continue;
            }
            if stream.set_nonblocking(true).is_ok() {
                self.peers.push(Peer { stream, received: Vec::new(), closed: false });
            }
        }
    }
}

impl Peer {
    fn serve(&mut self, handle: &mut impl FnMut(Request) -> Reply) {
        self.receive();

        while let Some(frame) = self.next_frame() {
            let reply = match Request::decode(&frame) {
                Ok(request) => handle(request),
                Err(cause) => Reply::Rejected(cause),
            };
            // Ignore the error if the peer has disconnected.
            let _ = self.stream.write_all(&reply.encode());
        }
    }

    /// Reads what has arrived. Stops after about one full frame, so that a peer cannot exhaust the shim's memory.
    fn receive(&mut self) {
        let mut buffer = [0; 512];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => self.closed = true,
                Ok(count) => self.received.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => self.closed = true,
            }
            if self.closed || self.received.len() > BODY_MAX {
                break;
            }
        }
    }

    /// Removes one complete frame from the receive buffer and returns it without its length prefix.
    fn next_frame(&mut self) -> Option<Vec<u8>> {
        let length = u32::from_le_bytes(self.received.get(..PREFIX_BYTES)?.try_into().expect("four bytes"));
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length > BODY_MAX + HEADER_BYTES {
            self.closed = true;
            return None;
        }

        let end = PREFIX_BYTES + length;
        let frame = self.received.get(PREFIX_BYTES..end)?.to_vec();
        self.received.drain(..end);
        Some(frame)
    }
}

/// Returns true if the peer is root or the shim's own user, according to `SO_PEERCRED`. This check does not
/// rely on directory permissions.
fn is_authorized(stream: &UnixStream) -> bool {
    getsockopt(stream, PeerCredentials).is_ok_and(|peer| peer.uid() == 0 || peer.uid() == geteuid().as_raw())
}
