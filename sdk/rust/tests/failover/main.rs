//! Failover tests against scripted gRPC servers that are down, frozen, leaderless or overloaded, or that
//! disconnect mid-response.
//!
//! A `ScriptedServer` answers each request with its next `Step`. If the last step is a stream, the server
//! dies after sending it. The server records what it was asked: `keys()` has the idempotency key of each
//! submission, `resumed_after()` the starting point of each watch, and `log_requests()` the attempt and byte
//! offset of each log read.
//!
//! In a watch, `event(n)` is a change at log index `n`, `mark(n)` says that the stream is complete up to `n`,
//! and `gap(n)` says that the events after `n` are lost, so snapshots follow. In a log,
//! `chunk(offset, bytes, attempt)` is data and `end_of_log(offset)` the end. A step that is repeated 1,000
//! times or more stands for a condition that never ends.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod scripted;

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use berth_client::{
    Client, Config, Error, IdempotencyKey, LogItem, LogQuery, LogStream, RetryMode, Submit, WatchFilter,
    WatchMessage,
};
use berth_proto::v1::{ErrorCode, EventId};
use futures_util::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use scripted::{ScriptedServer, Step, chunk, end_of_log, event, mark, unused_address};

fn client(endpoints: &[String]) -> Client {
    let mut config = Config::new(endpoints.iter().cloned()).deadline(Duration::from_secs(5));
    config.keep_alive = Duration::from_millis(200);
    config.attempt_timeout = Duration::from_secs(2);
    Client::connect(config).unwrap()
}

#[tokio::test]
async fn unreachable_cluster_reports_each_server() {
    let endpoints = [unused_address().await, unused_address().await];
    let config = Config::new(endpoints.clone()).deadline(Duration::from_millis(300));
    let error = Client::connect(config).unwrap().members().await.unwrap_err();
    let Error::Unreachable { tried } = &error else { panic!("{error:?}") };
    let reasons: Vec<_> = tried.iter().map(|t| (t.endpoint.clone(), t.reason.as_str())).collect();
    assert_eq!(reasons, endpoints.map(|endpoint| (endpoint, "connection refused")));
    assert_eq!(error.code(), None);
    assert!(error.is_retryable());
}

#[tokio::test]
async fn skips_a_server_that_is_down() {
    let server = ScriptedServer::start([Step::Submitted]).await;
    let client = client(&[unused_address().await, server.address()]);
    let submitted = client.submit(Submit::job("acme", "nightly").start()).await.unwrap();
    assert_eq!(submitted.run.as_deref(), Some("therun"));
}

#[tokio::test]
async fn write_is_retried_with_its_key_until_a_leader_exists() {
    let server = ScriptedServer::start([
        Step::Fail(ErrorCode::NoLeader),
        Step::Fail(ErrorCode::OutcomeUnknown),
        Step::Fail(ErrorCode::StaleTerm),
        Step::Submitted,
    ])
    .await;
    let key = IdempotencyKey::random();
    client(&[server.address()]).submit(Submit::job("acme", "nightly").start().key(key)).await.unwrap();

    // The three failed attempts and the successful one all carried the same key.
    assert_eq!(server.keys(), vec![key.bytes().to_vec(); 4]);
}

#[tokio::test]
async fn follows_hint_to_unconfigured_leader() {
    let leader = ScriptedServer::start([Step::Submitted]).await;
    let follower = ScriptedServer::start([Step::NotLeader(leader.address())]).await;
    client(&[follower.address()]).submit(Submit::job("acme", "nightly")).await.unwrap();
    assert_eq!((follower.keys().len(), leader.keys().len()), (1, 1));
    assert_eq!(follower.keys(), leader.keys());
}

#[tokio::test]
async fn retries_after_the_overload_delay() {
    let server = ScriptedServer::start([Step::Overloaded(Duration::from_millis(50)), Step::Submitted]).await;
    let started = std::time::Instant::now();
    client(&[server.address()]).submit(Submit::job("acme", "nightly")).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(50));
}

#[tokio::test]
async fn overload_delay_beyond_deadline_is_an_error() {
    let server = ScriptedServer::start([Step::Overloaded(Duration::from_secs(60))]).await;
    let error = client(&[server.address()]).submit(Submit::job("acme", "nightly")).await.unwrap_err();
    assert!(
        matches!(error, Error::Overloaded { retry_after, .. } if retry_after == Duration::from_secs(60)),
        "{error:?}"
    );
}

#[tokio::test]
async fn rejection_is_not_retried() {
    let server = ScriptedServer::start([Step::Fail(ErrorCode::UnknownJob), Step::Submitted]).await;
    let error = client(&[server.address()]).submit(Submit::job("acme", "nightly").start()).await.unwrap_err();
    assert!(matches!(error, Error::NotFound { .. }), "{error:?}");
    assert_eq!(server.keys().len(), 1);
}

#[tokio::test]
async fn unknown_outcome_returns_the_key() {
    let server = ScriptedServer::start(vec![Step::Fail(ErrorCode::OutcomeUnknown); 1000]).await;
    let config = Config::new([server.address()]).deadline(Duration::from_millis(300));
    let key = IdempotencyKey::random();
    let submit = Submit::job("acme", "nightly").key(key);
    let error = Client::connect(config).unwrap().submit(submit).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown { key: Some(k), .. } if k == key), "{error:?}");
}

#[tokio::test]
async fn request_that_is_sent_once_has_an_unknown_outcome() {
    let server = ScriptedServer::start([Step::Fail(ErrorCode::OutcomeUnknown), Step::Submitted]).await;
    let client = client(&[server.address()]);
    let sent = client.call_encoded("berth.v1.Jobs/Submit", Vec::new().into(), RetryMode::Never).await;

    let error = sent.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown { key: None, .. }), "{error:?}");
    assert!(!error.is_retryable());
    assert_eq!(server.keys().len(), 1);
}

/// The caller may have used its own key in an earlier call, so the client cannot claim that nothing was
/// applied.
#[tokio::test]
async fn outcome_of_supplied_key_is_unknown_until_a_leader_answers() {
    let key = IdempotencyKey::random();
    for step in [Step::Fail(ErrorCode::NoLeader), Step::Overloaded(Duration::from_secs(60))] {
        let server = ScriptedServer::start(vec![step; 1000]).await;
        let client =
            Client::connect(Config::new([server.address()]).deadline(Duration::from_millis(500))).unwrap();
        let error = client.submit(Submit::job("acme", "nightly").key(key)).await.unwrap_err();
        assert!(matches!(error, Error::OutcomeUnknown { key: Some(k), .. } if k == key), "{error:?}");
        let error = client.submit(Submit::job("acme", "nightly")).await.unwrap_err();
        // An attempt that the deadline cuts short is in doubt whatever its key.
        assert!(
            matches!(error, Error::NoLeader { .. } | Error::Overloaded { .. } | Error::OutcomeUnknown { .. }),
            "{error:?}"
        );
    }
    let server = ScriptedServer::start([Step::Fail(ErrorCode::NeverFits)]).await;
    let error =
        client(&[server.address()]).submit(Submit::job("acme", "nightly").key(key)).await.unwrap_err();
    assert!(matches!(error, Error::NeverFits(_)), "the leader's answer is final: {error:?}");
}

/// The second server's errors do not reveal whether the first server has applied the write.
#[tokio::test]
async fn inconclusive_rejection_leaves_outcome_unknown() {
    let inconclusive = [ErrorCode::Internal, ErrorCode::DiskFull, ErrorCode::NeverFits].map(Step::Fail);
    for later in inconclusive.into_iter().chain([Step::Overloaded(Duration::from_secs(60))]) {
        let first = ScriptedServer::start([Step::Fail(ErrorCode::OutcomeUnknown)]).await;
        let second = ScriptedServer::start([later]).await;
        let key = IdempotencyKey::random();
        let submit = Submit::job("acme", "nightly").key(key);
        let error = client(&[first.address(), second.address()]).submit(submit).await.unwrap_err();
        let Error::OutcomeUnknown { key: returned_key, tried } = error else { panic!("{error:?}") };
        assert_eq!(returned_key, Some(key));
        assert_eq!(tried.len(), 2, "{tried:?}");
    }
}

#[tokio::test]
async fn conclusive_rejection_resolves_unknown_outcome() {
    let server =
        ScriptedServer::start([Step::Fail(ErrorCode::OutcomeUnknown), Step::Fail(ErrorCode::UnknownJob)])
            .await;
    let error = client(&[server.address()]).submit(Submit::job("acme", "nightly").start()).await.unwrap_err();
    assert!(matches!(error, Error::NotFound { .. }), "{error:?}");
}

#[tokio::test]
async fn skips_a_frozen_server() {
    // The kernel accepts connections on this port, but nothing reads from them.
    let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = ScriptedServer::start([Step::Submitted]).await;
    let client = client(&[frozen.local_addr().unwrap().to_string(), server.address()]);
    let started = std::time::Instant::now();
    client.submit(Submit::job("acme", "nightly")).await.unwrap();

    // The frozen server may cost one attempt timeout (2 s), but not the whole deadline (5 s).
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
}

#[tokio::test]
async fn detects_a_non_grpc_server() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();

    // This server answers every connection in HTTP/1.1, and keeps it open.
    let mut other = tokio::task::JoinSet::new();
    other.spawn(async move {
        let mut held = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
            held.push(stream);
        }
    });

    let config = Config::new([address]).deadline(Duration::from_millis(500));
    let error = Client::connect(config).unwrap().members().await.unwrap_err();
    let Error::Unreachable { tried } = &error else { panic!("{error:?}") };
    assert!(tried[0].reason.contains("protocol mismatch"), "{error}");
}

#[tokio::test]
async fn watch_resumes_after_the_last_event() {
    let first = ScriptedServer::start([Step::Watch(vec![mark(5), event(6), event(7)])]).await;
    let second = ScriptedServer::start([Step::Watch(vec![event(8)])]).await;
    let mut watch = client(&[first.address(), second.address()]).watch(WatchFilter::default());
    let mut seen = Vec::new();
    while seen.len() < 4 {
        seen.push(match watch.next().await.unwrap().unwrap() {
            WatchMessage::Mark(id) => id.index,
            WatchMessage::Event(event) => event.id.unwrap().index,
            other => panic!("{other:?}"),
        });
    }
    assert_eq!(seen, [5, 6, 7, 8]);
    assert_eq!(first.resumed_after(), [None]);
    assert_eq!(second.resumed_after(), [Some(EventId { index: 7, ordinal: 0 })]);
}

/// The first server dies before the mark that completes its snapshots. Resuming at index 9 could miss some of
/// them, so the client asks from index 3 again, and sees the gap once per server.
#[tokio::test]
async fn watch_interrupted_after_a_gap_repeats_the_gap() {
    let first = ScriptedServer::start([Step::Watch(vec![scripted::gap(3), scripted::snapshot(9)])]).await;
    let second =
        ScriptedServer::start([Step::Watch(vec![scripted::gap(3), scripted::snapshot(9), mark(9)])]).await;
    let after = EventId { index: 3, ordinal: 0 };
    let filter = WatchFilter { after: Some(after), ..WatchFilter::default() };
    let mut watch = client(&[first.address(), second.address()]).watch(filter);
    let mut gaps = 0;
    loop {
        match watch.next().await.unwrap().unwrap() {
            WatchMessage::Gap { after: at } => {
                assert_eq!(at, after);
                gaps += 1;
            }
            WatchMessage::Mark(id) => break assert_eq!(id.index, 9),
            WatchMessage::Snapshot(_) | WatchMessage::Event(_) => {}
        }
    }
    assert_eq!(gaps, 2);
    assert_eq!(second.resumed_after(), [Some(after)]);
}

#[tokio::test]
async fn logs_resume_at_the_next_byte_of_the_same_attempt() {
    let first = ScriptedServer::start([Step::Logs(vec![chunk(100, b"one ", 2)])]).await;
    let second = ScriptedServer::start([Step::Logs(vec![chunk(104, b"two", 2), end_of_log(107)])]).await;
    let query = LogQuery { stream: Some(LogStream::Stdout), follow: true, ..LogQuery::new("therun", "load") };
    let pieces: Vec<_> =
        client(&[first.address(), second.address()]).logs(query).map(|piece| piece.unwrap()).collect().await;
    let mut text = Vec::new();
    for piece in &pieces {
        if let LogItem::Data { bytes, .. } = piece {
            text.extend_from_slice(bytes);
        }
    }
    assert_eq!(text, b"one two");
    assert!(matches!(pieces.last(), Some(LogItem::End { complete: true, .. })), "{pieces:?}");

    // Attempt 0 asks for the latest. The second request names the attempt that was served, and starts after
    // the 4 bytes received at offset 100.
    assert_eq!(first.log_requests(), [(0, None)]);
    assert_eq!(second.log_requests(), [(2, Some(104))]);
}

#[tokio::test]
async fn wait_survives_server_failure() {
    let first = ScriptedServer::start([Step::Run { ended: false }, Step::Watch(vec![mark(5)])]).await;
    let second =
        ScriptedServer::start([Step::Watch(vec![scripted::run_ended(8)]), Step::Run { ended: true }]).await;

    // `the` is a prefix of the run's ID.
    let result = client(&[first.address(), second.address()]).wait("the").await.unwrap();
    assert!(result.succeeded());
    assert_eq!(result.run.id, "therun");
}

#[tokio::test]
async fn lookup_before_the_resume_is_retryable_and_waiting_outlasts_the_deadline() {
    // A cluster that was restored from a backup answers like this until an operator resumes it. The lookup
    // fails with that error, and `wait` sits out the remaining ones.
    let mut steps = vec![Step::Fail(ErrorCode::AwaitingResume); 4];
    steps.push(Step::Run { ended: true });
    let server = ScriptedServer::start(steps).await;
    let client = Client::connect(Config::new([server.address()]).deadline(Duration::from_secs(2))).unwrap();
    let error = client.run("therun").await.unwrap_err();
    assert!(matches!(error, Error::AwaitingResume(_)) && error.is_retryable(), "{error:?}");
    client.wait("therun").await.unwrap();
}

#[tokio::test]
async fn watch_waits_for_the_resume_and_then_reports_a_lost_run() {
    let server =
        ScriptedServer::start([ErrorCode::AwaitingResume, ErrorCode::UnknownRun].map(Step::Fail)).await;
    let first = client(&[server.address()]).watch(WatchFilter::default()).next().await;
    assert!(matches!(first, Some(Err(Error::NotFound { .. }))), "{first:?}");
}

/// Starts a server that has an outage between two parts of its script. The outage exceeds the deadline of the returned
/// configuration at least twice: the backoffs add up to more than it, and so does the requested delay.
async fn server_with_outage(before: Vec<Step>, after: Vec<Step>) -> (ScriptedServer, Config) {
    let mut steps = before;
    steps.extend(vec![Step::Fail(ErrorCode::NoLeader); 12]);
    steps.push(Step::Overloaded(Duration::from_secs(60)));
    steps.extend(after);

    let server = ScriptedServer::start(steps).await;
    let config = Config::new([server.address()]).deadline(Duration::from_secs(1));
    (server, config)
}

#[tokio::test]
async fn wait_outlasts_an_outage_and_reports_it_once() {
    static OUTAGES: AtomicU32 = AtomicU32::new(0);
    fn count_outage(_: &Error) {
        OUTAGES.fetch_add(1, Ordering::Relaxed);
    }

    let (_server, config) = server_with_outage(vec![Step::Submitted], vec![Step::Run { ended: true }]).await;
    let client = Client::connect(Config { on_outage: Some(count_outage), ..config }).unwrap();
    client.submit(Submit::job("acme", "nightly").start()).await.unwrap();

    assert!(client.wait("therun").await.unwrap().succeeded());
    assert_eq!(OUTAGES.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn watch_outlasts_an_outage_but_not_a_rejection() {
    let after = vec![Step::Watch(vec![event(6)]), Step::Fail(ErrorCode::Token)];
    let (_server, config) = server_with_outage(vec![Step::Watch(vec![mark(5)])], after).await;

    let seen: Vec<_> = Client::connect(config).unwrap().watch(WatchFilter::default()).collect().await;
    assert!(
        matches!(seen[..], [Ok(WatchMessage::Mark(_)), Ok(WatchMessage::Event(_)), Err(Error::Token(_))]),
        "{seen:?}"
    );
}

#[tokio::test]
async fn log_read_outlasts_an_outage_and_then_waits_for_the_agent() {
    let after = vec![Step::Fail(ErrorCode::LogsUnavailable), Step::Logs(vec![end_of_log(3)])];
    let (server, config) = server_with_outage(vec![Step::Logs(vec![chunk(0, b"one", 2)])], after).await;
    let query = LogQuery { stream: Some(LogStream::Stdout), ..LogQuery::new("therun", "load") };

    let seen: Vec<_> = Client::connect(config).unwrap().logs(query).collect().await;
    assert!(matches!(seen[..], [Ok(LogItem::Data { .. }), Ok(LogItem::End { .. })]), "{seen:?}");

    // The read resumed in attempt 2, after the 3 bytes of `one`.
    assert_eq!(server.log_requests().last(), Some(&(2, Some(3))));
}

#[tokio::test]
async fn wait_fails_if_every_server_lacks_the_method() {
    let server = ScriptedServer::start([Step::Submitted]).await;
    let client = Client::connect(Config::new([server.address()]).deadline(Duration::from_secs(1))).unwrap();
    client.submit(Submit::job("acme", "nightly").start()).await.unwrap();

    // The scripted server has no `Nodes` service.
    let client = client.reconnecting();
    let result = tokio::time::timeout(Duration::from_secs(30), client.node("n1")).await.unwrap();
    assert!(matches!(result, Err(Error::Unreachable { .. })), "{result:?}");
}

#[tokio::test]
async fn stream_that_always_breaks_is_reported_as_an_outage() {
    static REPORTED: tokio::sync::Notify = tokio::sync::Notify::const_new();
    fn report(_: &Error) {
        REPORTED.notify_one();
    }

    let server = ScriptedServer::start(vec![Step::Watch(Vec::new()); 10_000]).await;
    let config = Config::new([server.address()]).deadline(Duration::from_secs(1));
    let client = Client::connect(Config { on_outage: Some(report), ..config }).unwrap();

    let mut watch = client.watch(WatchFilter::default());
    tokio::select! {
        next = tokio::time::timeout(Duration::from_secs(30), watch.next()) => panic!("{next:?}"),
        () = REPORTED.notified() => {}
    }
}

#[tokio::test]
async fn wait_fails_if_no_server_has_ever_responded() {
    let config = Config::new([unused_address().await]).deadline(Duration::from_millis(300));
    let error = Client::connect(config).unwrap().wait("therun").await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
}

#[tokio::test]
async fn plain_reads_and_writes_keep_their_deadline() {
    let overloaded = Step::Overloaded(Duration::from_secs(60));
    let server =
        ScriptedServer::start([Step::Submitted, overloaded.clone(), overloaded, Step::Submitted]).await;
    let client = client(&[server.address()]);
    client.submit(Submit::job("acme", "nightly")).await.unwrap();

    assert!(matches!(client.run("therun").await, Err(Error::Overloaded { .. })));
    let written = client.reconnecting().submit(Submit::job("acme", "nightly")).await;
    assert!(matches!(written, Err(Error::Overloaded { .. })), "{written:?}");
}
