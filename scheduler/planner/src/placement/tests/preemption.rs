//! Guarantees are lent and reclaimed.

use berth_types::model::PreemptionCause::{FairShare, Reclaim};

use super::*;
use crate::dry_run;

/// Three tenants with a guarantee of 3 cpu each, which hold these tasks. Either the node has 9 cpu, or their parent has.
fn bases(held: &[(&str, u32, &str)]) -> [Led; 2] {
    [("9", "p"), ("99", "p limit=9")].map(|(node, parent)| {
        let mut led = Led::with(
            &[node],
            &[parent, "a parent=p guarantee=3", "b parent=p guarantee=3", "c parent=p guarantee=3"],
        );
        for (tenant, count, request) in held {
            led.hold(tenant, tasks(*count, request));
        }
        led
    })
}

impl Led {
    /// The tasks start if and only if there are victims.
    #[track_caller]
    fn expect(&mut self, tenant: &str, task: TaskSpec, victims: &[(&str, PreemptionCause)]) {
        let run = self.submit(tenant, task);
        let found = self.settle();
        assert_eq!(found.iter().map(|(name, cause)| (name.as_str(), *cause)).collect::<Vec<_>>(), victims);
        assert_eq!(self.waits(run).is_empty(), !victims.is_empty(), "{}", self.waits(run));
    }
}

#[track_caller]
fn case(held: &[(&str, u32, &str)], (tenant, request): (&str, &str), victims: &[(&str, PreemptionCause)]) {
    for mut led in bases(held) {
        led.expect(tenant, tasks(1, request), victims);
    }
}

#[test]
fn c6_a_loan_is_reclaimed_and_the_victim_loses_no_try() {
    let mut led = Led::with(&["2/1024"], &["t guarantee=2/1024", "other"]);
    let lent = led.hold("other", tasks(1, "2/1024"));
    let run = led.submit("t", tasks(1, "2/1024"));
    assert!(led.review());
    assert!(led.waits(run).starts_with("preemption in progress"));
    led.planner = Planner::new(led.state());
    assert!(!led.review() && led.pass(9).is_empty(), "a new leader waits for the same victim");
    assert_eq!(led.settle(), [("other".into(), Reclaim)]);
    led.finish(run, 1);
    led.settle();
    led.finish(lent, 1);
    assert_eq!(led.cluster.end_of(lent), Some(EndReason::Succeeded));
}

#[test]
fn d4_a_tenant_below_its_guarantee_reclaims() {
    case(&[("a", 3, "1"), ("b", 5, "1"), ("c", 1, "1")], ("c", "1"), &[("b", Reclaim)]);
}

#[test]
fn d5_a_tenant_at_its_guarantee_gets_its_share_of_what_is_lent() {
    case(&[("a", 3, "1"), ("b", 5, "1"), ("c", 1, "1")], ("a", "1"), &[("b", FairShare)]);
}

#[test]
fn d6_nobody_within_a_guarantee_is_preempted() {
    case(&[("a", 3, "1"), ("b", 3, "1"), ("c", 3, "1")], ("c", "1"), &[]);
}

#[test]
fn d7_an_imbalance_is_not_turned_round() {
    case(&[("a", 3, "1"), ("b", 5, "1")], ("a", "2"), &[]);
}

#[test]
fn d9_a_large_borrower_gives_way_only_to_a_smaller_share() {
    case(&[("b", 1, "9")], ("a", "2"), &[("b", Reclaim)]);
    case(&[("a", 2, "1"), ("b", 1, "7")], ("a", "5"), &[]);
}

#[test]
fn d10_victims_do_not_strike_back() {
    for mut led in bases(&[("b", 1, "2"), ("b", 1, "2.5"), ("c", 1, "2"), ("c", 1, "2.5")]) {
        led.expect("a", tasks(1, "3.5"), &[("b", FairShare), ("c", FairShare)]);
        assert_eq!(led.state().index().ledger.used().iter().next().unwrap().1, 8500);
        led.expect("b", tasks(1, "2"), &[]);
    }
}

#[test]
fn d11_a_weight_counts_in_preemption() {
    for mut led in bases(&[("a", 3, "1"), ("b", 6, "1")]) {
        led.set(&["a parent=p guarantee=3 weight=2"], false);
        led.expect("a", tasks(1, "2"), &[("b", FairShare); 2]);
    }
}

#[test]
fn d15_a_child_keeps_its_guarantee() {
    let mut led =
        Led::with(&["5", "5"], &["p guarantee=10", "one parent=p guarantee=5", "two parent=p guarantee=5"]);
    led.hold("one", tasks(2, "5"));
    led.expect("two", tasks(1, "5"), &[("one", Reclaim)]);
    led.expect("two", tasks(1, "5"), &[]);
}

#[test]
fn d16_nobody_is_preempted_if_the_victims_are_not_enough() {
    let mut led = Led::with(&["9"], &["a guarantee=5", "b guarantee=5"]);
    led.hold("b", tasks(9, "1"));
    led.expect("a", tasks(1, "5"), &[]);
    led.expect("a", gang(tasks(5, "1")), &[]);
    led.expect("a", gang(tasks(4, "1")), &[("b", Reclaim); 4]);
}

#[test]
fn without_a_guarantee_a_tenant_preempts_nobody() {
    let mut led = Led::with(&["4/4"], &["a", "b guarantee=1"]);
    led.hold("b", tasks(4, "1/1"));
    led.expect("a", tasks(1, "1/1"), &[]);
    led.set(&["a guarantee=1"], false);
    assert_eq!(led.settle().len(), 1, "the memory comes with the cpu");
}

#[test]
fn victims_have_the_lowest_priority_then_are_the_youngest_and_all_are_needed() {
    for (asked, left) in [("1", [1, 0, 1, 1]), ("2", [1, 0, 1, 0]), ("3", [1, 1, 0, 1])] {
        let mut led = Led::with(&["6"], &["a guarantee=3", "b"]);
        let runs = [(50, "1"), (10, "1"), (50, "3"), (50, "1")].map(|(priority, request)| {
            led.cluster.pass(Millis(1));
            let run = led.run(JobSpec { priority, ..led.job("b", tasks(1, request)) });
            led.pass(1);
            run
        });
        led.submit("a", tasks(1, asked));
        led.review();
        assert_eq!(runs.map(|run| u8::from(led.cluster.may_be_stopped(led.attempts_of(run)[0]))), left);
    }
}

#[test]
fn one_review_reclaims_for_many_jobs() {
    let mut led = Led::with(&["4"; 5], &["a guarantee=10", "b"]);
    led.hold("b", tasks(20, "1"));
    for _ in 0..10 {
        led.submit("a", tasks(1, "1"));
    }
    led.review();
    assert_eq!(led.state().index().stopping.len(), 10);
    assert_eq!((led.settle().len(), led.running(["a", "b"])), (10, [10, 10]));
}

#[test]
fn a_victim_is_spared_if_its_tenant_no_longer_borrows() {
    let mut led = Led::with(&["2"], &["a guarantee=1", "b guarantee=1"]);
    let run = led.hold("b", tasks(2, "1"));
    led.submit("a", tasks(1, "1"));
    let late = led.planner.review(&led.cluster.state, led.cluster.now);
    assert_eq!(late[0].victims[0].0, led.attempts_of(run)[1]);
    led.finish(run, 1);
    led.ask(Command::Reserve(late));
    assert_eq!((led.settle(), led.running(["a", "b"])), (vec![], [1, 1]));
}

#[test]
fn a_dry_run_preempts_and_places_what_the_real_run_does() {
    let mut led = Led::with(&["4", "2"], &["a guarantee=3", "b guarantee=3"]);
    led.hold("b", tasks(5, "1"));
    let job = led.job("a", tasks(4, "1"));
    let (planned, _) = dry_run::of_job(led.state(), job.clone(), None, led.cluster.now).unwrap();
    led.run(job);
    assert_eq!(led.settle().len(), 2);
    assert_eq!(planned.index().on_node, led.state().index().on_node);
}

#[test]
fn a_large_gang_reclaims() {
    let mut led = Led::with(&["8"], &["a guarantee=8", "b"]);
    led.hold("b", tasks(800, "0.01"));
    led.submit("a", gang(tasks(700, "0.01")));
    assert_eq!(led.planner.review(&led.cluster.state, led.cluster.now)[0].victims.len(), 700);
}

#[test]
fn nothing_is_preempted_on_a_draining_node_for_a_lending_limit() {
    let mut led = Led::with(&["6", "2"], &["a guarantee=1", "b", "k guarantee=2 lends=0"]);
    led.hold("b", tasks(2, "3"));
    led.ask(Command::DrainNode {
        node: "n0".into(),
        drain: Some(berth_types::command::DrainRequest { stop_after: None }),
    });
    led.expect("a", tasks(1, "1"), &[]);
}

#[test]
fn three_tenants_do_not_preempt_each_other_in_a_circle() {
    let mut led = Led::with(&["1/1/1"], &["a guarantee=1", "b guarantee=0/1", "c guarantee=0/0/1"]);
    for (tenant, request) in [("a", "1/0/1"), ("b", "1/1"), ("c", "0/1/1")] {
        led.submit(tenant, tasks(1, request));
    }
    assert!(led.settle().len() <= 3);
}

#[test]
fn a_victim_for_one_task_of_an_array_is_spared_if_the_next_victim_makes_room_for_both() {
    let mut led = Led::with(&["4"], &["a guarantee=2", "b"]);
    for request in ["1", "2", "1"] {
        led.cluster.pass(Millis(1));
        led.hold("b", tasks(1, request));
    }
    led.expect("a", tasks(2, "1"), &[("b", Reclaim)]);
}

#[test]
fn a_limit_of_the_parent_is_reclaimed_unless_it_was_forced_below_the_use() {
    for (parent, victims) in [("p running=4", &[("b", Reclaim)][..]), ("p limit=1", &[])] {
        let mut led = Led::with(&["8"], &["p", "a parent=p guarantee=1", "b parent=p"]);
        led.hold("b", tasks(4, "1"));
        led.set(&[parent], true);
        led.expect("a", tasks(1, "1"), victims);
    }
}

#[test]
fn a_guarantee_does_not_wait_for_a_slow_stop_if_there_is_a_quick_one() {
    for is_cancelled in [false, true] {
        let mut led = Led::with(&["3"], &["a guarantee=1", "quick", "slow"]);
        let (quick, mut task) = (led.hold("quick", tasks(1, "1")), tasks(2, "1"));
        task.handling.stop_grace = Millis::from_secs(3600);
        let slow = led.hold("slow", task);
        if is_cancelled {
            led.ask(Command::CancelRun { run: led.state().run(slow).id });
        }
        led.submit("a", tasks(1, "1"));
        led.review();
        assert!(!led.cluster.may_be_stopped(led.attempts_of(quick)[0]));
    }
}

#[test]
fn a_preempted_task_is_safe_from_fair_shares_for_a_while() {
    let mut led = Led::with(&["4"], &["a guarantee=0.001", "b", "owner guarantee=4"]);
    led.hold("b", tasks(4, "1"));
    let short = led.submit("owner", tasks(1, "4"));
    led.settle();
    led.finish(short, 1);
    led.settle();
    led.expect("a", tasks(4, "1"), &[]);
    led.cluster.pass(Millis::from_secs(600));
    led.settle();
    assert_eq!(led.running(["a", "b"]), [2, 2]);
}
