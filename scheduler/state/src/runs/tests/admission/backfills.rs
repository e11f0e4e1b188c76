//! What backfills owe to the jobs downstream of theirs.
//!
//! - A logical date is the time that a run is for, here in minutes since the Unix epoch. The clock of `Jobs`
//!   begins at `START`, which is minute 600 or 10:00, so small dates lie in the past.
//! - `start(job, date, force)` requests a manual run. A forced run ignores dependencies and concurrency
//!   limits.
//! - `backfill(job, dates, max_parallel, rerun)` requests a run per date. `rerun` also repeats successful
//!   dates.
//! - `drain(job)` lets the job's runs succeed until none is in progress, and returns their dates. `end_next`
//!   ends only the one with the oldest date.

use super::*;
use crate::runs::tests::control::call;
use berth_types::model::ParamsKey;

/// The chain `load`, `report`, `mail`, in which each success triggers the next job for the same date.
fn pipeline() -> [JobSpec; 3] {
    let report = limited(after(job("report"), &["load"], JoinPolicy::SameRun), 1);
    [job("load"), report, after(job("mail"), &["report"], JoinPolicy::SameRun)]
}

#[test]
fn date_that_a_child_run_has_covered_still_triggers_downstream_jobs() {
    let mut jobs = Jobs::new(pipeline());

    // A task of `parent` runs `load` for date 10 as its child, which does not trigger `report`.
    jobs.apply(test_job("parent", vec![call("load", "load")]));
    jobs.start("parent", Some(10), false);
    jobs.cluster.start_control_tasks();
    assert_eq!(jobs.drain("load"), [10]);

    // The backfill does not repeat date 10, but makes up for the missing trigger.
    jobs.backfill("load", 10..=11, 1, false);
    assert_eq!(jobs.drain("load"), [11]);
    assert_eq!(jobs.drain("report"), [10, 11]);
    assert!(jobs.cluster.state.is_backfilled(
        jobs.handle("load"),
        Timestamp(10 * MINUTE),
        false,
        ParamsKey::DEFAULTS
    ));
}

#[test]
fn backfill_runs_the_dates_whose_upstream_job_has_run_again() {
    // After 400 days, the runs have been deleted and only the outcomes of their dates remain.
    for minutes in [0, 400 * 24 * 60] {
        let mut jobs = Jobs::new(pipeline());
        jobs.backfill("load", 1..=3, 1, false);
        for job in ["load", "report", "mail"] {
            assert_eq!(jobs.drain(job), [1, 2, 3]);
        }
        jobs.cluster.sleep(Millis(minutes * MINUTE));
        jobs.cluster.advance_all();
        jobs.backfill("load", [2], 1, true);
        assert_eq!(jobs.drain("load"), [2]);

        // The rerun has made date 2 outdated downstream. The first round repeats it, and the second finds
        // nothing to do.
        for expected in [&[2][..], &[]] {
            for job in ["report", "mail"] {
                jobs.backfill(job, 1..=3, 1, false);
                assert_eq!(jobs.drain(job), expected, "{job} after {minutes} minutes");
            }
        }
    }
}

#[test]
fn cancelling_a_backfill_cancels_the_downstream_runs_that_it_has_caused() {
    // The backfill is cancelled before or after the last of its own four runs has finished.
    for finished in [3, 4] {
        let mut jobs = Jobs::new(pipeline());
        let id = jobs.backfill("load", 1..=4, 1, false);
        (0..finished).for_each(|_| _ = jobs.end_next("load", OK));
        jobs.end_next("report", OK);
        jobs.start("mail", None, false);
        assert_eq!(jobs.execute(Command::ControlBatch { id, action: BatchAction::Cancel }), Reply::Done);
        assert!(jobs.drain("load").is_empty() && jobs.drain("report").is_empty());
        assert_eq!(jobs.drain("mail"), [START], "only the manual run remains");
    }
}
