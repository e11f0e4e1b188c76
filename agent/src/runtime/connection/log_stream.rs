//! The log stream, on which the leader sends requests and the node responds.

use std::time::Duration;

use berth_daemon::tasks::OnFailure;
use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use berth_types::id::AttemptHandle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{ConnectionContext, ServerChannel};
use crate::clock::Now;
use crate::logs::{LogServer, OPEN_MAX, Pumped, invalid};
use crate::protocol::HighestFence;

/// The most frames that wait to be sent. When the queue is full, no more logs are read.
const QUEUE: usize = 16;
/// How often followed logs are checked for new bytes.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How often the agent checks whether followed attempts are over, and whether readers still take data.
const CHECK_EVERY: Duration = Duration::from_millis(500);

type Frames = mpsc::Sender<proto::LogFrame>;

/// Serves until the connection ends.
pub(crate) async fn serve(line: ServerChannel, known: HighestFence, seat: &ConnectionContext) {
    let (frames, queue) = mpsc::channel(QUEUE);
    let hello = proto::LogHello {
        node: seat.node.clone(),
        epoch: known.epoch.0,
        cluster_id: known.cluster.unwrap_or_default().0.to_be_bytes().to_vec().into(),
    };
    let hello = proto::LogFrame { id: 0, message: Some(proto::log_frame::Message::Hello(hello)) };
    if frames.send(hello).await.is_err() {
        return;
    }
    let mut client = AgentsClient::new(line.clone());
    let mut requests = match client.logs(ReceiverStream::new(queue)).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            tracing::debug!(code = ?status.code(), reason = status.message(), "no stream for logs");
            return;
        }
    };
    let mut server = LogServer::new(OPEN_MAX);
    let mut check_at = tokio::time::Instant::now() + CHECK_EVERY;
    let mut idle = Duration::ZERO;
    loop {
        // While no log is open, only a request can change anything.
        let pause = if server.is_empty() { Duration::from_secs(3600) } else { idle };
        tokio::select! {
            biased;
            request = requests.message() => match request {
                Ok(Some(request)) => {
                    let Some(back) = take(server, request, (seat, &line), &frames).await else { return };
                    server = back;
                }
                Ok(None) => return,
                Err(status) => {
                    tracing::debug!(code = ?status.code(), "the stream of logs broke");
                    return;
                }
            },
            () = tokio::time::sleep(pause) => {}
        }
        if tokio::time::Instant::now() >= check_at {
            check_at = tokio::time::Instant::now() + CHECK_EVERY;
            for attempt in server.followed() {
                if seat.handle.locate(attempt).await.is_none_or(|located| located.over) {
                    server.over(attempt);
                }
            }
        }
        // Reading a file may block on a disk.
        let pumping = tokio::task::spawn_blocking(move || {
            let pumped = server.pump(Now::read().boot);
            (server, pumped)
        });
        let Ok((back, Pumped { frames: answers, again })) = pumping.await else { return };
        server = back;
        idle = if again { Duration::ZERO } else { LOOK_EVERY };
        for (id, frame) in answers {
            if frames.send(proto::LogFrame { id, message: Some(frame) }).await.is_err() {
                return;
            }
        }
    }
}

/// Handles a request; `None` when the connection has ended.
async fn take(
    mut server: LogServer,
    request: proto::LogRequest,
    (seat, line): (&ConnectionContext, &ServerChannel),
    frames: &Frames,
) -> Option<LogServer> {
    use proto::log_request::Message;
    let id = request.id;
    let now = Now::read().boot;
    let answer = match request.message {
        Some(Message::Open(open)) => {
            let located = seat.handle.locate(AttemptHandle(open.attempt)).await;
            // To find the last lines, the file must be read, and the disk may not answer.
            let opening = tokio::task::spawn_blocking(move || {
                let answer = server.open(id, &open, located.as_ref(), now);
                (server, answer)
            });
            let (back, answer) = opening.await.ok()?;
            server = back;
            answer
        }
        Some(Message::CreditBytes(bytes)) => {
            server.credit(id, bytes, now);
            None
        }
        Some(Message::Cancel(_)) => {
            server.cancel(id);
            None
        }
        Some(Message::Visit(open)) => {
            // It has a call of its own, and ends with the server's side of that.
            let visit = seat.reception.clone().receive(line.clone(), open);
            seat.tasks.spawn_until_stop("agent.visit", OnFailure::Log, visit);
            None
        }
        None => Some(invalid()),
    };
    if let Some(frame) = answer {
        frames.send(proto::LogFrame { id, message: Some(frame) }).await.ok()?;
    }
    Some(server)
}
