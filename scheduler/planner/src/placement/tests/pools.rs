//! Each pool has its own order, and waiting in one place changes nothing in another.
//!
//! The harness is described in `tests.rs`. Amounts are written `cpu/memory/gpu`.

use berth_types::command::DrainRequest;
use berth_types::job_spec::Spread;

use super::*;
use crate::test_services::{health_reports, web};

/// Creates a cluster with one node for each pair of a pool and a capacity.
fn with_pools(nodes: &[(&str, &str)], tenants: &[&str]) -> TestLeader {
    let mut leader = TestLeader::with(&[], tenants);
    for (number, (pool, capacity)) in nodes.iter().enumerate() {
        leader.sized_node(number, capacity, &[("pool", pool)]);
    }
    leader
}

fn in_pool(pool: &str, task: TaskSpec) -> TaskSpec {
    TaskSpec { constraints: vec![Constraint::parse(&format!("pool == {pool}")).unwrap()], ..task }
}

/// The runs that `b` has queued first wait for its limit, for its parent's, for another pool, or for no node at all.
#[test]
fn work_that_waits_elsewhere_changes_nobodys_share() {
    for (tenants, stuck) in [
        (["p", "b parent=p limit=99/0/1"], in_pool("main", tasks(1, "1/0/1"))),
        (["p limit=99/0/1", "b parent=p"], in_pool("main", tasks(1, "1/0/1"))),
        (["p", "b parent=p"], in_pool("other", tasks(1, "9"))),
        (["p", "b parent=p"], in_pool("absent", tasks(1, "9"))),
        (["p", "b parent=p"], in_pool("main", gang(tasks(2, "9")))),
    ] {
        let shares = [1, 8, 9, 40].map(|runs| {
            let mut leader =
                with_pools(&[("main", "17/0/4"), ("other", "9")], &["a", tenants[0], tenants[1]]);
            for _ in 0..runs {
                leader.submit("b", stuck.clone());
            }
            leader.settle();

            let [a, b] = ["a", "b"].map(|tenant| leader.submit(tenant, in_pool("main", tasks(999, "1"))));
            leader.run_for(30, SECOND, [(a, 2), (b, 3)])
        });

        let [a, b] = shares[0];
        assert!(shares.iter().all(|other| *other == [a, b]) && a.abs_diff(b) <= 45, "{tenants:?} {shares:?}");
    }
}

#[test]
fn a_reservation_in_one_pool_does_not_starve_large_tasks_in_another() {
    for (waiter, large, stream) in [("a", "b", "c"), ("a", "a", "a")] {
        let mut leader = with_pools(&[("gpu", "4/0/4"), ("cpu", "4")], &["a", "b", "c"]);
        leader.start("c", in_pool("gpu", timeout(12 * 3600, tasks(3, "1/0/1"))));
        leader.submit(waiter, in_pool("gpu", tasks(1, "4/0/4")));
        leader.settle();

        let small = leader.submit(stream, in_pool("cpu", tasks(999, "1")));
        while !leader.pass(1).is_empty() {
            leader.cluster.sleep(SECOND);
        }
        let run = leader.run(JobSpec { priority: 90, ..leader.job(large, in_pool("cpu", tasks(1, "4"))) });
        leader.run_for(6, SECOND, [(small, 5)]);
        assert_eq!(leader.wait_reason(run), "", "{large}");
    }
}

/// `a` may run anywhere. Its turns in the pool with GPUs must not win it the other pool, which its tasks prefer.
#[test]
fn a_task_takes_a_pools_capacity_only_at_its_turn_there() {
    let mut leader = with_pools(&[("cpu", "8"), ("gpu", "8/0/1")], &["a", "b"]);
    let a = leader.submit("a", tasks(999, "1"));
    let b = leader.submit("b", in_pool("cpu", tasks(999, "1")));
    assert_eq!(leader.run_for(10, SECOND, [(a, 2), (b, 2)]), [12 * 10, 4 * 10]);
}

#[test]
fn tasks_are_spread_across_pools() {
    let mut leader = with_pools(&[("x", "8"), ("y", "8")], &["a", "b"]);
    let mut task = tasks(2, "1");
    task.placement.spread = Some(Spread { over: "pool".into(), shares: [].into() });
    let runs = ["a", "b"].map(|tenant| leader.submit(tenant, task.clone()));
    leader.settle();

    for run in runs {
        let nodes = Vec::from_iter(
            leader.attempts_of(run).into_iter().map(|attempt| leader.state().attempt(attempt).node),
        );
        assert_ne!(nodes[0], nodes[1]);
    }
}

#[test]
fn siblings_in_different_pools_divide_a_shared_limit_by_weight() {
    let tenants = ["p limit=8", "a parent=p weight=3", "b parent=p"];
    let mut leader = with_pools(&[("x", "8"), ("y", "99")], &tenants);
    let a = leader.submit("a", in_pool("x", tasks(999, "1")));
    let b = leader.submit("b", in_pool("y", tasks(999, "1")));
    assert_eq!(leader.run_for(10, SECOND, [(a, 2), (b, 2)]), [6 * 10, 2 * 10]);
}

#[test]
fn a_short_job_is_backfilled_whether_or_not_the_task_in_the_way_has_a_timeout() {
    for in_the_way in [tasks(1, "1"), timeout(23 * 3600, tasks(1, "1"))] {
        let mut leader = TestLeader::with(&["16"], &["a", "b", "c"]);
        let job = leader.job("a", tasks(1, "1"));
        let earlier = leader.run(job.clone());
        leader.run_for(1, Millis(100), [(earlier, 1)]);

        leader.start("b", in_the_way);
        leader.submit("c", tasks(1, "16"));
        let unknown = leader.submit("b", tasks(1, "1"));
        leader.run_for(1, SECOND, []);
        let run = leader.run(job);
        leader.settle();
        assert_eq!([run, unknown].map(|run| leader.attempts_of(run).len()), [1, 0]);
    }
}

/// A new instance waits for the reservation like other work, and so does a lost one if the large task is guaranteed.
#[test]
fn a_service_that_has_lost_an_instance_goes_before_a_reservation_that_borrows() {
    for (large, is_lost, running) in [("c", true, 1), ("c", false, 0), ("c guarantee=16", true, 0)] {
        let mut leader = TestLeader::with(&["1", "16"], &["a", "b guarantee=1", large]);
        if is_lost {
            leader.apply(web("a", ""));
            leader.settle();
            for report in health_reports(leader.state()) {
                leader.apply(report);
            }
        }
        leader.start("b", on_node("n1", timeout(23 * 3600, tasks(1, "1"))));
        leader.submit("c", tasks(1, "16"));
        leader.submit("b", on_node("n1", tasks(1, "1")));
        leader.run_for(1, Millis::from_secs(60), []);

        let drain = Some(DrainRequest { stop_after: Some(Millis(0)), force: true });
        leader.apply(Command::DrainNode { node: "n0".into(), drain });
        leader.apply(web("a", ""));
        leader.run_for(3, Millis::from_secs(20), []);
        assert_eq!(leader.running(["a"]), [running], "{large} {is_lost}");
    }
}

#[test]
fn a_task_that_a_service_blocks_forever_earns_no_credit() {
    let mut leader = TestLeader::with(&["9"], &["a", "b", "c"]);
    leader.apply(web("c", ""));
    leader.settle();
    for report in health_reports(leader.state()) {
        leader.apply(report);
    }
    leader.submit("a", tasks(1, "9"));
    let b = leader.submit("b", tasks(999, "1"));
    leader.run_for(12, HOUR, [(b, 1)]);

    let a = leader.submit("a", tasks(999, "1"));
    leader.run_for(2, SECOND, [(a, 1), (b, 1)]);
    assert_eq!(leader.running(["a", "b"]), [4, 4]);
}
