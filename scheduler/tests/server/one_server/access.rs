//! Access control over the wire. Every method is called through the layer and its handler, also by callers
//! with limited rights.

use std::collections::BTreeMap;

use berth_proto::v1::logs_client::LogsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::v1::operator_client::OperatorClient;
use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::{ErrorCode, TenantSpec};
use berth_scheduler::auth::Peer;
use berth_scheduler::auth::Stranger;
use berth_scheduler::auth::{Action, Caller, METHODS, Role, Scope};
use berth_types::command::Origin;
use http::HeaderMap;
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Status};

use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::tokens_client::TokensClient;
use berth_scheduler::auth::Way;

use super::*;

/// Believes what callers say in their headers.
#[derive(Debug)]
struct AsTheySay;

impl Identify for AsTheySay {
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, Stranger> {
        let said = |name| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        let role: Role = said("role").expect("a role").parse().unwrap();
        let Peer::Remote(caller) = from else { panic!("the layer knows the connection: {from:?}") };
        assert!(caller.is_private());
        let scope = said("scope").map_or(Scope::Everything, Scope::Tenant);
        Ok(Caller {
            subject: "ann".into(),
            scope,
            role,
            certificate: None,
            stranger: false,
            origin: Origin::Client,
            from: String::new(),
            way: Way::Private,
            token: None,
        })
    }
}

/// Adds the headers of a caller.
#[derive(Clone, Copy)]
struct Saying {
    role: &'static str,
    scope: Option<&'static str>,
}

impl Interceptor for Saying {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert("role", MetadataValue::from_static(self.role));
        if let Some(scope) = self.scope {
            request.metadata_mut().insert("scope", MetadataValue::from_static(scope));
        }
        Ok(request)
    }
}

const OPERATOR: Saying = Saying { role: "operator", scope: None };
const ANN: Saying = Saying { role: "submitter", scope: Some("acme") };

type Asking = InterceptedService<Channel, Saying>;

async fn cluster_of_callers() -> Cluster {
    let cluster = cluster_for(Arc::new(AsTheySay)).await;
    wait_for_leader(&cluster).await;
    cluster
}

impl Cluster {
    fn asking(&self, who: Saying) -> Asking {
        InterceptedService::new(self.channel.clone(), who)
    }

    /// Sends an empty request to any method.
    async fn call(&self, who: Saying, method: &str) -> Result<(), Status> {
        let mut client = tonic::client::Grpc::new(self.asking(who));
        client.ready().await.unwrap();
        let path = format!("/{method}").parse().unwrap();
        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        let asked = client.streaming(Request::new(tokio_stream::iter([()])), path, codec);
        tokio::time::timeout(DEADLINE, asked).await.unwrap().map(drop)
    }

    async fn add_tenant(&self, name: &str) {
        let tenant = TenantSpec { name: name.into(), weight: 1, ..Default::default() };
        let request = v1::ApplyTenantRequest { tenant: Some(tenant), ..Default::default() };
        TenantsClient::new(self.asking(OPERATOR)).apply(request).await.unwrap();
    }

    /// Starts a run of a tenant's job and returns the run's id.
    async fn start(&self, who: Saying, tenant: &str, key: u8) -> Result<String, Status> {
        let request = starting(tenant, tenant, key);
        let submitted = JobsClient::new(self.asking(who)).submit(request).await?;
        Ok(submitted.into_inner().run)
    }
}

fn starting(tenant: &str, of_spec: &str, key: u8) -> v1::SubmitRequest {
    let spec = JobSpec { tenant: of_spec.into(), ..a_job(&["a"]) };
    v1::SubmitRequest { tenant: tenant.into(), ..submission(&spec, true, key) }
}

/// The code of a failed answer, and its code for people.
fn failure<T: std::fmt::Debug>(answer: Result<T, Status>) -> (ErrorCode, String) {
    let detail = status::from_status(&answer.unwrap_err()).expect("a failure that says what it is");
    (detail.error(), detail.code)
}

fn denied() -> (ErrorCode, String) {
    (ErrorCode::Denied, "E403".to_owned())
}

fn no_such_run() -> (ErrorCode, String) {
    (ErrorCode::UnknownRun, "E403".to_owned())
}

/// The answer of each method's handler to an empty request: an error, or `None` for success. Only the handler
/// gives exactly this answer.
fn of_nothing() -> BTreeMap<&'static str, Option<ErrorCode>> {
    use ErrorCode::{Invalid, UnknownMember, UnknownNode, UnknownNotice, UnknownTenant};
    BTreeMap::from([
        ("berth.v1.Jobs/Submit", Some(Invalid)),
        ("berth.v1.Jobs/Validate", Some(Invalid)),
        ("berth.v1.Jobs/Parse", None),
        ("berth.v1.Jobs/Stop", Some(UnknownTenant)),
        ("berth.v1.Jobs/Pause", Some(UnknownTenant)),
        ("berth.v1.Jobs/Delete", Some(UnknownTenant)),
        ("berth.v1.Jobs/Backfill", Some(Invalid)),
        ("berth.v1.Jobs/CancelBackfill", Some(UnknownTenant)),
        ("berth.v1.Jobs/Get", Some(Invalid)),
        ("berth.v1.Jobs/List", None),
        ("berth.v1.Jobs/Upload", Some(UnknownTenant)),
        ("berth.v1.Runs/Get", Some(Invalid)),
        ("berth.v1.Runs/List", None),
        ("berth.v1.Runs/ListTasks", Some(Invalid)),
        ("berth.v1.Runs/Cancel", Some(Invalid)),
        ("berth.v1.Runs/Retry", Some(Invalid)),
        ("berth.v1.Runs/MarkTask", Some(Invalid)),
        ("berth.v1.Runs/Watch", None),
        ("berth.v1.Lineage/ListStages", None),
        ("berth.v1.Lineage/Trace", Some(ErrorCode::UnknownJob)),
        ("berth.v1.Lineage/PlanRepair", Some(ErrorCode::UnknownJob)),
        ("berth.v1.Lineage/Repair", Some(Invalid)),
        ("berth.v1.Lineage/Accept", Some(ErrorCode::UnknownJob)),
        ("berth.v1.Lineage/ListRepairs", None),
        ("berth.v1.Lineage/GetRepair", Some(ErrorCode::UnknownRun)),
        ("berth.v1.Lineage/SteerRepair", Some(Invalid)),
        ("berth.v1.Events/Emit", Some(Invalid)),
        ("berth.v1.Events/EmitSigned", Some(ErrorCode::Denied)),
        ("berth.v1.Events/List", Some(Invalid)),
        ("berth.v1.Tenants/Apply", Some(Invalid)),
        ("berth.v1.Tenants/Get", Some(UnknownTenant)),
        ("berth.v1.Tenants/List", None),
        ("berth.v1.Tenants/ListQueue", None),
        ("berth.v1.Tenants/ListVolumes", None),
        ("berth.v1.Tenants/DeleteVolume", Some(UnknownTenant)),
        ("berth.v1.Tenants/ApplyAll", Some(Invalid)),
        ("berth.v1.Tenants/Delete", Some(UnknownTenant)),
        ("berth.v1.Tenants/Usage", None),
        ("berth.v1.Placement/Why", Some(Invalid)),
        ("berth.v1.Placement/Plan", Some(Invalid)),
        ("berth.v1.Tokens/Create", Some(Invalid)),
        ("berth.v1.Tokens/List", None),
        ("berth.v1.Tokens/Revoke", Some(ErrorCode::UnknownToken)),
        ("berth.v1.Tokens/WhoAmI", None),
        ("berth.v1.Audit/List", None),
        ("berth.v1.Entry/JoinNode", Some(Invalid)),
        ("berth.v1.Entry/JoinServer", Some(Invalid)),
        ("berth.v1.Entry/ServerKeys", Some(ErrorCode::Denied)),
        ("berth.v1.Secrets/Set", Some(Invalid)),
        ("berth.v1.Secrets/List", None),
        ("berth.v1.Secrets/Delete", Some(UnknownTenant)),
        ("berth.v1.Notices/List", None),
        ("berth.v1.Notices/Get", Some(UnknownNotice)),
        ("berth.v1.Notices/Retry", Some(Invalid)),
        ("berth.v1.Notices/Test", Some(Invalid)),
        ("berth.v1.Nodes/List", None),
        ("berth.v1.Nodes/Get", Some(UnknownNode)),
        ("berth.v1.Nodes/Drain", Some(UnknownNode)),
        ("berth.v1.Nodes/Undrain", Some(UnknownNode)),
        ("berth.v1.Nodes/Remove", Some(UnknownNode)),
        ("berth.v1.Nodes/Admit", Some(UnknownNode)),
        ("berth.v1.Pools/Apply", Some(Invalid)),
        ("berth.v1.Pools/List", None),
        ("berth.v1.Pools/Get", Some(ErrorCode::UnknownPool)),
        ("berth.v1.Pools/Delete", Some(ErrorCode::UnknownPool)),
        ("berth.v1.Logs/Read", Some(Invalid)),
        ("berth.v1.Search/Find", None),
        ("berth.v1.Packs/List", None),
        ("berth.v1.Packs/Read", None),
        ("berth.v1.Visits/Exec", Some(Invalid)),
        ("berth.v1.Visits/ReadFiles", Some(Invalid)),
        ("berth.v1.Visits/Usage", None),
        ("berth.v1.Upgrades/Status", None),
        ("berth.v1.Upgrades/Finalize", None),
        ("berth.v1.Operator/Members", None),
        ("berth.v1.Operator/AddMember", Some(Invalid)),
        ("berth.v1.Operator/RemoveMember", Some(UnknownMember)),
        ("berth.v1.Operator/Status", None),
        ("berth.v1.Operator/Metrics", None),
        ("berth.v1.Operator/Hold", None),
        ("berth.v1.Operator/SetStopAfter", Some(Invalid)),
        ("berth.v1.Operator/SetKeep", None),
        ("berth.v1.Operator/SetUserIds", Some(Invalid)),
        ("berth.v1.Operator/Close", None),
        ("berth.agent.v1.Agents/Session", None),
        ("berth.v1.Recovery/SaveSnapshot", None),
        ("berth.v1.Recovery/Forecast", None),
        ("berth.v1.Recovery/Resume", None),
        ("berth.v1.Recovery/TransferLeader", Some(UnknownMember)),
        ("berth.agent.v1.Agents/KeepTraces", None),
        ("berth.agent.v1.Agents/ShipLogs", None),
        ("berth.agent.v1.Agents/RunDirOwners", None),
        ("berth.agent.v1.Agents/UnusedRunDirs", None),
        // The handler refuses this without details.
        ("berth.agent.v1.Agents/Logs", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Agents/Visit", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Agents/Secrets", Some(ErrorCode::Unspecified)),
    ])
}

/// Every method of the public services, from their descriptors.
fn described() -> Vec<String> {
    let set = prost_types::FileDescriptorSet::decode(berth_proto::DESCRIPTORS).unwrap();
    let mut methods = Vec::new();
    for file in &set.file {
        for service in &file.service {
            let name = |method: &str| format!("{}.{}/{method}", file.package(), service.name());
            methods.extend(service.method.iter().map(|method| name(method.name())));
        }
    }
    methods
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_reaches_its_handler_for_those_whose_role_allows_its_action() {
    let cluster = cluster_of_callers().await;
    let (actions, of_nothing) = (BTreeMap::from_iter(METHODS.iter().copied()), of_nothing());
    for method in described() {
        let method = method.as_str();
        for (role, allowed) in [
            ("viewer", &[Action::Read][..]),
            ("submitter", &[Action::Read, Action::Submit]),
            ("admin", &[Action::Read, Action::Submit, Action::Manage]),
            (
                "operator",
                &[Action::Read, Action::Submit, Action::Manage, Action::Operate, Action::Serve, Action::Join],
            ),
            ("node", &[Action::Serve]),
            ("server", &[Action::Join]),
        ] {
            let answer = cluster.call(Saying { role, scope: None }, method).await;
            // A webhook has no action, and no role helps it.
            if actions.get(method).is_some_and(|action| !allowed.contains(action)) {
                assert_eq!(failure(answer), denied(), "{method} for a {role}");
                continue;
            }
            let error = answer.err().map(|error| {
                assert_ne!(error.code(), Code::Unimplemented, "{method} for a {role}: {error}");
                status::from_status(&error).map_or(ErrorCode::Unspecified, |detail| detail.error())
            });
            assert_eq!(error, of_nothing[method], "{method} for a {role}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_in_no_table_is_refused_and_health_and_reflection_are_for_anyone() {
    let cluster = cluster_of_callers().await;
    for unknown in ["berth.v1.Jobs/Steal", "berth.peer.v1.Peer/Forward", "grpc.health.v1.Health/Heal"] {
        let refused = cluster.call(OPERATOR, unknown).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unimplemented, "{unknown}: {refused}");
        assert!(refused.message().contains(unknown), "the layer says so, not a service: {refused}");
    }
    // These methods work without an identified caller.
    let mut health = tonic_health::pb::health_client::HealthClient::new(cluster.channel.clone());
    health.check(tonic_health::pb::HealthCheckRequest::default()).await.unwrap();
    for public in ["grpc.health.v1.Health/Watch", "grpc.reflection.v1.ServerReflection/ServerReflectionInfo"]
    {
        cluster.call(Saying { role: "viewer", scope: Some("nowhere") }, public).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_of_one_tenant_finds_nothing_of_another() {
    let cluster = cluster_of_callers().await;
    for tenant in ["acme", "other"] {
        cluster.add_tenant(tenant).await;
    }
    let own = cluster.start(ANN, "acme", 1).await.unwrap();
    let others = cluster.start(OPERATOR, "other", 2).await.unwrap();
    jobs_and_tenants_of_one(&cluster).await;

    let mut runs = RunsClient::new(cluster.asking(ANN));
    let listed = runs.list(v1::ListRunsRequest::default()).await.unwrap().into_inner().runs;
    assert_eq!(listed.iter().map(|run| &run.id).collect::<Vec<_>>(), [&own]);
    let all = RunsClient::new(cluster.asking(OPERATOR)).list(v1::ListRunsRequest::default()).await.unwrap();
    assert_eq!(all.into_inner().runs.len(), 2);
    let elsewhere = || "other".to_owned();
    let list = v1::ListRunsRequest { tenant: elsewhere(), ..Default::default() };
    assert_eq!(failure(runs.list(list).await), denied());

    for (run, tenant, answer) in [(&others, "", no_such_run()), (&others, "other", denied())] {
        let (run, tenant) = (run.clone(), tenant.to_owned());
        let get = v1::GetRunRequest { run: run.clone(), tenant: tenant.clone(), ..Default::default() };
        assert_eq!(failure(runs.get(get).await), answer);
        let tasks = v1::ListTasksRequest { run: run.clone(), tenant: tenant.clone(), ..Default::default() };
        assert_eq!(failure(runs.list_tasks(tasks).await), answer);
        let watch = v1::WatchRunsRequest { run: run.clone(), tenant: tenant.clone(), ..Default::default() };
        assert_eq!(failure(runs.watch(watch).await.map(drop)), answer);
        let logs = v1::ReadLogsRequest {
            run: run.clone(),
            tenant: tenant.clone(),
            stream: v1::LogStream::Both.into(),
            ..Default::default()
        };
        assert_eq!(failure(LogsClient::new(cluster.asking(ANN)).read(logs).await.map(drop)), answer);
        let cancel = v1::CancelRunRequest { run, tenant, ..Default::default() };
        assert_eq!(failure(runs.cancel(cancel).await), answer);
    }
    own_run_is_there(&cluster, &own).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_secrets_and_deeds_of_another_tenant_are_out_of_reach() {
    let cluster = cluster_of_callers().await;
    for tenant in ["acme", "other"] {
        cluster.add_tenant(tenant).await;
    }
    cluster.start(OPERATOR, "other", 1).await.unwrap();
    cluster.start(OPERATOR, "acme", 2).await.unwrap();
    let admin = Saying { role: "admin", scope: Some("acme") };
    let mut audit = AuditClient::new(cluster.asking(admin));
    let deeds = audit.list(v1::ListDeedsRequest::default()).await.unwrap().into_inner().deeds;
    assert!(!deeds.is_empty() && deeds.iter().all(|deed| deed.tenant == "acme"), "{deeds:?}");
    let (mut tokens, mut secrets) =
        (TokensClient::new(cluster.asking(admin)), SecretsClient::new(cluster.asking(admin)));
    for tenant in ["other", "nowhere"] {
        let name = || tenant.to_owned();
        let list = v1::ListDeedsRequest { tenant: name(), ..Default::default() };
        assert_eq!(failure(audit.list(list).await), denied());
        let list = v1::ListTokensRequest { tenant: name(), ..Default::default() };
        assert_eq!(failure(tokens.list(list).await), denied());
        let create =
            v1::CreateTokenRequest { tenant: name(), name: "x".into(), role: 1, ..Default::default() };
        assert_eq!(failure(tokens.create(create).await), denied());
        let revoke = v1::RevokeTokenRequest { tenant: name(), name: "x".into(), ..Default::default() };
        assert_eq!(failure(tokens.revoke(revoke).await), denied());
        let list = v1::ListSecretsRequest { tenant: name(), ..Default::default() };
        assert_eq!(failure(secrets.list(list).await), denied());
        let set = v1::SetSecretRequest {
            tenant: name(),
            name: "x".into(),
            value: "y".into(),
            ..Default::default()
        };
        assert_eq!(failure(secrets.set(set).await), denied());
        let delete = v1::DeleteSecretRequest { tenant: name(), name: "x".into(), ..Default::default() };
        assert_eq!(failure(secrets.delete(delete).await), denied());
    }
    // Tokens of no tenant are for operators.
    let create = v1::CreateTokenRequest { name: "x".into(), role: 1, ..Default::default() };
    assert_eq!(failure(tokens.create(create).await), denied());
}

async fn own_run_is_there(cluster: &Cluster, own: &str) {
    let mut runs = RunsClient::new(cluster.asking(ANN));
    let get = v1::GetRunRequest { run: own.to_owned(), ..Default::default() };
    assert_eq!(runs.get(get).await.unwrap().into_inner().run.unwrap().tenant, "acme");
    let tasks = v1::ListTasksRequest { run: own.to_owned(), ..Default::default() };
    assert_eq!(runs.list_tasks(tasks).await.unwrap().into_inner().tasks.len(), 1);
    let logs =
        v1::ReadLogsRequest { run: own.to_owned(), stream: v1::LogStream::Both.into(), ..Default::default() };
    let unstarted = LogsClient::new(cluster.asking(ANN)).read(logs).await.map(drop);
    assert_eq!(failure(unstarted).0, ErrorCode::LogsUnavailable);
    let cancel = v1::CancelRunRequest { run: own.to_owned(), ..Default::default() };
    assert_eq!(runs.cancel(cancel).await.unwrap().into_inner().run, own);
}

/// What ann, who sees only the tenant acme, learns about jobs, tenants and the cluster.
async fn jobs_and_tenants_of_one(cluster: &Cluster) {
    let mut jobs = JobsClient::new(cluster.asking(ANN));
    let listed = jobs.list(v1::ListJobsRequest::default()).await.unwrap().into_inner().jobs;
    assert_eq!(listed.iter().map(|job| job.tenant.as_str()).collect::<Vec<_>>(), ["acme"]);
    let (mut tenants, all) = (TenantsClient::new(cluster.asking(ANN)), v1::ListTenantsRequest::default());
    let listed = tenants.list(all).await.unwrap().into_inner().tenants;
    assert_eq!(listed.iter().map(|tenant| tenant.name.as_str()).collect::<Vec<_>>(), ["acme"]);
    let get = v1::GetJobRequest { job: "j".into(), ..Default::default() };
    assert_eq!(
        jobs.get(get).await.unwrap().into_inner().job.unwrap().tenant,
        "acme",
        "no other can be meant"
    );

    // An unknown tenant is refused in the same words.
    for tenant in ["other", "nowhere"] {
        let name = || tenant.to_owned();
        let list = v1::ListJobsRequest { tenant: name(), ..Default::default() };
        assert_eq!(failure(jobs.list(list).await), denied());
        let get = v1::GetJobRequest { tenant: name(), job: "j".into(), ..Default::default() };
        let refused = jobs.get(get).await;
        let words = format!("tenant `{tenant}` is not found or not visible to ann");
        assert_eq!(refused.as_ref().unwrap_err().message(), words);
        assert_eq!(failure(refused), denied());
        let stop = v1::StopJobRequest { tenant: name(), job: "j".into(), ..Default::default() };
        assert_eq!(failure(jobs.stop(stop).await), denied());
        let get = v1::GetTenantRequest { name: name(), ..Default::default() };
        assert_eq!(failure(tenants.get(get).await), denied());
        let spec = starting(tenant, tenant, 3).spec;
        let validate = v1::ValidateRequest { spec, ..Default::default() };
        assert_eq!(failure(jobs.validate(validate).await), denied());
        assert_eq!(failure(cluster.start(ANN, tenant, 3).await), denied());
    }
    let smuggled = jobs.submit(starting("acme", "other", 4)).await;
    assert_eq!(failure(smuggled).0, ErrorCode::Invalid);

    let nodes = NodesClient::new(cluster.asking(ANN)).list(v1::ListNodesRequest::default()).await;
    assert_eq!(failure(nodes), denied());
    let status = OperatorClient::new(cluster.asking(ANN)).status(v1::StatusRequest::default()).await;
    assert_eq!(failure(status), denied());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_of_one_tenant_tells_nothing_of_another() {
    let cluster = cluster_of_callers().await;
    for tenant in ["acme", "other"] {
        cluster.add_tenant(tenant).await;
    }
    cluster.start(OPERATOR, "other", 1).await.unwrap();
    let first = cluster.start(ANN, "acme", 2).await.unwrap();
    let mut runs = RunsClient::new(cluster.asking(ANN));
    let mut watch = runs.watch(v1::WatchRunsRequest::default()).await.unwrap().into_inner();
    let (seen, begun) = told(&mut watch).await;
    assert_eq!(seen, [first]);

    cluster.start(OPERATOR, "other", 3).await.unwrap();
    let second = cluster.start(ANN, "acme", 4).await.unwrap();
    let after = v1::WatchRunsRequest { after: begun, ..Default::default() };
    let mut later = runs.watch(after).await.unwrap().into_inner();
    for watch in [&mut watch, &mut later] {
        let (mut seen, _) = told(watch).await;
        seen.dedup();
        assert_eq!(seen, [second.as_str()]);
    }
}

/// The runs that a watch sends until its first mark, and the event of that mark.
async fn told(watch: &mut Streaming<v1::WatchRunsReply>) -> (Vec<String>, Option<v1::EventId>) {
    let mut runs = Vec::new();
    loop {
        let told = tokio::time::timeout(DEADLINE, watch.message()).await.unwrap().unwrap().unwrap();
        match told.message.unwrap() {
            watch_runs_reply::Message::Snapshot(snapshot) => runs.push(snapshot.run.unwrap().id),
            watch_runs_reply::Message::Event(event) => runs.push(event.run),
            watch_runs_reply::Message::Gap(gap) => panic!("{gap:?}"),
            watch_runs_reply::Message::Mark(mark) => return (runs, mark.as_of),
        }
    }
}
