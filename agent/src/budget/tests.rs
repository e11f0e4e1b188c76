use super::*;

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

/// Judges the tenants `a`, `b` and so on, with a budget of 100 MiB.
fn of<const N: usize>(holdings: [Holding; N], missing: u64) -> Verdict {
    judge(&('a'..).map(String::from).zip(holdings).collect(), 100 << 20, missing << 20)
}

#[test]
fn within_its_budget_a_tenant_loses_nothing() {
    assert!(of([Holding { finished: named(&[30]), attempts: attempts(&[30]), ..volume(40) }], 0).is_empty());
}

#[test]
fn the_largest_directories_of_finished_runs_go_if_that_is_enough() {
    let holding = Holding { finished: named(&[5, 40, 10]), attempts: attempts(&[20]), ..volume(60) };
    assert_eq!(of([holding], 0), Verdict { delete: vec!["40".into()], ..Verdict::default() });
}

#[test]
fn a_task_that_runs_away_costs_its_tenant_nothing_else() {
    let holding = Holding { finished: named(&[5]), attempts: attempts(&[2, 90]), ..volume(20) };
    assert_eq!(of([holding], 0), Verdict { stop: vec![AttemptHandle(90)], ..Verdict::default() });
}

#[test]
fn what_cannot_be_deleted_bars_its_tenant_and_nobody_else() {
    let verdict =
        of([Holding { active: named(&[70]), attempts: attempts(&[0]), ..volume(40) }, volume(90)], 10);
    let why = "tenant a is over its disk budget of 100Mi; `berth run cancel 70` frees the most, or an operator gives it more room";
    assert_eq!(verdict, Verdict { barred: [("a".into(), why.into())].into(), ..Verdict::default() });
}

#[test]
fn what_cannot_be_measured_is_over_every_budget() {
    let holding = Holding { volumes: vec![(u64::MAX, "deep".into()); 2], ..Holding::default() };
    assert!(of([holding], 0).barred["a"].contains("berth volume delete a/deep"));
}

#[test]
fn a_disk_that_is_full_within_all_budgets_gets_the_mildest_cure() {
    let running = Holding { attempts: attempts(&[50]), ..Holding::default() };
    let finished = Holding { finished: named(&[20]), ..Holding::default() };
    assert_eq!(
        of([volume(90), running, finished], 10),
        Verdict { delete: vec!["20".into()], ..Verdict::default() }
    );
    assert!(of([volume(90), volume(30), volume(9)], 10).barred.keys().eq(["a", "b"]));
}
