//! A stream that enforces the limits, for servers that own their connections and offer no way to close one.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Connection;

/// A connection's stream. Reads and writes fail, even pending ones, once the connection must be closed.
pub struct Guarded<S> {
    stream: S,
    connection: Connection,
    /// `None` once the connection is authenticated or closed.
    settled: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// Number of bytes that may still be read before authentication. The last read can exceed it.
    read_budget: usize,
}

impl<S> Guarded<S> {
    pub(crate) fn new(stream: S, connection: Connection, read_budget: usize) -> Guarded<S> {
        let watched = connection.clone();
        let settled = Box::pin(async move { watched.settled().await });
        Guarded { stream, connection, settled: Some(settled), read_budget }
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Fails if the connection is closed. While it is unauthenticated, arranges a wakeup for when that changes.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.settled.take_if(|settled| settled.as_mut().poll(context).is_ready());
        if self.settled.is_some() || self.connection.is_authenticated() {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection did not authenticate"))
        }
    }
}

impl<S> fmt::Debug for Guarded<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guarded").field("source", &self.connection.source()).finish_non_exhaustive()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        if self.settled.is_some() && self.read_budget == 0 {
            // Wait rather than fail: these bytes may be the body of a request whose headers are being checked.
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.read_budget = self.read_budget.saturating_sub(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
