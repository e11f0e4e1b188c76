//! Fuzzes the public API and the agent protocol of a real server. Requests are generated from the protobuf
//! descriptors, so new methods and fields are covered without being listed.
//!
//! Random names would be rejected before they reach interesting code, so the generator gets hints: plausible
//! values by field name, such as the IDs of existing runs. Any response is acceptable, as long as the server
//! does not panic and still serves reads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::{panic, thread};

use berth_fuzz::message::{self, Hints};
use berth_fuzz::{Fuzzer, SPECS, cases};
use berth_proto::convert::job_spec;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::semaphores_client::SemaphoresClient;
use berth_types::job_spec::CONNECTION_PREFIX;
use prost::Name;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, Value};
use tonic_prost::ProstCodec;

use super::*;

/// The name of the threads that run the server under test.
const THREAD_NAME: &str = "fuzzed-server";
/// The services and methods whose purpose is to take a server away or to lock its clients out.
const EXCLUDED: [&str; 5] = ["Member", "RequireAuth", "Recovery.", "Upgrades.", "Join."];
/// How long to wait for a response. Some streams have nothing to send, which is not a failure.
const RESPONSE_WAIT: Duration = Duration::from_millis(250);

/// Set if a task of the server has panicked, which aborts a release build.
static PANICKED: AtomicBool = AtomicBool::new(false);

struct Target {
    cluster: Cluster,
    pool: DescriptorPool,
    hints: Hints,
    agent: FakeAgent,
}

impl Target {
    /// Starts a server with a node and a run of each job of the corpus.
    async fn start() -> Target {
        let cluster = cluster().await;
        wait_for_leader(&cluster).await;
        let pool = DescriptorPool::decode(berth_proto::DESCRIPTORS).unwrap();
        let agent = FakeAgent::connect(&cluster.channel, "n1").await;

        // Create a connection and semaphores for the specs of the corpus to refer to.
        let connection = v1::SetSecretRequest {
            tenant: "default".into(),
            name: format!("{CONNECTION_PREFIX}crm"),
            value: "kind=pg\nendpoint=db:5432/crm\naccount=ann\n\nhunter2".into(),
            ..Default::default()
        };
        SecretsClient::new(cluster.channel.clone()).set(connection).await.unwrap();

        for name in ["deploy", "db"] {
            let semaphore = v1::SetSemaphoreRequest {
                tenant: "default".into(),
                name: name.into(),
                permits: Some(2),
                ..Default::default()
            };
            SemaphoresClient::new(cluster.channel.clone()).set(semaphore).await.unwrap();
        }

        let mut target = Target { cluster, pool, hints: Hints::new(), agent };
        for (key, text) in (1..).zip(SPECS) {
            let spec = berth_spec::parse(text.as_bytes(), "corpus").unwrap().job;
            let message = target.reflect(&job_spec::to_proto(&spec));
            target.hint("spec", [Value::Message(message)]);
            if spec.service.is_none() {
                let run = submit(&target.cluster, &spec, key).await.run;
                target.hint("run", [Value::String(run)]);
            }
            target.hint("job", [Value::String(spec.name.clone())]);
            target.hint("subject", [Value::String(spec.name)]);
        }

        // Each row is a field name and its hints. The long page token is `u64::MAX` and `u32::MAX`.
        let strings = [
            ("tenant", &["default"][..]),
            ("node", &["n1"]),
            ("name", &["n1", "arrived"]),
            ("task", &["", "split"]),
            ("window", &["1970-01-01", "9999-12-31", "1970-01..9999-12"]),
            ("page_token", &["", "", "18446744073709551615/4294967295"]),
        ];
        for (field, texts) in strings {
            target.hint(field, texts.iter().map(|text| Value::String((*text).to_owned())));
        }
        target.hint("attempt", (0..4).map(Value::U64));
        target
    }

    fn hint(&mut self, field: &'static str, values: impl IntoIterator<Item = Value>) {
        self.hints.entry(field).or_default().extend(values);
    }

    fn reflect<M: Name>(&self, message: &M) -> DynamicMessage {
        let mut reflected = DynamicMessage::new(self.pool.get_message_by_name(&M::full_name()).unwrap());
        reflected.transcode_from(message).unwrap();
        reflected
    }

    /// Sends one generated request, and ignores the response. A unary call looks like a stream of one message
    /// on the wire, so the streaming client works for every method.
    async fn call(&mut self, fuzzer: &mut Fuzzer, method: &MethodDescriptor) {
        let key = u128::from(fuzzer.bits()).to_be_bytes().to_vec();
        self.hints.insert("idempotency_key", vec![Value::Bytes(key.into())]);
        let mut request = message::generate(fuzzer, &method.input(), &self.hints);
        if fuzzer.one_in(2) {
            message::mutate(fuzzer, &mut request);
        }

        let mut client = tonic::client::Grpc::new(self.cluster.channel.clone());
        client.ready().await.unwrap();
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name()).parse().unwrap();
        let requests = tonic::Request::new(tokio_stream::iter([request]));
        let response = client.streaming(requests, path, ProstCodec::<DynamicMessage, ()>::default());

        let first = async { response.await.ok()?.into_inner().message().await.ok() };
        let _ = tokio::time::timeout(RESPONSE_WAIT, first).await;
    }

    /// Starts a new session, and returns the agent's welcome with its node epoch.
    async fn reconnect(&mut self) -> Option<(agent::Welcome, u64)> {
        self.agent = FakeAgent::connect(&self.cluster.channel, "n1").await;
        match self.agent.next().await {
            agent::ToAgent { fence, message: Some(to_agent::Message::Welcome(welcome)) } => {
                Some((welcome, fence?.node_epoch))
            }
            _ => None,
        }
    }

    /// Sends a valid message of the agent protocol in which some fields have been changed.
    async fn send_as_agent(&mut self, fuzzer: &mut Fuzzer) {
        let Some((welcome, epoch)) = self.reconnect().await else { return };
        let reason = v1::EndReason { kind: v1::end_reason::Kind::FailedExit.into(), ..Default::default() };
        let failure_source = agent::FailureSource::Task.into();
        let ended = agent::Ended {
            reason: Some(reason),
            at_ms: fuzzer.number(),
            failure_source,
            ..Default::default()
        };
        let live = fuzzer.pick(self.cluster.server.log().latest().state.index().live_attempts());
        let report = agent::AttemptReport {
            sequence: welcome.reported + 1,
            attempt: live.map_or(0, |attempt| attempt.0),
            update: Some(agent::attempt_report::Update::Ended(ended)),
        };
        let facts = Some(facts::to_proto(&test_node("n1").facts));
        let valid = fuzzer.pick([
            from_agent::Message::Heartbeat(agent::Heartbeat::default()),
            from_agent::Message::Reports(agent::Reports { epoch, reports: vec![report] }),
            from_agent::Message::FactsChanged(agent::FactsChanged { facts }),
        ]);
        let mut message = self.reflect(&agent::FromAgent { message: valid });
        (0..=fuzzer.below(2)).for_each(|_| message::mutate(fuzzer, &mut message));

        // The acknowledgment echoes `boot_ms`, so the arbitrary value 7 tells this heartbeat from a fuzzed
        // one.
        let heartbeat =
            Some(from_agent::Message::Heartbeat(agent::Heartbeat { boot_ms: 7, ..Default::default() }));
        for message in [message.transcode_to().unwrap(), agent::FromAgent { message: heartbeat }] {
            let _ = self.agent.sender.send(message).await;
        }
        // The leader has handled the message once it has answered the heartbeat or closed the session.
        while let Ok(Some(received)) =
            tokio::time::timeout(DEADLINE, self.agent.inbound.message()).await.unwrap()
        {
            if matches!(received.message, Some(to_agent::Message::HeartbeatAck(ack)) if ack.boot_ms == 7) {
                break;
            }
        }
    }

    async fn assert_alive(&self, input: &str) {
        // `false` forbids a stale read, so the leader must confirm it.
        let read = tokio::time::timeout(DEADLINE, self.cluster.server.log().read(false)).await;
        assert!(
            matches!(read, Ok(Ok(_))) && !PANICKED.load(Ordering::Relaxed),
            "the server failed after {input}"
        );
    }
}

#[test]
fn no_request_or_agent_message_makes_the_server_panic() {
    // The panic hook is shared by all tests of this process, so it recognizes this server by its threads'
    // name.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        PANICKED.fetch_or(thread::current().name() == Some(THREAD_NAME), Ordering::Relaxed);
        report(info);
    }));
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).thread_name(THREAD_NAME).enable_all().build().unwrap().block_on(async {
        // A normal run has one seed, with 50 agent messages and 50 * 6 = 300 requests.
        for mut fuzzer in cases(1) {
            let mut target = Target::start().await;
            let methods: Vec<MethodDescriptor> =
                target.pool.services().flat_map(|service| Vec::from_iter(service.methods())).collect();
            let is_included =
                |method: &&MethodDescriptor| EXCLUDED.iter().all(|part| !method.full_name().contains(part));
            for _ in 0..50 {
                target.send_as_agent(&mut fuzzer).await;
                target.assert_alive("a message of the session").await;
                for _ in 0..6 {
                    let method = fuzzer.pick(methods.iter().filter(is_included)).unwrap();
                    target.call(&mut fuzzer, method).await;
                    target.assert_alive(method.full_name()).await;
                }
            }
            target.cluster.tasks.begin_shutdown();
        }
    });
}
