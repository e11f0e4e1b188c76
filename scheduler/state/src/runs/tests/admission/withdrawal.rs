//! Runs become stale when an upstream success that they have read no longer holds. The parent module explains `Jobs`.

use berth_types::command::MarkTask;

use super::*;

impl Jobs {
    fn mark_failed(&mut self, run: RunHandle, task: &str) {
        let run = self.cluster.state.run(run).id;
        let mark =
            MarkTask { run, task: task.into(), succeeded: false, note: String::new(), outputs: Vec::new() };
        assert_eq!(self.execute(Command::MarkTask(mark)), Reply::Done);
    }

    /// Returns the logical dates of a job's stale runs, and checks that their outcomes agree.
    fn stale(&self, job: &str) -> Vec<u64> {
        let state = &self.cluster.state;
        let is_stale = |run: &RunHandle| {
            let run = state.run(*run);
            assert_eq!(
                state.tables().outcomes().get(&(run.job, run.logical_date)).unwrap().stale,
                run.outdated
            );
            run.outdated
        };
        self.runs(job).into_iter().filter(is_stale).map(|run| self.date_of(run)).collect()
    }
}

#[test]
fn everything_downstream_of_a_lost_success_is_stale() {
    let losses: [fn(&mut Jobs, RunHandle); 3] = [
        |jobs, run| jobs.mark_failed(run, "t"),
        |jobs, run| {
            jobs.retry(run, &["t"]);
            jobs.end(run, BAD);
        },
        |jobs, _| {
            let rerun = jobs.start("load", Some(2), false);
            jobs.end(rerun, BAD);
        },
    ];

    for join in [JoinPolicy::SameRun, JoinPolicy::Latest] {
        for (upstream, lose) in
            ["load", "load.t"].into_iter().flat_map(|name| losses.map(|lose| (name, lose)))
        {
            let mut jobs = Jobs::new([
                job("load"),
                after(job("sum"), &[upstream], join),
                after(job("mail"), &["sum"], join),
            ]);
            let runs = [1, 2, 3].map(|date| jobs.start("load", Some(date), false));
            for name in ["load", "sum", "mail"] {
                assert_eq!(jobs.drain(name), [1, 2, 3]);
            }

            lose(&mut jobs, runs[1]);
            assert_eq!([jobs.stale("sum"), jobs.stale("mail")], [[2], [2]], "{join:?} {upstream}");
        }
    }
}

#[test]
fn run_in_progress_ends_as_stale() {
    let mut jobs = Jobs::new([job("load"), after(job("sum"), &["load"], JoinPolicy::SameRun)]);
    let run = jobs.start("load", Some(1), false);
    jobs.end(run, OK);
    jobs.mark_failed(run, "t");
    jobs.drain("sum");
    assert_eq!(jobs.stale("sum"), [1]);
}

#[test]
fn mark_reaches_the_run_whose_period_has_the_date() {
    let parts = || [scheduled("part", 1, Overlap::AllowAll), scheduled("other", 2, Overlap::AllowAll)];
    for (reader, expected) in [
        (report(Overlap::AllowAll), START + 4),
        (after(job("report"), &["part", "other"], JoinPolicy::SameRun), START + 2),
        (after(job("report"), &["part", "other"], JoinPolicy::Latest), START + 2),
    ] {
        let join = reader.after.as_ref().unwrap().join;
        let mut jobs = Jobs::new(parts().into_iter().chain([reader]));
        for _ in 0..8 {
            jobs.minutes(1);
            ["part", "other", "report"].into_iter().for_each(|name| drop(jobs.drain(name)));
        }

        jobs.mark_failed(jobs.runs("part")[1], "t");
        assert_eq!(jobs.stale("report"), [expected], "{join:?}");
    }
}

#[test]
fn mark_of_a_task_that_a_job_does_not_need_leaves_it_alone() {
    let load = test_job("load", vec![test_task("t", &[]), test_task("u", &[])]);
    let reader = |task: &str| after(job(task), &[&format!("load.{task}")], JoinPolicy::SameRun);
    let mut jobs = Jobs::new([load, reader("t"), reader("u")]);

    // `load` is still in progress when its first task is marked.
    let run = jobs.start("load", Some(1), false);
    jobs.end(run, OK);
    jobs.drain("t");
    jobs.mark_failed(run, "t");
    assert_eq!(jobs.stale("t"), [1]);

    let attempt = jobs.cluster.place(jobs.cluster.task(run, 1, 0), jobs.node).unwrap();
    jobs.cluster.end(attempt, OK);
    assert_eq!(jobs.drain("u"), [1]);
    assert!(jobs.stale("u").is_empty());
}
