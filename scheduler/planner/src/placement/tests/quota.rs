//! Limits, and changes of the tree.

use super::*;

#[test]
fn c2_a_tenant_with_limit_zero_gets_nothing_until_it_is_raised() {
    let mut led = Led::with(&["2/1024"], &["t", "other"]);
    led.submit("t", tasks(9, "1/512"));
    let other = led.submit("other", tasks(9, "1/512"));
    led.set(&["t limit=0/0"], false);
    led.settle();
    assert_eq!(led.running(["t", "other"]), [0, 2]);
    led.set(&["t limit=1/512"], false);
    led.finish(other, 2);
    led.settle();
    assert_eq!(led.running(["t", "other"]), [1, 1]);
}

#[test]
fn c3_what_a_limit_leaves_is_there_for_others() {
    let mut led = Led::with(&["1/512"], &["t limit=0.5/200", "other"]);
    led.submit("t", tasks(99, "0.1/40"));
    led.settle();
    led.hold("other", tasks(1, "0.5/312"));
    assert_eq!(led.running(["t"]), [5]);
}

#[test]
fn c12_a_limit_below_the_use_needs_force_and_stops_nothing() {
    let mut led = Led::with(&["9"], &["t"]);
    let run = led.hold("t", tasks(2, "1"));
    assert!(led.set(&["t limit=1"], false).starts_with("tenant `t` uses 2 cpu, and its limit would be 1;"));
    assert!(led.set(&["p limit=1", "t parent=p"], false).starts_with("tenant `p` uses 2 cpu"));
    assert!(led.set(&["t running=1"], false).starts_with("tenant `t` uses 2 running tasks"));
    assert_eq!(led.set(&["t limit=2"], false), "");
    assert_eq!(led.set(&["t limit=1"], true), "");
    assert_eq!(led.set(&["t limit=1 weight=2"], false), "", "it is no further above than before");
    let next = led.submit("t", tasks(1, "1"));
    for running in [2, 1] {
        assert_eq!((led.settle(), led.running(["t"]), led.attempts_of(next).len()), (vec![], [running], 0));
        led.finish(run, 1);
    }
    assert_eq!(led.pass(9).len(), 1);
}

#[test]
fn c13_guarantees_above_the_cluster_need_force() {
    let (mut led, tenants) = (Led::with(&["4"], &[]), ["a guarantee=2", "b guarantee=3"]);
    assert!(
        led.set(&tenants, false).starts_with("all guarantees would add up to 5 cpu, and the nodes have 4")
    );
    assert_eq!(led.set(&tenants, true), "");
}

#[test]
fn c14_a_call_changes_all_tenants_or_none() {
    let mut led = Led::with(&["4"], &["a"]);
    assert_eq!(led.set(&["a weight=2", "b parent=nobody"], false), "no tenant `nobody`");
    assert_eq!(led.set(&["a parent=b", "b parent=a"], true), "tenant `a` would be below itself");
}

#[test]
fn c16_the_guarantees_of_children_fit_into_their_parent() {
    let mut led = Led::with(&["9/9999"], &["p limit=2/768", "a parent=p guarantee=1/512"]);
    assert!(
        led.set(&["b parent=p guarantee=1/512"], true).starts_with("the limit of tenant `p` is 750Ki memory")
    );
    assert!(led.set(&["p guarantee=0.5"], true).starts_with("the guarantee of tenant `p` is 500m cpu"));
}

#[test]
fn c19_each_kind_of_limit_is_used_to_the_last_and_named() {
    for (tenants, why) in [
        (["p", "t limit=5"], "tenant t uses 5 of its 5 cpu; it asks for 1"),
        (["p limit=5", "t parent=p"], "tenant p uses 5 of its 5 cpu; it asks for 1"),
        (["p running=5", "t parent=p"], "tenant p uses 5 of its 5 running tasks; it asks for 1"),
        (
            ["p", "t guarantee=3 borrows=2"],
            "tenant t uses 5 of the 5 cpu that it is guaranteed or may borrow; it asks for 1",
        ),
        (
            ["p guarantee=6 lends=2", "t"],
            "the cluster uses 5 of its 9 cpu, and lending limits keep 4 idle; it asks for 1",
        ),
    ] {
        let mut led = Led::with(&["9"], &tenants);
        led.hold("t", tasks(4, "1"));
        let run = led.submit("t", tasks(2, "1"));
        led.settle();
        assert_eq!((led.running(["t"]), led.waits(run).as_str()), ([5], why));
    }
}

#[test]
fn what_is_not_lent_is_there_without_preemption() {
    let mut led = Led::with(&["99"], &["p limit=10", "a parent=p guarantee=6 lends=2", "b parent=p"]);
    led.submit("b", tasks(99, "1"));
    led.settle();
    led.hold("a", tasks(4, "1"));
    assert_eq!(led.running(["a", "b"]), [4, 6]);
}

#[test]
fn a_full_queue_refuses_runs_of_the_whole_subtree() {
    let mut led = Led::with(&["2"], &["p queued=3", "a parent=p", "b parent=p"]);
    led.submit("a", tasks(3, "1"));
    let more = submit(led.job("b", tasks(2, "1")), Some(RequestId(999)));
    assert!(matches!(led.ask(more.clone()), Reply::Refused(_)));
    led.settle();
    assert!(matches!(led.ask(more), Reply::Submitted { .. }));
}

#[test]
fn only_a_tenant_that_owns_nothing_is_deleted_and_its_guarantee_goes_with_it() {
    let mut led = Led::with(&["4"], &["p", "a parent=p guarantee=4", "busy"]);
    led.submit("busy", tasks(1, "1"));
    let deleted = ["default", "busy", "p", "a", "p", "p"]
        .map(|name| led.ask(Command::DeleteTenant { name: name.into() }) == Reply::Done);
    assert_eq!(deleted, [false, false, false, true, true, false]);
    assert_eq!(led.set(&["a", "b guarantee=4"], false), "");
}
