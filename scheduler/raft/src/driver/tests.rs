//! Tests of the Raft driver on a simulated network and simulated disks.
//!
//! `Cluster::new(seed, members)` numbers the members from 1. Fault rates are in thousandths per step of 5 ms.
//!
//! `cluster.run(ms, faults, load)` advances virtual time, with clients proposing entries if `load` is true.
//! `crash(member, ms)` cuts the power of a member for that long. `heal_and_check()` ends all faults, and
//! asserts that the members agree and have every acknowledged write.

use std::panic::AssertUnwindSafe;

use raft::Storage as _;
use raft::eraftpb::{Entry, Message, MessageType};

use super::is_contiguous;
use crate::driver::{ChangeError, ChangeRequest, Input, ProposeError, ReadError, Response};
use crate::membership::Suffrage;
use crate::sim::cluster::{Cluster, FaultRates};
use crate::storage::snapshots::Manifest;

mod switchover;

const NO_FAULTS: FaultRates = FaultRates { loss: 0, crash: 0, partition: 0, ignores_fsync: false };
const FAULTS: FaultRates = FaultRates { loss: 20, crash: 3, partition: 2, ignores_fsync: false };

/// Returns the number of random seeds to test, depending on `BERTH_TEST_SIZE`.
fn seed_count(short: u64, full: u64, long: u64) -> u64 {
    match std::env::var("BERTH_TEST_SIZE").as_deref() {
        Ok("full") => full,
        Ok("long") => long,
        _ => short,
    }
}

#[test]
fn three_members_elect_one_leader_and_agree() {
    let mut cluster = Cluster::new(1, 3);
    cluster.run(3_000, &NO_FAULTS, true);
    assert!(cluster.leader().is_some());
    cluster.heal_and_check();
}

#[test]
fn single_member_elects_itself() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run(3_000, &NO_FAULTS, true);
    cluster.crash(1, 100);
    cluster.heal_and_check();
}

#[test]
fn acknowledged_writes_survive_crashes_loss_and_partitions() {
    for seed in 0..seed_count(4, 12, 12) {
        let mut cluster = Cluster::new(seed, if seed % 3 == 0 { 5 } else { 3 });
        cluster.run(40_000, &FAULTS, true);
        cluster.heal_and_check();
    }
}

/// Regression test: replays seeds that once exposed a bug.
#[test]
fn regression_seeds() {
    // A late rejection made raft-rs add old entries to a newer append, so the follower acknowledged entries
    // it did not have.
    let mut cluster = Cluster::new(2012, 3);
    cluster.run(60_000, &FAULTS, true);
    cluster.heal_and_check();
}

/// The entries of an append must start right after `message.index`.
#[test]
fn detects_non_contiguous_append() {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppend);
    message.index = 781;
    assert!(is_contiguous(&message));
    message
        .set_entries((746..=781).map(|index| Entry { index, ..Entry::default() }).collect::<Vec<_>>().into());
    assert!(!is_contiguous(&message));
    message.index = 745;
    assert!(is_contiguous(&message));
}

#[test]
fn simulation_is_deterministic() {
    let run = |seed| {
        let mut cluster = Cluster::new(seed, 3);
        cluster.run(20_000, &FAULTS, true);
        (cluster.acked, cluster.hosts[&1].log.bytes())
    };
    assert!(run(5) == run(5));
}

/// Checks the simulation itself: with disks that lose synced writes, at least one seed must fail. The panic
/// hook is replaced to keep that expected failure out of the output.
#[test]
fn detects_disk_that_ignores_fsync() {
    let quiet = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let found = (100..130).any(|seed| {
        std::panic::catch_unwind(AssertUnwindSafe(|| {
            let mut cluster = Cluster::new(seed, 3);
            cluster.run(30_000, &FaultRates { crash: 10, ignores_fsync: true, ..FAULTS }, true);
            cluster.heal_and_check();
        }))
        .is_err()
    });
    std::panic::set_hook(quiet);
    assert!(found);
}

/// Member 3 is down for so long that the others compact the entries that it lacks.
#[test]
fn lagging_member_receives_snapshot() {
    let mut cluster = Cluster::new(3, 3);
    cluster.run(2_000, &NO_FAULTS, true);
    cluster.crash(3, 60_000);
    cluster.run(30_000, &NO_FAULTS, true);
    cluster.heal_and_check();
}

/// Builds the snapshot message that `leader` would send.
fn offer(cluster: &mut Cluster, leader: u64, to: u64, manifest: &Manifest) -> Message {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    message.from = leader;
    message.to = to;
    message.term = cluster.member(leader).status().term;

    let snapshot = message.mut_snapshot();
    snapshot.set_data(manifest.encode().into());
    let metadata = snapshot.mut_metadata();
    metadata.index = manifest.header.entry.index;
    metadata.term = manifest.header.entry.term;
    metadata.set_conf_state(manifest.header.membership.conf_state());
    message
}

/// Returns a cluster in which member 3 is installing a snapshot: raft-rs has accepted it, but the state
/// machine has not restored it.
fn installing() -> (Cluster, u64, Manifest) {
    let mut cluster = Cluster::new(3, 3);
    cluster.run(2_000, &NO_FAULTS, true);
    cluster.crash(3, 60_000);
    cluster.run(30_000, &NO_FAULTS, true);
    cluster.hosts.get_mut(&3).unwrap().restart_at = 0;
    for _ in 0..10_000 {
        cluster.run(5, &NO_FAULTS, false);
        if cluster.member(3).driver.is_installing() {
            let (leader, _) = cluster.leader().unwrap();
            let manifest = cluster.member(3).snapshots.latest().unwrap().unwrap();
            return (cluster, leader, manifest);
        }
    }
    panic!("member 3 never received a snapshot");
}

#[test]
fn does_not_refetch_snapshot_being_installed() {
    let (mut cluster, leader, manifest) = installing();
    let again = offer(&mut cluster, leader, 3, &manifest);
    let member = cluster.member(3);
    member.step(Input::Message(again));
    member.turn().unwrap();
    assert_eq!(member.next_chunk(), None);
    assert!(member.driver.is_installing());
    cluster.heal_and_check();
}

#[test]
fn defers_newer_snapshot_during_install() {
    let (mut cluster, leader, manifest) = installing();
    let mut newer = manifest.clone();
    newer.header.entry.index += 1_000;
    let offered = offer(&mut cluster, leader, 3, &newer);

    let member = cluster.member(3);
    member.step(Input::Message(offered));
    member.turn().unwrap();
    assert_eq!(member.next_chunk(), None);

    // The newer snapshot is fetched only once the install has finished.
    member.settle(&mut ()).unwrap();
    assert!(!member.driver.is_installing());
    assert_eq!(member.next_chunk(), Some((leader, newer.header.entry, 0)));
    cluster.heal_and_check();
}

/// raft-rs adopts a snapshot's membership at once, when the applier may still have older changes to apply.
#[test]
fn late_membership_changes_do_not_override_a_newer_snapshot() {
    let add = |id| ChangeRequest::AddStandby { address: format!("member-{id}:1") };
    for missed in [ChangeRequest::Remove { id: 4 }, add(5)] {
        let mut cluster = Cluster::new(3, 3);
        cluster.run(3_000, &NO_FAULTS, true);
        let (leader, _) = cluster.leader().unwrap();
        let slow = leader % 3 + 1;

        // The member learns of the first change without applying it, and gets the second one only in a snapshot.
        cluster.hosts.get_mut(&slow).unwrap().is_applier_stalled = true;
        cluster.change(add(4));
        cluster.run(2_000, &NO_FAULTS, false);
        cluster.lost = Some(Box::new(move |message| message.to == slow || message.from == slow));
        cluster.change(missed);
        cluster.run(30_000, &NO_FAULTS, true);
        cluster.lost = None;
        cluster.run(5_000, &NO_FAULTS, false);
        assert!(cluster.member(slow).driver.is_installing());

        // A change that follows the snapshot must still take effect.
        cluster.change(add(6));
        cluster.run(2_000, &NO_FAULTS, false);
        cluster.hosts.get_mut(&slow).unwrap().is_applier_stalled = false;
        cluster.run(5_000, &NO_FAULTS, false);

        let expected = cluster.member(leader).status().membership.clone();
        let driver = &cluster.member(slow).driver;
        assert_eq!(driver.membership, expected);
        assert_eq!(driver.raw.raft.prs().iter().count(), expected.members().count());
    }
}

#[test]
fn offers_fetched_snapshot_even_if_raft_ignored_it() {
    let mut cluster = Cluster::new(6, 3);
    cluster.run(10_000, &NO_FAULTS, true);
    let driver = &mut cluster.member(1).driver;
    let mut fetched = Manifest::decode(driver.raw.store().snapshot(0, 2).unwrap().get_data()).unwrap();
    fetched.header.entry.index += 1;
    driver.step(Input::SnapshotFetched(fetched.clone()));
    assert_eq!(driver.raw.store().advertised_snapshot(), Some(fetched.header.entry));
}

#[test]
fn rebuilds_missing_snapshot() {
    let mut cluster = Cluster::new(6, 3);
    cluster.run(10_000, &NO_FAULTS, true);
    let (leader, _) = cluster.leader().unwrap();
    let peer = leader % 3 + 1;
    let member = cluster.member(leader);
    let index = member.driver.raw.store().advertised_snapshot().unwrap().index;

    member.step(Input::SnapshotMissing { peer, index: index - 1 });
    assert_eq!(
        member.driver.raw.store().advertised_snapshot().unwrap().index,
        index,
        "a different snapshot was reported missing"
    );

    member.step(Input::SnapshotMissing { peer, index });
    assert_eq!(member.driver.raw.store().advertised_snapshot(), None);

    member.turn().unwrap();
    member.settle(&mut ()).unwrap();
    assert!(member.driver.raw.store().advertised_snapshot().unwrap().index > index);
}

#[test]
fn promotes_caught_up_learner() {
    let mut cluster = Cluster::new(4, 3);
    cluster.run(20_000, &NO_FAULTS, true);

    cluster.change(ChangeRequest::Add { address: "member-4:1".into() });
    cluster.run(200, &NO_FAULTS, true);
    let id = match cluster.changes.pop() {
        Some(Response::Change { result: Ok(done), .. }) => done.id,
        other => panic!("{other:?}"),
    };
    assert_eq!(id, 4);

    cluster.join(4);
    cluster.run(5_000, &NO_FAULTS, true);
    let (leader, _) = cluster.leader().unwrap();
    let membership = cluster.member(leader).status().membership.clone();
    assert_eq!(membership.get(4).unwrap().suffrage, Suffrage::Voter);

    cluster.heal_and_check();
    assert!(cluster.member(4).applied().index > 0);
}

#[test]
fn membership_changes_are_idempotent() {
    let mut cluster = Cluster::new(4, 3);
    cluster.run(20_000, &NO_FAULTS, true);
    let mut request_change = |change: ChangeRequest| {
        cluster.change(change);
        cluster.run(200, &NO_FAULTS, true);
        match cluster.changes.pop() {
            Some(Response::Change { result, .. }) => result.map(|done| done.id),
            other => panic!("{other:?}"),
        }
    };

    let add = || ChangeRequest::Add { address: "member-4:1".into() };
    assert_eq!(request_change(add()), Ok(4));
    assert_eq!(request_change(add()), Ok(4), "re-adding a learner is idempotent");

    assert_eq!(request_change(ChangeRequest::Remove { id: 4 }), Ok(4));
    assert_eq!(request_change(ChangeRequest::Remove { id: 4 }), Ok(4));

    assert_eq!(request_change(ChangeRequest::Remove { id: 9 }), Err(ChangeError::NoSuchMember { id: 9 }));
    assert_eq!(
        request_change(ChangeRequest::Add { address: "member-1:1".into() }),
        Err(ChangeError::AddressTaken { id: 1 })
    );
    assert_eq!(request_change(add()), Ok(5), "IDs are never reused");
}

#[test]
fn adds_and_removes_members_under_faults() {
    for seed in 40..40 + seed_count(1, 6, 6) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.run(5_000, &NO_FAULTS, true);

        cluster.change(ChangeRequest::Add { address: "member-4:1".into() });
        cluster.run(1_000, &NO_FAULTS, true);
        cluster.join(4);
        cluster.run(30_000, &FAULTS, true);
        cluster.run(10_000, &NO_FAULTS, true);

        let (leader, _) = cluster.leader().unwrap();
        let removed = if leader == 1 { 2 } else { 1 };
        cluster.changes.clear();
        cluster.change(ChangeRequest::Remove { id: removed });
        cluster.run(1_000, &NO_FAULTS, true);
        assert!(matches!(cluster.changes.pop(), Some(Response::Change { result: Ok(_), .. })));

        cluster.run(20_000, &FAULTS, true);
        cluster.heal_and_check();
    }
}

/// With one follower down, removing the other would leave one live voter of two. The leader cannot be removed
/// either, but the crashed follower can.
#[test]
fn rejects_removal_that_breaks_quorum() {
    let mut cluster = Cluster::new(9, 3);
    cluster.run(3_000, &NO_FAULTS, true);
    let (leader, _) = cluster.leader().unwrap();
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();

    cluster.crash(others[0], 60_000);
    cluster.run(2_000, &NO_FAULTS, true);

    cluster.change(ChangeRequest::Remove { id: others[1] });
    cluster.run(500, &NO_FAULTS, true);
    assert!(matches!(
        cluster.changes.pop(),
        Some(Response::Change { result: Err(ChangeError::NoLiveQuorum { .. }), .. })
    ));

    cluster.change(ChangeRequest::Remove { id: leader });
    cluster.run(500, &NO_FAULTS, true);
    assert!(matches!(
        cluster.changes.pop(),
        Some(Response::Change { result: Err(ChangeError::IsLeader { .. }), .. })
    ));

    cluster.change(ChangeRequest::Remove { id: others[0] });
    cluster.run(500, &NO_FAULTS, true);
    assert!(matches!(cluster.changes.pop(), Some(Response::Change { result: Ok(_), .. })));
}

#[test]
fn transfers_leadership() {
    let mut cluster = Cluster::new(10, 3);
    cluster.run(3_000, &NO_FAULTS, true);
    let (before, _) = cluster.leader().unwrap();
    cluster.member(before).step(Input::Transfer { request: 1, to: None });
    cluster.run(1_000, &NO_FAULTS, true);
    let to = match cluster.changes.pop() {
        Some(Response::Transfer { result: Ok(to), .. }) => to,
        other => panic!("{other:?}"),
    };
    assert_eq!(cluster.leader().unwrap().0, to);
    cluster.heal_and_check();
}

#[test]
fn rejects_proposal_before_queuing() {
    let mut cluster = Cluster::new(11, 3);
    cluster.run(3_000, &NO_FAULTS, false);
    let (leader, term) = cluster.leader().unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();

    let propose_rejected = |cluster: &mut Cluster, at, term, bytes: usize| {
        let member = cluster.member(at);
        member.step(Input::Propose { request: 1, term, data: vec![1; bytes].into() });
        member.turn().unwrap();
        match member.take_responses().pop() {
            Some(Response::Proposal { result: Err(error), .. }) => error,
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(
        propose_rejected(&mut cluster, follower, term, 1),
        ProposeError::NotLeader { leader: Some(leader) }
    );
    assert_eq!(
        propose_rejected(&mut cluster, leader, term - 1, 1),
        ProposeError::NotLeader { leader: Some(leader) }
    );

    let max = 1 << 20;
    assert_eq!(
        propose_rejected(&mut cluster, leader, term, max + 1),
        ProposeError::TooLarge { bytes: max + 1, max }
    );

    // Fill the limit of 64 MiB of pending proposals.
    for request in 0..64 {
        cluster.member(leader).step(Input::Propose { request, term, data: vec![1; max].into() });
    }
    assert_eq!(propose_rejected(&mut cluster, leader, term, 1), ProposeError::Busy { retry_after_ms: 100 });
}

#[test]
fn concurrent_reads_share_a_round_and_see_acknowledged_writes() {
    let mut cluster = Cluster::new(12, 3);
    cluster.run(3_000, &NO_FAULTS, true);
    let (leader, _) = cluster.leader().unwrap();
    let last = cluster.acked.last().unwrap().0.index;
    for request in 0..100 {
        cluster.member(leader).step(Input::Read { request });
    }
    cluster.run(200, &NO_FAULTS, false);
    assert_eq!(cluster.reads.len(), 100);
    for read in &cluster.reads {
        assert!(matches!(read, Response::Read { result: Ok(index), .. } if *index >= last), "{read:?}");
    }
}

#[test]
fn isolated_leader_fails_reads() {
    let mut cluster = Cluster::new(13, 3);
    cluster.run(3_000, &NO_FAULTS, true);
    let (leader, _) = cluster.leader().unwrap();
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.crash(id, 60_000);
    }
    cluster.member(leader).step(Input::Read { request: 1 });
    cluster.run(3_000, &NO_FAULTS, false);
    assert!(matches!(
        cluster.reads.pop(),
        Some(Response::Read { result: Err(ReadError::Timeout | ReadError::NotLeader { .. }), .. })
    ));
}

#[test]
fn adding_members_under_faults_loses_no_writes() {
    let seeds = seed_count(1, 5, 1_000);
    for seed in 1_000..1_000 + seeds {
        println!("seed {seed}");
        let mut cluster = Cluster::new(seed, if seed % 3 == 0 { 5 } else { 3 });
        cluster.run(30_000, &FAULTS, true);
        cluster.run(3_000, &NO_FAULTS, true);

        let new_member = cluster.hosts.len() as u64 + 1;
        cluster.change(ChangeRequest::Add { address: format!("member-{new_member}:1") });
        cluster.run(1_000, &NO_FAULTS, true);
        if matches!(cluster.changes.pop(), Some(Response::Change { result: Ok(_), .. })) {
            cluster.join(new_member);
        }

        cluster.run(30_000, &FAULTS, true);
        cluster.heal_and_check();
    }
}
