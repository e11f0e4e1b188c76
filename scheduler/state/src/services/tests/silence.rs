//! Nodes that are silent for a while, alone or together.
//!
//! The instances of a lost node are replaced when its grace period ends. That takes 40 seconds, or up to 300
//! while several nodes, and at least half of all, are silent, which suggests a network fault. Waits of 39 and
//! 299 seconds stop just short of these limits.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - `partition(0)` marks the node `n0` as lost, and `cluster.node("n0")` connects it.
//! - `created()` counts all instances that the service has ever had.
//! - `run_for` takes seconds. `nodes()` lists each instance's node, so `[2, 1, 2]` means that instance 0 has
//!   moved to `n2`.

use berth_types::resources::CPU;

use super::*;

/// Deploys one instance on each node, and cuts the first `silent` nodes off.
fn partitioned(nodes: u32, silent: u32) -> World {
    let mut world = World::new(nodes, web("v1", nodes));
    (0..silent).for_each(|node| world.partition(node));
    world
}

#[test]
fn a_short_silence_replaces_nothing_however_often_it_recurs() {
    let mut world = World::new(3, web("v1", 3));
    let before = world.attempts();
    for _ in 0..3 {
        world.partition(0);
        assert_eq!(world.phases(), [Phase::Lost, Phase::Ready, Phase::Ready]);
        world.run_for(39);
        world.cluster.node("n0");
    }

    world.run_for(600);
    assert_eq!((world.attempts(), world.created()), (before, 3));
}

#[test]
fn lost_instances_are_replaced_together_when_the_grace_period_ends() {
    for (nodes, silent, grace) in [(2, 1, 40), (5, 2, 40), (4, 2, 300), (3, 2, 300)] {
        let mut world = partitioned(nodes, silent);
        world.run_for(grace - 1);
        assert_eq!(world.created(), u64::from(nodes), "{silent} of {nodes}");
        world.run_for(1);
        assert_eq!(world.status().ready, nodes, "{silent} of {nodes}");
    }
}

#[test]
fn nodes_that_return_one_by_one_keep_their_instances() {
    for seconds in [15, 100, 400] {
        let mut world = partitioned(3, 3);
        world.run_for(seconds);

        // `lead` is the wait after each return. Two silent nodes have the long grace period, and the last has
        // 40 seconds.
        for (node, lead) in [("n0", 60), ("n1", 30), ("n2", 600)] {
            world.cluster.node(node);
            world.run_for(lead);
        }
        assert_eq!((world.nodes(), world.created()), (vec![0, 1, 2], 3), "after {seconds} s");
    }
}

#[test]
fn a_node_that_does_not_return_with_the_others_gets_the_usual_grace_period() {
    let mut world = partitioned(3, 2);
    world.run_for(60);
    world.cluster.node("n1");
    world.run_for(40);
    assert_eq!(world.phases(), [Phase::Ready; 3]);
}

#[test]
fn a_flapping_node_does_not_extend_the_grace_period_of_another_forever() {
    let mut world = partitioned(3, 2);

    // Ten rounds of 30 seconds reach the limit of 300 for `n0`.
    for _ in 0..10 {
        world.cluster.node("n1");
        world.partition(1);
        world.run_for(30);
    }
    assert_eq!(world.nodes(), [2, 1, 2]);
}

#[test]
fn a_lone_survivor_that_flaps_starts_the_grace_periods_again_only_once() {
    let mut world = partitioned(3, 2);

    // The three rounds add up to 300 seconds since the first return of `n2`.
    for _ in 0..3 {
        world.partition(2);
        world.cluster.node("n2");
        world.run_for(100);
    }
    assert_eq!(world.nodes(), [2; 3]);
}

#[test]
fn a_new_node_does_not_receive_all_instances_after_a_long_partition() {
    let mut world = partitioned(3, 3);
    world.run_for(400);

    // The first node to connect starts all grace periods again.
    world.cluster.node("n3");
    world.run_for(299);
    assert_eq!(world.nodes(), [0, 1, 2]);
    world.run_for(1);
    assert_eq!(world.nodes(), [3; 3]);
}

#[test]
fn nodes_that_have_long_been_gone_do_not_slow_replacements() {
    let mut world = partitioned(4, 2);
    world.run_for(600);
    world.partition(2);
    world.run_for(40);
    assert_eq!(world.nodes(), [3; 4]);
}

/// Lets an hour pass without a leader, after which the next command is from a later term.
fn lose_leader_for_an_hour(world: &mut World) {
    world.cluster.advance();
    world.cluster.sleep(Millis::from_secs(3600));

    // The fixture always uses term 1, so lower the recorded term instead.
    world.cluster.state.tables.header.term -= 1;
    world.cluster.advance();
}

#[test]
fn time_without_a_leader_does_not_count() {
    // The short period starts again after each election. The long one has used 2 * 10 of its 300 seconds.
    for (silent, remaining) in [(1, 40), (2, 280)] {
        let mut world = partitioned(3, silent);
        for _ in 0..2 {
            world.run_for(10);
            lose_leader_for_an_hour(&mut world);
        }

        world.run_for(remaining - 1);
        assert_eq!(world.created(), 3, "{silent} silent");
        world.run_for(1);
        assert_eq!(world.status().ready, 3, "{silent} silent");
    }
}

#[test]
fn a_new_leader_does_not_expect_nodes_that_have_long_been_gone() {
    let mut world = partitioned(4, 2);
    world.run_for(600);
    lose_leader_for_an_hour(&mut world);

    world.partition(2);
    world.run_for(40);
    assert_eq!(world.nodes(), [3; 4]);
}

#[test]
fn a_drain_ends_the_grace_period() {
    let mut world = partitioned(3, 2);
    world.drain(0, None);
    world.run_for(0);
    assert_eq!(world.nodes(), [2, 1, 2]);
}

#[test]
fn a_replacement_that_has_begun_continues_when_more_nodes_are_lost() {
    let mut world = partitioned(3, 1);

    // The successor of instance 0 starts on `n1` but cannot become ready, so both are listed.
    world.is_backend_down = true;
    world.run_for(40);
    assert_eq!(world.nodes(), [0, 1, 1, 2]);

    world.partition(2);
    world.is_backend_down = false;
    world.run_for(0);
    assert_eq!(world.nodes(), [1, 1, 2]);
}

#[test]
fn a_shared_node_is_reported_only_while_another_has_room() {
    let shared = |world: &World| world.cluster.state.needlessly_shared_node(WEB, &world.status());
    assert_eq!(shared(&World::new(2, web("v1", 1))), None);

    let mut world = partitioned(2, 1);
    world.run_for(60);
    assert_eq!(shared(&world), None, "the other node is lost");

    // Both instances are now on `n1`. `n0` returns, but a task takes all of its CPU.
    let other = world.cluster.node("n0");
    let mut large = test_task("large", &[]);
    large.resources.insert(CPU.into(), 4 * web("v1", 1).tasks[0].resources[CPU]);
    let run = world.cluster.run(test_job("large", vec![large]));
    let attempt = world.cluster.place(world.cluster.task(run, 0, 0), other).unwrap();
    assert_eq!(shared(&world), None, "the other node is full");

    world.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(shared(&world), Some(NodeHandle(1)));
}
