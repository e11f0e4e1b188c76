//! The log stream, on which the leader sends requests and the node responds.
//!
//! Servers never dial agents, so the agent opens this RPC once the leader has accepted its session. All
//! readers of task logs on this node share it, and each frame carries the ID of its request. Each turn of the
//! loop handles at most one request, polls the open logs through `LogServer`, and sends the resulting frames.

use std::time::Duration;

use berth_daemon::tasks::OnFailure;
use berth_proto::agent as proto;
use berth_proto::agent::agents_client::AgentsClient;
use berth_types::id::AttemptHandle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::ConnectionContext;
use crate::clock::Now;
use crate::logs::{LogServer, OPEN_MAX, PollResult, invalid_request};
use crate::protocol::HighestFence;
use crate::servers::ServerChannel;

/// Capacity of the send queue. Reading pauses while it is full.
const QUEUE_CAPACITY: usize = 16;
/// Interval for polling followed logs for new data.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval for checking whether followed attempts have finished and whether readers have stalled.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause while no log is open. A request ends it.
const IDLE_PAUSE: Duration = Duration::from_secs(3600);

type Frames = mpsc::Sender<proto::LogFrame>;

/// Serves log requests until the connection closes.
pub(crate) async fn serve(channel: ServerChannel, fence: HighestFence, context: &ConnectionContext) {
    let (frames, queue) = mpsc::channel(QUEUE_CAPACITY);
    let hello = proto::LogHello {
        node: context.node.clone(),
        epoch: fence.epoch.0,
        cluster_id: fence.cluster.unwrap_or_default().0.to_be_bytes().to_vec().into(),
    };
    let hello = proto::LogFrame { id: 0, message: Some(proto::log_frame::Message::Hello(hello)) };
    if frames.send(hello).await.is_err() {
        return;
    }

    let mut client = AgentsClient::new(channel.clone());
    let mut requests = match client.logs(ReceiverStream::new(queue)).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            tracing::debug!(code = ?status.code(), reason = status.message(), "cannot open the log stream");
            return;
        }
    };

    let mut server = LogServer::new(OPEN_MAX);
    let mut check_at = tokio::time::Instant::now() + CHECK_INTERVAL;
    let mut poll_delay = Duration::ZERO;
    loop {
        // With no log open, there is nothing to poll until a request arrives.
        let pause = if server.is_empty() { IDLE_PAUSE } else { poll_delay };
        tokio::select! {
            biased;
            request = requests.message() => match request {
                Ok(Some(request)) => {
                    let Some(returned) = handle_request(server, request, context, &channel, &frames).await else { return };
                    server = returned;
                }
                Ok(None) => return,
                Err(status) => {
                    tracing::debug!(code = ?status.code(), "log stream failed");
                    return;
                }
            },
            () = tokio::time::sleep(pause) => {}
        }

        // A followed log ends when its attempt does, which the log files do not always show. Ask the
        // supervisor.
        if tokio::time::Instant::now() >= check_at {
            check_at = tokio::time::Instant::now() + CHECK_INTERVAL;
            for attempt in server.followed() {
                if context.handle.locate(attempt).await.is_none_or(|location| location.finished) {
                    server.mark_finished(attempt);
                }
            }
        }

        // Reading files may block, so the server moves to the blocking pool and back.
        let polling = tokio::task::spawn_blocking(move || {
            let result = server.poll(Now::read().boot);
            (server, result)
        });
        let Ok((returned, PollResult { frames: responses, has_more })) = polling.await else { return };
        server = returned;
        poll_delay = if has_more { Duration::ZERO } else { POLL_INTERVAL };

        for (id, frame) in responses {
            if frames.send(proto::LogFrame { id, message: Some(frame) }).await.is_err() {
                return;
            }
        }
    }
}

/// Handles one request. Returns `None` if the connection has closed.
async fn handle_request(
    mut server: LogServer,
    request: proto::LogRequest,
    context: &ConnectionContext,
    channel: &ServerChannel,
    frames: &Frames,
) -> Option<LogServer> {
    use proto::log_request::Message;

    let id = request.id;
    let now = Now::read().boot;
    let response = match request.message {
        Some(Message::Open(open)) => {
            let location = context.handle.locate(AttemptHandle(open.attempt)).await;
            // Finding the last lines requires reading the file, which may block.
            let opening = tokio::task::spawn_blocking(move || {
                let response = server.open(id, &open, location.as_ref(), now);
                (server, response)
            });
            let (returned, response) = opening.await.ok()?;
            server = returned;
            response
        }
        Some(Message::CreditBytes(bytes)) => {
            server.add_credit(id, bytes, now);
            None
        }
        Some(Message::Cancel(_)) => {
            server.cancel(id);
            None
        }
        Some(Message::Inspection(open)) => {
            // The inspection runs on its own RPC and ends when the server closes that RPC.
            let inspection = context.inspect_handler.clone().serve(channel.clone(), open);
            context.tasks.spawn_until_stop("agent.inspect", OnFailure::Log, inspection);
            None
        }
        None => Some(invalid_request()),
    };

    if let Some(frame) = response {
        frames.send(proto::LogFrame { id, message: Some(frame) }).await.ok()?;
    }
    Some(server)
}
