//! Balances HTTP/1 requests, as a gateway in the sense of RFC 9110, section 7.6. Bodies are streamed.
//!
//! The frontend calls `serve` for each client connection to a service port that speaks HTTP. Each request is
//! balanced separately: `send` picks an instance of the service and gets a connection to it (a `Checkout`),
//! which the response body then holds.
//!
//! A failed request is retried only if that cannot repeat a side effect: either none of it was written, or it
//! has a safe method such as GET and no body. In the second case it is retried only once.
//!
//! When a new proxy process takes over, this one winds down in two stages. Once it is `replaced`, responses
//! carry `Connection: close`. Once it is `retired`, idle connections are closed too.

mod body;
mod checkout;
mod transport;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::{Body, Incoming};
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue, TE,
    TRANSFER_ENCODING, UPGRADE,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use self::body::ResponseBody;
use self::checkout::Checkout;
use self::transport::ClientSocket;
use crate::balancer::{self, Caller, WAIT_MAX};
use crate::limits::GaugeGuard;
use crate::pool::body::RequestBody;
use crate::pool::transport::InstanceSocket;
use crate::pool::{BUFFER_BYTES_MAX, HEADERS_MAX};
use crate::socket;

/// How long a new connection may take to send the headers of its first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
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

/// A client's connection, as its requests see it.
struct Session {
    caller: Arc<Caller>,
    client: ClientSocket,
    /// The client's entry in `X-Forwarded-For`.
    from: HeaderValue,
    has_request: AtomicBool,
    is_upgraded: AtomicBool,
}

pub(crate) async fn serve(caller: Caller, stream: TcpStream) {
    let from = caller.source.addresses().map(|addresses| addresses.client.ip().to_string());
    let session = Session {
        caller: Arc::new(caller),
        client: ClientSocket::new(stream),
        from: HeaderValue::try_from(from.unwrap_or_default()).expect("an IP address is printable ASCII"),
        has_request: AtomicBool::new(false),
        is_upgraded: AtomicBool::new(false),
    };

    let stays_silent = async {
        sleep(FIRST_REQUEST_TIMEOUT).await;
        !session.has_request.load(Ordering::Relaxed)
    };
    let served = tokio::select! {
        biased;
        served = serve_requests(&session) => served,
        () = session.client.failed() => return,
        true = stays_silent => return,
    };

    // After an upgrade, the connection belongs to `relay_upgraded`.
    if session.is_upgraded.load(Ordering::Relaxed) {
        return;
    }

    // Every response was complete, so cancel the reset that `forward` may have armed to signal a truncated
    // one.
    if served.is_ok() {
        session.client.set_reset_on_close(false);
    }
    session.client.close().await;
}

async fn serve_requests(session: &Session) -> hyper::Result<()> {
    let caller = &session.caller;
    let service = service_fn(|request| async move {
        session.has_request.store(true, Ordering::Relaxed);
        caller.traffic.requests.fetch_add(1, Ordering::Relaxed);
        Ok::<_, Infallible>(forward(session, request).await.unwrap_or_else(|error| {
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
        .preserve_header_case(true)
        .max_headers(HEADERS_MAX)
        .auto_date_header(false)
        .half_close(true)
        .writev(false)
        .serve_connection(TokioIo::new(session.client.clone()), service);
    let mut connection = pin!(connection.with_upgrades());
    if let Some(served) = caller.proxy.retired.child_token().run_until_cancelled(connection.as_mut()).await {
        return served;
    }

    // A successor has taken over, so close after the request in progress.
    connection.as_mut().graceful_shutdown();
    connection.await
}

async fn forward(session: &Session, mut request: Request<Incoming>) -> Result<Reply, Error> {
    let Session { caller, client, from, .. } = session;
    if request.method() == Method::CONNECT {
        return Err(Error::Connect);
    }

    let active = caller.traffic.active.hold();
    let client_upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let is_http_10 = request.version() == Version::HTTP_10;
    let has_body = !request.body().is_end_stream();

    *request.version_mut() = Version::HTTP_11;
    let headers = request.headers_mut();
    remove_hop_by_hop(headers, client_upgrade.is_some());
    // HTTP/1.0 has no interim responses (RFC 9110, section 10.1.1).
    if is_http_10 {
        headers.remove(EXPECT);
    }
    headers.entry(HOST).or_insert(HeaderValue::from_static(""));
    append_forwarded_for(headers, from);

    let (mut response, checkout) = send(session, request).await?;
    let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    // The instance may not read the rest of a body that it has rejected, and then no other request can follow it.
    let rejects_body = has_body && response.status().as_u16() >= 400 && closes_connection(&response);

    *response.version_mut() = Version::HTTP_11;
    remove_hop_by_hop(response.headers_mut(), is_upgrade);

    if is_upgrade {
        let client = client_upgrade.ok_or(Error::UnexpectedUpgrade)?;
        session.is_upgraded.store(true, Ordering::Relaxed);
        caller.proxy.spawn_connection(relay_upgraded(client, upgrade::on(&mut response), checkout, active));
        return Ok(response.map(|_| Either::Right(Full::default())));
    }

    // HTTP/1.0 has no chunked encoding, so a body of unknown length ends when the connection closes. If the
    // instance failed midway, a normal close would make the truncated body look complete. The socket is
    // therefore set to send a TCP reset, until `serve` knows that the response was sent in full.
    let ends_by_closing = is_http_10 && response.body().size_hint().exact().is_none();
    if ends_by_closing {
        client.set_reset_on_close(true);
    }

    // Tell the client if this is the connection's last response. A replaced proxy sheds its clients this way,
    // because closing an idle connection could race with the client's next request and make that fail.
    if ends_by_closing || rejects_body || caller.proxy.replaced.is_cancelled() {
        // hyper would otherwise announce keep-alive to an HTTP/1.0 client that has asked for it.
        if is_http_10 {
            *response.version_mut() = Version::HTTP_10;
        }
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }

    Ok(response.map(|body| Either::Left(ResponseBody::new(body, checkout, active))))
}

fn closes_connection(response: &Response<Incoming>) -> bool {
    if response.version() == Version::HTTP_10 {
        return true;
    }

    let lists = response.headers().get_all(CONNECTION).iter().filter_map(|list| list.to_str().ok());
    let mut options = lists.flat_map(|list| list.split(','));
    options.any(|option| option.trim().eq_ignore_ascii_case("close"))
}

/// Sends a request to an instance, and to another one if that fails and a repetition is safe.
async fn send(
    Session { caller, client, .. }: &Session,
    request: Request<Incoming>,
) -> Result<(Response<Incoming>, Checkout), Error> {
    let (head, body) = request.into_parts();
    let is_repeatable = head.method.is_safe() && body.is_end_stream();
    let mut copy = is_repeatable.then(|| RequestBody::attach(head.clone(), None));
    let mut request = RequestBody::attach(head, Some(body));

    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let checkout = balancer::acquire(caller, deadline, |backend| Checkout::open(caller, client, backend));
        let mut checkout = checkout.await.ok_or(Error::Unavailable)?;
        let mut error = match checkout.send(request).await {
            Ok(response) => return Ok((response, checkout)),
            Err(error) => error,
        };

        // hyper returns a request of which nothing was written.
        if let Some(unsent) = error.take_message() {
            request = unsent;
            continue;
        }

        // The instance may have seen the request, so only a repeatable one has a copy to send. Do not send it
        // if the client has shut down its sending side: the instance may have taken that for a cancellation,
        // and dropped the request on purpose.
        match copy.take() {
            Some(repeated) if !checkout.is_half_closed() => request = repeated,
            Some(_) | None => return Err(Error::Instance(error.into_error())),
        }
    }
}

/// Copies bytes in both directions after a `101 Switching Protocols`. A failure aborts both connections.
async fn relay_upgraded(client: OnUpgrade, instance: OnUpgrade, mut checkout: Checkout, _active: GaugeGuard) {
    let Ok(mut instance) = checkout.drive_until(instance).await.map(TokioIo::new) else { return };
    let Ok(mut client) = client.await.map(TokioIo::new) else { return };

    if socket::copy(&mut client, &mut instance, checkout.lease().lost()).await.is_err() {
        checkout.client.set_reset_on_close(true);
        if let Ok(parts) = instance.into_inner().downcast::<TokioIo<InstanceSocket>>() {
            parts.io.into_inner().abort();
        }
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
        // Trailers and transfer codings pass through, so the instance must know which the client accepts.
        if TE != name.trim() {
            headers.remove(name.trim());
        }
    }
    for name in [&CONNECTION, &KEEP_ALIVE, &UPGRADE] {
        headers.remove(name);
    }
}

/// Adds the client's address to `X-Forwarded-For`, and merges all such fields into one. Many servers read
/// only the first field, so with a separate one they would see only what the client itself has claimed.
fn append_forwarded_for(headers: &mut HeaderMap, from: &HeaderValue) {
    let mut value = from.clone();
    if headers.contains_key(&FORWARDED_FOR) {
        let all: Vec<_> =
            headers.get_all(&FORWARDED_FOR).iter().chain([from]).map(HeaderValue::as_bytes).collect();
        value = HeaderValue::try_from(all.join(&b", "[..])).unwrap_or(value);
    }
    headers.insert(&FORWARDED_FOR, value);
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use http_body_util::{BodyExt as _, Empty};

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
