//! An instance's connection under hyper, which by itself passes on neither a half-close nor a reset.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::socket::{ReadFirst, Stream};

/// A connection to an instance.
pub(crate) struct InstanceSocket {
    stream: ReadFirst<Stream>,
    /// Once this is set, the next flush closes the sending side. hyper flushes whenever it is polled and has written all.
    half_close: Arc<AtomicBool>,
    is_shut_down: bool,
}

impl InstanceSocket {
    pub(crate) fn new(stream: Stream, half_close: Arc<AtomicBool>) -> InstanceSocket {
        InstanceSocket { stream: ReadFirst::new(stream), half_close, is_shut_down: false }
    }

    pub(crate) fn abort(self) {
        crate::socket::abort_stream(self.stream.stream);
    }
}

impl AsyncRead for InstanceSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for InstanceSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.half_close.load(Ordering::Relaxed) {
            return self.poll_shutdown(context);
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut_down {
            // If the instance has closed already, reading shows how.
            let _ = ready!(Pin::new(&mut self.stream.stream).poll_shutdown(context));
            self.is_shut_down = true;
        }
        Poll::Ready(Ok(()))
    }
}
