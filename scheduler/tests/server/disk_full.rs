//! Tests with a small disk that fills up. They need to mount it, and are skipped with a message
//! otherwise.
//!
//! The numbers passed to `request` and the `submit` functions are idempotency keys: the same number repeats a
//! request. Key 1 creates the tenant, and loops count from 1,000 or 2,000 to stay clear of the others.

use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_proto::v1::operator_client::OperatorClient;
use berth_proto::v1::{ErrorCode, ErrorDetail, StatusReply, StatusRequest};
use berth_scheduler::clock;
use berth_scheduler::raft_log::Request;
use berth_scheduler::server::Server;
use berth_test_support::Capability;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Origin, Submit, TenantSpec};
use berth_types::id::{RequestId, RunId};
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::template::Template;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::servers::{DEADLINE, Running, leader, standalone_config, start_all, three_configs};

/// Size of the test disk. The Raft log grows by megabytes at a time, so the disk must be much larger than
/// that.
const DISK_BYTES: u64 = 512 << 20;

/// A tmpfs that is unmounted on drop.
struct Disk {
    dir: tempfile::TempDir,
}

impl Disk {
    fn new() -> Option<Disk> {
        if !Capability::Mounts.require() {
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        let size = format!("size={DISK_BYTES}");
        mount(Some("tmpfs"), dir.path(), Some("tmpfs"), MsFlags::empty(), Some(size.as_str())).unwrap();
        Some(Disk { dir })
    }

    fn ballast(&self) -> PathBuf {
        self.dir.path().join("ballast")
    }

    /// Fills the disk until only `free` bytes remain.
    fn fill(&self, free: u64) {
        let available = || {
            let disk = nix::sys::statvfs::statvfs(self.dir.path()).unwrap();
            disk.blocks_available() * disk.fragment_size()
        };
        let mut size = std::fs::metadata(self.ballast()).map_or(0, |file| file.len());
        while available() > free {
            size += available() - free;
            let file = std::fs::OpenOptions::new().create(true).append(true).open(self.ballast()).unwrap();
            let missing = size - file.metadata().unwrap().len();
            let written = std::io::Write::write(&mut &file, &vec![1; usize::try_from(missing).unwrap()]);
            if written.is_err() {
                return;
            }
        }
    }

    fn empty(&self) {
        std::fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = umount2(self.dir.path(), MntFlags::MNT_DETACH);
    }
}

async fn start(dir: &Path) -> Running {
    let running = Running::start(standalone_config(dir.join("server"))).await;
    let mut status = running.server.log().node().status();
    let ready = status.wait_for(|status| status.leader_ready_term.is_some());
    tokio::time::timeout(DEADLINE, ready).await.unwrap().unwrap();
    running
}

/// Returns a job whose spec takes up a lot of log space.
fn large_job(name: &str) -> JobSpec {
    let mut spec = JobSpec { tenant: "t".into(), name: name.into(), ..crate::requests::test_job(&["a"]) };
    spec.tasks[0].env = vec![("FILLER".into(), Template::parse(&"x".repeat(60_000)).unwrap())];
    spec
}

fn request(key: u128, command: Command) -> Request {
    let key = Some(RequestId(key));
    let from = String::new();
    Request { key, actor: "test".into(), origin: Origin::Client, command, from }
}

fn tenant() -> Request {
    request(
        1,
        Command::apply_tenant(TenantSpec {
            name: "t".into(),
            weight: 1,
            limit: [].into(),
            notify: Vec::new(),
        }),
    )
}

fn submit(key: u128) -> Request {
    let name = format!("job-{key}");
    let start = Some(RequestId(key));
    let spec = Some(Arc::new(large_job(&name)));
    request(key, Command::Submit(Submit { tenant: "t".into(), job: name, spec, start, ..Submit::default() }))
}

async fn write(server: &Server, request: Request) -> Result<(u64, Reply), ErrorDetail> {
    crate::requests::write(server, request.key, request.command).await
}

async fn status(server: &Server) -> StatusReply {
    let mut client = OperatorClient::connect(format!("http://{}", server.address())).await.unwrap();
    client.status(StatusRequest {}).await.unwrap().into_inner()
}

/// Retries a submission until it is accepted.
async fn submit_until_accepted(server: &Server, key: u128) -> Option<RunId> {
    let started = Instant::now();
    loop {
        match write(server, submit(key)).await {
            Ok((_, Reply::Submitted { run, .. })) => return run,
            other => assert!(started.elapsed() < DEADLINE, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Submits new jobs until one is rejected because the disk is full. Their idempotency keys start at `first`.
async fn submit_until_rejected(server: &Server, first: u128) {
    let started = Instant::now();
    for key in first.. {
        match write(server, submit(key)).await {
            Err(detail) if detail.error() == ErrorCode::DiskFull => {
                assert_eq!(detail.code, "E906");
                return;
            }
            other => assert!(started.elapsed() < DEADLINE, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_disk_rejects_new_work_but_allows_cancellation() {
    let Some(disk) = Disk::new() else { return };
    let Running { tasks, server } = start(disk.dir.path()).await;
    write(&server, tenant()).await.unwrap();
    let run = submit_until_accepted(&server, 2).await.unwrap();

    // With 4% free, new work is rejected, but a run can still be cancelled.
    disk.fill(DISK_BYTES * 4 / 100);
    submit_until_rejected(&server, 1_000).await;
    let again = write(&server, submit(2)).await;
    assert!(
        matches!(again, Ok((_, Reply::Submitted { run: first, .. })) if first == Some(run)),
        "a duplicate request gets its original reply: {again:?}"
    );
    let cancel = request(4, Command::CancelRun { run, skip_finally: false });
    write(&server, cancel).await.unwrap();

    // With 1% free, cancellations are rejected too, as soon as the server has noticed.
    disk.fill(DISK_BYTES / 100);
    let started = Instant::now();
    let mut key = 2_000;
    while let Ok(reply) = write(&server, request(key, Command::CancelRun { run, skip_finally: false })).await
    {
        key += 1;
        assert!(started.elapsed() < DEADLINE, "still accepted: {reply:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let again = write(&server, request(4, Command::CancelRun { run, skip_finally: false })).await;
    assert!(again.is_ok(), "a recorded reply needs no disk space: {again:?}");
    let alarms = status(&server).await.alarms;
    assert!(alarms.iter().any(|alarm| alarm.contains("less than 2% of disk space")), "{alarms:?}");

    // Freeing space ends both the rejections and the alarm, without a restart.
    disk.empty();
    submit_until_accepted(&server, 3).await;
    let alarms = status(&server).await.alarms;
    assert!(!alarms.iter().any(|alarm| alarm.contains("disk")), "{alarms:?}");
    tasks.begin_shutdown();
    tokio::time::timeout(DEADLINE, server.join()).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_stops_server_which_recovers_after_restart() {
    let Some(disk) = Disk::new() else { return };
    let Running { tasks, server } = start(disk.dir.path()).await;
    write(&server, tenant()).await.unwrap();
    submit_until_accepted(&server, 2).await.unwrap();

    // The key of the last job that the server has acknowledged.
    let mut acknowledged = 2;

    // Bypass the disk space check, as if the disk had filled up within a second.
    let node = server.log().node().clone();
    let term = node.status().borrow().leader_ready_term.unwrap();
    let writing = async {
        loop {
            disk.fill(0);
            let envelope =
                submit(acknowledged + 1).into_envelope(&server.log().latest().state, term, clock::now().wall);
            if node.propose(term, envelope.encode().into()).await.is_err() {
                return acknowledged;
            }
            acknowledged += 1;
        }
    };
    let acknowledged = tokio::time::timeout(DEADLINE, writing).await.unwrap();
    drop(node);

    // The server stops by itself, and names the cause.
    let ended = tokio::time::timeout(DEADLINE, server.join()).await.unwrap().unwrap_err();
    let mut causes = vec![ended.to_string()];
    let mut cause = ended.source();
    while let Some(inner) = cause {
        causes.push(inner.to_string());
        cause = inner.source();
    }
    let message = causes.join(": ");
    assert!(message.contains("cannot write the Raft log") && message.contains("No space left"), "{message}");
    drop(tasks);

    // After a restart with free space, no acknowledged job is missing.
    disk.empty();
    let Running { tasks, server } = start(disk.dir.path()).await;
    let view = server.log().read(false).await.unwrap();
    let owner = view.state.tenant_named("t").unwrap();
    for key in 2..=acknowledged {
        assert!(view.state.job_named(owner, &format!("job-{key}")).is_some(), "job {key} was acknowledged");
    }
    submit_until_accepted(&server, 1_000).await;
    tasks.begin_shutdown();
    tokio::time::timeout(DEADLINE, server.join()).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_full_disk_transfers_leadership() {
    let Some(disks) = [(); 3].map(|()| Disk::new()).into_iter().collect::<Option<Vec<_>>>() else { return };
    let dirs = [0, 1, 2].map(|at: usize| disks[at].dir.path().join("server"));
    let servers = start_all(&three_configs(dirs)).await;
    let before = leader(&servers).await;
    let follower = &servers[(before + 1) % 3].server;
    write(follower, tenant()).await.unwrap();
    disks[before].fill(DISK_BYTES / 100);
    let started = Instant::now();
    while servers[before].server.log().is_leader() {
        assert!(started.elapsed() < DEADLINE, "the leader did not step down");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The member with the full disk accepts writes too, because only the leader's disk matters.
    submit_until_accepted(follower, 2).await.unwrap();
    submit_until_accepted(&servers[before].server, 3).await.unwrap();
    assert_ne!(leader(&servers).await, before);
    for running in servers {
        running.stop().await;
    }
}
