//! Tests of what still runs after a cancellation or a timeout, and for how long.
//!
//! The job has the chain `work`, `next` and two handlers: `undo` runs after a failure or a timeout, and
//! `clean` is its `finally` task.
//!
//! - `place(position)` starts a task, and `end(position, reason)` runs it to its end.
//! - `cancel(skip_finally)` cancels the run. With `true`, `clean` is left out or stopped.
//! - `is_stoppable(attempt)` is true while an attempt is live and has not been asked to stop.
//! - `limits.transitions` is the work budget of one log entry. A low value spreads work over several entries.

use berth_types::assignment::Intent;
use berth_types::command::{Command, MarkTask, RetryRun};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{
    CLEANUP_TIMEOUT, Count, Deadline, JobSpec, Overlap, Retry, TaskRole, TaskSpec, Trigger,
};
use berth_types::model::StepState::{Failed, Open, Skipped, Succeeded, Waiting};
use berth_types::reason::EndReason;
use berth_types::reason::EndReason::TimedOut;
use berth_types::time::Millis;

use super::trigger_rules::{end, states};
use crate::runs::assignment::{date_in_utc, resolve};
use crate::testing::{Cluster, every, submit};

const BAD: EndReason = EndReason::FailedExit(1);
const OK: EndReason = EndReason::Succeeded;
const STOPPED: EndReason = EndReason::FailedSignal(15);
const LIMIT: Millis = Millis(5_000);
/// The positions of the tasks in [`job`].
const WORK: u16 = 0;
const NEXT: u16 = 1;
const UNDO: u16 = 2;
const CLEAN: u16 = 3;

fn job() -> JobSpec {
    let undo = TaskSpec {
        role: TaskRole::OnFailure,
        trigger: Trigger::AllDoneMinOneFailed,
        ..test_task("undo", &[WORK, NEXT])
    };
    let clean = TaskSpec {
        role: TaskRole::Finally,
        trigger: Trigger::AllDone,
        ..test_task("clean", &[WORK, NEXT, UNDO])
    };
    test_job("j", vec![test_task("work", &[]), test_task("next", &[WORK]), undo, clean])
}

struct Fixture {
    cluster: Cluster,
    node: NodeHandle,
    run: RunHandle,
}

impl Fixture {
    /// Starts a run, through the job's schedule if it has one.
    fn new(spec: JobSpec) -> Fixture {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        if spec.schedule.is_some() {
            cluster.execute(submit(spec, None));
            cluster.fire_all();
            cluster.sleep(LIMIT);
            cluster.fire_all();
        } else {
            cluster.run(spec);
        }
        let (run, _) = cluster.state.tables().runs().iter().next().unwrap();
        Fixture { cluster, node, run }
    }

    fn place(&mut self, position: u16) -> AttemptHandle {
        self.cluster.place(self.cluster.task(self.run, position, 0), self.node).unwrap()
    }

    fn end(&mut self, position: u16, reason: EndReason) {
        end(&mut self.cluster, self.run, position, self.node, reason);
    }

    fn cancel(&mut self, skip_finally: bool) {
        self.cluster.execute(Command::CancelRun { run: self.cluster.state.run(self.run).id, skip_finally });
    }

    fn pass(&mut self, time: Millis) {
        self.cluster.sleep(time);
        self.cluster.advance_all();
        self.cluster.fire_all();
    }

    /// Checks that the attempt was asked to stop, and reports that it has.
    fn confirm_stop(&mut self, attempt: AttemptHandle) {
        assert!(!self.cluster.is_stoppable(attempt));
        self.cluster.end(attempt, STOPPED);
    }

    /// Runs a handler successfully, and returns the outcome that it was told.
    fn run_handler(&mut self, position: u16) -> String {
        let attempt = self.place(position);
        let Intent::Start(launch) = resolve(&self.cluster.state, attempt, date_in_utc).unwrap().intent else {
            panic!("the handler is being stopped")
        };
        self.cluster.end(attempt, OK);
        launch.env.into_iter().find(|(name, _)| name == "BERTH_RUN_OUTCOME").unwrap().1
    }

    fn result(&self) -> Option<&'static str> {
        self.cluster.result_of(self.run).map(|reason| reason.as_str())
    }
}

#[test]
fn finally_runs_after_every_kind_of_cancellation() {
    let stop_job = |fixture: &mut Fixture| {
        fixture.cluster.execute(Command::StopJob { tenant: "default".into(), job: "j".into() });
    };
    type Cause = fn(&mut Fixture);
    let causes: [(JobSpec, Cause); 4] = [
        (job(), |fixture| fixture.cancel(false)),
        (job(), stop_job),
        (JobSpec { deadline: Some(Deadline { after: LIMIT, cancel: true }), ..job() }, |fixture| {
            fixture.pass(LIMIT)
        }),
        (JobSpec { schedule: every(LIMIT, Overlap::CancelOther), ..job() }, |fixture| fixture.pass(LIMIT)),
    ];
    for (spec, cause) in causes {
        let mut fixture = Fixture::new(spec);
        let work = fixture.place(WORK);
        cause(&mut fixture);

        // `work` is still stopping, `next` and `undo` are cancelled, and `clean` waits for its turn.
        assert_eq!(states(&fixture.cluster, fixture.run), [Open, Failed, Failed, Waiting]);
        fixture.confirm_stop(work);
        fixture.cluster.restore();
        assert!(fixture.cluster.state.queue_key(fixture.cluster.step(fixture.run, CLEAN)).is_some());
        assert_eq!(fixture.run_handler(CLEAN), "cancelled");
        assert_eq!(fixture.result(), Some("cancelled"));
    }
}

#[test]
fn handlers_are_told_the_outcome() {
    let mut fixture = Fixture::new(job());
    fixture.end(WORK, OK);
    fixture.end(NEXT, OK);
    assert_eq!(fixture.run_handler(CLEAN), "succeeded");

    let mut fixture = Fixture::new(job());
    fixture.end(WORK, EndReason::OomKilled);
    assert_eq!([fixture.run_handler(UNDO), fixture.run_handler(CLEAN)], ["failed"; 2]);

    let mut fixture = Fixture::new(JobSpec { timeout: Some(LIMIT), ..job() });
    let work = fixture.place(WORK);
    fixture.pass(LIMIT);
    fixture.confirm_stop(work);
    assert_eq!([fixture.run_handler(UNDO), fixture.run_handler(CLEAN)], ["timed_out"; 2]);
    assert_eq!(fixture.result(), Some("timed_out"));
}

#[test]
fn cancel_can_skip_finally_at_any_time() {
    // A later plain cancellation does not bring `clean` back.
    let mut fixture = Fixture::new(job());
    let work = fixture.place(WORK);
    fixture.cancel(true);
    fixture.cancel(false);
    fixture.confirm_stop(work);
    assert_eq!(fixture.result(), Some("cancelled"));

    // Once `clean` is running, only a cancellation that skips it stops it.
    let mut fixture = Fixture::new(job());
    fixture.end(WORK, OK);
    fixture.cancel(false);
    let clean = fixture.place(CLEAN);
    fixture.cancel(false);
    assert!(fixture.cluster.is_stoppable(clean));
    fixture.cancel(true);
    fixture.confirm_stop(clean);
    assert_eq!(fixture.result(), Some("cancelled"));
}

#[test]
fn run_that_never_started_runs_no_finally() {
    let mut fixture = Fixture::new(job());
    fixture.cancel(false);
    assert_eq!(fixture.result(), Some("cancelled"));

    let mut fixture = Fixture::new(JobSpec { queue_timeout: Some(LIMIT), ..job() });
    fixture.pass(LIMIT);
    assert_eq!(fixture.result(), Some("timed_out"));

    let mut fixture = Fixture::new(JobSpec { schedule: every(LIMIT, Overlap::BufferOne), ..job() });
    fixture.pass(LIMIT);

    // Switch to the second run, which is queued behind the first.
    fixture.run = RunHandle(fixture.run.0 + 1);
    fixture.cancel(false);
    assert_eq!(fixture.result(), Some("cancelled"));
}

#[test]
fn finally_of_cancelled_run_is_retried_and_replaced() {
    let mut spec = job();
    spec.tasks[usize::from(CLEAN)].retry = Retry { max_attempts: 2, ..Retry::default() };
    let mut fixture = Fixture::new(spec);
    fixture.end(WORK, OK);
    fixture.cancel(false);

    // A preemption does not count as one of the two attempts, so one remains after the failure.
    fixture.end(CLEAN, EndReason::Preempted);
    fixture.end(CLEAN, BAD);
    fixture.pass(Millis::from_secs(60));
    assert_eq!(fixture.run_handler(CLEAN), "cancelled");
}

#[test]
fn finally_waits_for_cancellation_that_spans_log_entries() {
    let mut spec = job();
    spec.tasks[0].count = Count::Fixed(3);
    let mut fixture = Fixture::new(spec);
    let tasks = [0, 1, 2].map(|index| fixture.cluster.task(fixture.run, WORK, index));
    let attempts = tasks.map(|task| fixture.cluster.place(task, fixture.node).unwrap());

    // With two transitions per log entry, cancelling three tasks takes more than one entry.
    fixture.cluster.state.limits.transitions = 2;
    fixture.cancel(false);
    fixture.pass(Millis(0));

    for attempt in attempts {
        assert_eq!(states(&fixture.cluster, fixture.run)[usize::from(CLEAN)], Waiting);
        fixture.confirm_stop(attempt);
    }

    fixture.pass(Millis(0));
    assert_eq!(fixture.run_handler(CLEAN), "cancelled");
}

#[test]
fn timeout_stops_running_tasks_whatever_their_trigger_rule() {
    for (trigger, first) in [
        (Trigger::AllDone, OK),
        (Trigger::AllDone, BAD),
        (Trigger::OneFailed, BAD),
        (Trigger::NoneSkipped, OK),
    ] {
        let tasks = vec![test_task("a", &[]), TaskSpec { trigger, ..test_task("b", &[0]) }];
        let mut fixture = Fixture::new(JobSpec { timeout: Some(LIMIT), ..test_job("j", tasks) });
        fixture.end(0, first);
        let attempt = fixture.place(1);
        fixture.pass(LIMIT);
        fixture.confirm_stop(attempt);
        assert_eq!(fixture.cluster.result_of(fixture.run), Some(TimedOut));
    }
}

#[test]
fn cleanup_timeout_bounds_each_task_that_outlasts_the_timeout() {
    let mut spec = JobSpec { timeout: Some(LIMIT), cleanup_timeout: Some(Millis(1_000)), ..job() };
    spec.tasks[usize::from(NEXT)].trigger = Trigger::AllDone;
    let mut fixture = Fixture::new(spec);
    let work = fixture.place(WORK);
    fixture.pass(LIMIT);
    // The time that a task takes to stop does not count against the next one.
    fixture.pass(LIMIT);
    fixture.confirm_stop(work);

    // Each task gets its own 1,000 ms: it is untouched after 999, and stopped one later.
    for position in [NEXT, UNDO, CLEAN] {
        let attempt = fixture.place(position);
        fixture.pass(Millis(999));
        assert!(fixture.cluster.is_stoppable(attempt));
        fixture.pass(Millis(1));
        fixture.confirm_stop(attempt);
    }
    assert_eq!(fixture.result(), Some("timed_out"));
}

#[test]
fn running_handler_gets_cleanup_timeout_when_run_is_stopped() {
    for cancels in [false, true] {
        let mut fixture = Fixture::new(JobSpec { timeout: Some(LIMIT), ..job() });
        fixture.end(WORK, OK);
        fixture.end(NEXT, OK);
        let clean = fixture.place(CLEAN);
        if cancels {
            fixture.cancel(false)
        } else {
            fixture.pass(LIMIT)
        }
        fixture.pass(Millis(CLEANUP_TIMEOUT.0 - 1));
        assert!(fixture.cluster.is_stoppable(clean));
        fixture.pass(Millis(1));
        fixture.confirm_stop(clean);
        assert_eq!(fixture.result(), Some(if cancels { "cancelled" } else { "timed_out" }));
    }
}

#[test]
fn cancelled_run_finishes_if_finally_cannot_be_placed() {
    let mut fixture = Fixture::new(job());
    fixture.end(WORK, OK);
    fixture.cancel(false);
    fixture.pass(CLEANUP_TIMEOUT);
    assert_eq!(fixture.result(), Some("cancelled"));
}

#[test]
fn finally_runs_again_after_cancelled_run_is_resumed() {
    for marks in [false, true] {
        let mut fixture = Fixture::new(job());
        let work = fixture.place(WORK);
        fixture.cancel(false);
        fixture.confirm_stop(work);
        fixture.run_handler(CLEAN);
        fixture.pass(CLEANUP_TIMEOUT);

        let run = fixture.cluster.state.run(fixture.run).id;
        if marks {
            let mark = MarkTask {
                run,
                task: "work".into(),
                succeeded: true,
                note: String::new(),
                outputs: Vec::new(),
            };
            fixture.cluster.execute(Command::MarkTask(mark));
        } else {
            let retry = RetryRun { run, from: vec![], current: false, downstream: false, repair: None };
            fixture.cluster.execute(Command::RetryRun(retry));
            fixture.end(WORK, OK);
        }

        fixture.end(NEXT, OK);
        assert_eq!(states(&fixture.cluster, fixture.run), [Succeeded, Succeeded, Skipped, Open]);
        assert_eq!(fixture.run_handler(CLEAN), "succeeded");
    }
}
