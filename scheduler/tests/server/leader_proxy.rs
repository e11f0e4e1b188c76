//! Requests to a follower that only the leader can serve.
//!
//! The follower relays them to the leader. All clients here connect to a follower without a client
//! certificate, and `call` sends an empty request.

use berth_proto::bearer::{Bearer, RELAYED_HEADER};
use berth_proto::convert::status::from_status;
use berth_proto::v1::operator_client::OperatorClient;
use berth_proto::v1::{self, ErrorCode};
use berth_scheduler::auth::{Action, METHODS};
use berth_types::command::{Command, TenantSpec, TokenSpec};
use berth_types::id::TokenHash;
use berth_types::model::{JoinTerms, Role};
use tonic::Request;
use tonic::service::interceptor::InterceptedService;

use crate::secure_cluster::{SecureCluster, call, error_code, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_relays_once_and_with_the_callers_privileges() {
    let cluster = SecureCluster::three_servers().await;
    let follower = cluster.channel_to((cluster.leader + 1) % 3, None);
    let caller = |token: Option<&str>| InterceptedService::new(follower.clone(), Bearer::new(token).unwrap());
    let token = cluster.token("ann", Role::Operator, JoinTerms::default()).await;
    let operator = caller(Some(token.as_str()));

    let mut client = OperatorClient::new(operator.clone());
    until("a relayed reply", async || client.members(v1::MembersRequest::default()).await.is_ok()).await;

    // An empty request to an operator's method could change the cluster.
    // So try only the methods that read or submit. They may fail, but never for lack of a leader.
    for (method, action) in METHODS {
        if matches!(action, Action::Read | Action::Submit)
            && let Err(status) = call(operator.clone(), method).await
        {
            let error = from_status(&status).map(|detail| detail.error());
            assert_ne!(error, Some(ErrorCode::NotLeader), "{method}");
        }
    }

    // A request that has been relayed once is not relayed again, which rules out loops.
    let mut relayed = Request::new(v1::MembersRequest::default());
    relayed.metadata_mut().insert(RELAYED_HEADER, "10.0.0.1".parse().unwrap());
    assert_eq!(error_code(client.members(relayed).await), ErrorCode::NotLeader);

    // A relayed request has the privileges of its caller, here a viewer of `acme`, and not those of the
    // follower.
    let tenant = TenantSpec { name: "acme".into(), weight: 1, limit: [].into(), notify: Vec::new() };
    cluster.execute(Command::apply_tenant(tenant)).await;
    let viewer = TokenSpec {
        tenant: "acme".into(),
        name: "bob".into(),
        role: Role::Viewer,
        hash: TokenHash::of("berth_bob"),
        lifetime: None,
        parent: None,
        user: None,
        join: JoinTerms::default(),
    };
    cluster.execute(Command::CreateToken(viewer)).await;

    // The follower checks only the role, so this denial is the leader's.
    let mut logs = v1::logs_client::LogsClient::new(caller(Some("berth_bob")));
    let request = v1::ReadLogsRequest { tenant: "other".into(), ..Default::default() };
    assert_eq!(error_code(logs.read(request).await), ErrorCode::Denied);
    assert_eq!(error_code(call(caller(None), "berth.v1.Logs/Read").await), ErrorCode::Token);
}
