//! Reservations and backfilling.
//!
//! A task that does not fit reserves capacity, so that smaller ones cannot starve it. They may still start
//! there (backfill) if they will not delay it. A reservation that waits for tasks without a timeout stalls
//! after ten minutes, or later if recent tasks took longer, and then lets other tasks in.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `timeout(seconds, tasks)` gives tasks a known end. The tasks of a `gang` must all start together.
//! - `pass(max)` runs one placement pass for about `max` tasks at most, and returns the chosen nodes.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.
//! - `run_for(n, period, [(run, d)])` simulates `n` periods, in which each task of `run` succeeds after `d`
//!   periods and other tasks never end. It returns the periods of task time that each listed run got.
//! - `running(tenants)` counts the running tasks of each tenant.
//! - `wait_reason(run)` is empty once the run has no pending task.

use proptest::prelude::*;

use super::*;

impl TestLeader {
    /// Fills the free capacity with tasks of one CPU that start one period apart, and queues many more.
    fn start_stream(&mut self, tenant: &str, period: Millis) -> RunHandle {
        let run = self.submit(tenant, tasks(9999, "1"));
        while !self.pass(1).is_empty() {
            self.cluster.sleep(period);
        }
        run
    }
}

#[test]
fn a_reservation_moves_to_where_capacity_is_released() {
    for long in [tasks(1, "4"), tasks(1, "3.5"), timeout(36_000, tasks(1, "4"))] {
        let mut leader = TestLeader::with(&["4", "4"], &["long", "small", "large"]);
        leader.start("long", long);
        let small = leader.start_stream("small", SECOND);
        let large = leader.submit("large", tasks(1, "4"));
        leader.run_for(30, SECOND, [(small, 10)]);
        assert_eq!(leader.wait_reason(large), "");
    }
}

/// Two CPUs are busy for an hour. A task of 20 hours would delay one that needs all 4 CPUs, but fits beside
/// one that needs 3. A task of one hour ends just in time.
#[test]
fn a_later_task_starts_only_if_it_does_not_delay_the_first() {
    for (large, timeout_s, starts) in [("4", 72_000, false), ("4", 3600, true), ("3", 72_000, true)] {
        let mut leader = TestLeader::with(&["4"], &["a"]);
        leader.start("a", timeout(3600, tasks(1, "2")));
        leader.run(JobSpec { priority: 100, ..leader.job("a", tasks(1, large)) });
        leader.run(JobSpec { priority: 0, ..leader.job("a", timeout(timeout_s, tasks(1, "1"))) });
        assert_eq!(leader.pass(9).len(), usize::from(starts), "{large} {timeout_s}");
    }
}

/// Gangs of 5 and 8 get their part of the 8 CPUs. A gang of 9 never fits, and must leave them all in use.
#[test]
fn a_gang_reserves_if_it_can_ever_fit() {
    for (size, running) in [(5, [3, 5]), (8, [0, 8]), (9, [8, 0])] {
        let mut leader = TestLeader::with(&["4", "4"], &["small", "large"]);
        let small = leader.start_stream("small", SECOND);
        leader.submit("large", gang(tasks(size, "1")));
        leader.run_for(9, SECOND, [(small, 9)]);
        assert_eq!(leader.running(["small", "large"]), running);
    }
}

/// Each node has 7 CPUs beside its endless task. Only one node may be held for the large tasks, so small ones
/// keep 2 × 7 CPUs, and get 3 × 7 once all reservations have stalled.
#[test]
fn idle_capacity_is_bounded_for_the_whole_cluster() {
    let mut leader = TestLeader::with(&["8"; 3], &["long", "small", "a", "b", "c"]);
    leader.start("long", TaskSpec { one_per_node: true, ..tasks(3, "1") });
    for tenant in ["a", "b", "c"] {
        leader.submit(tenant, tasks(1, "8"));
    }
    let small = leader.submit("small", tasks(9999, "1"));
    for _ in 0..10 {
        leader.run_for(1, Millis::from_secs(300), [(small, 1)]);
        assert!(leader.running(["small"])[0] >= 14);
    }
    assert_eq!(leader.running(["small"]), [21], "nothing is held for tasks that show no sign of ending");
}

#[test]
fn a_task_that_never_ends_does_not_block_a_node_or_a_limit_forever() {
    for (node, tenant) in [("4", "a"), ("9", "a limit=4"), ("4", "a limit=4")] {
        let mut leader = TestLeader::with(&[node], &[tenant]);
        leader.start("a", tasks(1, "1"));
        leader.submit("a", tasks(1, "4"));
        leader.submit("a", tasks(1, "1"));
        leader.settle();
        assert_eq!(leader.running(["a"]), [1]);

        // No event occurs, so only a preemption pass can make the leader place tasks again.
        leader.cluster.sleep(Millis::from_secs(600));
        assert!(leader.preemption_pass());
        assert_eq!(leader.pass(9).len(), 1, "{node} {tenant}");
    }
}

#[test]
fn a_stalled_reservation_does_not_starve_other_large_tasks() {
    let mut leader = TestLeader::with(&["4"], &["a", "small"]);
    leader.start("small", tasks(1, "1"));
    let small = leader.start_stream("small", Millis::from_secs(60));
    leader.submit("a", tasks(1, "4"));

    // The other tenant first makes up for the ten minutes in which the node was held idle.
    leader.run_for(30, Millis::from_secs(60), [(small, 3)]);
    let second = leader.submit("a", tasks(1, "3"));
    leader.run_for(4, Millis::from_secs(60), [(small, 3)]);
    assert_eq!(leader.wait_reason(second), "");
}

#[test]
fn a_reservation_holds_for_as_long_as_recent_tasks_have_run() {
    let mut leader = TestLeader::with(&["4"], &["a"]);
    let earlier = leader.start("a", tasks(1, "1"));
    leader.run_for(3, HOUR, [(earlier, 3)]);
    leader.start("a", tasks(1, "1"));
    leader.submit("a", tasks(1, "4"));

    // Over four hours, one task starts after the first and one after the third. Neither is stopped.
    let short = leader.submit("a", timeout(3600, tasks(1, "1")));
    let unknown = leader.submit("a", tasks(1, "1"));
    assert_eq!(leader.run_for(4, HOUR, [(short, 1), (unknown, 9)]), [1, 1]);
}

/// Twenty tenants wait only for their own limit. That is more than the 16 reservations allowed on nodes.
#[test]
fn steps_that_need_no_nodes_do_not_use_up_the_reservations() {
    let mut leader = TestLeader::with(&["5"], &["small", "large"]);
    for number in 0..20 {
        let name = format!("t{number}");
        leader.set(&[&format!("{name} running=1 weight=99")], false);
        leader.submit(&name, tasks(2, "0.01"));
    }
    leader.settle();

    let small = leader.start_stream("small", SECOND);
    leader.start("large", tasks(1, "0.1"));
    let large = leader.submit("large", tasks(1, "4"));
    leader.run_for(6, SECOND, [(small, 5)]);
    assert_eq!(leader.wait_reason(large), "");
}

#[test]
fn a_backlog_on_other_nodes_does_not_deny_a_reservation() {
    for owner in ["other", "large"] {
        let mut leader = TestLeader::with(&["8", "1"], &["other", "small", "large"]);
        leader.submit(owner, on_node("n1", tasks(99, "1")));
        leader.settle();
        let small = leader.submit("small", on_node("n0", tasks(999, "1")));
        while !leader.pass(1).is_empty() {
            leader.cluster.sleep(SECOND);
        }

        let large = leader.submit("large", on_node("n0", gang(tasks(5, "1"))));
        leader.run_for(18, SECOND, [(small, 9)]);
        assert_eq!(leader.wait_reason(large), "", "{owner}");
    }
}

/// `evil` queues 19 tasks that its own endless tasks block, which is more than the 16 reservations allowed.
#[test]
fn one_tenants_stalled_reservations_leave_room_for_others() {
    let mut leader = TestLeader::with(&["4"], &["evil", "small", "large"]);
    leader.start("evil", tasks(2, "0.01"));
    for seconds in 1..20 {
        leader.submit("evil", timeout(seconds, tasks(1, "4")));
    }
    leader.run_for(20, Millis::from_secs(600), []);

    let small = leader.start_stream("small", SECOND);
    let large = leader.submit("large", tasks(1, "3"));
    leader.run_for(6, SECOND, [(small, 4)]);
    assert_eq!(leader.wait_reason(large), "");
}

/// The large task needs the whole limit in an hour. A task of a minute may start first, but not one of 20
/// hours.
#[test]
fn reserved_quota_admits_only_tasks_that_finish_in_time() {
    for (timeout_s, running) in [(60, 2), (72_000, 1)] {
        let mut leader = TestLeader::with(&["99"], &["a limit=4"]);
        leader.start("a", timeout(3600, tasks(1, "2")));
        leader.submit("a", tasks(1, "4"));
        leader.submit("a", timeout(timeout_s, tasks(1, "1")));
        for _ in 0..6 {
            leader.run_for(1, Millis::from_secs(300), []);
            assert_eq!(leader.running(["a"]), [running]);
        }
    }
}

/// Without a timeout, a job is assumed to take as long as the longest of its earlier runs (`earlier_s`). The
/// task in the way is 60 s old and expected to run as long again, which leaves time for 20 s but not 500 s.
#[test]
fn a_job_that_was_short_before_is_backfilled_and_never_stopped() {
    for (earlier_s, starts) in [(&[][..], false), (&[10, 20], true), (&[500, 10], false)] {
        let mut leader = TestLeader::with(&["4"], &["a"]);
        let job = leader.job("a", tasks(1, "1"));
        for seconds in earlier_s {
            let run = leader.run(job.clone());
            leader.run_for(1, Millis::from_secs(*seconds), [(run, 1)]);
        }
        leader.start("a", tasks(1, "1"));
        leader.submit("a", tasks(1, "4"));
        leader.run_for(1, Millis::from_secs(60), []);

        let run = leader.run(job);
        leader.run_for(1, Millis::from_secs(60), []);
        assert_eq!(leader.attempts_of(run).len(), usize::from(starts), "{earlier_s:?}");
    }
}

#[test]
fn a_gang_without_a_known_start_leaves_the_extra_nodes_to_others() {
    for (size, running) in [(3, 1), (4, 0)] {
        let mut leader = TestLeader::with(&["1"; 4], &["a", "b", "small"]);
        leader.start("a", gang(tasks(3, "1")));
        leader.submit("b", gang(tasks(size, "1")));
        leader.run_for(1, SECOND, []);
        leader.submit("small", tasks(1, "1"));
        leader.settle();
        assert_eq!(leader.running(["small"]), [running]);
    }
}

/// A placement pass has a budget of four searches for reservations, and a gang costs one per 256 tasks. After
/// a gang of 1,000, the 4-CPU task gets no reservation and is overtaken, until the preemption pass makes one.
#[test]
fn a_large_gang_leaves_further_searches_to_the_preemption_pass() {
    for (size, request, overtaking) in [(10, "1", 0), (1000, "0.01", 1)] {
        let mut leader = TestLeader::with(&["10", "4", "99"], &["long", "gang", "a"]);
        leader.start("long", on_node("n0", tasks(1, "1")));
        leader.start("a", on_node("n1", tasks(1, "1")));
        leader.submit("gang", on_node("n0", gang(tasks(size, request))));
        leader.submit("a", on_node("n1", tasks(1, "4")));
        leader.submit("a", on_node("n1", tasks(2, "1")));
        assert_eq!(leader.pass(1).len(), overtaking, "{size}");

        leader.preemption_pass();
        assert!(leader.pass(1).is_empty(), "{size}");
    }
}

/// Gangs of 1,000 use up the search budget of a placement pass, which then cannot move the reservation of
/// `c`. Gangs of 4 do not, so the small task gets `n2` at once.
#[test]
fn recorded_gangs_beyond_the_budget_hold_their_nodes_until_the_preemption_pass_moves_them() {
    for (size, request, placed) in [(4, "1", 1), (1000, "0.004", 0)] {
        let mut leader = TestLeader::with(&["4", "4", "4", "4", "99"], &["long", "a", "b", "c", "small"]);
        for (tenant, node) in [("a", "n0"), ("b", "n1")] {
            leader.start("long", on_node(node, tasks(2, "1")));
            leader.submit(tenant, on_node(node, gang(tasks(size, request))));
            leader.run_for(1, SECOND, []);
        }

        leader.start("long", on_node("n2", timeout(600, tasks(3, "1"))));
        let longest = leader.start("long", on_node("n3", timeout(900, tasks(1, "3"))));
        leader.start("long", on_node("n3", timeout(60, tasks(1, "1"))));
        let constraints = vec![Constraint::parse("name in (n2, n3)").unwrap()];
        leader.submit("c", TaskSpec { constraints, ..gang(tasks(2, "2")) });
        leader.settle();

        // The last gang has reserved `n2`, but now `n3` will be free sooner.
        leader.finish(longest, 1);
        leader.submit("small", on_node("n2", tasks(1, "1")));
        assert_eq!(leader.pass(9).len(), placed, "{size}");

        leader.settle();
        assert_eq!(leader.running(["small"]), [1], "{size}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn no_task_starves_whatever_the_durations(
        nodes in 1usize..4,
        duration in 2u64..9,
        period in prop::sample::select(vec![SECOND, Millis::from_secs(300), HOUR]),
        is_gang: bool,
    ) {
        let mut leader = TestLeader::with(&vec!["3"; nodes], &["small", "large"]);
        let small = leader.start_stream("small", period);
        let whole_cluster = gang(tasks(u32::try_from(nodes).unwrap(), "3"));
        let large = leader.submit("large", if is_gang { whole_cluster } else { tasks(1, "3") });
        leader.run_for(3 * duration, period, [(small, duration)]);
        prop_assert_eq!(leader.wait_reason(large), "");
    }
}

#[test]
fn a_long_wait_for_nodes_leaves_the_limit_to_tasks_elsewhere() {
    for (wait_s, starts) in [(60, false), (23 * 3600, true)] {
        let mut leader = TestLeader::with(&["4", "8"], &["a limit=9"]);
        leader.start("a", on_node("n0", timeout(wait_s, tasks(1, "1"))));
        leader.submit("a", on_node("n0", tasks(1, "4")));
        let elsewhere = leader.submit("a", on_node("n1", tasks(1, "8")));
        leader.settle();
        assert_eq!(leader.wait_reason(elsewhere).is_empty(), starts);
    }
}
