//! The body of a request, on its way from a client to an instance.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::EXPECT;
use hyper::http::request::Parts;
use hyper::{Request, StatusCode};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::limits::GaugeGuard;

/// How long a body waits for an instance that may ignore `Expect`. curl waits as long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type NextFrame = Poll<Option<hyper::Result<Frame<Bytes>>>>;

pub(crate) struct RequestBody {
    body: Option<Incoming>,
    /// hyper sends `100 Continue` when the body is first read, so that waits until the instance has sent its own.
    permission: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// Released when hyper has taken the whole request, and drops the body.
    pub(crate) sending: Option<GaugeGuard>,
}

impl RequestBody {
    pub(crate) fn attach(head: Parts, body: Option<Incoming>) -> Request<RequestBody> {
        let mut request = Request::from_parts(head, RequestBody { body, permission: None, sending: None });
        if request.headers().contains_key(EXPECT) {
            let continued = CancellationToken::new();
            let waiting = continued.clone().cancelled_owned();
            request.body_mut().permission = Some(Box::pin(async {
                let _ = timeout(CONTINUE_TIMEOUT, waiting).await;
            }));
            hyper::ext::on_informational(&mut request, move |response| {
                if response.status() == StatusCode::CONTINUE {
                    continued.cancel();
                }
            });
        }
        request
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        if let Some(permission) = &mut self.permission {
            ready!(permission.as_mut().poll(context));
            self.permission = None;
        }
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}
