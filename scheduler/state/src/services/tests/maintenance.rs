//! Repairs, updates and scaling while a node is out of service.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - The version `exits` crashes at once, and `hangs` never becomes ready.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - `extremes` is (fewest ready instances, most live instances) since the first deployment.
//! - `nodes()`, `labels()` and `phases()` list the node number, version and phase of the instances.
//! - `with_volume` gives each instance a volume, which ties it to its node.
//! - The budget of an update is `max_parallel`: how many instances it may replace at once.
//! - Waits of 90 seconds outlast both the grace period of a lost node (40) and the time after which an
//!   unready instance is replaced (60).

use berth_types::reason::FailureSource;
use berth_types::resources::CPU;

use super::leader::with_leader;
use super::*;
use crate::services::Hold;

const CRASH: EndReason = EndReason::FailedExit(1);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Outage {
    Drained,
    /// The node keeps its instances, but takes no new work.
    Cordoned,
    Lost,
    /// Every instance on the node crashes.
    Bad,
}

const OUTAGES: [Outage; 4] = [Outage::Drained, Outage::Cordoned, Outage::Lost, Outage::Bad];

/// Three instances that need a node each, so that the one on the affected node has nowhere to go.
fn distinct(label: &str) -> JobSpec {
    let mut spec = web(label, 3);
    spec.tasks[0].one_per_node = true;
    spec
}

/// Deploys a service on three nodes, and takes the first one out of service.
fn during(outage: Outage, spec: JobSpec) -> World {
    let mut world = World::new(3, spec);
    match outage {
        Outage::Drained => world.drain(0, None),
        Outage::Cordoned => world.cordon(0),
        Outage::Lost => world.partition(0),
        Outage::Bad => world.bad_node = Some(NodeHandle(0)),
    }
    world.run_for(90);
    world
}

/// Returns the labels of the ready instances on the other nodes.
fn serving(world: &World) -> Vec<String> {
    let instances = world.status().instances;
    let ready =
        instances.iter().filter(|instance| instance.is_ready() && instance.node != Some(NodeHandle(0)));
    ready.map(|instance| world.label(instance.run)).collect()
}

#[test]
fn a_hung_instance_is_replaced_during_any_outage() {
    for outage in OUTAGES {
        for spec in [distinct("v1"), with_volume(distinct("v1"))] {
            let mut world = during(outage, spec);
            let hung = *world.attempts().last().unwrap();
            world.set_ready(hung, false);
            world.run_for(90);
            assert!(!world.attempts().contains(&hung) && serving(&world).len() == 2, "{outage:?}");
            assert!(world.status().at_rest || outage == Outage::Bad, "{outage:?}");
        }
    }
}

#[test]
fn a_service_without_volumes_is_updated_during_any_outage() {
    for outage in OUTAGES {
        for overlap in [true, false] {
            let spec = |label| with(with_leader(distinct(label)), |service| service.update.overlap = overlap);
            let mut world = during(outage, spec("v1"));
            for (label, state) in [("v2", RolloutState::Done), ("exits", RolloutState::Reverted)] {
                world.apply(spec(label));
                world.run_for(120);
                assert_eq!(
                    (world.rollout(), serving(&world)),
                    (state, vec!["v2".to_owned(); 2]),
                    "{outage:?} {overlap}"
                );
            }

            // At least two instances stay ready if successors overlap with their predecessors, and otherwise
            // one.
            assert!(world.extremes.0 > u32::from(overlap), "{outage:?} {overlap}");
        }
    }
}

#[test]
fn a_canary_is_not_the_index_that_waits_for_a_node() {
    let mut world = during(Outage::Drained, distinct("v1"));
    world.deploy(with(distinct("v2"), |service| service.update.canary = 1));
    assert_eq!(world.rollout(), RolloutState::Canary);
    assert_eq!(serving(&world), ["v2", "v1"]);
}

#[test]
fn an_outage_does_not_excuse_a_version_that_fits_nowhere() {
    let spec = |label| with(distinct(label), |service| service.update.overlap = false);
    let mut world = during(Outage::Drained, spec("v1"));

    // Eight times a quarter of a node fits nowhere. One of the two serving instances stops for it, and
    // returns with the revert.
    let mut huge = spec("v2");
    *huge.tasks[0].resources.get_mut(CPU).unwrap() *= 8;
    world.deploy(huge);
    assert_eq!((world.rollout(), world.extremes.0, serving(&world).len()), (RolloutState::Reverted, 1, 2));
}

#[test]
fn an_update_with_volumes_waits_for_an_absent_instance_unless_its_budget_is_raised() {
    let spec = |label| with(with_volume(distinct(label)), |service| service.update.auto_revert = true);
    for outage in [Outage::Drained, Outage::Lost] {
        let mut world = during(outage, spec("v1"));

        // The absent instance uses up the budget of one, so the other two stay untouched.
        world.deploy(spec("v2"));
        assert_eq!((world.rollout(), world.extremes.0), (RolloutState::Rolling, 2), "{outage:?}");
        assert_eq!(world.status().instances[1].hold, Some(Hold::Unavailable(1)));

        // A budget of two lets them be replaced one at a time.
        world.deploy(with(spec("v2"), |service| service.update.max_parallel = 2));
        assert_eq!((world.rollout(), world.extremes.0), (RolloutState::Done, 1), "{outage:?}");
        assert_eq!(serving(&world), ["v2"; 2]);
    }
}

/// Two of the three instances have their volumes on `n0`. They cannot move, and only one may be down, so the
/// drain needs a deadline.
#[test]
fn a_drain_that_could_never_finish_is_rejected() {
    let mut world = World::new(2, with_volume(web("v1", 3)));
    let drain = Some(DrainRequest { stop_after: None, force: false });
    let reply = world.cluster.execute(Command::DrainNode { node: "n0".into(), drain });
    assert!(
        matches!(&reply, Reply::Rejected(error) if error.to_string().contains("--deadline")),
        "{reply:?}"
    );
    world.drain(0, Some(Millis::from_secs(5)));
    world.run_for(5);
    assert_eq!(world.nodes(), [1]);
}

#[test]
fn an_instance_restarts_and_is_updated_in_place_on_a_cordoned_node() {
    let mut world = during(Outage::Cordoned, with_volume(web("v1", 3)));
    world.cluster.end(world.attempts()[0], CRASH);
    world.run_for(1);
    assert_eq!(world.nodes(), [0, 1, 2]);
    world.deploy(with_volume(web("v2", 3)));
    assert_eq!((world.nodes(), world.status().updated), (vec![0, 1, 2], 3));
}

#[test]
fn scaling_down_keeps_the_ready_instances() {
    for outage in [Outage::Drained, Outage::Lost, Outage::Bad] {
        let mut world = during(outage, with_volume(distinct("v1")));
        world.control(ServiceAction::Scale { replicas: 2 });
        assert_eq!(world.status().ready, 2, "{outage:?}");
        world.deploy(with(with_volume(distinct("v1")), |service| service.replicas = Replicas::Fixed(1)));
        assert_eq!((world.extremes.0, world.status().at_rest), (1, true), "{outage:?}");
    }
}

#[test]
fn scaling_down_keeps_the_leader_and_comes_back_to_its_volume() {
    let mut world = World::new(3, with_leader(with_volume(web("v1", 3))));

    // The fixture elects the oldest attempt, so restarting instances 0 and 1 makes instance 2 the leader.
    for index in 0..2 {
        world.cluster.end(world.attempts()[index], CRASH);
        world.run_for(60);
    }
    for (replicas, indexes) in [(2, vec![0, 2]), (0, vec![]), (1, vec![2]), (4, vec![0, 1, 2, 3])] {
        world.control(ServiceAction::Scale { replicas });
        world.run_for(60);
        assert_eq!(world.indexes(), indexes);
    }
}

#[test]
fn neither_a_rollback_nor_a_revert_changes_the_scale() {
    let mut world = World::new(3, web("v1", 1));
    world.deploy(web("v2", 2));
    world.control(ServiceAction::Rollback { version: None });
    world.run_for(60);
    assert_eq!(world.labels(), ["v1"; 2]);
    world.deploy(web("exits", 3));
    assert_eq!(world.labels(), ["v1"; 3]);
}

#[test]
fn slow_crashes_do_not_free_the_budget() {
    let spec = |label| with(web(label, 3), |service| service.update.overlap = false);
    let mut world = during(Outage::Drained, spec("v1"));
    world.apply(spec("hangs"));

    // Three consecutive crashes fail the update. Meanwhile, it must not stop a second instance.
    for _ in 0..3 {
        world.run_for(20);
        let starting =
            world.status().instances.into_iter().find(|instance| instance.phase == Phase::Starting);
        world.cluster.end(starting.unwrap().attempt.unwrap(), CRASH);
    }
    world.run_for(60);
    assert_eq!((world.rollout(), world.extremes.0), (RolloutState::Reverted, 2));
}

#[test]
fn a_bad_version_is_reverted_although_it_began_as_a_repair() {
    let mut world = World::new(1, web("v1", 1));
    let before = world.attempts();
    world.set_ready(before[0], false);
    world.apply(web("exits", 1));
    world.set_ready(before[0], true);
    world.run_for(60);
    assert_eq!((world.rollout(), world.attempts()), (RolloutState::Reverted, before));
}

#[test]
fn an_oversized_version_does_not_lose_the_place_on_a_cordoned_node() {
    let mut world = during(Outage::Cordoned, with_volume(web("v1", 1)));
    let mut huge = with_volume(web("v2", 1));
    *huge.tasks[0].resources.get_mut(CPU).unwrap() *= 8;
    world.deploy(huge);
    assert_eq!(world.rollout(), RolloutState::Paused);
    world.deploy(with_volume(web("v1", 1)));
    assert_eq!(world.phases(), [Phase::Ready]);
}

#[test]
fn instance_tries_its_node_again_if_all_others_are_taken() {
    let mut world = World::new(3, distinct("v1"));
    let reason = EndReason::StartFailed("cannot pull the image".into());
    world.cluster.end_with_source(world.attempts()[0], reason, FailureSource::MissingProgram);

    // It must not wait for one of the other nodes, which never become free.
    assert_eq!(world.status().instances[0].crashes, 1);
    world.run_for(60);
    assert_eq!(world.phases(), [Phase::Ready; 3]);
}
