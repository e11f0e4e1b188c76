//! Tower middleware that confines each client request to its tenant's share of this server (`docs/design/placement.md#shares`).
//!
//! ```text
//!   request ──> take slots ──> receive the message ──> handler ──> response frames ──> connection
//!                                                      └── on the tenant's threads ──┘
//! ```
//! Decoding, the handler and encoding all run on the threads that [`Account::run`] grants, so no method needs
//! protection of its own. Public methods, agents and joining machines take slots too, but stay on the runtime's
//! threads ([`inline`]).
//!
//! A *share* is a set of limits that keeps one tenant from exhausting the server: on concurrent requests and
//! writes, buffered bytes, and threads. A *slot* is one unit of such a limit, held as a semaphore permit, and
//! an `Account` has the limits of one caller. A request waits for write and thread slots. If any other kind
//! is used up, the request fails with an error that tells the client when to retry.

mod account;
mod inline;
mod threads;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_proto::codec;
use futures_util::future::{BoxFuture, Either};
use futures_util::stream::{self, StreamExt as _};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use hyper::body::{Body as _, Frame};
use prost::bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::body::Body;
use tower_layer::Layer;
use tower_service::Service;
use tracing::Instrument as _;

use crate::auth::{Access, Action, Caller, PublicCaller, Role};
use crate::raft_log::views::Views;
use account::{Account, Accounts, Permit, Slot};

/// Operators' submissions skip this layer, because they are cheap, trusted and the most frequent request of all.
const SUBMIT: &str = "/berth.v1.Jobs/Submit";
/// The only method to which a client sends more than one message.
const EXEC: &str = "/berth.v1.Tasks/Exec";
/// Methods that relay a stream from a node. Flow control bounds their buffers.
const NODE_STREAMS: [&str; 3] = [EXEC, "/berth.v1.Logs/Read", "/berth.v1.Tasks/ReadFiles"];
/// The streams that an agent keeps open.
const AGENT_STREAMS: [&str; 2] = ["/berth.agent.v1.Agents/Session", "/berth.agent.v1.Agents/Logs"];

/// The size of a gRPC message's prefix: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;
/// The largest message that the services decode.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// A response frame up to this size is covered by its request's slot. The reply to a write is always that small, so
/// it is never refused after the write was applied.
const SMALL_FRAME_BYTES: usize = 16 << 10;
/// The number of frames buffered per response, which is enough for one message and the trailers.
const FRAMES_BUFFERED: usize = 2;
/// A stream gives up its thread after this many frames, even if it could continue.
const FRAMES_PER_TURN: usize = 16;

/// Applies the tenants' shares to every service below it. It must be below the auth middleware.
#[derive(Debug, Clone)]
pub struct SharesLayer(Arc<Server>);

#[derive(Debug)]
struct Server {
    views: Views,
    accounts: Accounts,
    tasks: Tasks,
}

impl SharesLayer {
    pub fn new(views: Views, tasks: Tasks) -> SharesLayer {
        SharesLayer(Arc::new(Server { views, accounts: Accounts::new(), tasks }))
    }
}

impl<S> Layer<S> for SharesLayer {
    type Service = SharesService<S>;

    fn layer(&self, inner: S) -> SharesService<S> {
        SharesService { server: Arc::clone(&self.0), inner }
    }
}

/// A service behind a [`SharesLayer`].
#[derive(Debug, Clone)]
pub struct SharesService<S> {
    server: Arc<Server>,
    inner: S,
}

impl<S> Service<Request<Body>> for SharesService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(exchange) = Exchange::of(&self.server, &request) else {
            return Either::Left(self.inner.call(request));
        };

        // Take the service that `poll_ready` was called on.
        let clone = self.inner.clone();
        let inner = std::mem::replace(&mut self.inner, clone);

        Either::Right(Box::pin(async move {
            let response = if exchange.is_inline {
                exchange.serve_inline(inner, request).await
            } else {
                exchange.serve(inner, request).await
            };
            Ok(response.unwrap_or_else(Status::into_http))
        }))
    }
}

/// One request and its response.
struct Exchange {
    account: Account,
    tasks: Tasks,
    is_write: bool,
    is_node_stream: bool,
    /// Whether the request stays on the runtime's threads.
    is_inline: bool,
}

impl Exchange {
    /// Returns `None` for a request that bypasses the shares.
    fn of(server: &Server, request: &Request<Body>) -> Option<Exchange> {
        let account_of = |caller: &Caller| server.accounts.of(&server.views.latest().state, caller);
        if let Some(PublicCaller(caller)) = request.extensions().get::<PublicCaller>() {
            return Some(Exchange {
                account: caller.as_ref().map_or_else(|| server.accounts.anonymous(), account_of),
                tasks: server.tasks.clone(),
                is_write: false,
                is_node_stream: false,
                is_inline: true,
            });
        }

        let access = request.extensions().get::<Access>()?;
        let path = request.uri().path();
        let is_inline = matches!(access.action(), Action::Serve | Action::JoinNode | Action::JoinServer);
        if access.caller().role == Role::Operator && (is_inline || path == SUBMIT) {
            return None;
        }

        let is_write = match access.action() {
            Action::Read | Action::Serve | Action::JoinNode | Action::JoinServer => false,
            Action::Submit | Action::Manage | Action::Operate => true,
        };
        Some(Exchange {
            account: account_of(access.caller()),
            tasks: server.tasks.clone(),
            is_write,
            is_node_stream: NODE_STREAMS.contains(&path) || AGENT_STREAMS.contains(&path),
            is_inline,
        })
    }

    fn take_slot(&self) -> Result<Arc<Permit>, Status> {
        let slot = if self.is_node_stream { Slot::NodeStream } else { Slot::Request };
        self.account.take(slot, 1).map(Arc::new)
    }

    /// Runs the handler on the tenant's threads, in a separate task. That task passes the response's head
    /// back through one channel and its body through another. Dropping the response cancels the task.
    async fn serve<S>(self, mut inner: S, request: Request<Body>) -> Result<Response<Body>, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Send + 'static,
        S::Future: Send,
    {
        let slot = self.take_slot()?;
        let (request, message) = receive(request, &self.account).await?;
        let write = if self.is_write { Some(self.account.wait_for(Slot::Write).await) } else { None };
        if self.tasks.token().is_cancelled() {
            return Err(stopping());
        }

        let (head_sender, head) = oneshot::channel();
        let (sender, frames) = mpsc::channel(FRAMES_BUFFERED);
        let account = self.account.clone();
        let tasks = self.tasks.clone();
        let client = sender.clone();

        let respond = async move {
            let Ok(response) = codec::charged(self.account.decoding_charge(), inner.call(request)).await;
            // The handler has returned, so release the permits for its message and its write.
            drop((message, write));

            let (parts, body) = response.into_parts();
            let has_body = !body.is_end_stream();
            if head_sender.send((parts, has_body)).is_ok() && has_body {
                self.forward(body, sender, &slot).await;
            }
        };
        let respond = respond.in_current_span();

        // The request has its own task, so that a client that stops reading cannot make it hold on to a thread.
        tasks.clone().spawn("api.request", OnFailure::Log, async move {
            tokio::select! {
                () = client.closed() => {}
                () = account.run(&tasks, respond) => {}
            }
        });

        let (parts, has_body) = head.await.map_err(|_| stopping())?;
        Ok(Response::from_parts(parts, if has_body { body_of(frames) } else { Body::empty() }))
    }

    /// Sends a response's frames until it ends or the server stops.
    async fn forward(&self, mut body: Body, frames: mpsc::Sender<Frame<Bytes>>, slot: &Arc<Permit>) {
        let forward = async {
            for number in 1.. {
                let Some(frame) = body.frame().await else { return };
                let frame =
                    frame.and_then(|frame| self.charge(frame, slot)).unwrap_or_else(|error| trailers(&error));
                let is_last = frame.is_trailers();
                if frames.send(frame).await.is_err() || is_last {
                    return;
                }

                if number % FRAMES_PER_TURN == 0 {
                    tokio::task::yield_now().await;
                }
            }
        };

        tokio::select! {
            biased;
            () = forward => {}
            () = self.tasks.stopping() => {}
        }
    }

    /// Attaches permits to a frame's data, so that they are held until the connection has sent it.
    ///
    /// Every frame holds the request's slot, and a large one also takes slots for its size. A client that
    /// does not read its responses thus exhausts its tenant's share instead of the server's memory.
    fn charge(&self, frame: Frame<Bytes>, slot: &Arc<Permit>) -> Result<Frame<Bytes>, Status> {
        let size = frame.data_ref().map_or(0, Bytes::len);
        let is_covered = size <= SMALL_FRAME_BYTES || self.is_node_stream;
        let permit = if is_covered { None } else { Some(self.account.take(Slot::ResponseKib, size >> 10)?) };

        Ok(frame
            .map_data(|data| Bytes::from_owner(Charged { data, _slot: Arc::clone(slot), _permit: permit })))
    }
}

/// The data of a response frame, with the permits that are released when the connection drops it.
struct Charged {
    data: Bytes,
    _slot: Arc<Permit>,
    _permit: Option<Permit>,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Buffers a request's first message, and returns the rebuilt request with the permit for that memory.
///
/// This happens before the request waits for a thread. Unread data would use up the HTTP/2 connection's flow
/// control window and block its other requests, which can be those of other tenants.
async fn receive(
    request: Request<Body>,
    account: &Account,
) -> Result<(Request<Body>, Option<Permit>), Status> {
    let is_unary = request.uri().path() != EXEC;
    let (parts, mut body) = request.into_parts();

    let mut received = Vec::new();
    let mut permit = None;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { break };
        received.extend_from_slice(&data);

        let Some([_, length @ ..]) = received.first_chunk::<PREFIX_BYTES>() else { continue };
        let length = u32::from_be_bytes(*length) as usize;
        if length > MESSAGE_BYTES_MAX {
            return Err(Status::out_of_range(format!(
                "the request has {length} bytes, but the limit is {MESSAGE_BYTES_MAX}"
            )));
        }
        if permit.is_none() {
            permit = Some(account.take(Slot::RequestKib, length >> 10)?);
        }

        if is_unary && received.len() > PREFIX_BYTES + length {
            return Err(Status::invalid_argument("the method takes only one message"));
        }
        // The handler of a streaming request reads the later messages itself.
        if !is_unary && received.len() >= PREFIX_BYTES + length {
            let first = stream::iter([Ok(Frame::data(Bytes::from(received)))]);
            let body = Body::new(StreamBody::new(first.chain(BodyStream::new(body))));
            return Ok((Request::from_parts(parts, body), permit));
        }
    }

    Ok((Request::from_parts(parts, Body::new(Full::new(Bytes::from(received)))), permit))
}

/// Turns the frames into a body. If they end without trailers, the server is stopping.
fn body_of(frames: mpsc::Receiver<Frame<Bytes>>) -> Body {
    Body::new(StreamBody::new(stream::unfold(Some(frames), |frames| async {
        let mut frames = frames?;
        let frame = frames.recv().await.unwrap_or_else(|| trailers(&stopping()));
        let rest = frame.is_data().then_some(frames);
        Some((Ok::<_, Status>(frame), rest))
    })))
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut headers = HeaderMap::new();
    // This fails only for metadata that is not valid in a header, and these statuses have none.
    let _ = status.add_header(&mut headers);
    Frame::trailers(headers)
}

fn stopping() -> Status {
    Status::unavailable("this server is shutting down")
}
