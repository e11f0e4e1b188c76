//! Elections with slow disks and starved processes. All times are virtual milliseconds.
//!
//! Members double their election timeout (back off) when the cluster is too slow for it. Member IDs start at
//! 1, so `leader % 3 + 1` is a follower. A tick is 50 ms. An fsync of 5 ms is a healthy disk, and one of
//! 1,500 ms outlasts any election timeout without backoff.
//!
//! `cluster.run(ms, faults, load)` advances virtual time, with clients proposing entries if `load` is true.
//! `crash(member, ms)` cuts the power of a member for that long. `heal_and_check()` ends all faults, and
//! asserts that the members agree and have every acknowledged write.

use crate::config::{QUORUM_TIMEOUT_MAX, Settings};
use crate::driver::{Input, Response, Role};
use crate::membership::MemberId;
use crate::sim::cluster::{Cluster, FaultRates};

const NO_FAULTS: FaultRates = FaultRates { loss: 0, crash: 0, partition: 0, ignores_fsync: false };
const SEEDS: std::ops::Range<u64> = 0..6;
const NEVER: u64 = 1_000_000;
/// Upper bound on the duration of a failover without backoff. The longest randomized election timeout is 950
/// ms, and the rest allows for simulated round trips.
const FAST_FAILOVER_MS: u64 = 1_150;

/// Runs until the condition holds and returns the elapsed time.
#[track_caller]
fn run_until(cluster: &mut Cluster, limit: u64, load: bool, done: impl Fn(&mut Cluster) -> bool) -> u64 {
    let start = cluster.now;
    while !done(cluster) {
        assert!(cluster.now - start < limit, "condition not met after {limit} ms");
        cluster.run(5, &NO_FAULTS, load);
    }
    cluster.now - start
}

/// Waits up to `limit` milliseconds for a leader, and returns it with its term.
#[track_caller]
fn elect(cluster: &mut Cluster, limit: u64) -> (MemberId, u64) {
    run_until(cluster, limit, false, |cluster| cluster.leader().is_some());
    cluster.leader().unwrap()
}

/// Crashes the leader, and returns the time until its successor accepts writes.
fn fail_over(cluster: &mut Cluster) -> u64 {
    let (leader, _) = cluster.leader().unwrap();
    cluster.crash(leader, NEVER);
    let took = run_until(cluster, 30_000, false, |cluster| cluster.leader().is_some());
    cluster.hosts.get_mut(&leader).unwrap().restart_at = 0;
    took
}

fn timeouts(cluster: &mut Cluster) -> [u64; 3] {
    [1, 2, 3].map(|id| cluster.member(id).driver.election_timeout())
}

fn slow_cluster(seed: u64, members: u64, fsync_ms: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, members);
    (1..=members).for_each(|id| cluster.set_fsync_ms(id, fsync_ms));
    cluster
}

#[test]
fn slow_disks_elect_a_stable_leader() {
    for seed in SEEDS {
        for fsync_ms in [600, 1_500] {
            let mut cluster = slow_cluster(seed, if seed % 3 == 0 { 5 } else { 3 }, fsync_ms);
            let leader = elect(&mut cluster, 30_000);
            cluster.run(10_000, &NO_FAULTS, true);
            assert_eq!(cluster.leader(), Some(leader), "seed {seed}, {fsync_ms} ms");
            assert!(cluster.acked.len() > 200, "seed {seed}, {fsync_ms} ms: {}", cluster.acked.len());
        }
    }
}

#[test]
fn leader_keeps_term_and_serves_reads_when_disks_slow_down() {
    let mut cluster = slow_cluster(1, 3, 5);
    let (leader, term) = elect(&mut cluster, 5_000);
    (1..=3).for_each(|id| cluster.set_fsync_ms(id, 1_500));
    for request in 0..10 {
        cluster.member(leader).step(Input::Read { request });
        cluster.run(1_100, &NO_FAULTS, true);
        assert!(matches!(cluster.reads.pop(), Some(Response::Read { result: Ok(_), .. })));
    }
    assert_eq!(cluster.leader(), Some((leader, term)));
}

#[test]
fn failover_with_slow_disks_loses_no_writes() {
    for seed in SEEDS {
        let mut cluster = slow_cluster(seed, 3, 1_500);
        elect(&mut cluster, 30_000);
        cluster.run(5_000, &NO_FAULTS, true);
        fail_over(&mut cluster);
        (1..=3).for_each(|id| cluster.set_fsync_ms(id, 5));
        cluster.heal_and_check();
    }
}

#[test]
fn fast_candidate_backs_off_for_slow_voters() {
    for seed in SEEDS {
        let mut cluster = slow_cluster(seed, 3, 1_500);
        cluster.set_fsync_ms(1, 5);
        elect(&mut cluster, 30_000);
    }
}

#[test]
fn transfer_under_load_succeeds_with_slow_disks() {
    for seed in SEEDS {
        let mut cluster = slow_cluster(seed, 3, 1_500);
        let (leader, term) = elect(&mut cluster, 30_000);
        cluster.run(4_000, &NO_FAULTS, true);
        let target = leader % 3 + 1;
        cluster.member(leader).step(Input::Transfer { request: 1, to: Some(target) });
        run_until(&mut cluster, 15_000, true, |cluster| cluster.leader() == Some((target, term + 1)));
    }
}

#[test]
fn aborts_transfer_to_crashed_member() {
    let mut cluster = slow_cluster(1, 3, 5);
    let (leader, term) = elect(&mut cluster, 5_000);
    let target = leader % 3 + 1;
    cluster.crash(target, NEVER);
    cluster.member(leader).step(Input::Transfer { request: 1, to: Some(target) });
    cluster.run(100, &NO_FAULTS, false);
    assert!(cluster.member(leader).status().transferring);
    run_until(&mut cluster, 1_000, false, |cluster| !cluster.member(leader).status().transferring);
    assert_eq!(cluster.leader(), Some((leader, term)));
}

#[test]
fn follower_with_stalled_disk_is_not_live() {
    let mut cluster = slow_cluster(1, 3, 5);
    let (leader, _) = elect(&mut cluster, 5_000);
    let follower = leader % 3 + 1;
    cluster.set_fsync_ms(follower, NEVER);
    cluster.run(3_000, &NO_FAULTS, true);
    assert!(cluster.member(leader).driver.is_live(follower));
    run_until(&mut cluster, 5_000, true, |cluster| !cluster.member(leader).driver.is_live(follower));
}

/// Returns a cluster whose members process messages for only 50 ms out of every 1.5 s.
fn starved_cluster(seed: u64) -> Cluster {
    let mut cluster = slow_cluster(seed, 3, 5);
    cluster.starved_ms = 1_500;
    cluster.run(60_000, &NO_FAULTS, false);
    cluster
}

#[test]
fn starved_members_accept_writes() {
    for seed in SEEDS {
        let mut cluster = starved_cluster(seed);
        run_until(&mut cluster, 60_000, true, |cluster| cluster.acked.len() > 200);
    }
}

#[test]
fn timeout_recovers_after_slow_period() {
    let configured = u64::from(Settings::default().election_ticks);
    let mut failovers = Vec::new();
    for seed in SEEDS {
        let mut cluster = starved_cluster(seed);
        assert!(timeouts(&mut cluster).iter().any(|timeout| *timeout > configured), "seed {seed}");
        cluster.starved_ms = 0;
        run_until(&mut cluster, 45_000, false, |cluster| {
            cluster.leader().is_some() && timeouts(cluster) == [configured; 3]
        });
        failovers.push(fail_over(&mut cluster));

        // Nothing is written after the disks become fast again, so the last measured write latency is still
        // the slow one.
        let mut cluster = slow_cluster(seed, 3, 1_500);
        elect(&mut cluster, 30_000);
        cluster.run(10_000, &NO_FAULTS, false);
        (1..=3).for_each(|id| cluster.set_fsync_ms(id, 5));
        failovers.push(fail_over(&mut cluster));
    }
    assert_mostly_fast(&failovers);
}

#[test]
fn repeated_leader_crashes_do_not_slow_failover() {
    let mut cluster = slow_cluster(1, 3, 5);
    elect(&mut cluster, 5_000);
    let failovers: Vec<u64> = (0..12)
        .map(|_| {
            cluster.run(1_500, &NO_FAULTS, false);
            fail_over(&mut cluster)
        })
        .collect();
    assert_mostly_fast(&failovers);
}

/// Asserts that at least three quarters of the failovers were fast. A few may be slow even without backoff,
/// because a split vote needs a second election.
#[track_caller]
fn assert_mostly_fast(failovers: &[u64]) {
    let slow = failovers.iter().filter(|took| **took > FAST_FAILOVER_MS).count();
    assert!(slow <= failovers.len() / 4, "{failovers:?}");
}

#[test]
fn member_without_quorum_stops_backing_off() {
    let mut cluster = slow_cluster(1, 3, 5);
    let (leader, _) = elect(&mut cluster, 5_000);
    let survivor = leader % 3 + 1;
    let before = cluster.member(survivor).driver.election_timeout();
    (1..=3).filter(|id| *id != survivor).for_each(|id| cluster.crash(id, NEVER));
    cluster.run(30_000, &NO_FAULTS, false);
    assert_eq!(cluster.member(survivor).driver.election_timeout(), before);
}

/// Returns a cluster and its leader. The leader's election timeout is at maximum backoff, and its followers
/// have just crashed.
fn isolated_leader() -> (Cluster, MemberId) {
    let mut cluster = slow_cluster(1, 3, 5);
    let (leader, _) = elect(&mut cluster, 5_000);
    cluster.member(leader).driver.election.backoff = super::BACKOFF_MAX;
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.crash(id, NEVER));
    (cluster, leader)
}

#[test]
fn isolated_leader_steps_down_despite_backoff() {
    let (mut cluster, leader) = isolated_leader();
    let limit = u64::try_from(QUORUM_TIMEOUT_MAX.as_millis()).unwrap() + 50;
    let took =
        run_until(&mut cluster, limit, false, |cluster| cluster.member(leader).status().role != Role::Leader);
    assert!(took > 2_000, "the quorum timeout should back off too: {took} ms");
}

/// 80 missed ticks are 4 s, which exceeds the quorum timeout of at most 3 s. The resumed leader gets one
/// second to reach a quorum, and the test allows one more tick.
#[test]
fn suspended_isolated_leader_steps_down_after_resume_grace() {
    let (mut cluster, leader) = isolated_leader();
    cluster.run(100, &NO_FAULTS, false);
    cluster.member(leader).step(Input::TicksMissed { ticks: 80 });
    run_until(&mut cluster, 1_050, false, |cluster| cluster.member(leader).status().role != Role::Leader);
}

/// Nine rounds of 400 ms exceed the quorum timeout of at most 3 s, although only nine ticks are executed.
#[test]
fn starved_isolated_leader_steps_down_by_elapsed_time() {
    let (mut cluster, leader) = isolated_leader();
    // Simulate a driver that runs only every 400 ms, so it executes one in eight 50 ms ticks.
    for _ in 0..9 {
        cluster.member(leader).step(Input::TicksMissed { ticks: 7 });
        cluster.run(50, &NO_FAULTS, false);
    }
    assert_ne!(cluster.member(leader).status().role, Role::Leader);
}

#[test]
fn member_that_sends_but_receives_nothing_is_not_healthy() {
    let mut cluster = slow_cluster(1, 3, 5);
    let (leader, _) = elect(&mut cluster, 5_000);
    let moved = leader % 3 + 1;
    let progress = |cluster: &mut Cluster| cluster.member(leader).status().peers.get(&moved).copied();
    run_until(&mut cluster, 2_000, true, |cluster| progress(cluster).is_some_and(|peer| peer.healthy));
    cluster.lost = Some(Box::new(move |message| message.to == moved));
    cluster.run(3_000, &NO_FAULTS, true);
    for _ in 0..20 {
        cluster.run(250, &NO_FAULTS, true);
        assert!(progress(&mut cluster).is_some_and(|peer| !peer.live && !peer.healthy));
    }
}

/// A follower is unhealthy once its log has been behind for 15 s without advancing. Here it receives
/// heartbeats, but no entries.
#[test]
fn member_that_responds_is_not_healthy_while_its_log_is_stuck() {
    let mut cluster = slow_cluster(1, 3, 5);
    let (leader, _) = elect(&mut cluster, 5_000);
    let stuck = leader % 3 + 1;
    let progress = |cluster: &mut Cluster| cluster.member(leader).status().peers[&stuck];

    cluster.run(20_000, &NO_FAULTS, false);
    assert!(progress(&mut cluster).healthy, "an idle log need not advance");

    // The member still gets heartbeats, but no log entries.
    cluster.lost = Some(Box::new(move |message| message.to == stuck && !message.entries.is_empty()));
    cluster.propose();
    run_until(&mut cluster, 20_000, false, |cluster| !progress(cluster).healthy);
    assert!(progress(&mut cluster).live);

    cluster.lost = None;
    run_until(&mut cluster, 3_000, true, |cluster| progress(cluster).healthy);
}
