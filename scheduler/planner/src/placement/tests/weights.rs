//! Weights hold over time, and count only the usage that others could have had.
//!
//! A tenant is charged "recent usage" for capacity that it holds while others wait for it. The charge halves
//! every six hours, and moves the tenant back in the queue. In the tables, `is_bound` says whether the node
//! `own` accepts only certain tenants, or whether the others avoid it by a constraint.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `run_for(n, period, [(run, d)])` simulates `n` periods, in which each task of `run` succeeds after `d`
//!   periods and other tasks never end. It returns the periods of task time that each listed run got.
//! - `finish(run, n)` lets `n` running tasks succeed.
//! - `running(tenants)` counts the running tasks of each tenant.

use berth_state::Party;

use super::*;

impl TestLeader {
    fn has_recent_usage(&self, tenant: &str) -> bool {
        let tenant = self.state().tenant_named(tenant).unwrap();
        self.state().recent_usage(Party::Tree(tenant)).next().is_some()
    }
}

#[test]
fn many_short_tasks_in_the_past_do_not_delay_a_tenant() {
    let mut leader = TestLeader::with(&["1"], &["old", "new"]);
    let past = leader.submit("old", tasks(30, "1"));
    leader.run_for(30, Millis(10), [(past, 1)]);
    let flood = leader.submit("new", tasks(100, "1"));
    leader.settle();
    leader.submit("old", tasks(1, "1"));
    leader.run_for(1, SECOND, [(flood, 1)]);
    assert_eq!(leader.running(["old", "new"]), [1, 0]);
}

#[test]
fn time_is_divided_by_weight_when_capacity_cannot_be() {
    // Columns: the nodes, the weight of `a`'s parent against 1 for `b`, the CPUs and the durations of the
    // tasks of `a` and `b`, and `a`'s expected part of the CPU time. Two tenants that cannot run must not
    // distort it.
    for (nodes, weight, cpus, durations, percent) in [
        (&["4"][..], 9, [4, 4], [1, 10], 90),
        (&["4"], 1, [4, 4], [1, 10], 50),
        (&["4"], 1, [3, 4], [10, 1], 50),
        (&["4", "4"], 9, [4, 4], [3, 10], 90),
        (&["4"], 9, [1, 4], [5, 5], 90),
        (&["4"], 1, [1, 4], [3, 10], 50),
    ] {
        let tenants = [&format!("p weight={weight}"), "a parent=p", "b", "misfit", "paused running=0"];
        let mut leader = TestLeader::with(nodes, &tenants);
        leader.submit("misfit", on_node("absent", tasks(1, "1")));
        leader.submit("paused", tasks(1, "1"));

        let a = leader.submit("a", tasks(999, &cpus[0].to_string()));
        let b = leader.submit("b", tasks(999, &cpus[1].to_string()));
        let [a, b] = leader.run_for(200, Millis(300), [(a, durations[0]), (b, durations[1])]);
        let found = 100 * a * cpus[0] / (a * cpus[0] + b * cpus[1]);
        assert!(found.abs_diff(percent) <= 5, "{nodes:?} {weight} {cpus:?}: {found}%");
    }
}

/// Three tasks of `a` and two of `b` give each two thirds of its dominant resource, in all 60 periods.
#[test]
fn the_drf_example_holds_while_tasks_turn_over() {
    let mut leader = TestLeader::with(&["9/18"], &["a", "b"]);
    let a = leader.submit("a", tasks(999, "1/4"));
    let b = leader.submit("b", tasks(999, "3/1"));
    assert_eq!(leader.run_for(60, SECOND, [(a, 3), (b, 7)]), [3 * 60, 2 * 60]);
}

/// Each tenant must get 40% to 60% of the shared node, although `a` also fills a much larger one.
#[test]
fn a_dedicated_node_does_not_count_in_the_shared_pool() {
    for (is_bound, shared_cpus) in [(true, "1"), (true, "4"), (false, "1"), (false, "4")] {
        let mut leader = TestLeader::with(&[shared_cpus], &["a", "b"]);
        let mut node = test_node("own");
        node.facts.capacity = amounts("16");
        node.facts.tenants.extend(is_bound.then(|| "a".to_owned()));
        leader.node(node);

        let on = |node, request| on_node(node, tasks(999, request));
        let dedicated = leader.submit("a", on("own", "8"));
        let a = leader.submit("a", on("n0", "1"));
        let b = leader.submit("b", if is_bound { tasks(999, "1") } else { on("n0", "1") });
        let [_, a, b] = leader.run_for(40, SECOND, [(dedicated, 7), (a, 2), (b, 2)]);
        assert!(a.abs_diff(b) * 5 <= a + b, "{is_bound} {shared_cpus}: {a} and {b}");
    }
}

#[test]
fn a_private_pool_of_two_tenants_does_not_starve_them_in_the_shared_pool() {
    // Three tasks of 20 CPUs cannot be divided evenly, and the odd one counts in the shared pool.
    for (is_bound, weight, request, percent_min) in
        [(true, 1, "8", 35), (false, 3, "8", 35), (true, 1, "20", 10)]
    {
        let mut leader = TestLeader::with(&["4"], &["a", "b", &format!("c weight={weight}")]);
        let mut node = test_node("own");
        node.facts.capacity = amounts("64");
        if is_bound {
            node.facts.tenants.extend(["a", "c"].map(str::to_owned));
        }
        leader.node(node);

        let on = |node, request| on_node(node, tasks(999, request));
        let [own_a, own_c] = ["a", "c"].map(|tenant| leader.submit(tenant, on("own", request)));
        let a = leader.submit("a", on("n0", "1"));
        let b = leader.submit("b", if is_bound { tasks(999, "1") } else { on("n0", "1") });
        let [own_a, own_c, a, b] = leader.run_for(60, SECOND, [(own_a, 5), (own_c, 5), (a, 2), (b, 2)]);

        let case = format!("{is_bound} {weight} {request}: {own_a} and {own_c}, {a} and {b}");
        assert!(100 * a.min(b) / (a + b) >= percent_min, "{case}");
        assert!((100 * own_a / (own_a + own_c)).abs_diff(100 / (1 + weight)) <= 6, "{case}");
    }
}

#[test]
fn the_members_of_a_private_pool_get_their_turns_in_a_shared_slot() {
    // `b` is outside the pool and has `weight`. It shares one CPU with `a`, and with `c` if `both_wait`, so
    // it is due 1/3, 1/2 or 3/4 of the 100 periods.
    for (is_bound, weight, both_wait, outsider_percent) in
        [(true, 1, true, 33), (false, 1, false, 50), (true, 3, false, 75)]
    {
        let mut leader = TestLeader::with(&["1"], &["a", &format!("b weight={weight}"), "c"]);
        let mut node = test_node("own");
        node.facts.capacity = amounts("64");
        if is_bound {
            node.facts.tenants.extend(["a", "c"].map(str::to_owned));
        }
        leader.node(node);

        let on = |node, request| on_node(node, tasks(999, request));
        let [own_a, own_c] = ["a", "c"].map(|tenant| leader.submit(tenant, on("own", "32")));
        let [a, b] = ["a", "b"].map(|tenant| leader.submit(tenant, on("n0", "1")));
        let c = leader.submit("c", on(if both_wait { "n0" } else { "absent" }, "1"));
        let [own_a, own_c, a, b, c] =
            leader.run_for(100, SECOND, [(own_a, 5), (own_c, 5), (a, 1), (b, 1), (c, 1)]);

        let case = format!("{is_bound} {weight}: {own_a} and {own_c}; {a}, {b} and {c}");
        assert!(b.abs_diff(outsider_percent) <= 15, "{case}");
        assert!(a >= 10 && (c >= 10 || !both_wait), "{case}");
        assert!(own_a.abs_diff(own_c) <= 10, "{case}");
    }
}

/// `a` runs for 10 s while `b` waits, so `b` then gets two turns in a row, unless 12 half-lives have passed.
#[test]
fn old_usage_is_forgotten() {
    for (hours, running) in [(0, [0, 1]), (72, [1, 0])] {
        let mut leader = TestLeader::with(&["1"], &["a", "b"]);
        let a = leader.submit("a", tasks(1, "1"));
        let b = leader.submit("b", tasks(1, "1"));
        leader.run_for(11, SECOND, [(a, 10), (b, 1)]);
        leader.cluster.sleep(Millis(hours * HOUR.0));

        let b = leader.submit("b", tasks(9, "1"));
        leader.submit("a", tasks(9, "1"));
        leader.run_for(1, SECOND, [(b, 1)]);
        assert_eq!(leader.running(["a", "b"]), running);
    }
}

/// `b` uses nothing, so it would normally get the freed CPU. A task of `a` goes first once it has waited 3
/// hours, unless `a` has more than 16 queued, or already uses the part that its weight allows.
#[test]
fn an_overdue_step_goes_first_unless_its_tenant_has_its_part_or_a_backlog() {
    for (hours, queued, rival, goes_first) in
        [(3, 1, "b", true), (2, 1, "b", false), (3, 17, "b", false), (3, 1, "b weight=9", false)]
    {
        let mut leader = TestLeader::with(&["4"], &["a", rival, "c"]);
        leader.start("a", tasks(1, "1"));
        let running = leader.start("c", tasks(3, "1"));
        for _ in 0..queued {
            leader.submit("a", tasks(1, "1"));
        }
        leader.run_for(hours, HOUR, []);

        leader.submit("b", tasks(1, "1"));
        leader.finish(running, 1);
        leader.settle();
        assert_eq!(leader.running(["b"]), [u64::from(!goes_first)], "{hours} {queued} {rival}");
    }
}

/// With weights of 4:1, `a` is due 32 of the 40 hours, although the 16 runs of `b` are older.
#[test]
fn weights_hold_among_overdue_steps_in_a_small_pool() {
    let mut leader = TestLeader::with(&["1", "99"], &["a weight=4", "b"]);
    let old = [(); 16].map(|()| leader.submit("b", on_node("n0", tasks(1, "1"))));
    let array = leader.submit("a", on_node("n0", tasks(99, "1")));
    let durations: [_; 17] = std::array::from_fn(|at| (old.get(at).copied().unwrap_or(array), 1));
    let [.., hours] = leader.run_for(40, HOUR, durations);
    assert!((28..=34).contains(&hours), "{hours}");
}

#[test]
fn a_tenant_pays_for_holding_much_of_the_cluster_idle_while_others_could_use_it() {
    // Columns: the CPUs in use, the tasks that wait behind the reservation, and whether `large` is charged.
    // It is not if only a quarter of the cluster is idle, or if the waiting tasks could not run there anyway.
    for (in_the_way, waiting, is_charged) in [
        ("1", tasks(99, "1"), true),
        ("3", tasks(99, "1"), false),
        ("1", tasks(99, "3.5"), false),
        ("1", on_node("absent", tasks(99, "1")), false),
    ] {
        for whole_cluster in [tasks(1, "4"), gang(tasks(4, "1"))] {
            let mut leader = TestLeader::with(&["4"], &["small", "large"]);
            let running = leader.start("small", tasks(1, in_the_way));
            let first = leader.submit("large", whole_cluster.clone());
            let second = leader.submit("large", whole_cluster);
            leader.submit("small", waiting.clone());
            leader.run_for(1, Millis::from_secs(60), [(running, 1)]);
            assert_eq!(leader.has_recent_usage("large"), is_charged, "{in_the_way} {waiting:?}");

            leader.run_for(1, SECOND, [(first, 1)]);
            assert_eq!(leader.attempts_of(second).is_empty(), is_charged, "{in_the_way} {waiting:?}");
        }
    }
}

/// The last constraint keeps `b` off the node, so `a` should not be charged. But only 8 KiB of constraints
/// are compared and the rest count as met, so 20 of 1,000 bytes hide the last one.
#[test]
fn metering_examines_a_bounded_amount_of_constraints() {
    for (long_constraints, is_charged) in [(2, false), (20, true)] {
        let mut leader = TestLeader::with(&["1"], &["a", "b"]);
        let met = (0..long_constraints).map(|number| format!("a{number} != {}", "x".repeat(1000)));
        let all = met.chain(["zone == absent".to_owned()]);
        let constraints = all.map(|text| Constraint::parse(&text).unwrap()).collect();
        let task = TaskSpec { constraints, ..tasks(1, "1") };
        for _ in 0..8 {
            leader.submit("b", task.clone());
        }

        let run = leader.start("a", tasks(1, "1"));
        leader.run_for(1, SECOND, [(run, 1)]);
        assert_eq!(leader.has_recent_usage("a"), is_charged);
    }
}
