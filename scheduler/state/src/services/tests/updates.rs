//! Planned replacements: updates, drains and recycling.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - The version `exits` crashes at once, and `hangs` never becomes ready.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - `extremes` is (fewest ready instances, most live instances) since the first deployment.
//! - `created()` counts all instances that the service has ever had.
//! - `nodes()`, `labels()` and `phases()` list the node number, version and phase of the instances.
//! - `drain(node, deadline)` asks for a node to be emptied.
//! - `with_volume` gives each instance a volume, which ties it to its node.
//!
//! By default, one instance is replaced at a time, and its successor starts first. Three replicas therefore
//! have the extremes (3, 4). With volumes, the old instance stops first, which gives (2, 3).

use berth_types::command::ServiceDecision;

use super::*;

#[test]
fn rolling_updates_keep_all_replicas_ready() {
    let mut world = World::new(3, web("v0", 3));
    for version in 1..=10 {
        let label = format!("v{version}");
        world.deploy(web(&label, 3));
        assert_eq!((world.labels(), world.rollout()), (vec![label; 3], RolloutState::Done));
    }
    assert_eq!(world.extremes, (3, 4));

    // Each instance is a run. There are 3 live ones, and a service retains 20 of the 30 that have finished.
    assert_eq!(world.cluster.state.tables.runs().len(), 3 + 20);
    assert_eq!(world.notifications(), []);
}

#[test]
fn all_causes_share_one_budget() {
    let spec = |label| with(web(label, 6), |service| service.update.max_parallel = 2);
    let mut world = World::new(3, spec("v1"));
    world.drain(0, None);
    world.control(ServiceAction::Restart { index: Some(1) });
    world.deploy(spec("v2"));
    assert!(world.status().settled && !world.nodes().contains(&0));

    // The drain, the restart and the update together never add more than 2 successors to the 6 instances.
    assert_eq!((world.extremes, world.status().updated), ((6, 8), 6));
}

#[test]
fn a_drain_migrates_instances_and_a_cordon_does_not() {
    let mut world = World::new(2, web("v1", 1));
    world.cluster.execute(Command::CordonNode { node: "n0".into() });
    world.run_for(600);
    assert_eq!(world.nodes(), [0]);
    world.drain(0, None);
    world.run_for(600);
    assert_eq!((world.nodes(), world.extremes), (vec![1], (1, 2)));
}

#[test]
fn only_a_deadline_evicts_the_last_ready_instance() {
    let mut world = World::new(1, web("v1", 1));
    world.drain(0, Some(Millis::from_secs(900)));

    // One second before the deadline, the old instance still serves, because its successor has no node.
    world.run_for(899);
    assert_eq!(world.phases(), [Phase::Ready, Phase::Waiting]);
    world.run_for(1);
    assert_eq!(world.phases(), [Phase::Waiting]);
}

#[test]
fn a_full_cluster_stops_old_instances_first() {
    let mut world = World::new(1, web("v1", 4));
    world.deploy(web("v2", 4));
    assert_eq!((world.rollout(), world.extremes), (RolloutState::Done, (3, 4)));
}

#[test]
fn a_bad_version_is_reverted_without_stopping_an_old_instance() {
    for (label, expected) in [("exits", "exit code 0"), ("hangs", "start_timeout")] {
        let mut world = World::new(3, web("v1", 3));
        let before = world.attempts();
        world.deploy(web(label, 3));
        assert_eq!((world.rollout(), world.attempts()), (RolloutState::Reverted, before));

        // The revert is a third version, with the spec of the first.
        assert_eq!(
            (world.cluster.state.job(WEB).version, world.cluster.state.spec_of(WEB)),
            (3, web("v1", 3))
        );
        let notifications = world.notifications();
        let [NotificationEvent::UpdateFailed { version: 2, reverted: true, reason, .. }] = &notifications[..]
        else {
            panic!("{notifications:?}")
        };
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn only_canaries_are_updated_until_the_promotion() {
    let spec = |label| with(web(label, 3), |service| service.update.canary = 1);
    let mut world = World::new(3, spec("v1"));
    world.deploy(spec("v2"));

    // Neither reloading the state, nor scaling, nor a restart spreads `v2` beyond the canary.
    world.cluster.restore();
    world.control(ServiceAction::Scale { replicas: 4 });
    world.control(ServiceAction::Restart { index: None });
    world.run_for(600);
    assert_eq!(world.rollout(), RolloutState::Canary);
    assert_eq!(world.labels(), ["v2", "v1", "v1", "v1"]);

    // A promotion that names a version must name the canary's.
    assert!(matches!(world.control(ServiceAction::Promote { version: Some(1) }), Reply::Rejected(_)));
    world.control(ServiceAction::Promote { version: Some(2) });
    world.run_for(600);
    assert_eq!(world.labels(), ["v2"; 4]);

    // A rollback needs no promotion.
    world.control(ServiceAction::Rollback { version: None });
    world.run_for(600);
    assert_eq!(world.labels(), ["v1"; 4]);
}

#[test]
fn a_fix_follows_a_bad_version_with_volumes() {
    let mut world = World::new(3, with_volume(web("v1", 3)));
    let volumes = |world: &World| -> Vec<_> {
        world
            .cluster
            .state
            .tables
            .volumes()
            .iter()
            .map(|((_, name), volume)| (name.clone(), volume.number))
            .collect()
    };
    let before = volumes(&world);
    assert_eq!(before[2].0, "data-2");

    // With volumes, a failed update pauses instead of reverting.
    world.deploy(with_volume(web("exits", 3)));
    assert_eq!((world.rollout(), world.notifications().len()), (RolloutState::Paused, 1));
    assert_eq!(world.labels(), ["exits", "v1", "v1"]);
    world.deploy(with_volume(web("v3", 3)));
    assert_eq!(world.labels(), ["v3"; 3]);
    assert_eq!((world.extremes, world.nodes()), ((2, 3), vec![0, 1, 2]));

    // Scaling down deletes no volume.
    world.deploy(with_volume(web("v3", 1)));
    assert_eq!(volumes(&world), before);
}

#[test]
fn a_second_drain_waits_for_an_instance_with_a_volume() {
    let mut world = World::new(3, with_volume(web("v1", 3)));
    world.drain(0, None);
    world.drain(1, None);
    world.run_for(600);
    assert_eq!(world.nodes(), [1, 2]);

    // Only when instance 0 is back may the drain of `n1` stop instance 1.
    world.undrain(0);
    world.run_for(600);
    assert_eq!((world.nodes(), world.extremes), (vec![0, 2], (2, 3)));
}

#[test]
fn instances_are_recycled_by_memory_schedule_and_age() {
    let spec = with(web("v1", 3), |service| {
        service.recycle.age = Some(Millis::from_secs(10_000));
        service.recycle.cron =
            Some(berth_types::job_spec::Cron { expression: "0 3 * * *".into(), timezone: String::new() });
    });
    let mut world = World::new(3, spec);

    // Memory: each of 5 reports replaces one instance, on top of the first 3.
    for _ in 0..5 {
        world.report(
            world.attempts()[0],
            HealthStatus { ready: true, over_memory: true, ..HealthStatus::default() },
        );
        world.run_for(60);
    }
    assert_eq!(world.created(), 3 + 5);

    // Schedule: all 3 are replaced. Repeating the decision for the same time does nothing.
    let at = world.cluster.now;
    for _ in 0..2 {
        world.cluster.execute(Command::DecideServices(vec![ServiceDecision::Recycle { job: WEB, at }]));
        world.run_for(4_000);
        assert_eq!(world.created(), 3 + 5 + 3);
    }

    // Age: 3 * 4,000 seconds exceed the limit of 10,000 and its jitter of up to 10%, so all 3 are replaced
    // again.
    world.run_for(4_000);
    assert_eq!((world.created(), world.extremes), (3 + 5 + 3 + 3, (3, 4)));
}

#[test]
fn per_node_instances_follow_the_nodes_and_are_drained_last() {
    let mut world = World::new(2, with(web("v1", 0), |service| service.replicas = Replicas::PerNode));
    let node = world.cluster.node("n2");
    world.run_for(60);
    assert_eq!(world.nodes(), [0, 1, 2]);

    // The instance stays on the draining node while a batch task runs there.
    let run = world.cluster.run(test_job("batch", vec![test_task("a", &[])]));
    let attempt = world.cluster.place(world.cluster.task(run, 0, 0), node).unwrap();
    world.drain(2, None);
    world.run_for(60);
    assert_eq!(world.nodes(), [0, 1, 2]);

    world.cluster.end(attempt, EndReason::Succeeded);
    world.run_for(1);
    assert_eq!(world.cluster.execute(Command::RemoveNode { node: "n2".into(), dead: false }), Reply::Done);
    assert_eq!(world.phases(), [Phase::Ready; 2]);
}

#[test]
fn a_per_node_update_skips_a_lost_node_and_includes_a_cordoned_one() {
    for overlap in [true, false] {
        let spec = |label| {
            with(web(label, 0), |service| {
                service.replicas = Replicas::PerNode;
                service.update = UpdatePolicy { overlap, canary: 1, ..service.update };
            })
        };

        let mut world = World::new(4, spec("v1"));
        world.partition(0);
        world.cluster.execute(Command::CordonNode { node: "n1".into() });

        world.deploy(spec("v2"));
        assert_eq!(world.rollout(), RolloutState::Canary);

        world.control(ServiceAction::Promote { version: None });
        world.run_for(600);
        assert_eq!(world.rollout(), RolloutState::Done);
        assert_eq!(world.labels(), ["v1", "v2", "v2", "v2"]);
        assert!(world.status().blocked.unwrap().starts_with("web-0 cannot"));

        world.cluster.node("n0");
        world.undrain(1);
        world.run_for(600);
        assert_eq!(world.labels(), ["v2"; 4]);
    }
}

#[test]
fn a_full_cluster_repairs_a_broken_instance_before_it_stops_a_ready_one() {
    let mut world = World::new(1, web("v1", 4));
    let before = world.attempts();

    // The successor of instance 0 waits 60 seconds for room before its predecessor is stopped. Instance 3
    // breaks halfway through, so stopping instance 0 on time would leave only two ready.
    world.control(ServiceAction::Restart { index: Some(0) });
    world.run_for(30);
    world.set_ready(before[3], false);
    world.run_for(600);
    assert!(world.status().settled && !world.attempts().contains(&before[0]));
    assert_eq!(world.extremes, (3, 4));
}

fn stable_version(world: &World) -> Option<u64> {
    Some(world.cluster.state.service(WEB).unwrap().stable?.version)
}

#[test]
fn update_of_an_idle_service_is_tested_on_one_instance() {
    let scaling_to_zero = |label: &str| {
        let text = format!(
            "apiVersion: berth/v1\nkind: Service\nname: web\nfake: {{ output: {label} }}\nports: {{ http: 8080 }}\n\
             replicas: {{ min: 0, max: 2 }}"
        );
        berth_spec::parse(text.as_bytes(), "web").unwrap().job
    };
    let scale_to_zero = |world: &mut World| {
        world.cluster.execute(Command::DecideServices(vec![ServiceDecision::Scale {
            job: WEB,
            from: 1,
            to: 0,
        }]));
        world.run_for(1);
    };

    for (label, rollout, running) in
        [("exits", RolloutState::Reverted, "v1"), ("v2", RolloutState::Done, "v2")]
    {
        let mut world = World::new(1, scaling_to_zero("v1"));
        scale_to_zero(&mut world);

        // A setting needs no test.
        world.deploy(with(scaling_to_zero("v1"), |service| service.update.max_parallel = 2));
        assert_eq!((world.rollout(), world.created()), (RolloutState::Done, 1));

        // The autoscaler may have made its decision before it saw the update.
        world.apply(scaling_to_zero(label));
        assert!(!world.status().at_rest);
        scale_to_zero(&mut world);

        world.run_for(600);
        assert_eq!((world.rollout(), world.labels()), (rollout, vec![running.to_owned()]));
    }
}

#[test]
fn service_that_a_user_has_scaled_to_zero_keeps_its_stable_version() {
    for (label, rollout, running) in
        [("exits", RolloutState::Reverted, "v1"), ("v2", RolloutState::Done, "v2")]
    {
        let mut world = World::new(1, web("v1", 1));
        world.control(ServiceAction::Scale { replicas: 0 });
        world.run_for(1);

        world.deploy(web(label, 1));
        assert_eq!((world.created(), stable_version(&world)), (1, Some(1)));
        assert!(world.status().settled, "a client has nothing to wait for");

        world.control(ServiceAction::Scale { replicas: 1 });
        world.run_for(600);
        assert_eq!((world.rollout(), world.labels()), (rollout, vec![running.to_owned()]));
    }
}

#[test]
fn version_that_no_instance_has_run_is_never_stable() {
    let per_node = with(web("v1", 0), |service| service.replicas = Replicas::PerNode);
    for spec in [web("v1", 0), per_node] {
        let world = World::new(0, spec);
        assert_eq!((stable_version(&world), world.status().settled), (None, true));
    }

    // Scaling to zero does not complete an update that is in progress.
    for canary in [0, 1] {
        let mut world = World::new(1, web("v1", 2));
        world.apply(with(web("hangs", 2), |service| service.update.canary = canary));
        world.control(ServiceAction::Scale { replicas: 0 });
        world.run_for(600);
        assert_eq!((world.rollout(), stable_version(&world)), (RolloutState::Rolling, Some(1)));
    }
}
