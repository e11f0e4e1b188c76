//! Tests what the blob store accepts, whom it serves, and when it deletes files.
//!
//! A blob is content that is addressed by its digest. A client reserves it, writes it and commits it. An
//! upload is a directory: a blob per file, and a manifest blob that lists them. The helpers name a blob by
//! its content.
//!
//! - `submit(cluster, spec, key)` starts a run. `key` is the idempotency key, so equal numbers mean the same
//!   request.
//! - `agent.assignments(n)` waits until a fake agent is told to start `n` attempts, and returns them with its
//!   epoch.

use std::fs;

use berth_proto::agent::ReadUploadRequest;
use berth_proto::agent::attempt_blobs_client::AttemptBlobsClient;
use berth_proto::convert::blob as convert;
use berth_proto::v1::blobs_client::BlobsClient;
use berth_proto::v1::{self, ErrorCode};
use berth_raft::node::Priority;
use berth_scheduler::config::Config;
use berth_scheduler::raft_log::Request;
use berth_state::blobs::LEASE;
use berth_types::blob::{Blob, Digest};
use berth_types::command::{Command, TenantInTree};
use berth_types::job_spec::{JobSpec, upload};
use berth_types::time::Millis;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{Cluster, FakeAgent, cluster, cluster_with, submit, wait_for_leader};
use crate::requests::test_job;
use crate::secure_cluster::{error_code, until};

struct Tenant {
    name: String,
    client: BlobsClient<Channel>,
}

impl Tenant {
    async fn new(cluster: &Cluster, name: &str) -> Tenant {
        wait_for_leader(cluster).await;
        execute(cluster, Command::apply_tenant(TenantInTree::new(name).spec), Millis(0)).await;
        Tenant { name: name.to_owned(), client: BlobsClient::new(cluster.channel.clone()) }
    }

    /// Returns the number of missing blobs.
    async fn reserve(&mut self, contents: &[&str]) -> Result<usize, Status> {
        let request = v1::ReserveBlobsRequest { tenant: self.name.clone(), blobs: blobs(contents) };
        Ok(self.client.reserve(request).await?.into_inner().blobs.len())
    }

    /// Sends `data` under the digest of `declared`.
    async fn write(&mut self, declared: &str, data: &str) -> Result<(), Status> {
        let parts = vec![convert::part_to_proto(Blob::of(declared.as_bytes()).range_at(0), data.into())];
        self.client.write(v1::WriteBlobsRequest { tenant: self.name.clone(), parts }).await.map(drop)
    }

    /// Returns the number of missing blobs.
    async fn commit(&mut self, contents: &[&str], manifest: Option<&str>) -> Result<usize, Status> {
        let manifest = manifest.map(digest).unwrap_or_default();
        let request = v1::CommitBlobsRequest { tenant: self.name.clone(), blobs: blobs(contents), manifest };
        Ok(self.client.commit(request).await?.into_inner().blobs.len())
    }

    async fn read(&mut self, content: &str) -> Result<Vec<u8>, Status> {
        let request =
            v1::ReadBlobRequest { tenant: self.name.clone(), digest: digest(content), ..Default::default() };
        Ok(self.client.read(request).await?.into_inner().data.into())
    }

    /// Uploads a directory that has one file, and returns a job that uses it.
    async fn upload(&mut self, path: &str, content: &str) -> Result<JobSpec, Status> {
        let manifest = manifest(path, content);
        self.reserve(&[content, &manifest]).await?;
        self.write(content, content).await?;
        self.write(&manifest, &manifest).await?;
        assert_eq!(self.commit(&[content, &manifest], Some(&manifest)).await?, 0);
        Ok(JobSpec {
            upload: Some(upload::name(&self.name, Digest::of(manifest.as_bytes()))),
            ..test_job(&["a"])
        })
    }
}

fn digest(content: &str) -> String {
    Digest::of(content.as_bytes()).to_string()
}

fn blobs(contents: &[&str]) -> Vec<v1::Blob> {
    contents.iter().map(|content| v1::Blob { digest: digest(content), size: content.len() as u64 }).collect()
}

fn manifest(path: &str, content: &str) -> String {
    format!("berth upload 1\n{} {} 644 {path}\0", digest(content), content.len())
}

/// Applies a command, and moves cluster time forward by `later`.
async fn execute(cluster: &Cluster, command: Command, later: Millis) {
    let log = cluster.server.log();
    let view = cluster.server.log().latest();
    let term = view.applied.term;
    let time = log.clocks().cluster_time(&view.state) + later;
    let entry = Request::from_leader(command).into_envelope(&view.state, term, time).encode();
    log.node().propose_with_priority(Priority::Urgent, term, entry.into()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_only_reserved_and_verified_content() {
    let cluster = cluster().await;
    let mut tenant = Tenant::new(&cluster, "default").await;

    // A write needs a reservation, and must match the reserved digest and size.
    assert_eq!(error_code(tenant.write("good", "good").await), ErrorCode::Invalid);
    assert_eq!(tenant.reserve(&["good"]).await.unwrap(), 1);
    for wrong in ["evil", "too long"] {
        assert_eq!(error_code(tenant.write("good", wrong).await), ErrorCode::Invalid);
    }

    // The blob is missing until it is written, and unreadable until it is committed.
    assert_eq!(tenant.commit(&["good"], None).await.unwrap(), 1);
    tenant.write("good", "good").await.unwrap();
    assert_eq!(error_code(tenant.read("good").await), ErrorCode::UnknownBlob);
    assert_eq!(tenant.commit(&["good"], None).await.unwrap(), 0);
    assert_eq!(tenant.read("good").await.unwrap(), b"good");
    assert_eq!(tenant.reserve(&["good", "new"]).await.unwrap(), 1);

    assert!(tenant.upload("../x", "").await.unwrap_err().message().contains("../x"));

    // A tenant gets half of the space, and 600 KiB are more than half of 1 MiB.
    execute(&cluster, Command::SetBlobSpace { bytes: 1 << 20 }, Millis(0)).await;
    assert_eq!(error_code(tenant.reserve(&[&"x".repeat(600 << 10)]).await), ErrorCode::Full);
    cluster.tasks.begin_shutdown();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn digest_gives_no_access_to_other_tenants_or_uploads() {
    let cluster = cluster().await;
    let mut owner = Tenant::new(&cluster, "default").await;
    let mut other = Tenant::new(&cluster, "other").await;
    let job = owner.upload("file", "private").await.unwrap();
    owner.upload("file", "unrelated").await.unwrap();

    // Another tenant knows the digest and copies the manifest, but must still supply the file itself.
    assert_eq!(error_code(other.read("private").await), ErrorCode::UnknownBlob);
    let copy = manifest("file", "private");
    assert_eq!(other.reserve(&["private", &copy]).await.unwrap(), 2);
    other.write(&copy, &copy).await.unwrap();
    assert_eq!(other.commit(&["private", &copy], Some(&copy)).await.unwrap(), 1);
    assert_eq!(error_code(other.commit(&[&copy], Some(&copy)).await), ErrorCode::Invalid);

    // An agent may read only the upload of an existing attempt's job.
    let mut agent = FakeAgent::connect(&cluster.channel, "node").await;
    submit(&cluster, &job, 1).await;
    let attempt = agent.assignments(1).await.0[0].attempt;
    let read = async |attempt, content: &str| {
        let ranges = convert::ranges_to_proto(&[Blob::of(content.as_bytes()).range_at(0)]);
        let request = ReadUploadRequest { attempt, ranges, verify: false };
        AttemptBlobsClient::new(cluster.channel.clone()).read_upload(request).await
    };
    assert_eq!(read(attempt, "private").await.unwrap().into_inner().data, ["private"]);
    assert_eq!(error_code(read(attempt, "unrelated").await), ErrorCode::UnknownBlob);
    assert_eq!(read(attempt + 1, "private").await.unwrap_err().code(), Code::NotFound);
    cluster.tasks.begin_shutdown();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_files_are_deleted_after_their_lease() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster_with(|config| Config { data_dir: dir.path().to_owned(), ..config }).await;
    let mut tenant = Tenant::new(&cluster, "default").await;
    submit(&cluster, &tenant.upload("file", "used").await.unwrap(), 1).await;
    tenant.upload("file", "unused").await.unwrap();
    tenant.reserve(&["interrupted"]).await.unwrap();
    tenant.write("interrupted", "inter").await.unwrap();
    let blobs = fs::read_dir(dir.path().join("blobs")).unwrap().next().unwrap().unwrap().path();

    // Two uploads with a file and a manifest each, and the partial blob.
    assert_eq!(fs::read_dir(&blobs).unwrap().count(), 5);

    // Only the file and the manifest that the job uses remain.
    execute(&cluster, Command::Advance, LEASE).await;
    until("the collection", async || fs::read_dir(&blobs).unwrap().count() == 2).await;
    assert_eq!(tenant.read("used").await.unwrap(), b"used");
    tenant.upload("file", "unused").await.unwrap();
    cluster.tasks.begin_shutdown();
}
