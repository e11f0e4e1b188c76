//! Replaces a running proxy without closing its listeners, by passing them with `SCM_RIGHTS` (unix(7)).
//!
//! ```text
//!   successor                    predecessor
//!   TakeOver ──────────────────>
//!            <────────────────── state, sockets
//!   accepts; confirms ─────────> stops accepting, and asks HTTP clients and peers to reconnect
//!            <────────────────── closes the connection, once it no longer connects to local tasks
//!   serves the control socket    exits when its last connection has closed
//! ```
//!
//! Without the confirmation, the predecessor carries on. No address gets a new owner while both use the list of tasks.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::Server;
use super::files::Saved;
use crate::control::{self, Client, Request};
use crate::frame;
use crate::local::LocalTasks;
use crate::table::{AttemptId, Task};

/// What the predecessor sends first. The control socket and the TCP listeners follow.
#[derive(Serialize, Deserialize)]
struct State {
    #[serde(rename = "saved")]
    saved: Saved,
    tasks: Vec<Task>,
    #[serde(rename = "draining")]
    draining: BTreeSet<AttemptId>,
    listeners: usize,
}

/// What a proxy starts with.
pub(super) struct Inheritance {
    pub(super) saved: Saved,
    pub(super) control: UnixListener,
    pub(super) sockets: HashMap<SocketAddr, TcpListener>,
    pub(super) predecessor: Option<Predecessor>,
}

impl Inheritance {
    pub(super) fn from_disk(dir: &Path) -> io::Result<Inheritance> {
        berth_durable::remove_file(&dir.join(control::SOCKET))?;
        let control = control::with_socket_path(dir, UnixListener::bind)?;
        control.set_nonblocking(true)?;
        Ok(Inheritance { saved: Saved::load(dir), control, sockets: HashMap::new(), predecessor: None })
    }
}

#[derive(Debug)]
pub(super) struct Predecessor(UnixStream);

impl Predecessor {
    pub(super) fn confirm(&mut self) -> io::Result<()> {
        self.0.write_all(&[0])
    }

    /// Waits until the predecessor closes the connection, after which it no longer connects to local tasks.
    pub(super) async fn retired(mut self) {
        if let Ok(Err(error)) = spawn_blocking(move || self.0.read_to_end(&mut Vec::new())).await {
            tracing::warn!(%error, "the previous proxy has not retired; stop that process");
        }
    }
}

/// Asks the running proxy, if there is one, for its state, and copies its tasks into `local`.
pub(super) fn request(dir: &Path, local: &LocalTasks) -> io::Result<Option<Inheritance>> {
    let mut stream = match Client::new(dir).send(&Request::TakeOver) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        sent => sent?,
    };

    let State { saved, tasks, draining, listeners } =
        frame::read_blocking(&mut stream, control::MESSAGE_BYTES_MAX)?;
    local.replace(tasks);
    for attempt in draining {
        local.drain(attempt);
    }

    let control = receive_socket(&stream)?.into();
    let mut sockets = HashMap::new();
    for _ in 0..listeners {
        let listener = TcpListener::from(receive_socket(&stream)?);
        sockets.insert(listener.local_addr()?, listener);
    }

    Ok(Some(Inheritance { saved, control, sockets, predecessor: Some(Predecessor(stream)) }))
}

/// Answers [`request`], and returns the connection once the successor has confirmed.
pub(super) async fn hand_over(server: &Server, stream: tokio::net::UnixStream) -> io::Result<UnixStream> {
    let Server { proxy, control, listeners, .. } = server;
    let state = State {
        saved: Saved { table: proxy.routes.load().table.clone(), ports: listeners.ports() },
        tasks: proxy.tasks.list(),
        draining: proxy.tasks.watch_draining().borrow().clone(),
        listeners: listeners.sockets().count(),
    };
    let sockets = [control.as_fd()].into_iter().chain(listeners.sockets());
    let sockets = sockets.map(|socket| socket.try_clone_to_owned()).collect::<io::Result<Vec<_>>>()?;

    let mut stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(control::TIMEOUT))?;
    stream.set_write_timeout(Some(control::TIMEOUT))?;

    spawn_blocking(move || {
        frame::write_blocking(&mut stream, &state)?;
        for socket in &sockets {
            send_socket(&stream, socket.as_fd())?;
        }

        // Wait for the successor's confirmation.
        stream.read_exact(&mut [0])?;
        Ok(stream)
    })
    .await?
}

fn send_socket(stream: &UnixStream, socket: BorrowedFd<'_>) -> io::Result<()> {
    let sockets = [socket];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&sockets));

    // On a stream socket, ancillary data must accompany at least one byte.
    sendmsg(stream, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn receive_socket(stream: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    recvmsg(stream, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;

    let socket = match ancillary.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(mut sockets)) => sockets.next(),
        _ => None,
    };
    socket.ok_or_else(|| io::Error::other("a socket is missing"))
}
