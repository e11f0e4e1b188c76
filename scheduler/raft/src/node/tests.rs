//! Tests of complete Raft members, with real threads, sockets and files.
//!
//! Member `n` is at `running[n - 1]`, which is `None` while it is stopped. An incarnation identifies one data
//! directory of a member: `100 * n` is the original, and any other number stands for a recreated one. Peers
//! must reject such a member, because it has forgotten its votes and the entries that it acknowledged.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use prost::bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{Config, Deps, FatalError, Node, NodeHandle, StartError};
use crate::config::Settings;
use crate::driver::{ChangeRequest, ProposeError, Role};
use crate::identity::{ClusterId, Identity};
use crate::membership::{Membership, Suffrage};
use crate::metrics::Metrics;
use crate::sim::cluster;
use crate::sim::test_machine::TestMachine;
use crate::storage::log;
use crate::storage::recovery::{self, StartMode};
use crate::transport::{self, ForwardHandler, Rejection};

/// A request to which the handler never responds.
const NEVER: &[u8] = b"never";

/// Answers a forwarded request by appending this member ID, which shows who handled it.
struct Echo(u64);

#[async_trait]
impl ForwardHandler for Echo {
    async fn forward(&self, request: Bytes) -> Result<Bytes, tonic::Status> {
        if request.as_ref() == NEVER {
            std::future::pending::<()>().await;
        }
        Ok(Bytes::from([request.as_ref(), self.0.to_string().as_bytes()].concat()))
    }
}

struct Running {
    node: Node,
    handle: NodeHandle<usize>,
    shutdown: CancellationToken,
}

impl Running {
    async fn stop(self) -> Result<(), FatalError> {
        let Self { node, handle, shutdown } = self;
        drop(handle);
        shutdown.cancel();
        node.join().await
    }

    fn is_leader(&self) -> bool {
        self.handle.status().borrow().leader_ready_term.is_some()
    }
}

struct Members {
    directory: tempfile::TempDir,
    addresses: Vec<String>,
    /// Whether members are started with the addresses of their peers.
    lists_peers: bool,
    settings: Settings,
    /// The number of members started so far, used to give each start a distinct seed.
    starts: AtomicU64,
}

impl Members {
    /// Reserves free ports. They are needed before the members start, because each member must know the
    /// others' addresses.
    async fn new(members: usize) -> (Self, Vec<TcpListener>) {
        let mut listeners = Vec::new();
        for _ in 0..members {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses = listeners.iter().map(|l| l.local_addr().unwrap().to_string()).collect();
        let directory = tempfile::tempdir().unwrap();
        let settings = cluster::settings();
        let starts = AtomicU64::new(1);
        (Self { directory, addresses, lists_peers: true, settings, starts }, listeners)
    }

    fn membership(&self) -> Membership {
        Membership::initial((1..).zip(self.addresses.iter().take(3).cloned()))
    }

    fn identity(&self, member: u64, incarnation: u64) -> Identity {
        Identity { cluster: ClusterId(7), member, incarnation }
    }

    fn path(&self, member: u64) -> std::path::PathBuf {
        self.directory.path().join(member.to_string())
    }

    fn start_with(&self, member: u64, listener: TcpListener, mode: StartMode) -> Result<Running, StartError> {
        let shutdown = CancellationToken::new();
        let index = usize::try_from(member - 1).unwrap();
        let listed_peers = if self.lists_peers { 3 } else { 0 };
        let config = Config {
            directory: self.path(member),
            mode,
            address: self.addresses[index].clone(),
            peers: (1..).zip(self.addresses.iter().take(listed_peers).cloned()).collect(),
            listed: Vec::new(),
            settings: self.settings.clone(),
            seed: self.starts.fetch_add(1, Ordering::Relaxed),
            runtime: tokio::runtime::Handle::current(),
            shutdown: shutdown.clone(),
        };
        let deps = Deps {
            peering: berth_tls::Peering::default(),
            initial: TestMachine::default(),
            observer: (),
            listener,
            forward: Arc::new(Echo(member)),
            metrics: Arc::new(Metrics::default()),
        };
        let (node, handle) = Node::start(config, deps)?;
        Ok(Running { node, handle, shutdown })
    }

    fn start(&self, member: u64, listener: TcpListener) -> Running {
        let identity = self.identity(member, member * 100);
        let mode = StartMode::Bootstrap { identity, membership: self.membership() };
        self.start_with(member, listener, mode).unwrap()
    }

    async fn rebind(&self, member: u64) -> TcpListener {
        let index = usize::try_from(member - 1).unwrap();
        wait(|| std::net::TcpListener::bind(&self.addresses[index]).is_ok()).await;
        TcpListener::bind(&self.addresses[index]).await.unwrap()
    }
}

async fn wait(condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < Duration::from_secs(20), "timed out waiting for the condition");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Proposes `text` to each member that considers itself the leader, until one accepts.
async fn propose(running: &[Option<Running>], text: &str) -> u64 {
    let started_at = Instant::now();
    loop {
        assert!(started_at.elapsed() < Duration::from_secs(20), "no member accepted the proposal");
        for member in running.iter().flatten() {
            let status = member.handle.status().borrow().clone();
            if status.role != Role::Leader {
                continue;
            }
            match member.handle.propose(status.term, Bytes::from(text.to_owned())).await {
                Ok((entry, _)) => return entry.index,
                Err(ProposeError::TooLarge { .. } | ProposeError::Stopped) => {
                    panic!("unexpected permanent rejection")
                }
                Err(ProposeError::NotLeader { .. } | ProposeError::Busy { .. } | ProposeError::Unknown) => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Starts three members, and picks an address for a fourth that may join.
async fn start_three() -> (Members, Vec<Option<Running>>) {
    let (members, listeners) = Members::new(4).await;
    let running = (1..).zip(listeners).take(3).map(|(id, l)| Some(members.start(id, l))).collect();
    (members, running)
}

async fn stop_all(running: Vec<Option<Running>>) {
    for member in running.into_iter().flatten() {
        member.stop().await.unwrap();
    }
}

#[tokio::test]
async fn leader_survives_blocked_server_runtime() {
    let (mut members, listeners) = Members::new(3).await;
    members.settings = Settings::default();
    let running: Vec<_> = (1..).zip(listeners).map(|(id, l)| Some(members.start(id, l))).collect();
    let index = propose(&running, "before").await;
    wait(|| running.iter().flatten().all(|member| member.handle.applied().borrow().index >= index)).await;
    let leaders = || -> Vec<_> {
        let statuses = running.iter().flatten().map(|member| member.handle.status().borrow().clone());
        statuses.map(|status| (status.term, status.leader)).collect()
    };
    let before = leaders();
    std::thread::sleep(Duration::from_millis(2_200)); // Blocks the only thread, for two elections.
    assert_eq!(leaders(), before);
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_removes_old_entries_from_the_file_and_loses_no_concurrent_write() {
    let (members, mut running) = start_three().await;
    let has_marker = |member: u64| {
        let bytes = std::fs::read(members.path(member).join(super::LOG)).unwrap();
        bytes.windows(11).any(|window| window == b"marker-4711")
    };
    let index = propose(&running, "marker-4711").await;
    wait(|| running.iter().flatten().all(|member| member.handle.applied().borrow().index >= index)).await;
    wait(|| (1..=3).all(has_marker)).await;

    // A crash during an earlier purge has left this.
    std::fs::write(members.path(1).join("raft-log.redb.copy"), "torn").unwrap();

    let purges = async {
        for member in running.iter().flatten().cycle().take(9) {
            let through = *member.handle.applied().borrow();
            member.handle.purge(through).await.unwrap();
        }
    };
    let writes = async {
        let mut last = 0;
        for number in 0..100 {
            last = propose(&running, &format!("during {number}")).await;
        }
        last
    };
    let ((), last) = tokio::join!(purges, writes);
    assert!(!(1..=3).any(has_marker));

    // Each member would refuse to start, or be rejected by its peers, if it had lost a transaction.
    stop_all(std::mem::take(&mut running)).await;
    for member in 1..=3 {
        running.push(Some(members.start(member, members.rebind(member).await)));
    }
    let after = propose(&running, "after").await;
    assert!(after > last);
    wait(|| running.iter().flatten().all(|member| member.handle.applied().borrow().index >= after)).await;
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_preserves_writes() {
    let (members, mut running) = start_three().await;
    for number in 0..50 {
        propose(&running, &format!("before {number}")).await;
    }

    let leader = running.iter().position(|m| m.as_ref().unwrap().is_leader()).unwrap();
    running[leader].take().unwrap().stop().await.unwrap();
    for number in 0..50 {
        propose(&running, &format!("after {number}")).await;
    }

    // Restart the old leader, which has missed the last 50 writes.
    let member = u64::try_from(leader).unwrap() + 1;
    let listener = members.rebind(member).await;
    running[leader] = Some(members.start_with(member, listener, StartMode::Existing).unwrap());

    let last = propose(&running, "last").await;
    for member in running.iter().flatten() {
        wait(|| member.handle.status().borrow().leader.is_some()).await;
        assert!(member.handle.read_index().await.unwrap() >= last);
        assert!(member.handle.applied().borrow().index >= last);
    }

    stop_all(running).await;
}

/// No process applies enough entries for a regular snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_stop_leaves_nothing_to_replay_and_the_log_is_still_compacted() {
    let (members, listeners) = Members::new(1).await;
    drop(listeners);

    for _ in 0..4 {
        let running = vec![Some(members.start(1, members.rebind(1).await))];
        let mut last = 0;
        for _ in 0..40 {
            last = propose(&running, "line").await;
        }
        stop_all(running).await;
        let entry = super::offline::inspect(&members.path(1), TestMachine::default(), last).unwrap();
        assert!(entry.is_in_snapshot);
    }

    let file = super::open_backend(&members.path(1).join(super::LOG), super::log_file::LogFile::new).unwrap();
    let (_, recovered) = log::LogStore::open(file).unwrap();
    assert!(recovered.entries.len() < 80, "{} entries", recovered.entries.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_forwards_to_leader() {
    let (_members, running) = start_three().await;
    propose(&running, "one").await;
    let leader = running.iter().position(|m| m.as_ref().unwrap().is_leader()).unwrap();
    let follower = running.iter().flatten().find(|m| !m.is_leader()).unwrap();
    wait(|| follower.handle.status().borrow().leader.is_some()).await;
    let reply = follower.handle.forward(Bytes::from_static(b"to ")).await.unwrap();
    assert_eq!(reply, Bytes::from(format!("to {}", leader + 1)));
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_request_fails_on_timeout_or_leader_change() {
    let (_members, running) = start_three().await;
    propose(&running, "one").await;
    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    let follower = running.iter().flatten().find(|m| !m.is_leader()).unwrap();
    wait(|| follower.handle.status().borrow().leader.is_some()).await;

    let ask = || tokio::time::timeout(Duration::from_secs(20), follower.handle.forward(NEVER.into()));
    let result = ask().await.expect("the request times out");
    assert!(matches!(result, Err(transport::Error::NoResponse { .. })), "{result:?}");

    // A change of leader fails the request without waiting for its timeout.
    let started_at = Instant::now();
    let (result, transferred) = tokio::join!(ask(), leader.handle.transfer_leadership(None));
    transferred.unwrap();
    assert!(matches!(result.unwrap(), Err(transport::Error::NoResponse { .. })));
    assert!(started_at.elapsed() < Duration::from_secs(3), "took {:?}", started_at.elapsed());

    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_member_gets_snapshot_and_is_promoted() {
    let (members, mut running) = start_three().await;

    // Build up a history for the new member to catch up on.
    for number in 0..200 {
        propose(&running, &format!("{number}")).await;
    }

    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    let address = members.addresses[3].clone();
    let done = leader.handle.change_membership(ChangeRequest::Add { address }).await.unwrap();
    assert_eq!(done.id, 4);

    let listener = members.rebind(4).await;
    let mode = StartMode::Join { identity: members.identity(4, 400) };
    running.push(Some(members.start_with(4, listener, mode).unwrap()));

    let newest = running[3].as_ref().unwrap();
    let mut status = newest.handle.status();
    let voter = status
        .wait_for(|status| status.membership.get(4).is_some_and(|member| member.suffrage == Suffrage::Voter));
    tokio::time::timeout(Duration::from_secs(20), voter).await.unwrap().unwrap();

    let last = propose(&running, "last").await;
    newest.handle.wait_applied(last).await.unwrap();
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_member_that_lost_its_directory() {
    let (members, mut running) = start_three().await;
    propose(&running, "one").await;
    let victim = running.iter().position(|m| !m.as_ref().unwrap().is_leader()).unwrap();
    let member = u64::try_from(victim).unwrap() + 1;
    let handles: Vec<_> = running.iter().flatten().map(|m| m.handle.clone()).collect();
    let last = propose(&running, "two").await;
    for handle in &handles {
        handle.wait_applied(last).await.unwrap();
    }
    drop(handles);
    running[victim].take().unwrap().stop().await.unwrap();
    std::fs::remove_dir_all(members.path(member)).unwrap();

    // An ordinary restart fails on the empty directory.
    let listener = members.rebind(member).await;
    let error = members.start_with(member, listener, StartMode::Existing).err().unwrap();
    assert!(matches!(error, StartError::Recovery(recovery::Error::Empty)), "{error}");

    let listener = members.rebind(member).await;

    // Bootstrapping again succeeds locally, but the peers remember the first incarnation.
    let identity = members.identity(member, 777);
    let mode = StartMode::Bootstrap { identity, membership: members.membership() };
    let again = members.start_with(member, listener, mode).unwrap();
    let result = tokio::time::timeout(Duration::from_secs(20), again.node.join()).await.unwrap();
    assert!(
        matches!(result, Err(FatalError::Rejected { rejection: Rejection::OtherIncarnation { .. }, .. })),
        "{result:?}"
    );
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_new_incarnation_using_membership_record() {
    let (members, mut running) = start_three().await;
    propose(&running, "one").await;
    let absent = running.iter().position(|m| !m.as_ref().unwrap().is_leader()).unwrap();
    let absent_id = u64::try_from(absent).unwrap() + 1;
    running[absent].take().unwrap().stop().await.unwrap();

    // Member 4 joins and stops while `absent` is down, so the two never meet.
    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    let address = members.addresses[3].clone();
    leader.handle.change_membership(ChangeRequest::Add { address }).await.unwrap();
    let mode = StartMode::Join { identity: members.identity(4, 400) };
    let fourth = members.start_with(4, members.rebind(4).await, mode).unwrap();
    let mut status = fourth.handle.status();
    let voter = status
        .wait_for(|status| status.membership.get(4).is_some_and(|member| member.suffrage == Suffrage::Voter));
    tokio::time::timeout(Duration::from_secs(20), voter).await.unwrap().unwrap();
    fourth.stop().await.unwrap();

    // `absent` learns of member 4 from the log, and is then the only member running.
    let back = members.start(absent_id, members.rebind(absent_id).await);
    let last = propose(&running, "two").await;
    back.handle.wait_applied(last).await.unwrap();
    stop_all(running).await;

    // That record is enough to reject member 4 with a new directory.
    std::fs::remove_dir_all(members.path(4)).unwrap();
    let mode = StartMode::Join { identity: members.identity(4, 444) };
    let again = members.start_with(4, members.rebind(4).await, mode).unwrap();
    let result = tokio::time::timeout(Duration::from_secs(20), again.node.join()).await.unwrap();
    assert!(
        matches!(result, Err(FatalError::Rejected { rejection: Rejection::OtherIncarnation { .. }, .. })),
        "{result:?}"
    );
    back.stop().await.unwrap();
}

/// Waits until a database file is unlocked. Connections that are still closing may keep a stopped member's
/// database open, and write to it when they release it.
async fn wait_until_closed(path: &Path) {
    let started_at = Instant::now();
    while std::fs::File::options().write(true).open(path).unwrap().try_lock().is_err() {
        assert!(started_at.elapsed() < Duration::from_secs(20), "{} is still open", path.display());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Rolls a stopped member's files back to an older copy, and asserts that the rollback is detected. If
/// `was_leader` is set, the member is the leader; otherwise it is a follower.
async fn assert_rollback_detected(was_leader: bool, files: &[&str]) {
    let (members, mut running) = start_three().await;
    propose(&running, "one").await;
    let victim = running.iter().position(|m| m.as_ref().unwrap().is_leader() == was_leader).unwrap();
    let member = u64::try_from(victim).unwrap() + 1;
    running[victim].take().unwrap().stop().await.unwrap();
    for file in files {
        wait_until_closed(&members.path(member).join(file)).await;
    }
    let copies: Vec<_> =
        files.iter().map(|file| std::fs::read(members.path(member).join(file)).unwrap()).collect();
    let again = async || {
        let started_at = Instant::now();
        loop {
            let started = members.start_with(member, members.rebind(member).await, StartMode::Existing);
            // Connections that are still closing may keep the log file locked.
            let held = |error: &StartError| {
                matches!(error, StartError::Recovery(recovery::Error::Log(log::Error::Failed { .. })))
            };
            if !started.as_ref().is_err_and(held) || started_at.elapsed() > Duration::from_secs(20) {
                return started;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };

    // Let the member acknowledge writes that the copies lack, and then put the copies back.
    running[victim] = Some(again().await.unwrap());
    for number in 0..20 {
        // A member that caught up in one step, just before it stops, may never report that write.
        let index = propose(&running, &format!("{number}")).await;
        running[victim].as_ref().unwrap().handle.wait_applied(index).await.unwrap();
    }
    while was_leader && !running[victim].as_ref().unwrap().is_leader() {
        // The transfer is rejected until the member has caught up.
        for leader in running.iter().flatten().filter(|member| member.is_leader()) {
            let _ = leader.handle.transfer_leadership(Some(member)).await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let last = propose(&running, "last").await;
    running[victim].as_ref().unwrap().handle.wait_applied(last).await.unwrap();
    running[victim].take().unwrap().stop().await.unwrap();
    for (file, copy) in files.iter().zip(copies) {
        wait_until_closed(&members.path(member).join(file)).await;
        std::fs::write(members.path(member).join(file), copy).unwrap();
    }

    // The rollback must be detected even after the leader that received the acknowledgments has been
    // replaced.
    propose(&running, "without it").await;
    let result =
        tokio::time::timeout(Duration::from_secs(20), again().await.unwrap().node.join()).await.unwrap();
    assert!(
        matches!(result, Err(FatalError::Rejected { rejection: Rejection::RolledBack { .. }, .. })),
        "{result:?}"
    );

    // The member has marked its log as unusable, so the next start fails without asking a peer.
    let error = again().await.err().unwrap();
    let corrupt = matches!(error, StartError::Recovery(recovery::Error::Log(log::Error::Corrupt { .. })));
    assert!(corrupt, "{error}");
    propose(&running, "and the others continue").await;
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_rolled_back_follower() {
    assert_rollback_detected(false, &["raft-log.redb", "raft-snapshots.redb"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_rolled_back_leader() {
    assert_rollback_detected(true, &["raft-log.redb", "raft-snapshots.redb"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_member_with_rolled_back_log() {
    assert_rollback_detected(false, &["raft-log.redb"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_is_notified_and_stops() {
    let (_members, mut running) = start_three().await;
    propose(&running, "one").await;

    let victim = running.iter().position(|m| !m.as_ref().unwrap().is_leader()).unwrap();
    let id = u64::try_from(victim).unwrap() + 1;
    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    leader.handle.change_membership(ChangeRequest::Remove { id }).await.unwrap();

    let removed = running[victim].take().unwrap();
    let result = tokio::time::timeout(Duration::from_secs(20), removed.node.join()).await.unwrap();
    assert!(
        matches!(
            result,
            Err(FatalError::Removed { .. }
                | FatalError::Rejected { rejection: Rejection::Removed { .. }, .. })
        ),
        "{result:?}"
    );

    propose(&running, "two").await;
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_needs_only_a_quorum() {
    let (members, running) = start_three().await;
    propose(&running, "one").await;
    rotate_leadership_and_stop(running).await;
    let mut again = Vec::new();
    for member in [2, 3] {
        again.push(Some(members.start(member, members.rebind(member).await)));
    }
    propose(&again, "two").await;
    stop_all(again).await;
}

/// Transfers leadership to each member in turn, then stops them all. This proves that all handshakes have
/// completed.
async fn rotate_leadership_and_stop(mut running: Vec<Option<Running>>) {
    for wanted in 1..=3 {
        let started_at = Instant::now();
        while !running[wanted - 1].as_ref().unwrap().is_leader() {
            assert!(
                started_at.elapsed() < Duration::from_secs(20),
                "member {wanted} never became the leader"
            );
            for member in running.iter().flatten().filter(|member| member.is_leader()) {
                // The transfer is rejected during another transfer, or if the target has not responded
                // recently.
                let _ = member.handle.transfer_leadership(Some(wanted.try_into().unwrap())).await;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    for member in running.drain(..) {
        member.unwrap().stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_directory_of_another_member() {
    let (members, mut listeners) = Members::new(3).await;
    let first = members.start(1, listeners.remove(0));
    first.stop().await.unwrap();
    std::fs::rename(members.path(1), members.path(2)).unwrap();
    let mode = StartMode::Bootstrap { identity: members.identity(2, 200), membership: members.membership() };
    let error = members.start_with(2, listeners.remove(0), mode).err().unwrap();
    assert!(matches!(error, StartError::Recovery(recovery::Error::OtherMember { .. })), "{error}");
    assert!(Path::new(&members.path(2)).try_exists().unwrap());
}

/// Forwards connections to `target`, each after a delay that exceeds the initial timeout of a handshake.
async fn forward_late(listener: TcpListener, target: std::net::SocketAddr) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        connections.spawn(async move {
            // An abandoned handshake must not arrive, because it would reveal an address without the delay.
            let mut sent = Vec::new();
            let closed =
                tokio::time::timeout(Duration::from_millis(3_500), client.read_to_end(&mut sent)).await;
            if closed.is_ok() {
                return Ok(());
            }

            let mut server = tokio::net::TcpStream::connect(target).await?;
            server.write_all(&sent).await?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_slow_handshakes_elect_a_leader() {
    let (members, listeners) = Members::new(3).await;
    let mut proxies = tokio::task::JoinSet::new();
    let mut running = Vec::new();
    for (member, advertised) in (1..).zip(listeners) {
        let hidden = TcpListener::bind("127.0.0.1:0").await.unwrap();
        proxies.spawn(forward_late(advertised, hidden.local_addr().unwrap()));
        running.push(Some(members.start(member, hidden)));
    }

    propose(&running, "one").await;
    stop_all(running).await;
}

/// Stops the members at these positions, and restarts them at new addresses.
async fn move_members(members: &mut Members, running: &mut [Option<Running>], positions: &[usize]) {
    let mut listeners = Vec::new();
    for &at in positions {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        members.addresses[at] = listener.local_addr().unwrap().to_string();
        listeners.push(listener);
    }
    for &at in positions {
        running[at].take().unwrap().stop().await.unwrap();
    }
    for (&at, listener) in positions.iter().zip(listeners) {
        let member = u64::try_from(at).unwrap() + 1;
        for file in [super::LOG, super::SNAPSHOTS] {
            wait_until_closed(&members.path(member).join(file)).await;
        }
        running[at] = Some(members.start_with(member, listener, StartMode::Existing).unwrap());
    }
}

/// Waits until every running member's log records the current addresses.
async fn wait_for_addresses(members: &Members, running: &[Option<Running>]) {
    let current = members.membership();
    wait(|| running.iter().flatten().all(|member| *member.handle.status().borrow().membership == current))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_at_new_address_counts_toward_the_quorum() {
    let (mut members, mut running) = start_three().await;
    propose(&running, "one").await;
    members.lists_peers = false;
    move_members(&mut members, &mut running, &[0]).await;
    wait_for_addresses(&members, &running).await;
    running[1].take().unwrap().stop().await.unwrap();
    propose(&running, "two").await;
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_move_at_once() {
    let (mut members, mut running) = start_three().await;
    propose(&running, "one").await;
    move_members(&mut members, &mut running, &[0, 1, 2]).await;
    wait_for_addresses(&members, &running).await;
    propose(&running, "two").await;
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_member_records_its_new_address() {
    let (mut members, mut listeners) = Members::new(1).await;
    let mut running = vec![Some(members.start(1, listeners.remove(0)))];
    move_members(&mut members, &mut running, &[0]).await;
    wait_for_addresses(&members, &running).await;
    stop_all(running).await;
}
