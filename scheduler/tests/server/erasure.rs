//! Tests that an erased tenant's files leave every server, and that a later tenant of its name inherits nothing.
//!
//! Every stored blob and log line contains the word `marker`. Logs are filed under a tenant key, which
//! combines the tenant's name and ID. `until(what, condition)` polls until the condition holds.

use std::fs;
use std::path::Path;

use berth_logstore::chunk::{Chunk, Fragment};
use berth_logstore::index;
use berth_logstore::limits::Limits;
use berth_logstore::segment::{RetentionGroup, SegmentName, tenant_key};
use berth_logstore::store::Store;
use berth_proto::convert::blob as convert;
use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::blobs_client::BlobsClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::search_client::SearchClient;
use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::watch_runs_reply::Message;
use berth_proto::v1::{self, ErasureState, ErrorCode};
use berth_scheduler::logs;
use berth_scheduler::server::Server;
use berth_types::blob::Blob;
use berth_types::command::{Command, TenantInTree, TokenSpec};
use berth_types::id::{TenantId, TokenHash};
use berth_types::job_spec::JobSpec;
use berth_types::model::{JoinTerms, Role};
use tonic::transport::Channel;

use crate::requests::{submission, test_job, write};
use crate::secure_cluster::{Caller, SecureCluster, error_code, until};
use crate::servers::{DEADLINE, Running, leader, start_all, three_configs};

fn channel(server: &Server) -> Channel {
    Channel::from_shared(format!("http://{}", server.address())).unwrap().connect_lazy()
}

/// Creates a tenant, and retries until the cluster accepts writes.
async fn add_tenant(server: &Server, name: &str) -> TenantId {
    let command = Command::apply_tenant(TenantInTree::new(name).spec);
    until("the new tenant", async || write(server, None, command.clone()).await.is_ok()).await;
    server.log().latest().state.tenant_id(name).unwrap()
}

/// Gives the name of an erased tenant to a new one, without waiting for the deletion of its files.
async fn reuse_name(server: &Server, name: &str) -> TenantId {
    let command = Command::ReleaseTenantName { name: name.into() };
    until("the name's release", async || write(server, None, command.clone()).await.is_ok()).await;
    add_tenant(server, name).await
}

fn erase_request(name: &str) -> v1::EraseTenantRequest {
    v1::EraseTenantRequest { name: name.into(), ..Default::default() }
}

fn progress_request(name: &str) -> v1::GetErasureRequest {
    v1::GetErasureRequest { name: name.into(), stale_ok: true }
}

async fn progress(server: &Server, name: &str) -> v1::ErasureView {
    let reply = TenantsClient::new(channel(server)).get_erasure(progress_request(name)).await;
    reply.unwrap().into_inner().erasure.unwrap()
}

/// Stores one blob, and the start of another.
async fn upload(server: &Server, tenant: &str) {
    let mut client = BlobsClient::new(channel(server));
    let blobs = [Blob::of(b"marker"), Blob::of(b"marker and more")];
    let reserve = v1::ReserveBlobsRequest { tenant: tenant.into(), blobs: convert::to_proto(&blobs) };
    client.reserve(reserve).await.unwrap();

    let parts =
        blobs.map(|blob| v1::BlobPart { digest: blob.digest.to_string(), offset: 0, data: "marker".into() });
    client.write(v1::WriteBlobsRequest { tenant: tenant.into(), parts: parts.into() }).await.unwrap();

    let blobs = convert::to_proto(&blobs[..1]);
    client
        .commit(v1::CommitBlobsRequest { tenant: tenant.into(), blobs, ..Default::default() })
        .await
        .unwrap();
}

fn has_blobs(data_dir: &Path, tenant: TenantId) -> bool {
    let files = fs::read_dir(data_dir.join("blobs").join(tenant.handle().to_string()));
    files.is_ok_and(|mut files| files.next().is_some())
}

/// Writes a line of output for each tenant key into the data directory of a stopped server.
fn store_logs(data_dir: &Path, keys: &[&str], time_ms: u64) {
    let mut store = Store::open(&data_dir.join(logs::DIR), Limits::default()).unwrap();
    for &key in keys {
        let fragment = Fragment { text: b"marker".into(), time_ms, ..Fragment::default() };
        store.add(&RetentionGroup::Output(key.to_owned()), Chunk::batch([fragment]), time_ms).unwrap();
    }
}

fn has_logs(data_dir: &Path, key: &str) -> bool {
    let segments = SegmentName::list(&data_dir.join(logs::DIR)).unwrap();
    segments.iter().any(|name| name.group.tenant_key() == key)
}

/// Returns the number of log lines that a search finds in a tenant, or in all tenants for `""`.
async fn count_markers(server: &Server, tenant: &str) -> u64 {
    let request = v1::FindRequest { query: "marker".into(), tenant: tenant.into(), ..Default::default() };
    SearchClient::new(channel(server)).find(request).await.unwrap().into_inner().lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_server_erases_only_the_recorded_tenant() {
    let dir = tempfile::tempdir().unwrap();
    let dirs = ["1", "2", "3"].map(|id| dir.path().join(id));
    let configs = three_configs(dirs.clone());
    let mut servers = start_all(&configs).await;
    let away = (leader(&servers).await + 1) % servers.len();
    let follower = servers.remove(away);
    let member = follower.server.log().node().identity().member;
    let server = &servers[0].server;

    // All three servers store blobs of two tenants, and then one follower stops.
    let old = add_tenant(server, "acme").await;
    let other = add_tenant(server, "other").await;
    upload(server, "acme").await;
    upload(server, "other").await;
    until("the blobs", async || dirs.iter().all(|dir| has_blobs(dir, old) && has_blobs(dir, other))).await;
    follower.stop().await;

    // The erasure waits for that follower, which has the last copy of the blobs.
    TenantsClient::new(channel(server)).erase(erase_request("acme")).await.unwrap();
    until("the running servers", async || progress(server, "acme").await.pending_servers == [member]).await;
    assert_eq!(progress(server, "acme").await.state(), ErasureState::DeletingFiles);
    assert_eq!(dirs.iter().filter(|dir| has_blobs(dir, old)).count(), 1);

    // Besides the erased tenant's logs, the stopped server has those of its successor, of a namesake that a restore
    // has lost, and of another cluster's tenant with the same ID.
    let erased = tenant_key("acme", old);
    let successor = tenant_key("acme", reuse_name(server, "acme").await);
    let unknown = tenant_key("acme", TenantId(old.0 + (1 << 32)));
    let imported = tenant_key("foreign", old);
    store_logs(&dirs[away], &[&erased, &successor, &unknown, &imported], server.log().time().time.0);
    let index_dir = dirs[away].join(logs::DIR).join(index::DIR);
    fs::create_dir(&index_dir).unwrap();
    fs::write(index_dir.join("words"), "marker").unwrap();

    // The follower returns, erases the old tenant, and replicates the other logs.
    let returned = Running::start(configs[away].clone()).await;
    until("the erasure", async || progress(server, "acme").await.state() == ErasureState::Complete).await;
    assert!(!index_dir.join("words").exists(), "an index without an indexer is deleted");

    for dir in &dirs {
        until("replication", async || has_logs(dir, &unknown) && has_logs(dir, &imported)).await;
        assert!(!has_logs(dir, &erased) && !has_blobs(dir, old), "{}", dir.display());
        assert!(has_blobs(dir, other));
    }

    // Three of the four lines remain, and only the successor's belongs to the present `acme`.
    assert_eq!(count_markers(&returned.server, "").await, 3);
    assert_eq!(count_markers(&returned.server, "acme").await, 1);

    returned.stop().await;
    for running in servers {
        running.stop().await;
    }
}

async fn admin_of(cluster: &SecureCluster, tenant: &str, name: &str) -> Caller {
    let secret = format!("berth_{name}");
    let spec = TokenSpec {
        tenant: tenant.into(),
        name: name.into(),
        role: Role::Admin,
        hash: TokenHash::of(&secret),
        lifetime: None,
        parent: None,
        user: None,
        join: JoinTerms::default(),
    };
    cluster.execute(Command::CreateToken(spec)).await;
    cluster.caller(Some(&secret), None)
}

/// Starts a run, always with the same idempotency key, and returns its ID.
async fn start(caller: &Caller, tenant: &str, job: &str) -> String {
    let spec = JobSpec { tenant: tenant.into(), name: job.into(), ..test_job(&["a"]) };
    JobsClient::new(caller.clone()).submit(submission(&spec, true, 1)).await.unwrap().into_inner().run
}

async fn audit_mentions(caller: &Caller, text: &str) -> bool {
    let reply = AuditClient::new(caller.clone()).list(v1::ListAuditEventsRequest::default()).await;
    format!("{:?}", reply.unwrap().into_inner()).contains(text)
}

async fn watch(caller: &Caller) -> tonic::Streaming<v1::WatchRunsReply> {
    let reply = RunsClient::new(caller.clone()).watch(v1::WatchRunsRequest::default()).await;
    reply.unwrap().into_inner()
}

/// Returns true if the watch reports a run, and false if it ends first.
async fn reports(mut watch: tonic::Streaming<v1::WatchRunsReply>, run: &str) -> bool {
    let read = async {
        while let Ok(Some(reply)) = watch.message().await {
            let reported = match reply.message {
                Some(Message::Event(event)) => event.run,
                Some(Message::Snapshot(snapshot)) => snapshot.run.unwrap().id,
                _ => continue,
            };
            if reported == run {
                return true;
            }
        }
        false
    };
    tokio::time::timeout(DEADLINE, read).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namesakes_share_no_tokens_streams_replies_or_audit_events() {
    const ACME: &str = "shop--acme";

    let cluster = SecureCluster::one_server().await;
    add_tenant(cluster.leader(), "shop").await;
    let parent = admin_of(&cluster, "shop", "parent").await;
    let early_watch = watch(&parent).await;
    let mut tenants = TenantsClient::new(parent.clone());
    let child = v1::TenantSpec { name: ACME.into(), parent: Some("shop".into()), ..Default::default() };
    let create = v1::ApplyTenantsRequest { tenants: vec![child], ..Default::default() };
    tenants.apply(create.clone()).await.unwrap();

    // The first tenant of this name gets a token, a run and an open watch.
    let old = admin_of(&cluster, ACME, "old").await;
    let old_run = start(&old, ACME, "old-job").await;
    assert!(reports(early_watch, &old_run).await, "a watch includes descendants that are added later");
    let old_watch = watch(&old).await;
    let parent_watch = watch(&parent).await;

    // Its parent's admin may erase it, but its own admin may not.
    let dry_run = v1::EraseTenantRequest { dry_run: true, ..erase_request(ACME) };
    let preview = tenants.erase(dry_run).await.unwrap().into_inner();
    assert_eq!(preview.contents.map(|contents| (contents.active_runs, contents.tokens)), Some((1, 1)));
    assert_eq!(
        error_code(TenantsClient::new(old.clone()).erase(erase_request(ACME)).await),
        ErrorCode::Denied
    );

    // Erasing is idempotent, with or without an idempotency key.
    let confirmed = v1::EraseTenantRequest { id: preview.id, ..erase_request(ACME) };
    let keyed = v1::EraseTenantRequest { idempotency_key: "erase".into(), ..confirmed.clone() };
    tenants.erase(keyed.clone()).await.unwrap();
    tenants.erase(confirmed.clone()).await.unwrap();
    // A new tenant makes open streams check their access while the child is deleted.
    add_tenant(cluster.leader(), "other").await;
    assert!(reports(parent_watch, &start(&parent, "shop", "own-job").await).await);

    // The name passes to a new tenant, which a repeated request must not erase.
    let release = v1::ReleaseTenantNameRequest { name: ACME.into(), ..Default::default() };
    let mut operator = TenantsClient::new(cluster.operator());
    until("the name's release", async || operator.release_name(release.clone()).await.is_ok()).await;
    tenants.erase(keyed).await.unwrap();
    tenants.apply(create).await.unwrap();
    assert!(tenants.erase(confirmed).await.is_err(), "the ID protects the new tenant");

    // The old watch and token are dead. `start` reuses its idempotency key, which must not find the old
    // reply.
    let new = admin_of(&cluster, ACME, "new").await;
    assert!(!reports(old_watch, &start(&new, ACME, "new-job").await).await);
    assert_eq!(error_code(RunsClient::new(old).list(v1::ListRunsRequest::default()).await), ErrorCode::Token);

    // The old tenant's history and erasure are visible from above, but not to its namesake.
    assert!(audit_mentions(&new, "new-job").await && !audit_mentions(&new, "old-job").await);
    assert!(audit_mentions(&parent, "old-job").await && audit_mentions(&cluster.operator(), "old-job").await);

    tenants.get_erasure(progress_request(ACME)).await.unwrap();
    let hidden = TenantsClient::new(new).get_erasure(progress_request(ACME)).await;
    assert_eq!(error_code(hidden), ErrorCode::UnknownTenant);
}
