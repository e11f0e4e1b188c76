//! Weights hold over time, in each pool.
//!
//! A tenant runs into debt while it has more than the siblings that wait. Debt halves daily, and moves the tenant back
//! in the queue. In the tables, `is_bound` says whether the node `own` accepts only certain tenants, or whether it is
//! in a pool that the others avoid by a constraint.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `run_for(n, period, [(run, d)])` simulates `n` periods, in which each task of `run` succeeds after `d`
//!   periods and other tasks never end. It returns the periods of task time that each listed run got.
//! - `finish(run, n)` lets `n` running tasks succeed.
//! - `running(tenants)` counts the running tasks of each tenant.

use super::*;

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
        if !is_bound {
            node.facts.attributes.insert("pool".into(), "own".into());
        }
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
        if !is_bound {
            node.facts.attributes.insert("pool".into(), "own".into());
        }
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
        if !is_bound {
            node.facts.attributes.insert("pool".into(), "own".into());
        }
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

/// `a` runs for 10 s while `b` waits, so `b` then gets two turns in a row, unless three half-lives have passed.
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

/// `b` uses nothing, so it would get the freed CPU if only current shares counted. But `a` has had less than `c` while
/// both waited, and its credit outweighs its share after some hours.
#[test]
fn a_tenant_that_has_waited_for_long_goes_first() {
    for (hours, goes_first) in [(1, false), (9, true)] {
        let mut leader = TestLeader::with(&["4"], &["a", "b", "c"]);
        leader.start("a", tasks(1, "1"));
        let running = leader.start("c", tasks(3, "1"));
        for tenant in ["a", "c"] {
            leader.submit(tenant, tasks(1, "1"));
        }
        leader.run_for(hours, HOUR, []);

        leader.submit("b", tasks(1, "1"));
        leader.finish(running, 1);
        leader.settle();
        assert_eq!(leader.running(["b"]), [u64::from(!goes_first)], "{hours}");
    }
}

/// With weights of 4:1, `a` is due 32 of the 40 hours, although the 16 runs of `b` are older.
#[test]
fn weights_hold_among_old_steps_in_a_small_pool() {
    let mut leader = TestLeader::with(&["1", "99"], &["a weight=4", "b"]);
    let old = [(); 16].map(|()| leader.submit("b", on_node("n0", tasks(1, "1"))));
    let array = leader.submit("a", on_node("n0", tasks(99, "1")));
    let durations: [_; 17] = std::array::from_fn(|at| (old.get(at).copied().unwrap_or(array), 1));
    let [.., hours] = leader.run_for(40, HOUR, durations);
    assert!((28..=34).contains(&hours), "{hours}");
}

#[test]
fn a_tenant_pays_for_the_capacity_that_it_holds_idle() {
    // Columns: the CPUs in use, and whether `large` holds more than that idle, and thus loses its next turn.
    for (in_the_way, is_in_debt) in [("1", true), ("3", false)] {
        for whole_cluster in [tasks(1, "4"), gang(tasks(4, "1"))] {
            let mut leader = TestLeader::with(&["4"], &["small", "large"]);
            let running = leader.start("small", tasks(1, in_the_way));
            let first = leader.submit("large", whole_cluster.clone());
            let second = leader.submit("large", whole_cluster);
            leader.submit("small", tasks(99, "1"));
            leader.run_for(1, Millis::from_secs(60), [(running, 1)]);

            leader.run_for(1, SECOND, [(first, 1)]);
            assert_eq!(leader.attempts_of(second).is_empty(), is_in_debt, "{in_the_way}");
        }
    }
}

/// `b` never waits while its task runs, and is due a tenth of the time all the same.
#[test]
fn weights_hold_for_a_tenant_that_submits_one_task_at_a_time() {
    let mut leader = TestLeader::with(&["1"], &["a weight=9", "b"]);
    let a = leader.submit("a", tasks(999, "1"));
    let mut b = leader.submit("b", tasks(1, "1"));
    let mut turns = 0;
    for _ in 0..100 {
        leader.settle();
        leader.cluster.sleep(SECOND);
        if !leader.attempts_of(b).is_empty() {
            turns += 1;
            leader.finish(b, 1);
            b = leader.submit("b", tasks(1, "1"));
        }
        leader.finish(a, 1);
    }
    assert!((7..=13).contains(&turns), "{turns}");
}

#[test]
fn a_newcomer_gets_its_part_and_no_more() {
    let mut leader = TestLeader::with(&["12"], &["a", "b", "c"]);
    let [a, b] = ["a", "b"].map(|tenant| leader.submit(tenant, tasks(999, "1")));
    leader.run_for(20, HOUR, [(a, 1), (b, 1)]);
    let c = leader.submit("c", tasks(999, "1"));
    let used = leader.run_for(20, Millis::from_secs(60), [(a, 1), (b, 1), (c, 1)]);
    assert!(used.iter().all(|used| used.abs_diff(80) <= 8), "{used:?}");
}
