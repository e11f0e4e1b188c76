//! The choice of nodes, gangs and reservations.

use berth_state::forecast::try_out;
use berth_types::job_spec::{Constraint, Spread};
use berth_types::model::{Packing, PoolSpec};

use super::*;

fn timeout(seconds: u64, mut task: TaskSpec) -> TaskSpec {
    task.handling.timeout = Some(Millis::from_secs(seconds));
    task
}

fn spread(over: &str, shares: &[(&str, u32)], mut task: TaskSpec) -> TaskSpec {
    task.placing.spread = Some(Spread {
        over: over.into(),
        shares: shares.iter().map(|&(value, share)| (value.into(), share)).collect(),
    });
    task
}

#[test]
fn p1_the_smaller_of_two_idle_nodes_is_the_better_fit_unless_it_has_devices() {
    let mut led = Led::with(&["1/1024/1", "4/4096", "2/2048"], &["a"]);
    led.submit("a", tasks(1, "1/1024"));
    assert_eq!(led.pass(9), ["n2"]);
}

#[test]
fn a_pool_that_spreads_gives_each_task_the_emptiest_node() {
    let mut led = Led::with(&[], &["a"]);
    (0..2).for_each(|at| led.sized_node(at, "64", &[("pool", "wide")]));
    led.submit("a", tasks(6, "0.1"));
    assert_eq!(led.pass(2), ["n0", "n0"]);
    led.ask(Command::ApplyPool(PoolSpec { name: "wide".into(), packing: Packing::Spread, scaling: None }));
    assert_eq!(led.pass(4), ["n1", "n1", "n0", "n1"]);
}

#[test]
fn p2_constraints_compare_versions() {
    let mut led = Led::with(&[], &["a"]);
    for (at, version) in ["5.15", "6.1", "6.18"].into_iter().enumerate() {
        led.sized_node(at, "1", &[("kernel.version", version)]);
    }
    let constraints = vec![Constraint::parse("kernel.version >= 6.1").unwrap()];
    led.submit("a", TaskSpec { constraints, ..tasks(3, "1") });
    assert_eq!(led.pass(9), ["n1", "n2"]);
}

#[test]
fn p3_five_hundred_copies_are_five_in_each_of_a_hundred_racks() {
    let mut led = Led::with(&[], &["a"]);
    for at in 0..10_000 {
        let mut node = a_node(&at.to_string());
        node.facts.attributes = [("rack".into(), (at / 100).to_string())].into();
        try_out(&mut led.cluster.state, Command::RegisterNode(node), led.cluster.now);
    }
    led.planner = Planner::new(led.state());
    led.submit("a", spread("rack", &[], tasks(500, "1")));
    let mut racks = [0; 100];
    for node in [led.pass(130), led.pass(999)].concat() {
        racks[node.parse::<usize>().unwrap() / 100] += 1;
    }
    assert_eq!(racks, [5; 100]);
}

#[test]
fn p4_shares_divide_the_copies_as_far_as_there_is_room() {
    let mut led = Led::with(&[], &["a"]);
    (0..3).for_each(|at| led.sized_node(at, "10", &[("dc", &format!("dc{at}"))]));
    led.submit("a", spread("dc", &[("dc1", 70), ("dc2", 30)], tasks(22, "1")));
    let count =
        |nodes: Vec<String>| ["n0", "n1", "n2"].map(|name| nodes.iter().filter(|node| *node == name).count());
    assert_eq!(count(led.pass(10)), [0, 7, 3]);
    assert_eq!(count(led.pass(99)), [2, 3, 7]);
}

#[test]
fn p5_distinct_tasks_wait_for_nodes_of_their_own() {
    let mut led = Led::with(&["9"; 3], &["a"]);
    let run = led.submit("a", TaskSpec { one_per_node: true, ..tasks(5, "1") });
    assert_eq!(led.pass(9), ["n0", "n1", "n2"]);
    assert_eq!(led.waits(run), "3 nodes: 3 run another task of the array (`distinct`)");
}

#[test]
fn p6_why_names_the_nodes_the_nearest_fit_and_who_holds_the_room() {
    let mut led = Led::with(&["1", "4", "5"], &["a", "b"]);
    led.hold("b", tasks(2, "3"));
    led.submit("a", tasks(7, "4"));
    let run = led.submit("a", tasks(1, "3"));
    let why = explain::why(led.state(), led.cluster.step(run, 0)).unwrap();
    let ruled_out: Vec<_> =
        why.ruled_out.iter().map(|nodes| format!("{}: {}", nodes.text, nodes.nodes.join(" "))).collect();
    assert_eq!(ruled_out, ["1 has 1 of 3 cpu in all: n0", "2 have at most 2 of 3 cpu free: n2 n1"]);
    assert_eq!((why.tasks_ahead, why.holders[&led.state().tenant_named("b").unwrap()].0), (7, 2));
    assert_eq!(why.advice[0], "1 more cpu free on node n2, or another node");
}

#[test]
fn p8_a_large_task_does_not_starve_behind_small_ones() {
    for (nodes, tenants, large) in [
        (&["16", "16"][..], ["p", "small", "large"], tasks(1, "16")),
        (&["16", "16"], ["p", "small", "large"], gang(TaskSpec { one_per_node: true, ..tasks(2, "8") })),
        (&["99"], ["p limit=32", "small parent=p", "large parent=p"], tasks(1, "16")),
    ] {
        let mut led = Led::with(nodes, &tenants);
        let small = led.submit("small", tasks(9999, "1"));
        led.settle();
        let large = led.submit("large", large);
        let started = (0..50).any(|_| {
            led.end(led.attempts_of(small).into_iter().min().unwrap(), EndReason::Succeeded);
            assert_eq!(led.settle(), []);
            assert!(led.running(["small"])[0] >= 14, "the rest of the cluster goes on");
            led.waits(large).is_empty()
        });
        assert!(started, "{}", led.waits(large));
    }
}

#[test]
fn the_node_that_is_free_first_is_reserved_and_only_tasks_that_end_in_time_pass() {
    let mut led = Led::with(&["4", "4"], &["a", "b"]);
    led.hold("b", timeout(500, tasks(1, "4")));
    led.hold("b", timeout(100, tasks(1, "1")));
    let large = led.submit("a", tasks(1, "4"));
    led.hold("b", timeout(50, tasks(1, "1")));
    led.settle();
    assert!(led.waits(large).starts_with("room is reserved for it on node n1; the tasks there end by"));
    let runs = [tasks(1, "1"), timeout(101, tasks(1, "1")), timeout(100, tasks(3, "1"))]
        .map(|task| led.submit("b", task));
    assert_eq!(led.waits(runs[0]), "2 nodes: 1 has 0 of 1 cpu free, 1 reserved for other tasks");
    led.settle();
    assert_eq!(runs.map(|run| led.attempts_of(run).len()), [0, 0, 2]);
}

#[test]
fn a_reservation_gives_way_to_a_guarantee_a_priority_and_time() {
    for (tenant, priority, wait_s) in [("sure", 50, 0), ("a", 90, 0), ("b", 50, 600)] {
        let mut led = Led::with(&["4"], &["a", "b", "sure guarantee=1"]);
        led.hold("b", tasks(1, "1"));
        let large = led.submit("a", tasks(1, "4"));
        led.hold("b", tasks(1, "1"));
        led.settle();
        let small = led.run(JobSpec { priority, ..led.job(tenant, tasks(1, "1")) });
        assert!(led.pass(9).is_empty());
        led.cluster.pass(Millis::from_secs(wait_s));
        assert_eq!(led.settle(), []);
        assert!(led.waits(small).is_empty() && !led.waits(large).is_empty(), "{tenant}");
    }
}

#[test]
fn a_gang_is_placed_whole_or_not_at_all_and_fails_after_its_timeout() {
    let mut led = Led::with(&["2", "2"], &["a"]);
    let too_large = led.submit("a", gang(tasks(5, "1")));
    assert_eq!(
        led.waits(too_large),
        "the gang needs room for 5 tasks at once, and the nodes have room for 4"
    );
    let fits = led.submit("a", gang(tasks(3, "1")));
    let mut placements = led.planner.pass(&led.cluster.state, 2);
    led.ask(Command::Place(placements[..2].to_vec()));
    placements[2].node = placements[0].node;
    led.ask(Command::Place(placements));
    assert_eq!(led.running(["a"]), [0]);
    led.settle();
    assert_eq!((led.attempts_of(fits).len(), led.state().reservations().len()), (3, 0));
    led.cluster.pass(Millis::from_secs(3600));
    led.ask(Command::Advance);
    assert!(led.cluster.end_of(too_large).unwrap().text().contains("gang_timeout"));
    assert!(led.state().index().stopping.is_empty());
}

#[test]
fn a_gang_does_not_wait_for_a_pass_in_which_it_comes_first() {
    let mut led = Led::with(&["16"], &["a", "b"]);
    led.submit("a", tasks(9, "1"));
    led.submit("b", gang(tasks(5, "1")));
    assert_eq!(led.pass(2).len(), 6);
    assert_eq!(led.running(["a", "b"]), [1, 5]);
}

/// A node of 4 cpu, on which a task of b has passed this one of a.
fn passed(tenant: &str, large: TaskSpec) -> Led {
    let mut led = Led::with(&["4"], &[tenant, "b"]);
    led.hold("b", tasks(1, "1"));
    led.run(JobSpec { priority: 90, ..led.job("a", gang(tasks(9, "1"))) });
    led.submit("a", large);
    led.hold("b", tasks(1, "0.1"));
    led.settle();
    led
}

#[test]
fn reserved_room_is_open_half_of_the_time_if_it_never_becomes_free() {
    let mut led = passed("a", tasks(1, "4"));
    let reserved = [(); 8].map(|()| {
        led.submit("b", tasks(1, "0.1"));
        led.settle();
        led.cluster.pass(Millis::from_secs(600));
        led.state().reservations().len()
    });
    assert_eq!(reserved, [1, 0, 1, 1, 0, 0, 1, 1]);
}

#[test]
fn a_gang_reserves_at_most_half_of_the_cluster() {
    passed("a", gang(tasks(4, "1"))).hold("b", tasks(1, "1"));
}

#[test]
fn a_reservation_above_the_guarantee_does_not_switch_the_guarantee_off() {
    let mut led = passed("a guarantee=2", tasks(1, "4"));
    let small = led.submit("a", tasks(1, "1"));
    assert!(led.pass(9).is_empty());
    led.settle();
    assert_eq!(led.waits(small), "");
}

#[test]
fn nothing_is_reserved_for_a_step_whose_run_has_timed_out_since_the_pass() {
    let mut led = Led::with(&["4"], &["a", "b weight=0.001"]);
    led.hold("b", tasks(1, "0.5"));
    led.run(JobSpec { timeout: Some(Millis(5)), ..led.job("a", tasks(2, "2")) });
    led.hold("b", tasks(1, "0.5"));
    led.submit("b", tasks(1, "4"));
    led.pass(9);
    led.cluster.pass(Millis(5));
    led.ask(Command::Advance);
    assert!(!led.review());
}
