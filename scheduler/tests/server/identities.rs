//! Joining, renewal, revocation and bindings, over real mTLS connections.
//!
//! A host exchanges a join token for a certificate, which lasts 90 days and is renewed in the last 30. A
//! binding restricts a node, for example to certain tenants.
//!
//! - `join(token, node)` returns the certificate and key of a new host. `renew(keys)` returns their
//!   successor, or `None` if no renewal is due.
//! - `caller(token, keys)` connects with a bearer token, a client certificate, both or neither.
//! - `call(caller, method)` sends an empty request.
//! - `agent.assignments(n)` waits until a fake agent is told to start `n` attempts, and returns them with its
//!   epoch.

use std::time::{Duration, SystemTime};

use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::{self, log_frame};
use berth_proto::v1::operator_client::OperatorClient;
use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::{self, ErrorCode};
use berth_scheduler::auth::METHODS;
use berth_tls::Credentials;
use berth_types::command::{Command, DrainRequest, IdentityChange, TenantSpec};
use berth_types::model::{JoinTerms, NodeBinding, Role};
use tokio_stream::StreamExt as _;
use tonic::{Code, Streaming};

use crate::one_server::FakeAgent;
use crate::secure_cluster::{SecureCluster, call, error_code, secret_of, until};
use crate::servers::DEADLINE;

const DAY: Duration = Duration::from_secs(24 * 3600);

impl SecureCluster {
    async fn join_token(&self) -> String {
        self.token("join", Role::Node, JoinTerms::default()).await
    }

    /// Connects a node's agent and waits until it has registered.
    pub(crate) async fn agent(&self, keys: &Credentials, name: &str) -> FakeAgent {
        let agent = FakeAgent::connect(&self.channel(keys), name).await;
        until("the node", async || self.leader().log().latest().state.node_named(name).is_some()).await;
        agent
    }

    async fn log_stream(&self, keys: &Credentials, node: &str) -> Result<Streaming<agent::LogRequest>, Code> {
        let hello = agent::LogHello { node: node.into(), ..Default::default() };
        let frame = agent::LogFrame { message: Some(log_frame::Message::Hello(hello)), ..Default::default() };
        let frames = tokio_stream::iter([frame]).chain(tokio_stream::pending());
        let opened = AgentsClient::new(self.channel(keys)).logs(frames).await;
        opened.map(tonic::Response::into_inner).map_err(|status| status.code())
    }
}

pub(crate) async fn wait_until_closed<T>(stream: &mut Streaming<T>) {
    let drained = async { while let Ok(Some(_)) = stream.message().await {} };
    tokio::time::timeout(DEADLINE, drained).await.expect("the stream is closed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_token_can_only_join() {
    let cluster = SecureCluster::one_server().await;
    let server_token = cluster.token("server", Role::Server, JoinTerms::default()).await;
    for (token, allowed) in [(cluster.join_token().await, "JoinNode"), (server_token, "JoinServer")] {
        let caller = cluster.caller(Some(&token), None);
        for (method, _) in METHODS {
            // `Invalid` shows that the empty request has passed the access check.
            let expected = if method.ends_with(allowed) { ErrorCode::Invalid } else { ErrorCode::Denied };
            assert_eq!(error_code(call(caller.clone(), method).await), expected, "{method}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_rejects_a_missing_or_unknown_token() {
    let cluster = SecureCluster::one_server().await;
    for token in [None, Some("berth_unknown")] {
        let caller = cluster.caller(token, None);
        for (method, _) in METHODS {
            assert_eq!(error_code(call(caller.clone(), method).await), ErrorCode::Token, "{method}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_certificate_gives_no_access_to_the_methods_of_users() {
    let cluster = SecureCluster::one_server().await;
    let keys = cluster.join(&cluster.join_token().await, "n1").await.unwrap();
    let caller = cluster.caller(None, Some(&keys));
    let for_nodes = [
        "berth.agent.v1.",
        "berth.internal.v1.Join/JoinNode",
        "berth.internal.v1.Join/RenewNode",
        "berth.internal.v1.Join/BeginLeave",
        "berth.internal.v1.Join/Leave",
    ];
    for (method, _) in METHODS {
        if !for_nodes.iter().any(|&prefix| method.starts_with(prefix)) {
            assert_eq!(error_code(call(caller.clone(), method).await), ErrorCode::Denied, "{method}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_cannot_register_under_another_name() {
    let cluster = SecureCluster::one_server().await;
    let keys = cluster.join(&cluster.join_token().await, "n1").await.unwrap();
    let mut impostor = FakeAgent::connect(&cluster.channel(&keys), "n2").await;
    wait_until_closed(&mut impostor.inbound).await;
    let _agent = cluster.agent(&keys, "n1").await;
    assert!(cluster.leader().log().latest().state.node_named("n2").is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_token_for_the_name_replaces_a_node() {
    let cluster = SecureCluster::one_server().await;
    let token = cluster.join_token().await;
    let first = cluster.join(&token, "n1").await.unwrap();
    let mut agent = cluster.agent(&first, "n1").await;

    // Neither a general join token nor another node's certificate can take over the name.
    let rejected = cluster.join(&token, "n1").await.unwrap_err();
    assert!(rejected.message().contains("join-token agent --node n1"), "{rejected}");
    let other = cluster.join(&token, "n2").await.unwrap();
    for (token, keys) in [(Some(token.as_str()), &other), (None, &other)] {
        assert!(cluster.join_as(cluster.caller(token, Some(keys)), "n1").await.is_err());
    }

    // A token for `n1` works only for that name, and revokes the previous holder.
    let terms = JoinTerms { node: Some("n1".into()), binding: None };
    let named = cluster.token("named", Role::Node, terms).await;
    assert_eq!(error_code(cluster.join(&named, "n3").await), ErrorCode::Denied);
    let second = cluster.join(&named, "n1").await.unwrap();
    wait_until_closed(&mut agent.inbound).await;
    assert_eq!(error_code(cluster.renew(&first).await), ErrorCode::Revoked);
    assert!(cluster.renew(&second).await.unwrap().is_none());

    // The first join and the replacement.
    assert_eq!(cluster.audit_log().await.iter().filter(|line| *line == "join node n1").count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_loses_its_streams_and_every_method() {
    let cluster = SecureCluster::one_server().await;
    let keys = cluster.join(&cluster.join_token().await, "n1").await.unwrap();
    let mut agent = cluster.agent(&keys, "n1").await;
    let mut logs = cluster.log_stream(&keys, "n1").await.unwrap();

    let drain = Some(DrainRequest { stop_after: None, force: false });
    cluster.execute(Command::DrainNode { node: "n1".into(), drain }).await;
    cluster.execute(Command::RemoveNode { node: "n1".into(), dead: false }).await;
    wait_until_closed(&mut agent.inbound).await;
    wait_until_closed(&mut logs).await;

    let caller = cluster.caller(None, Some(&keys));
    for (method, _) in METHODS {
        assert_eq!(error_code(call(caller.clone(), method).await), ErrorCode::Revoked, "{method}");
    }

    // Admitting the node again makes the same certificate work.
    cluster.execute(Command::AdmitNode { node: "n1".into() }).await;
    cluster.agent(&keys, "n1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_loses_its_streams_and_every_method() {
    let cluster = SecureCluster::three_servers().await;
    let removed = (cluster.leader + 1) % 3;
    let follower = (cluster.leader + 2) % 3;
    let keys = cluster.server_keys(removed);

    let mut watches = Vec::new();
    for server in [cluster.leader, follower] {
        let mut runs = RunsClient::new(cluster.channel_to(server, Some(&keys)));
        watches.push(runs.watch(v1::WatchRunsRequest::default()).await.unwrap().into_inner());
    }

    let id = cluster.servers[removed].server.log().node().identity().member;
    OperatorClient::new(cluster.operator()).remove_member(v1::RemoveMemberRequest { id }).await.unwrap();
    for watch in &mut watches {
        wait_until_closed(watch).await;
    }

    let caller = cluster.caller(None, Some(&keys));
    for (method, _) in METHODS {
        assert_eq!(error_code(call(caller.clone(), method).await), ErrorCode::Token, "{method}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_gets_only_the_work_and_secrets_of_its_tenants() {
    let cluster = SecureCluster::one_server().await;
    let mut nodes = Vec::new();
    for (key, tenant) in (1..).zip(["acme", "other"]) {
        let spec = TenantSpec { name: tenant.into(), weight: 1, limit: [].into(), notify: Vec::new() };
        cluster.execute(Command::apply_tenant(spec)).await;
        // Submit first, so that the second tenant's task waits while the first tenant's node has room.
        cluster.run_with_secret(tenant, key).await;
        let binding =
            NodeBinding { pool: "default".into(), attributes: [].into(), tenants: [tenant.into()].into() };
        let token = cluster.token(tenant, Role::Node, JoinTerms { node: None, binding: Some(binding) }).await;
        let keys = cluster.join(&token, tenant).await.unwrap();
        let mut agent = cluster.agent(&keys, tenant).await;
        let attempt = agent.assignments(1).await.0[0].attempt;
        assert_eq!(secret_of(cluster.channel(&keys), attempt).await.unwrap(), tenant);
        nodes.push((keys, attempt, agent));
    }

    // Each node and each secret's value is named after its tenant. The node `acme` now tries to act for
    // `other`.
    let (keys, own, _) = &nodes[0];
    let (_, foreign, _) = &nodes[1];
    assert_eq!(secret_of(cluster.channel(keys), *foreign).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(cluster.log_stream(keys, "other").await.unwrap_err(), Code::PermissionDenied);

    cluster.execute(Command::ChangeIdentity { node: "acme".into(), change: IdentityChange::Revoke }).await;
    assert_eq!(error_code(secret_of(cluster.channel(keys), *own).await), ErrorCode::Revoked);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_is_renewed_near_expiry_or_before_it_is_valid() {
    let cluster = SecureCluster::one_server().await;
    let mut keys = cluster.join(&cluster.join_token().await, "n1").await.unwrap();

    // One certificate has 10 days left, and the other is not valid yet. Each renewal is audited once,
    // although it is requested twice.
    for issued in [SystemTime::now() - 80 * DAY, SystemTime::now() + 365 * DAY] {
        let due = cluster.reissued_at(&keys, issued);
        cluster.renew(&due).await.unwrap().expect("the certificate is due");
        keys = cluster.renew(&due).await.unwrap().expect("a lost reply can be requested again");
        assert!(cluster.renew(&keys).await.unwrap().is_none());
        assert_eq!(error_code(cluster.renew(&due).await), ErrorCode::Revoked, "the successor is in use");
    }
    let audit_log = cluster.audit_log().await;
    assert_eq!(audit_log.iter().filter(|line| *line == "renew certificate of node n1").count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_node_is_told_to_join_again_and_can() {
    let cluster = SecureCluster::one_server().await;
    let token = cluster.join_token().await;
    let keys = cluster.join(&token, "n1").await.unwrap();
    drop(cluster.agent(&keys, "n1").await);
    let expired = cluster.reissued_at(&keys, SystemTime::now() - 100 * DAY);
    let rejected = cluster.renew(&expired).await.unwrap_err();
    assert!(
        rejected.message().contains("has expired; restart its agent with a new join token"),
        "{rejected}"
    );
    let rejoined = cluster.join_as(cluster.caller(Some(&token), Some(&expired)), "n1").await.unwrap();
    assert!(cluster.renew(&rejoined).await.unwrap().is_none());
}
