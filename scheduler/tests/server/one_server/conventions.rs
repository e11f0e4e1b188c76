//! Tests the conventions that generated clients rely on: errors, defaults, updates, pages, idempotency keys,
//! watches that end, and reflection.
//!
//! - `submit(cluster, spec, key)` starts a run. `key` is the idempotency key, so equal numbers mean the same
//!   request.
//! - `submission(spec, start, key)` builds a request that registers a job, and also runs it if `start` is
//!   true.
//! - `test_job(&["a"])` is the job `j` with the task `a`. No agent connects, so tasks never start.

use std::collections::BTreeMap;

use berth_proto::FieldMask;
use berth_proto::convert::job_spec;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::logs_client::LogsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::tokens_client::TokensClient;
use berth_proto::v1::{self, ErrorCode, run_event, watch_runs_reply};
use berth_types::model::{JoinTerms, Role};
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};
use tonic_reflection::pb::v1alpha::ServerReflectionRequest;
use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1alpha::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1alpha::server_reflection_response::MessageResponse;

use super::{Cluster, DEADLINE, cluster, submit, wait_for_leader};
use crate::requests::{submission, test_job};
use crate::secure_cluster::{SecureCluster, error_code};

/// The wire format of `google.rpc.Status`, declared independently of the server's encoder.
#[derive(prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

async fn ready_cluster() -> Cluster {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    cluster
}

fn tenant(name: &str) -> v1::TenantSpec {
    v1::TenantSpec { name: name.into(), ..Default::default() }
}

fn amounts(pairs: &[(&str, u64)]) -> BTreeMap<String, u64> {
    pairs.iter().map(|&(name, amount)| (name.to_owned(), amount)).collect()
}

#[track_caller]
fn assert_status(status: &Status, code: Code, text: &str) {
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(text), "{status}");
}

/// Applies a tenant, with a mask if there are any `paths`, and reads it back.
async fn apply(cluster: &Cluster, tenant: v1::TenantSpec, paths: &[&str]) -> Result<v1::TenantView, Status> {
    let name = tenant.name.clone();
    let mut request = v1::ApplyTenantsRequest { tenants: vec![tenant], ..Default::default() };
    if !paths.is_empty() {
        request.update_mask = Some(FieldMask { paths: paths.iter().map(|&path| path.to_owned()).collect() });
    }

    let mut tenants = TenantsClient::new(cluster.channel.clone());
    tenants.apply(request).await?;
    let reply = tenants.get(v1::GetTenantRequest { name, ..Default::default() }).await?;
    Ok(reply.into_inner().tenant.unwrap())
}

async fn get_job(cluster: &Cluster) -> v1::JobView {
    let request = v1::GetJobRequest { job: "j".into(), with_spec: true, ..Default::default() };
    JobsClient::new(cluster.channel.clone()).get(request).await.unwrap().into_inner().job.unwrap()
}

/// Reads a watch to its end, and returns the last state of its run.
async fn last_state(mut watch: Streaming<v1::WatchRunsReply>) -> Result<v1::RunState, Status> {
    let mut state = v1::RunState::Unspecified;
    while let Some(reply) = timeout(DEADLINE, watch.message()).await.unwrap()? {
        match reply.message.unwrap() {
            watch_runs_reply::Message::Snapshot(snapshot) => state = snapshot.run.unwrap().state(),
            watch_runs_reply::Message::Event(event) => {
                if let Some(run_event::Now::RunView(run)) = event.now {
                    state = run.state();
                }
            }
            watch_runs_reply::Message::Gap(_) | watch_runs_reply::Message::Mark(_) => {}
        }
    }
    Ok(state)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_is_a_standard_status_that_contains_the_detail() {
    let cluster = ready_cluster().await;
    let request = v1::GetJobRequest { job: "caf\u{e9} 100%".into(), ..Default::default() };
    let rejected = JobsClient::new(cluster.channel.clone()).get(request).await.unwrap_err();
    assert_eq!(rejected.code(), Code::NotFound);

    // Python's decoder raises unless the code and the message equal those of the headers.
    let status = RpcStatus::decode(rejected.details()).unwrap();
    assert_eq!(Code::from_i32(status.code), rejected.code());
    assert_eq!(status.message, rejected.message());

    assert_eq!(status.details[0].type_url, "type.googleapis.com/berth.v1.ErrorDetail");
    let detail = v1::ErrorDetail::decode(&status.details[0].value[..]).unwrap();
    assert_eq!(detail.error(), ErrorCode::UnknownJob);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minimal_spec_has_the_defaults_of_a_file() {
    const FILE: &str = "apiVersion: berth/v1\nkind: Job\nname: j\ntasks: [{ name: a, fake: {} }]\n";
    let cluster = ready_cluster().await;

    let program = Some(v1::task_spec::Program::Fake(Default::default()));
    let task = v1::TaskSpec { name: "a".into(), program, ..Default::default() };
    let spec = Some(v1::JobSpec { name: "j".into(), tasks: vec![task], ..Default::default() });
    let request = v1::SubmitRequest { spec, ..Default::default() };
    JobsClient::new(cluster.channel.clone()).submit(request).await.unwrap();

    let stored = job_spec::from_proto(get_job(&cluster).await.spec.unwrap()).unwrap();
    let parsed = berth_spec::parse(FILE.as_bytes(), "file").unwrap().job;
    assert_eq!(stored.tenant, parsed.tenant);
    assert_eq!(stored.priority, parsed.priority);
    assert_eq!(stored.tasks, parsed.tasks);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_resumes_only_when_asked_to() {
    let cluster = ready_cluster().await;
    let mut jobs = JobsClient::new(cluster.channel.clone());
    jobs.submit(submission(&test_job(&["a"]), false, 1)).await.unwrap();

    let pause = v1::PauseJobRequest { job: "j".into(), ..Default::default() };
    jobs.pause(pause.clone()).await.unwrap();
    assert!(get_job(&cluster).await.pause.is_some());

    let resume = v1::PauseJobRequest { resume: true, ..pause };
    jobs.pause(resume.clone()).await.unwrap();
    assert!(get_job(&cluster).await.pause.is_none());

    let both = v1::PauseJobRequest { pause: Some(v1::Pause::default()), ..resume };
    assert_eq!(error_code(jobs.pause(both).await), ErrorCode::Invalid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_needs_only_a_name_and_keeps_what_an_update_omits() {
    let cluster = ready_cluster().await;
    let created = apply(&cluster, tenant("acme"), &[]).await.unwrap();
    assert_eq!((created.weight, created.limit), (1.0, amounts(&[])));

    // Without a mask, an update is merged into the tenant.
    let memory = ("memory", 1 << 30);
    let cpu = ("cpu", 2_000);
    let first = v1::TenantSpec { weight: Some(2.5), limit: amounts(&[memory]), ..tenant("acme") };
    apply(&cluster, first, &[]).await.unwrap();
    let second = v1::TenantSpec { limit: amounts(&[cpu]), ..tenant("acme") };
    let merged = apply(&cluster, second, &[]).await.unwrap();
    assert_eq!((merged.weight, merged.limit), (2.5, amounts(&[cpu, memory])));

    // A path that is in the mask but has no value in the request is cleared.
    let cleared = apply(&cluster, tenant("acme"), &["limit.memory"]).await.unwrap();
    assert_eq!((cleared.weight, cleared.limit), (2.5, amounts(&[cpu])));

    apply(&cluster, tenant("acme"), &["limit.memory"]).await.expect("clearing is idempotent");
    for typo in ["limit.memroy", "guarantee.cpus"] {
        assert_eq!(error_code(apply(&cluster, tenant("acme"), &[typo]).await), ErrorCode::Invalid);
    }

    // The mask `*` resets everything that the request omits.
    let replaced = apply(&cluster, tenant("acme"), &["*"]).await.unwrap();
    assert_eq!((replaced.weight, replaced.limit), (1.0, amounts(&[])));

    let zero = v1::TenantSpec { weight: Some(0.0), ..tenant("acme") };
    assert_eq!(error_code(apply(&cluster, zero, &[]).await), ErrorCode::Invalid);
    assert_eq!(error_code(apply(&cluster, tenant("acme"), &["limits"]).await), ErrorCode::Invalid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_page_skips_nothing_after_deletions() {
    let cluster = SecureCluster::one_server().await;
    // As whole strings, `a-b/x` would sort before `a/x`.
    let request = v1::ApplyTenantsRequest { tenants: vec![tenant("a-b"), tenant("a")], ..Default::default() };
    TenantsClient::new(cluster.operator()).apply(request).await.unwrap();
    let mut secrets = SecretsClient::new(cluster.operator());
    for (tenant, name) in [("a-b", "y"), ("a-b", "x"), ("a", "z"), ("a", "y"), ("a", "x")] {
        let request = v1::SetSecretRequest {
            tenant: tenant.into(),
            name: name.into(),
            value: "hunter2".into(),
            ..Default::default()
        };
        secrets.set(request).await.unwrap();
    }

    let page = |page_token| v1::ListSecretsRequest { page_size: 2, page_token, ..Default::default() };
    let names = |reply: &v1::ListSecretsReply| -> Vec<String> {
        reply.secrets.iter().map(|secret| format!("{}/{}", secret.tenant, secret.name)).collect()
    };
    let first = secrets.list(page(String::new())).await.unwrap().into_inner();
    assert_eq!(names(&first), ["a/x", "a/y"]);

    // Delete one secret on each side of the page boundary. A token that was an offset would now skip `a-b/x`.
    for name in ["x", "z"] {
        let request = v1::DeleteSecretRequest { tenant: "a".into(), name: name.into(), ..Default::default() };
        secrets.delete(request).await.unwrap();
    }
    let last = secrets.list(page(first.next_page_token)).await.unwrap().into_inner();
    assert_eq!(names(&last), ["a-b/x", "a-b/y"]);
    assert_eq!(last.next_page_token, "");

    assert_eq!(error_code(secrets.list(page("malformed".to_owned())).await), ErrorCode::Invalid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_is_optional_and_can_be_text() {
    let cluster = ready_cluster().await;
    let start = async |key: &str| {
        let idempotency_key = key.as_bytes().to_vec().into();
        let request = v1::SubmitRequest { idempotency_key, ..submission(&test_job(&["a"]), true, 0) };
        JobsClient::new(cluster.channel.clone()).submit(request).await.map(|reply| reply.into_inner().run)
    };

    assert_ne!(start("").await.unwrap(), start("").await.unwrap());

    let first = start("nightly-export-2026-03-01").await.unwrap();
    assert_eq!(start("nightly-export-2026-03-01").await.unwrap(), first);
    assert_ne!(start("nightly-export-2026-03-02").await.unwrap(), first);

    // A key may have at most 128 bytes.
    start(&"k".repeat(128)).await.unwrap();
    assert_eq!(error_code(start(&"k".repeat(129)).await), ErrorCode::Invalid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_until_ended_ends_with_its_run() {
    let cluster = ready_cluster().await;
    let run = submit(&cluster, &test_job(&["a"]), 1).await.run;
    let mut runs = RunsClient::new(cluster.channel.clone());
    let request = v1::WatchRunsRequest { run: run.clone(), until_ended: true, ..Default::default() };

    // Take the snapshot first, so that the end arrives as an event.
    let mut early = runs.watch(request.clone()).await.unwrap().into_inner();
    timeout(DEADLINE, early.message()).await.unwrap().unwrap().unwrap();
    runs.cancel(v1::CancelRunRequest { run, ..Default::default() }).await.unwrap();
    assert_eq!(last_state(early).await.unwrap(), v1::RunState::Ended);

    let late = runs.watch(request.clone()).await.unwrap().into_inner();
    assert_eq!(last_state(late).await.unwrap(), v1::RunState::Ended);

    // `until_ended` needs a run, and cannot be combined with `after`.
    let without_run = v1::WatchRunsRequest { run: String::new(), ..request.clone() };
    let resumed = v1::WatchRunsRequest { after: Some(v1::EventId::default()), ..request };
    for request in [without_run, resumed] {
        assert_eq!(error_code(runs.watch(request).await), ErrorCode::Invalid);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_until_ended_fails_if_it_is_interrupted() {
    let cluster = SecureCluster::one_server().await;
    let submitted = JobsClient::new(cluster.operator()).submit(submission(&test_job(&["a"]), true, 1)).await;
    let run = submitted.unwrap().into_inner().run;

    let token = cluster.token("ann", Role::Viewer, JoinTerms::default()).await;
    let mut runs = RunsClient::new(cluster.caller(Some(&token), None));
    let request = v1::WatchRunsRequest { run, until_ended: true, ..Default::default() };
    let watch = runs.watch(request).await.unwrap().into_inner();

    let revoke = v1::RevokeTokenRequest { name: "ann".into(), ..Default::default() };
    TokensClient::new(cluster.operator()).revoke(revoke).await.unwrap();
    assert_eq!(last_state(watch).await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn v1alpha_reflection_lists_the_api_without_a_valid_token() {
    let cluster = SecureCluster::one_server().await;
    for token in [None, Some("berth_unknown")] {
        let message_request = Some(MessageRequest::ListServices(String::new()));
        let requests = tokio_stream::iter([ServerReflectionRequest { host: String::new(), message_request }]);
        let mut client = ServerReflectionClient::new(cluster.caller(token, None));
        let mut replies = client.server_reflection_info(requests).await.unwrap().into_inner();

        let reply = replies.message().await.unwrap().unwrap();
        let Some(MessageResponse::ListServicesResponse(list)) = &reply.message_response else {
            panic!("{reply:?}");
        };
        let has = |name: &str| list.service.iter().any(|service| service.name == name);
        assert!(has("berth.v1.Jobs") && has("grpc.health.v1.Health"), "{list:?}");
        assert!(!has("berth.agent.v1.Agents"), "{list:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_of_a_task_without_attempts_is_retryable_until_the_task_ends() {
    let cluster = ready_cluster().await;
    let mut spec = test_job(&["a", "b"]);
    spec.tasks[1].after = vec![0];
    let run = submit(&cluster, &spec, 1).await.run;
    let read = async |task: &str, index: u32| {
        let request =
            v1::ReadLogsRequest { run: run.clone(), task: task.into(), index, ..Default::default() };
        LogsClient::new(cluster.channel.clone()).read(request).await.unwrap_err()
    };

    // Index 0 may yet start, so its error is one that clients retry. Index 1 does not exist.
    for task in ["a", "b"] {
        assert_status(&read(task, 0).await, Code::Unavailable, "has not started");
        assert_status(&read(task, 1).await, Code::NotFound, "has 1 indexes");
    }

    let mut runs = RunsClient::new(cluster.channel.clone());
    runs.cancel(v1::CancelRunRequest { run: run.clone(), ..Default::default() }).await.unwrap();
    let watch = v1::WatchRunsRequest { run: run.clone(), until_ended: true, ..Default::default() };
    last_state(runs.watch(watch).await.unwrap().into_inner()).await.unwrap();
    for task in ["a", "b"] {
        assert_status(&read(task, 0).await, Code::NotFound, "never ran: ");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn submit_rejects_what_cannot_take_effect() {
    let cluster = ready_cluster().await;
    let mut jobs = JobsClient::new(cluster.channel.clone());
    let with_memory = |bytes: u64| {
        let mut spec = test_job(&["a"]);
        spec.tasks[0].resources.insert("memory".to_owned(), bytes);
        submission(&spec, false, 1)
    };
    let valid = with_memory(1 << 20);
    let params = [("day".to_owned(), "1".to_owned())].into();

    for (request, expected) in [
        (v1::SubmitRequest { start: true, ..Default::default() }, "unless `job`"),
        (v1::SubmitRequest { params, ..valid.clone() }, "requires `start`"),
        (v1::SubmitRequest { no_downstream: true, ..valid.clone() }, "requires `start`"),
        (with_memory(512), "is 512 bytes"),
    ] {
        assert_status(&jobs.submit(request).await.unwrap_err(), Code::InvalidArgument, expected);
    }
    jobs.submit(valid).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_by_name_accepts_only_page_tokens() {
    let cluster = ready_cluster().await;
    apply(&cluster, tenant("acme"), &[]).await.unwrap();
    let mut tenants = TenantsClient::new(cluster.channel.clone());
    let page = |page_token| v1::ListTenantsRequest { page_size: 1, page_token, ..Default::default() };

    let first = tenants.list(page(String::new())).await.unwrap().into_inner();
    let second = tenants.list(page(first.next_page_token)).await.unwrap().into_inner();
    assert_eq!(second.tenants[0].name, "default");

    assert_eq!(error_code(tenants.list(page("zzz".to_owned())).await), ErrorCode::Invalid);
    let request = v1::ListNodesRequest { page_token: "zzz".into(), ..Default::default() };
    assert_eq!(error_code(NodesClient::new(cluster.channel.clone()).list(request).await), ErrorCode::Invalid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_without_its_prefix_is_explained() {
    let cluster = SecureCluster::one_server().await;
    let mut request = tonic::Request::new(v1::GetTenantRequest::default());
    request.metadata_mut().insert("authorization", "berth_secret".parse().unwrap());

    let rejected = TenantsClient::new(cluster.caller(None, None)).get(request).await.unwrap_err();
    assert_status(&rejected, Code::Unauthenticated, "`Bearer `");
}
