//! Contract tests: the behavior that the agent can rely on from every executor.
//!
//! A test file implements [`Harness`] for its executor and calls [`contract_suite!`](crate::contract_suite),
//! which generates one test per rule.
//!
//! An executor runs attempts, which are single executions of a task, for example as processes or containers,
//! and reports them with `Started` and `Ended` events. Tests describe tasks abstractly as `Work`. A rule
//! passes trivially if the harness does not support the work that it needs.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use berth_types::fixtures::test_launch;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::{StopOptions, StopScope, StopSignal};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};

use berth_executors::executor::{
    AttemptResult, Event, EventSink, Executor, Health, Launch, Program, Recovered,
};

pub mod freezing;

/// The behavior of a test task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Exits immediately with this code.
    Exit(i32),
    /// Sends itself SIGKILL.
    KillItself,
    /// Runs for minutes and exits on SIGTERM.
    Sleep,
    /// Runs for minutes and ignores SIGTERM. Prints `ready` once the signal is ignored.
    IgnoreTerm,
    /// Writes this text to the file named by `BERTH_OUTPUT`.
    Output(&'static str),
    /// Prints this text to standard output.
    Print(&'static str),
    /// Runs this shell script.
    Script(&'static str),
    /// Tries to run the nonexistent command `no-such-program`.
    Missing,
}

/// Adapts an executor to the contract suite.
pub trait Harness {
    /// Creates an executor over the same persistent state, so that it can recover the attempts of a previous
    /// one.
    fn executor(&self, sink: EventSink) -> Box<dyn Executor>;

    /// Returns the program for `work`, or `None` if the executor does not support it.
    fn program(&self, work: Work) -> Option<Program>;

    /// Allocates an attempt and creates its directory.
    fn new_attempt(&self) -> (AttemptHandle, PathBuf);

    /// Returns the attempt's stdout log so far.
    fn log(&self, launch: &Launch) -> Vec<u8>;

    /// Returns the launch parameters for a program.
    fn params(&self, program: Program) -> berth_types::assignment::Launch {
        test_launch(program)
    }

    /// Returns `true` if attempts keep running after their executor is dropped.
    fn outlives_executor(&self) -> bool;

    /// How long the tests wait for each expected event or log output.
    fn timeout(&self) -> Duration {
        Duration::from_secs(20)
    }
}

/// Generates one test per contract rule. The argument is an expression that evaluates to the harness.
#[macro_export]
macro_rules! contract_suite {
    ($harness:expr) => {
        $crate::contract_suite!(@each $harness;
            reports_ready,
            reports_started_then_ended,
            reports_exit_code,
            reports_death_by_signal,
            missing_command_is_start_failure,
            stops_task_within_grace_period,
            kills_task_after_grace_period,
            stop_signals_and_awaits_every_process,
            stop_can_signal_only_main_process,
            kills_remaining_processes_after_grace_period,
            sends_stop_signal_once,
            task_that_is_not_stopped_ends_with_main_process,
            ignores_stop_of_unknown_attempt,
            rejects_duplicate_start,
            rejects_duplicate_start_after_restart,
            recovers_running_and_finished_attempts,
            attempt_without_record_never_started,
            result_includes_output,
            logs_stdout,
            reports_results_of_concurrent_tasks,
        );
    };
    (@each $harness:expr; $($rule:ident),* $(,)?) => {
        $(
            #[test]
            fn $rule() {
                $crate::$rule(&$harness);
            }
        )*
    };
}

/// An executor under test, and its events.
struct Fixture<'h> {
    harness: &'h dyn Harness,
    executor: Box<dyn Executor>,
    events: Receiver<Event>,
}

impl<'h> Fixture<'h> {
    fn new(harness: &'h dyn Harness) -> Fixture<'h> {
        let (sink, events) = sync_channel(1024);
        Fixture { harness, executor: harness.executor(sink), events }
    }

    fn launch(&self, work: Work) -> Option<Launch> {
        let program = self.harness.program(work)?;
        let (attempt, dir) = self.harness.new_attempt();

        Some(Launch {
            attempt,
            name: format!("contract.task.0.{attempt}"),
            dir,
            boot_id: berth_shim::process::boot_id().expect("/proc is mounted"),
            contact: PathBuf::new(),
            restarts: 0,
            params: self.harness.params(program),
        })
    }

    /// Starts `work`. Returns `None` if the executor does not support it.
    fn start(&mut self, work: Work) -> Option<Launch> {
        let launch = self.launch(work)?;
        self.executor.start(launch.clone());
        Some(launch)
    }

    fn next(&self) -> Event {
        self.events.recv_timeout(self.harness.timeout()).expect("timed out waiting for an event")
    }

    fn wait_started(&self, launch: &Launch) -> Timestamp {
        match self.next() {
            Event::Started { attempt, at, .. } if attempt == launch.attempt => at,
            other => panic!("expected {} to start, got {other:?}", launch.attempt),
        }
    }

    fn wait_ended(&self, launch: &Launch) -> AttemptResult {
        match self.next() {
            Event::Ended { attempt, end } if attempt == launch.attempt => end,
            other => panic!("expected {} to finish, got {other:?}", launch.attempt),
        }
    }

    /// Runs `work` to completion. Returns `None` if the executor does not support it.
    fn run_to_completion(&mut self, work: Work) -> Option<AttemptResult> {
        let launch = self.start(work)?;
        let started = self.wait_started(&launch);
        let end = self.wait_ended(&launch);

        assert_eq!(end.started, Some(started));
        assert!(end.finished >= started);
        Some(end)
    }

    /// Waits until the task has printed `text`.
    fn wait_printed(&self, launch: &Launch, text: &str) {
        let deadline = Instant::now() + self.harness.timeout();
        while !String::from_utf8_lossy(&self.harness.log(launch)).contains(text) {
            assert!(Instant::now() < deadline, "timed out waiting for `{text}` in the log");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Starts a script and waits until it has printed `ready`. Returns `None` if the executor does not support
    /// scripts.
    fn start_script(&mut self, script: &'static str, stop: StopOptions) -> Option<Launch> {
        let mut launch = self.launch(Work::Script(script))?;
        launch.params.runtime.stop = stop;

        self.executor.start(launch.clone());
        self.wait_started(&launch);
        self.wait_printed(&launch, "ready");
        Some(launch)
    }

    /// Returns the words that the task has printed, sorted.
    fn printed(&self, launch: &Launch) -> Vec<String> {
        let log = self.harness.log(launch);
        let mut words: Vec<String> =
            String::from_utf8_lossy(&log).split_whitespace().map(str::to_owned).collect();
        words.sort();
        words
    }

    fn stop_and_wait(&mut self, launch: &Launch) {
        self.executor.stop(launch.attempt, Millis(0));
        self.wait_ended(launch);
    }
}

/// The executor accepts work and describes its isolation.
pub fn reports_ready(harness: &dyn Harness) {
    match Fixture::new(harness).executor.health() {
        Health::Ready { detail, .. } => assert!(!detail.is_empty()),
        Health::Unavailable { reason } => panic!("the executor under test is unavailable: {reason}"),
    }
}

/// An attempt emits `Started`, then `Ended`, and no further events.
pub fn reports_started_then_ended(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let end = run.run_to_completion(Work::Exit(0)).expect("every executor supports Work::Exit");
    assert_eq!(end.reason, EndReason::Succeeded);
    assert!(run.events.recv_timeout(Duration::from_millis(50)).is_err());
}

pub fn reports_exit_code(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    for code in [1, 3, 127] {
        let end = run.run_to_completion(Work::Exit(code)).expect("every executor supports Work::Exit");
        assert_eq!(end.reason, EndReason::FailedExit(code));
    }
}

/// A task that is killed by a signal is reported with that signal, not with an exit code.
pub fn reports_death_by_signal(harness: &dyn Harness) {
    if let Some(end) = Fixture::new(harness).run_to_completion(Work::KillItself) {
        assert_eq!(end.reason, EndReason::FailedSignal(9));
    }
}

/// A missing command is reported as a start failure that names the command. No `Started` event is sent.
pub fn missing_command_is_start_failure(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let Some(launch) = run.start(Work::Missing) else { return };
    let end = run.wait_ended(&launch);

    assert_eq!(end.started, None);
    match end.reason {
        EndReason::StartFailed(cause) => assert!(cause.contains("no-such-program"), "{cause}"),
        other => panic!("expected start_failed, not {other}"),
    }
}

/// A task that handles SIGTERM exits before the grace period expires.
pub fn stops_task_within_grace_period(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let launch = run.start(Work::Sleep).expect("every executor supports long-running tasks");
    run.wait_started(&launch);

    run.executor.stop(launch.attempt, LONG_GRACE);
    assert!(!run.wait_ended(&launch).reason.is_success());
}

/// The grace period bounds how long a stopped task keeps running.
pub fn kills_task_after_grace_period(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let Some(launch) = run.start(Work::IgnoreTerm) else { return };
    run.wait_started(&launch);
    run.wait_printed(&launch, "ready");

    let stopped = Instant::now();
    run.executor.stop(launch.attempt, Millis(300));
    let end = run.wait_ended(&launch);

    assert!(stopped.elapsed() >= Duration::from_millis(300));
    assert_eq!(end.reason, EndReason::FailedSignal(9));
}

/// A grace period that never expires during a test.
const LONG_GRACE: Millis = Millis::from_secs(600);

/// The stop signal reaches a child of the main process and an orphan in another session. Both can finish
/// their cleanup although the main process exits at once, and the attempt ends as soon as they have.
pub fn stop_signals_and_awaits_every_process(harness: &dyn Harness) {
    const SCRIPT: &str = r#"
        worker='trap "sleep 0.3; echo $0-saved; exit" $1; echo $0-ready; while :; do sleep 0.1; done'
        (setsid sh -c "$worker" orphan "TERM USR1" &)
        sh -c "$worker" child "TERM USR1"
        echo unreachable"#;

    let mut run = Fixture::new(harness);
    for (signal, number) in [(StopSignal::Term, 15), (StopSignal::Usr1, 10)] {
        let stop = StopOptions { signal: Some(signal), scope: StopScope::All };
        let Some(launch) = run.start_script(SCRIPT, stop) else { return };
        run.wait_printed(&launch, "child-ready");
        run.wait_printed(&launch, "orphan-ready");

        run.executor.stop(launch.attempt, LONG_GRACE);
        let end = run.wait_ended(&launch);

        assert_eq!((end.reason, end.stopped), (EndReason::FailedSignal(number), true));
        assert_eq!(run.printed(&launch), ["child-ready", "child-saved", "orphan-ready", "orphan-saved"]);
    }
}

/// With the scope `main`, the main process stops its worker itself. The grace period still covers the worker.
pub fn stop_can_signal_only_main_process(harness: &dyn Harness) {
    const SCRIPT: &str = r#"
        trap 'kill -USR2 $!; exit 0' HUP
        sh -c 'trap "echo signaled" HUP; trap "sleep 0.3; echo saved; exit" USR2; echo ready
               while :; do sleep 0.1; done' &
        wait"#;

    let mut run = Fixture::new(harness);
    let stop = StopOptions { signal: Some(StopSignal::Hup), scope: StopScope::Main };
    let Some(launch) = run.start_script(SCRIPT, stop) else { return };

    run.executor.stop(launch.attempt, LONG_GRACE);
    let end = run.wait_ended(&launch);

    assert_eq!((end.reason, end.stopped), (EndReason::Succeeded, true));
    assert_eq!(run.printed(&launch), ["ready", "saved"]);
}

/// The grace period also bounds the processes that outlive the main process.
pub fn kills_remaining_processes_after_grace_period(harness: &dyn Harness) {
    const SCRIPT: &str = "(trap '' TERM; echo ready; exec sleep 300) & wait";
    let mut run = Fixture::new(harness);
    let Some(launch) = run.start_script(SCRIPT, StopOptions::default()) else { return };

    let stopped = Instant::now();
    run.executor.stop(launch.attempt, Millis(300));
    let end = run.wait_ended(&launch);

    assert!(stopped.elapsed() >= Duration::from_millis(300));
    assert_eq!(end.reason, EndReason::FailedSignal(9));
}

/// A second stop request does not interrupt the task's cleanup.
pub fn sends_stop_signal_once(harness: &dyn Harness) {
    const SCRIPT: &str = r#"
        trap 'sh -c "echo saving; exec sleep 1" && echo saved; exit' TERM
        echo ready; while :; do sleep 0.1; done"#;
    let mut run = Fixture::new(harness);
    let Some(launch) = run.start_script(SCRIPT, StopOptions::default()) else { return };

    run.executor.stop(launch.attempt, LONG_GRACE);
    run.wait_printed(&launch, "saving");
    run.executor.stop(launch.attempt, Millis::from_secs(300));
    run.wait_ended(&launch);

    assert_eq!(run.printed(&launch), ["ready", "saved", "saving"]);
}

/// Without a stop request there is no grace period: the exit of the main process kills the others.
pub fn task_that_is_not_stopped_ends_with_main_process(harness: &dyn Harness) {
    if let Some(end) = Fixture::new(harness).run_to_completion(Work::Script("sleep 300 & exit 3")) {
        assert_eq!((end.reason, end.stopped), (EndReason::FailedExit(3), false));
    }
}

/// Stopping an unknown attempt has no effect and sends no event.
pub fn ignores_stop_of_unknown_attempt(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let (attempt, _) = harness.new_attempt();

    run.executor.stop(attempt, Millis(0));
    run.executor.remove(attempt);
    assert!(run.events.recv_timeout(Duration::from_millis(100)).is_err());
}

/// Starting an attempt a second time is rejected, and does not affect the first start.
pub fn rejects_duplicate_start(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let launch = run.start(Work::Sleep).expect("every executor supports long-running tasks");
    run.wait_started(&launch);

    run.executor.start(launch.clone());
    let rejection = run.wait_ended(&launch);
    assert!(matches!(rejection.reason, EndReason::StartFailed(_)), "{}", rejection.reason);
    assert_eq!(rejection.started, None);

    run.stop_and_wait(&launch);
}

/// A duplicate start is rejected even by a restarted executor, which has no in-memory record of the first
/// start.
pub fn rejects_duplicate_start_after_restart(harness: &dyn Harness) {
    if !harness.outlives_executor() {
        return;
    }

    let mut run = Fixture::new(harness);
    let launch = run.start(Work::Exit(0)).expect("every executor supports Work::Exit");
    run.wait_started(&launch);
    run.wait_ended(&launch);

    let mut restarted = Fixture::new(harness);
    restarted.executor.start(launch.clone());
    let rejection = restarted.wait_ended(&launch);
    assert!(matches!(rejection.reason, EndReason::StartFailed(_)), "{}", rejection.reason);
}

/// After a restart, the executor reports the actual start time of a running attempt and the result of a
/// finished one. The running attempt can still be stopped.
pub fn recovers_running_and_finished_attempts(harness: &dyn Harness) {
    if !harness.outlives_executor() {
        return;
    }

    let mut run = Fixture::new(harness);
    let running = run.start(Work::Sleep).expect("every executor supports long-running tasks");
    let started = run.wait_started(&running);

    let ended = run.start(Work::Exit(3)).expect("every executor supports Work::Exit");
    run.wait_started(&ended);
    run.wait_ended(&ended);
    drop(run);

    let mut restarted = Fixture::new(harness);
    let found = restarted.executor.recover(vec![running.clone(), ended.clone()]).expect("recovery succeeds");
    assert_eq!(found.len(), 2, "{found:?}");
    for recovered in found {
        match recovered {
            Recovered::Running { attempt, started: at, .. } => {
                assert_eq!((attempt, at), (running.attempt, started));
            }
            Recovered::Ended { attempt, end } => {
                assert_eq!(attempt, ended.attempt);
                assert_eq!(end.reason, EndReason::FailedExit(3));
            }
        }
    }

    restarted.stop_and_wait(&running);
}

/// When recovering an attempt that has no record, the executor reports failure source `Restart` if it is
/// certain that the attempt never started. Otherwise it reports nothing.
pub fn attempt_without_record_never_started(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let launch = run.launch(Work::Exit(0)).expect("every executor supports Work::Exit");

    match run.executor.recover(vec![launch.clone()]).expect("recovery succeeds").pop() {
        None => {}
        Some(Recovered::Ended { end, .. }) => {
            assert_eq!((end.started, end.fault), (None, FailureSource::Restart))
        }
        Some(running @ Recovered::Running { .. }) => panic!("{running:?}"),
    }

    let launch = Launch { boot_id: "another".to_owned(), ..launch };
    assert_eq!(
        run.executor.recover(vec![launch]).expect("recovery succeeds"),
        vec![],
        "the outcome must be unknown after a reboot, because a power loss may have discarded the \
            start record"
    );
}

/// The result contains the task's output, byte for byte.
pub fn result_includes_output(harness: &dyn Harness) {
    if let Some(end) = Fixture::new(harness).run_to_completion(Work::Output("[\"a\",\"b\"]")) {
        assert_eq!(end.reason, EndReason::Succeeded);
        assert_eq!(String::from_utf8_lossy(&end.output), "[\"a\",\"b\"]");
    }
}

/// The log is complete by the time the result is reported.
pub fn logs_stdout(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let Some(launch) = run.start(Work::Print("hello from the task")) else { return };
    run.wait_started(&launch);
    run.wait_ended(&launch);
    assert_eq!(String::from_utf8_lossy(&harness.log(&launch)).trim_end(), "hello from the task");
}

/// No result is lost or attributed to the wrong attempt.
pub fn reports_results_of_concurrent_tasks(harness: &dyn Harness) {
    let mut run = Fixture::new(harness);
    let mut expected = std::collections::HashMap::new();
    for code in 0..20 {
        let launch = run.start(Work::Exit(code)).expect("every executor supports Work::Exit");
        let reason = if code == 0 { EndReason::Succeeded } else { EndReason::FailedExit(code) };
        expected.insert(launch.attempt, reason);
    }

    let mut started = std::collections::HashSet::new();
    while !expected.is_empty() {
        match run.next() {
            Event::Started { attempt, .. } => assert!(started.insert(attempt)),
            Event::Ended { attempt, end } => {
                assert!(started.contains(&attempt));
                assert_eq!(Some(end.reason), expected.remove(&attempt));
            }
        }
    }
}

/// Allocates numbered attempts and their directories for a harness.
#[derive(Debug)]
pub struct AttemptDirs {
    root: PathBuf,
    next: std::sync::atomic::AtomicU64,
}

impl AttemptDirs {
    /// Creates an allocator that puts attempt directories under the existing directory `root`.
    pub fn new(root: PathBuf) -> AttemptDirs {
        AttemptDirs { root, next: std::sync::atomic::AtomicU64::new(1) }
    }

    /// Allocates the next attempt and creates its directory.
    pub fn new_attempt(&self) -> (AttemptHandle, PathBuf) {
        let number = self.next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let dir = self.root.join(number.to_string());
        fs::create_dir_all(&dir).expect("the test directory is writable");
        (AttemptHandle(number), dir)
    }
}
