//! Tests of the agent with real sockets and files, against a fake leader.
//!
//! Tasks are simulated in a `World`, which outlives an agent as real processes do. Shutting down an agent's
//! `Tasks` stops that agent.

use std::pin::Pin;

use berth_executors::executor::{AttemptResult, Health, Launch, Recovered};
use berth_executors::fake::{FakeExecutor, World};
use berth_proto::agent as proto;
use berth_proto::agent::agents_server::{Agents, AgentsServer};
use berth_proto::convert::assignment;
use berth_proto::convert::report::REASON_TEXT_MAX;
use berth_proto::v1::end_reason::Kind;
use berth_types::command::AttemptUpdate;
use berth_types::id::{AttemptHandle, ClusterId};
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request as Call, Response, Status, Streaming};

use super::*;
use crate::fixtures::{sample_launch, start_with, stop};
use crate::journal::Journal;

const TERM: u64 = 3;
const EPOCH: u64 = 8;
const TIMEOUT: Duration = Duration::from_secs(20);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The server side of a stream that the agent opened.
#[derive(Debug)]
enum Incoming {
    Session(Streaming<proto::FromAgent>, mpsc::Sender<Result<proto::ToAgent, Status>>),
    Logs(Streaming<proto::LogFrame>, mpsc::Sender<Result<proto::LogRequest, Status>>),
}

#[derive(Debug)]
struct Leader {
    incoming: mpsc::Sender<Incoming>,
}

#[tonic::async_trait]
impl Agents for Leader {
    type RoutesStream = ReceiverStream<Result<proto::RouteUpdate, Status>>;
    type InputsStream = tokio_stream::Empty<Result<proto::InputPart, Status>>;
    type SessionStream = ResponseStream<proto::ToAgent>;
    type LogsStream = ResponseStream<proto::LogRequest>;
    type InspectStream = ResponseStream<berth_proto::v1::ExecInput>;

    async fn session(
        &self,
        call: Call<Streaming<proto::FromAgent>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (responses, queue) = mpsc::channel(16);
        self.incoming.send(Incoming::Session(call.into_inner(), responses)).await.unwrap();
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn logs(
        &self,
        call: Call<Streaming<proto::LogFrame>>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let (responses, queue) = mpsc::channel(16);
        self.incoming.send(Incoming::Logs(call.into_inner(), responses)).await.unwrap();
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn inspect(
        &self,
        _: Call<Streaming<proto::InspectionFrame>>,
    ) -> Result<Response<Self::InspectStream>, Status> {
        unimplemented!("the fake leader does not support inspection")
    }

    async fn routes(&self, _: Call<proto::RoutesRequest>) -> Result<Response<Self::RoutesStream>, Status> {
        Err(Status::unimplemented("no services"))
    }

    async fn pin_image(
        &self,
        _: Call<proto::PinImageRequest>,
    ) -> Result<Response<proto::PinImageReply>, Status> {
        Err(Status::unimplemented("the fake leader does not support images"))
    }

    async fn run_dir_owners(
        &self,
        _: Call<proto::RunDirs>,
    ) -> Result<Response<proto::RunDirOwnersReply>, Status> {
        Err(Status::unimplemented("the fake leader does not support disk quotas"))
    }

    async fn unused_run_dirs(&self, _: Call<proto::RunDirs>) -> Result<Response<proto::RunDirs>, Status> {
        Ok(Response::new(proto::RunDirs::default()))
    }

    async fn ship_logs(&self, _: Call<proto::LogBatch>) -> Result<Response<proto::LogBatchReceipt>, Status> {
        Err(Status::unimplemented("this fake leader stores no logs"))
    }

    async fn recover_attempts(
        &self,
        _: Call<proto::RecoverAttemptsRequest>,
    ) -> Result<Response<proto::RecoverAttemptsReply>, Status> {
        unimplemented!("this cluster was never restored")
    }

    async fn inputs(&self, _: Call<proto::InputsRequest>) -> Result<Response<Self::InputsStream>, Status> {
        Err(Status::unimplemented("no test uses inputs"))
    }

    async fn secrets(&self, _: Call<proto::SecretsRequest>) -> Result<Response<proto::SecretsReply>, Status> {
        unimplemented!("the fake leader has no secrets")
    }
}

/// A session in which the test plays the leader.
struct Session {
    from: Streaming<proto::FromAgent>,
    to: mpsc::Sender<Result<proto::ToAgent, Status>>,
    index: u64,
}

impl Session {
    async fn next(&mut self) -> proto::from_agent::Message {
        let next = tokio::time::timeout(TIMEOUT, self.from.next()).await;
        next.expect("timed out waiting for a message").expect("session closed").unwrap().message.unwrap()
    }

    async fn send(&self, message: proto::to_agent::Message) {
        let fence = proto::Fence {
            cluster_id: ClusterId(1).0.to_be_bytes().to_vec().into(),
            cluster_epoch: 0,
            term: TERM,
            node_epoch: EPOCH,
        };
        self.to.send(Ok(proto::ToAgent { fence: Some(fence), message: Some(message) })).await.unwrap();
    }

    /// Sends assignments. If `full` is true, they are the node's whole desired state, and otherwise a delta.
    async fn send_desired(&mut self, full: bool, set: Vec<crate::protocol::Assignment>) {
        self.index += 1;
        let generation = Some(proto::Generation { term: TERM, index: self.index });
        let set = set.iter().map(|order| assignment::to_proto(order, 1)).collect();
        let desired = proto::DesiredState { generation, full, set, ..Default::default() };
        self.send(proto::to_agent::Message::Desired(desired)).await;
    }

    /// Returns the next batch of reports, acknowledging it and any heartbeats before it.
    async fn reports(&mut self) -> Vec<proto::AttemptReport> {
        loop {
            match self.next().await {
                proto::from_agent::Message::Heartbeat(heartbeat) => {
                    let ack = proto::HeartbeatAck {
                        boot_ms: heartbeat.boot_ms,
                        lease_ms: 5_000,
                        ..Default::default()
                    };
                    self.send(proto::to_agent::Message::HeartbeatAck(ack)).await;
                }
                proto::from_agent::Message::Reports(reports) => {
                    assert_eq!(reports.epoch, EPOCH);
                    let up_to = reports.reports.last().unwrap().sequence;
                    self.send(proto::to_agent::Message::ReportsAck(proto::ReportsAck { up_to })).await;
                    return reports.reports;
                }
                proto::from_agent::Message::FactsChanged(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Waits for the next attempt result and returns its end reason.
    async fn next_result(&mut self) -> berth_proto::v1::EndReason {
        loop {
            for report in self.reports().await {
                if let Some(proto::attempt_report::Update::Ended(ended)) = report.update {
                    return ended.reason.unwrap();
                }
            }
        }
    }
}

/// Spawns a fake leader on an ephemeral port.
async fn leader(tasks: &Tasks) -> (String, mpsc::Receiver<Incoming>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (incoming, streams) = mpsc::channel(16);
    let stop = tasks.token();
    tasks.spawn("test.leader", OnFailure::Log, async move {
        tonic::transport::Server::builder()
            .add_service(AgentsServer::new(Leader { incoming }))
            .serve_with_incoming_shutdown(TcpListenerStream::new(listener), stop.cancelled_owned())
            .await
    });
    (address, streams)
}

async fn accept_session(streams: &mut mpsc::Receiver<Incoming>) -> (Session, proto::Hello) {
    loop {
        let incoming =
            tokio::time::timeout(TIMEOUT, streams.recv()).await.expect("timed out waiting for a session");
        let Some(Incoming::Session(from, to)) = incoming else { continue };
        let mut session = Session { from, to, index: 0 };
        let proto::from_agent::Message::Hello(hello) = session.next().await else { panic!("no hello") };
        let welcome = proto::Welcome {
            node: 1,
            lease_ms: 5_000,
            heartbeat_ms: 1_000,
            reported: hello.reported,
            ..Default::default()
        };
        session.send(proto::to_agent::Message::Welcome(welcome)).await;
        return (session, hello);
    }
}

fn agent(config: Config, world: &World, tasks: &Tasks) -> AgentHandle {
    let (sink, events) = executor_events();
    agent_with(config, Box::new(FakeExecutor::real_time(world.clone(), sink)), events, tasks)
}

fn agent_with(
    config: Config,
    executor: Box<dyn Executor>,
    events: Receiver<Event>,
    tasks: &Tasks,
) -> AgentHandle {
    let deps =
        Deps { executors: vec![executor], disabled: Box::new(|_| None), events, registry: Registry::new() };
    start(config, deps, tasks).unwrap()
}

/// Returns the assignment of a task that succeeds after `runs_for` ms. With 600,000 it outlasts the test.
fn fake_assignment(attempt: u64, runs_for: u64) -> crate::protocol::Assignment {
    let program =
        crate::protocol::Program::Fake { runs_for: Millis(runs_for), exit_code: 0, output: "k=v\n".into() };
    start_with(attempt, crate::protocol::Launch { program, ..sample_launch() })
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_assignments_and_recovers_them_after_restart() {
    let home = tempfile::tempdir().unwrap();
    let world = World::real_time();
    let server = Tasks::new();
    let (address, mut streams) = leader(&server).await;
    // The first server is unreachable.
    let servers = vec!["127.0.0.1:1".to_owned(), address];
    let config = Config::new("n1", servers, home.path());

    // The first agent finishes the short task, and leaves the long one running when it exits.
    let tasks = Tasks::new();
    agent(config.clone(), &world, &tasks);
    let (mut session, first) = accept_session(&mut streams).await;
    assert_eq!((first.node.as_str(), first.epoch), ("n1", 0));
    assert!(first.facts.unwrap().capacity["cpu"] > 0);
    session.send_desired(true, vec![]).await;
    session.send_desired(false, vec![fake_assignment(1, 10), fake_assignment(2, 600_000)]).await;
    assert_eq!(session.next_result().await.kind(), Kind::Succeeded);
    tasks.shutdown(Duration::from_secs(10)).await.unwrap();
    assert_eq!(world.running(), [AttemptHandle(2)]);

    // The second agent remembers its registration, adopts the long task, and can stop it with SIGTERM (15).
    let tasks = Tasks::new();
    let handle = agent(config, &world, &tasks);
    let (mut session, again) = accept_session(&mut streams).await;
    assert_eq!((&again.journal, again.epoch, again.term), (&first.journal, EPOCH, TERM));
    assert_ne!(again.incarnation, first.incarnation);

    // Number the desired states above those of the first session.
    session.index = 100;
    session.send_desired(true, vec![fake_assignment(2, 600_000)]).await;
    session.send_desired(false, vec![crate::protocol::Assignment { name: "a2".into(), ..stop(2) }]).await;
    let reason = loop {
        let reason = session.next_result().await;
        // The agent may report the first attempt again.
        if reason.kind() != Kind::Succeeded {
            break reason;
        }
    };
    assert_eq!((reason.kind(), reason.number), (Kind::FailedSignal, 15));
    assert_eq!(handle.stats().await.unwrap().live, 0);
    tasks.shutdown(Duration::from_secs(10)).await.unwrap();
    server.shutdown(Duration::from_secs(10)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_executor_finishes_its_attempts_and_gets_no_new_ones() {
    let home = tempfile::tempdir().unwrap();
    let world = World::real_time();
    let server = Tasks::new();
    let (address, mut streams) = leader(&server).await;
    let config = Config::new("n1", vec![address], home.path());

    let tasks = Tasks::new();
    agent(config.clone(), &world, &tasks);
    let (mut session, _) = accept_session(&mut streams).await;
    session.send_desired(true, vec![fake_assignment(1, 600_000)]).await;
    assert!(matches!(session.reports().await[0].update, Some(proto::attempt_report::Update::Started(_))));
    tasks.shutdown(Duration::from_secs(10)).await.unwrap();

    // Restart without executors. The agent gets one from `disabled`, only to look after attempt 1.
    let tasks = Tasks::new();
    let (sink, events) = executor_events();
    let later = world.clone();
    let disabled = Box::new(move |kind| {
        assert_eq!(kind, ExecutorKind::Fake);
        Some(Box::new(FakeExecutor::real_time(later.clone(), sink.clone())) as Box<dyn Executor>)
    });
    let executors = Vec::new();
    let registry = Registry::new();
    start(config, Deps { executors, disabled, events, registry }, &tasks).unwrap();

    let (mut session, hello) = accept_session(&mut streams).await;
    assert!(hello.facts.unwrap().executors.is_empty());
    session.index = 100;
    session.send_desired(true, vec![fake_assignment(1, 600_000), fake_assignment(2, 10)]).await;
    assert_eq!(session.next_result().await.kind(), Kind::StartFailed);
    assert_eq!(world.running(), [AttemptHandle(1)]);

    session.send_desired(false, vec![crate::protocol::Assignment { name: "a1".into(), ..stop(1) }]).await;
    assert_eq!(session.next_result().await.kind(), Kind::FailedSignal);

    tasks.shutdown(Duration::from_secs(10)).await.unwrap();
    server.shutdown(Duration::from_secs(10)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_tasks_on_exit_reports_results_before_exiting() {
    let home = tempfile::tempdir().unwrap();
    let world = World::real_time();
    let server = Tasks::new();
    let tasks = Tasks::new();
    let (address, mut streams) = leader(&server).await;
    let config = Config { stop_tasks_on_exit: true, ..Config::new("n1", vec![address], home.path()) };
    agent(config, &world, &tasks);

    let (mut session, _) = accept_session(&mut streams).await;
    session.send_desired(true, vec![fake_assignment(1, 600_000)]).await;
    assert!(matches!(session.reports().await[0].update, Some(proto::attempt_report::Update::Started(_))));

    tasks.begin_shutdown();
    assert_eq!(session.next_result().await.kind(), Kind::Preempted);
    tasks.shutdown(Duration::from_secs(10)).await.unwrap();
    assert_eq!(world.running(), []);

    server.shutdown(Duration::from_secs(10)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn truncates_oversized_reasons_from_older_journal() {
    let home = tempfile::tempdir().unwrap();
    let files = FsDisk::new(home.path().to_owned());
    let (mut journal, _) = Journal::open(files, JournalId(1), &boot_id().unwrap()).unwrap();
    let end = AttemptUpdate::Ended {
        reason: EndReason::StartFailed("x".repeat(500_000).into()),
        started: None,
        at: Timestamp(6),
        output: Vec::new(),
        usage: Usage::default(),
        failure_source: Default::default(),
        stopped: false,
        progress: None,
    };
    // Together, the reports of these attempts exceed the server's maximum message size.
    for attempt in 1..=20 {
        journal.persist_assignments(&[&fake_assignment(attempt, 10)]).unwrap();
        journal.record_result(&format!("a{attempt}"), AttemptHandle(attempt), &end).unwrap();
    }
    drop(journal);

    let world = World::real_time();
    let server = Tasks::new();
    let tasks = Tasks::new();
    let (address, mut streams) = leader(&server).await;
    agent(Config::new("n1", vec![address], home.path()), &world, &tasks);
    let (mut session, _) = accept_session(&mut streams).await;

    let mut reported = 0;
    while reported < 20 {
        for report in session.reports().await {
            let Some(proto::attempt_report::Update::Ended(ended)) = report.update else {
                panic!("expected a result")
            };
            assert_eq!(ended.reason.unwrap().text.len(), REASON_TEXT_MAX);
            reported += 1;
        }
    }

    tasks.shutdown(Duration::from_secs(10)).await.unwrap();
    server.shutdown(Duration::from_secs(10)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_logs_within_credit() {
    let home = tempfile::tempdir().unwrap();
    let world = World::real_time();
    let server = Tasks::new();
    let tasks = Tasks::new();
    let (address, mut streams) = leader(&server).await;
    agent(Config::new("n1", vec![address], home.path()), &world, &tasks);
    let (mut session, _) = accept_session(&mut streams).await;
    session.send_desired(true, vec![fake_assignment(1, 10)]).await;
    session.next_result().await;

    // A fake task prints nothing, so write its log by hand. The index has one entry: offset 0 at time 0.
    let log = home.path().join("attempts/a1/log");
    fs::create_dir_all(&log).unwrap();
    fs::write(log.join("stdout.0"), "hello\n").unwrap();
    fs::write(log.join("stdout.0.idx"), [0; 16]).unwrap();
    let incoming =
        tokio::time::timeout(TIMEOUT, streams.recv()).await.expect("timed out waiting for the log stream");
    let Some(Incoming::Logs(mut frames, requests)) = incoming else { panic!("expected the log stream") };
    let hello = frames.next().await.unwrap().unwrap();
    assert!(matches!(hello.message, Some(proto::log_frame::Message::Hello(hello)) if hello.epoch == EPOCH));
    let request = |id, message| proto::LogRequest { id, message: Some(message) };

    // Stream 1 is stdout, and 7 is the request's ID. The six bytes need two grants of four bytes of credit.
    let open = proto::LogOpen { attempt: 1, stream: 1, follow: true, credit_bytes: 4, ..Default::default() };
    requests.send(Ok(request(7, proto::log_request::Message::Open(open)))).await.unwrap();

    let mut text = Vec::new();
    let complete = loop {
        let frame =
            tokio::time::timeout(TIMEOUT, frames.next()).await.expect("timed out waiting for a frame");
        let frame = frame.unwrap().unwrap();
        assert_eq!(frame.id, 7);
        match frame.message.unwrap() {
            proto::log_frame::Message::Data(data) => {
                assert!(data.data.len() <= 4);
                text.extend_from_slice(&data.data);
                let more = proto::log_request::Message::CreditBytes(4);
                requests.send(Ok(request(7, more))).await.unwrap();
            }
            proto::log_frame::Message::End(end) => break end.complete,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((text.as_slice(), complete), (&b"hello\n"[..], true));

    tasks.shutdown(Duration::from_secs(10)).await.unwrap();
    server.shutdown(Duration::from_secs(10)).await.unwrap();
}

/// An executor whose `start` blocks, first on a full event queue and then until the test releases it.
struct BlockingExecutor {
    sink: EventSink,
    resume: Receiver<()>,
}

impl Executor for BlockingExecutor {
    fn kinds(&self) -> &'static [ExecutorKind] {
        &[ExecutorKind::Fake]
    }

    fn health(&self) -> Health {
        Health::Ready { detail: String::new(), missing: BTreeSet::new() }
    }

    fn recover(&mut self, _known: Vec<Launch>) -> io::Result<Vec<Recovered>> {
        Ok(Vec::new())
    }

    fn start(&mut self, launch: Launch) {
        let attempt = launch.attempt;
        let at = Timestamp(5);
        for _ in 0..3 * QUEUE_CAPACITY {
            self.sink.send(Event::Started { attempt, at, ports: Vec::new() }).unwrap();
        }
        self.resume.recv().unwrap();
        let end = AttemptResult::not_started(EndReason::Succeeded, FailureSource::Task, at);
        self.sink.send(Event::Ended { attempt, end }).unwrap();
    }

    fn stop(&mut self, _attempt: AttemptHandle, _grace: Millis) {}

    fn remove(&mut self, _attempt: AttemptHandle) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_executor_does_not_delay_heartbeats() {
    let home = tempfile::tempdir().unwrap();
    let server = Tasks::new();
    let tasks = Tasks::new();
    let (address, mut streams) = leader(&server).await;
    let (sink, events) = executor_events();
    let (release, resume) = sync_channel(1);
    let config = Config::new("n1", vec![address], home.path());
    agent_with(config, Box::new(BlockingExecutor { sink, resume }), events, &tasks);

    let (mut session, _) = accept_session(&mut streams).await;
    session.send_desired(true, vec![fake_assignment(1, 10)]).await;

    // While the executor is blocked, wait for a report and three heartbeats.
    let mut heartbeats = 0;
    let mut started = false;
    while heartbeats < 3 || !started {
        match session.next().await {
            proto::from_agent::Message::Heartbeat(heartbeat) => {
                heartbeats += 1;
                let ack =
                    proto::HeartbeatAck { boot_ms: heartbeat.boot_ms, lease_ms: 5_000, ..Default::default() };
                session.send(proto::to_agent::Message::HeartbeatAck(ack)).await;
            }
            proto::from_agent::Message::Reports(reports) => {
                started = true;
                let up_to = reports.reports.last().unwrap().sequence;
                session.send(proto::to_agent::Message::ReportsAck(proto::ReportsAck { up_to })).await;
            }
            _ => {}
        }
    }

    release.send(()).unwrap();
    assert_eq!(session.next_result().await.kind(), Kind::Succeeded);

    tasks.shutdown(Duration::from_secs(10)).await.unwrap();
    server.shutdown(Duration::from_secs(10)).await.unwrap();
}

#[test]
fn start_fails_without_servers() {
    let (_, events) = executor_events();
    let deps =
        Deps { executors: Vec::new(), disabled: Box::new(|_| None), events, registry: Registry::new() };
    let config = Config::new("n1", Vec::new(), "/nowhere");
    assert!(matches!(start(config, deps, &Tasks::new()), Err(Error::NoServers)));
}
