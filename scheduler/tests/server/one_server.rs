//! Tests one real server over gRPC. A client submits jobs, and a fake agent receives the assignments and
//! reports results.
//!
//! - `test_job(&["a", "b"])` is a job with two independent tasks.
//! - `submit(cluster, spec, key)` starts a run. `key` is the idempotency key, so equal numbers mean the same
//!   request.
//! - `submission(spec, start, key)` builds a request that registers a job, and also runs it if `start` is
//!   true.

mod access;
mod blobs;
mod bounds;
mod conventions;
mod fuzz;
mod rejections;
mod variables;

use std::sync::Arc;
use std::time::Duration;

use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::Tasks;
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::{self, assignment, from_agent, to_agent};
use berth_proto::convert::{facts, status};
use berth_proto::time;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::{self, watch_runs_reply};
use berth_raft::config::Settings;
use berth_scheduler::auth::{AllowAll, Identify};
use berth_scheduler::config::{Bootstrap, Config};
use berth_scheduler::leader;
use berth_scheduler::raft_log::rate_limit::RateLimit;
use berth_scheduler::server::Server;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use berth_types::fixtures::test_node;
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::template::Template;
use berth_types::model::NodeFacts;

use crate::requests::{submission, test_job};

const DEADLINE: Duration = Duration::from_secs(20);

struct Cluster {
    tasks: Tasks,
    server: Server,
    channel: Channel,
    registry: Registry,
    _dir: tempfile::TempDir,
}

fn config(dir: &tempfile::TempDir) -> Config {
    Config {
        data_dir: dir.path().join("server"),
        listen: "127.0.0.1:0".parse().unwrap(),
        socket: None,
        advertise: None,
        peer_listen: "127.0.0.1:0".parse().unwrap(),
        insecure: true,
        init_tls: false,
        peer_advertise: None,
        formation: Default::default(),
        grpc_certificate: None,
        bootstrap: Bootstrap::Standalone { cluster: "test".into() },
        leader: leader::Config::default(),
        raft: Settings::default(),
        rate_limit: RateLimit::default(),
        channels: None,
        providers: None,
        backup: None,
        ui_url: None,
        sso: None,
        logs: Default::default(),
    }
}

async fn cluster() -> Cluster {
    cluster_for(Arc::new(AllowAll)).await
}

async fn cluster_for(authenticator: Arc<dyn Identify>) -> Cluster {
    build(authenticator, |config| config).await
}

async fn cluster_with(change: impl FnOnce(Config) -> Config) -> Cluster {
    build(Arc::new(AllowAll), change).await
}

async fn build(authenticator: Arc<dyn Identify>, change: impl FnOnce(Config) -> Config) -> Cluster {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let registry = Registry::new();
    let config = change(config(&dir));
    let server =
        Server::start_with(config, |_| authenticator, &tasks, &registry, &Health::new()).await.unwrap();
    let endpoint = Channel::from_shared(format!("http://{}", server.address())).unwrap();
    let channel = endpoint.connect().await.unwrap();
    Cluster { tasks, server, channel, registry, _dir: dir }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_first_start_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = config(&dir).data_dir;
    std::fs::create_dir_all(&data_dir).unwrap();
    // Simulate a server that was killed right after creating its Raft log file.
    std::fs::write(data_dir.join("raft-log.redb"), b"").unwrap();

    // The first start completes the initialization, and the second is an ordinary restart.
    for _ in 0..2 {
        let tasks = Tasks::new();
        let server = Server::start(config(&dir), &tasks, &Registry::new(), &Health::new()).await.unwrap();
        tokio::time::timeout(DEADLINE, server.log().read(false)).await.unwrap().ok();
        tasks.begin_shutdown();
        server.join().await.unwrap();
    }

    // After a successful start, the same empty file means that data was lost.
    std::fs::write(data_dir.join("raft-log.redb"), b"").unwrap();
    let lost = Server::start(config(&dir), &Tasks::new(), &Registry::new(), &Health::new()).await;
    assert!(lost.unwrap_err().to_string().contains("is empty"), "a lost log must not be reinitialized");
}

/// A fake agent, driven by the test.
pub(crate) struct FakeAgent {
    sender: mpsc::Sender<agent::FromAgent>,
    pub(crate) inbound: Streaming<agent::ToAgent>,
}

impl FakeAgent {
    pub(crate) async fn connect(channel: &Channel, name: &str) -> FakeAgent {
        FakeAgent::connect_with(channel, name, test_node(name).facts).await
    }

    pub(crate) async fn connect_with(channel: &Channel, name: &str, facts: NodeFacts) -> FakeAgent {
        let (sender, receiver) = mpsc::channel(16);
        let capacity = [("cpu".to_owned(), 1000), ("memory".to_owned(), 1 << 30)].into();
        let facts = NodeFacts { capacity, run_dirs: "/tmp/runs".into(), ..facts };

        // The journal and the incarnation are arbitrary IDs of 16 bytes.
        let hello = agent::Hello {
            node: name.into(),
            journal: vec![7; 16].into(),
            incarnation: vec![8; 16].into(),
            facts: Some(facts::to_proto(&facts)),
            ..agent::Hello::default()
        };
        let message = Some(from_agent::Message::Hello(hello));
        sender.send(agent::FromAgent { message }).await.unwrap();
        let mut client = AgentsClient::new(channel.clone());
        let inbound = client.session(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        FakeAgent { sender, inbound }
    }

    async fn next(&mut self) -> agent::ToAgent {
        tokio::time::timeout(DEADLINE, self.inbound.message()).await.unwrap().unwrap().unwrap()
    }

    /// Waits for `count` assignments that start an attempt. Returns them along with the node epoch that they
    /// carry.
    pub(crate) async fn assignments(&mut self, count: usize) -> (Vec<agent::Assignment>, u64) {
        let mut assignments: Vec<agent::Assignment> = Vec::new();
        loop {
            let received = self.next().await;
            let epoch = received.fence.map_or(0, |fence| fence.node_epoch);
            if let Some(to_agent::Message::Rejected(rejected)) = &received.message {
                panic!("{rejected:?}");
            }
            if let Some(to_agent::Message::Desired(desired)) = received.message {
                let start =
                    |order: &agent::Assignment| matches!(order.intent, Some(assignment::Intent::Start(_)));
                assignments.extend(desired.set.into_iter().filter(start));
            }
            if assignments.len() >= count {
                return (assignments, epoch);
            }
        }
    }

    /// Reports that an attempt has succeeded, using 3 MiB and 40 ms of CPU. `sequence` numbers the node's
    /// reports from 1.
    pub(crate) async fn report_success(&self, sequence: u64, order: &agent::Assignment, epoch: u64) {
        let ended = agent::Ended {
            failure_source: agent::FailureSource::Task.into(),
            reason: Some(v1::EndReason {
                kind: v1::end_reason::Kind::Succeeded.into(),
                ..Default::default()
            }),
            started_ms: Some(1),
            at_ms: 2,
            memory_peak_bytes: Some(3 << 20),
            cpu_ms: Some(40),
            ..Default::default()
        };
        let update = Some(agent::attempt_report::Update::Ended(ended));
        let report = agent::AttemptReport { sequence, attempt: order.attempt, update };
        let reports = agent::Reports { epoch, reports: vec![report] };
        self.sender
            .send(agent::FromAgent { message: Some(from_agent::Message::Reports(reports)) })
            .await
            .unwrap();
    }
}

async fn submit(cluster: &Cluster, spec: &JobSpec, key: u8) -> v1::SubmitReply {
    let mut jobs = JobsClient::new(cluster.channel.clone());
    let is_in_doubt = |error: &tonic::Status| {
        status::from_status(error).is_some_and(|detail| detail.error() == v1::ErrorCode::OutcomeUnknown)
    };

    let started = std::time::Instant::now();
    loop {
        match jobs.submit(submission(spec, true, key)).await {
            // The leader has timed out. Like any client, try again with the same idempotency key.
            Err(status) if is_in_doubt(&status) && started.elapsed() < 3 * DEADLINE => {}
            result => return result.unwrap().into_inner(),
        }
    }
}

/// Checks that every metric has a component prefix and help text, and that the Raft and scheduler metrics
/// exist.
fn check_metrics(text: &str) {
    for name in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(
            ["berth_raft_", "berth_scheduler_", "berth_logs_", "berth_auth_", "berth_backup_"]
                .iter()
                .any(|part| name.starts_with(part)),
            "{name}"
        );
        assert!(text.contains(&format!("# HELP {name} ")), "{name} has no help");
    }

    let value = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("{name} in:\n{text}")).parse::<f64>().unwrap()
    };

    assert!(value("berth_raft_fsync_seconds_count") >= 1.0);
    assert!(value("berth_raft_fsync_seconds_sum") > 0.0);
    assert_eq!(value("berth_raft_leader_changes_total"), 1.0);
    for lag in ["persist_lag_writes", "apply_lag_entries", "apply_lag_bytes", "in_flight_proposals"] {
        value(&format!("berth_raft_{lag}"));
    }

    assert_eq!(value("berth_scheduler_scheduling_lag_seconds_count"), 2.0, "two tasks have no dependencies");
    assert_eq!(value("berth_scheduler_leading_servers"), 1.0);
    assert_eq!(value("berth_scheduler_timer_lag_seconds"), 0.0);
    assert!(value("berth_scheduler_free_disk_bytes") > 0.0);
}

async fn wait_for_leader(cluster: &Cluster) {
    let mut status = cluster.server.log().node().status();
    let ready = status.wait_for(|status| status.leader_ready_term.is_some());
    tokio::time::timeout(DEADLINE, ready).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_runs_from_submission_to_completion() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    let mut agent = FakeAgent::connect(&cluster.channel, "n1").await;
    let submitted = submit(&cluster, &test_job(&["a", "b"]), 1).await;
    assert_eq!(submitted.version, 1);
    let again = submit(&cluster, &test_job(&["a", "b"]), 1).await;
    assert_eq!(
        (again.run, again.version),
        (submitted.run.clone(), 1),
        "the same idempotency key gets the same reply"
    );

    let (assignments, epoch) = agent.assignments(2).await;
    assert_ne!(assignments[0].attempt, assignments[1].attempt);
    agent.report_success(1, &assignments[0], epoch).await;
    agent.report_success(2, &assignments[1], epoch).await;

    // The end of the run arrives in the watch's snapshot or as a later event, depending on timing.
    let mut runs = RunsClient::new(cluster.channel.clone());
    let request = v1::WatchRunsRequest { run: submitted.run.clone(), ..Default::default() };
    let mut watch = runs.watch(request).await.unwrap().into_inner();

    let ended = |view: &v1::RunView| view.state() == v1::RunState::Ended;
    let view = tokio::time::timeout(DEADLINE, async {
        loop {
            match watch.message().await.unwrap().unwrap().message {
                Some(watch_runs_reply::Message::Snapshot(snapshot))
                    if ended(snapshot.run.as_ref().unwrap()) =>
                {
                    return snapshot.run.unwrap();
                }
                Some(watch_runs_reply::Message::Event(event)) => {
                    if event.run == submitted.run
                        && let Some(v1::run_event::Now::RunView(view)) = event.now
                        && ended(&view)
                    {
                        return view;
                    }
                }
                _ => {}
            }
        }
    });
    let view = view.await.unwrap();

    assert_eq!(view.tasks_succeeded, 2);
    check_metrics(&cluster.registry.encode());
    assert_eq!(view.reason.unwrap().kind(), v1::end_reason::Kind::Succeeded);

    // The usage from `report_success` reaches the client.
    let request = v1::ListTasksRequest { run: submitted.run.clone(), ..Default::default() };
    let tasks = runs.list_tasks(request).await.unwrap().into_inner().tasks;
    let attempt = &tasks[0].attempts[0];
    assert_eq!((attempt.memory_peak_bytes, attempt.cpu), (Some(3 << 20), Some(time::duration(40))));

    cluster.tasks.begin_shutdown();
    tokio::time::timeout(DEADLINE, cluster.server.join()).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_oversized_spec() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    let mut spec = test_job(&["a"]);

    // The limit is 768 KiB, or 786,432 bytes. 14 of these values have 840,000 bytes, and 13 have 780,000.
    let long = Template::parse(&"x".repeat(60_000)).unwrap();
    spec.tasks[0].env = (0..14).map(|n| (format!("V{n}"), long.clone())).collect();
    let request = |spec: &JobSpec| submission(spec, false, 9);
    let mut jobs = JobsClient::new(cluster.channel.clone());
    let rejected = jobs.submit(request(&spec)).await.unwrap_err();
    let detail = status::from_status(&rejected).unwrap();
    assert_eq!((detail.error(), detail.code.as_str()), (v1::ErrorCode::Invalid, "E705"), "{detail:?}");
    assert!(detail.message.contains("exceeds the limit of 786432"), "{detail:?}");
    // A spec just below the limit fits in a log entry.
    spec.tasks[0].env.truncate(13);
    let accepted = jobs.submit(request(&spec)).await.unwrap().into_inner();
    assert_eq!(accepted.version, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_found_error_names_the_object() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    let mut runs = RunsClient::new(cluster.channel.clone());
    let request = v1::GetRunRequest { run: "0abc".into(), ..Default::default() };
    let rejected = runs.get(request).await.unwrap_err();
    let detail = status::from_status(&rejected).unwrap();
    assert_eq!(detail.error(), v1::ErrorCode::UnknownRun);
    assert!(detail.message.contains("0abc"), "{}", detail.message);
}
