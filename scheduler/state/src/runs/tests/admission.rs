//! Tests of admission: concurrency limits, pauses and dependencies hold for every cause, at the moment a run starts.
//!
//! - A logical date is the time that a run is for, here in minutes since the Unix epoch. The clock of `Jobs`
//!   begins at `START`, which is minute 600 or 10:00, so small dates lie in the past.
//! - `scheduled(name, n, overlap)` is a job that runs every `n` minutes. `minutes(n)` lets `n` minutes pass.
//! - `start(job, date, force)` requests a manual run. A forced run ignores dependencies and concurrency
//!   limits.
//! - `backfill(job, dates, max_parallel, rerun)` requests a run per date. `rerun` also repeats successful
//!   dates.
//! - `drain(job)` lets the job's runs succeed until none is in progress, and returns their dates. `end_next`
//!   ends only the one with the oldest date.
//! - `running(job)` lists the dates in progress, and `why(job)` explains why the newest run waits.
//! - `limited(spec, n)` allows `n` runs at once. `retry(run, from)` reruns the failed tasks, or from those
//!   named.
//! - The interval of a `report` is the four minutes up to its date: the report for 8 needs `part` for 5 to 8.

mod backfills;
mod days;
mod facts;
mod fine_dependencies;
mod joins;
mod model;
mod withdrawal;

use berth_types::command::reply::Reply;
use berth_types::command::{BackfillRequest, BatchAction, Command, Emit, PauseRequest, RetryRun, Submit};
use berth_types::fixtures::{SimpleCalendar, test_job, test_task};
use berth_types::id::{JobHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::{
    Calendar, CatchUp, Deadline, Events, JobSpec, JoinPolicy, Missed, Notify, Overlap, Recurrence, Schedule,
    ScheduleOwner, UpstreamJobs,
};
use berth_types::model::{BatchState, RootCause, RunCause, RunState};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use crate::due;
use crate::health;
use crate::runs::outcomes::DateStatus;
use crate::testing::{Cluster, every, submit};

const MINUTE: u64 = 60_000;
/// The tests begin at this minute since the Unix epoch. Logical dates are given in minutes too.
const START: u64 = 600;
const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);

fn job(name: &str) -> JobSpec {
    JobSpec { notify: Some(vec![Notify::always("ops")]), ..test_job(name, vec![test_task("t", &[])]) }
}

fn scheduled(name: &str, minutes: u64, overlap: Overlap) -> JobSpec {
    JobSpec { schedule: every(Millis(minutes * MINUTE), overlap), ..job(name) }
}

fn after(spec: JobSpec, jobs: &[&str], join: JoinPolicy) -> JobSpec {
    JobSpec { after: Some(UpstreamJobs { join, ..UpstreamJobs::from_entries(jobs) }), ..spec }
}

fn limited(spec: JobSpec, limit: u32) -> JobSpec {
    JobSpec { concurrency_limit: Some(limit), ..spec }
}

fn with_schedule(mut spec: JobSpec, change: impl FnOnce(&mut Schedule)) -> JobSpec {
    change(spec.schedule.as_mut().unwrap());
    spec
}

/// A job that is triggered by `order` events, and takes at most two per run.
fn on_events(name: &str) -> JobSpec {
    let names = vec!["order".to_owned()];
    let second = Millis(1000);
    let events =
        Events { names, files: None, queue: None, every: second, quiet: Millis(0), max_wait: second, max: 2 };
    JobSpec { events: Some(events), params: vec![Events::param()], ..job(name) }
}

/// A job that runs every 4 minutes, after all runs of `part`.
fn report(overlap: Overlap) -> JobSpec {
    after(scheduled("report", 4, overlap), &["part"], JoinPolicy::Window)
}

struct Jobs {
    cluster: Cluster,
    node: NodeHandle,
}

impl Jobs {
    fn new(specs: impl IntoIterator<Item = JobSpec>) -> Jobs {
        let mut cluster = Cluster::new();
        cluster.now = Timestamp(START * MINUTE);
        let node = cluster.node("n1");
        let mut jobs = Jobs { cluster, node };
        specs.into_iter().for_each(|spec| jobs.apply(spec));
        jobs
    }

    /// Executes a command a millisecond after the previous one, followed by the leader's work.
    fn execute(&mut self, command: Command) -> Reply {
        self.cluster.sleep(Millis(1));
        let reply = self.cluster.execute(command);
        self.cluster.fire_all();
        reply
    }

    fn apply(&mut self, spec: JobSpec) {
        let reply = self.execute(submit(spec, None));
        assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
    }

    fn minutes(&mut self, count: u64) {
        for _ in 0..count {
            self.cluster.sleep(Millis(MINUTE));
            self.cluster.advance_all();
            self.cluster.fire_all();
        }
    }

    fn start(&mut self, job: &str, date: Option<u64>, force: bool) -> RunHandle {
        self.start_with(job, date, force, &[])
    }

    fn start_with(
        &mut self,
        job: &str,
        date: Option<u64>,
        force: bool,
        params: &[(&str, &str)],
    ) -> RunHandle {
        let params = params.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let start = Some(RequestId(self.cluster.index.into()));
        let as_of = date.map(|date| Timestamp(date * MINUTE));
        let request = Submit {
            tenant: "default".into(),
            job: job.into(),
            start,
            as_of,
            force,
            params,
            ..Submit::default()
        };
        let Reply::Submitted { run: Some(id), .. } = self.execute(Command::Submit(request)) else { panic!() };
        self.cluster.state.run_with_id(id).unwrap()
    }

    fn backfill(
        &mut self,
        job: &str,
        dates: impl IntoIterator<Item = u64>,
        max_parallel: u32,
        rerun: bool,
    ) -> u64 {
        let logical_dates = dates.into_iter().map(|date| Timestamp(date * MINUTE)).collect();
        let tenant = "default".into();
        let job = job.into();
        let request = BackfillRequest {
            tenant,
            job,
            logical_dates,
            max_parallel,
            no_downstream: false,
            rerun,
            params: [].into(),
        };
        let Reply::BatchStarted { id } = self.execute(Command::Backfill(request)) else { panic!() };
        id
    }

    fn retry(&mut self, run: RunHandle, from: &[&str]) -> Reply {
        let run = self.cluster.state.run(run).id;
        let from = from.iter().map(|task| (*task).to_owned()).collect();
        self.execute(Command::RetryRun(RetryRun {
            run,
            from,
            current: false,
            downstream: false,
            repair: None,
        }))
    }

    fn pause(&mut self, job: &str, paused: bool) {
        let pause = paused.then(|| PauseRequest { note: String::new(), until: None });
        assert_eq!(
            self.execute(Command::PauseJob { tenant: "default".into(), job: job.into(), pause }),
            Reply::Done
        );
    }

    fn emit(&mut self, id: &str) {
        let event =
            Emit { tenant: "default".into(), name: "order".into(), id: id.into(), data: String::new() };
        self.execute(Command::Emit(event));
        self.cluster.advance_all();
    }

    fn handle(&self, job: &str) -> JobHandle {
        self.cluster.state.job_named(self.cluster.state.tenant_named("default").unwrap(), job).unwrap()
    }

    fn runs(&self, job: &str) -> Vec<RunHandle> {
        self.cluster.state.index().runs_of(self.handle(job)).collect()
    }

    fn date_of(&self, run: RunHandle) -> u64 {
        self.cluster.state.run(run).logical_date.0 / MINUTE
    }

    /// Returns the logical dates of a job's runs in progress.
    fn running(&self, job: &str) -> Vec<u64> {
        self.cluster.state.index().running_runs_of(self.handle(job)).map(|run| self.date_of(run)).collect()
    }

    fn end(&mut self, run: RunHandle, reason: EndReason) {
        let attempt = self.cluster.place(self.cluster.task(run, 0, 0), self.node).unwrap();
        self.cluster.end(attempt, reason);
        self.cluster.fire_all();
    }

    /// Ends the job's run in progress that has the oldest logical date.
    fn end_next(&mut self, job: &str, reason: EndReason) -> RunHandle {
        let run = self.cluster.state.index().running_runs_of(self.handle(job)).next().unwrap();
        self.end(run, reason);
        run
    }

    /// Lets runs of the job succeed until none is in progress, and returns their logical dates.
    fn drain(&mut self, job: &str) -> Vec<u64> {
        let mut dates = Vec::new();
        while !self.running(job).is_empty() {
            let run = self.end_next(job, OK);
            dates.push(self.date_of(run));
        }
        dates
    }

    /// Explains why the job's newest run waits.
    fn why(&self, job: &str) -> String {
        let run = self.cluster.state.run(*self.runs(job).last().unwrap());
        assert!(matches!(run.state, RunState::Waiting(_)), "{run:?}");
        health::run_wait_reason(&self.cluster.state, run).unwrap().to_string()
    }

    fn notifications(&self) -> Vec<&'static str> {
        self.cluster.state.tables().notifications().iter().map(|(_, sent)| sent.event.as_str()).collect()
    }
}

#[test]
fn concurrency_limit_holds_for_every_cause() {
    let spec = JobSpec { schedule: every(Millis(MINUTE), Overlap::AllowAll), ..on_events("a") };
    let mut jobs = Jobs::new([limited(spec, 1)]);
    let failed = jobs.start("a", Some(5), false);
    jobs.end(failed, BAD);

    // Date 1 takes the only place. Behind it queue a scheduled run, a manual run, a retry and an event's run.
    // The first and the last of these both have the date `START + 1`.
    jobs.backfill("a", 1..=3, 3, false);
    jobs.minutes(1);
    jobs.start("a", Some(9), false);
    assert!(jobs.why("a").contains("`concurrency: 1`"), "{}", jobs.why("a"));
    assert_eq!(jobs.retry(failed, &[]), Reply::Done);
    jobs.emit("1");
    // The backfill yields to everything else, and otherwise the oldest logical date goes first.
    for date in [1, 5, 9, START + 1, START + 1, 2, 3] {
        assert_eq!(jobs.running("a"), [date]);
        jobs.cluster.restore();
        jobs.end_next("a", OK);
    }
    assert!(jobs.running("a").is_empty());
}

#[test]
fn overlap_counts_manual_runs_unless_forced() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::Skip)]);
    jobs.start("a", Some(1), false);
    jobs.start("a", Some(2), false);
    assert!(jobs.why("a").contains("`concurrency: 1`, the default"));
    jobs.minutes(1);
    jobs.start("a", Some(3), true);
    assert_eq!(jobs.running("a"), [1, 3]);
    assert_eq!(jobs.drain("a"), [1, 3, 2], "the scheduled time was skipped");
}

#[test]
fn overlap_applies_from_concurrency_limit() {
    let mut jobs = Jobs::new([limited(scheduled("a", 1, Overlap::Skip), 3)]);
    jobs.minutes(5);
    assert_eq!(jobs.drain("a"), [START + 1, START + 2, START + 3]);
}

#[test]
fn raising_the_limit_starts_queued_runs() {
    let mut jobs = Jobs::new([limited(job("a"), 1)]);
    jobs.backfill("a", 1..=4, 4, false);
    jobs.apply(limited(job("a"), 3));
    assert_eq!(jobs.running("a"), [1, 2, 3]);
}

#[test]
fn cancelling_a_queued_retry_ends_it() {
    let mut jobs = Jobs::new([limited(job("a"), 1)]);
    let failed = jobs.start("a", Some(1), false);
    jobs.end(failed, BAD);
    jobs.start("a", Some(2), false);
    jobs.retry(failed, &[]);
    assert_eq!(jobs.cluster.place(jobs.cluster.task(failed, 0, 0), jobs.node), None);
    jobs.execute(Command::CancelRun { run: jobs.cluster.state.run(failed).id, skip_finally: false });
    assert!(matches!(jobs.cluster.result_of(failed), Some(EndReason::Cancelled(_))));
    assert_eq!(jobs.drain("a"), [2]);
}

#[test]
fn retries_respect_the_limit_of_their_batch() {
    let mut jobs = Jobs::new([job("a")]);
    jobs.backfill("a", 1..=4, 1, false);
    for failed in [(); 4].map(|()| jobs.end_next("a", BAD)) {
        jobs.retry(failed, &[]);
    }
    for date in 1..=4 {
        assert_eq!(jobs.running("a"), [date]);
        jobs.end_next("a", OK);
    }
}

#[test]
fn runs_requested_at_the_same_time_each_trigger_downstream_jobs() {
    let mut jobs = Jobs::new([on_events("a"), after(job("b"), &["a"], JoinPolicy::SameRun)]);
    jobs.pause("a", true);
    ["1", "2", "3", "4", "5"].into_iter().for_each(|id| jobs.emit(id));
    jobs.pause("a", false);

    // Five events at two per run make three runs.
    assert_eq!((jobs.drain("a").len(), jobs.drain("b").len()), (3, 3));
}

#[test]
fn skipped_run_still_triggers_downstream_jobs() {
    let mut jobs =
        Jobs::new([scheduled("a", 1, Overlap::Skip), after(job("b"), &["a"], JoinPolicy::SameRun)]);
    let start = Some(RequestId(1));
    let as_of = Some(Timestamp((START + 1) * MINUTE));
    let tenant = "default".into();
    let job = "a".into();
    jobs.execute(Command::Submit(Submit {
        tenant,
        job,
        start,
        as_of,
        no_downstream: true,
        ..Submit::default()
    }));
    assert_eq!((jobs.drain("a"), jobs.drain("b")), (vec![START + 1], vec![]));

    // The scheduled run is skipped, because its date has succeeded. `b` still lacks that date, and gets it
    // now.
    jobs.minutes(1);
    assert_eq!((jobs.drain("a"), jobs.drain("b")), (vec![], vec![START + 1]));
}

#[test]
fn downstream_retry_runs_the_bottom_of_a_diamond_once() {
    let next = |name, upstream: &[&str]| after(job(name), upstream, JoinPolicy::SameRun);
    let mut jobs = Jobs::new([job("a"), next("b", &["a"]), next("c", &["a"]), next("d", &["b", "c"])]);
    let first = jobs.start("a", Some(1), false);
    let drain_all = |jobs: &mut Jobs| ["a", "b", "c", "d"].map(|job| jobs.drain(job).len());
    assert_eq!(drain_all(&mut jobs), [1; 4]);
    let run = jobs.cluster.state.run(first).id;
    let from = vec!["t".into()];
    jobs.execute(Command::RetryRun(RetryRun { run, from, current: false, downstream: true, repair: None }));
    assert_eq!(drain_all(&mut jobs), [1; 4]);
}

#[test]
fn queued_run_waits_for_an_upstream_job_that_is_added_later() {
    let next = |upstream: &[&str]| limited(after(job("c"), upstream, JoinPolicy::SameRun), 1);
    let mut jobs = Jobs::new([job("a"), job("b"), next(&["a"])]);
    jobs.backfill("a", 1..=2, 1, false);
    jobs.drain("a");
    jobs.apply(next(&["a", "b"]));
    assert_eq!(jobs.drain("c"), [1]);
    jobs.start("b", Some(2), false);
    jobs.drain("b");
    assert_eq!(jobs.drain("c"), [2]);
}

#[test]
fn backfill_with_join_latest_needs_the_last_date_of_each_upstream_job() {
    let mut jobs = Jobs::new([job("a"), job("b"), after(job("c"), &["a", "b"], JoinPolicy::Latest)]);
    jobs.pause("c", true);
    for (job, date) in [("a", 1), ("b", 2)] {
        jobs.start(job, Some(date), false);
        jobs.drain(job);
    }
    jobs.pause("c", false);
    jobs.backfill("c", [2], 1, false);
    assert_eq!(jobs.drain("c"), [2]);
}

#[test]
fn run_with_its_own_parameters_does_not_settle_the_date_or_the_health() {
    let mut jobs = Jobs::new([JobSpec { params: vec![Events::param()], ..scheduled("a", 1, Overlap::Skip) }]);
    jobs.minutes(1);
    jobs.end_next("a", BAD);

    for (key, as_of) in [(1, None), (2, Some(Timestamp((START + 2) * MINUTE)))] {
        let tenant = "default".into();
        let job = "a".into();
        let params = [(Events::param().name, "one".into())].into();
        let start = Some(RequestId(key));
        jobs.execute(Command::Submit(Submit { tenant, job, start, as_of, params, ..Submit::default() }));
        assert_eq!(jobs.drain("a").len(), 1);
    }
    assert_eq!(jobs.notifications(), ["failed"]);

    jobs.minutes(1);
    assert_eq!(jobs.drain("a"), [START + 2]);
}

#[test]
fn report_between_two_scheduled_times_checks_the_last_interval() {
    let mut jobs = Jobs::new([scheduled("part", 2, Overlap::AllowAll), report(Overlap::AllowAll)]);

    // The last scheduled report before minute 9 is that of minute 8, which needs the parts 6 and 8.
    jobs.start("report", Some(9), false);
    assert!(jobs.why("report").contains("--from 1970-01-01T00:06:00Z --until 1970-01-01T00:08:00Z"));
}

#[test]
fn failed_date_of_an_earlier_schedule_blocks_a_backfill_of_the_report() {
    let mut jobs = Jobs::new([scheduled("part", 2, Overlap::AllowAll), report(Overlap::AllowAll)]);
    jobs.backfill("part", [6, 8], 1, false);
    jobs.end_next("part", BAD);
    jobs.drain("part");
    jobs.apply(scheduled("part", 4, Overlap::AllowAll));
    jobs.backfill("report", [8], 1, false);
    assert!(jobs.why("report").contains("needs job part for 1970-01-01T00:06:00Z, which has failed"));
}

#[test]
fn date_whose_run_was_cancelled_before_it_started_is_missing() {
    let mut jobs = Jobs::new([limited(job("a"), 1)]);
    let id = jobs.backfill("a", 1..=2, 2, false);
    jobs.execute(Command::ControlBatch { id, action: BatchAction::Cancel });
    let status = |date| jobs.cluster.state.date_status(jobs.handle("a"), Timestamp(date * MINUTE));
    assert!(matches!((status(1), status(2)), (DateStatus::Failed(_), DateStatus::Missing)));
}

#[test]
fn downstream_job_runs_one_at_a_time_oldest_first() {
    let mut jobs = Jobs::new([job("a"), limited(after(job("b"), &["a"], JoinPolicy::SameRun), 1)]);
    jobs.backfill("a", [1, 4, 3, 2], 1, false);
    jobs.drain("a");
    assert_eq!(jobs.running("b"), [1]);
    assert_eq!(jobs.drain("b"), [1, 2, 3, 4]);
}

#[test]
fn downstream_runs_inherit_date_zone_and_cause() {
    let berlin =
        with_schedule(scheduled("a", 60, Overlap::Skip), |it| it.when.timezone = "Europe/Berlin".into());
    let deadline = Some(Deadline { after: Millis(MINUTE), cancel: true });
    let next = |name, upstream: &[&str], join| after(JobSpec { deadline, ..job(name) }, upstream, join);
    let mut jobs = Jobs::new([
        berlin,
        job("utc"),
        next("same", &["a"], JoinPolicy::SameRun),
        next("third", &["same"], JoinPolicy::SameRun),
        next("latest", &["utc", "a"], JoinPolicy::Latest),
    ]);
    jobs.backfill("a", [120], 1, false);
    jobs.drain("a");
    jobs.backfill("utc", [60], 1, false);
    jobs.drain("utc");

    // The deadline of one minute passes, but must neither cancel nor report runs that stem from a backfill.
    jobs.minutes(2);
    for name in ["same", "third", "latest"] {
        let run = jobs.cluster.state.run(jobs.runs(name)[0]);
        let zone = run.timezone.as_deref().map(String::as_str);
        assert_eq!(
            (zone, run.cause),
            (Some("Europe/Berlin"), RunCause::After(RootCause::Backfill)),
            "{name}"
        );
        assert_eq!(jobs.drain(name), [120], "{name}");
    }
    assert_eq!(jobs.notifications(), [""; 0]);
}

#[test]
fn retry_of_an_old_run_does_not_make_its_downstream_run_late() {
    let deadline = Some(Deadline { after: Millis(2 * MINUTE), cancel: true });
    let next = after(JobSpec { deadline, ..job("b") }, &["a"], JoinPolicy::SameRun);
    let mut jobs =
        Jobs::new([with_schedule(scheduled("a", 1, Overlap::Skip), |it| it.count = Some(1)), next]);
    jobs.minutes(1);
    let failed = jobs.end_next("a", BAD);
    jobs.minutes(10);
    jobs.retry(failed, &[]);
    jobs.drain("a");
    jobs.minutes(1);
    assert_eq!(jobs.drain("b"), [START + 1]);
}

#[test]
fn backfill_of_a_downstream_job_waits_for_its_upstream_job() {
    let mut jobs = Jobs::new([job("a"), after(job("b"), &["a"], JoinPolicy::SameRun)]);

    // While `b` is paused, the successes of `a` do not trigger it.
    jobs.pause("b", true);
    jobs.backfill("a", 1..=2, 1, false);
    jobs.drain("a");
    jobs.pause("b", false);

    // `a` lacks date 3, so the backfill waits there and names the remedy.
    let id = jobs.backfill("b", 1..=3, 1, false);
    assert_eq!(jobs.drain("b"), [1, 2]);
    assert!(
        health::backfill_note(&jobs.cluster.state, id)
            .unwrap()
            .contains("berth job run default/a --as-of 1970-01-01T00:03:00Z")
    );
    jobs.start("a", Some(3), false);
    jobs.drain("a");
    assert_eq!(jobs.drain("b"), [3]);
    assert_eq!(jobs.cluster.state.tables().batches().get(&id).unwrap().state, BatchState::Succeeded);
}

#[test]
fn editing_or_pausing_the_report_does_not_move_its_interval() {
    let mut jobs = Jobs::new([scheduled("part", 1, Overlap::AllowAll), report(Overlap::Skip)]);
    jobs.minutes(2);
    let failed = jobs.end_next("part", BAD);

    // The part of 10:01 has failed. Whatever happens to the job, the report of 10:04 must wait for that part.
    jobs.apply(with_schedule(report(Overlap::BufferOne), |it| it.count = Some(9)));
    jobs.pause("report", true);
    jobs.pause("report", false);
    jobs.minutes(2);
    jobs.drain("part");
    jobs.apply(JobSpec { schedule: every(Millis(2 * MINUTE), Overlap::Skip), ..report(Overlap::Skip) });
    assert!(jobs.why("report").contains("needs job part for 1970-01-01T10:01:00Z, which has failed"));
    jobs.retry(failed, &[]);
    jobs.drain("part");
    assert_eq!(jobs.running("report"), [START + 4]);
}

#[test]
fn every_cause_of_the_report_checks_the_interval() {
    let mut jobs = Jobs::new([scheduled("part", 1, Overlap::AllowAll), report(Overlap::AllowAll)]);
    jobs.backfill("part", 1..=4, 4, false);
    let failed = [(); 4].map(|()| jobs.end_next("part", BAD));

    // A backfill and a manual run both wait for their four parts. Only the forced run starts.
    jobs.backfill("report", [4], 1, false);
    assert!(jobs.why("report").contains("00:01:00Z (and 3 later times), which has failed"));
    jobs.start("report", Some(8), false);
    assert!(jobs.why("report").contains("00:05:00Z (and 3 later times), which has no run"));
    jobs.start("report", Some(12), true);
    assert_eq!(jobs.drain("report"), [12]);

    // Any successful run supplies a scheduled time.
    jobs.retry(failed[0], &[]);
    jobs.start("part", Some(2), false);
    jobs.backfill("part", 3..=4, 1, false);
    jobs.drain("part");
    let run = jobs.end_next("report", BAD);
    assert_eq!(jobs.date_of(run), 4);

    jobs.start("part", Some(2), false);
    jobs.retry(run, &[]);
    assert!(jobs.running("report").is_empty(), "a retry waits for the rerun of its input");
    jobs.drain("part");
    assert_eq!(jobs.running("report"), [4]);
}

#[test]
fn skipped_and_paused_times_block_the_report_unless_it_allows_gaps() {
    for allow_gaps in [false, true] {
        let mut spec = report(Overlap::Skip);
        spec.after.as_mut().unwrap().allow_gaps = allow_gaps;
        let mut jobs = Jobs::new([scheduled("part", 1, Overlap::Skip), spec]);

        // Of the four parts, the second is skipped because the first is still running, and the third falls
        // into a pause.
        jobs.minutes(2);
        jobs.drain("part");
        jobs.pause("part", true);
        jobs.minutes(1);
        jobs.pause("part", false);
        jobs.minutes(1);

        assert!(jobs.running("report").is_empty(), "the last part is still running");
        jobs.drain("part");

        if !allow_gaps {
            assert!(
                jobs.why("report").contains("10:02:00Z (and 1 later time), which was skipped by `overlap`"),
                "{}",
                jobs.why("report")
            );
            jobs.backfill("part", START + 1..=START + 4, 1, false);
            assert_eq!(jobs.drain("part"), [START + 2, START + 3]);
        }
        assert_eq!(jobs.running("report"), [START + 4]);
    }
}

#[test]
fn time_that_is_ahead_becomes_a_gap_when_it_passes_during_a_pause() {
    let mut spec = report(Overlap::Skip);
    spec.after.as_mut().unwrap().allow_gaps = true;
    let mut jobs = Jobs::new([scheduled("part", 1, Overlap::Skip), spec]);
    jobs.pause("part", true);
    jobs.start("report", Some(START + 2), false);

    jobs.minutes(1);
    assert!(jobs.running("report").is_empty(), "the job may still be resumed in time");
    jobs.minutes(1);
    assert_eq!(jobs.running("report"), [START + 2]);
}

#[test]
fn time_that_is_ahead_becomes_a_gap_when_its_job_is_stopped_during_the_wait() {
    let mut spec = report(Overlap::Skip);
    spec.after.as_mut().unwrap().allow_gaps = true;
    let mut jobs = Jobs::new([scheduled("part", 1, Overlap::Skip), spec]);
    jobs.start("report", Some(START + 2), false);
    jobs.execute(Command::StopJob { tenant: "default".into(), job: "part".into() });

    jobs.minutes(2);
    assert_eq!(jobs.running("report"), [START + 2]);
}

#[test]
fn interval_follows_the_upstream_schedule_that_was_in_effect() {
    let mut jobs = Jobs::new([scheduled("part", 2, Overlap::AllowAll), report(Overlap::Skip)]);
    jobs.minutes(2);
    jobs.apply(scheduled("part", 1, Overlap::AllowAll));
    jobs.minutes(2);
    assert_eq!(jobs.drain("part"), [START + 2, START + 3, START + 4]);
    assert_eq!(jobs.running("report"), [START + 4]);
}

#[test]
fn report_is_skipped_if_nothing_was_scheduled_in_its_interval() {
    let mut jobs = Jobs::new([scheduled("part", 600, Overlap::Skip), report(Overlap::Skip)]);
    jobs.minutes(4);
    assert_eq!(
        jobs.cluster.result_of(jobs.runs("report")[0]),
        Some(EndReason::Skipped(SkipReason::Upstream))
    );
    assert_eq!(jobs.notifications(), [""; 0]);
}

#[test]
fn backfill_of_dates_before_the_retained_history_still_feeds_the_report() {
    let mut jobs = Jobs::new([scheduled("part", 1, Overlap::AllowAll), report(Overlap::AllowAll)]);
    (jobs.cluster.state.limits.outcomes_per_job, jobs.cluster.state.limits.outcomes_per_upstream_job) =
        (4, 4);

    // Six runs overflow the history of four outcomes, so the dates 1 to 4 are older than all that it retains.
    for _ in 0..6 {
        jobs.minutes(1);
        jobs.drain("part");
    }
    jobs.drain("report");
    jobs.backfill("part", 1..=4, 1, true);
    jobs.drain("part");
    jobs.backfill("report", [4], 1, false);
    assert_eq!(jobs.running("report"), [4]);
}

#[test]
fn date_that_succeeded_in_the_meantime_does_not_run_again() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::AllowAll)]);
    jobs.backfill("a", 1..=4, 1, false);

    // While the backfill is at date 1, manual runs take 2 and 3. It skips 2, and waits for the result of 3.
    let done = jobs.start("a", Some(2), false);
    let pending = jobs.start("a", Some(3), false);
    jobs.end(done, OK);
    jobs.end_next("a", OK);
    assert!(jobs.why("a").contains("same logical date"));
    jobs.end(pending, OK);
    assert_eq!(jobs.drain("a"), [4]);

    jobs.start("a", Some(START + 1), false);
    jobs.drain("a");
    jobs.minutes(1);
    assert!(jobs.running("a").is_empty(), "a manual run covered the scheduled time");

    jobs.backfill("a", 1..=2, 1, true);
    assert_eq!(jobs.drain("a"), [1, 2], "a rerun was asked for");
}

#[test]
fn pause_holds_everything_that_has_not_started() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::BufferAll)]);
    jobs.minutes(3);
    jobs.backfill("a", 1..=2, 1, false);
    jobs.start("a", Some(7), false);

    // The first run of the schedule and the first of the backfill have started, and may finish.
    jobs.pause("a", true);
    assert_eq!(jobs.drain("a"), [1, START + 1]);
    assert!(jobs.why("a").contains("berth job resume default/a"));
    jobs.start("a", Some(9), false);
    assert_eq!(jobs.drain("a"), [9], "a user may still start a single run");
    jobs.pause("a", false);
    assert_eq!(jobs.drain("a"), [2, 7, START + 2, START + 3]);
}

#[test]
fn pausing_a_batch_holds_its_queued_runs() {
    let mut jobs = Jobs::new([limited(job("a"), 1)]);
    let id = jobs.backfill("a", 1..=3, 2, false);
    jobs.execute(Command::ControlBatch { id, action: BatchAction::Pause });
    assert_eq!(jobs.drain("a"), [1]);
    jobs.execute(Command::ControlBatch { id, action: BatchAction::Resume });
    assert_eq!(jobs.drain("a"), [2, 3]);
}

#[test]
fn waiting_runs_use_the_newest_version_unless_submitted_with_a_spec() {
    let spec = scheduled("a", 1, Overlap::BufferAll);
    let mut jobs = Jobs::new([spec.clone()]);
    jobs.minutes(2);
    jobs.cluster.run(spec.clone());
    jobs.apply(JobSpec { tasks: vec![test_task("x", &[]), test_task("y", &[0])], ..spec });

    // In order: the run that has started, the waiting scheduled run, and the run that came with a spec.
    let runs = jobs.runs("a").into_iter().map(|run| jobs.cluster.state.run(run));
    assert_eq!(runs.map(|run| (run.version, run.steps)).collect::<Vec<_>>(), [(1, 1), (2, 2), (1, 1)]);
}

#[test]
fn new_version_of_waiting_runs_respects_the_memory_share() {
    let mut jobs = Jobs::new([job("a")]);
    jobs.pause("a", true);
    jobs.backfill("a", 1..=20, 20, false);
    let names: Vec<String> = (0..20).map(|number| format!("t{number}")).collect();
    let spec = JobSpec { tasks: names.iter().map(|name| test_task(name, &[])).collect(), ..job("a") };

    // A tenant gets half of the state's memory. 64 KiB of room lets only some of the 20 runs grow to 20
    // tasks.
    let share = jobs.cluster.state.state_memory_used() + (64 << 10);
    jobs.cluster.state.tables.header.state_memory = Some(2 * share);
    jobs.apply(spec);
    let versions: Vec<_> =
        jobs.runs("a").into_iter().map(|run| jobs.cluster.state.run(run).version).collect();
    assert!(versions.contains(&1) && versions.contains(&2), "{versions:?}");
}

/// Each calendar lookup here costs 100,000 evaluations, and one run may use 150,000. The search therefore
/// stops after two lookups, and the second run is left for a later command.
#[test]
fn expensive_schedule_overflows_the_interval_instead_of_stalling_the_leader() {
    struct Expensive(u64);
    impl Calendar for Expensive {
        fn supports(&mut self, _: &Recurrence, _: ScheduleOwner<'_>) -> bool {
            true
        }

        fn next_after(
            &mut self,
            when: &Recurrence,
            owner: ScheduleOwner<'_>,
            after: Timestamp,
        ) -> Option<Timestamp> {
            self.0 += 100_000;
            SimpleCalendar.next_after(when, owner, after)
        }

        fn evaluations(&self) -> u64 {
            self.0
        }
    }
    let mut jobs = Jobs::new([scheduled("part", 1, Overlap::AllowAll), report(Overlap::AllowAll)]);
    jobs.cluster.run(report(Overlap::AllowAll));
    jobs.cluster.run(report(Overlap::AllowAll));
    let mut calendar = Expensive(0);
    let intervals = due::intervals(&jobs.cluster.state, &mut calendar);
    assert_eq!((intervals.len(), intervals[0].interval.overflowed, calendar.0), (1, true, 200_000));
}

#[test]
fn jitter_longer_than_the_period_skips_nothing() {
    let jittered = |it: &mut Schedule| (it.jitter, it.count) = (Millis(3 * MINUTE), Some(10));
    for name in ["a", "b", "c", "d"] {
        let mut jobs = Jobs::new([with_schedule(scheduled(name, 1, Overlap::Skip), jittered)]);
        let mut dates = Vec::new();

        // Fourteen minutes, in quarters, cover the ten scheduled times and up to three minutes of jitter.
        for _ in 0..14 * 4 {
            jobs.cluster.sleep(Millis(MINUTE / 4));
            dates.extend(jobs.drain(name));
            jobs.cluster.advance_all();
            jobs.cluster.fire_all();
        }
        assert_eq!(dates, Vec::from_iter(START + 1..=START + 10));
    }
}

#[test]
fn exhausted_count_survives_pause_stop_and_policy_changes() {
    let spec = |overlap| with_schedule(scheduled("a", 1, overlap), |it| it.count = Some(3));
    let mut jobs = Jobs::new([spec(Overlap::AllowAll)]);
    jobs.minutes(4);
    assert_eq!(jobs.drain("a").len(), 3);

    jobs.pause("a", true);
    jobs.apply(spec(Overlap::BufferAll));
    jobs.pause("a", false);
    jobs.execute(Command::StopJob { tenant: "default".into(), job: "a".into() });
    jobs.apply(spec(Overlap::BufferOne));

    jobs.minutes(4);
    assert_eq!(jobs.runs("a").len(), 3);
}

#[test]
fn changing_a_policy_keeps_missed_times() {
    let catch_up = CatchUp { missed: Missed::All, ..CatchUp::default() };
    let spec = |overlap| with_schedule(scheduled("a", 1, overlap), |it| it.catch_up = catch_up);
    let mut jobs = Jobs::new([spec(Overlap::AllowAll)]);
    jobs.cluster.sleep(Millis(3 * MINUTE));
    jobs.apply(spec(Overlap::BufferAll));
    assert_eq!(jobs.drain("a").len(), 3);
}

#[test]
fn health_follows_the_newest_logical_date() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::AllowAll)]);
    jobs.minutes(2);
    let older = jobs.end_next("a", BAD);
    let _ = jobs.end_next("a", BAD);

    // Successes for older dates are no recovery.
    jobs.start("a", Some(5), false);
    jobs.retry(older, &[]);
    jobs.drain("a");
    assert_eq!(jobs.notifications(), ["failed"]);

    // A success for the newest date is.
    jobs.backfill("a", [START + 2], 1, false);
    jobs.drain("a");
    assert_eq!(jobs.notifications(), ["failed", "recovered"]);

    // Likewise, a failure for an older date does not make the job fail again.
    jobs.start("a", Some(5), false);
    jobs.end_next("a", BAD);
    assert_eq!(jobs.notifications(), ["failed", "recovered"]);
    assert_eq!(jobs.cluster.state.job(jobs.handle("a")).failing, None);
}
