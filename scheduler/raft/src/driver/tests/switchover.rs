//! Tests of a switchover, in which the standbys (non-voting members at a second site) become the voters.
//!
//! With sites of three, members 1 to 3 start as voters and 4 to 6 as standbys.
//!
//! `cluster.run(ms, faults, load)` advances virtual time, with clients proposing entries if `load` is true.
//! `crash(member, ms)` cuts the power of a member for that long. `heal_and_check()` ends all faults, and
//! asserts that the members agree and have every acknowledged write.

use super::{FAULTS, NO_FAULTS, seed_count};
use crate::driver::{ChangeError, ChangeRequest, Response};
use crate::membership::MemberId;
use crate::sim::cluster::Cluster;

/// Returns a cluster with `size` voters, followed by as many standbys.
fn two_sites(seed: u64, size: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, size);
    cluster.run(3_000, &NO_FAULTS, true);
    for id in size + 1..=2 * size {
        let address = format!("member-{id}:1");
        assert_eq!(request(&mut cluster, ChangeRequest::AddStandby { address }), Ok(()));
        cluster.join(id);
        cluster.run(3_000, &NO_FAULTS, false);
    }
    cluster
}

fn request(cluster: &mut Cluster, change: ChangeRequest) -> Result<(), ChangeError> {
    cluster.change(change);
    // Simulated disks stall now and then, even without faults.
    for _ in 0..25 {
        cluster.run(200, &NO_FAULTS, true);
        if let Some(Response::Change { result, .. }) = cluster.changes.pop() {
            return result.map(drop);
        }
    }
    panic!("no response to the membership change");
}

fn switch_over(cluster: &mut Cluster, to: &[MemberId]) -> Result<(), ChangeError> {
    request(cluster, ChangeRequest::SwitchOver { to: to.iter().copied().collect() })
}

fn voters(cluster: &mut Cluster) -> Vec<MemberId> {
    let (leader, _) = cluster.leader().unwrap();
    cluster.member(leader).status().membership.voters().collect()
}

#[test]
fn commits_continue_without_the_standbys() {
    let mut cluster = two_sites(1, 3);
    assert_eq!(voters(&mut cluster), [1, 2, 3]);
    (4..=6).for_each(|id| cluster.crash(id, 60_000));
    cluster.run(2_000, &NO_FAULTS, false);
    let before = cluster.acked.len();
    assert_eq!(switch_over(&mut cluster, &[4, 5, 6]), Err(ChangeError::NotCaughtUp { id: 4 }));
    assert_eq!(switch_over(&mut cluster, &[9]), Err(ChangeError::NoSuchMember { id: 9 }));
    assert_eq!(switch_over(&mut cluster, &[]), Err(ChangeError::NoActiveMember));
    assert!(cluster.acked.len() > before);
}

#[test]
fn only_whole_sites_switch_over() {
    let mut cluster = two_sites(1, 3);
    for to in [&[4, 5][..], &[3, 4, 5], &[1, 2, 3, 4, 5, 6]] {
        assert_eq!(switch_over(&mut cluster, to), Err(ChangeError::NotTheStandbys));
    }
    assert_eq!(request(&mut cluster, ChangeRequest::Remove { id: 6 }), Ok(()));
    assert_eq!(switch_over(&mut cluster, &[4, 5]), Ok(()));
}

#[test]
fn completes_after_a_leader_crash_at_any_step() {
    for seed in 0..seed_count(3, 6, 300) {
        println!("seed {seed}");
        let size = if seed % 3 == 0 { 1 } else { 3 };
        let mut cluster = two_sites(seed, size);
        let to = Vec::from_iter(size + 1..=2 * size);
        assert_eq!(switch_over(&mut cluster, &to), Ok(()));

        // Spread the crashes over 0.8 to 2 s into the switchover, so that the seeds hit different steps.
        cluster.run(800 + seed * 130 % 1_210, &NO_FAULTS, true);
        if let Some((leader, _)) = cluster.leader() {
            cluster.crash(leader, 2_000);
        }
        cluster.run(5_000, &FAULTS, true);
        cluster.heal_and_check();
        assert_eq!(voters(&mut cluster), to);
    }
}

/// Only member 4 survives to be promoted, so the switchover stops before it demotes anyone.
#[test]
fn former_voters_stay_if_the_new_site_fails_and_the_switchover_can_be_reversed() {
    let mut cluster = two_sites(2, 3);
    assert_eq!(switch_over(&mut cluster, &[4, 5, 6]), Ok(()));
    (5..=6).for_each(|id| cluster.crash(id, 60_000));
    cluster.run(5_000, &NO_FAULTS, true);
    assert_eq!(voters(&mut cluster), [1, 2, 3, 4]);
    assert_eq!(switch_over(&mut cluster, &[1, 2, 3]), Ok(()));
    cluster.heal_and_check();
    assert_eq!(voters(&mut cluster), [1, 2, 3]);
}
