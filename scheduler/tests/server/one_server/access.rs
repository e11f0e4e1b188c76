//! End-to-end access control tests. Every method is called through the middleware and its handler, with each
//! role.
//!
//! A caller's role decides which methods it may call, and its scope which tenant it sees. `ANN` is a
//! submitter in `acme`, and `OPERATOR` may do anything. The last argument of `start` and `start_request` is
//! an idempotency key, which only has to differ between requests.

mod shares;

use std::collections::BTreeMap;

use berth_proto::bearer::TENANT_HEADER;
use berth_proto::v1::logs_client::LogsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::v1::operator_client::OperatorClient;
use berth_proto::v1::tasks_client::TasksClient;
use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::{ErrorCode, TenantSpec};
use berth_scheduler::auth::AuthError;
use berth_scheduler::auth::Peer;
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
use berth_scheduler::auth::ConnectionSecurity;

use super::*;

/// An authenticator that trusts the role and scope in the request headers.
#[derive(Debug)]
struct TrustHeaders;

impl Identify for TrustHeaders {
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, AuthError> {
        let header = |name| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        let role: Role = header("role").ok_or(AuthError::NoToken)?.parse().unwrap();
        let Peer::Remote(caller) = from else { panic!("expected a remote peer: {from:?}") };
        assert!(caller.is_private());

        let scope = header("scope").map_or(Scope::Everything, Scope::Tenant);
        Ok(Caller {
            subject: "ann".into(),
            scope,
            role,
            certificate: None,
            anonymous: false,
            origin: Origin::Client,
            from: String::new(),
            security: ConnectionSecurity::Private,
            token: None,
        })
    }
}

/// Adds a caller's role and scope headers.
#[derive(Clone, Copy)]
struct TestCaller {
    role: &'static str,
    scope: Option<&'static str>,
}

impl Interceptor for TestCaller {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert("role", MetadataValue::from_static(self.role));
        if let Some(scope) = self.scope {
            request.metadata_mut().insert("scope", MetadataValue::from_static(scope));
        }
        Ok(request)
    }
}

const OPERATOR: TestCaller = TestCaller { role: "operator", scope: None };
const ANN: TestCaller = TestCaller { role: "submitter", scope: Some("acme") };

/// Each role, and the actions that it permits.
const ROLES: [(&str, &[Action]); 6] = [
    ("viewer", &[Action::Read]),
    ("submitter", &[Action::Read, Action::Submit]),
    ("admin", &[Action::Read, Action::Submit, Action::Manage]),
    (
        "operator",
        &[
            Action::Read,
            Action::Submit,
            Action::Manage,
            Action::Operate,
            Action::Serve,
            Action::JoinNode,
            Action::JoinServer,
        ],
    ),
    ("node", &[Action::Serve, Action::JoinNode]),
    ("server", &[Action::JoinServer]),
];

type CallerChannel = InterceptedService<Channel, TestCaller>;

async fn cluster_with_test_auth() -> Cluster {
    let cluster = cluster_for(Arc::new(TrustHeaders)).await;
    wait_for_leader(&cluster).await;
    cluster
}

/// Starts a cluster with Ann's tenant `acme`, and the tenant `other`, which she must not see.
async fn cluster_with_two_tenants() -> Cluster {
    let cluster = cluster_with_test_auth().await;
    for tenant in ["acme", "other"] {
        cluster.add_tenant(tenant).await;
    }
    cluster
}

impl Cluster {
    fn channel_as(&self, caller: TestCaller) -> CallerChannel {
        InterceptedService::new(self.channel.clone(), caller)
    }

    /// Sends an empty request to any method.
    async fn call(&self, caller: TestCaller, method: &str) -> Result<(), Status> {
        let mut client = tonic::client::Grpc::new(self.channel_as(caller));
        client.ready().await.unwrap();

        let path = format!("/{method}").parse().unwrap();
        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        let response = client.streaming(Request::new(tokio_stream::iter([()])), path, codec);
        tokio::time::timeout(DEADLINE, response).await.unwrap().map(drop)
    }

    async fn add_tenant(&self, name: &str) {
        let tenant = TenantSpec { name: name.into(), ..Default::default() };
        let request = v1::ApplyTenantsRequest { tenants: vec![tenant], ..Default::default() };
        TenantsClient::new(self.channel_as(OPERATOR)).apply(request).await.unwrap();
    }

    /// Starts a run of a tenant's job and returns the run's ID. `key` makes its idempotency key unique.
    async fn start(&self, caller: TestCaller, tenant: &str, key: u8) -> Result<String, Status> {
        let request = start_request(tenant, tenant, key);
        let submitted = JobsClient::new(self.channel_as(caller)).submit(request).await?;
        Ok(submitted.into_inner().run)
    }
}

/// Builds a submission that names `tenant` in the request and `spec_tenant` in the spec. Empty means unset.
fn start_request(tenant: &str, spec_tenant: &str, key: u8) -> v1::SubmitRequest {
    let spec = JobSpec { tenant: spec_tenant.into(), ..test_job(&["a"]) };
    v1::SubmitRequest { tenant: tenant.into(), ..submission(&spec, true, key) }
}

/// Returns the `ErrorCode` of a failed response, and the user-facing code, such as `E802`.
fn failure<T: std::fmt::Debug>(result: Result<T, Status>) -> (ErrorCode, String) {
    let detail = status::from_status(&result.unwrap_err()).expect("the status has error details");
    (detail.error(), detail.code)
}

fn denied() -> (ErrorCode, String) {
    (ErrorCode::Denied, "E803".to_owned())
}

fn no_such_run() -> (ErrorCode, String) {
    (ErrorCode::UnknownRun, "E803".to_owned())
}

/// Returns each handler's expected response to an empty request: an error code, or `None` for success.
/// Receiving this response proves that the request passed the access check and reached the handler.
fn empty_request_results() -> BTreeMap<&'static str, Option<ErrorCode>> {
    use ErrorCode::{
        Invalid, Membership, UnknownJob, UnknownMember, UnknownNode, UnknownNotification, UnknownTenant,
    };
    BTreeMap::from([
        ("berth.v1.Jobs/Submit", Some(Invalid)),
        ("berth.v1.Jobs/Validate", Some(Invalid)),
        ("berth.v1.Jobs/Parse", None),
        ("berth.v1.Jobs/Stop", Some(UnknownJob)),
        ("berth.v1.Jobs/Dismiss", Some(UnknownJob)),
        ("berth.v1.Jobs/Pause", Some(UnknownJob)),
        ("berth.v1.Jobs/Delete", Some(UnknownJob)),
        ("berth.v1.Jobs/ListVersions", Some(UnknownJob)),
        ("berth.v1.Jobs/GetVersion", Some(UnknownJob)),
        ("berth.v1.Jobs/Rollback", Some(UnknownJob)),
        ("berth.v1.Jobs/ListInstances", Some(UnknownJob)),
        ("berth.v1.Jobs/Get", Some(UnknownJob)),
        ("berth.v1.Jobs/List", None),
        ("berth.v1.Blobs/Reserve", None),
        ("berth.v1.Blobs/Write", None),
        ("berth.v1.Blobs/Commit", None),
        ("berth.v1.Blobs/Read", Some(Invalid)),
        ("berth.v1.Runs/Get", Some(Invalid)),
        ("berth.v1.Runs/List", None),
        ("berth.v1.Runs/ListTasks", Some(Invalid)),
        ("berth.v1.Runs/Cancel", Some(Invalid)),
        ("berth.v1.Runs/Retry", Some(Invalid)),
        ("berth.v1.Runs/MarkTask", Some(Invalid)),
        ("berth.v1.Runs/Approve", Some(Invalid)),
        ("berth.v1.Runs/Reject", Some(Invalid)),
        ("berth.v1.Runs/Watch", None),
        ("berth.v1.Batches/Backfill", Some(UnknownJob)),
        ("berth.v1.Batches/Repair", Some(UnknownJob)),
        ("berth.v1.Batches/PlanRepair", Some(UnknownJob)),
        ("berth.v1.Batches/Get", Some(ErrorCode::UnknownBatch)),
        ("berth.v1.Batches/List", None),
        ("berth.v1.Batches/Control", Some(Invalid)),
        ("berth.v1.Lineage/ListDatasets", None),
        ("berth.v1.Lineage/Trace", Some(UnknownJob)),
        ("berth.v1.Lineage/Accept", Some(UnknownJob)),
        ("berth.v1.Events/Emit", Some(Invalid)),
        ("berth.v1.Events/EmitSigned", Some(ErrorCode::Denied)),
        ("berth.v1.Events/List", Some(UnknownJob)),
        ("berth.v1.Calendars/Set", Some(Invalid)),
        ("berth.v1.Calendars/Get", Some(ErrorCode::UnknownCalendar)),
        ("berth.v1.Calendars/List", None),
        ("berth.v1.Calendars/Delete", Some(ErrorCode::UnknownCalendar)),
        ("berth.v1.Tenants/Apply", Some(Invalid)),
        ("berth.v1.Tenants/Get", None),
        ("berth.v1.Tenants/List", None),
        ("berth.v1.Tenants/ListQueue", None),
        ("berth.v1.Tenants/ListVolumes", None),
        ("berth.v1.Tenants/DeleteVolume", Some(ErrorCode::UnknownVolume)),
        ("berth.v1.Services/Get", Some(UnknownJob)),
        ("berth.v1.Services/List", None),
        ("berth.v1.Services/Scale", Some(Invalid)),
        ("berth.v1.Services/Restart", Some(UnknownJob)),
        ("berth.v1.Services/Promote", Some(UnknownJob)),
        ("berth.v1.Services/Rollback", Some(UnknownJob)),
        ("berth.v1.Semaphores/Set", Some(Invalid)),
        ("berth.v1.Semaphores/List", None),
        ("berth.v1.Semaphores/Delete", Some(ErrorCode::UnknownSemaphore)),
        ("berth.v1.Variables/Set", Some(Invalid)),
        ("berth.v1.Variables/List", None),
        ("berth.v1.Variables/Delete", Some(ErrorCode::UnknownVariable)),
        ("berth.v1.Tenants/Delete", Some(UnknownTenant)),
        ("berth.v1.Tenants/Erase", Some(UnknownTenant)),
        ("berth.v1.Tenants/GetErasure", Some(UnknownTenant)),
        ("berth.v1.Tenants/ListErasures", None),
        ("berth.v1.Tenants/ReleaseName", Some(UnknownTenant)),
        ("berth.v1.Tenants/Usage", None),
        ("berth.v1.Placement/Why", Some(Invalid)),
        ("berth.v1.Placement/Plan", Some(Invalid)),
        ("berth.v1.Tokens/Create", Some(Invalid)),
        ("berth.v1.Tokens/List", None),
        ("berth.v1.Tokens/Revoke", Some(ErrorCode::UnknownToken)),
        ("berth.v1.Tokens/WhoAmI", None),
        ("berth.internal.v1.Sso/Begin", Some(ErrorCode::NotReady)),
        ("berth.internal.v1.Sso/Finish", Some(ErrorCode::NotReady)),
        ("berth.v1.Audit/List", None),
        ("berth.internal.v1.Join/JoinNode", Some(Invalid)),
        ("berth.internal.v1.Join/RenewNode", Some(Invalid)),
        ("berth.internal.v1.Join/BeginLeave", Some(ErrorCode::Denied)),
        ("berth.internal.v1.Join/Leave", Some(ErrorCode::Denied)),
        ("berth.internal.v1.Join/JoinServer", Some(Invalid)),
        ("berth.internal.v1.Join/ServerKeys", Some(ErrorCode::Denied)),
        ("berth.v1.Keys/Status", None),
        ("berth.v1.Keys/RotateAuthority", None),
        ("berth.v1.Keys/RetireAuthorities", None),
        ("berth.v1.Keys/RotateSecretsKey", None),
        ("berth.v1.Keys/ReencryptSecrets", None),
        ("berth.v1.Secrets/Set", Some(Invalid)),
        ("berth.v1.Secrets/SetConnection", Some(Invalid)),
        ("berth.v1.Secrets/ListConnectionKinds", None),
        ("berth.v1.Secrets/List", None),
        ("berth.v1.Secrets/Delete", Some(ErrorCode::UnknownSecret)),
        ("berth.v1.Notifications/List", None),
        ("berth.v1.Notifications/Get", Some(UnknownNotification)),
        ("berth.v1.Notifications/Retry", Some(Invalid)),
        ("berth.v1.Notifications/Test", Some(Invalid)),
        ("berth.v1.Nodes/List", None),
        ("berth.v1.Nodes/Get", Some(UnknownNode)),
        ("berth.v1.Nodes/Drain", Some(UnknownNode)),
        ("berth.v1.Nodes/Undrain", Some(UnknownNode)),
        ("berth.v1.Nodes/Remove", Some(UnknownNode)),
        ("berth.v1.Nodes/Admit", Some(UnknownNode)),
        ("berth.v1.Nodes/Revoke", Some(UnknownNode)),
        ("berth.v1.Nodes/Bind", Some(Invalid)),
        ("berth.v1.Pools/Apply", Some(Invalid)),
        ("berth.v1.Pools/List", None),
        ("berth.v1.Pools/Get", Some(ErrorCode::UnknownPool)),
        ("berth.v1.Pools/Delete", Some(ErrorCode::UnknownPool)),
        ("berth.v1.Logs/Read", Some(Invalid)),
        ("berth.v1.Search/Find", None),
        ("berth.internal.v1.LogSegments/List", None),
        ("berth.internal.v1.LogSegments/Read", None),
        ("berth.v1.Tasks/Exec", Some(Invalid)),
        ("berth.v1.Tasks/ReadFiles", Some(Invalid)),
        ("berth.v1.Tasks/Usage", None),
        ("berth.v1.Tasks/GetCommand", Some(Invalid)),
        ("berth.v1.Tasks/ListScrapeTargets", None),
        ("berth.v1.Tasks/Scrape", Some(Invalid)),
        ("berth.v1.History/GetGrid", Some(UnknownJob)),
        ("berth.v1.History/GetTaskUsage", Some(Invalid)),
        ("berth.v1.History/GetServiceUsage", Some(UnknownJob)),
        ("berth.v1.History/GetNodeUsage", Some(UnknownNode)),
        ("berth.v1.History/GetTenantUsage", Some(UnknownTenant)),
        ("berth.v1.Upgrades/Status", None),
        ("berth.v1.Upgrades/Finalize", None),
        ("berth.v1.Operator/Members", None),
        ("berth.v1.Operator/RemoveMember", Some(UnknownMember)),
        ("berth.v1.Operator/Standbys", None),
        ("berth.v1.Operator/SwitchOver", Some(Membership)),
        ("berth.v1.Operator/Status", None),
        ("berth.v1.Operator/Metrics", None),
        ("berth.v1.Operator/SetMaintenance", Some(Invalid)),
        ("berth.v1.Operator/SetStopAfter", Some(Invalid)),
        ("berth.v1.Operator/SetRetention", None),
        ("berth.v1.Operator/SetBlobSpace", Some(Invalid)),
        ("berth.v1.Operator/SetStateMemory", Some(Invalid)),
        ("berth.v1.Operator/SetUserIds", Some(Invalid)),
        ("berth.v1.Operator/ResetClock", None),
        ("berth.v1.Operator/RequireAuth", None),
        ("berth.agent.v1.Agents/Session", None),
        ("berth.v1.Recovery/SaveSnapshot", None),
        ("berth.v1.Recovery/PlanResume", None),
        ("berth.v1.Recovery/Resume", None),
        ("berth.v1.Recovery/TransferLeader", Some(UnknownMember)),
        ("berth.v1.Recovery/SetFenceAfter", Some(Invalid)),
        ("berth.v1.Recovery/PlanPromotion", Some(Membership)),
        ("berth.v1.Recovery/Promote", Some(Membership)),
        ("berth.agent.v1.Agents/RecoverAttempts", None),
        ("berth.agent.v1.Agents/ShipLogs", None),
        ("berth.agent.v1.Agents/Routes", None),
        ("berth.agent.v1.Agents/PinImage", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Agents/RunDirOwners", None),
        ("berth.agent.v1.Agents/UnusedRunDirs", None),
        // These handlers reject the request without error details.
        ("berth.agent.v1.Agents/Logs", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Agents/Inspect", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Agents/Inputs", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.AttemptBlobs/Reserve", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.AttemptBlobs/Write", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.AttemptBlobs/Commit", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.AttemptBlobs/ReadUpload", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Locks/Write", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Locks/Read", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Locks/Renew", Some(ErrorCode::Unspecified)),
        ("berth.agent.v1.Agents/Secrets", Some(ErrorCode::Unspecified)),
    ])
}

/// Every method of the public services, from their descriptors.
fn all_methods() -> Vec<String> {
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
async fn every_method_enforces_its_role() {
    let cluster = cluster_with_test_auth().await;
    let actions = BTreeMap::from_iter(METHODS.iter().copied());
    let empty_request_results = empty_request_results();

    let mut unexpected = BTreeMap::new();
    for method in all_methods() {
        let method = method.as_str();
        for (role, allowed) in ROLES {
            let result = cluster.call(TestCaller { role, scope: None }, method).await;

            // The handlers of signed webhooks and sign-ins authenticate their callers, so these methods have
            // no entry in `actions` and ignore roles.
            let lacks_role = actions.get(method).is_some_and(|action| !allowed.contains(action));
            // An admin without a tenant has no descendants to manage.
            let changes_tenants =
                matches!(method.strip_prefix("berth.v1.Tenants/"), Some("Apply" | "Delete" | "Erase"));
            if lacks_role || (role == "admin" && changes_tenants) {
                assert_eq!(failure(result), denied(), "{method} for a {role}");
                continue;
            }

            let error = result.err().map(|error| {
                assert_ne!(error.code(), Code::Unimplemented, "{method} for a {role}: {error}");
                status::from_status(&error).map_or(ErrorCode::Unspecified, |detail| detail.error())
            });
            if error != empty_request_results[method] {
                unexpected.insert(format!("{method} for a {role}"), error);
            }
        }
    }
    assert!(unexpected.is_empty(), "{unexpected:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_unknown_methods_and_allows_health_and_reflection() {
    let cluster = cluster_with_test_auth().await;
    for unknown in ["berth.v1.Jobs/Steal", "berth.peer.v1.Peer/Forward", "grpc.health.v1.Health/Heal"] {
        let rejected = cluster.call(OPERATOR, unknown).await.unwrap_err();
        assert_eq!(rejected.code(), Code::Unimplemented, "{unknown}: {rejected}");
        assert!(rejected.message().contains(unknown), "expected the middleware's error: {rejected}");
    }

    // These methods work without an identified caller.
    let mut health = tonic_health::pb::health_client::HealthClient::new(cluster.channel.clone());
    health.check(tonic_health::pb::HealthCheckRequest::default()).await.unwrap();
    for public in ["grpc.health.v1.Health/Watch", "grpc.reflection.v1.ServerReflection/ServerReflectionInfo"]
    {
        cluster.call(TestCaller { role: "viewer", scope: Some("nowhere") }, public).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unset_tenant_is_that_of_the_spec_or_else_the_callers() {
    let cluster = cluster_with_test_auth().await;
    cluster.add_tenant("acme").await;
    let mut runs = RunsClient::new(cluster.channel_as(OPERATOR));

    // Columns: the caller, the tenant in the spec, and the tenant that gets the run.
    let cases = [(ANN, "", "acme"), (OPERATOR, "", "default"), (OPERATOR, "acme", "acme")];
    for (key, (caller, spec_tenant, expected)) in (1..).zip(cases) {
        let mut jobs = JobsClient::new(cluster.channel_as(caller));
        let run = jobs.submit(start_request("", spec_tenant, key)).await.unwrap().into_inner().run;
        let reply = runs.get(v1::GetRunRequest { run, ..Default::default() }).await.unwrap();
        assert_eq!(reply.into_inner().run.unwrap().tenant, expected);
    }

    let foreign = JobsClient::new(cluster.channel_as(ANN)).submit(start_request("", "default", 4)).await;
    assert_eq!(failure(foreign), denied());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_cannot_see_other_tenants() {
    let cluster = cluster_with_two_tenants().await;
    let own = cluster.start(ANN, "acme", 1).await.unwrap();
    let others = cluster.start(OPERATOR, "other", 2).await.unwrap();
    assert_tenant_isolation(&cluster).await;

    let mut runs = RunsClient::new(cluster.channel_as(ANN));
    let listed = runs.list(v1::ListRunsRequest::default()).await.unwrap().into_inner().runs;
    assert_eq!(listed.iter().map(|run| &run.id).collect::<Vec<_>>(), [&own]);

    let all =
        RunsClient::new(cluster.channel_as(OPERATOR)).list(v1::ListRunsRequest::default()).await.unwrap();
    assert_eq!(all.into_inner().runs.len(), 2);

    let list = v1::ListRunsRequest { tenant: "other".into(), ..Default::default() };
    assert_eq!(failure(runs.list(list).await), denied());

    // Neither error reveals that the other tenant's run exists.
    for (tenant, result) in [("", no_such_run()), ("other", denied())] {
        let run = others.clone();
        let tenant = tenant.to_owned();
        let get = v1::GetRunRequest { run: run.clone(), tenant: tenant.clone(), ..Default::default() };
        assert_eq!(failure(runs.get(get).await), result);

        let tasks = v1::ListTasksRequest { run: run.clone(), tenant: tenant.clone(), ..Default::default() };
        assert_eq!(failure(runs.list_tasks(tasks).await), result);

        let watch = v1::WatchRunsRequest { run: run.clone(), tenant: tenant.clone(), ..Default::default() };
        assert_eq!(failure(runs.watch(watch).await.map(drop)), result);

        let logs = v1::ReadLogsRequest {
            run: run.clone(),
            tenant: tenant.clone(),
            stream: v1::LogStream::Both.into(),
            ..Default::default()
        };
        assert_eq!(failure(LogsClient::new(cluster.channel_as(ANN)).read(logs).await.map(drop)), result);

        let cancel = v1::CancelRunRequest { run, tenant, ..Default::default() };
        assert_eq!(failure(runs.cancel(cancel).await), result);
    }

    assert_own_run_visible(&cluster, &own).await;
}

/// Returns a request that confines itself to a tenant.
fn confined<T>(tenant: &'static str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(TENANT_HEADER, MetadataValue::from_static(tenant));
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confined_request_has_the_rights_of_a_token_of_its_tenant() {
    let cluster = cluster_with_two_tenants().await;
    let others = cluster.start(OPERATOR, "other", 1).await.unwrap();

    let mut jobs = JobsClient::new(cluster.channel_as(OPERATOR));
    let own = jobs.submit(confined("acme", start_request("", "", 2))).await.unwrap().into_inner().run;
    assert_eq!(failure(jobs.submit(confined("acme", start_request("", "other", 3))).await), denied());

    let mut runs = RunsClient::new(cluster.channel_as(OPERATOR));
    let listed = runs.list(confined("acme", v1::ListRunsRequest::default())).await.unwrap().into_inner().runs;
    assert_eq!(listed.iter().map(|run| &run.id).collect::<Vec<_>>(), [&own]);
    let get = v1::GetRunRequest { run: others, ..Default::default() };
    assert_eq!(failure(runs.get(confined("acme", get.clone())).await), no_such_run());

    // The operator's role does not reach beyond the tenant either.
    let tenant = TenantSpec { name: "other".into(), ..Default::default() };
    let apply = v1::ApplyTenantsRequest { tenants: vec![tenant], ..Default::default() };
    TenantsClient::new(cluster.channel_as(OPERATOR)).apply(confined("acme", apply)).await.unwrap_err();
    let mut nodes = NodesClient::new(cluster.channel_as(OPERATOR));
    assert_eq!(failure(nodes.list(confined("acme", v1::ListNodesRequest::default())).await), denied());

    // The header never widens access.
    assert_eq!(failure(runs.get(confined("", get.clone())).await), denied());
    assert_eq!(failure(RunsClient::new(cluster.channel_as(ANN)).get(confined("other", get)).await), denied());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_cannot_inspect_tasks_of_other_tenants() {
    let cluster = cluster_with_two_tenants().await;
    let run = cluster.start(OPERATOR, "other", 1).await.unwrap();

    let mut tasks = TasksClient::new(cluster.channel_as(ANN));
    for (tenant, files_result) in [("", no_such_run()), ("other", denied())] {
        let task = Some(v1::TaskRef { run: run.clone(), tenant: tenant.into(), ..Default::default() });
        let files = v1::ReadFilesRequest { task: task.clone(), ..Default::default() };
        assert_eq!(failure(tasks.read_files(files).await.map(drop)), files_result);

        let open = v1::ExecOpen { task, command: vec!["true".into()], ..Default::default() };
        let input = v1::ExecInput { message: Some(v1::exec_input::Message::Open(open)) };
        assert_eq!(failure(tasks.exec(tokio_stream::iter([input])).await.map(drop)), no_such_run());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_secrets_and_audit_events_are_tenant_isolated() {
    let cluster = cluster_with_two_tenants().await;
    cluster.start(OPERATOR, "other", 1).await.unwrap();
    cluster.start(OPERATOR, "acme", 2).await.unwrap();

    let admin = TestCaller { role: "admin", scope: Some("acme") };
    let mut audit = AuditClient::new(cluster.channel_as(admin));
    let audit_events =
        audit.list(v1::ListAuditEventsRequest::default()).await.unwrap().into_inner().audit_events;
    assert!(
        !audit_events.is_empty() && audit_events.iter().all(|audit_event| audit_event.tenant == "acme"),
        "{audit_events:?}"
    );

    let mut tokens = TokensClient::new(cluster.channel_as(admin));
    let mut secrets = SecretsClient::new(cluster.channel_as(admin));

    // A foreign tenant and one that does not exist give the same error. Role 1 is the viewer.
    for tenant in ["other", "nowhere"] {
        let name = || tenant.to_owned();
        let list = v1::ListAuditEventsRequest { tenant: name(), ..Default::default() };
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

    // Only operators can create cluster-wide tokens.
    let create = v1::CreateTokenRequest { name: "x".into(), role: 1, ..Default::default() };
    assert_eq!(failure(tokens.create(create).await), denied());
}

async fn assert_own_run_visible(cluster: &Cluster, own: &str) {
    let mut runs = RunsClient::new(cluster.channel_as(ANN));
    let get = v1::GetRunRequest { run: own.to_owned(), ..Default::default() };
    assert_eq!(runs.get(get).await.unwrap().into_inner().run.unwrap().tenant, "acme");

    let tasks = v1::ListTasksRequest { run: own.to_owned(), ..Default::default() };
    assert_eq!(runs.list_tasks(tasks).await.unwrap().into_inner().tasks.len(), 1);

    let logs = v1::ReadLogsRequest { run: own.to_owned(), ..Default::default() };
    let unstarted = LogsClient::new(cluster.channel_as(ANN)).read(logs).await.map(drop);
    assert_eq!(failure(unstarted).0, ErrorCode::LogsUnavailable);

    let cancel = v1::CancelRunRequest { run: own.to_owned(), ..Default::default() };
    assert_eq!(runs.cancel(cancel).await.unwrap().into_inner().run, own);
}

/// Checks what `ann`, who is restricted to the tenant `acme`, can see of jobs, tenants and the cluster.
async fn assert_tenant_isolation(cluster: &Cluster) {
    let mut jobs = JobsClient::new(cluster.channel_as(ANN));
    let listed = jobs.list(v1::ListJobsRequest::default()).await.unwrap().into_inner().jobs;
    assert_eq!(listed.iter().map(|job| job.tenant.as_str()).collect::<Vec<_>>(), ["acme"]);

    let mut tenants = TenantsClient::new(cluster.channel_as(ANN));
    let all = v1::ListTenantsRequest::default();
    let listed = tenants.list(all).await.unwrap().into_inner().tenants;
    assert_eq!(listed.iter().map(|tenant| tenant.name.as_str()).collect::<Vec<_>>(), ["acme"]);

    let get = v1::GetJobRequest { job: "j".into(), ..Default::default() };
    assert_eq!(
        jobs.get(get).await.unwrap().into_inner().job.unwrap().tenant,
        "acme",
        "the tenant defaults to the caller's own"
    );

    // A tenant that does not exist gives the same error as one that the caller cannot see.
    for tenant in ["other", "nowhere"] {
        let name = || tenant.to_owned();
        let list = v1::ListJobsRequest { tenant: name(), ..Default::default() };
        assert_eq!(failure(jobs.list(list).await), denied());

        let get = v1::GetJobRequest { tenant: name(), job: "j".into(), ..Default::default() };
        let rejected = jobs.get(get).await;
        let expected = format!("tenant `{tenant}` does not exist or is not visible to ann");
        assert_eq!(rejected.as_ref().unwrap_err().message(), expected);
        assert_eq!(failure(rejected), denied());

        let stop = v1::StopJobRequest { tenant: name(), job: "j".into(), ..Default::default() };
        assert_eq!(failure(jobs.stop(stop).await), denied());
        let get = v1::GetTenantRequest { name: name(), ..Default::default() };
        assert_eq!(failure(tenants.get(get).await), denied());

        let spec = start_request(tenant, tenant, 3).spec;
        let validate = v1::ValidateRequest { spec, ..Default::default() };
        assert_eq!(failure(jobs.validate(validate).await), denied());
        assert_eq!(failure(cluster.start(ANN, tenant, 3).await), denied());
    }

    // A request for the caller's own tenant cannot carry another tenant's spec.
    let smuggled = jobs.submit(start_request("acme", "other", 4)).await;
    assert_eq!(failure(smuggled).0, ErrorCode::Invalid);

    let nodes = NodesClient::new(cluster.channel_as(ANN)).list(v1::ListNodesRequest::default()).await;
    assert_eq!(failure(nodes), denied());
    let status = OperatorClient::new(cluster.channel_as(ANN)).status(v1::StatusRequest::default()).await;
    assert_eq!(failure(status), denied());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_omits_other_tenants() {
    let cluster = cluster_with_two_tenants().await;
    cluster.start(OPERATOR, "other", 1).await.unwrap();
    let first = cluster.start(ANN, "acme", 2).await.unwrap();
    let mut runs = RunsClient::new(cluster.channel_as(ANN));
    let mut watch = runs.watch(v1::WatchRunsRequest::default()).await.unwrap().into_inner();
    let (seen, mark_id) = read_until_mark(&mut watch).await;
    assert_eq!(seen, [first]);

    // The snapshot was filtered. So are later events, on the open watch and on one that resumes after the
    // snapshot.
    cluster.start(OPERATOR, "other", 3).await.unwrap();
    let second = cluster.start(ANN, "acme", 4).await.unwrap();
    let after = v1::WatchRunsRequest { after: mark_id, ..Default::default() };
    let mut later = runs.watch(after).await.unwrap().into_inner();
    for watch in [&mut watch, &mut later] {
        let (mut seen, _) = read_until_mark(watch).await;
        seen.dedup();
        assert_eq!(seen, [second.as_str()]);
    }
}

/// Reads a watch stream up to its first `Mark` message. Returns the run IDs received and the event ID in the
/// `Mark`.
async fn read_until_mark(watch: &mut Streaming<v1::WatchRunsReply>) -> (Vec<String>, Option<v1::EventId>) {
    let mut runs = Vec::new();
    loop {
        let reply = tokio::time::timeout(DEADLINE, watch.message()).await.unwrap().unwrap().unwrap();
        match reply.message.unwrap() {
            watch_runs_reply::Message::Snapshot(snapshot) => runs.push(snapshot.run.unwrap().id),
            watch_runs_reply::Message::Event(event) => runs.push(event.run),
            watch_runs_reply::Message::Gap(gap) => panic!("{gap:?}"),
            watch_runs_reply::Message::Mark(mark) => return (runs, mark.as_of),
        }
    }
}
