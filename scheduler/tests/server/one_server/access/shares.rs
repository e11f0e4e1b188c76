//! Tenant `evil` uses up its share of a server, and tenant `good` and the operators are still served.
//!
//! `start(caller, tenant, key)` starts a run with that idempotency key, and returns its ID.
//! `failure(result).0` is the error code of a response.

use berth_proto::convert::job_spec;
use tokio::task::JoinSet;

use super::*;

const EVIL: TestCaller = TestCaller { role: "admin", scope: Some("evil") };
const GOOD: TestCaller = TestCaller { role: "admin", scope: Some("good") };

async fn cluster_with_tenants(change: impl FnOnce(Config) -> Config) -> Cluster {
    let cluster = build(Arc::new(TrustHeaders), change).await;
    wait_for_leader(&cluster).await;
    for tenant in ["evil", "good"] {
        cluster.add_tenant(tenant).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_counts_against_the_rate_limit_except_an_operators() {
    let rate_limit = RateLimit { per_second: 1, burst: 2 };
    let cluster = cluster_with_tenants(|config| Config { rate_limit, ..config }).await;

    // The job does not exist, so `UnknownJob` means that the write has passed the rate limit.
    let stop = async |caller, tenant: &str| {
        let request = v1::StopJobRequest { tenant: tenant.into(), job: "j".into(), ..Default::default() };
        failure(JobsClient::new(cluster.channel_as(caller)).stop(request).await).0
    };
    let flood = async { while stop(EVIL, "evil").await != ErrorCode::Overloaded {} };
    tokio::time::timeout(DEADLINE, flood).await.unwrap();
    assert_eq!(stop(GOOD, "good").await, ErrorCode::UnknownJob);

    // Five writes are more than the burst of two.
    for _ in 0..5 {
        assert_eq!(stop(OPERATOR, "evil").await, ErrorCode::UnknownJob);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_have_separate_idempotency_keys() {
    let cluster = cluster_with_tenants(|config| config).await;
    let evil = cluster.start(EVIL, "evil", 1).await.unwrap();
    let good = cluster.start(GOOD, "good", 1).await.unwrap();
    assert_ne!(evil, good);
    assert_eq!(cluster.start(GOOD, "good", 1).await.unwrap(), good);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_are_limited_per_tenant_and_released() {
    let cluster = cluster_with_tenants(|config| config).await;
    let endpoint = Channel::from_shared(format!("http://{}", cluster.server.address())).unwrap();
    let mut watches = Vec::new();
    // One connection carries only a limited number of streams.
    // Together, the 16 * 64 = 1,024 watches use up the tenant's share of open requests.
    for _ in 0..16 {
        let mut runs = RunsClient::with_interceptor(endpoint.connect().await.unwrap(), EVIL);
        for _ in 0..64 {
            watches.push(runs.watch(v1::WatchRunsRequest::default()).await.unwrap());
        }
    }
    let watch = async |caller| {
        RunsClient::new(cluster.channel_as(caller)).watch(v1::WatchRunsRequest::default()).await
    };
    assert_eq!(failure(watch(EVIL).await).0, ErrorCode::Overloaded);
    watch(GOOD).await.unwrap();
    watch(OPERATOR).await.unwrap();
    drop(watches);
    tokio::time::timeout(DEADLINE, async { while watch(EVIL).await.is_err() {} }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_methods_count_against_the_share_of_their_caller() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    let cluster = cluster_with_tenants(|config| config).await;
    let watch = async |caller| {
        HealthClient::new(cluster.channel_as(caller)).watch(HealthCheckRequest::default()).await
    };
    let endpoint = Channel::from_shared(format!("http://{}", cluster.server.address())).unwrap();
    let mut watches = Vec::new();

    // 16 * 64 = 1,024 streams use up the tenant's share of open requests.
    for _ in 0..16 {
        let mut health = HealthClient::with_interceptor(endpoint.connect().await.unwrap(), EVIL);
        for _ in 0..64 {
            watches.push(health.watch(HealthCheckRequest::default()).await.unwrap());
        }
    }
    assert_eq!(failure(watch(EVIL).await).0, ErrorCode::Overloaded);
    watch(GOOD).await.unwrap();
    drop(watches);
    tokio::time::timeout(DEADLINE, async { while watch(EVIL).await.is_err() {} }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expensive_validations_do_not_stall_other_tenants() {
    // The exception hides the first 43,200 times, and each of them has to be evaluated.
    const SPEC: &str = "apiVersion: berth/v1\nkind: Job\nname: j\ntenant: evil\ntasks: [{ name: a, fake: {} }]\n\
        schedule: { iso: \"R/1970-01-01T00:00:00/PT2S\", except: { iso: \"R86400/1970-01-01T00:00:00/PT1S\" }, \
        timezone: Europe/Berlin }\n";
    let cluster = cluster_with_tenants(|config| config).await;
    let viewer = JobsClient::new(cluster.channel_as(TestCaller { role: "viewer", ..EVIL }));
    let request = v1::ParseRequest { text: SPEC.into(), ..Default::default() };
    let spec = viewer.clone().parse(request).await.unwrap().into_inner().spec.expect("the spec is valid");
    assert!(job_spec::from_proto(spec.clone()).unwrap().schedule.is_some());

    // 100 clients validate the spec in a loop. Meanwhile, the requests of others must finish within the
    // deadline.
    let mut flood = JoinSet::new();
    for _ in 0..100 {
        let mut viewer = viewer.clone();
        let request = v1::ValidateRequest { spec: Some(spec.clone()), stale_ok: true, ..Default::default() };
        flood.spawn(async move { while viewer.validate(request.clone()).await.is_ok() {} });
    }
    let work = async {
        for key in 1..20 {
            cluster.start(GOOD, "good", key).await.unwrap();
            OperatorClient::new(cluster.channel_as(OPERATOR))
                .status(v1::StatusRequest::default())
                .await
                .unwrap();
        }
    };
    tokio::time::timeout(DEADLINE, work).await.unwrap();
    assert!(flood.try_join_next().is_none(), "the flood lasted the whole time");
}
