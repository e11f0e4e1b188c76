//! TCP socket options, and copying between two connections.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_util::either::Either;

pub(crate) const BACKLOG: i32 = 4_096;
/// The size of a full TLS record.
const BUFFER_BYTES: usize = 16 << 10;
/// The receive buffer of a socket that leads to a task. Linux doubles it, and would otherwise let it grow to megabytes,
/// which gains nothing within one host.
const TASK_RECEIVE_BYTES: usize = 64 << 10;
/// How much a socket may queue for a peer that does not read. Data in flight does not count, so distant peers are no slower.
const UNSENT_BYTES_MAX: u32 = 32 << 10;
/// How long a failed write waits for the data that the other end sent before it closed.
const WRITE_ERROR_DELAY: Duration = Duration::from_secs(2);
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

/// Converts the IPv4-mapped address of a dual-stack socket to IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    (address.ip().to_canonical(), address.port()).into()
}

/// Closes a connection with a RST, so that the other end cannot mistake a failure for the end of the data.
pub(crate) fn reset(stream: TcpStream) {
    let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
}

/// Copies in both directions until both have ended. If either fails or `abort` completes, both ends see an error.
pub(crate) async fn relay(mut client: Stream, mut server: Stream, abort: impl Future<Output = ()>) {
    if copy(&mut client, &mut server, abort).await.is_err() {
        abort_stream(client);
        abort_stream(server);
    }
}

/// Closes a connection so that the other end sees an error. With TLS, the missing `close_notify` is the error.
pub(crate) fn abort_stream(stream: Stream) {
    if let Either::Left(plain) = stream {
        reset(plain);
    }
}

/// Delays the error of a write, so that what the other end has already sent is read first. A server that rejects an
/// upload answers and closes, and the next write would otherwise discard its answer (RFC 9112, section 9.6).
pub(crate) struct ReadFirst<S> {
    pub(crate) stream: S,
    failure: Option<(io::ErrorKind, Pin<Box<Sleep>>)>,
}

impl<S: Unpin> ReadFirst<S> {
    pub(crate) fn new(stream: S) -> ReadFirst<S> {
        ReadFirst { stream, failure: None }
    }

    fn poll_output<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let (kind, delay) = match &mut self.failure {
            Some(failure) => failure,
            None => match ready!(operation(Pin::new(&mut self.stream), context)) {
                Ok(done) => return Poll::Ready(Ok(done)),
                Err(error) => self.failure.insert((error.kind(), Box::pin(sleep(WRITE_ERROR_DELAY)))),
            },
        };
        delay.as_mut().poll(context).map(|()| Err((*kind).into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadFirst<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        let is_reset = match &read {
            // The kernel reports a reset only once, so after the write it looks like the end of the data.
            Ok(()) => {
                buffer.remaining() == space
                    && matches!(self.failure, Some((io::ErrorKind::ConnectionReset, _)))
            }
            // This is how a tunnel with TLS passes on a reset.
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        Poll::Ready(if is_reset { Err(io::ErrorKind::ConnectionReset.into()) } else { read })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadFirst<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(context, S::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(context, S::poll_shutdown)
    }
}

pub(crate) async fn copy<S: AsyncRead + AsyncWrite + Unpin>(
    client: &mut S,
    server: &mut S,
    abort: impl Future<Output = ()>,
) -> io::Result<()> {
    let client = &mut ReadFirst::new(client);
    let server = &mut ReadFirst::new(server);
    tokio::select! {
        copied = copy_bidirectional_with_sizes(client, server, BUFFER_BYTES, BUFFER_BYTES) => copied.map(drop),
        () = abort => Err(io::ErrorKind::ConnectionAborted.into()),
    }
}
