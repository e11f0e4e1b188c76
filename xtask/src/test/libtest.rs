//! Reads the outcome and duration of each test from a job's output.
//!
//! Rust's test harness, libtest, reports durations only in its JSON format. That format is nominally unstable, but IDEs
//! such as rust-analyzer enable it on stable toolchains in the same way. A job's exit status never depends on it.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::Command;
use std::time::Duration;

use berth_test_support::SKIP_MARKER;
use serde::Deserialize;

use super::history::Outcome;
use super::pool;

/// How each event begins. Output of a test's child process may precede it on the same line.
const EVENT_START: &str = r#"{ "type": ""#;

/// Makes a test executable print JSON events, including the output of the tests that pass.
pub(super) fn configure(command: &mut Command) {
    command.args(["-Zunstable-options", "--format=json", "--report-time", "--show-output"]);
    set_threads(command, pool::concurrency());
    // libtest accepts any value. A compiler that inherits this one enables unstable features only for a crate of that name.
    command.env("RUSTC_BOOTSTRAP", "libtest");
}

/// Leaves out the tests whose names contain one of the `filters`.
pub(super) fn skip(command: &mut Command, filters: &[&str]) {
    command.args(filters.iter().flat_map(|filter| ["--skip", filter]));
}

/// Sets how many tests run at once.
pub(super) fn set_threads(command: &mut Command, threads: usize) {
    command.env("RUST_TEST_THREADS", threads.to_string());
}

#[derive(Debug, PartialEq)]
pub(super) struct Test {
    pub(super) name: String,
    pub(super) outcome: Outcome,
    pub(super) duration: Duration,
    /// Why the test skipped itself. Empty unless it did.
    pub(super) reason: String,
}

#[derive(Debug, Default)]
pub(super) struct Output {
    /// The tests that started, without those marked `#[ignore]`. One that never finished has failed.
    pub(super) tests: Vec<Test>,
    /// Whether libtest ran at all. If not, the job is another kind of program.
    pub(super) is_libtest: bool,
    /// The reasons for skips that belong to no test.
    pub(super) other_skips: Vec<String>,
    /// What explains a failure: the output of the failed tests, and all output that is not an event.
    pub(super) diagnosis: String,
    /// The whole output in readable form.
    pub(super) text: String,
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    subject: String,
    event: String,
    #[serde(default)]
    name: String,
    /// In seconds.
    #[serde(default)]
    exec_time: f64,
    #[serde(default)]
    stdout: String,
    #[serde(default)]
    message: String,
}

impl Output {
    pub(super) fn parse(log: &str) -> Output {
        let mut output = Output::default();
        let mut running = BTreeSet::new();
        for line in log.lines() {
            // Other output may precede an event on the same line.
            let event = line.find(EVENT_START).and_then(|at| {
                serde_json::from_str::<Event>(&line[at..]).ok().map(|event| (&line[..at], event))
            });
            let Some((before, event)) = event else {
                output.add_line(line);
                continue;
            };

            if !before.is_empty() {
                output.add_line(before);
            }

            output.is_libtest = true;
            match (event.subject.as_str(), event.event.as_str()) {
                ("test", "started") => drop(running.insert(event.name)),
                ("test", "ignored") => drop(running.remove(&event.name)),
                ("test", "ok" | "failed") => {
                    running.remove(&event.name);
                    output.add_test(event);
                }
                _ => {}
            }
        }

        // A test that started but never reported a result counts as failed.
        for name in running {
            output.add_line(&format!("{name} did not finish"));
            output.tests.push(Test {
                name,
                outcome: Outcome::Failed,
                duration: Duration::ZERO,
                reason: String::new(),
            });
        }
        output
    }

    fn add_line(&mut self, line: &str) {
        self.other_skips.extend(find_skip(line));
        let _ = writeln!(self.diagnosis, "{line}");
        let _ = writeln!(self.text, "{line}");
    }

    fn add_test(&mut self, event: Event) {
        let (outcome, reason) = match event.stdout.lines().find_map(find_skip) {
            _ if event.event == "failed" => (Outcome::Failed, String::new()),
            Some(reason) => (Outcome::Skipped, reason),
            None => (Outcome::Passed, String::new()),
        };
        let Event { name, exec_time, stdout, message, .. } = event;
        let text = format!("---- {outcome:<7} {exec_time:>7.2} s  {name}\n{stdout}{message}");
        if outcome == Outcome::Failed {
            let _ = writeln!(self.diagnosis, "{}", text.trim_end());
        }
        let _ = writeln!(self.text, "{}", text.trim_end());
        self.tests.push(Test { name, outcome, duration: Duration::from_secs_f64(exec_time), reason });
    }
}

fn find_skip(line: &str) -> Option<String> {
    line.split_once(SKIP_MARKER).map(|(_, reason)| reason.to_owned())
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;
    use crate::command::quiet;

    const SAMPLE: &str = "test::libtest::tests::sample_that_skips_itself";

    #[test]
    #[ignore = "the next test runs it"]
    fn sample_that_skips_itself() {
        berth_test_support::skip("needs a reason");
    }

    /// This fails if a new toolchain changes the format, which would otherwise hide all skips.
    #[test]
    fn finds_a_skip_in_the_output_of_the_real_harness() {
        let mut command = Command::new(env::current_exe().unwrap());
        configure(&mut command);
        let output = Output::parse(&quiet(command.args(["--ignored", "--exact", SAMPLE])).unwrap());
        let [test] = &output.tests[..] else { panic!("{output:?}") };
        assert_eq!((&*test.name, test.outcome, &*test.reason), (SAMPLE, Outcome::Skipped, "needs a reason"));
    }

    #[test]
    fn failed_and_unfinished_tests_fail() {
        let output = Output::parse(
            r#"{ "type": "test", "event": "started", "name": "hangs" }
{ "type": "test", "event": "started", "name": "ignored" }
{ "type": "test", "name": "ignored", "event": "ignored" }
stray output{ "type": "test", "name": "fails", "event": "failed", "exec_time": 2.5, "stdout": "SKIPPED: a part\nboom\n" }
{ "type": "test", "name": "passes", "event": "ok", "stdout": "chatter\n" }"#,
        );
        let outcomes: Vec<_> = output.tests.iter().map(|test| (&*test.name, test.outcome)).collect();
        assert_eq!(
            outcomes,
            [("fails", Outcome::Failed), ("passes", Outcome::Passed), ("hangs", Outcome::Failed)]
        );
        assert_eq!(output.tests[0].duration, Duration::from_millis(2_500));
        for expected in ["stray output", "boom", "hangs did not finish"] {
            assert!(output.diagnosis.contains(expected), "{}", output.diagnosis);
        }
        assert!(!output.diagnosis.contains("chatter") && output.text.contains("chatter"));
    }
}
