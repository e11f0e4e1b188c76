//! The order in which the instances of a service with a leader are replaced.
//!
//! The leader is the instance that holds a lock. It is replaced last, so that a rollout causes only one
//! election. `elections` includes the first one, at deployment.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - `created()` counts all instances that the service has ever had.
//! - `extremes` is (fewest ready instances, most live instances) since the first deployment.
//! - `nodes()`, `labels()` and `phases()` list the node number, version and phase of the instances.
//! - `drain(node, deadline)` asks for a node to be emptied.
//! - No instance becomes ready while `is_backend_down` is set.

use berth_types::command::reply::Rejection;
use berth_types::encoding::Bytes;
use berth_types::job_spec::Leader;
use berth_types::kv::{KvOutcome, KvWrite, Put, PutCondition, SessionOptions, TTL_MAX};
use berth_types::model::Leadership;

use super::*;

const LOCK: &str = "elected";

pub(super) fn with_leader(spec: JobSpec) -> JobSpec {
    with(spec, |service| service.leader = Some(Leader { lock: LOCK.into(), ..Leader::default() }))
}

/// If the lock is free, gives it to the worst candidate, which is the oldest attempt, and returns true.
pub(super) fn elect(world: &mut World) -> bool {
    let state = &world.cluster.state;
    let is_vacant = state.spec(state.job(WEB).spec).leader().is_some_and(|leader| leader.lock == LOCK)
        && state.kv_entry(WEB, LOCK).is_none();
    let Some(attempt) = is_vacant.then(|| world.attempts().into_iter().min()).flatten() else { return false };
    let restarts = world.cluster.state.exits(attempt);
    let mut write =
        |write| world.cluster.execute(Command::WriteKv { attempt, write, requested_ms: 0, restarts });
    let options = SessionOptions { name: String::new(), ttl: TTL_MAX, delete_keys: true };
    let Reply::Kv(KvOutcome::SessionCreated(session)) = write(KvWrite::CreateSession(options)) else {
        return false;
    };
    let condition = Some(PutCondition::Acquire(session));
    let put = Put { key: LOCK.into(), value: Bytes("me".into()), flags: 0, condition };
    write(KvWrite::Put(put)) == Reply::Kv(KvOutcome::Applied)
}

fn leadership(world: &World) -> Leadership {
    world.cluster.state.service(WEB).unwrap().leadership
}

/// A service with a leader and three instances, each with a volume.
fn database(label: &str) -> JobSpec {
    with_leader(with_volume(web(label, 3)))
}

#[test]
fn updates_and_restarts_move_the_leader_once() {
    for (overlap, max_parallel) in [(false, 1), (false, 3), (true, 1), (true, 3)] {
        let update = UpdatePolicy { overlap, max_parallel, ..UpdatePolicy::default() };
        let spec = |label| with(with_leader(web(label, 3)), |service| service.update = update);
        let mut world = World::new(3, spec("v1"));

        // The deployment, the update and the restart each add three instances and one election.
        world.deploy(spec("v2"));
        assert_eq!((world.created(), leadership(&world).elections), (6, 2), "{update:?}");
        world.control(ServiceAction::Restart { index: None });
        world.run_for(600);
        assert_eq!((world.created(), leadership(&world).elections), (9, 3), "{update:?}");
        assert!(world.extremes.0 >= 1, "{update:?}");
    }
}

#[test]
fn a_bad_version_never_reaches_the_leader() {
    let mut world = World::new(3, database("v1"));
    // Broken instances are replaced without budget.
    world.is_backend_down = true;
    for attempt in world.attempts().split_off(1) {
        world.cluster.end(attempt, EndReason::FailedExit(1));
    }
    let before = leadership(&world);
    for label in ["v2", "v3"] {
        world.apply(with(database(label), |service| service.update.max_parallel = 3));
        world.set_ready(before.holder.unwrap(), false);
        world.run_for(20);
        world.set_ready(before.holder.unwrap(), true);
        world.run_for(400);
        assert_eq!((world.rollout(), leadership(&world)), (RolloutState::Paused, before));
    }
}

#[test]
fn the_leader_is_not_a_canary_and_an_election_adds_none() {
    let canary = |label| with(database(label), |service| service.update.canary = 1);
    let mut world = World::new(3, database("v1"));
    world.deploy(canary("v2"));
    assert_eq!(world.labels(), ["v1", "v2", "v1"]);
    // Each instance leads in turn.
    for _ in 0..3 {
        let holder = leadership(&world).holder.unwrap();
        world.cluster.end(holder, EndReason::FailedExit(1));
        world.run_for(120);
        assert_eq!(world.labels(), ["v1", "v2", "v1"]);
    }
    world.control(ServiceAction::Promote { version: None });
    world.run_for(600);

    // One election at deployment, three after the failures, and one for the update.
    assert_eq!((world.rollout(), leadership(&world).elections), (RolloutState::Done, 5));
}

#[test]
fn drains_move_the_leader_last() {
    let mut world = World::new(3, with_leader(web("v1", 3)));
    world.cluster.node("n3");
    for node in [2, 0, 1] {
        world.drain(node, None);
    }
    world.run_for(600);

    // All three instances are on the new node, after one further election.
    assert_eq!((world.nodes(), leadership(&world).elections), (vec![3; 3], 2));
}

#[test]
fn recycling_by_age_moves_the_leader_once_per_period() {
    let age = Some(Millis::from_secs(10_000));
    let mut world = World::new(3, with(database("v1"), |service| service.recycle.age = age));

    // With jitter, a period lasts 10,000 to 11,000 seconds, so four pass. That makes five generations of
    // three instances.
    world.run_for(48_000);
    assert_eq!((world.created(), leadership(&world).elections), (15, 5));
}

#[test]
fn continuous_recycling_does_not_hold_up_the_update_of_the_leader() {
    let mut world = World::new(3, with_leader(web("v1", 4)));
    world.apply(with(with_leader(web("v2", 4)), |service| {
        service.recycle.age = Some(Millis::from_secs(1));
        service.update.max_parallel = 2;
    }));
    world.run_for(45);
    assert_eq!(world.rollout(), RolloutState::Done);
}

#[test]
fn a_leader_that_is_abandoned_on_a_lost_node_loses_its_address() {
    let mut world = World::new(3, with_leader(web("v1", 2)));
    let before = leadership(&world);
    world.partition(0);
    world.run_for(60);
    let after = leadership(&world);
    assert!(before.holder.is_some() && after.holder.is_none() && after.since > before.since, "{after:?}");
}

#[test]
fn the_lock_can_change_only_while_it_is_free() {
    let mut world = World::new(3, with_leader(web("v1", 2)));
    let leader = Leader { lock: "other".into(), ..Leader::default() };
    let spec = with(web("v1", 2), |service| service.leader = Some(leader));
    let reply = world.cluster.execute(submit(spec.clone(), None));
    assert!(matches!(reply, Reply::Rejected(Rejection::Invalid(_))), "{reply:?}");
    let holder = leadership(&world).holder.unwrap();
    world.cluster.end(holder, EndReason::FailedExit(1));
    world.apply(spec);
}
