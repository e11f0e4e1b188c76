//! Relays a TCP connection, so that each peer sees how the other has ended it. See tcp(7).
//!
//! A normal close becomes a normal close, and anything else a reset. Otherwise, half of an upload would look like
//! a complete one. Both sockets are therefore set to send a reset when they are closed, even by the death of the
//! relay, until the end of their data has been passed to them.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddrV4, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, connect, setsockopt, socket, sockopt};

use crate::sys;

const CLIENT: usize = 0;
const CONTAINER: usize = 1;
/// How long a reset waits for the data that preceded it, such as an error response, to be delivered.
const RESET_DELAY_MAX: Duration = Duration::from_secs(2);

pub(super) struct Connection {
    /// The sockets to the client and to the container.
    ends: [TcpStream; 2],
    /// Whether more data can come from each end.
    is_open: [bool; 2],
    is_connected: bool,
    failure: Option<Failure>,
}

/// The first error of a connection.
struct Failure {
    end: usize,
    /// True if that end had closed normally before, so that its data is complete.
    had_closed: bool,
    /// When the other end is reset at the latest.
    deadline: Instant,
}

/// The state of a connection, which says when it needs another call of [`Connection::transfer`].
pub(super) enum State {
    Ready,
    /// It waits for an event on one of its sockets.
    Blocked,
    /// It must be polled, because no event reports that data has been delivered.
    Resetting,
    Closed,
}

impl Connection {
    /// Starts to connect an accepted client to the container. The events of both sockets carry `id`.
    pub(super) fn open(
        client: TcpStream,
        target: SocketAddrV4,
        epoll: &Epoll,
        id: u64,
    ) -> io::Result<Connection> {
        set_reset_on_close(&client, true)?;
        client.set_nonblocking(true)?;
        setsockopt(&client, sockopt::KeepAlive, &true)?;

        let container =
            TcpStream::from(socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_NONBLOCK, None)?);
        set_reset_on_close(&container, true)?;
        match connect(container.as_raw_fd(), &SockaddrIn::from(target)) {
            Ok(()) | Err(nix::Error::EINPROGRESS) => {}
            Err(errno) => return Err(errno.into()),
        }

        let ends = [client, container];
        for end in &ends {
            end.set_nodelay(true)?;
            epoll.add(
                end,
                EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET, id),
            )?;
        }
        Ok(Connection { ends, is_open: [true; 2], is_connected: false, failure: None })
    }

    /// Returns true if closing the connection could cost the client data that the container has sent.
    pub(super) fn is_replying(&self) -> bool {
        self.is_open[CONTAINER] || self.failure.is_some()
    }

    /// Takes note of an error on a socket that `transfer` may be neither reading nor writing.
    pub(super) fn check_errors(&mut self) {
        for end in [CLIENT, CONTAINER] {
            if let Ok(Some(error)) = self.ends[end].take_error() {
                self.fail(end, &error);
            }
        }
    }

    /// Copies at most one buffer in each direction.
    pub(super) fn transfer(&mut self, buffer: &mut [u8]) -> State {
        self.is_connected = self.is_connected || self.ends[CONTAINER].peer_addr().is_ok();
        if !self.is_connected && self.failure.is_none() {
            return State::Blocked;
        }

        let mut has_copied = false;
        for from in [CLIENT, CONTAINER] {
            has_copied |= self.is_open[from] && self.copy(from, buffer);
        }

        let is_drained = self.is_open == [false; 2];
        match &self.failure {
            _ if has_copied => State::Ready,
            None if is_drained => State::Closed,
            None => State::Blocked,
            Some(failure) => {
                let is_delivered = sys::unacknowledged_bytes(self.ends[1 - failure.end].as_fd()) == 0;
                let is_late = Instant::now() >= failure.deadline;
                if (is_drained && is_delivered) || is_late { State::Closed } else { State::Resetting }
            }
        }
    }

    /// Copies as much as the other end accepts at once, and returns whether that was anything. The rest stays in
    /// the kernel, so a connection needs no buffer.
    fn copy(&mut self, from: usize, buffer: &mut [u8]) -> bool {
        let to = 1 - from;
        let peeked = self.ends[from].peek(buffer);
        let Some(available) = self.check(from, peeked) else { return false };
        if available == 0 {
            self.forward_close(from);
            return false;
        }

        let written = self.ends[to].write(&buffer[..available]);
        let Some(written) = self.check(to, written) else { return false };
        let consumed = self.ends[from].read_exact(&mut buffer[..written]);
        self.check(from, consumed).is_some()
    }

    fn forward_close(&mut self, from: usize) {
        self.is_open[from] = false;

        // A socket reports a reset only once, and from then on looks as if it had been closed.
        if self.failure.as_ref().is_some_and(|failure| !failure.had_closed) {
            return;
        }
        let to = &self.ends[1 - from];
        let closed = set_reset_on_close(to, false).and_then(|()| to.shutdown(Shutdown::Write));
        self.check(1 - from, closed);
    }

    /// Returns the result of a call on one end, unless it has failed or would have blocked.
    fn check<T>(&mut self, end: usize, result: io::Result<T>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => self.fail(end, &error),
        }
        None
    }

    /// Stops sending to an end. What it has sent before is still forwarded.
    fn fail(&mut self, end: usize, error: &io::Error) {
        self.is_open[1 - end] = false;
        self.failure.get_or_insert(Failure {
            end,
            had_closed: error.kind() == io::ErrorKind::BrokenPipe,
            deadline: Instant::now() + RESET_DELAY_MAX,
        });
    }
}

/// See `SO_LINGER` in socket(7).
fn set_reset_on_close(socket: &TcpStream, resets: bool) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::Linger, &libc::linger { l_onoff: resets.into(), l_linger: 0 })?)
}
