//! Balances HTTP/1 requests, as a gateway in the sense of RFC 9110, section 7.6. Bodies are streamed.
//!
//! A request goes to another instance only if none of it was written, or once if it has a safe method and no body.

pub(crate) mod pool;

use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Empty, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::time::Instant;

use self::pool::{Checkout, RequestBody};
use crate::balancer::{self, WAIT_MAX};
use crate::frontend::Caller;
use crate::limits::GaugeGuard;
use crate::socket;

/// Bounds each buffer of a connection, and so the size of a message's headers.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Longer than the idle timeouts of common clients and load balancers, so that they close first.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

type Reply = Response<Either<ResponseBody, Full<Bytes>>>;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("no instance is available")]
    Unavailable,
    #[error("the instance did not answer: {0}")]
    Instance(#[source] hyper::Error),
    #[error("the instance switched protocols without being asked to")]
    UnexpectedUpgrade,
    #[error("CONNECT requires a port with `protocol: tcp`")]
    Connect,
}

impl Error {
    fn reply(&self) -> Reply {
        let mut reply = Response::new(Either::Right(format!("cannot forward the request: {self}\n").into()));
        *reply.status_mut() = match self {
            Error::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Error::Instance(_) | Error::UnexpectedUpgrade => StatusCode::BAD_GATEWAY,
            Error::Connect => StatusCode::NOT_IMPLEMENTED,
        };
        reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        reply.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        reply
    }
}

pub(crate) async fn serve(caller: Caller, stream: TcpStream, from: IpAddr) {
    let caller = &Arc::new(caller);
    let from = &HeaderValue::try_from(from.to_string()).expect("an IP address is printable ASCII");
    let service = service_fn(|request| async move {
        caller.traffic.requests.fetch_add(1, Ordering::Relaxed);
        Ok::<_, Infallible>(forward(caller, from, request).await.unwrap_or_else(|error| {
            tracing::debug!(service = caller.traffic.service.name, %error, "cannot forward a request");
            caller.traffic.failures.fetch_add(1, Ordering::Relaxed);
            error.reply()
        }))
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_IDLE_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .title_case_headers(true)
        .writev(false)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection.with_upgrades());
    if caller.proxy.retired.child_token().run_until_cancelled(connection.as_mut()).await.is_none() {
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}

async fn forward(
    caller: &Arc<Caller>,
    from: &HeaderValue,
    mut request: Request<Incoming>,
) -> Result<Reply, Error> {
    if request.method() == Method::CONNECT {
        return Err(Error::Connect);
    }
    let active = caller.traffic.active.hold();
    let client_upgrade = request.extensions_mut().remove::<OnUpgrade>();
    *request.version_mut() = Version::HTTP_11;
    let headers = request.headers_mut();
    remove_hop_by_hop(headers, client_upgrade.is_some());
    // hyper sends `100 Continue` when the body is first read.
    headers.remove(EXPECT);
    headers.entry(HOST).or_insert(HeaderValue::from_static(""));
    append_forwarded_for(headers, from);

    let (mut response, checkout) = send(caller, request).await?;
    let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    *response.version_mut() = Version::HTTP_11;
    remove_hop_by_hop(response.headers_mut(), is_upgrade);
    if is_upgrade {
        let client = client_upgrade.ok_or(Error::UnexpectedUpgrade)?;
        caller.proxy.spawn_connection(relay_upgraded(client, upgrade::on(&mut response), checkout, active));
        return Ok(response.map(|_| Either::Right(Full::default())));
    }
    // Unlike closing an idle connection, this cannot cross the client's next request.
    if caller.proxy.replaced.is_cancelled() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response.map(|body| Either::Left(ResponseBody { body, checkout: Some(checkout), _active: active })))
}

async fn send(
    caller: &Arc<Caller>,
    request: Request<Incoming>,
) -> Result<(Response<Incoming>, Checkout), Error> {
    let (head, body) = request.into_parts();
    let is_repeatable = head.method.is_safe() && body.is_end_stream();
    let mut copy = is_repeatable.then(|| Request::from_parts(head.clone(), RequestBody::Right(Empty::new())));
    let mut request = Request::from_parts(head, RequestBody::Left(body));
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let checkout = balancer::acquire(caller, deadline, |backend| Checkout::open(caller, backend));
        let mut checkout = checkout.await.ok_or(Error::Unavailable)?;
        match checkout.send(request).await {
            Ok(response) => return Ok((response, checkout)),
            Err(mut error) => {
                let again = error.take_message().or_else(|| copy.take());
                request = again.ok_or_else(|| Error::Instance(error.into_error()))?;
            }
        }
    }
}

async fn relay_upgraded(client: OnUpgrade, instance: OnUpgrade, mut checkout: Checkout, _active: GaugeGuard) {
    if let (Ok(instance), Ok(client)) = (checkout.drive_until(instance).await, client.await) {
        let _ = socket::copy(&mut TokioIo::new(client), &mut TokioIo::new(instance), checkout.lease().lost())
            .await;
    }
}

/// Removes the fields that concern only one connection. `Transfer-Encoding` stays, because hyper applies it again.
fn remove_hop_by_hop(headers: &mut HeaderMap, is_upgrade: bool) {
    let options: Vec<HeaderValue> = headers.get_all(CONNECTION).iter().cloned().collect();
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    // An upgrade joins the two connections, so its options are meant for the other end.
    if is_upgrade {
        return;
    }
    for name in options.iter().filter_map(|list| list.to_str().ok()).flat_map(|list| list.split(',')) {
        headers.remove(name.trim());
    }
    for name in [&CONNECTION, &KEEP_ALIVE, &UPGRADE] {
        headers.remove(name);
    }
}

/// Writes a single field, because many servers read only the first, which a client could forge.
fn append_forwarded_for(headers: &mut HeaderMap, from: &HeaderValue) {
    let mut value = from.clone();
    if headers.contains_key(&FORWARDED_FOR) {
        let all: Vec<_> =
            headers.get_all(&FORWARDED_FOR).iter().chain([from]).map(HeaderValue::as_bytes).collect();
        value = HeaderValue::try_from(all.join(&b", "[..])).unwrap_or(value);
    }
    headers.insert(&FORWARDED_FOR, value);
}

/// Drives the instance's connection while the body is read, and then returns it to its pool.
struct ResponseBody {
    body: Incoming,
    checkout: Option<Checkout>,
    _active: GaugeGuard,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        if let Some(checkout) = &mut self.checkout {
            checkout.drive(context);
        }
        Pin::new(&mut self.body).poll_frame(context)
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

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use http_body_util::BodyExt as _;

    use super::*;

    async fn rewrite(mut request: Request<Incoming>) -> hyper::Result<Response<Empty<Bytes>>> {
        remove_hop_by_hop(request.headers_mut(), false);
        append_forwarded_for(request.headers_mut(), &HeaderValue::from_static("127.0.0.1"));
        request.into_body().collect().await?;
        Ok(Response::new(Empty::new()))
    }

    #[test]
    fn hostile_http_requests_are_safe() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let valid = [
            "GET /a?b HTTP/1.1\r\nHost: web\r\nX-Forwarded-For: a\r\nConnection: close, x-hop1\r\n\r\n",
            "POST / HTTP/1.1\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        ];
        berth_fuzz::check_parser(&valid, |text| {
            let stream = TokioIo::new(tokio::io::join(Cursor::new(text.to_owned()), tokio::io::sink()));
            let mut builder = http1::Builder::new();
            builder.half_close(true).max_buf_size(BUFFER_BYTES_MAX);
            runtime.block_on(builder.serve_connection(stream, service_fn(rewrite))).is_ok()
        });
    }
}
