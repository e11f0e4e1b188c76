use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use prost::bytes::Bytes;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{Config, Deps, Fatal, Node, NodeHandle, StartError};
use crate::config::Settings;
use crate::driver::{ChangeRequest, ProposeError, Role};
use crate::identity::{self, Identity};
use crate::membership::{Membership, Standing};
use crate::metrics::Metrics;
use crate::sim::cluster;
use crate::sim::notebook::Notebook;
use crate::storage::log;
use crate::storage::recovery::{self, Birth};
use crate::transport::{self, ForwardHandler, Refusal};

/// A request that is never answered.
const NEVER: &[u8] = b"never";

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
    async fn stop(self) -> Result<(), Fatal> {
        let Self { node, handle, shutdown } = self;
        drop(handle);
        shutdown.cancel();
        node.ended().await
    }

    fn is_leader(&self) -> bool {
        self.handle.status().borrow().leader_ready_term.is_some()
    }
}

struct Members {
    directory: tempfile::TempDir,
    addresses: Vec<String>,
    settings: Settings,
    /// Counts starts, so that no two of them use the same seed.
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
        let (settings, starts) = (cluster::settings(), AtomicU64::new(1));
        (Self { directory, addresses, settings, starts }, listeners)
    }

    fn membership(&self) -> Membership {
        Membership::first((1..).zip(self.addresses.iter().take(3).cloned()))
    }

    fn identity(&self, member: u64, incarnation: u64) -> Identity {
        let members: Vec<_> = self.membership().members().cloned().collect();
        Identity { cluster: identity::cluster_id("test", &members), member, incarnation }
    }

    fn path(&self, member: u64) -> std::path::PathBuf {
        self.directory.path().join(member.to_string())
    }

    fn start_with(&self, member: u64, listener: TcpListener, birth: Birth) -> Result<Running, StartError> {
        let shutdown = CancellationToken::new();
        let index = usize::try_from(member - 1).unwrap();
        let config = Config {
            directory: self.path(member),
            birth,
            address: self.addresses[index].clone(),
            peers: (1..).zip(self.addresses.iter().take(3).cloned()).collect(),
            settings: self.settings.clone(),
            seed: self.starts.fetch_add(1, Ordering::Relaxed),
            runtime: tokio::runtime::Handle::current(),
            shutdown: shutdown.clone(),
        };
        let deps = Deps {
            peering: berth_tls::Peering::default(),
            initial: Notebook::default(),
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
        let birth = Birth::Bootstrap { identity, membership: self.membership() };
        self.start_with(member, listener, birth).unwrap()
    }

    async fn rebind(&self, member: u64) -> TcpListener {
        let index = usize::try_from(member - 1).unwrap();
        wait(|| std::net::TcpListener::bind(&self.addresses[index]).is_ok()).await;
        TcpListener::bind(&self.addresses[index]).await.unwrap()
    }
}

async fn wait(condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(20), "it did not come about");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Proposes to each leader in turn until one accepts.
async fn propose(running: &[Option<Running>], text: &str) -> u64 {
    let began = Instant::now();
    loop {
        assert!(began.elapsed() < Duration::from_secs(20), "nobody takes a proposal");
        for member in running.iter().flatten() {
            let status = member.handle.status().borrow().clone();
            if status.role != Role::Leader {
                continue;
            }
            match member.handle.propose(status.term, Bytes::from(text.to_owned())).await {
                Ok((entry, _)) => return entry.index,
                Err(ProposeError::TooLarge { .. } | ProposeError::Stopped) => panic!("not refused for good"),
                Err(ProposeError::NotLeader { .. } | ProposeError::Busy { .. } | ProposeError::Unknown) => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn three() -> (Members, Vec<Option<Running>>) {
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
async fn a_leader_stays_while_the_runtime_of_its_server_is_busy() {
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
async fn a_new_leader_takes_writes_when_the_old_one_is_gone_and_everything_is_still_there() {
    let (members, mut running) = three().await;
    for number in 0..50 {
        propose(&running, &format!("before {number}")).await;
    }
    let leader = running.iter().position(|m| m.as_ref().unwrap().is_leader()).unwrap();
    running[leader].take().unwrap().stop().await.unwrap();
    for number in 0..50 {
        propose(&running, &format!("after {number}")).await;
    }
    let member = u64::try_from(leader).unwrap() + 1;
    let listener = members.rebind(member).await;
    running[leader] = Some(members.start_with(member, listener, Birth::Existing).unwrap());
    let last = propose(&running, "last").await;
    for member in running.iter().flatten() {
        wait(|| member.handle.status().borrow().leader.is_some()).await;
        assert!(member.handle.read_index().await.unwrap() >= last);
        assert!(member.handle.applied().borrow().index >= last);
    }
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_to_the_leader() {
    let (_house, running) = three().await;
    propose(&running, "one").await;
    let leader = running.iter().position(|m| m.as_ref().unwrap().is_leader()).unwrap();
    let follower = running.iter().flatten().find(|m| !m.is_leader()).unwrap();
    wait(|| follower.handle.status().borrow().leader.is_some()).await;
    let reply = follower.handle.forward(Bytes::from_static(b"to ")).await.unwrap();
    assert_eq!(reply, Bytes::from(format!("to {}", leader + 1)));
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_request_does_not_outlive_its_leader_or_wait_for_ever() {
    let (_house, running) = three().await;
    propose(&running, "one").await;
    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    let follower = running.iter().flatten().find(|m| !m.is_leader()).unwrap();
    wait(|| follower.handle.status().borrow().leader.is_some()).await;
    let ask = || tokio::time::timeout(Duration::from_secs(20), follower.handle.forward(NEVER.into()));
    let unanswered = ask().await.expect("it is given up");
    assert!(matches!(unanswered, Err(transport::Error::Unanswered { .. })), "{unanswered:?}");
    let began = Instant::now();
    let (unanswered, transferred) = tokio::join!(ask(), leader.handle.transfer_leadership(None));
    transferred.unwrap();
    assert!(matches!(unanswered.unwrap(), Err(transport::Error::Unanswered { .. })));
    assert!(began.elapsed() < Duration::from_secs(3), "it waited for {:?}", began.elapsed());
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_joins_gets_a_snapshot_and_then_its_vote() {
    let (members, mut running) = three().await;
    for number in 0..200 {
        propose(&running, &format!("{number}")).await;
    }
    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    let address = members.addresses[3].clone();
    let done = leader.handle.change_membership(ChangeRequest::Add { address }).await.unwrap();
    assert_eq!(done.id, 4);
    let listener = members.rebind(4).await;
    let birth = Birth::Join { identity: members.identity(4, 400) };
    running.push(Some(members.start_with(4, listener, birth).unwrap()));
    let newest = running[3].as_ref().unwrap();
    let mut status = newest.handle.status();
    let voter = status
        .wait_for(|status| status.membership.get(4).is_some_and(|member| member.standing == Standing::Voter));
    tokio::time::timeout(Duration::from_secs(20), voter).await.unwrap().unwrap();
    let last = propose(&running, "last").await;
    newest.handle.wait_applied(last).await.unwrap();
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_directory_is_not_let_in_under_its_id() {
    let (members, mut running) = three().await;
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

    let listener = members.rebind(member).await;
    let refused = members.start_with(member, listener, Birth::Existing).err().unwrap();
    assert!(matches!(refused, StartError::Recovery(recovery::Error::Empty)), "{refused}");

    let listener = members.rebind(member).await;
    let identity = members.identity(member, 777);
    let birth = Birth::Bootstrap { identity, membership: members.membership() };
    let again = members.start_with(member, listener, birth).unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(20), again.node.ended()).await.unwrap();
    assert!(
        matches!(ended, Err(Fatal::Refused { refusal: Refusal::OtherIncarnation { .. }, .. })),
        "{ended:?}"
    );
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_member_that_lost_its_directory_is_refused_by_those_that_it_never_met() {
    let (members, mut running) = three().await;
    propose(&running, "one").await;
    let absent = running.iter().position(|m| !m.as_ref().unwrap().is_leader()).unwrap();
    let absent_id = u64::try_from(absent).unwrap() + 1;
    running[absent].take().unwrap().stop().await.unwrap();

    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    let address = members.addresses[3].clone();
    leader.handle.change_membership(ChangeRequest::Add { address }).await.unwrap();
    let birth = Birth::Join { identity: members.identity(4, 400) };
    let fourth = members.start_with(4, members.rebind(4).await, birth).unwrap();
    let mut status = fourth.handle.status();
    let voter = status
        .wait_for(|status| status.membership.get(4).is_some_and(|member| member.standing == Standing::Voter));
    tokio::time::timeout(Duration::from_secs(20), voter).await.unwrap().unwrap();
    fourth.stop().await.unwrap();

    let back = members.start(absent_id, members.rebind(absent_id).await);
    let last = propose(&running, "two").await;
    back.handle.wait_applied(last).await.unwrap();
    stop_all(running).await;

    std::fs::remove_dir_all(members.path(4)).unwrap();
    let birth = Birth::Join { identity: members.identity(4, 444) };
    let again = members.start_with(4, members.rebind(4).await, birth).unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(20), again.node.ended()).await.unwrap();
    assert!(
        matches!(ended, Err(Fatal::Refused { refusal: Refusal::OtherIncarnation { .. }, .. })),
        "{ended:?}"
    );
    back.stop().await.unwrap();
}

/// Waits until nothing has a database open. Connections that are about to end may still hold the one of a
/// stopped member, and write to it when they close it.
async fn is_closed(path: &Path) {
    let began = Instant::now();
    while std::fs::File::options().write(true).open(path).unwrap().try_lock().is_err() {
        assert!(began.elapsed() < Duration::from_secs(20), "{} stays open", path.display());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Replaces files of a stopped member by an older copy. `led` says whether the member was the leader.
async fn put_back(led: bool, files: &[&str]) {
    let (members, mut running) = three().await;
    propose(&running, "one").await;
    let victim = running.iter().position(|m| m.as_ref().unwrap().is_leader() == led).unwrap();
    let member = u64::try_from(victim).unwrap() + 1;
    running[victim].take().unwrap().stop().await.unwrap();
    for file in files {
        is_closed(&members.path(member).join(file)).await;
    }
    let copies: Vec<_> =
        files.iter().map(|file| std::fs::read(members.path(member).join(file)).unwrap()).collect();
    let again = async || {
        let began = Instant::now();
        loop {
            let started = members.start_with(member, members.rebind(member).await, Birth::Existing);
            // Connections that are about to end may still hold the file.
            let held = |error: &StartError| {
                matches!(error, StartError::Recovery(recovery::Error::Log(log::Error::Failed { .. })))
            };
            if !started.as_ref().is_err_and(held) || began.elapsed() > Duration::from_secs(20) {
                return started;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };

    running[victim] = Some(again().await.unwrap());
    for number in 0..20 {
        propose(&running, &format!("{number}")).await;
    }
    while led && !running[victim].as_ref().unwrap().is_leader() {
        // Refused until the member has caught up.
        for leader in running.iter().flatten().filter(|member| member.is_leader()) {
            let _ = leader.handle.transfer_leadership(Some(member)).await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let last = propose(&running, "last").await;
    running[victim].as_ref().unwrap().handle.wait_applied(last).await.unwrap();
    running[victim].take().unwrap().stop().await.unwrap();
    for (file, copy) in files.iter().zip(copies) {
        is_closed(&members.path(member).join(file)).await;
        std::fs::write(members.path(member).join(file), copy).unwrap();
    }

    // The older copy is also found out when the leader that had its confirmations no longer leads.
    propose(&running, "without it").await;
    let ended =
        tokio::time::timeout(Duration::from_secs(20), again().await.unwrap().node.ended()).await.unwrap();
    assert!(matches!(ended, Err(Fatal::Refused { refusal: Refusal::OlderCopy { .. }, .. })), "{ended:?}");
    let refused = again().await.err().unwrap();
    let damaged = matches!(refused, StartError::Recovery(recovery::Error::Log(log::Error::Damaged { .. })));
    assert!(damaged, "{refused}");
    propose(&running, "and the others go on").await;
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_put_back_from_an_older_copy_does_not_take_part_again() {
    put_back(false, &["raft-log.redb", "raft-snapshots.redb"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_was_put_back_from_an_older_copy_does_not_take_part_again() {
    put_back(true, &["raft-log.redb", "raft-snapshots.redb"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_log_alone_was_put_back_does_not_take_part_again() {
    put_back(false, &["raft-log.redb"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_removed_is_told_while_its_stream_lives_and_ends() {
    let (_house, mut running) = three().await;
    propose(&running, "one").await;
    let victim = running.iter().position(|m| !m.as_ref().unwrap().is_leader()).unwrap();
    let id = u64::try_from(victim).unwrap() + 1;
    let leader = running.iter().flatten().find(|m| m.is_leader()).unwrap();
    leader.handle.change_membership(ChangeRequest::Remove { id }).await.unwrap();
    let removed = running[victim].take().unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(20), removed.node.ended()).await.unwrap();
    assert!(
        matches!(ended, Err(Fatal::Removed { .. } | Fatal::Refused { refusal: Refusal::Removed { .. }, .. })),
        "{ended:?}"
    );
    propose(&running, "two").await;
    stop_all(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_that_lost_its_directories_does_not_begin_an_empty_cluster() {
    let (members, mut running) = three().await;
    propose(&running, "one").await;
    for member in running.drain(..) {
        member.unwrap().stop().await.unwrap();
    }
    let mut again = Vec::new();
    for member in [2, 3] {
        std::fs::remove_dir_all(members.path(member)).unwrap();
        let listener = members.rebind(member).await;
        let identity = members.identity(member, 700 + member);
        let birth = Birth::Bootstrap { identity, membership: members.membership() };
        again.push(members.start_with(member, listener, birth).unwrap());
    }
    let mut status = again[0].handle.status();
    let elected = status.wait_for(|status| status.leader.is_some());
    assert!(tokio::time::timeout(Duration::from_secs(4), elected).await.is_err(), "they elected a leader");
    let first = members.start(1, members.rebind(1).await);
    for member in again {
        let ended = tokio::time::timeout(Duration::from_secs(20), member.node.ended()).await.unwrap();
        assert!(
            matches!(ended, Err(Fatal::Refused { refusal: Refusal::OtherIncarnation { .. }, .. })),
            "{ended:?}"
        );
    }
    first.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_have_met_need_only_a_majority_when_they_start_again() {
    let (members, running) = three().await;
    propose(&running, "one").await;
    let_each_lead_and_stop(running).await;
    let mut again = Vec::new();
    for member in [2, 3] {
        again.push(Some(members.start(member, members.rebind(member).await)));
    }
    propose(&again, "two").await;
    stop_all(again).await;
}

/// Lets each member lead once, and then stops them. Only a member that has met all the others can lead.
async fn let_each_lead_and_stop(mut running: Vec<Option<Running>>) {
    for wanted in 1..=3 {
        let began = Instant::now();
        while !running[wanted - 1].as_ref().unwrap().is_leader() {
            assert!(began.elapsed() < Duration::from_secs(20), "member {wanted} never leads");
            for member in running.iter().flatten().filter(|member| member.is_leader()) {
                // Refused while the last transfer is in progress, or if no other member was heard recently.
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
async fn a_directory_is_of_one_member_only() {
    let (members, mut listeners) = Members::new(3).await;
    let first = members.start(1, listeners.remove(0));
    first.stop().await.unwrap();
    std::fs::rename(members.path(1), members.path(2)).unwrap();
    let birth = Birth::Bootstrap { identity: members.identity(2, 200), membership: members.membership() };
    let refused = members.start_with(2, listeners.remove(0), birth).err().unwrap();
    assert!(matches!(refused, StartError::Recovery(recovery::Error::OtherMember { .. })), "{refused}");
    assert!(Path::new(&members.path(2)).exists());
}
