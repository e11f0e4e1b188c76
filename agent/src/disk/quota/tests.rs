//! Tests of what a node deletes, stops or blocks when tenants use too much disk space.
//!
//! Sizes are in MiB, and each item is named after its size: `AttemptHandle(90)` is the running task that uses
//! 90 MiB. Files of `finished` work can be deleted and `attempts` can be stopped, but volumes and `active`
//! runs always stay. The arguments of `relieve_full_disk` are the usage, the bytes to free, and whether the
//! node's emergency reserve of disk space is used up.

use super::*;

const FIXED_QUOTA: Quota = Quota { bytes: 100 << 20, shortage: None };

/// Returns items with the given sizes in MiB, each named after its size.
fn named(sizes: &[u64]) -> Vec<(u64, String)> {
    sizes.iter().map(|size| (size << 20, size.to_string())).collect()
}

fn run_dirs(sizes: &[u64]) -> Vec<(u64, Leftover)> {
    named(sizes).into_iter().map(|(bytes, name)| (bytes, Leftover::RunDir(name))).collect()
}

fn attempts(sizes: &[u64]) -> Vec<(u64, AttemptHandle)> {
    sizes.iter().map(|size| (size << 20, AttemptHandle(*size))).collect()
}

fn volume(size: u64) -> TenantUsage {
    TenantUsage { volumes: named(&[size]), ..TenantUsage::default() }
}

/// Assigns the usages to tenants named `a`, `b`, and so on.
fn tenants<const N: usize>(usages: [TenantUsage; N]) -> BTreeMap<Owner, TenantUsage> {
    ('a'..).map(|name| Owner::Tenant(name.into())).zip(usages).collect()
}

/// Enforces a quota of 100 MiB.
fn enforce_fixed<const N: usize>(usages: [TenantUsage; N]) -> Actions {
    enforce(&tenants(usages), FIXED_QUOTA)
}

#[test]
fn tenant_within_quota_is_unaffected() {
    assert!(
        enforce_fixed([TenantUsage { finished: run_dirs(&[30]), attempts: attempts(&[30]), ..volume(40) }])
            .is_empty()
    );
}

#[test]
fn deletes_largest_finished_run_dirs_if_sufficient() {
    // 20 + 60 MiB are in use, which leaves room for the directories of 5 and 10 MiB.
    let usage = TenantUsage { finished: run_dirs(&[5, 40, 10]), attempts: attempts(&[20]), ..volume(60) };
    assert_eq!(
        enforce_fixed([usage]),
        Actions { delete: vec![Leftover::RunDir("40".into())], ..Actions::default() }
    );
}

#[test]
fn stops_only_the_runaway_task() {
    let usage = TenantUsage { finished: run_dirs(&[5]), attempts: attempts(&[2, 90]), ..volume(20) };
    assert_eq!(enforce_fixed([usage]), Actions { stop: vec![AttemptHandle(90)], ..Actions::default() });
}

#[test]
fn undeletable_usage_blocks_only_its_tenant() {
    let actions = enforce_fixed([
        TenantUsage { active: named(&[70]), attempts: attempts(&[0]), ..volume(40) },
        volume(90),
    ]);
    let why = "tenant a is over its disk quota of 100Mi; `berth run cancel 70` would free the most space; alternatively, ask \
     an operator to raise the quota";
    assert_eq!(actions, Actions { blocked: [("a".into(), why.into())].into(), ..Actions::default() });
}

#[test]
fn unmeasurable_usage_exceeds_any_quota() {
    let usage = TenantUsage { volumes: vec![(u64::MAX, "deep".into()); 2], ..TenantUsage::default() };
    assert!(enforce_fixed([usage]).blocked["a"].contains("berth volume delete a/deep"));
}

/// The default quota is half of the disk. It applies while the disk is full, or less than 10% of its bytes or
/// inodes are free. While tenants are blocked, that threshold is 20%.
#[test]
fn default_quota_applies_only_when_space_is_low() {
    let disk = |free, free_inodes| Pressure {
        space: Space { bytes: 100, free, inodes: 100, free_inodes },
        missing: 0,
        has_blocked_tenants: false,
    };
    let quota = |tenant, pressure| {
        Settings { tenant, ..Settings::default() }.quota(pressure).map(|quota| quota.bytes)
    };
    assert_eq!(quota(None, disk(10, 10)), None);
    assert_eq!(quota(None, Pressure { has_blocked_tenants: true, ..disk(20, 20) }), None);
    for short in [
        disk(9, 90),
        disk(90, 9),
        Pressure { has_blocked_tenants: true, ..disk(19, 90) },
        Pressure { missing: 1, ..disk(30, 90) },
    ] {
        assert_eq!(quota(None, short), Some(50), "{short:?}");
    }
    assert_eq!(quota(Some(5), disk(90, 90)), Some(5));
}

#[test]
fn default_quota_frees_only_the_deficit_from_finished_runs_first() {
    // On a 1,000 MiB disk, a tenant has one volume, finished runs of 5 MiB each, and a task that uses 5 MiB.
    let deleted_stopped_blocked = |size, runs| {
        let usage =
            TenantUsage { finished: run_dirs(&vec![5; runs]), attempts: attempts(&[5]), ..volume(size) };
        let space =
            Space { bytes: 1000 << 20, free: (1000 << 20) - usage.bytes(), inodes: 0, free_inodes: 0 };
        let quota =
            Settings::default().quota(Pressure { space, missing: 0, has_blocked_tenants: false }).unwrap();
        let actions = enforce(&tenants([usage]), quota);
        (actions.delete.len(), actions.stop.len(), actions.blocked.len())
    };

    // The shortage ends at 100 MiB free, and deletion aims for 200. Here 85 are free: 115 / 5 = 23 runs.
    assert_eq!(deleted_stopped_blocked(550, 72), (23, 0, 0));

    // 95 MiB are free: 105 / 5 = 21 runs.
    assert_eq!(deleted_stopped_blocked(0, 180), (21, 0, 0));

    // Deleting all runs leaves 85 + 60 MiB free. That ends the shortage, so the task is spared.
    assert_eq!(deleted_stopped_blocked(850, 12), (12, 0, 0));

    // 65 + 10 MiB would not end it, so the task is stopped and the tenant is blocked.
    assert_eq!(deleted_stopped_blocked(920, 2), (0, 1, 1));
}

#[test]
fn full_disk_reduces_largest_tenant_first() {
    let running = TenantUsage { attempts: attempts(&[50]), ..TenantUsage::default() };
    let finished = TenantUsage { finished: run_dirs(&[40]), ..TenantUsage::default() };
    assert_eq!(
        relieve_full_disk(&tenants([finished, running]), 10 << 20, false),
        Actions { stop: vec![AttemptHandle(50)], ..Actions::default() }
    );
}

/// A tenant is small if it uses less than half as much as the largest one, here 45 MiB.
#[test]
fn small_tenant_is_exempt_until_reserve_is_exhausted() {
    let all = tenants([
        volume(90),
        volume(60),
        TenantUsage { attempts: attempts(&[20]), ..TenantUsage::default() },
        volume(9),
    ]);
    let first = relieve_full_disk(&all, 10 << 20, false);
    assert!(first.blocked.keys().eq(["a", "b"]) && first.stop.is_empty(), "{first:?}");
    assert_eq!(relieve_full_disk(&all, 10 << 20, true), Actions { stop: vec![AttemptHandle(20)], ..first });
}

/// Runs that the servers do not know are deleted last. The tenant with 20 MiB is exempt, though, because it
/// uses less than half of their 150 MiB.
#[test]
fn keeps_unknown_run_dirs_unless_they_fill_the_disk() {
    let with_unknown_runs = |tenant: &[u64]| {
        let mut all = tenants([TenantUsage { finished: run_dirs(tenant), ..TenantUsage::default() }]);
        all.insert(
            Owner::UnknownRuns,
            TenantUsage { finished: run_dirs(&[70, 80]), ..TenantUsage::default() },
        );
        all
    };
    assert!(enforce(&with_unknown_runs(&[20]), FIXED_QUOTA).is_empty());
    assert_eq!(
        relieve_full_disk(&with_unknown_runs(&[90]), 10 << 20, false).delete,
        [Leftover::RunDir("90".into())]
    );
    assert_eq!(
        relieve_full_disk(&with_unknown_runs(&[20]), 10 << 20, false).delete,
        [Leftover::RunDir("80".into())]
    );
}

/// Run directories are spared because a retry may need them, and so is up to 1 MiB of small leftovers.
#[test]
fn leftovers_stay_limited_while_data_in_use_exceeds_the_quota() {
    let work = Leftover::WorkFiles(AttemptHandle(1));
    let logs = Leftover::Logs(AttemptHandle(2));
    let mut finished = run_dirs(&[5]);
    finished.extend([
        (100, Leftover::Logs(AttemptHandle(1))),
        (2 << 20, work.clone()),
        (3 << 20, logs.clone()),
    ]);
    assert_eq!(
        enforce_fixed([TenantUsage { finished: finished.clone(), ..volume(200) }]).delete,
        [work, logs]
    );
    // Stopping the task makes enough room.
    assert!(
        enforce_fixed([TenantUsage { finished, attempts: attempts(&[200]), ..volume(20) }]).delete.is_empty()
    );
}

/// Assigns the usages to tenants named `shop--a`, `shop--b`, and so on.
fn children<const N: usize>(usages: [TenantUsage; N]) -> BTreeMap<Owner, TenantUsage> {
    ('a'..).map(|name| Owner::Tenant(format!("shop--{name}"))).zip(usages).collect()
}

#[test]
fn children_share_one_quota_and_the_largest_is_stopped_first() {
    let running = |size| TenantUsage { attempts: attempts(&[size]), ..TenantUsage::default() };
    let mut all = children([60, 70, 5].map(running));
    all.insert(Owner::Tenant("other".into()), running(90));

    let expected = Actions { stop: vec![AttemptHandle(70)], ..Actions::default() };
    assert_eq!(enforce(&all, FIXED_QUOTA), expected);
    assert_eq!(relieve_full_disk(&all, 10 << 20, false), expected);
}

#[test]
fn whole_group_is_blocked_only_if_blocking_the_largest_does_not_stop_its_growth() {
    let blocked = |sizes: [u64; 3]| enforce(&children(sizes.map(volume)), FIXED_QUOTA).blocked;

    // A group is blocked above 125% of its quota, where each member counts with at most the quota. The three
    // sums are thus 100, 120 and 140 MiB.
    assert!(blocked([80, 10, 10]).is_empty());
    assert!(blocked([500, 10, 10]).keys().eq(["shop--a"]));
    assert!(blocked([90, 30, 20]).keys().eq(["shop--*"]));
}
