//! Tests of run-scoped services.
//!
//! Such a service lives only within one run. Its users, the tasks that list it in `after`, start once it is
//! ready, and it is released (stopped) when they have finished.
//!
//! In the specs, `F` stands for the fake executor. `start_all`, `stopping` and `finish` return task names
//! separated by spaces, once per attempt. `wait` takes seconds, and 30 are enough for a restart's backoff.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptUpdate, Command, HealthReport, MarkTask, RetryRun, TenantSpec};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{JobSpec, TaskRole};
use berth_types::model::{Crashes, HealthStatus, ProcessExit, RunState, Step, StepState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use proptest::prelude::*;

use super::run_services;
use crate::health;
use crate::services::CRASH_LOOP;
use crate::testing::{Cluster, parse_job, submit};

const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);
const TERMINATED: EndReason = EndReason::FailedSignal(15);
const SPARK: &str = "
timeout: 1d
services: [{ name: master, F }, { name: worker, after: [master], count: 2, F }]
tasks: [{ name: load, after: [worker], F }, { name: query, after: [load], F }]
on_failure: [{ name: alert, F }]
finally: [{ name: clean, F }]";
/// Takes three of a test node's four cores.
const LARGE: &str = "
services: [{ name: db, resources: { cpu: 2 }, F }]
tasks: [{ name: query, after: [db], resources: { cpu: 1 }, F }]";

fn job(fields: &str) -> JobSpec {
    parse_job("j", &fields.replace('F', "fake: {}"))
}

struct Pipeline {
    cluster: Cluster,
    node: NodeHandle,
    run: RunHandle,
}

impl Pipeline {
    fn new(fields: &str) -> Pipeline {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let run = cluster.run(job(fields));
        Pipeline { cluster, node, run }
    }

    /// Returns a run of [`SPARK`] in which `query` is running.
    fn querying(fields: &str) -> Pipeline {
        let mut pipeline = Pipeline::new(fields);
        pipeline.start_all();
        pipeline.end("load", OK);
        assert_eq!(pipeline.start_all(), "query");
        pipeline
    }

    fn step(&self, name: &str) -> &Step {
        let state = &self.cluster.state;
        state.step(self.cluster.step(self.run, state.spec(state.run(self.run).spec).task(name).unwrap().0))
    }

    fn name(&self, attempt: AttemptHandle) -> String {
        self.cluster.state.task_spec(self.cluster.state.step_of_attempt(attempt)).name.clone()
    }

    fn live(&self) -> Vec<AttemptHandle> {
        self.cluster.state.index().attempts_on(self.node).collect()
    }

    fn stopping(&self) -> String {
        let stopping = self.live().into_iter().filter(|attempt| !self.cluster.is_stoppable(*attempt));
        let mut names: Vec<String> = stopping.map(|attempt| self.name(attempt)).collect();
        names.sort();
        names.join(" ")
    }

    /// Places one task, trying the last step first.
    fn place_next(&mut self) -> Option<AttemptHandle> {
        self.cluster.resolve_conditions();
        let state = &self.cluster.state;
        let steps = state.run(self.run).step_handles().rev().filter(|step| state.queue_key(*step).is_some());
        let steps = steps.map(|step| state.step(step));
        let tasks: Vec<_> = steps.flat_map(|step| (0..step.size).map(|index| step.task(index))).collect();
        tasks.into_iter().find_map(|task| self.cluster.place(task, self.node))
    }

    /// Reports an attempt as started, which makes a service without ports ready.
    fn start(&mut self, attempt: AttemptHandle) {
        self.cluster.report(attempt, AttemptUpdate::Started { at: self.cluster.now, ports: Vec::new() });
    }

    /// Starts whatever can be placed, and returns the names in order.
    fn start_all(&mut self) -> String {
        let mut names = Vec::new();
        while let Some(attempt) = self.place_next() {
            self.start(attempt);
            names.push(self.name(attempt));
        }
        names.join(" ")
    }

    /// Ends the newest attempt of a step.
    fn end(&mut self, name: &str, reason: EndReason) {
        let attempt = self.live().into_iter().rfind(|attempt| self.name(*attempt) == name).unwrap();
        self.cluster.end(attempt, reason);
    }

    fn wait(&mut self, seconds: u64) {
        self.cluster.sleep(Millis::from_secs(seconds));
        self.cluster.advance_all();
    }

    /// Reports crashes of a service until it is given up, and then ends its attempt.
    fn crash_loop(&mut self, name: &str) {
        let attempt = self.live().into_iter().rfind(|attempt| self.name(*attempt) == name).unwrap();
        let epoch = self.cluster.state.node(self.node).epoch;
        let mut crashes = None;
        for _ in 0..CRASH_LOOP {
            assert!(self.cluster.is_stoppable(attempt));
            crashes = Some(Crashes::after(crashes, ProcessExit::Code(1)));
            let attempts = vec![(attempt, HealthStatus { crashes, ..HealthStatus::default() })];
            self.cluster.execute(Command::RecordHealth(HealthReport { node: self.node, epoch, attempts }));
        }

        assert!(!self.cluster.is_stoppable(attempt));
        self.end(name, BAD);
    }

    /// Lets tasks succeed and stops complete until the run ends. Returns the tasks that started meanwhile.
    fn finish(&mut self) -> String {
        let mut started = Vec::new();
        for _ in 0..50 {
            if self.result().is_some() {
                assert_eq!(self.live(), []);
                return started.join(" ");
            }
            started.extend(Some(self.start_all()).filter(|names| !names.is_empty()));
            for attempt in self.live() {
                if !self.cluster.is_stoppable(attempt) {
                    self.cluster.end(attempt, TERMINATED);
                } else if self.is_service(attempt) {
                    self.start(attempt);
                } else {
                    self.cluster.end(attempt, OK);
                }
            }
            self.wait(10);
        }
        panic!("the run is stuck after {started:?}: {:?}", self.cluster.state.run(self.run));
    }

    /// Only the attempts of services have health records.
    fn is_service(&self, attempt: AttemptHandle) -> bool {
        self.cluster.state.tables().health().get(&attempt).is_some()
    }

    fn result(&self) -> Option<EndReason> {
        self.cluster.result_of(self.run)
    }

    fn cancel(&mut self) {
        let run = self.cluster.state.run(self.run).id;
        self.cluster.execute(Command::CancelRun { run, skip_finally: false });
    }

    fn retry(&mut self, from: &[&str]) -> Reply {
        let run = self.cluster.state.run(self.run).id;
        let from = from.iter().map(|name| (*name).to_owned()).collect();
        self.cluster.execute(Command::RetryRun(RetryRun {
            run,
            from,
            current: false,
            downstream: false,
            repair: None,
        }))
    }

    fn mark(&mut self, task: &str, succeeded: bool) {
        let run = self.cluster.state.run(self.run).id;
        self.cluster.execute(Command::MarkTask(MarkTask {
            run,
            task: task.to_owned(),
            succeeded,
            note: String::new(),
            outputs: Vec::new(),
        }));
    }
}

#[test]
fn users_wait_for_all_tasks_to_be_ready_and_services_stop_in_reverse_order() {
    let mut pipeline = Pipeline::new(SPARK);

    // First the master, then the two workers. Nothing else can be placed until all of them are ready.
    for size in [1, 2] {
        for attempt in Vec::from_iter((0..size).map(|_| pipeline.place_next().unwrap())) {
            assert_eq!(pipeline.place_next(), None);
            pipeline.start(attempt);
        }
    }
    for user in ["load", "query"] {
        assert_eq!([pipeline.start_all(), pipeline.stopping()], [user, ""]);
        pipeline.end(user, OK);
    }

    // The workers stop before the master. However a released service ends, it counts as a success.
    assert_eq!(pipeline.stopping(), "worker worker");
    pipeline.end("worker", TERMINATED);
    pipeline.end("worker", EndReason::NodeLost);
    assert_eq!([pipeline.start_all(), pipeline.stopping()], ["", "master"]);
    assert_eq!(pipeline.finish(), "clean");
    assert_eq!((pipeline.result(), pipeline.step("worker").succeeded), (Some(OK), 2));
}

#[test]
fn any_exit_restarts_a_service_without_disturbing_its_users() {
    let mut pipeline = Pipeline::querying(SPARK);
    for reason in [OK, BAD] {
        pipeline.end("master", reason);
        pipeline.wait(30);
        assert_eq!([pipeline.start_all(), pipeline.stopping()], ["master", ""]);
    }
    pipeline.end("worker", BAD);
    pipeline.finish();
    assert_eq!(pipeline.result(), Some(OK));
}

#[test]
fn services_are_released_however_the_run_fails_and_a_retry_starts_them_again() {
    let fail = |cause: fn(&mut Pipeline), handlers: &str, result: EndReason| {
        let mut pipeline = Pipeline::querying(SPARK);
        cause(&mut pipeline);
        assert_eq!(pipeline.finish(), handlers);
        assert_eq!(pipeline.result(), Some(result));

        assert_eq!(pipeline.retry(&[]), Reply::Done);
        assert_eq!(pipeline.finish(), "master worker worker query clean");
        assert_eq!(pipeline.result(), Some(OK));
    };

    fail(|pipeline| pipeline.end("query", BAD), "alert clean", BAD);
    fail(|pipeline| pipeline.crash_loop("master"), "alert clean", BAD);
    fail(|pipeline| pipeline.crash_loop("worker"), "alert clean", BAD);
    fail(|pipeline| pipeline.wait(86_400), "alert clean", EndReason::TimedOut);
    fail(Pipeline::cancel, "clean", EndReason::Cancelled("ann".into()));
}

#[test]
fn service_that_is_never_ready_fails_its_users() {
    let mut pipeline = Pipeline::new(SPARK);
    for _ in 0..CRASH_LOOP {
        pipeline.wait(30);
        pipeline.place_next().unwrap();

        // The attempt is never reported as started, so its start timeout expires.
        pipeline.wait(300);
        assert_eq!(pipeline.stopping(), "master");
        pipeline.end("master", TERMINATED);
    }
    assert_eq!(pipeline.finish(), "alert clean");
    pipeline.retry(&[]);
    assert_eq!(pipeline.finish(), "master worker worker load query clean");
}

#[test]
fn retry_repeats_setup_tasks_while_their_services_run() {
    let mut pipeline = Pipeline::querying(&SPARK.replace("name: load,", "name: load, setup: true,"));
    pipeline.end("query", BAD);
    pipeline.finish();
    pipeline.retry(&[]);
    assert_eq!(pipeline.start_all(), "master worker worker load");
    pipeline.end("master", BAD);
    pipeline.wait(30);
    assert_eq!(pipeline.finish(), "master query clean");
}

#[test]
fn skipped_service_skips_its_users_and_unused_service_need_not_start() {
    for (service, user) in [("if: 'false', ", ""), ("", "gate, ")] {
        let mut pipeline = Pipeline::new(&format!(
            "services: [{{ name: db, count: 3, {service}F }}]\n\
             tasks: [{{ name: gate, if: 'false', F }}, {{ name: query, after: [{user}db], F }}]"
        ));
        assert_eq!(pipeline.finish(), "");
        assert_eq!((pipeline.result(), pipeline.step("query").state), (Some(OK), StepState::Skipped));
    }
}

#[test]
fn job_that_cannot_fit_beside_its_services_is_rejected() {
    let mut cluster = Cluster::new();

    // 2.5 cores are enough for the service (2) or its user (1), but not for both.
    let limit = [("cpu".to_owned(), 2_500)].into();
    cluster.execute(Command::apply_tenant(TenantSpec {
        name: "default".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));
    let reply = cluster.execute(submit(job(LARGE), None));
    assert!(
        matches!(&reply, Reply::Rejected(Rejection::Invalid(why)) if why.contains("together")),
        "{reply:?}"
    );
}

/// The services of two `LARGE` runs would take all four cores, and neither `query` could ever start.
#[test]
fn run_waits_instead_of_taking_the_room_that_another_needs() {
    let mut pipeline = Pipeline::new(LARGE);
    let small = pipeline.cluster.run(JobSpec { name: "small".into(), ..job(SPARK) });
    let second = pipeline.cluster.run(JobSpec { name: "second".into(), ..job(LARGE) });
    pipeline.wait(60);

    let state = &pipeline.cluster.state;
    assert_eq!(state.run(small).state, RunState::Active);
    let why = health::run_wait_reason(state, state.run(second)).unwrap().to_string();
    assert!(why.contains(&state.run(pipeline.run).id.to_string()), "{why}");

    pipeline.finish();
    pipeline.run = second;
    assert_eq!(pipeline.finish(), "db query");
}

#[test]
fn stalled_run_fails_with_an_explanation() {
    // `query` now needs three cores, and `db` leaves only two.
    let fields = LARGE.replace("cpu: 1 }, F }", "cpu: 3 }, F }, { name: other, F }");
    let mut pipeline = Pipeline::new(&format!("queue_timeout: 5m{fields}"));
    assert_eq!(pipeline.start_all(), "other db");
    (0..10).for_each(|_| pipeline.wait(60));

    // The timeout of five minutes starts here. It has not expired after four, and has after six.
    pipeline.end("other", OK);
    (0..4).for_each(|_| pipeline.wait(60));
    assert_eq!(pipeline.stopping(), "", "only the time without a running task counts");
    (0..2).for_each(|_| pipeline.wait(60));
    assert_eq!(pipeline.finish(), "");
    assert!(pipeline.result().unwrap().text().contains("cannot place `query` within 5m"));
}

/// A job that combines services with a skippable task, a setup task, a group and handlers.
const TANGLE: &str = "
timeout: 1h
services: [{ name: a, F }, { name: b, after: [a, c], count: 2, F }]
tasks:
- { name: c, skip_exit_codes: 9, F }
- { name: d, after: [a], setup: true, F }
- { name: items, after: [b, d], count: 2, tasks: [{ name: e, F }, { name: f, after: [e, a], F }] }
- { name: g, after: [a, c], trigger_rule: all_done, F }
on_failure: [{ name: h, F }]
finally: [{ name: i, F }]";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10))]

    /// Whatever happens, no task starts without its services, and the run ends with nothing left running.
    #[test]
    fn every_history_ends_and_releases_its_services(
        actions in prop::collection::vec((0..24u8, any::<prop::sample::Index>()), 0..120),
        has_small_budget: bool,
    ) {
        let mut pipeline = Pipeline::new(TANGLE);
        if has_small_budget {
            pipeline.cluster.state.limits.transitions = 4;
        }
        for (action, choice) in actions {
            let name = *choice.get(&["a", "b", "c", "d", "e", "f", "g"]);
            let live = pipeline.live();

            // The width of a range is the weight of its action.
            match (action, (!live.is_empty()).then(|| *choice.get(&live))) {
                _ if pipeline.result().is_some() => match action % 4 {
                    0 => pipeline.mark(name, action > 0),
                    1 => drop(pipeline.retry(&[name])),
                    _ => drop(pipeline.retry(&[])),
                },
                (0, _) => pipeline.cancel(),
                (1, _) => pipeline.wait(1_800),
                (2, _) => drop(pipeline.finish()),
                (3, _) => pipeline.cluster.restore(),
                // Exit codes 7 to 9, of which 9 makes `c` skip.
                (4..=6, Some(attempt)) => pipeline.cluster.end(attempt, EndReason::FailedExit(i32::from(action) + 3)),
                (7..=14, Some(attempt)) if pipeline.is_service(attempt) && pipeline.cluster.is_stoppable(attempt) => {
                    pipeline.start(attempt);
                }
                (7..=14, Some(attempt)) => pipeline.cluster.end(attempt, OK),
                _ => {
                    pipeline.wait(5);
                    if let Some(attempt) = pipeline.place_next() {
                        assert_services_match(&pipeline, attempt);
                    }
                }
            }
        }
        pipeline.finish();
    }
}

/// Checks that a new attempt has the services that it requires, and that a handler outlives them all.
fn assert_services_match(pipeline: &Pipeline, attempt: AttemptHandle) {
    let state = &pipeline.cluster.state;
    let run = state.run(pipeline.run);
    let step = state.step_of_attempt(attempt);
    let services = run_services(state, run).unwrap();
    for service in services.members(services.required_by(step.position)).map(|at| state.step(run.step(at))) {
        let is_up = service.state == StepState::Open && service.was_ready && !service.released;
        // A user can force a task to run by retrying from it.
        assert!(
            is_up || (service.state == StepState::Skipped && run.retries.is_some()),
            "{step:?} lacks {service:?}"
        );
    }
    assert!(state.task_spec(step).role == TaskRole::Main || state.live_services(run).next().is_none());
}
