use super::*;

const SET: Budget = Budget { bytes: 100 << 20, shortage: None };

/// Things of these sizes in MiB, each named by its size.
fn named(sizes: &[u64]) -> Vec<(u64, String)> {
    sizes.iter().map(|size| (size << 20, size.to_string())).collect()
}

fn attempts(sizes: &[u64]) -> Vec<(u64, AttemptHandle)> {
    sizes.iter().map(|size| (size << 20, AttemptHandle(*size))).collect()
}

fn volume(size: u64) -> Holding {
    Holding { volumes: named(&[size]), ..Holding::default() }
}

/// The tenants `a`, `b` and so on.
fn tenants<const N: usize>(holdings: [Holding; N]) -> BTreeMap<Owner, Holding> {
    ('a'..).map(|name| Owner::Tenant(name.into())).zip(holdings).collect()
}

/// Judges with a budget of 100 MiB.
fn of<const N: usize>(holdings: [Holding; N]) -> Verdict {
    judge(&tenants(holdings), SET)
}

#[test]
fn within_its_budget_a_tenant_loses_nothing() {
    assert!(of([Holding { finished: named(&[30]), attempts: attempts(&[30]), ..volume(40) }]).is_empty());
}

#[test]
fn the_largest_directories_of_finished_runs_go_if_that_is_enough() {
    let holding = Holding { finished: named(&[5, 40, 10]), attempts: attempts(&[20]), ..volume(60) };
    assert_eq!(of([holding]), Verdict { delete: vec!["40".into()], ..Verdict::default() });
}

#[test]
fn a_task_that_runs_away_costs_its_tenant_nothing_else() {
    let holding = Holding { finished: named(&[5]), attempts: attempts(&[2, 90]), ..volume(20) };
    assert_eq!(of([holding]), Verdict { stop: vec![AttemptHandle(90)], ..Verdict::default() });
}

#[test]
fn what_cannot_be_deleted_bars_its_tenant_and_nobody_else() {
    let verdict = of([Holding { active: named(&[70]), attempts: attempts(&[0]), ..volume(40) }, volume(90)]);
    let why = "tenant a is over its disk budget of 100Mi; `berth run cancel 70` frees the most, or an operator gives it more room";
    assert_eq!(verdict, Verdict { barred: [("a".into(), why.into())].into(), ..Verdict::default() });
}

#[test]
fn what_cannot_be_measured_is_over_every_budget() {
    let holding = Holding { volumes: vec![(u64::MAX, "deep".into()); 2], ..Holding::default() };
    assert!(of([holding]).barred["a"].contains("berth volume delete a/deep"));
}

#[test]
fn only_a_budget_that_an_operator_has_set_holds_while_the_disk_has_room() {
    let disk = |free, free_inodes| Pressure {
        space: Space { bytes: 100, free, inodes: 100, free_inodes },
        missing: 0,
        has_bars: false,
    };
    let budget =
        |tenant, pressure| Settings { tenant, reserve: None }.budget(pressure).map(|budget| budget.bytes);
    assert_eq!(budget(None, disk(10, 10)), None);
    assert_eq!(budget(None, Pressure { has_bars: true, ..disk(20, 20) }), None);
    for short in [
        disk(9, 90),
        disk(90, 9),
        Pressure { has_bars: true, ..disk(19, 90) },
        Pressure { missing: 1, ..disk(30, 90) },
    ] {
        assert_eq!(budget(None, short), Some(50), "{short:?}");
    }
    assert_eq!(budget(Some(5), disk(90, 90)), Some(5));
}

#[test]
fn the_default_budget_takes_only_what_the_disk_lacks_and_finished_runs_first() {
    // On 1,000 MiB, a tenant has a volume, finished runs of 5 MiB each, and a task with 5 MiB.
    let deleted_stopped_barred = |size, runs| {
        let holding = Holding { finished: named(&vec![5; runs]), attempts: attempts(&[5]), ..volume(size) };
        let space =
            Space { bytes: 1000 << 20, free: (1000 << 20) - holding.bytes(), inodes: 0, free_inodes: 0 };
        let budget = Settings::default().budget(Pressure { space, missing: 0, has_bars: false }).unwrap();
        let verdict = judge(&tenants([holding]), budget);
        (verdict.delete.len(), verdict.stop.len(), verdict.barred.len())
    };
    assert_eq!(deleted_stopped_barred(550, 72), (23, 0, 0));
    assert_eq!(deleted_stopped_barred(0, 180), (21, 0, 0));
    assert_eq!(deleted_stopped_barred(850, 12), (12, 0, 0));
    assert_eq!(deleted_stopped_barred(920, 2), (0, 1, 1));
}

#[test]
fn on_a_full_disk_the_largest_tenant_is_cut_first() {
    let running = Holding { attempts: attempts(&[50]), ..Holding::default() };
    let finished = Holding { finished: named(&[40]), ..Holding::default() };
    assert_eq!(
        relieve(&tenants([finished, running]), 10 << 20, false),
        Verdict { stop: vec![AttemptHandle(50)], ..Verdict::default() }
    );
}

#[test]
fn a_small_tenant_loses_nothing_until_the_reserve_is_used_up() {
    let all = tenants([
        volume(90),
        volume(60),
        Holding { attempts: attempts(&[20]), ..Holding::default() },
        volume(9),
    ]);
    let first = relieve(&all, 10 << 20, false);
    assert!(first.barred.keys().eq(["a", "b"]) && first.stop.is_empty(), "{first:?}");
    assert_eq!(relieve(&all, 10 << 20, true), Verdict { stop: vec![AttemptHandle(20)], ..first });
}

#[test]
fn directories_of_unknown_runs_stay_unless_they_fill_the_disk() {
    let beside = |tenant: &[u64]| {
        let mut all = tenants([Holding { finished: named(tenant), ..Holding::default() }]);
        all.insert(Owner::UnknownRuns, Holding { finished: named(&[70, 80]), ..Holding::default() });
        all
    };
    assert!(judge(&beside(&[20]), SET).is_empty());
    assert_eq!(relieve(&beside(&[90]), 10 << 20, false).delete, ["90"]);
    assert_eq!(relieve(&beside(&[20]), 10 << 20, false).delete, ["80"]);
}
