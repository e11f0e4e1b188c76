//! Forwards requests to the leader. Queued requests are batched into one RPC, because the per-call overhead
//! dominates. A single request is sent immediately.
//!
//! Only the leader can append to the log, so a follower passes its clients' requests on, as opaque bytes.
//! Callers put them in a `RequestQueue`, which a `Forwarder` drains. No timer is involved: each call takes
//! whatever has queued up, so batches grow with the load. On the leader, `handle_batch` returns one result
//! per request, in the same order.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prost::bytes::Bytes;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{ForwardHandler, MESSAGE_BYTES_MAX, Shared, client};
use crate::peer::forward_result::Outcome;
use crate::peer::{ForwardFailure, ForwardRequest, ForwardResult};
use crate::transport::backlog::Backlog;

/// Maximum number of requests queued for one peer. Further requests are rejected.
pub(super) const QUEUE_MAX: usize = 4_096;
/// Maximum total size in bytes of queued and in-flight requests. Further requests are rejected.
const REQUESTS_BYTES_MAX: usize = 64 << 20;
/// Maximum number of requests per call.
const CALL_REQUESTS_MAX: usize = 256;
/// Soft size limit for a call. It leaves enough headroom for one more request of maximum size.
const CALL_BYTES: usize = MESSAGE_BYTES_MAX / 4;
/// Maximum number of concurrent calls to one peer.
const CALLS_MAX: usize = 8;

/// A queued request with its reply channel.
pub(super) struct QueuedRequest {
    request: Bytes,
    responder: Responder,
}

/// The reply channel of a request.
struct Responder {
    reply: oneshot::Sender<Result<Bytes, Status>>,
    _permit: BytePermit,
}

/// A guard that counts a request's bytes against the queue's size limit until the guard is dropped.
struct BytePermit {
    backlog: Arc<Backlog>,
    bytes: usize,
}

impl Drop for BytePermit {
    fn drop(&mut self) {
        self.backlog.remove(self.bytes);
    }
}

/// The queue of requests for one peer.
#[derive(Debug, Clone)]
pub(super) struct RequestQueue {
    queue: mpsc::Sender<QueuedRequest>,
    backlog: Arc<Backlog>,
}

impl RequestQueue {
    pub(super) fn new() -> (RequestQueue, mpsc::Receiver<QueuedRequest>) {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        (RequestQueue { queue, backlog: Arc::default() }, receiver)
    }

    /// Queues a request and returns the receiver for its response. Returns `None` if the queue is full, in
    /// which case nothing was sent.
    pub(super) fn try_enqueue(&self, request: Bytes) -> Option<oneshot::Receiver<Result<Bytes, Status>>> {
        let bytes = request.len();
        if !self.backlog.add(bytes, REQUESTS_BYTES_MAX) {
            return None;
        }

        let permit = BytePermit { backlog: Arc::clone(&self.backlog), bytes };
        let (reply, response) = oneshot::channel();
        let responder = Responder { reply, _permit: permit };
        match self.queue.try_send(QueuedRequest { request, responder }) {
            // The queue is closed if the peer was removed or this member is stopping. The receiver then sees
            // a closed channel.
            Ok(()) | Err(TrySendError::Closed(_)) => Some(response),
            Err(TrySendError::Full(_)) => None,
        }
    }
}

/// Forwards requests to one peer.
pub(super) struct Forwarder {
    pub(super) shared: Arc<Shared>,
    pub(super) channel: Channel,
    pub(super) receiver: mpsc::Receiver<QueuedRequest>,
}

impl Forwarder {
    /// Runs until the queue is closed and all calls have completed.
    pub(super) async fn run(mut self) {
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(()) = calls.next() => {}
                first = self.receiver.recv(), if calls.len() < CALLS_MAX => {
                    let Some(first) = first else { break };
                    calls.push(self.call(first));
                }
            }
        }

        // Let the calls in flight finish.
        while calls.next().await.is_some() {}
    }

    /// Sends `first` and the requests queued behind it in one call.
    fn call(&mut self, first: QueuedRequest) -> impl Future<Output = ()> + use<> {
        let (requests, responders) = gather(first, &mut self.receiver);
        let mut client = client(self.channel.clone());
        let identity = Some(self.shared.own.clone());

        async move {
            if requests.is_empty() {
                return;
            }

            let reply = client.forward(ForwardRequest { identity, requests }).await;
            let mut responses = match reply {
                Ok(reply) => reply.into_inner().results.into_iter().map(into_result).collect(),
                Err(status) => vec![Err(status); responders.len()],
            };
            responses.resize_with(responders.len(), || {
                Err(Status::unknown("the leader's reply does not contain one response per request"))
            });

            for (responder, response) in responders.into_iter().zip(responses) {
                // A send error means that the caller has gone away.
                let _ = responder.reply.send(response);
            }
        }
    }
}

/// Sends a small request in its own call, bypassing the queue.
pub(super) async fn query(shared: &Shared, channel: Channel, payload: Bytes) -> Result<Bytes, Status> {
    let request = ForwardRequest { identity: Some(shared.own.clone()), requests: vec![payload] };
    let reply = client(channel).forward(request).await?.into_inner();
    let response = reply.results.into_iter().next();
    into_result(response.ok_or_else(|| Status::unknown("the server's reply is empty"))?)
}

/// Collects the requests and reply channels for one call. Skips requests whose callers have gone away,
/// because those callers have already retried or reported an unknown outcome.
fn gather(
    first: QueuedRequest,
    receiver: &mut mpsc::Receiver<QueuedRequest>,
) -> (Vec<Bytes>, Vec<Responder>) {
    let mut requests = Vec::new();
    let mut responders = Vec::new();
    let mut bytes = 0;

    let mut next = Some(first);
    while let Some(QueuedRequest { request, responder }) = next {
        if !responder.reply.is_closed() {
            bytes += request.len();
            requests.push(request);
            responders.push(responder);
        }

        let has_capacity = bytes < CALL_BYTES && requests.len() < CALL_REQUESTS_MAX;
        next = if has_capacity { receiver.try_recv().ok() } else { None };
    }
    (requests, responders)
}

/// Handles all requests of one call concurrently.
pub(super) async fn handle_batch(handler: &dyn ForwardHandler, requests: Vec<Bytes>) -> Vec<ForwardResult> {
    let responses = requests.into_iter().map(|request| async move {
        let outcome = match handler.forward(request).await {
            Ok(reply) => Outcome::Reply(reply),
            Err(status) => Outcome::Failure(ForwardFailure {
                code: status.code().into(),
                message: status.message().to_owned(),
                details: Bytes::copy_from_slice(status.details()),
            }),
        };
        ForwardResult { outcome: Some(outcome) }
    });
    join_all(responses).await
}

fn into_result(result: ForwardResult) -> Result<Bytes, Status> {
    match result.outcome {
        Some(Outcome::Reply(reply)) => Ok(reply),
        Some(Outcome::Failure(ForwardFailure { code, message, details })) => {
            Err(Status::with_details(Code::from_i32(code), message, details))
        }
        None => Err(Status::unknown("invalid response from the leader")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn batch_skips_abandoned_requests() {
        let (requests, mut receiver) = RequestQueue::new();
        let mut pending = Vec::new();
        for (request, stays) in [("a", false), ("b", true), ("c", false), ("d", true), ("e", false)] {
            let response = requests.try_enqueue(Bytes::from_static(request.as_bytes())).unwrap();
            if stays {
                pending.push(response);
            }
        }
        let first = receiver.recv().await.unwrap();
        let (call, responders) = gather(first, &mut receiver);
        assert_eq!((call, responders.len()), (vec![Bytes::from_static(b"b"), Bytes::from_static(b"d")], 2));
        drop(requests.try_enqueue(Bytes::from_static(b"f")));
        let last = receiver.recv().await.unwrap();
        assert!(gather(last, &mut receiver).0.is_empty(), "all callers have gone away");
    }

    #[tokio::test]
    async fn overflow_waits_for_next_batch() {
        let (requests, mut receiver) = RequestQueue::new();
        let _responses: Vec<_> =
            (0..=CALL_REQUESTS_MAX).map(|_| requests.try_enqueue(Bytes::new()).unwrap()).collect();
        let first = receiver.recv().await.unwrap();
        let (call, _askers) = gather(first, &mut receiver);
        assert_eq!((call.len(), receiver.len()), (CALL_REQUESTS_MAX, 1));
    }

    #[tokio::test]
    async fn rejects_requests_beyond_byte_and_count_limits() {
        let (requests, mut receiver) = RequestQueue::new();
        let large = Bytes::from(vec![0; 1 << 20]);
        let limit = REQUESTS_BYTES_MAX >> 20;
        let responses: Vec<_> = (0..limit).map(|_| requests.try_enqueue(large.clone()).unwrap()).collect();
        assert!(requests.try_enqueue(large.clone()).is_none());

        let first = receiver.recv().await.unwrap();
        let (_, responders) = gather(first, &mut receiver);
        assert!(requests.try_enqueue(large.clone()).is_none(), "requests in flight count too");

        drop(responders);
        assert!(requests.try_enqueue(large).is_some());
        drop(responses);

        let (requests, _waiting) = RequestQueue::new();
        let responses: Vec<_> = (0..QUEUE_MAX).map(|_| requests.try_enqueue(Bytes::new()).unwrap()).collect();
        assert!(requests.try_enqueue(Bytes::new()).is_none());
        drop(responses);
    }
}
