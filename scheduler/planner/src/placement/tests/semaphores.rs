//! Tests of tasks that need permits.
//!
//! A semaphore belongs to one tenant. A task holds its permits for as long as it runs.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.

use super::*;

fn needing(permits: &[(&str, u32)], mut task: TaskSpec) -> TaskSpec {
    task.placement.semaphores = permits.iter().map(|&(name, count)| (name.to_owned(), count)).collect();
    task
}

impl TestLeader {
    pub(super) fn set_semaphore(&mut self, tenant: &str, name: &str, permits: u32) {
        let command = Command::SetSemaphore {
            tenant: tenant.into(),
            name: name.into(),
            permits: Some(permits),
            description: None,
        };
        assert_eq!(self.apply(command), Reply::Done);
    }

    /// Places everything that can start, and counts the running tasks of each run.
    fn settled_tasks<const N: usize>(&mut self, runs: [RunHandle; N]) -> [usize; N] {
        self.settle();
        runs.map(|run| self.attempts_of(run).len())
    }
}

#[test]
fn permits_are_acquired_together_and_block_no_other_work() {
    let mut leader = TestLeader::with(&["8", "8"], &["a", "b"]);
    for (tenant, name) in [("a", "db"), ("a", "api"), ("b", "db")] {
        leader.set_semaphore(tenant, name, 2);
    }
    let runs = [
        leader.submit("a", needing(&[("db", 1)], tasks(3, "1"))),
        leader.submit("a", needing(&[("api", 1), ("db", 1)], tasks(3, "1"))),
        leader.submit("a", needing(&[("api", 1)], tasks(3, "1"))),
        leader.submit("a", tasks(3, "1")),
        leader.submit("b", needing(&[("db", 1)], tasks(3, "1"))),
    ];

    // The first run takes both `db` permits. The second waits without holding `api`, so the third gets both
    // of those. The fourth needs none, and tenant `b` has its own `db`.
    assert_eq!(leader.settled_tasks(runs), [2, 0, 2, 3, 2]);
    assert!(
        leader.wait_reason(runs[1]).contains("is held by task a[0] of"),
        "{}",
        leader.wait_reason(runs[1])
    );
}

#[test]
fn large_request_is_not_starved_and_an_impossible_one_blocks_nothing() {
    let mut leader = TestLeader::with(&["8"], &["a"]);
    leader.set_semaphore("a", "db", 3);
    let runs = [
        leader.submit("a", needing(&[("db", 4)], tasks(1, "1"))),
        leader.submit("a", needing(&[("db", 1)], tasks(1, "1"))),
        leader.submit("a", needing(&[("db", 1)], gang(tasks(3, "1")))),
        leader.submit("a", needing(&[("db", 1)], tasks(9, "1"))),
    ];

    // The first run can never get 4 of 3 permits, so the second goes ahead. The two free permits are kept for
    // the gang, which needs three at once, and are denied to the last run.
    assert_eq!(leader.settled_tasks(runs), [0, 1, 0, 0]);
    assert!(leader.wait_reason(runs[0]).contains("berth semaphore set db 4"));
    assert!(leader.wait_reason(runs[3]).contains("are kept for task a"));
    leader.end_all();
    assert_eq!(leader.settled_tasks(runs), [0, 0, 3, 0]);
}

#[test]
fn preempts_only_for_tasks_that_can_get_permits() {
    let mut leader = TestLeader::with(&["4"], &["a guarantee=4", "b"]);
    leader.start("b", tasks(4, "1"));
    leader.set_semaphore("a", "db", 0);
    for _ in 0..2 {
        leader.submit("a", needing(&[("db", 1)], tasks(2, "1")));
    }
    assert_eq!(leader.settle(), [""; 0]);
    assert_eq!(leader.state().reservations(), []);
    leader.set_semaphore("a", "db", 1);
    assert_eq!(leader.settle().len(), 1);
    assert_eq!(leader.running(["a", "b"]), [1, 3]);
}
