//! The sessions and keys of services.
//!
//! Each service has a key-value store. An instance creates a session, and locks a key by writing it with
//! `Acquire(session)`. `Cas(n)` makes a write depend on the key's revision being `n`, where 0 means that the
//! key is absent.
//!
//! `a` and `b` are the attempts of the service's two instances. `crash(attempt, code)` restarts the process
//! within an attempt, and a write's `restarts` tells which of those processes sent it. `run_for` takes
//! seconds.

use berth_types::command::Command;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::encoding::Bytes;
use berth_types::fixtures;
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{AttemptHandle, SessionId};
use berth_types::job_spec::Leader;
use berth_types::kv::PutCondition::{Acquire, Cas, Release};
use berth_types::kv::{
    KvOutcome, KvWrite, Put, PutCondition, SESSIONS_PER_ATTEMPT_MAX, SessionOptions, TTL_MAX, VALUE_BYTES_MAX,
};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::{WEB, World, web, with};
use crate::services::kv::lock_holder;

const APPLIED: Reply = Reply::Kv(KvOutcome::Applied);
const FAILED: Reply = Reply::Kv(KvOutcome::ConditionFailed);
const INVALID_SESSION: Reply = Reply::Kv(KvOutcome::InvalidSession);

fn two_instances() -> (World, [AttemptHandle; 2]) {
    let leader = Leader { lock: "lock".into(), publish: [].into(), publish_replicas: [].into() };
    let world = World::new(2, with(web("v1", 2), |service| service.leader = Some(leader)));
    let attempts = world.attempts().try_into().unwrap();
    (world, attempts)
}

fn options() -> SessionOptions {
    SessionOptions { name: "test".into(), ttl: Millis::from_secs(20), delete_keys: false }
}

fn put(key: &str, value: &str, condition: Option<PutCondition>) -> KvWrite {
    KvWrite::Put(Put { key: key.into(), value: Bytes(value.into()), flags: 0, condition })
}

fn delete(key: &str, cas: Option<u64>) -> KvWrite {
    KvWrite::Delete { key: key.into(), cas }
}

fn write(world: &mut World, attempt: AttemptHandle, write: KvWrite) -> Reply {
    let restarts = world.cluster.state.exits(attempt);
    world.cluster.execute(Command::WriteKv { attempt, write, requested_ms: 0, restarts })
}

fn session(world: &mut World, attempt: AttemptHandle, options: SessionOptions) -> SessionId {
    match write(world, attempt, KvWrite::CreateSession(options)) {
        Reply::Kv(KvOutcome::SessionCreated(id)) => id,
        other => panic!("{other:?}"),
    }
}

fn acquire(world: &mut World, attempt: AttemptHandle, id: SessionId) -> Reply {
    write(world, attempt, put("lock", "", Some(Acquire(id))))
}

#[test]
fn no_other_instance_can_take_a_lock_away() {
    let (mut world, [a, b]) = two_instances();
    let [first, second] = [a, b].map(|attempt| session(&mut world, attempt, options()));
    assert_eq!(acquire(&mut world, a, first), APPLIED);
    assert_eq!(acquire(&mut world, a, first), APPLIED);
    assert_eq!(acquire(&mut world, b, second), FAILED);
    assert_eq!(acquire(&mut world, b, first), INVALID_SESSION);
    for id in [first, second] {
        assert_eq!(write(&mut world, b, put("lock", "", Some(Release(id)))), FAILED);
    }
    for theft in [delete("lock", None), KvWrite::DeletePrefix(String::new()), KvWrite::DestroySession(first)]
    {
        assert!(matches!(write(&mut world, b, theft), Reply::Rejected(Rejection::InUse(_))));
    }

    // Locks are advisory: anyone may write the value, which leaves the holder unchanged.
    assert_eq!(write(&mut world, b, put("lock", "other", None)), APPLIED);
    assert_eq!(lock_holder(&world.cluster.state, WEB, "lock"), Some(a));

    assert_eq!(write(&mut world, a, put("lock", "", Some(Release(first)))), APPLIED);
    assert_eq!(acquire(&mut world, b, second), APPLIED);

    // The repeated acquire by `a` does not count.
    assert_eq!(world.cluster.state.kv_entry(WEB, "lock").unwrap().acquisitions, 2);
}

#[test]
fn a_restarted_process_inherits_no_lock() {
    let (mut world, [a, b]) = two_instances();
    let [first, second] = [a, b].map(|attempt| session(&mut world, attempt, options()));
    assert_eq!(acquire(&mut world, a, first), APPLIED);
    let is_refused = |world: &mut World, restarts| {
        let command = Command::WriteKv { attempt: a, write: put("k", "", None), requested_ms: 0, restarts };
        world.cluster.execute(command) == Reply::Rejected(Rejection::NotCurrentProcess)
    };
    assert!(is_refused(&mut world, 1), "the new process is ahead of the report");

    // A health report from before the crash arrives after it, and must not revive the old process.
    let delayed = world.health(a);
    world.crash(a, 1);
    world.report(a, delayed);
    assert!(is_refused(&mut world, 0), "the old process has exited");
    assert_eq!(acquire(&mut world, a, first), INVALID_SESSION);
    assert_eq!(acquire(&mut world, b, second), APPLIED);

    // Later reports about the same crash leave the sessions of the new process alone.
    let third = session(&mut world, a, options());
    world.run_for(1);
    assert_eq!(acquire(&mut world, a, third), FAILED);
}

#[test]
fn a_delayed_write_cannot_undo_a_later_acquire() {
    let (mut world, [attempt, _]) = two_instances();
    let id = session(&mut world, attempt, options());
    let releases = [
        put("lock", "", Some(Release(id))),
        delete("lock", None),
        KvWrite::DeletePrefix(String::new()),
        KvWrite::DestroySession(id),
    ];
    for (start, release) in [10, 20, 30, 40].into_iter().zip(releases) {
        // Returns whether the write was applied, and who then holds the lock.
        let mut write_at = |requested_ms, write| {
            let reply = world.cluster.execute(Command::WriteKv { attempt, write, requested_ms, restarts: 0 });
            (reply == APPLIED, lock_holder(&world.cluster.state, WEB, "lock"))
        };

        // The latest acquire was requested at `start + 2`, although an older one arrives last. Only a release
        // that was requested after that time may take effect.
        for requested_ms in [start, start + 2, start] {
            assert_eq!(write_at(requested_ms, put("lock", "", Some(Acquire(id)))), (true, Some(attempt)));
        }
        assert_eq!(write_at(start + 1, release.clone()), (false, Some(attempt)));
        assert_eq!(write_at(start + 3, release), (true, None));
    }
}

#[test]
fn every_end_of_a_session_releases_or_deletes_its_keys() {
    let endings: [fn(&mut World, AttemptHandle, SessionId); 3] = [
        |world, attempt, id| drop(write(world, attempt, KvWrite::DestroySession(id))),
        |world, _, id| drop(world.cluster.execute(Command::ExpireSessions(vec![(WEB, id)]))),
        |world, attempt, _| world.cluster.end(attempt, EndReason::FailedSignal(9)),
    ];
    let (mut world, attempts) = two_instances();
    for (attempt, delete_keys) in attempts.into_iter().zip([false, true]) {
        for end in endings {
            let id = session(&mut world, attempt, SessionOptions { delete_keys, ..options() });
            assert_eq!(acquire(&mut world, attempt, id), APPLIED);
            end(&mut world, attempt, id);
            assert_ne!(acquire(&mut world, attempt, id), APPLIED);

            // `None` is a deleted key, and `Some(None)` one that is no longer locked.
            let holder = world.cluster.state.kv_entry(WEB, "lock").map(|entry| entry.session);
            assert_eq!(holder, (!delete_keys).then_some(None));
        }
    }
}

#[test]
fn abandoned_instance_keeps_its_lock_until_its_session_expires() {
    let (mut world, [a, b]) = two_instances();
    let [first, second] = [a, b].map(|attempt| session(&mut world, attempt, options()));
    acquire(&mut world, a, first);
    world.partition(world.nodes()[0]);
    world.run_for(600);
    assert!(!world.attempts().contains(&a));
    assert_eq!(lock_holder(&world.cluster.state, WEB, "lock"), None);
    assert_eq!(acquire(&mut world, b, second), FAILED);
    world.cluster.execute(Command::ExpireSessions(vec![(WEB, first)]));
    assert_eq!(acquire(&mut world, b, second), APPLIED);
}

#[test]
fn revisions_of_reads_grow_with_their_results() {
    let (mut world, [a, _]) = two_instances();
    let revisions = |world: &World| {
        let state = &world.cluster.state;
        [state.read_key(WEB, "d/a"), state.read_prefix(WEB, "d/")].map(|listing| listing.unwrap().revision)
    };

    // Columns: the write, its reply, and whether the revision grows for the key `d/a` and for the prefix
    // `d/`. The first write of `d/a` gets revision 2, and the next successful one 3.
    for (change, reply, grows) in [
        (put("d/a", "1", Some(Cas(0))), APPLIED, [true, true]),
        (put("d/a", "2", Some(Cas(0))), FAILED, [false, false]),
        (put("d/a", "2", Some(Cas(2))), APPLIED, [true, true]),
        (put("d/a", "2", None), APPLIED, [false, false]),
        (put("d0", "1", None), APPLIED, [false, false]),
        (put("d/b", "1", None), APPLIED, [false, true]),
        (delete("d/b", None), APPLIED, [false, true]),
        (delete("d/a", Some(2)), FAILED, [false, false]),
        (delete("d/a", Some(3)), APPLIED, [true, true]),
        (KvWrite::DeletePrefix("d/".into()), APPLIED, [false, false]),
    ] {
        let before = revisions(&world);
        assert_eq!(write(&mut world, a, change.clone()), reply, "{change:?}");
        assert_eq!([0, 1].map(|at| revisions(&world)[at] > before[at]), grows, "{change:?}");
    }
}

#[test]
fn limits_hold_and_only_deleting_the_service_frees_its_keys() {
    let (mut world, [a, _]) = two_instances();
    let large = "x".repeat(VALUE_BYTES_MAX);
    for invalid in [
        put("", "", None),
        put("/a", "", None),
        put("a", &format!("{large}x"), None),
        KvWrite::CreateSession(SessionOptions { ttl: Millis(0), ..options() }),
        KvWrite::CreateSession(SessionOptions { ttl: TTL_MAX + Millis(1), ..options() }),
    ] {
        assert!(matches!(write(&mut world, a, invalid), Reply::Rejected(Rejection::Invalid(_))));
    }
    let mut is_full =
        |change| matches!(write(&mut world, a, change), Reply::Rejected(Rejection::Full { .. }));
    assert_eq!(
        (0..99).position(|_| is_full(KvWrite::CreateSession(options()))),
        Some(SESSIONS_PER_ATTEMPT_MAX)
    );

    // The store holds 1 MiB including overhead, so the fourth value of 256 KiB does not fit. Overwriting one
    // does.
    assert_eq!((0..9).position(|key| is_full(put(&key.to_string(), &large, None))), Some(3));
    assert!(!is_full(put("0", &large.to_uppercase(), None)));

    world.stop();
    world.run_for(60);
    assert!(world.cluster.state.state_memory_used() > 3 * VALUE_BYTES_MAX as u64);
    world.cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "web".into() });
    assert!(world.cluster.state.state_memory_used() < VALUE_BYTES_MAX as u64);
}

#[test]
fn other_services_and_jobs_cannot_reach_the_keys() {
    let (mut world, [a, _]) = two_instances();
    let id = session(&mut world, a, options());
    acquire(&mut world, a, id);
    world.apply(fixtures::service("other", 1));

    // The run of the instance of `other`, from the last key of the table.
    let instance = world.cluster.state.tables.service_instances().iter().next_back().unwrap().0.1;
    let run = world.cluster.run(test_job("batch", vec![test_task("t", &[])]));
    let node = world.cluster.node("spare");
    let [other, task] =
        [instance, run].map(|run| world.cluster.place(world.cluster.task(run, 0, 0), node).unwrap());

    assert!(matches!(write(&mut world, task, put("a", "", None)), Reply::Rejected(Rejection::Invalid(_))));
    assert_eq!(acquire(&mut world, other, id), INVALID_SESSION);

    // These succeed, but only within the store of `other`.
    for change in [KvWrite::DestroySession(id), KvWrite::DeletePrefix(String::new()), put("a", "", None)] {
        assert_eq!(write(&mut world, other, change), APPLIED);
    }
    assert_eq!(world.cluster.state.read_prefix(WEB, "").unwrap().entries.len(), 1);
    assert_eq!(lock_holder(&world.cluster.state, WEB, "lock"), Some(a));
}

#[test]
fn restore_grants_no_lock_until_any_earlier_holder_has_been_fenced() {
    let (mut world, [a, b]) = two_instances();
    let first = session(&mut world, a, options());
    acquire(&mut world, a, first);
    let backup = world.cluster.state.clone();
    let lost = session(&mut world, b, options());
    world.cluster.state = backup.restored(2);

    // Time before the cluster is resumed does not count.
    let suspended = Reply::Rejected(Rejection::LocksSuspended);
    world.cluster.now = world.cluster.now + Millis::from_secs(3_600);
    assert_eq!(acquire(&mut world, a, first), suspended);
    world.cluster.execute(Command::Resume { force: true, catch_up: false });
    world.cluster.execute(Command::Adopt);

    // A session can last for twice its TTL of 20 seconds, so locks stay suspended for 40.
    world.cluster.now = world.cluster.now + Millis::from_secs(39);
    assert_eq!(acquire(&mut world, a, first), suspended);
    world.cluster.now = world.cluster.now + Millis::from_secs(1);
    assert_eq!(acquire(&mut world, a, first), INVALID_SESSION);

    // IDs skip far ahead, so that those issued after the backup are not reused.
    let second = session(&mut world, b, options());
    assert!(second.0 > lost.0 + 1_000);
    assert_eq!(acquire(&mut world, b, second), APPLIED);
}
