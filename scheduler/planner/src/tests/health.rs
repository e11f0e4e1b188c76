//! Tests of the ways in which a job can stop running, and of healthy jobs that resemble them.
//!
//! A stalled job sends a `late` notification, and `resolved` when that ends. Tasks here are placed at once, and never
//! end unless a test finishes them. `scheduled(name, 1, ..)` creates its first run after one minute. `dates.rs` has the
//! tests that need real calendars.

mod dates;

use berth_state::testing::{Cluster, every, submit, tenant_limits};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Emit, PauseRequest};
use berth_types::fixtures::{SimpleCalendar, test_job, test_node, test_task};
use berth_types::id::{JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{
    Calendar, Deadline, JobSpec, JoinPolicy, Missed, NotificationTrigger, Notify, Overlap, UpstreamJobs,
    UpstreamResult,
};
use berth_types::model::StallKind;
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::health::{Health, check, job_health};
use crate::testing::Leader;
use crate::tests::parse_job;

const MINUTE: u64 = 60_000;
const NOTHING: [&str; 0] = [];

struct Jobs {
    cluster: Cluster,
    node: NodeHandle,
}

impl Jobs {
    fn new(specs: impl IntoIterator<Item = JobSpec>) -> Jobs {
        let mut cluster = Cluster::new();
        cluster.now = Timestamp(60 * MINUTE);
        let mut registration = test_node("n1");
        registration.facts.capacity = tenant_limits();
        let Reply::Registered { node, .. } = cluster.execute(Command::RegisterNode(registration)) else {
            panic!()
        };

        let mut jobs = Jobs { cluster, node };
        for spec in specs {
            jobs.apply(spec);
        }
        jobs
    }

    fn apply(&mut self, spec: JobSpec) {
        let reply = self.cluster.execute(submit(spec, None));
        assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
        self.settle();
    }

    fn minutes(&mut self, count: u64) {
        for _ in 0..count {
            self.cluster.sleep(Millis(MINUTE));
            self.cluster.advance_all();
            self.settle();
        }
    }

    /// Does what the leader does: creates the due runs, places their tasks, and checks the health of each job.
    fn settle(&mut self) {
        self.cluster.fire_all();
        for attempt in self.cluster.state.index().stopping().clone() {
            self.cluster.end(attempt, EndReason::FailedExit(143));
        }
        for key in self.cluster.state.index().queue().clone() {
            self.cluster.place(self.cluster.state.step(key.step).task(0), self.node).unwrap();
        }
        check_jobs(&mut self.cluster, &mut SimpleCalendar);
    }

    /// Lets time pass, while the runs of the named jobs succeed at once.
    fn succeed_for(&mut self, minutes: u64, names: &[&str]) {
        for _ in 0..minutes {
            self.minutes(1);
            for name in names {
                self.finish(name, &EndReason::Succeeded);
            }
        }
    }

    fn handle(&self, name: &str) -> JobHandle {
        let state = &self.cluster.state;
        state.job_named(state.tenant_named("default").unwrap(), name).unwrap()
    }

    fn running(&self, name: &str) -> Vec<RunHandle> {
        self.cluster.state.index().running_runs_of(self.handle(name)).collect()
    }

    fn finish(&mut self, name: &str, reason: &EndReason) {
        for run in self.running(name) {
            let attempt = self.cluster.state.task(self.cluster.task(run, 0, 0)).latest;
            self.cluster.end(attempt, reason.clone());
        }
        self.settle();
    }

    fn cancel(&mut self, name: &str) {
        let run = self.cluster.state.run(self.running(name)[0]).id;
        self.cluster.execute(Command::CancelRun { run, skip_finally: false });
        self.settle();
    }

    fn set_paused(&mut self, name: &str, is_paused: bool) {
        let pause = is_paused.then(|| PauseRequest { note: String::new(), until: None });
        self.cluster.execute(Command::PauseJob { tenant: "default".into(), job: name.into(), pause });
        self.settle();
    }

    fn status(&self, name: &str) -> &'static str {
        match job_health(&self.cluster.state, self.handle(name)) {
            None => "healthy",
            Some(Health::Stalled(_)) => "stalled",
            Some(Health::Blocked(_)) => "blocked",
            Some(Health::Ended(_)) => "ended",
        }
    }

    fn cause(&self, name: &str) -> Option<StallKind> {
        self.cluster.state.job(self.handle(name)).stalls().first().map(|stall| stall.cause.kind)
    }

    /// Returns the job and the trigger of each notification.
    fn sent(&self) -> Vec<String> {
        let notifications = self.cluster.state.tables().notifications().iter();
        notifications.map(|(_, sent)| format!("{} {}", sent.job, sent.event.as_str())).collect()
    }
}

/// Checks each job in turn, in a cluster whose nodes can admit any task.
fn check_jobs(cluster: &mut Cluster, calendar: &mut dyn Calendar) {
    for job in Vec::from_iter(cluster.state.tables().jobs().iter().map(|(job, _)| job)) {
        if let Some(report) = check(&cluster.state, calendar, |_, _, _| None, job, cluster.now).report {
            cluster.execute(Command::RecordStalls(vec![report]));
        }
    }
}

fn on_demand(name: &str) -> JobSpec {
    JobSpec { notify: Some(vec![Notify::always("ops")]), ..test_job(name, vec![test_task("t", &[])]) }
}

fn scheduled(name: &str, minutes: u64, overlap: Overlap) -> JobSpec {
    JobSpec { schedule: every(Millis(minutes * MINUTE), overlap), ..on_demand(name) }
}

fn dependent(name: &str, upstream: &[&str], join: JoinPolicy) -> JobSpec {
    let jobs = upstream.iter().map(|job| (*job).to_owned()).collect();
    let after = UpstreamJobs { jobs, join, on: UpstreamResult::Succeeded, ..UpstreamJobs::default() };
    JobSpec { after: Some(after), ..on_demand(name) }
}

#[test]
fn first_run_is_reported_at_its_third_skip_until_it_is_cancelled() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::Skip)]);
    jobs.minutes(3);
    assert_eq!(jobs.status("a"), "healthy");

    jobs.minutes(1);
    let state = &jobs.cluster.state;
    let text = job_health(state, jobs.handle("a")).unwrap().describe(state);
    assert!(text.contains(&format!("berth run cancel {}", state.run(jobs.running("a")[0]).id)), "{text}");

    // Neither a new schedule nor a pause removes the run that is in the way.
    jobs.apply(scheduled("a", 2, Overlap::Skip));
    jobs.set_paused("a", true);
    assert_eq!(jobs.status("a"), "healthy");
    jobs.set_paused("a", false);
    jobs.minutes(8);
    assert_eq!(jobs.sent(), ["a late"]);

    jobs.cancel("a");
    assert_eq!(jobs.status("a"), "healthy");
    assert_eq!(jobs.sent(), ["a late", "a resolved"]);
}

#[test]
fn run_may_take_twice_as_long_as_the_longest_success() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::Skip), dependent("b", &["a"], JoinPolicy::SameRun)]);
    for duration in [2, 4, 0] {
        jobs.minutes(duration);
        jobs.succeed_for(1, &["a", "b"]);
    }

    // The longest success took 4 minutes. The next run starts in 1 minute, and may take 2 × 4.
    jobs.minutes(1 + 8);
    assert_eq!(jobs.sent(), NOTHING);

    jobs.minutes(1);
    assert_eq!([jobs.status("a"), jobs.status("b")], ["stalled"; 2]);
    assert_eq!(jobs.sent(), ["a late"]);
}

#[test]
fn every_overlap_policy_reports_runs_that_never_finish_once() {
    for overlap in
        [Overlap::Skip, Overlap::BufferOne, Overlap::BufferAll, Overlap::AllowAll, Overlap::CancelOther]
    {
        for jitter in [Millis(0), Millis(MINUTE / 2)] {
            let mut spec = scheduled("a", 1, overlap);
            spec.schedule.as_mut().unwrap().jitter = jitter;
            let mut jobs = Jobs::new([spec]);
            while jobs.running("a").is_empty() {
                jobs.minutes(1);
            }
            jobs.finish("a", &EndReason::Succeeded);

            jobs.minutes(8);
            assert_eq!(jobs.status("a"), "stalled", "{overlap:?} {jitter}");

            jobs.finish("a", &EndReason::Succeeded);
            assert_eq!(jobs.sent(), ["a late", "a resolved"], "{overlap:?} {jitter}");
        }
    }
}

#[test]
fn job_that_keeps_failing_slowly_is_not_reported_for_every_run() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::Skip)]);
    for minutes in [1, 1, 1, 5, 5] {
        jobs.minutes(minutes);
        jobs.finish("a", &EndReason::FailedExit(1));
    }
    assert_eq!(jobs.sent(), ["a failed"]);
}

#[test]
fn first_runs_may_execute_side_by_side() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::AllowAll)]);
    jobs.minutes(7);
    assert_eq!(jobs.status("a"), "healthy");
}

#[test]
fn catching_up_after_an_outage_is_healthy() {
    let mut spec = scheduled("a", 1, Overlap::BufferAll);
    spec.schedule.as_mut().unwrap().catch_up.missed = Missed::All;
    let mut jobs = Jobs::new([spec]);

    jobs.cluster.sleep(Millis(5 * MINUTE));
    jobs.minutes(2);
    assert_eq!(jobs.status("a"), "healthy");
}

/// The run starts at minute 1, so its deadline is at minute 6. The two notifications are for the deadlines of
/// that run and of the first skipped time.
#[test]
fn deadline_extends_the_limit_and_replaces_the_notification() {
    let deadline = Some(Deadline { after: Millis(5 * MINUTE), cancel: false });
    let mut jobs = Jobs::new([JobSpec { deadline, ..scheduled("a", 1, Overlap::Skip) }]);
    jobs.minutes(6);
    assert_eq!(jobs.status("a"), "healthy");

    jobs.minutes(1);
    assert_eq!(jobs.status("a"), "stalled");
    assert_eq!(jobs.sent(), ["a late", "a never_started"]);
}

#[test]
fn stall_is_sent_to_a_channel_that_the_deadline_has_not_told() {
    let plain = scheduled("a", 1, Overlap::Skip);
    let deadline = Some(Deadline { after: Millis(5 * MINUTE), cancel: false });
    let only_late = Notify { channel: "ops".into(), on: vec![NotificationTrigger::Late], to: Vec::new() };

    let mut jobs = Jobs::new([JobSpec { deadline, notify: Some(vec![only_late]), ..plain.clone() }]);
    jobs.minutes(8);
    assert_eq!(jobs.sent(), ["a late"]);

    // Neither the run nor its first skip has a deadline.
    let mut jobs = Jobs::new([plain.clone()]);
    jobs.minutes(2);
    jobs.apply(JobSpec { deadline, ..plain });
    jobs.minutes(6);
    assert_eq!(jobs.sent(), ["a late"]);
}

#[test]
fn cancelled_date_stalls_a_job_that_depends_on_its_past() {
    let mut jobs = Jobs::new([JobSpec { depends_on_past: true, ..scheduled("a", 1, Overlap::BufferAll) }]);
    jobs.minutes(1);
    jobs.cancel("a");

    jobs.minutes(5);
    assert!(jobs.running("a").is_empty());
    assert_eq!(jobs.sent(), ["a late"]);
}

/// Events can come in bursts, so their misses must continue for an hour. The first six span only half an
/// hour.
#[test]
fn events_behind_a_hung_run_stall_a_job_but_a_burst_does_not() {
    let fields = "events: { names: [go] }\nconcurrency: 1\ntasks: [{ name: t, fake: {} }]";
    let mut jobs = Jobs::new([parse_job("a", fields)]);
    let emit = |jobs: &mut Jobs, id: u32| {
        let event =
            Emit { tenant: "default".into(), name: "go".into(), id: id.to_string(), data: String::new() };
        jobs.cluster.execute(Command::Emit(event));
        jobs.minutes(5);
    };

    for id in 0..6 {
        emit(&mut jobs, id);
    }
    assert_eq!(jobs.status("a"), "healthy");

    jobs.minutes(60);
    emit(&mut jobs, 6);
    assert_eq!(jobs.status("a"), "stalled");
}

/// The failure stalls both downstream jobs. The channel of `b` already knows that `a` failed, so only
/// that of `c` is told.
#[test]
fn failing_upstream_job_is_reported_once_to_each_channel() {
    let notify = Some(vec![Notify::always("team")]);
    let mut jobs = Jobs::new([
        scheduled("a", 1, Overlap::Skip),
        dependent("b", &["a"], JoinPolicy::SameRun),
        JobSpec { notify, ..dependent("c", &["b"], JoinPolicy::SameRun) },
    ]);

    for _ in 0..4 {
        jobs.minutes(1);
        jobs.finish("a", &EndReason::FailedExit(1));
        assert_eq!([jobs.status("b"), jobs.status("c")], ["stalled"; 2]);
    }
    assert_eq!(jobs.sent(), ["a failed", "c late"]);

    // The recovery does not run the failed dates, which is news to the first channel.
    jobs.succeed_for(1, &["a", "b", "c"]);
    assert_eq!(jobs.sent()[2..], ["a recovered", "b late"]);

    let (from, until) = (Timestamp(0), Timestamp::MAX);
    jobs.cluster.execute(Command::DismissDates {
        tenant: "default".into(),
        job: "b".into(),
        from,
        until,
        stall: None,
    });
    jobs.settle();
    assert_eq!([jobs.status("b"), jobs.status("c")], ["healthy"; 2]);
    assert_eq!(jobs.sent()[4..], ["b resolved", "c resolved"]);
}

#[test]
fn idle_upstream_job_blocks_all_jobs_after_it() {
    let changes: [fn(&mut Jobs); 2] = [
        |jobs| jobs.set_paused("a", true),
        |jobs| {
            jobs.cluster.execute(Command::StopJob { tenant: "default".into(), job: "a".into() });
        },
    ];
    for (change, is_reported) in changes.into_iter().zip([false, true]) {
        let mut jobs = Jobs::new([
            scheduled("a", 1, Overlap::Skip),
            scheduled("other", 1, Overlap::Skip),
            dependent("b", &["a", "other"], JoinPolicy::Latest),
            dependent("c", &["b"], JoinPolicy::SameRun),
        ]);
        assert_eq!(jobs.status("c"), "healthy");

        change(&mut jobs);
        assert_eq!([jobs.status("b"), jobs.status("c")], ["blocked"; 2]);

        // A pause is meant to end, so only a stop is reported.
        jobs.succeed_for(3, &["other"]);
        assert_eq!(jobs.sent(), if is_reported { vec!["b late"] } else { Vec::new() });

        jobs.set_paused("a", false);
        assert_eq!([jobs.status("b"), jobs.status("c")], ["healthy"; 2]);
        assert_eq!(jobs.sent().len(), if is_reported { 2 } else { 0 });
    }
}

#[test]
fn draft_needs_no_triggers_but_stalls_the_applied_jobs_after_it() {
    let mut jobs = Jobs::new([]);
    jobs.cluster.run(scheduled("a", 1, Overlap::Skip));
    jobs.cluster.run(dependent("tried", &["a"], JoinPolicy::SameRun));
    jobs.apply(dependent("applied", &["a"], JoinPolicy::SameRun));
    assert_eq!([jobs.status("tried"), jobs.status("applied")], ["healthy", "stalled"]);

    jobs.apply(scheduled("a", 1, Overlap::Skip));
    assert_eq!(jobs.status("applied"), "healthy");
    assert_eq!(jobs.sent(), ["applied late", "applied resolved"]);
}

#[test]
fn schedule_that_has_ended_is_shown_but_not_reported() {
    let mut spec = scheduled("a", 1, Overlap::Skip);
    spec.schedule.as_mut().unwrap().count = Some(1);
    let mut jobs = Jobs::new([spec, dependent("b", &["a"], JoinPolicy::SameRun)]);

    jobs.succeed_for(5, &["a", "b"]);
    assert_eq!([jobs.status("a"), jobs.status("b")], ["ended"; 2]);
    assert_eq!(jobs.sent(), NOTHING);
}

#[test]
fn removed_schedule_stalls_the_next_job_at_once() {
    let mut jobs = Jobs::new([scheduled("a", 1, Overlap::Skip), dependent("b", &["a"], JoinPolicy::SameRun)]);
    jobs.succeed_for(1, &["a", "b"]);

    jobs.apply(on_demand("a"));
    assert_eq!(jobs.status("b"), "stalled");

    jobs.apply(scheduled("a", 1, Overlap::Skip));
    assert_eq!(jobs.sent(), ["b late", "b resolved"]);
}

#[test]
fn job_that_follows_any_result_is_stalled_by_a_hung_run_but_not_by_failures() {
    let after = UpstreamJobs { on: UpstreamResult::Ended, ..UpstreamJobs::from_entries(["a"]) };
    let mut jobs =
        Jobs::new([scheduled("a", 1, Overlap::Skip), JobSpec { after: Some(after), ..on_demand("b") }]);
    for _ in 0..4 {
        jobs.minutes(1);
        jobs.finish("a", &EndReason::FailedExit(1));
        jobs.finish("b", &EndReason::Succeeded);
    }
    assert_eq!(jobs.status("b"), "healthy");

    jobs.minutes(5);
    assert_eq!(jobs.cause("b"), Some(StallKind::Hung));
}

#[test]
fn stored_schedule_that_this_release_rejects_is_reported_until_it_is_corrected() {
    // Only the API compiles a schedule, so the state machine accepts this one as an earlier release might have.
    let mut spec = scheduled("a", 1, Overlap::Skip);
    spec.schedule.as_mut().unwrap().when.timezone = "Europe/Atlantis".into();
    let mut jobs = Jobs::new([]);
    jobs.cluster.execute(submit(spec, None));
    jobs.cluster.sleep(Millis(2 * MINUTE));

    for _ in 0..2 {
        check_jobs(&mut jobs.cluster, &mut berth_calendar::ScheduleCache::default());
    }
    let state = &jobs.cluster.state;
    let text = job_health(state, jobs.handle("a")).unwrap().describe(state);
    assert!(text.contains("Europe/Atlantis") && text.contains("berth job show default/a --spec"), "{text}");
    assert_eq!(jobs.sent(), ["a late"]);

    jobs.apply(scheduled("a", 1, Overlap::Skip));
    jobs.succeed_for(2, &["a"]);
    assert_eq!(jobs.status("a"), "healthy");
    assert_eq!(jobs.sent(), ["a late", "a resolved"]);
}
