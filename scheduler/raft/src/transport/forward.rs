//! Forwards requests to the leader. Requests that wait together are sent in one call, because a call costs
//! more than its content. A single request is sent at once.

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
use crate::peer::forward_answer::Answer;
use crate::peer::{ForwardAnswer, ForwardFailure, ForwardRequest};
use crate::transport::backlog::Backlog;

/// The most requests that wait for one peer. More are refused.
pub(super) const REQUESTS_WAITING: usize = 4_096;
/// The most bytes of requests that wait or are being answered. More are refused.
const REQUESTS_BYTES_MAX: usize = 64 << 20;
/// The most requests in one call.
const CALL_REQUESTS_MAX: usize = 256;
/// A call with this many bytes takes no more requests. Even if the last request has the greatest length, the
/// call stays below the limit.
const CALL_BYTES: usize = MESSAGE_BYTES_MAX / 4;
/// The most calls to one peer at a time. Meanwhile, requests wait for the next call.
const CALLS_MAX: usize = 8;

/// A request, with the place for its answer.
pub(super) struct Forwarded {
    request: Bytes,
    asker: Asker,
}

/// Receives the answer to a request.
struct Asker {
    reply: oneshot::Sender<Result<Bytes, Status>>,
    _claim: Claim,
}

/// Counts the bytes of a request until it is answered.
struct Claim {
    taken: Arc<Backlog>,
    bytes: usize,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.taken.remove(self.bytes);
    }
}

/// The queue of requests for one peer.
#[derive(Debug, Clone)]
pub(super) struct Requests {
    queue: mpsc::Sender<Forwarded>,
    taken: Arc<Backlog>,
}

impl Requests {
    pub(super) fn new() -> (Requests, mpsc::Receiver<Forwarded>) {
        let (queue, waiting) = mpsc::channel(REQUESTS_WAITING);
        (Requests { queue, taken: Arc::default() }, waiting)
    }

    /// Queues a request, and returns the receiver of its answer; `None` if the queue is full. In that case
    /// nothing was sent.
    pub(super) fn offer(&self, request: Bytes) -> Option<oneshot::Receiver<Result<Bytes, Status>>> {
        let bytes = request.len();
        if !self.taken.add(bytes, REQUESTS_BYTES_MAX) {
            return None;
        }
        let claim = Claim { taken: Arc::clone(&self.taken), bytes };
        let (reply, answer) = oneshot::channel();
        match self.queue.try_send(Forwarded { request, asker: Asker { reply, _claim: claim } }) {
            // A closed queue means that the peer was removed or this member stops. The answer then never
            // comes.
            Ok(()) | Err(TrySendError::Closed(_)) => Some(answer),
            Err(TrySendError::Full(_)) => None,
        }
    }
}

/// Forwards requests to one peer.
pub(super) struct Forwarder {
    pub(super) shared: Arc<Shared>,
    pub(super) channel: Channel,
    pub(super) waiting: mpsc::Receiver<Forwarded>,
}

impl Forwarder {
    /// Runs until the queue is closed and all calls have ended.
    pub(super) async fn run(mut self) {
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(()) = calls.next() => {}
                first = self.waiting.recv(), if calls.len() < CALLS_MAX => {
                    let Some(first) = first else { break };
                    calls.push(self.call(first));
                }
            }
        }
        while calls.next().await.is_some() {}
    }

    /// Sends the first request in one call, with the requests that wait behind it.
    fn call(&mut self, first: Forwarded) -> impl Future<Output = ()> + use<> {
        let (requests, askers) = gather(first, &mut self.waiting);
        let mut client = client(self.channel.clone());
        let identity = Some(self.shared.own.clone());
        async move {
            if requests.is_empty() {
                return;
            }
            let answered = client.forward(ForwardRequest { identity, requests }).await;
            let mut answers = match answered {
                Ok(reply) => reply.into_inner().answers.into_iter().map(result_of).collect(),
                Err(status) => vec![Err(status); askers.len()],
            };
            answers.resize_with(askers.len(), || Err(Status::unknown("the leader left out an answer")));
            for (asker, answer) in askers.into_iter().zip(answers) {
                // An error means that the requester no longer waits.
                let _ = asker.reply.send(answer);
            }
        }
    }
}

/// Sends a small request in a separate call, ahead of all requests that wait.
pub(super) async fn ask(shared: &Shared, channel: Channel, question: Bytes) -> Result<Bytes, Status> {
    let request = ForwardRequest { identity: Some(shared.own.clone()), requests: vec![question] };
    let reply = client(channel).forward(request).await?.into_inner();
    let answer = reply.answers.into_iter().next();
    result_of(answer.ok_or_else(|| Status::unknown("the member left out its answer"))?)
}

/// Collects the requests of one call, with the places for their answers. Leaves out a request whose requester
/// no longer waits: it has already tried again, or has reported an unknown outcome. This saves the leader
/// useless work.
fn gather(first: Forwarded, waiting: &mut mpsc::Receiver<Forwarded>) -> (Vec<Bytes>, Vec<Asker>) {
    let (mut requests, mut askers, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut next = Some(first);
    while let Some(Forwarded { request, asker }) = next {
        if !asker.reply.is_closed() {
            bytes += request.len();
            requests.push(request);
            askers.push(asker);
        }
        let room = bytes < CALL_BYTES && requests.len() < CALL_REQUESTS_MAX;
        next = if room { waiting.try_recv().ok() } else { None };
    }
    (requests, askers)
}

/// Answers all requests of one call concurrently.
pub(super) async fn answer(handler: &dyn ForwardHandler, requests: Vec<Bytes>) -> Vec<ForwardAnswer> {
    let answers = requests.into_iter().map(|request| async move {
        let answer = match handler.forward(request).await {
            Ok(reply) => Answer::Reply(reply),
            Err(status) => Answer::Failure(ForwardFailure {
                code: status.code().into(),
                message: status.message().to_owned(),
                details: Bytes::copy_from_slice(status.details()),
            }),
        };
        ForwardAnswer { answer: Some(answer) }
    });
    join_all(answers).await
}

fn result_of(answer: ForwardAnswer) -> Result<Bytes, Status> {
    match answer.answer {
        Some(Answer::Reply(reply)) => Ok(reply),
        Some(Answer::Failure(ForwardFailure { code, message, details })) => {
            Err(Status::with_details(Code::from_i32(code), message, details))
        }
        None => Err(Status::unknown("the leader's answer cannot be read")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_call_carries_what_waits_and_nothing_whose_asker_has_gone() {
        let (requests, mut waiting) = Requests::new();
        let mut patient = Vec::new();
        for (request, stays) in [("a", false), ("b", true), ("c", false), ("d", true), ("e", false)] {
            let answer = requests.offer(Bytes::from_static(request.as_bytes())).unwrap();
            if stays {
                patient.push(answer);
            }
        }
        let first = waiting.recv().await.unwrap();
        let (call, askers) = gather(first, &mut waiting);
        assert_eq!((call, askers.len()), (vec![Bytes::from_static(b"b"), Bytes::from_static(b"d")], 2));
        drop(requests.offer(Bytes::from_static(b"f")));
        let last = waiting.recv().await.unwrap();
        assert!(gather(last, &mut waiting).0.is_empty(), "nobody waits for this call");
    }

    #[tokio::test]
    async fn what_does_not_fit_a_call_waits_for_the_next() {
        let (requests, mut waiting) = Requests::new();
        let _answers: Vec<_> =
            (0..=CALL_REQUESTS_MAX).map(|_| requests.offer(Bytes::new()).unwrap()).collect();
        let first = waiting.recv().await.unwrap();
        let (call, _askers) = gather(first, &mut waiting);
        assert_eq!((call.len(), waiting.len()), (CALL_REQUESTS_MAX, 1));
    }

    #[tokio::test]
    async fn requests_that_would_take_too_much_room_are_refused_until_others_are_answered() {
        let (requests, mut waiting) = Requests::new();
        let large = Bytes::from(vec![0; 1 << 20]);
        let most = REQUESTS_BYTES_MAX >> 20;
        let answers: Vec<_> = (0..most).map(|_| requests.offer(large.clone()).unwrap()).collect();
        assert!(requests.offer(large.clone()).is_none());
        let first = waiting.recv().await.unwrap();
        let (_, askers) = gather(first, &mut waiting);
        assert!(requests.offer(large.clone()).is_none(), "those under way count too");
        drop(askers);
        assert!(requests.offer(large).is_some());
        drop(answers);

        let (requests, _waiting) = Requests::new();
        let answers: Vec<_> = (0..REQUESTS_WAITING).map(|_| requests.offer(Bytes::new()).unwrap()).collect();
        assert!(requests.offer(Bytes::new()).is_none());
        drop(answers);
    }
}
