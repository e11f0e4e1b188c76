//! Crashes, failed health checks, lost nodes and restores.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - `extremes` is (fewest ready instances, most live instances) since the first deployment.
//! - `nodes()`, `labels()` and `phases()` list the node number, version and phase of the instances.
//! - `partition(0)` marks the node `n0` as lost, and `cluster.node("n0")` connects it.
//! - `with_volume` gives each instance a volume, which ties it to its node.
//! - No instance becomes ready while `is_backend_down` is set.
//! - `crash(attempt, code)` reports an exit after which the node restarts the process within the same
//!   attempt. The backoff begins at 1 second, and 30 seconds outlast any.
//! - An instance is replaced after failing its health checks for 60 seconds.

use berth_types::assignment::Intent;
use berth_types::command::{RecoveredAttempt, RecoveredAttempts};
use berth_types::id::TenantHandle;

use super::*;
use crate::runs::assignment;
use crate::services::attempts::last_exit;
use crate::testing::Fixture;

#[test]
fn a_crash_loop_is_reported_once_and_does_not_grow_the_state() {
    let mut world = World::new(1, web("v1", 1));
    for code in 1..=100 {
        world.crash(world.attempts()[0], code);
        world.run_for(30);
    }
    let state = &world.cluster.state;
    let instance = world.status().instances.remove(0);
    assert_eq!((state.tables.attempts().len(), instance.restarts), (1, 100));
    assert_eq!(last_exit(state, instance.run), Some(&EndReason::FailedExit(100)));
    assert!(matches!(world.notifications()[..], [NotificationEvent::CrashLoop { index: 0, .. }]));

    // Being ready for 60 seconds ends the crash loop, and resets the backoff.
    world.run_for(60);
    assert_eq!(world.notifications()[1..], [NotificationEvent::CrashLoopEnded]);
    world.crash(world.attempts()[0], 0);
    assert_eq!(world.phases(), [Phase::Backoff]);
    world.run_for(1);
    assert_eq!(world.phases(), [Phase::Ready]);
}

#[test]
fn an_instance_that_cannot_start_retains_ten_attempts() {
    let mut world = World::new(1, web("v1", 1));
    for _ in 0..15 {
        world.cluster.end(world.attempts()[0], EndReason::StartFailed("no such user".into()));
        world.run_for(30);
    }
    assert_eq!((world.cluster.state.tables.attempts().len(), world.status().instances[0].crashes), (10, 15));
}

#[test]
fn the_second_crash_ends_an_attempt_only_if_it_can_move() {
    // The instance moves only if there is another node, and no volume holds it.
    for (nodes, spec, moves) in
        [(2, web("v1", 1), true), (1, web("v1", 1), false), (2, with_volume(web("v1", 1)), false)]
    {
        let mut world = World::new(nodes, spec);
        let attempt = world.attempts()[0];
        for _ in 0..2 {
            assert_eq!(world.attempts(), [attempt]);
            world.crash(attempt, 1);
            world.run_for(5);
        }

        let instance = world.status().instances.remove(0);
        assert_eq!(instance.attempt != Some(attempt), moves);
        assert_eq!((instance.phase, instance.crashes, instance.restarts), (Phase::Ready, 2, 2));
    }
}

#[test]
fn crashes_during_an_outage_are_counted_and_stop_no_ready_instance() {
    let mut world = World::new(2, web("v1", 1));
    let attempt = world.attempts()[0];
    let crashes = Crashes { total: 9, consecutive: 3, last: ProcessExit::OutOfMemory, in_backoff: false };
    world.report(attempt, HealthStatus { ready: true, crashes: Some(crashes), ..HealthStatus::default() });

    let instance = world.status().instances.remove(0);
    assert_eq!((instance.phase, instance.crashes, instance.restarts), (Phase::Ready, 3, 9));
    assert_eq!(
        world.cluster.state.last_instance_failure(instance.run),
        Some((attempt, &EndReason::OomKilled))
    );
}

#[test]
fn capacity_is_kept_across_a_crash_and_an_update() {
    let mut world = World::new(2, with_volume(web("v1", 1)));
    let kept = |world: &World| {
        world.cluster.state.kept_nodes(world.cluster.step(world.status().instances[0].run, 0)).to_vec()
    };
    world.cluster.end(world.attempts()[0], EndReason::FailedExit(1));
    assert_eq!(kept(&world), [NodeHandle(0)]);
    world.run_for(60);
    world.apply(with_volume(web("v2", 1)));
    assert_eq!(world.phases(), [Phase::Draining, Phase::Waiting]);
    world.cluster.end(world.attempts()[0], EndReason::Succeeded);
    assert_eq!(kept(&world), [NodeHandle(0)]);
}

#[test]
fn failed_checks_stop_an_instance_only_if_a_new_one_does_better() {
    let mut world = World::new(3, web("v1", 5));
    let before = world.attempts();

    // All 5 instances fail, and so do their 5 successors, which makes 10 live at once. The originals recover
    // and stay.
    world.is_backend_down = true;
    before.iter().for_each(|attempt| world.set_ready(*attempt, false));
    world.run_for(900);
    world.is_backend_down = false;
    before.iter().for_each(|attempt| world.set_ready(*attempt, true));
    world.run_for(60);
    assert_eq!((&world.attempts(), world.extremes.1), (&before, 10));

    // A single failing instance is replaced, but not before its 60 seconds are over.
    world.set_ready(before[0], false);
    world.run_for(59);
    assert_eq!(world.attempts(), before);
    world.run_for(600);
    assert_eq!((world.status().ready, &world.attempts()[1..]), (5, &before[1..]));
}

#[test]
fn a_successor_survives_the_crash_of_its_predecessor() {
    let mut world = World::new(2, web("v1", 1));

    // Draining node 0 starts a successor beside the old instance.
    world.drain(0, None);
    world.run_for(1);
    assert_eq!(world.phases(), [Phase::Ready; 2]);
    let before = world.attempts();
    world.crash(before[0], 1);
    world.run_for(60);
    assert_eq!((world.attempts(), world.extremes), (vec![before[1]], (1, 2)));
}

#[test]
fn briefly_failed_checks_do_not_let_an_update_stop_every_instance() {
    let mut world = World::new(3, with_volume(web("v1", 3)));
    let before = world.attempts();
    world.is_backend_down = true;
    world.apply(with_volume(web("v2", 3)));
    before[1..].iter().for_each(|attempt| world.set_ready(*attempt, false));

    // The old instances are protected until they have been unready for 60 seconds.
    world.run_for(59);
    assert_eq!(world.labels(), ["v2", "v1", "v1"]);
    world.run_for(2);
    assert_eq!(world.labels(), ["v2"; 3]);
}

#[test]
fn a_lost_instance_yields_its_quota_unless_all_nodes_are_lost() {
    let mut world = World::new(2, web("v1", 2));

    // Limit the tenant to its two running instances. Reloading the state rebuilds the indexes after this
    // direct edit.
    Fixture(&mut world.cluster.state.tables)
        .tenants()
        .update(&TenantHandle(0), |tenant| tenant.policy.running_max = Some(2));
    world.cluster.restore();
    let before = world.attempts();
    world.partition(0);
    world.partition(1);
    world.run_for(120);
    assert_eq!(world.attempts(), before);

    // With a node to move to, the instance on `n0` is given up to make room for its successor.
    world.cluster.node("n1");
    world.run_for(60);
    assert_eq!((world.nodes(), world.attempts()[1]), (vec![1, 1], before[1]));
}

#[test]
fn a_singleton_waits_for_its_disconnect_timeout_and_a_volume_for_its_node() {
    let singleton = with(web("v1", 1), |service| service.update.overlap = false);

    // `after_timeout` is the instance's node after the disconnect timeout. One with a volume moves only once
    // its node is declared dead.
    for (spec, after_timeout) in [(singleton, 1), (with_volume(web("v1", 1)), 0)] {
        let mut world = World::new(2, spec);
        world.partition(0);
        world.run_for(600);
        assert_eq!(world.phases(), [Phase::Lost]);

        let node = NodeHandle(0);
        let disconnected_for = Millis::from_secs(3_600);
        let epoch = world.cluster.state.node(node).epoch;
        world.cluster.execute(Command::AbandonAttempts { node, epoch, disconnected_for, outage: Millis(0) });
        world.run_for(1);
        assert_eq!(world.nodes(), [after_timeout]);

        world.cluster.execute(Command::RemoveNode { node: "n0".into(), dead: true });
        world.run_for(1);
        assert_eq!(world.nodes(), [1]);
    }
}

/// Updates a service from `old` to `new`, and restores a backup from before the update.
///
/// The node reports the newer instances. They are adopted and keep running, and the rollout is paused.
fn restored(old: JobSpec, new: JobSpec) -> World {
    let mut world = World::new(1, old);
    let backup = world.cluster.state.clone();
    world.deploy(new);
    let newer = world.attempts();
    let recover = |&attempt: &AttemptHandle| {
        let assignment = assignment::resolve(&world.cluster.state, attempt, assignment::date_in_utc).unwrap();
        let Intent::Start(launch) = assignment.intent else { unreachable!() };
        RecoveredAttempt {
            attempt,
            labels: launch.labels,
            origin: launch.origin,
            user: launch.user,
            update: None,
            acknowledged: false,
        }
    };
    let attempts = newer.iter().map(recover).collect();

    world.cluster.state = backup.restored(2);
    let node = world.cluster.node("n0");
    let epoch = world.cluster.state.node(node).epoch;
    world.cluster.execute(Command::RecordRecoveredAttempts(RecoveredAttempts {
        node,
        epoch,
        attempts,
        volumes: Some(Vec::new()),
    }));
    world.cluster.execute(Command::Resume { force: false, catch_up: false });
    world.cluster.execute(Command::Adopt);
    world.run_for(600);
    assert_eq!((world.rollout(), &world.attempts()), (RolloutState::Paused, &newer));
    world
}

#[test]
fn a_restored_spec_does_not_restart_on_a_newer_volume() {
    for reason in [EndReason::FailedExit(1), EndReason::Preempted] {
        let mut world = restored(with_volume(web("v1", 1)), with_volume(web("v2", 1)));
        world.cluster.end(world.attempts()[0], reason);

        // The instance is held by a backoff of 3,600 seconds, which must be renewed when it ends.
        world.run_for(4_000);
        assert_eq!(world.phases(), [Phase::Backoff]);
        world.deploy(with_volume(web("v2", 1)));
        assert_eq!(world.phases(), [Phase::Ready]);
        assert_eq!(world.labels(), ["v2"]);
    }
}

#[test]
fn a_restore_keeps_newer_instances_until_a_promotion() {
    let mut world = restored(web("v1", 2), web("v2", 3));
    let newer = world.attempts();
    world.control(ServiceAction::Promote { version: None });
    world.run_for(600);
    assert!(world.status().settled && world.attempts().iter().all(|attempt| !newer.contains(attempt)));
}
