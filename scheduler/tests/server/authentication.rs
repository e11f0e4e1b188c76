//! Tests a server that requires authentication: unauthenticated connections, rejected requests and token lifetimes.
//!
//! `create(by, name, role, lifetime_ms)` creates a token of `acme` over the connection `by`, and
//! `connect(name)` uses it. No token is named `wrong`. `operator()` uses the server's Unix socket, which
//! needs no token.

use std::time::Duration;

use berth_daemon::metrics::{Health, Registry};
use berth_daemon::open_files;
use berth_daemon::tasks::Tasks;
use berth_listener::{Limits, UNAUTHENTICATED_LIFETIME};
use berth_proto::bearer::{Bearer, with_fingerprint};
use berth_proto::time;
use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::events_client::EventsClient;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::tasks_client::TasksClient;
use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::tokens_client::TokensClient;
use berth_proto::v1::{self, Role};
use berth_scheduler::config::{Config, KEYS};
use berth_scheduler::server::Server;
use berth_tls::{Credentials, Dialer};
use berth_types::id::TokenHash;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::secure_cluster::call;
use crate::servers::{DEADLINE, Running, leader, standalone_config};

const HOUR_MS: u64 = 3_600_000;

type Connection = InterceptedService<Channel, Bearer>;

/// A server with the tenants `acme` and `other`. The secret of each token is derived from its name.
struct Fixture {
    running: Running,
    registry: Registry,
    dir: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let registry = Registry::new();
        let socket = Some(dir.path().join("socket"));
        let config = Config { insecure: false, socket, ..standalone_config(dir.path().join("data")) };
        let server = Server::start(config, &tasks, &registry, &Health::new()).await.unwrap();

        let fixture = Fixture { running: Running { tasks, server }, registry, dir };
        leader(std::slice::from_ref(&fixture.running)).await;

        for name in ["acme", "other"] {
            let tenants = vec![v1::TenantSpec { name: name.into(), ..Default::default() }];
            let request = v1::ApplyTenantsRequest { tenants, ..Default::default() };
            TenantsClient::new(fixture.operator()).apply(request).await.unwrap();
        }
        fixture
    }

    fn operator(&self) -> Connection {
        let socket = Endpoint::from_shared(format!("unix:{}", self.dir.path().join("socket").display()));
        InterceptedService::new(socket.unwrap().connect_lazy(), Bearer::default())
    }

    /// Opens a new connection that sends the token with this name.
    fn connect(&self, token: &str) -> Connection {
        let port = Endpoint::from_shared(format!("http://{}", self.running.server.address())).unwrap();
        InterceptedService::new(port.connect_lazy(), Bearer::new(Some(&format!("berth_{token}"))).unwrap())
    }

    async fn tokens(&self) -> Vec<v1::TokenView> {
        let listed = TokensClient::new(self.operator()).list(v1::ListTokensRequest::default()).await;
        listed.unwrap().into_inner().tokens
    }

    fn counter(&self, name: &str) -> u64 {
        let metrics = self.registry.encode();
        let prefix = format!("berth_auth_{name}_total ");
        metrics.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse().unwrap()
    }
}

async fn create(by: Connection, name: &str, role: Role, lifetime_ms: Option<u64>) -> Result<(), Status> {
    let request = v1::CreateTokenRequest {
        tenant: "acme".into(),
        name: name.into(),
        role: role.into(),
        hash: TokenHash::of(&format!("berth_{name}")).0.to_be_bytes().to_vec().into(),
        lifetime: lifetime_ms.map(time::duration),
        ..Default::default()
    };
    TokensClient::new(by).create(request).await.map(drop)
}

async fn who_am_i(connection: Connection) -> Result<String, Code> {
    let reply = TokensClient::new(connection).who_am_i(v1::WhoAmIRequest {}).await;
    reply.map(|reply| reply.into_inner().subject).map_err(|status| status.code())
}

async fn until<T>(probe: impl AsyncFn() -> Option<T>) -> T {
    let polling = async {
        loop {
            match probe().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(DEADLINE, polling).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_is_accepted_as_printed_and_can_fetch_the_ca() {
    let fixture = Fixture::start().await;
    create(fixture.operator(), "ann", Role::Viewer, None).await.unwrap();
    let keys = Credentials::open(&fixture.dir.path().join("data").join(KEYS)).unwrap().unwrap();
    let address = format!("http://{}", fixture.running.server.address());
    let mut tokens = TokensClient::connect(address).await.unwrap();

    // Like a stock client, set the header without `Bearer`, which would remove the fingerprint.
    let request = |secret: &str| {
        let token = with_fingerprint(secret, &keys.fingerprint().to_string());
        let mut request = tonic::Request::new(v1::WhoAmIRequest {});
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        request
    };

    let reply = tokens.who_am_i(request("berth_ann")).await.unwrap().into_inner();
    assert_eq!(reply.subject, "acme/ann");
    assert_eq!(reply.ca_certificate, keys.keyring().ca_pem());

    let rejected = tokens.who_am_i(request("berth_wrong")).await.unwrap_err();
    assert_eq!(rejected.code(), Code::Unauthenticated);
    fixture.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_client_evicts_an_idle_unauthenticated_connection() {
    open_files::raise().unwrap();
    let fixture = Fixture::start().await;
    create(fixture.operator(), "ann", Role::Viewer, None).await.unwrap();
    let keys = Credentials::open(&fixture.dir.path().join("data").join(KEYS)).unwrap().unwrap();
    let address = fixture.running.server.address().to_string();
    let mut after_tls = berth_tls::dialer(keys.fingerprint(), None).unwrap().connect(&address).await.unwrap();
    // The server sends its HTTP/2 settings once it has received the preface.
    after_tls.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    after_tls.read_u8().await.unwrap();

    // Open connections that stall after the first byte of the preface, until the server begins to evict.
    let mut idle = Vec::new();
    while fixture.counter("dropped_connections") == 0 {
        for _ in 0..Limits::default().unauthenticated / 16 {
            idle.push(Dialer::Plain.connect(&address).await.unwrap());
            idle.last_mut().unwrap().write_all(b"P").await.unwrap();
        }
        assert!(idle.len() < 4 * Limits::default().unauthenticated, "nothing was evicted");
    }

    // A real client still gets in. The oldest connection is closed well before it would have timed out.
    assert_eq!(who_am_i(fixture.connect("ann")).await.unwrap(), "acme/ann");
    let _closed =
        timeout(UNAUTHENTICATED_LIFETIME / 2, after_tls.read_to_end(&mut Vec::new())).await.unwrap();
    fixture.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_methods_hold_little_memory_until_a_connection_authenticates() {
    let fixture = Fixture::start().await;
    create(fixture.operator(), "ann", Role::Submitter, None).await.unwrap();

    // An unauthenticated connection may hold 512 KiB, and each request is charged 32 KiB, so 20 streams get
    // it dropped.
    for (token, dropped) in [("ann", 0), ("wrong", 1)] {
        let mut health = HealthClient::new(fixture.connect(token));
        let mut streams = Vec::new();
        for _ in 0..20 {
            streams.push(health.watch(HealthCheckRequest::default()).await);
        }
        assert_eq!(fixture.counter("dropped_connections"), dropped, "{token}");
    }

    // A message to a public method may have 16 KiB.
    let large = v1::EmitSignedRequest { body: vec![0; 20_000].into(), ..Default::default() };
    let rejected = EventsClient::new(fixture.connect("wrong")).emit_signed(large).await.unwrap_err();
    assert_eq!(rejected.code(), Code::OutOfRange);
    // The first request on a connection may be larger than the read budget if it authenticates.
    let large =
        v1::SetSecretRequest { tenant: "acme".into(), value: "x".repeat(900_000), ..Default::default() };
    let rejected = SecretsClient::new(fixture.connect("ann")).set(large).await.unwrap_err();

    // This error comes from the handler, so the whole request was read.
    assert_eq!(rejected.code(), Code::InvalidArgument);
    fixture.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_requests_are_counted_and_audited_at_a_bounded_rate() {
    let fixture = Fixture::start().await;
    create(fixture.operator(), "ann", Role::Submitter, None).await.unwrap();
    let guesser = fixture.connect("wrong");
    for _ in 0..300 {
        assert_eq!(who_am_i(guesser.clone()).await, Err(Code::Unauthenticated));
    }
    let foreign = v1::SetSecretRequest { tenant: "other".into(), ..Default::default() };
    SecretsClient::new(fixture.connect("ann")).set(foreign).await.unwrap_err();
    assert_eq!((fixture.counter("failed_requests"), fixture.counter("denied_requests")), (300, 1));

    // The counter has all 300 failures, but the audit log has only one event for them.
    let events = until(async || {
        let listed = AuditClient::new(fixture.operator()).list(v1::ListAuditEventsRequest::default()).await;
        let mut events = listed.unwrap().into_inner().audit_events;
        events.retain(|event| event.from == "127.0.0.1");
        events.iter().any(|event| event.action == "denied request").then_some(events)
    })
    .await;
    let summaries: Vec<_> =
        events.iter().map(|event| [&event.by, &event.tenant, &event.action, &event.diff[0]]).collect();
    assert_eq!(
        summaries,
        [
            ["acme/ann", "acme", "denied request", "berth.v1.Secrets/Set"],
            ["anonymous", "", "failed authentication", "berth.v1.Tokens/WhoAmI"],
        ]
    );
    fixture.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_does_not_outlive_the_token_that_created_it() {
    let fixture = Fixture::start().await;

    // `a` creates `b`, which creates `c`. Both inherit the expiry of `a`, and cannot ask for a later one.
    create(fixture.operator(), "a", Role::Admin, Some(HOUR_MS)).await.unwrap();
    create(fixture.connect("a"), "b", Role::Admin, None).await.unwrap();
    create(fixture.connect("b"), "c", Role::Admin, Some(2 * HOUR_MS)).await.unwrap_err();
    create(fixture.connect("b"), "c", Role::Admin, None).await.unwrap();
    let tokens = fixture.tokens().await;
    let expiry = time::timestamp(time::timestamp_ms(tokens[0].created_at) + HOUR_MS);
    assert!(tokens.iter().all(|token| token.expires_at == Some(expiry)), "{tokens:?}");

    let revoke = async |by, keep_created| {
        let tenant = "acme".into();
        let name = "a".into();
        let request = v1::RevokeTokenRequest { tenant, name, keep_created, ..Default::default() };
        TokensClient::new(by).revoke(request).await.map(|reply| reply.into_inner().also_revoked)
    };

    // A stolen token must not be able to revoke `a` while keeping the tokens created from it.
    for thief in ["a", "c"] {
        assert_eq!(revoke(fixture.connect(thief), true).await.unwrap_err().code(), Code::PermissionDenied);
    }
    assert_eq!(revoke(fixture.operator(), false).await.unwrap(), ["acme/b", "acme/c"]);
    assert_eq!(who_am_i(fixture.connect("c")).await, Err(Code::Unauthenticated));
    fixture.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_use_of_a_token_is_listed_and_replicated() {
    let fixture = Fixture::start().await;
    for name in ["idle", "used"] {
        create(fixture.operator(), name, Role::Viewer, None).await.unwrap();
    }
    who_am_i(fixture.connect("used")).await.unwrap();
    let used: Vec<_> = fixture.tokens().await.iter().map(|token| token.last_used_at.is_some()).collect();
    assert_eq!(used, [false, true]);
    let log = fixture.running.server.log();
    until(async || log.latest().state.tables().tokens().get(&TokenHash::of("berth_used"))?.last_used).await;
    fixture.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_cannot_reach_secrets_through_files_or_connections() {
    let fixture = Fixture::start().await;
    create(fixture.operator(), "eve", Role::Viewer, None).await.unwrap();
    let connection = v1::SetSecretRequest {
        tenant: "acme".into(),
        name: format!("{}lake", berth_types::job_spec::CONNECTION_PREFIX),
        value: "kind=s3\nregion=eu\npassword=hunter2\nendpoint=https://a:hunter2@b\n\nkey=hunter2".into(),
        ..Default::default()
    };
    SecretsClient::new(fixture.operator()).set(connection).await.unwrap();
    let listed = SecretsClient::new(fixture.connect("eve")).list(v1::ListSecretsRequest::default()).await;
    let listed = format!("{:?}", listed.unwrap().into_inner());
    assert!(listed.contains("region") && !listed.contains("hunter2"), "{listed}");
    let files = TasksClient::new(fixture.connect("eve")).read_files(v1::ReadFilesRequest::default()).await;
    assert_eq!(files.unwrap_err().code(), Code::PermissionDenied);
    fixture.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_cannot_change_work_or_enter_tasks() {
    let fixture = Fixture::start().await;
    create(fixture.operator(), "eve", Role::Viewer, None).await.unwrap();
    let viewer = fixture.connect("eve");
    for method in [
        "Jobs/Submit",
        "Jobs/Stop",
        "Jobs/Dismiss",
        "Jobs/Delete",
        "Jobs/Rollback",
        "Services/Scale",
        "Services/Restart",
        "Services/Promote",
        "Services/Rollback",
        "Runs/Cancel",
        "Runs/Retry",
        "Calendars/Set",
        "Calendars/Delete",
        "Events/Emit",
        "Secrets/Set",
        "Secrets/Delete",
        "Tokens/Create",
        "Tasks/Exec",
    ] {
        let status = call(viewer.clone(), &format!("berth.v1.{method}")).await.unwrap_err();
        // A hidden tenant has the same code, so only the message shows that the role was the reason.
        assert!(status.message().contains("needs the role"), "{method}: {status}");
        assert_eq!(status.code(), Code::PermissionDenied, "{method}");
    }
    fixture.running.stop().await;
}
