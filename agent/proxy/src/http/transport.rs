//! A client's connection under hyper, which by itself passes on neither a half-close nor a reset.

use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long a client may keep sending after the last response.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// A client's connection. It closes when the last clone is dropped.
#[derive(Clone)]
pub(super) struct ClientSocket(Arc<TcpStream>);

impl ClientSocket {
    pub(super) fn new(stream: TcpStream) -> ClientSocket {
        ClientSocket(Arc::new(stream))
    }

    /// Returns true if the client has closed its side, and all that it sent has been read. Only the task that reads may
    /// call this, because the socket has one waker for reading.
    pub(super) fn has_ended(&self, context: &mut Context<'_>) -> bool {
        matches!(self.0.poll_peek(context, &mut ReadBuf::new(&mut [0])), Poll::Ready(Ok(0) | Err(_)))
    }

    /// Completes when the connection is reset, or fails its keepalive probes.
    pub(super) async fn failed(&self) {
        let _ = self.0.ready(Interest::ERROR).await;
    }

    /// Chooses whether the connection ends with a reset. That also holds if this process is killed.
    pub(super) fn set_reset_on_close(&self, resets: bool) {
        let _ = SockRef::from(&*self.0).set_linger(resets.then_some(Duration::ZERO));
    }

    /// Closes in stages, because unread input causes a reset that can destroy the response (RFC 9112, section 9.6).
    pub(super) async fn close(mut self) {
        let socket = SockRef::from(&*self.0);
        if matches!(socket.linger(), Ok(None)) {
            let _ = socket.shutdown(Shutdown::Write);
            let _ = timeout(LINGER_MAX, tokio::io::copy(&mut self, &mut tokio::io::sink())).await;
        }
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.0.poll_read_ready(context))?;
            match self.0.try_read_buf(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.0.poll_write_ready(context))?;
            match self.0.try_write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(&*self.0).shutdown(Shutdown::Write))
    }
}
