//! Tests of semaphores held by tasks and by runs. The planner's tests cover the order of waiting tasks.
//!
//! - `set_semaphore(name, permits)` creates or resizes a semaphore of the default tenant, `TenantHandle(0)`.
//! - `cluster.task(run, position, index)` finds a task by its position in the job and its array index.
//! - `place` starts an attempt of a task on a node, and returns `None` if the placement is rejected.
//! - `cluster.restore()` reloads the state as from a snapshot, which must not change its behavior.

use berth_types::command::Command;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{AttemptHandle, RunHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, Overlap};
use berth_types::model::RunState;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::health;
use crate::testing::{Cluster, every, parse_job, submit};

/// A job whose task holds one permit of `db` during each attempt.
fn task_lock(name: &str) -> JobSpec {
    let mut task = test_task("load", &[]);
    task.placement.semaphores = [("db".to_owned(), 1)].into();
    task.retry.max_attempts = 2;
    test_job(name, vec![task])
}

/// A job that holds one permit of `db` for a whole run.
fn run_lock(name: &str) -> JobSpec {
    JobSpec { semaphores: [("db".to_owned(), 1)].into(), ..test_job(name, vec![test_task("a", &[])]) }
}

fn cancel(cluster: &mut Cluster, run: RunHandle) {
    cluster.execute(Command::CancelRun { run: cluster.state.run(run).id, skip_finally: false });
}

#[test]
fn permit_is_released_however_the_attempt_ends() {
    let endings: [fn(&mut Cluster, AttemptHandle); 4] = [
        |cluster, attempt| cluster.end(attempt, EndReason::Succeeded),
        |cluster, attempt| cluster.end(attempt, EndReason::OomKilled),
        |cluster, attempt| {
            cluster.lose(cluster.state.attempt(attempt).node);
        },
        |cluster, attempt| {
            cancel(cluster, cluster.state.step_of_attempt(attempt).run);
            assert_eq!(cluster.state.free_permits(TenantHandle(0), "db"), 0, "it is still stopping");
            cluster.end(attempt, EndReason::FailedSignal(15));
        },
    ];

    for end in endings {
        let mut cluster = Cluster::new();
        cluster.set_semaphore("db", 1);
        let nodes = ["n0", "n1"].map(|name| cluster.node(name));
        let tasks =
            ["one", "two"].map(|name| cluster.run(task_lock(name))).map(|run| cluster.task(run, 0, 0));

        let attempt = cluster.place(tasks[0], nodes[0]).unwrap();
        cluster.restore();
        assert_eq!(cluster.place(tasks[1], nodes[1]), None);

        end(&mut cluster, attempt);
        assert!(cluster.place(tasks[1], nodes[1]).is_some());
    }
}

#[test]
fn runs_of_different_jobs_take_turns_oldest_first() {
    let mut cluster = Cluster::new();
    cluster.set_semaphore("db", 1);
    let node = cluster.node("n0");
    let holder = cluster.run(task_lock("loader"));
    let attempt = cluster.place(cluster.task(holder, 0, 0), node).unwrap();

    let runs = ["a", "b", "b", "a", "c", "a"].map(|name| cluster.run(run_lock(name)));
    let why = health::run_wait_reason(&cluster.state, cluster.state.run(runs[0])).unwrap().to_string();
    assert!(why.contains(&format!("task load of loader run {}", cluster.state.run(holder).id)), "{why}");

    cluster.end(attempt, EndReason::Succeeded);
    for expected in runs {
        assert_eq!(
            Vec::from_iter(runs.into_iter().filter(|run| cluster.state.run(*run).state == RunState::Active)),
            [expected]
        );
        cancel(&mut cluster, expected);
    }
}

#[test]
fn overlap_policy_counts_a_run_that_waits_for_permits() {
    let mut cluster = Cluster::new();
    cluster.set_semaphore("db", 0);
    cluster.execute(submit(JobSpec { schedule: every(Millis(1000), Overlap::Skip), ..run_lock("a") }, None));
    for _ in 0..5 {
        cluster.sleep(Millis(1000));
        cluster.fire_all();
    }

    // The first of the five scheduled times waits for a permit, and the other four were skipped.
    let [run] = cluster.active()[..] else { panic!("{:?}", cluster.active()) };
    cluster.set_semaphore("db", 1);
    assert_eq!(cluster.state.run(run).state, RunState::Active);
}

#[test]
fn held_semaphore_can_shrink_but_not_be_deleted() {
    let mut cluster = Cluster::new();
    cluster.set_semaphore("db", 2);
    let runs = ["a", "b", "c"].map(|name| cluster.run(run_lock(name)));

    // `a` and `b` hold permits. After shrinking, the end of `a` leaves none free for `c`.
    cluster.set_semaphore("db", 1);
    cancel(&mut cluster, runs[0]);
    assert_ne!(cluster.state.run(runs[2]).state, RunState::Active);
    let delete = || Command::DeleteSemaphore { tenant: "default".into(), name: "db".into() };
    assert!(matches!(cluster.execute(delete()), Reply::Rejected(Rejection::InUse(_))));
    runs.into_iter().for_each(|run| cancel(&mut cluster, run));
    assert_eq!(cluster.execute(delete()), Reply::Done);
    assert_eq!(cluster.execute(delete()), Reply::Rejected(Rejection::UnknownSemaphore("db".into())));
}

/// Each of two parents holds one semaphore, and waits for a child that needs the other. With one permit each,
/// that is a deadlock, which failing one parent resolves.
#[test]
fn child_run_that_would_close_a_cycle_of_semaphores_fails() {
    for (permits, is_deadlock) in [(1, true), (2, false)] {
        let mut cluster = Cluster::new();
        let mut parents = Vec::new();
        for (own, other) in [("x", "y"), ("y", "x")] {
            cluster.set_semaphore(own, permits);
            let child = parse_job(
                &format!("uses-{other}"),
                &format!("semaphores: [{other}]\ntasks: [{{ name: a, fake: {{}} }}]"),
            );
            cluster.execute(submit(child, None));
            let fields =
                format!("semaphores: [{own}]\ntasks: [{{ name: a, job: {{ name: uses-{other} }} }}]");
            parents.push(cluster.run(parse_job(own, &fields)));
        }

        cluster.start_control_tasks();
        let results = Vec::from_iter(parents.iter().filter_map(|run| cluster.result_of(*run)));
        assert_eq!(results.len(), usize::from(is_deadlock), "{results:?}");
        assert!(
            results.iter().all(|result| result.text().contains("of `x`, whose child run needs `y`")),
            "{results:?}"
        );
    }
}
