//! The erasure of tenants. The tests stand in for the deletion of files, and supply its result.
//!
//! To *erase* a deleted tenant is to remove all of its traces from the node. The leader numbers erasures, and
//! repeats its request until the agent confirms all of them `through` a number. A *namesake* is a tenant with
//! the same name but another ID, and must not be affected.
//!
//! `send_desired(true, ..)` sends the node's full desired state, and `send_desired(false, ..)` a delta. Tasks
//! take 1 s, so they have ended after `advance(1_500)`.

use berth_types::assignment::TenantKey;
use berth_types::id::TenantId;

use super::*;

const ERASED: TenantId = TenantId(1);

/// Returns an agent on which the erased tenant has a forgotten and a live attempt. Attempt 3 is a namesake's.
fn populated() -> Harness {
    let of_tenant = |attempt, id| {
        let mut launch = sample_launch();
        launch.labels.tenant_id = id;
        start_with(attempt, launch)
    };

    let mut harness = Harness::connected();
    harness.send_desired(false, vec![of_tenant(1, ERASED), of_tenant(3, TenantId(2))]).unwrap();
    harness.advance(1_500).unwrap();
    harness.send_desired(true, vec![of_tenant(2, ERASED)]).unwrap();
    harness
}

fn request() -> LeaderMessage {
    let tenant = TenantKey { name: sample_launch().labels.tenant, id: ERASED };
    LeaderMessage::EraseTenants { tenants: [tenant].into(), through: 4 }
}

/// Sends the request once, and returns true if the agent has confirmed it.
fn confirms(harness: &mut Harness, files: Result<(), String>) -> bool {
    harness.sent.clear();
    harness.send(request()).unwrap();
    harness.input(Input::FilesErased(files)).unwrap();
    harness.sent.contains(&FromAgent::TenantsErased { through: 4 })
}

fn assert_only_the_namesake_is_left(disk: &SimulatedDisk) {
    let log = String::from_utf8(disk.read("attempts.log").unwrap().unwrap()).unwrap();
    assert_eq!([1, 2, 3].map(|attempt| log.contains(&format!("\"a{attempt}\""))), [false, false, true]);
    assert_eq!(disk.list("attempts").unwrap(), ["a3"]);
}

#[test]
fn erasure_kills_attempts_and_durably_purges_the_journal() {
    let mut harness = populated();
    assert_eq!(harness.disk().list("attempts").unwrap(), ["a1", "a2", "a3"]);

    assert!(!confirms(&mut harness, Ok(())), "an attempt was still running");
    assert!(harness.world.running().is_empty());
    harness.advance(1_500).unwrap();
    assert!(confirms(&mut harness, Ok(())));
    assert!(confirms(&mut harness, Ok(())), "the confirmation may have been lost");

    for seed in 0..8 {
        let mut disk = harness.disk().clone();
        disk.power_loss(seed);
        assert_only_the_namesake_is_left(&disk);
    }
}

#[test]
fn live_attempt_delays_the_confirmation_but_not_other_tenants() {
    let mut harness = populated();
    let tenants = [ERASED, TenantId(2)].map(|id| TenantKey { name: sample_launch().labels.tenant, id });
    harness.send(LeaderMessage::EraseTenants { tenants: tenants.into(), through: 5 }).unwrap();
    harness.input(Input::FilesErased(Ok(()))).unwrap();

    assert_eq!(harness.disk().list("attempts").unwrap(), ["a1", "a2"]);
    assert!(!harness.sent.contains(&FromAgent::TenantsErased { through: 5 }));
}

#[test]
fn erasure_waits_for_another_tenants_attempt_that_uses_its_upload() {
    let mut launch = sample_launch();
    launch.labels.tenant_id = TenantId(2);
    launch.upload = Some(format!("{}.{ERASED}.{}", launch.labels.tenant, "0".repeat(64)));
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start_with(1, launch)]).unwrap();

    assert!(!confirms(&mut harness, Ok(())));
    assert!(!harness.world.running().is_empty());

    harness.advance(1_500).unwrap();
    assert!(confirms(&mut harness, Ok(())));
}

/// The pause is four times as long as the erasure: 4 * 500 ms = 2 s.
#[test]
fn slow_erasure_is_followed_by_a_pause() {
    let mut harness = Harness::connected();
    harness.send(request()).unwrap();
    harness.advance(500).unwrap();
    harness.input(Input::FilesErased(Ok(()))).unwrap();

    assert!(!confirms(&mut harness, Ok(())));
    harness.advance(2_500).unwrap();
    assert!(confirms(&mut harness, Ok(())));
}

/// Each step fails in turn: removing attempts, rewriting the journal, and deleting files. The pause after a
/// failure grows by 1 s each time, so 5 s always outlast it here.
#[test]
fn failed_erasure_is_not_confirmed() {
    let mut harness = populated();
    harness.send(request()).unwrap();
    harness.advance(1_500).unwrap();

    harness.disk().set_deny_removals(true);
    assert!(!confirms(&mut harness, Ok(())));
    harness.disk().set_deny_removals(false);
    harness.advance(5_000).unwrap();

    harness.disk().set_full(true);
    assert!(!confirms(&mut harness, Ok(())));
    harness.disk().set_full(false);
    harness.advance(5_000).unwrap();

    assert!(!confirms(&mut harness, Err("a file is immutable".into())));
    harness.advance(5_000).unwrap();

    assert!(confirms(&mut harness, Ok(())));
    assert_only_the_namesake_is_left(harness.disk());
}

#[test]
fn erasure_resumes_after_a_power_failure_at_any_write() {
    for writes in 0..20 {
        let mut harness = populated();
        harness.disk().fail_after(writes);
        let _ = harness
            .send(request())
            .and_then(|()| harness.advance(1_500))
            .and_then(|()| harness.send(request()));

        let mut disk = harness.kill_agent();
        disk.power_loss(writes);
        harness.reboot();
        harness.start_agent(disk).unwrap();
        harness.welcome().unwrap();

        assert!(confirms(&mut harness, Ok(())), "after {writes} writes");
        assert_only_the_namesake_is_left(harness.disk());
    }
}
