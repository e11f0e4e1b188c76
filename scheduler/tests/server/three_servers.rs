//! Three real servers in one process.
//!
//! `submission(spec, start, key)` is a request that registers a job under an idempotency key, and also runs
//! it if `start` is true. `write(server, key, command)` commits a command without gRPC, under an optional
//! idempotency key.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::Tasks;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_raft::config::Settings;
use berth_raft::driver::Role;
use berth_raft::storage::log::{LogStore, WriteBatch};
use berth_scheduler::raft_log::state_machine::HASH_INTERVAL;
use berth_scheduler::server::Server;
use berth_types::command::{Command, Envelope, TenantSpec};
use berth_types::id::RequestId;
use redb::backends::FileBackend;

use crate::requests::{submission, test_job, write};
use crate::servers::{DEADLINE, Running, leader, start_all, three_configs};

/// The clients' per-server timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the data directories for three members.
fn dirs(within: &tempfile::TempDir) -> [PathBuf; 3] {
    ["1", "2", "3"].map(|id| within.path().join(id))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_shutdown() {
    // A server gives up after two seconds, which a busy disk can exceed. Without a transfer, no attempt succeeds.
    for _ in 0..5 {
        if steps_down_on_shutdown().await {
            return;
        }
    }
    panic!("it was still the leader at shutdown");
}

async fn steps_down_on_shutdown() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = start_all(&three_configs(dirs(&dir))).await;
    let at = leader(&servers).await;
    let Running { tasks, server } = servers.remove(at);
    let status = server.log().node().status();
    tasks.begin_shutdown();
    tokio::time::timeout(DEADLINE, server.join()).await.unwrap().unwrap();
    let has_stepped_down = status.borrow().role != Role::Leader;
    leader(&servers).await;
    for running in servers {
        running.stop().await;
    }
    has_stepped_down
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_reports_unknown_outcome_in_time() {
    // On a busy host, the leader may notice the loss of its followers first. It then rightly refuses the write.
    for _ in 0..5 {
        let error = write_without_quorum().await;
        if error.error() != ErrorCode::NotLeader {
            assert_eq!(
                (error.error(), error.code.as_str()),
                (ErrorCode::OutcomeUnknown, "E904"),
                "{error:?}"
            );
            return;
        }
    }
    panic!("the leader always stepped down before the write");
}

/// Stops the followers of a new cluster, and returns how the leader then fails a write.
async fn write_without_quorum() -> ErrorDetail {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = three_configs(dirs(&dir));
    for config in &mut configs {
        config.raft = Settings { election_ticks: 100, ..Settings::default() };
    }
    let mut servers = start_all(&configs).await;
    let at = leader(&servers).await;
    let Running { tasks, server } = servers.remove(at);
    let tenant = |name: &str| {
        Command::apply_tenant(TenantSpec {
            name: name.into(),
            weight: 1,
            limit: [].into(),
            notify: Vec::new(),
        })
    };

    // The first write of a cluster waits for every member's feature level, which outlasts the quorum check.
    write(&server, Some(RequestId(1)), tenant("first")).await.unwrap();
    for follower in &servers {
        follower.tasks.begin_shutdown();
    }
    for follower in servers {
        tokio::time::timeout(DEADLINE, follower.server.join()).await.unwrap().unwrap();
    }

    let started = Instant::now();
    let error = write(&server, Some(RequestId(2)), tenant("second")).await.unwrap_err();
    assert!(started.elapsed() < CLIENT_TIMEOUT, "after {:?}", started.elapsed());

    tasks.begin_shutdown();
    tokio::time::timeout(DEADLINE, server.join()).await.unwrap().unwrap();
    error
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_serves_submissions_while_leader_stops() {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = start_all(&three_configs(dirs(&dir))).await;
    let at = leader(&servers).await;
    let stopped = servers.remove(at);
    let request = |key: u8| submission(&test_job(&["a"]), true, key);
    // These clients do not retry: every request is sent once.
    let mut clients = Vec::new();
    for follower in &servers {
        let address = format!("http://{}", follower.server.address());
        clients.push(JobsClient::connect(address).await.unwrap());
    }
    clients[0].submit(request(1)).await.unwrap();
    stopped.tasks.begin_shutdown();

    // While the leader stops, send eight new requests, alternating between the two followers.
    for (key, client) in (2..=9).zip([0, 1].into_iter().cycle()) {
        let response = tokio::time::timeout(CLIENT_TIMEOUT, clients[client].submit(request(key))).await;
        let reply = response.expect("it responds in time").unwrap().into_inner();
        assert!(!reply.run.is_empty(), "{reply:?}");
        // Repeating the request on another server returns the same run.
        let again = clients[1 - client].submit(request(key)).await.unwrap().into_inner();
        assert_eq!(again.run, reply.run);
    }
    tokio::time::timeout(DEADLINE, stopped.server.join()).await.unwrap().unwrap();
    for running in servers {
        running.stop().await;
    }
}

/// Changes the tenant weights in a stopped member's log, to simulate a bug or corruption that checksums miss.
fn corrupt_log(data_dir: &Path) {
    let file = File::options().read(true).write(true).open(data_dir.join("raft-log.redb")).unwrap();
    let (store, mut recovered) = LogStore::open(FileBackend::new(file)).unwrap();
    let mut changed = 0;
    for entry in &mut recovered.entries {
        // The other entries start a term or change the membership.
        let Ok(mut envelope) = Envelope::decode(&entry.data) else { continue };
        if let Command::ApplyTenants { tenants, .. } = &mut envelope.command {
            let (tenant, _) = &mut tenants[0];
            tenant.spec.weight += 1;
            entry.data = envelope.encode().into();
            changed += 1;
        }
    }
    assert_ne!(changed, 0, "no entry was changed");
    store.write(&[WriteBatch { number: 1, entries: recovered.entries, ..WriteBatch::default() }]).unwrap();
}

fn applied(running: &Running) -> u64 {
    running.server.log().node().status().borrow().applied.index
}

/// Waits until this member has applied the entry at `index`.
async fn catch_up(running: &Running, index: u64) {
    let caught_up = async {
        while applied(running) < index {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, caught_up).await.unwrap();
}

/// Sends writes through this member until the log reaches the index at which members compare state hashes.
async fn write_until_compared(running: &Running) {
    // The latest applied index, and when it was reached. Only a stall times out, not a slow host.
    let mut progress = (0, Instant::now());
    while applied(running) <= HASH_INTERVAL {
        if applied(running) > progress.0 {
            progress = (applied(running), Instant::now());
        }
        assert!(progress.1.elapsed() < DEADLINE, "stuck at entry {}", progress.0);
        let one = || write(&running.server, None, Command::apply_tenant(tenant("busy")));
        // Some writes have an unknown outcome when the leader stops. That does not matter here.
        let _ = futures_util::future::join_all((0..256).map(|_| one())).await;
    }
}

fn tenant(name: &str) -> TenantSpec {
    TenantSpec { name: name.into(), weight: 1, limit: [].into(), notify: Vec::new() }
}

/// Repeats the write until it succeeds, because an election leaves its outcome unknown.
async fn apply_tenant(running: &Running, name: &str) {
    let started = Instant::now();
    while let Err(error) = write(&running.server, None, Command::apply_tenant(tenant(name))).await {
        assert!(started.elapsed() < DEADLINE, "{error:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs a cluster in which one of three members has diverged. `is_leader` makes that member the leader.
async fn assert_diverged_member_stops(is_leader: bool) {
    let dir = tempfile::tempdir().unwrap();
    let configs = three_configs(dirs(&dir));
    let mut servers = start_all(&configs).await;
    let at = (leader(&servers).await + 1) % 3;

    // Keep a follower's snapshot from before the next entry, so that it can be made to replay that entry.
    let snapshots = configs[at].data_dir.join("raft-snapshots.redb");
    servers.remove(at).stop().await;
    let earlier = fs::read(&snapshots).unwrap();
    servers.insert(at, Running::start(configs[at].clone()).await);
    let writer = &servers[leader(&servers).await];
    apply_tenant(writer, "odd").await;
    let last = writer.server.log().node().status().borrow().last.index;
    catch_up(&servers[at], last).await;

    // Alter its log while it is down. Replaying that log gives it a different state from the others.
    servers.remove(at).stop().await;
    fs::write(&snapshots, earlier).unwrap();
    corrupt_log(&configs[at].data_dir);

    // The member notices that by itself, unless it has lost the record of its own hash.
    let refused = Server::start(configs[at].clone(), &Tasks::new(), &Registry::new(), &Health::new()).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("gives a different state than this server had"), "{error}");
    fs::remove_file(configs[at].data_dir.join("raft-applied")).unwrap();
    let diverged = Running::start(configs[at].clone()).await;
    let healthy = servers;

    if is_leader {
        let id = diverged.server.log().node().identity().member;
        catch_up(&diverged, applied(&healthy[0])).await;
        let before = leader(&healthy).await;
        healthy[before].server.log().node().transfer_leadership(Some(id)).await.unwrap();
        let started = Instant::now();
        while !diverged.server.log().is_leader() {
            assert!(started.elapsed() < DEADLINE, "it did not become the leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    write_until_compared(&healthy[0]).await;

    // The member whose hash is in the minority stops, and leaves a marker file that prevents a restart.
    tokio::time::timeout(DEADLINE, diverged.tasks.stopping()).await.expect("it detects the divergence");
    let failure = diverged.tasks.failure().unwrap();
    assert_eq!(failure.task, "state-hash", "{failure}");
    tokio::time::timeout(DEADLINE, diverged.server.join()).await.unwrap().unwrap();
    assert!(configs[at].data_dir.join("state-differs").exists());
    let error = Server::start(configs[at].clone(), &Tasks::new(), &Registry::new(), &Health::new()).await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("`berth operator remove`"), "the error includes the remedy: {error}");

    leader(&healthy).await;
    apply_tenant(&healthy[0], "more").await;
    for running in healthy {
        assert_eq!(running.tasks.failure(), None, "healthy members keep running");
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_follower_stops_and_cannot_restart() {
    assert_diverged_member_stops(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_leader_stops_without_stopping_others() {
    assert_diverged_member_stops(true).await;
}
