//! Tests of how the agent forwards its tasks' key-value calls to servers that hang, throttle or lose replies.

use std::sync::atomic::{AtomicUsize, Ordering};

use berth_proto::agent::locks_server::{Locks, LocksServer};
use futures_util::StreamExt as _;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response};

use super::*;
use crate::servers::save_servers;

#[derive(Debug, Default)]
struct FaultyServer {
    throttles_reads: bool,
    throttles_writes: bool,
    /// Number of initial writes whose replies are lost.
    lost_replies: usize,
    writes: Mutex<Vec<KvWriteRequest>>,
}

#[tonic::async_trait]
impl Locks for FaultyServer {
    async fn write(&self, request: Request<KvWriteRequest>) -> Result<Response<KvWriteReply>, Status> {
        let mut writes = self.writes.lock().unwrap();
        writes.push(request.into_inner());
        if writes.len() <= self.lost_replies {
            return Err(Status::unavailable("connection reset"));
        }
        if self.throttles_writes {
            return Err(status::to_status(&status::detail(ErrorCode::Overloaded, "too many writes")));
        }
        Ok(Response::new(KvWriteReply::default()))
    }

    async fn read(&self, _: Request<KvReadRequest>) -> Result<Response<KvReadReply>, Status> {
        if self.throttles_reads {
            return Err(status::to_status(&status::detail(ErrorCode::Overloaded, "too many reads")));
        }
        Ok(Response::new(KvReadReply::default()))
    }

    async fn renew(&self, _: Request<RenewSessionRequest>) -> Result<Response<RenewSessionReply>, Status> {
        Err(Status::unimplemented("renew"))
    }
}

async fn connect(addresses: &[String]) -> Servers {
    let dir = tempfile::tempdir().unwrap();
    save_servers(dir.path(), addresses).unwrap();
    let servers = Servers::new(dir.path().to_owned(), None);
    servers.reload().await.unwrap();
    servers
}

/// Returns the result of a write, and the number of times that the server received it.
async fn send(server: FaultyServer, write: Write) -> (Result<KvWriteReply, Error>, usize) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let servers = connect(&[listener.local_addr().unwrap().to_string()]).await;
    let server = Arc::new(server);
    let router = Server::builder().add_service(LocksServer::from_arc(Arc::clone(&server)));
    let request = KvWriteRequest { attempt: 1, write: Some(write), requested_ms: 7, restarts: 0 };
    let connections = servers.connections_of("a");
    let result = tokio::select! {
        result = connections.write(request.clone()) => result,
        result = router.serve_with_incoming(TcpListenerStream::new(listener)) => panic!("{result:?}"),
    };
    let writes = server.writes.lock().unwrap();
    assert!(writes.iter().all(|write| *write == request), "a retry changed the request: {writes:?}");
    (result, writes.len())
}

#[tokio::test]
async fn calls_that_hang_on_one_server_do_not_block_another() {
    let addresses = ["127.0.0.1:1", "127.0.0.1:2"].map(str::to_owned);
    let servers = connect(&addresses).await;

    // Use up the first server's permits, as hanging calls would.
    servers.pool().calls[&addresses[0]].forget_permits(CALLS_MAX);

    servers.connections_of("a").hedge(|_| async { Ok(()) }).await.unwrap();
    assert_eq!(servers.pool().preferred, addresses[1]);
}

#[tokio::test]
async fn tenants_share_no_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let servers = connect(&[listener.local_addr().unwrap().to_string()]).await;
    let accepted = AtomicUsize::new(0);
    let incoming = TcpListenerStream::new(listener).inspect(|_| _ = accepted.fetch_add(1, Ordering::Relaxed));
    let router = Server::builder().add_service(LocksServer::new(FaultyServer::default()));
    let calls = async {
        for tenant in ["a", "b", "a", "b"] {
            servers.connections_of(tenant).read(KvReadRequest::default()).await.unwrap();
        }
    };
    tokio::select! {
        () = calls => assert_eq!(accepted.load(Ordering::Relaxed), 2),
        result = router.serve_with_incoming(incoming) => panic!("{result:?}"),
    }
}

#[tokio::test]
async fn throttled_reads_do_not_block_writes() {
    let server = FaultyServer { throttles_reads: true, ..FaultyServer::default() };
    let sent = send(server, Write::DeletePrefix("a".to_owned())).await;
    assert!(matches!(sent, (Ok(_), 1)), "{sent:?}");
}

/// A write whose reply was lost may have been applied. Destroying a session is idempotent, so it is sent once
/// more. If that fails too, even with a clear refusal, the outcome remains unknown.
#[tokio::test]
async fn retries_only_destroy_session_after_lost_reply() {
    let losing = |lost_replies| FaultyServer { lost_replies, ..FaultyServer::default() };
    let sent = send(losing(1), Write::DestroySession(1)).await;
    assert!(matches!(sent, (Ok(_), 2)), "{sent:?}");
    let sent = send(losing(2), Write::DestroySession(1)).await;
    assert!(matches!(sent, (Err(Error::OutcomeUnknown(_)), 2)), "{sent:?}");
    let sent = send(FaultyServer { throttles_writes: true, ..losing(1) }, Write::DestroySession(1)).await;
    assert!(matches!(sent, (Err(Error::OutcomeUnknown(_)), 2)), "{sent:?}");
    let sent = send(losing(1), Write::DeletePrefix("a".to_owned())).await;
    assert!(matches!(sent, (Err(Error::OutcomeUnknown(_)), 1)), "{sent:?}");
}
