//! What backfills owe to the jobs downstream of theirs.

use super::*;
use crate::runs::tests::control::call;

fn pipeline() -> [JobSpec; 3] {
    let report = limited(after(job("report"), &["load"], JoinPolicy::SameRun), 1);
    [job("load"), report, after(job("mail"), &["report"], JoinPolicy::SameRun)]
}

#[test]
fn date_that_a_child_run_has_covered_still_triggers_downstream_jobs() {
    let mut jobs = Jobs::new(pipeline());
    jobs.apply(test_job("parent", vec![call("load", "load")]));
    jobs.start("parent", Some(10), false);
    jobs.cluster.start_control_tasks();
    assert_eq!(jobs.drain("load"), [10]);
    jobs.backfill("load", 10..=11, 1, false);
    assert_eq!(jobs.drain("load"), [11]);
    assert_eq!(jobs.drain("report"), [10, 11]);
    assert!(jobs.cluster.state.is_backfilled(jobs.handle("load"), Timestamp(10 * MINUTE), false));
}

#[test]
fn backfill_runs_the_dates_whose_upstream_job_has_run_again() {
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
