//! A version of a service has one digest.
//!
//! An image's tag can move, so the first digest that a node reports is pinned. Small numbers stand for
//! digests here. `pin_images(2)` reports for every instance that the tag resolved to digest 2, and returns
//! the digests that they must use. `pin_image` does so for one attempt.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.

use super::*;

#[test]
fn scaling_and_replacing_one_instance_keep_the_digest() {
    let mut world = World::new(3, web("v1", 1));
    assert_eq!(world.pin_images(1), [1]);

    world.deploy(web("v1", 2));
    assert_eq!(world.pin_images(2), [1, 1]);

    world.control(ServiceAction::Scale { replicas: 3 });
    world.control(ServiceAction::Restart { index: Some(0) });
    world.run_for(600);
    assert_eq!(world.pin_images(2), [1, 1, 1]);
}

#[test]
fn rollback_and_automatic_revert_return_to_the_earlier_digest() {
    let mut world = World::new(3, web("v1", 2));
    world.pin_images(1);
    world.deploy(web("v2", 2));
    assert_eq!(world.pin_images(2), [2, 2]);

    world.control(ServiceAction::Rollback { version: None });
    world.run_for(600);
    assert_eq!(world.pin_images(3), [1, 1]);

    // This version crashes at once. The revert keeps its count of three instances.
    world.deploy(web("exits", 3));
    assert_eq!(world.rollout(), RolloutState::Reverted);
    assert_eq!(world.pin_images(3), [1, 1, 1]);
}

#[test]
fn restart_resolves_the_tag_again_despite_a_late_report() {
    let mut world = World::new(3, web("v1", 2));
    let old = world.attempts();
    world.cluster.pin_image(old[0], 1);

    // An old instance reports after the restart. That must not pin the old digest for the new instances.
    world.control(ServiceAction::Restart { index: None });
    assert_eq!(world.cluster.pin_image(old[1], 1), 1);
    world.run_for(600);
    assert_eq!(world.pin_images(2), [2, 2]);

    let pin = world.cluster.state.service_images(WEB).unwrap().values().next().unwrap();
    assert_eq!(pin.previous, Some(fixtures::image_report(old[0], 1).digest));
}

#[test]
fn pins_are_deleted_with_their_versions_and_their_service() {
    let mut world = World::new(1, web("first", 1));

    // A job retains only ten earlier versions.
    for version in 0..15 {
        world.deploy(web(&format!("v{version}"), 1));
        world.pin_images(version);
    }
    let state = &world.cluster.state;
    assert!(state.tables.release_images().len() <= state.versions_of(WEB).count() + 1);

    world.stop();
    world.run_for(600);
    world.cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "web".into() });
    assert_eq!(world.cluster.state.tables.release_images().len(), 0);
}
