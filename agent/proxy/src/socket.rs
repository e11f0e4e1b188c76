//! TCP socket options, and copying between two connections.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio_util::either::Either;

pub(crate) const BACKLOG: i32 = 4_096;
/// The size of a full TLS record.
const BUFFER_BYTES: usize = 16 << 10;
/// The receive buffer of a socket that leads to a task. Linux doubles it, and would otherwise let it grow to megabytes,
/// which gains nothing within one host.
const TASK_RECEIVE_BYTES: usize = 64 << 10;
/// How much a socket may queue for a peer that does not read. Data in flight does not count, so distant peers are no slower.
const UNSENT_BYTES_MAX: u32 = 32 << 10;
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// A plain or an encrypted connection.
pub(crate) type Stream = Either<TcpStream, berth_tls::Stream>;

pub(crate) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    // Accepted connections inherit these options.
    configure(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Disables Nagle's algorithm and enables keepalives, because a deleted network namespace sends no FIN.
pub(crate) fn configure(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.set_tcp_keepalive(&KEEPALIVE)
}

/// Limits what a task on this node can queue in a socket, or in those that a listener accepts.
pub(crate) fn configure_for_task(socket: &Socket) -> io::Result<()> {
    socket.set_recv_buffer_size(TASK_RECEIVE_BYTES)
}

/// Returns the address that the client connected to, before any NAT.
pub(crate) fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    match SockRef::from(stream).original_dst_v4() {
        Ok(address) => address.as_socket(),
        Err(_) => stream.local_addr().ok(),
    }
}

/// Closes a connection with a RST, so that the other end cannot mistake a failure for the end of the data.
pub(crate) fn reset(stream: TcpStream) {
    let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
}

/// Copies in both directions until both have ended. If either fails or `abort` completes, both ends see an error.
pub(crate) async fn relay(mut client: Stream, mut server: Stream, abort: impl Future<Output = ()>) {
    if copy(&mut client, &mut server, abort).await.is_err() {
        for stream in [client, server] {
            // With TLS, the missing `close_notify` is the error.
            if let Either::Left(plain) = stream {
                reset(plain);
            }
        }
    }
}

pub(crate) async fn copy<S: AsyncRead + AsyncWrite + Unpin>(
    client: &mut S,
    server: &mut S,
    abort: impl Future<Output = ()>,
) -> io::Result<()> {
    tokio::select! {
        copied = copy_bidirectional_with_sizes(client, server, BUFFER_BYTES, BUFFER_BYTES) => copied.map(drop),
        () = abort => Err(io::ErrorKind::ConnectionAborted.into()),
    }
}
