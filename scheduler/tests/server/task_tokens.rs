//! The tokens of tasks with `api`. An operator applies each job, and a fake agent fetches the token of its attempt.

use berth_proto::agent;
use berth_proto::bearer::Bearer;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::tokens_client::TokensClient;
use berth_proto::v1::{self, ErrorCode};
use berth_scheduler::auth::METHODS;
use berth_types::encoding::level;
use berth_types::fixtures::test_node;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ExecutorKind, JobSpec, ProgramSpec};
use berth_types::model::{JoinTerms, Role};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use crate::identities::wait_until_closed;
use crate::one_server::FakeAgent;
use crate::requests::{submission, test_job};
use crate::secure_cluster::{Caller, SecureCluster, call, error_code, secret_of};
use crate::servers::{Running, leader, standalone_config};

fn job(tenant: &str, api: Option<Role>) -> JobSpec {
    let mut spec = test_job(&["a"]);
    spec.tenant = tenant.into();
    spec.tasks[0].program = ProgramSpec::Exec { command: vec![Template::parse("true").unwrap()] };
    spec.tasks[0].runtime.api = api;
    spec
}

/// A live attempt of the tenant `acme`.
struct Attempt {
    agent: FakeAgent,
    node: Channel,
    assignment: agent::Assignment,
    epoch: u64,
    run: String,
    token: String,
}

impl Attempt {
    async fn start(cluster: &SecureCluster, role: Role) -> Attempt {
        for (name, parent) in
            [("top", None), ("acme", Some("top")), ("child", Some("acme")), ("sibling", Some("top"))]
        {
            let parent = parent.map(str::to_owned);
            let tenants = vec![v1::TenantSpec { name: name.into(), parent, ..Default::default() }];
            let request = v1::ApplyTenantsRequest { tenants, ..Default::default() };
            TenantsClient::new(cluster.operator()).apply(request).await.unwrap();
        }
        let request = submission(&job("acme", Some(role)), true, 1);
        let run = JobsClient::new(cluster.operator()).submit(request).await.unwrap().into_inner().run;

        let join_token = cluster.token("join", Role::Node, JoinTerms::default()).await;
        let node = cluster.channel(&cluster.join(&join_token, "n1").await.unwrap());
        let mut facts = test_node("n1").facts;
        facts.executors.insert(ExecutorKind::Exec, facts.executors[&ExecutorKind::Fake].clone());
        facts.attributes.insert(level::ATTRIBUTE.to_owned(), level::MAX_SUPPORTED.to_string());
        let mut agent = FakeAgent::connect_with(&node, "n1", facts).await;

        let (mut assignments, epoch) = agent.assignments(1).await;
        let assignment = assignments.remove(0);
        let token = secret_of(node.clone(), assignment.attempt).await.unwrap();
        Attempt { agent, node, assignment, epoch, run, token }
    }

    fn caller(&self, cluster: &SecureCluster, server: usize) -> Caller {
        InterceptedService::new(cluster.channel_to(server, None), Bearer::new(Some(&self.token)).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_has_the_role_of_its_task_and_cannot_create_tokens() {
    for role in [Role::Viewer, Role::Submitter] {
        let cluster = SecureCluster::one_server().await;
        let attempt = Attempt::start(&cluster, role).await;
        let caller = || attempt.caller(&cluster, 0);

        let own = TokensClient::new(caller()).who_am_i(v1::WhoAmIRequest {}).await.unwrap().into_inner();
        assert_eq!((own.subject, own.tenant.as_str()), (format!("task a of run {}", attempt.run), "acme"));

        for (method, _) in METHODS.iter().filter(|(_, action)| !role.includes(action.required_role())) {
            assert_eq!(error_code(call(caller(), method).await), ErrorCode::Denied, "{method}");
        }
        assert_eq!(error_code(call(caller(), "berth.v1.Tokens/Create").await), ErrorCode::Denied);

        for (key, (tenant, is_visible)) in
            (2..).zip([("acme", true), ("child", true), ("sibling", false), ("top", false)])
        {
            let list = v1::ListRunsRequest { tenant: tenant.into(), ..Default::default() };
            assert_eq!(RunsClient::new(caller()).list(list).await.is_ok(), is_visible, "{tenant}");

            let applied = JobsClient::new(caller()).submit(submission(&job(tenant, None), false, key)).await;
            assert_eq!(applied.is_ok(), is_visible && role == Role::Submitter, "{tenant}: {applied:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_works_at_once_on_every_server_and_ends_with_its_attempt() {
    let cluster = SecureCluster::three_servers().await;
    let attempt = Attempt::start(&cluster, Role::Viewer).await;

    let mut watches = Vec::new();
    for server in 0..3 {
        let mut runs = RunsClient::new(attempt.caller(&cluster, server));
        watches.push(runs.watch(v1::WatchRunsRequest::default()).await.unwrap().into_inner());
    }

    // A node that asks again must not invalidate the token that its task already has.
    assert_eq!(secret_of(attempt.node.clone(), attempt.assignment.attempt).await.unwrap(), attempt.token);

    attempt.agent.report_success(1, &attempt.assignment, attempt.epoch).await;
    for (server, watch) in watches.iter_mut().enumerate() {
        wait_until_closed(watch).await;
        let listed = call(attempt.caller(&cluster, server), "berth.v1.Runs/List").await;
        assert_eq!(error_code(listed), ErrorCode::Token);
    }
    secret_of(attempt.node, attempt.assignment.attempt).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_without_authentication_refuses_the_field() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(standalone_config(dir.path().to_owned())).await;
    leader(std::slice::from_ref(&running)).await;

    let mut jobs = JobsClient::connect(format!("http://{}", running.server.address())).await.unwrap();
    let refused = jobs.submit(submission(&job("default", Some(Role::Viewer)), false, 1)).await.unwrap_err();
    assert!(refused.message().contains("berth operator require-auth"), "{refused}");
    running.stop().await;
}
