//! The body of a response, on its way from an instance to a client.

use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Incoming, SizeHint};

use super::checkout::Checkout;
use crate::limits::GaugeGuard;
use crate::pool::body::NextFrame;

/// Drives the instance's connection while the body is read, and then returns it to its pool.
pub(super) struct ResponseBody {
    body: Incoming,
    checkout: Option<Checkout>,
    /// A read error that the next poll returns.
    error: Option<hyper::Error>,
    _active: GaugeGuard,
}

impl ResponseBody {
    pub(super) fn new(body: Incoming, checkout: Checkout, active: GaugeGuard) -> ResponseBody {
        ResponseBody { body, checkout: Some(checkout), error: None, _active: active }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        let ResponseBody { body, checkout: Some(checkout), error, .. } = self.get_mut() else {
            return Poll::Ready(None);
        };
        if let Some(error) = error.take() {
            return Poll::Ready(Some(Err(error)));
        }

        checkout.drive(context);
        match ready!(Pin::new(body).poll_frame(context)) {
            Some(Err(failure)) => {
                let cause = failure.source().and_then(|cause| cause.downcast_ref::<io::Error>());
                if cause.is_some_and(|cause| cause.kind() == io::ErrorKind::ConnectionReset) {
                    checkout.client.set_reset_on_close(true);
                }

                // An error makes hyper discard what it has buffered, so it gets a turn to write that first.
                *error = Some(failure);
                context.waker().wake_by_ref();
                Poll::Pending
            }
            frame => Poll::Ready(frame),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if let Some(checkout) = self.checkout.take() {
            checkout.release();
        }
    }
}
