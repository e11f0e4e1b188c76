//! The owners of volumes, and the keys that last as long as they do.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - `with_volume` gives the instances the volumes `data-0`, `data-1` and so on.
//! - `job_with(read_only, shared)` is a batch job that mounts `data-0` too.
//! - Keys are the entries of a service's key-value store.

use berth_types::encoding::Bytes;
use berth_types::id::TenantHandle;
use berth_types::kv::{KvWrite, Put};

use super::discovery::{assert_rejected, named};
use super::leader;
use super::*;

fn job_with(read_only: bool, shared: bool) -> JobSpec {
    let mut task = test_task("a", &[]);
    task.volumes = vec![VolumeMount { name: "data-0".into(), path: "/data".into(), read_only, shared }];
    test_job("backup", vec![task])
}

fn delete(world: &mut World) {
    world.stop();
    world.run_for(1);
    assert_eq!(
        world.cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "web".into() }),
        Reply::Done
    );
}

#[test]
fn a_second_writer_must_say_so() {
    let mut world = World::new(1, with_volume(web("v1", 1)));
    let copy = named("copy", with_volume(web("v1", 1)));
    assert_rejected(&mut world, copy.clone(), "belongs to service `web`");
    assert_rejected(&mut world, job_with(false, false), "shared: true");
    world.apply(job_with(true, false));
    world.apply(job_with(false, true));
    delete(&mut world);
    world.apply(copy);
}

#[test]
fn a_service_and_a_job_from_before_it_never_write_at_once() {
    let mut world = World::new(1, with_volume(web("v1", 0)));
    let [first, second] = [(); 2].map(|()| world.cluster.run(job_with(false, false)));
    let seeding = world.cluster.place(world.cluster.task(first, 0, 0), NodeHandle(0)).unwrap();

    // The instance cannot start while the job's first run writes to the volume.
    world.control(ServiceAction::Scale { replicas: 1 });
    world.run_for(5);
    assert_eq!(world.phases(), [Phase::Backoff]);

    // Once the instance has the volume, the second run gets no live attempt.
    world.cluster.end(seeding, EndReason::Succeeded);
    world.run_for(60);
    world.cluster.place(world.cluster.task(second, 0, 0), NodeHandle(0));
    assert_eq!(world.phases(), [Phase::Ready]);
    assert_eq!(Vec::from_iter(world.cluster.state.index.live_attempts()), world.attempts());
}

#[test]
fn the_keys_of_a_deleted_service_last_until_its_last_volume_is_deleted() {
    // Delete none, one or both of the volumes. Time alone, here 1,000 days, never removes the keys.
    for deleted in 0..=2 {
        let mut world = World::new(1, with_volume(web("v1", 2)));
        let put = Put { key: "current".into(), value: Bytes("1".into()), flags: 0, condition: None };
        world.cluster.execute(Command::WriteKv {
            attempt: world.attempts()[0],
            write: KvWrite::Put(put),
            requested_ms: 0,
            restarts: 0,
        });

        delete(&mut world);
        assert_rejected(&mut world, named("renamed", with_volume(web("v1", 1))), "keys are kept");

        world.cluster.sleep(Millis::from_secs(1_000 * 86_400));
        world.cluster.advance_all();
        for index in 0..deleted {
            world
                .cluster
                .execute(Command::DeleteVolume { tenant: "default".into(), volume: format!("data-{index}") });
        }

        world.apply(with_volume(web("v1", 2)));
        let state = &world.cluster.state;
        let job = state.job_named(TenantHandle(0), "web").unwrap();
        assert_eq!(state.kv_entry(job, "current").is_some(), deleted < 2);

        // Nothing stays behind under the handle of the deleted service.
        assert!(state.tables.key_spaces().get(&WEB).is_none());
    }
}

#[test]
fn a_service_that_is_deleted_and_applied_again_starts_on_the_volume_of_its_last_leader() {
    let spec = |replicas| leader::with_leader(with_volume(web("v1", replicas)));
    let mut world = World::new(1, spec(2));

    // Instance 0 fails, so instance 1 becomes the leader.
    world.cluster.end(world.attempts()[0], EndReason::FailedExit(1));
    world.run_for(60);
    delete(&mut world);
    world.apply(spec(1));
    let state = &world.cluster.state;
    assert!(state.service(state.job_named(TenantHandle(0), "web").unwrap()).unwrap().indexes().eq([1]));
}
