//! Random trees with random work. Each command is checked against the invariants: limits, capacities and guarantees.

use berth_types::command::DrainRequest;
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Turn {
    Tenant(String),
    Run { tenant: u8, count: u32, request: String, kind: u8 },
    End(usize),
    Drain(u8, bool),
    Pass,
    Review,
    Settle,
}

fn a_tenant() -> impl Strategy<Value = String> {
    let setting = |often, pattern: &'static str| weighted(often, pattern).prop_map(Option::unwrap_or_default);
    let settings = [
        setting(0.5, " parent=t[01]"),
        setting(0.7, " guarantee=[0-5](/[0-5]){0,2}"),
        setting(0.3, " weight=[1-3]"),
        setting(0.2, " limit=[4-9]"),
        setting(0.15, " borrows=[0-3]"),
        setting(0.15, " lends=[0-3]"),
        setting(0.1, " running=[1-5]"),
    ];
    ("t[0-4]", settings).prop_map(|(name, settings)| name + &settings.concat())
}

fn a_turn() -> impl Strategy<Value = Turn> {
    prop_oneof![
        1 => a_tenant().prop_map(Turn::Tenant),
        6 => (0u8..5, 1u32..6, "[0-4]/[0-3]/[0-3]", 0u8..8).prop_map(|(tenant, count, request, kind)| Turn::Run { tenant, count, request, kind }),
        4 => (0usize..8).prop_map(Turn::End),
        1 => (0u8..3, any::<bool>()).prop_map(|(node, on)| Turn::Drain(node, on)),
        3 => Just(Turn::Pass),
        3 => Just(Turn::Review),
        2 => Just(Turn::Settle),
    ]
}

fn take(led: &mut Led, turn: Turn) {
    match turn {
        Turn::Tenant(text) => drop(led.set(&[&text], true)),
        Turn::Run { tenant, count, request, kind } => {
            let task = TaskSpec { one_per_node: kind == 1 || kind == 2, ..tasks(count, &request) };
            let job = led.job(&format!("t{tenant}"), if kind < 2 { gang(task) } else { task });
            led.ask(submit(JobSpec { priority: kind % 2, ..job }, Some(RequestId(led.cluster.index.into()))));
        }
        Turn::End(which) => {
            let attempt = led.state().index().live_attempts().nth(which);
            attempt.into_iter().for_each(|attempt| led.end(attempt, EndReason::Succeeded));
        }
        Turn::Drain(node, on) => {
            led.ask(Command::DrainNode {
                node: format!("n{node}"),
                drain: on.then_some(DrainRequest { stop_after: None }),
            });
        }
        Turn::Pass => drop(led.pass(3)),
        Turn::Review => drop(led.review()),
        Turn::Settle => {
            led.settle();
            // Explanations look at each node by themselves, so they would find room that a pass has missed.
            for key in &led.state().index().queue {
                let why = explain::step_waits(led.state(), key.step).unwrap().to_string();
                assert!(!why.contains("has room;") && !why.contains("in progress"), "{key:?}: {why}");
            }
        }
    }
}

proptest! {
    #[test]
    fn the_leader_comes_to_rest_and_leaves_nothing_waiting_that_has_room(tenants in vec(a_tenant(), 8), turns in vec(a_turn(), 1..50)) {
        let mut led = Led::with(&["4/4/3", "6/4", "5/8/6"], &["t0", "t1", "t2", "t3", "t4"]);
        for turn in tenants.into_iter().map(Turn::Tenant).chain(turns).chain([Turn::Settle]) {
            take(&mut led, turn);
        }
        while led.state().index().live() > 0 {
            led.end_all();
            take(&mut led, Turn::Settle);
        }
        prop_assert_eq!(led.state().reservations(), [], "an idle cluster keeps no room");
    }

    #[test]
    fn equal_tenants_converge_within_one_task(nodes in vec("[1-9]/[1-9]", 1..4), request in "[1-3]/[1-3]", terms in "( guarantee=[12]/[12])?") {
        let names = ["a", "b", "c"];
        let tenants = names.map(|name| format!("{name}{terms}"));
        let mut led = Led::with(&nodes.iter().map(String::as_str).collect::<Vec<_>>(), &tenants.each_ref().map(String::as_str));
        for name in names {
            led.submit(name, tasks(999, &request));
            led.settle();
        }
        for _ in 0..led.state().index().live() {
            led.end(led.state().index().live_attempts().min().unwrap(), EndReason::Succeeded);
            led.settle();
        }
        let running = led.running(names);
        prop_assert!(running.iter().max().unwrap() - running.iter().min().unwrap() <= 1, "{running:?}");
    }
}
