//! Dependencies on single tasks of other jobs, and on a job's own previous run.
//!
//! - A logical date is the time that a run is for, here in minutes since the Unix epoch. The clock of `Jobs`
//!   begins at `START`, which is minute 600 or 10:00, so small dates lie in the past.
//! - `start(job, date, force)` requests a manual run. A forced run ignores dependencies and concurrency
//!   limits.
//! - `backfill(job, dates, max_parallel, rerun)` requests a run per date. `rerun` also repeats successful
//!   dates.
//! - `drain(job)` lets the job's runs succeed until none is in progress, and returns their dates. `end_next`
//!   ends only the one with the oldest date.
//! - `running(job)` lists the dates in progress, and `why(job)` explains why the newest run waits.
//! - `end_task(run, position, reason)` runs one task of `warehouse`: 0 is `orders`, 1 `prices` and 2
//!   `fallback`.

use berth_types::command::MarkTask;
use berth_types::job_spec::{TaskSpec, Trigger};

use super::*;
use crate::testing;

/// A job with the independent tasks `orders` and `prices`, and `fallback`, which is skipped if `orders` succeeds.
fn warehouse() -> JobSpec {
    let fallback = TaskSpec { trigger: Trigger::AllFailed, ..test_task("fallback", &[0]) };
    test_job("warehouse", vec![test_task("orders", &[]), test_task("prices", &[]), fallback])
}

/// A job that runs every minute, each time only after its previous date has succeeded.
fn ledger() -> JobSpec {
    JobSpec { depends_on_past: true, ..scheduled("ledger", 1, Overlap::AllowAll) }
}

impl Jobs {
    fn end_task(&mut self, run: RunHandle, position: u16, reason: EndReason) {
        let attempt = self.cluster.place(self.cluster.task(run, position, 0), self.node).unwrap();
        self.cluster.end(attempt, reason);
    }
}

#[test]
fn downstream_job_starts_once_as_soon_as_its_tasks_succeed() {
    for join in [JoinPolicy::SameRun, JoinPolicy::Latest] {
        let mut jobs = Jobs::new([
            warehouse(),
            after(job("one"), &["warehouse.orders"], join),
            after(job("two"), &["warehouse.orders", "warehouse.prices"], join),
        ]);
        let run = jobs.start("warehouse", Some(1), false);
        jobs.end_task(run, 0, OK);
        assert_eq!(jobs.drain("one"), [1]);
        jobs.end_task(run, 1, BAD);
        assert_eq!(jobs.runs("two"), []);
        jobs.retry(run, &[]);
        jobs.end_task(run, 1, OK);
        assert_eq!(jobs.drain("two"), [1]);

        // The retry did not touch `orders`, so `one` is neither repeated nor outdated.
        let [only] = jobs.runs("one")[..] else { panic!() };
        assert!(!jobs.cluster.state.run(only).outdated);
    }
}

#[test]
fn results_of_tasks_outlast_their_run() {
    let dependent = |task: &str| after(job(task), &[&format!("warehouse.{task}")], JoinPolicy::SameRun);
    for prices in [OK, BAD] {
        let mut jobs = Jobs::new([warehouse(), dependent("orders"), dependent("fallback")]);
        let run = jobs.start("warehouse", Some(1), false);
        jobs.end_task(run, 0, OK);
        jobs.end_task(run, 1, prices);
        jobs.drain("orders");
        let newer = jobs.start("warehouse", Some(2), false);
        (0..3).for_each(|position| jobs.end_task(newer, position, BAD));

        // After 400 days the run is gone. It must still be known that `orders` succeeded for date 1, and
        // `fallback` did not.
        jobs.cluster.sleep(Millis(400 * 24 * 60 * MINUTE));
        jobs.cluster.advance_all();
        assert!(jobs.cluster.state.tables().runs().get(run).is_none());
        jobs.start("orders", Some(1), false);
        assert_eq!(jobs.running("orders"), [1]);
        jobs.start("fallback", Some(1), false);
        assert!(jobs.why("fallback").contains("task fallback of job warehouse"));
    }
}

#[test]
fn rerun_withdraws_a_task_and_a_mark_supplies_it() {
    let mut jobs = Jobs::new([warehouse(), after(job("one"), &["warehouse.prices"], JoinPolicy::SameRun)]);
    let run = jobs.start("warehouse", Some(1), false);
    (0..2).for_each(|position| jobs.end_task(run, position, OK));
    jobs.drain("one");

    // The rerun of `prices` fails, so a new run of `one` cannot use its earlier success.
    jobs.retry(run, &["prices"]);
    jobs.start("one", Some(1), false);
    jobs.end_task(run, 1, BAD);
    assert!(jobs.why("one").contains("which has failed"));

    let run = jobs.cluster.state.run(run).id;
    jobs.execute(Command::MarkTask(MarkTask {
        run,
        task: "prices".into(),
        succeeded: true,
        note: "ok".into(),
        outputs: Vec::new(),
    }));
    assert_eq!(jobs.running("one"), [1]);
}

#[test]
fn required_task_must_exist_and_cannot_be_removed() {
    let mut jobs = Jobs::new([warehouse(), after(job("one"), &["warehouse.orders"], JoinPolicy::SameRun)]);
    let typo = after(job("two"), &["warehouse.order"], JoinPolicy::SameRun);
    for (spec, error) in [(typo, "has no task `order`"), (job("warehouse"), "without task `orders`")] {
        assert!(format!("{:?}", jobs.execute(submit(spec, None))).contains(error));
    }
}

#[test]
fn backfill_stops_at_a_failed_date_and_continues_in_order() {
    for max_parallel in [1, 4] {
        let mut jobs = Jobs::new([ledger()]);
        let id = jobs.backfill("ledger", 1..=6, max_parallel, false);
        jobs.end_next("ledger", OK);

        // The failure of date 2 holds the later dates, including the scheduled run.
        jobs.end_next("ledger", BAD);
        jobs.minutes(1);
        assert!(jobs.running("ledger").is_empty());
        assert!(health::backfill_note(&jobs.cluster.state, id).unwrap().contains("berth run retry"));
        jobs.execute(Command::ControlBatch { id, action: BatchAction::Resume });
        assert_eq!(jobs.drain("ledger"), [2, 3, 4, 5, 6, START + 1]);

        // A rerun also goes one date at a time, although every previous date has succeeded before.
        jobs.backfill("ledger", 1..=4, max_parallel, true);
        for date in 1..=4 {
            assert_eq!(jobs.running("ledger"), [date]);
            jobs.end_next("ledger", OK);
        }
    }
}

#[test]
fn job_that_depends_on_the_past_skips_no_date_by_default() {
    let fields = "schedule: { every: 1m }\ndepends_on_past: true\ntasks: [{ name: a, fake: {} }]";
    let mut jobs = Jobs::new([testing::parse_job("ledger", fields)]);
    jobs.minutes(3);
    assert_eq!(jobs.drain("ledger"), [START + 1, START + 2, START + 3]);
}

#[test]
fn forced_run_continues_after_a_failed_date() {
    let mut jobs = Jobs::new([ledger()]);
    jobs.minutes(3);
    jobs.end_next("ledger", BAD);
    assert!(jobs.why("ledger").contains("`depends_on_past`"));
    jobs.start("ledger", Some(START + 2), true);
    assert_eq!(jobs.drain("ledger"), [START + 2, START + 3]);
}

#[test]
fn eviction_of_a_failure_does_not_release_later_runs() {
    let mut jobs = Jobs::new([ledger()]);
    jobs.cluster.state.limits.outcomes_per_job = 3;
    jobs.minutes(1);
    jobs.end_next("ledger", BAD);

    // Eight more dates exceed the three outcomes that the job retains.
    jobs.minutes(8);
    assert!(jobs.running("ledger").is_empty());
    jobs.start("ledger", Some(START + 1), true);
    assert_eq!(jobs.drain("ledger"), Vec::from_iter(START + 1..=START + 9));
}
