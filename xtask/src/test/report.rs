//! Decides the outcome of each step from its jobs, and prints the progress and the summary of a test run.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::history::{History, Outcome, Skips};
use super::libtest::{Output, Test};
use super::pool::Finished;
use super::suites::{Step, is_impossible_on_this_host};

/// How many of the slowest tests the summary lists.
const SLOWEST_SHOWN: usize = 10;

#[derive(Debug)]
pub(super) struct Report<'a> {
    history: &'a History,
    /// If true, a skip is a failure unless the host cannot run the test.
    forbids_skips: bool,
    steps: BTreeMap<&'static str, Progress>,
}

/// The results of a step so far.
#[derive(Debug, Default)]
struct Progress {
    pending_jobs: usize,
    /// The sum of the durations of its jobs.
    duration: Duration,
    tests: Vec<Test>,
}

impl Progress {
    fn skips(&self) -> Skips {
        let skipped = || self.tests.iter().filter(|test| test.outcome == Outcome::Skipped);
        let impossible = skipped().filter(|test| is_impossible_on_this_host(&test.name)).count();
        Skips { impossible, avoidable: skipped().count() - impossible }
    }
}

impl<'a> Report<'a> {
    pub(super) fn new(history: &'a History, forbids_skips: bool) -> Report<'a> {
        Report { history, forbids_skips, steps: BTreeMap::new() }
    }

    /// Announces how many jobs a step has.
    pub(super) fn expect(&mut self, step: &Step, jobs: usize) {
        self.steps.insert(step.name, Progress { pending_jobs: jobs, ..Progress::default() });
    }

    /// Records that a step failed or was skipped before any of its jobs started. It counts as one test.
    pub(super) fn not_started(&mut self, step: &Step, outcome: Outcome, reason: &str) {
        let reason = reason.lines().next().unwrap_or_default().to_owned();
        let test = Test { name: step.name.to_owned(), outcome, duration: Duration::ZERO, reason };
        self.expect(step, 1);
        self.record(step, step.name, Duration::ZERO, vec![test]);
    }

    /// Records a job's tests, and rewrites its log in readable form.
    pub(super) fn add(&mut self, finished: Finished) {
        let Finished { job, duration, failure } = finished;
        let output = Output::parse(&String::from_utf8_lossy(&fs::read(&job.log).unwrap_or_default()));
        if let Err(error) = fs::write(&job.log, &output.text) {
            eprintln!("cannot write {}: {error}", job.log.display());
        }
        if let Some(failure) = &failure {
            println!(
                "\n==> {}: {failure}\n{}The full log is {}.\n",
                job.name,
                output.diagnosis,
                job.log.display()
            );
        }
        self.record(job.step, &job.name, duration, collect_tests(&job.name, duration, failure, output));
    }

    fn record(&mut self, step: &Step, job: &str, duration: Duration, mut tests: Vec<Test>) {
        for test in &mut tests {
            if self.forbids_skips
                && test.outcome == Outcome::Skipped
                && !is_impossible_on_this_host(&test.name)
            {
                test.outcome = Outcome::Failed;
                test.reason = format!("skipped: {}", test.reason);
            }
        }
        println!("{:<7} {:>7}  {job}", overall(&tests), format_duration(duration));

        let progress = self.steps.get_mut(step.name).expect("every step is announced");
        progress.tests.extend(tests);
        progress.duration += duration;
        progress.pending_jobs -= 1;

        if progress.pending_jobs == 0 {
            if progress.tests.is_empty() {
                let reason = "ran no test; check its filters".to_owned();
                progress.tests.push(Test {
                    name: job.to_owned(),
                    outcome: Outcome::Failed,
                    duration,
                    reason,
                });
            }

            let recorded =
                self.history.record(step, overall(&progress.tests), progress.duration, progress.skips());
            if let Err(error) = recorded {
                eprintln!("`cargo xtask test --status` will lack this result: {error:#}");
            }
        }
    }

    /// Prints the summary. Fails if a test failed.
    pub(super) fn finish(self, elapsed: Duration) -> Result<()> {
        let mut tests: Vec<(&str, &Test)> = Vec::new();
        for (step, progress) in &self.steps {
            tests.extend(progress.tests.iter().map(|test| (*step, test)));
        }
        tests.sort_by_key(|(_, test)| Reverse(test.duration));
        println!("\n==> slowest tests");
        for (step, test) in tests.iter().take(SLOWEST_SHOWN).filter(|(_, test)| !test.duration.is_zero()) {
            println!("{:>15}  {}", format_duration(test.duration), qualified_name(step, test));
        }

        let with = |outcome| tests.iter().filter(move |(_, test)| test.outcome == outcome);
        let mut skips: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, test) in with(Outcome::Skipped) {
            *skips.entry(&test.reason).or_default() += 1;
        }
        if !skips.is_empty() {
            println!("\n==> skipped tests; target/test-logs names them");
        }
        for (reason, count) in skips {
            println!("{count:>15}  {reason}");
        }

        println!(
            "\n==> summary after {}; the time of a step is the sum over its processes",
            format_duration(elapsed)
        );
        for (step, progress) in &self.steps {
            let outcome = overall(&progress.tests);
            println!("{outcome:<7} {:>7}  {step}", format_duration(progress.duration));
            for test in progress.tests.iter().filter(|test| test.outcome == Outcome::Failed) {
                println!("{:>19}{}", "", format!("{}: {}", test.name, test.reason).trim_end_matches(": "));
            }
        }
        let [passed, failed, skipped] =
            [Outcome::Passed, Outcome::Failed, Outcome::Skipped].map(|outcome| with(outcome).count());
        println!("\n{passed} passed, {failed} failed, {skipped} skipped");
        ensure!(
            failed == 0,
            "some tests failed, and their output is above; rerun a step with `cargo xtask test --step NAME`"
        );
        Ok(())
    }
}

/// Returns the tests of a job. A job that does not use libtest counts as one test, and so does a failure or a skip that no
/// test accounts for.
fn collect_tests(job: &str, duration: Duration, failure: Option<String>, output: Output) -> Vec<Test> {
    let mut tests = output.tests;
    let whole_job = match (failure, output.other_skips.into_iter().next()) {
        // A failed test already explains why the process failed.
        (Some(_), _) if overall(&tests) == Outcome::Failed => None,
        (Some(reason), _) => Some((Outcome::Failed, reason)),
        (None, Some(reason)) => Some((Outcome::Skipped, reason)),
        (None, None) => (!output.is_libtest).then(|| (Outcome::Passed, String::new())),
    };
    tests.extend(whole_job.map(|(outcome, reason)| Test { name: job.to_owned(), outcome, duration, reason }));
    tests
}

/// Tests fail together if any one failed, and are skipped together if all of them were skipped.
fn overall(tests: &[Test]) -> Outcome {
    if tests.iter().any(|test| test.outcome == Outcome::Failed) {
        Outcome::Failed
    } else if !tests.is_empty() && tests.iter().all(|test| test.outcome == Outcome::Skipped) {
        Outcome::Skipped
    } else {
        Outcome::Passed
    }
}

fn qualified_name(step: &str, test: &Test) -> String {
    if test.name.starts_with(step) { test.name.clone() } else { format!("{} ({step})", test.name) }
}

pub(super) fn format_duration(duration: Duration) -> String {
    format!("{}m{:02}s", duration.as_secs() / 60, duration.as_secs() % 60)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::suites::standalone;

    const STEP: Step = standalone("step", 1, &[], || Ok(()));
    const PASSES: &str = r#"{ "type": "test", "name": "a", "event": "ok" }"#;
    const SKIPS: &str = r#"{ "type": "test", "name": "b", "event": "ok", "stdout": "SKIPPED: needs root" }"#;

    /// Returns whether a run with one job succeeds. The job has printed `log`, and `failure` is its exit
    /// status unless that was 0. `forbids_skips` applies the stricter rule for skips.
    fn succeeds(log: &str, failure: Option<&str>, forbids_skips: bool) -> bool {
        let dir = tempfile::tempdir().unwrap();
        let history = History::at(dir.path(), || "abc".to_owned());
        let mut report = Report::new(&history, forbids_skips);
        report.expect(&STEP, 1);
        let tests = collect_tests("job", Duration::ZERO, failure.map(str::to_owned), Output::parse(log));
        report.record(&STEP, "job", Duration::ZERO, tests);
        report.finish(Duration::ZERO).is_ok()
    }

    #[test]
    fn exit_status_fails_a_job_whose_tests_passed() {
        assert!(succeeds(PASSES, None, true));
        assert!(!succeeds(PASSES, Some("signal: 11"), false));
        assert!(!succeeds("", Some("exit status: 1"), false));
    }

    #[test]
    fn step_that_runs_no_test_fails() {
        assert!(!succeeds(r#"{ "type": "suite", "event": "ok", "passed": 0 }"#, None, false));
        assert!(succeeds("the output of a program that is not libtest", None, false));
    }

    #[test]
    fn skips_fail_only_if_they_are_forbidden() {
        for log in [SKIPS, &format!("{PASSES}\n{SKIPS}"), "guest| SKIPPED: needs cgroups"] {
            assert!(succeeds(log, None, false), "{log}");
            assert!(!succeeds(log, None, true), "{log}");
        }
    }
}
