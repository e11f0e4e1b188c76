//! Scaling, the commands of ordinary jobs, and what a service may cost.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - `created()` counts all instances that the service has ever had.
//! - `submit(spec, None)` applies a job. With `Some(key)`, it starts a run of the spec.

use berth_types::command::{BackfillRequest, RetryRun, ServiceDecision, Submit, TRANSITIONS_MAX};
use berth_types::id::RequestId;
use berth_types::job_spec::{Autoscaling, REPLICAS_MAX};
use berth_types::time::Timestamp;

use super::*;
use crate::services::discovery::reserve_addresses;
use crate::testing::parse_job;

#[test]
fn apply_preserves_the_replica_count_until_replicas_changes() {
    let mut world = World::new(2, web("v1", 2));
    world.control(ServiceAction::Scale { replicas: 4 });
    world.deploy(web("v2", 2));
    let before = world.attempts();
    assert_eq!(before.len(), 4);

    // Changing `replicas` to a range clamps the count from 4 to 3.
    let range = Autoscaling { min: 0, max: 3, target: None, idle: Autoscaling::IDLE, schedule: Vec::new() };
    world.deploy(with(web("v2", 0), |service| service.replicas = Replicas::Auto(range)));
    assert_eq!(world.attempts(), before[..3]);

    // The autoscaler's decision is ignored if `from` is outdated, and cannot exceed the maximum.
    for (from, to, expected) in [(2, 1, 3), (3, 4, 3), (3, 0, 0)] {
        world.cluster.execute(Command::DecideServices(vec![ServiceDecision::Scale { job: WEB, from, to }]));
        assert_eq!(world.status().desired, expected);
    }
}

#[test]
fn commands_that_do_not_apply_are_rejected() {
    let mut world = World::new(1, web("v1", 1));
    world.deploy(web("v2", 1));

    // Each instance is a run. Run 0 is the replaced instance of `v1`, and run 1 is its successor.
    let [finished, run] = [0, 1].map(|run| world.cluster.state.run(RunHandle(run)).id);
    let tenant = || "default".to_owned();
    let job = || "web".to_owned();
    let control = |action| Command::ControlService { tenant: tenant(), service: job(), action };
    let backfill = BackfillRequest {
        tenant: tenant(),
        job: job(),
        logical_dates: vec![Timestamp(1_000)],
        max_parallel: 1,
        no_downstream: false,
        rerun: false,
        params: [].into(),
    };
    let cases = [
        (submit(web("v3", 1), Some(RequestId(1))), "is a service"),
        (
            Command::Submit(Submit {
                tenant: tenant(),
                job: job(),
                start: Some(RequestId(2)),
                ..Submit::default()
            }),
            "is a service",
        ),
        (
            Command::RetryRun(RetryRun {
                run: finished,
                from: Vec::new(),
                current: false,
                downstream: false,
                repair: None,
            }),
            "is a service",
        ),
        (Command::Backfill(backfill), "is a service"),
        (submit(parse_job("next", "after: [web]\ntasks: [{ name: a, fake: {} }]"), None), "is a service"),
        (Command::CancelRun { run, skip_finally: false }, "service restart web-0"),
        (Command::KillRun { run }, "service restart web-0"),
        (Command::PauseJob { tenant: tenant(), job: job(), pause: None }, "service stop"),
        (Command::DeleteJob { tenant: tenant(), job: job() }, "service stop"),
        (submit(test_job("web", vec![test_task("a", &[])]), None), "`kind`"),
        (submit(with(web("v2", 0), |service| service.replicas = Replicas::PerNode), None), "`per_node`"),
        (control(ServiceAction::Scale { replicas: REPLICAS_MAX + 1 }), "at most"),
        (control(ServiceAction::Restart { index: Some(1) }), "no instance"),
        (control(ServiceAction::Promote { version: None }), "no update"),
        (control(ServiceAction::Rollback { version: Some(9) }), "not retained"),
    ];
    for (command, expected) in cases {
        let reply = world.cluster.execute(command);
        assert!(
            matches!(&reply, Reply::Rejected(error) if error.to_string().contains(expected)),
            "{expected}: {reply:?}"
        );
    }
}

#[test]
fn a_stopped_service_can_start_again_or_be_deleted() {
    let mut world = World::new(1, web("v1", 2));
    world.stop();
    world.deploy(web("v1", 2));

    // Two new instances have replaced the two stopped ones.
    assert_eq!((world.status().ready, world.created()), (2, 4));
    world.stop();
    world.run_for(1);
    assert_eq!(
        world.cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "web".into() }),
        Reply::Done
    );

    // Only the tenant's usage records outlast the service.
    let usage = world.cluster.state.tables.usage_weeks().len() as u64 * crate::store::USAGE_WEEK_BYTES;
    assert_eq!(world.cluster.state.state_memory_used(), usage);
}

#[test]
fn a_large_service_stays_within_its_share_and_the_budget_of_an_entry() {
    let mut world = World::new(0, web("v1", 0));
    // There would be no room for the names later.
    reserve_addresses(&mut world.cluster.state, WEB, REPLICAS_MAX).unwrap();

    // `REPLICAS_MAX` is 1,000, and that many instances do not fit into 1 MiB.
    world.cluster.execute(Command::SetStateMemory { bytes: 1 << 20 });
    world.control(ServiceAction::Scale { replicas: REPLICAS_MAX });
    world.run_for(0);
    assert!(world.created() < 1_000 && world.status().blocked.is_some());

    // A blocked service tries again every 5 seconds.
    world.cluster.execute(Command::SetStateMemory { bytes: 1 << 30 });
    world.run_for(5);
    assert_eq!(world.created(), 1_000);

    // One log entry replaces only some instances. Further entries do the rest without delay.
    let applied = world.cluster.apply(None, submit(web("v2", REPLICAS_MAX), None));
    assert!(applied.events.len() <= TRANSITIONS_MAX && world.status().updated < 1_000);
    world.run_for(0);
    assert_eq!(world.status().updated, 1_000);
}
