//! Follows the suggestions of `berth why`, and checks that the task then starts.
//!
//! A large task that does not fit reserves capacity. Later tasks may use it only if they will end in time.
//!
//! - `TestLeader::with(nodes, tenants)` creates nodes `n0`, `n1` and so on with these capacities. Amounts are
//!   written `cpu/memory/gpu`, so `tasks(3, "2")` is an array of three tasks with 2 CPUs each.
//! - `submit(tenant, tasks)` queues a run. `start` also places its tasks.
//! - `timeout(seconds, tasks)` gives tasks a known end. The tasks of a `gang` must all start together.
//! - `pass(max)` runs one placement pass for about `max` tasks at most, and returns the chosen nodes.
//! - `settle()` places and preempts until nothing changes, and returns one entry per preempted task.
//! - `set(tenants, force)` replaces the settings of tenants, and returns the rejection, or "" on success.
//! - `wait_reason(run)` is empty once the run has no pending task.

use super::*;

impl TestLeader {
    /// Returns what follows `prefix` in a suggestion for a run.
    fn suggestion(&self, run: RunHandle, prefix: &str) -> Option<String> {
        let why = explain::explain_step(self.state(), self.cluster.step(run, 0)).unwrap();
        why.advice.iter().find_map(|text| Some(text.split_once(prefix)?.1.trim_end_matches('`').to_owned()))
    }
}

/// A timeout lets the small task in only if the reservation has a known start, which requires a timeout on
/// the running task.
#[test]
fn a_timeout_is_suggested_only_if_it_helps() {
    for (running, helps) in [(tasks(1, "1"), false), (timeout(60, tasks(1, "1")), true)] {
        let mut leader = TestLeader::with(&["4"], &["a"]);
        leader.start("a", running);
        leader.submit("a", tasks(1, "4"));
        let small = leader.submit("a", tasks(1, "1"));
        leader.settle();

        let deadline = (leader.cluster.now + Millis::from_secs(60)).rfc3339();
        let suggestion = leader.suggestion(small, "set a `timeout`");
        assert_eq!(suggestion.map(|text| text.contains(&deadline)), helps.then_some(true));
        leader.submit("a", timeout(60, tasks(1, "1")));
        assert_eq!(leader.pass(9).len(), usize::from(helps));
    }
}

/// A reservation that waits for a task without a timeout stops holding capacity after 600 s.
#[test]
fn a_reservation_is_blamed_only_while_it_holds() {
    for (node, tenant) in [("4", "a"), ("9", "a limit=4")] {
        // Columns: the task in the way, the seconds waited, a later task, and whether that task is held back.
        for (running, waited_s, small, holds) in [
            (tasks(1, "1"), 599, tasks(1, "1"), true),
            (tasks(1, "1"), 600, tasks(1, "1"), false),
            (timeout(3600, tasks(1, "1")), 600, tasks(1, "1"), true),
            (timeout(3600, tasks(1, "1")), 600, timeout(60, tasks(1, "1")), false),
        ] {
            let mut leader = TestLeader::with(&[node], &[tenant]);
            leader.start("a", running);
            leader.submit("a", tasks(1, "4"));
            leader.submit("a", tasks(1, "1"));
            leader.settle();
            leader.cluster.sleep(Millis::from_secs(waited_s));

            let small = leader.submit("a", small);
            let reason = leader.wait_reason(small);
            assert_eq!(reason.contains("reserved"), holds, "{tenant} {waited_s}: {reason}");
            leader.pass(9);
            assert_eq!(leader.attempts_of(small).is_empty(), holds, "{tenant} {waited_s}");
        }
    }
}

/// `a` needs 2 of the 4 CPUs. It cannot be guaranteed them if another tenant has 3, or its parent only 1.
#[test]
fn a_guarantee_is_suggested_only_if_it_is_accepted_and_helps() {
    for (tenants, helps) in [
        (["p", "b", "c"], true),
        (["p", "b guarantee=1", "c guarantee=1"], true),
        (["p", "b", "c guarantee=3"], false),
        (["p", "b guarantee=3", "c"], false),
        (["p guarantee=1", "b", "c"], false),
    ] {
        let mut leader = TestLeader::with(&["4"], &tenants);
        leader.set(&["a parent=p"], false);
        leader.start("b", tasks(4, "1"));
        let run = leader.submit("a", tasks(1, "2"));

        let suggestion = leader.suggestion(run, "--guarantee cpu=");
        assert_eq!(suggestion.is_some(), helps, "{tenants:?}");
        let cpus = suggestion.as_deref().unwrap_or("2");
        assert_eq!(leader.set(&[&format!("a parent=p guarantee={cpus}")], false).is_empty(), helps);
        leader.settle();
        assert!(!helps || leader.wait_reason(run).is_empty(), "{tenants:?}");
    }
}

/// Two tasks of 1030Mi need a limit of 2060Mi, so the rounder 2Gi would not be enough.
#[test]
fn suggested_amounts_are_not_rounded_down() {
    let mut leader = TestLeader::with(&["4/9999999"], &["a limit=4/1200000"]);
    let resources = [("memory".into(), 1030 << 20)].into();
    let run = leader.submit("a", TaskSpec { resources, ..array("a", 2) });
    leader.settle();
    assert_eq!(leader.suggestion(run, "--limit memory=").unwrap(), "2060Mi");
}

/// The reservation needs 6 of the 8 CPUs, which leaves 2 to spare. In the last case, a single task without a
/// known start leaves nothing of its node to others.
#[test]
fn capacity_that_a_reservation_does_not_need_counts_as_free() {
    for (running, waiting, spare) in [
        (timeout(60, tasks(1, "5")), tasks(1, "6"), 2),
        (tasks(1, "5"), gang(tasks(6, "1")), 2),
        (tasks(1, "5"), tasks(1, "6"), 0),
    ] {
        let mut leader = TestLeader::with(&["8"], &["a"]);
        leader.start("a", running);
        let first = leader.submit("a", waiting);
        let run = leader.submit("a", gang(tasks(3, "1")));
        leader.settle();
        assert_eq!(
            leader.wait_reason(run),
            format!("the gang needs capacity for 3 tasks, but only {spare} fit now")
        );

        leader.submit("a", gang(tasks(2, "1")));
        assert_eq!(leader.pass(9).len(), spare);

        // What is freed goes to the reservation first.
        let last = leader.submit("a", tasks(1, "4"));
        assert_eq!([first, last].map(|run| leader.suggestion(run, "on top of").is_some()), [false, true]);
    }
}

/// The task of 8 CPUs is ahead. A higher limit helps the last task only if the node has room beside that reservation.
#[test]
fn a_limit_is_suggested_only_if_it_starts_the_task() {
    for (node, helps) in [("8", false), ("11", true)] {
        let mut leader = TestLeader::with(&[node], &["a limit=8"]);
        leader.start("a", tasks(1, "1"));
        leader.submit("a", tasks(1, "8"));
        let last = leader.submit("a", tasks(1, "2"));
        leader.settle();

        assert_eq!(leader.suggestion(last, "--limit cpu=").as_deref(), helps.then_some("11"));
        assert!(leader.suggestion(last, "wait for running tasks").is_some());
        leader.set(&["a limit=11"], false);
        leader.settle();
        assert_eq!(leader.wait_reason(last).is_empty(), helps);
    }
}

#[test]
fn all_limits_in_the_way_are_raised_together() {
    let mut leader = TestLeader::with(&["8"], &["p limit=2", "a parent=p limit=1"]);
    let run = leader.submit("a", gang(tasks(3, "1")));
    assert_eq!(
        leader.suggestion(run, "run ").unwrap(),
        "`berth tenant apply a --limit cpu=3` and `berth tenant apply p --limit cpu=3"
    );
}
