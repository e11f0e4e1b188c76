//! Judges a trial by comparing it with one that had no fault.

use std::collections::BTreeSet;
use std::fmt;

use nix::errno::Errno;

use super::injector::Fault;
use super::trial::{End, Observation};
use super::workloads::PASSWORD;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Right,
    /// The run made fewer calls at the site than the one that was counted.
    NotReached,
    /// A task failed, and its reason names the error.
    ClearFailure,
    /// A task ran again after an attempt that was reported as lost.
    ReportedLoss,
    /// A log lacks output, and says so.
    ReportedLogGap,

    /// A task ran in an incomplete sandbox, or read the wrong data.
    FalseSuccess,
    /// A task ran twice at once, or again without a reported loss.
    SecondExecution,
    Hang,
    MisleadingCause,
    /// A task failed although its start or a read could have been repeated.
    NeedlessFailure,
    SilentLogGap,
    SecretInLog,
}

impl Verdict {
    pub(super) fn is_acceptable(self) -> bool {
        self < Verdict::FalseSuccess
    }
}

/// Returns the worst thing that happened in a trial in which calls failed with `error`.
pub(super) fn judge(seen: &Observation, expected: &Observation, error: Errno) -> Verdict {
    if seen.log.contains(PASSWORD) {
        return Verdict::SecretInLog;
    }
    let repetition = seen.attempts.iter().filter_map(|(task, ends)| judge_repetition(seen, task, ends)).max();
    if repetition == Some(Verdict::SecondExecution) {
        return Verdict::SecondExecution;
    }
    if seen.hang.is_some() {
        return Verdict::Hang;
    }

    // A task that the node has failed may have recorded less, but never anything else.
    let Difference { missing, unexpected } = Difference::between(seen, expected);
    let failures = unexpected_failures(seen, expected);
    let is_of_failed_task = |line: &&str| {
        let task = line.split(' ').nth(1).unwrap_or_default();
        let is_held_back = !failures.is_empty() && seen.attempts.get(task).is_none_or(Vec::is_empty);
        is_held_back || failures.iter().any(|(failed, _)| *failed == task)
    };
    if !unexpected.is_empty() || !missing.iter().all(is_of_failed_task) {
        return Verdict::FalseSuccess;
    }

    if !failures.is_empty() {
        let is_named = failures.iter().any(|(_, end)| names(&end.text, error));
        return if is_named { Verdict::ClearFailure } else { Verdict::MisleadingCause };
    }

    let lines = |observation: &Observation| BTreeSet::from_iter(observation.log.lines().map(String::from));
    let is_complete = output_of(seen) == output_of(expected);
    if !is_complete {
        let has_notice = lines(seen).difference(&lines(expected)).any(|line| !line.contains(" line of "));
        return if has_notice { Verdict::ReportedLogGap } else { Verdict::SilentLogGap };
    }

    let otherwise = if seen.has_fired { Verdict::Right } else { Verdict::NotReached };
    repetition.unwrap_or(otherwise)
}

/// Like [`judge`], for a fault that ends long before the node may give up.
pub(super) fn judge_brief_fault(seen: &Observation, expected: &Observation, fault: &Fault) -> Verdict {
    let verdict = judge(seen, expected, fault.error);
    if verdict != Verdict::ClearFailure {
        return verdict;
    }

    let is_read = ["list", "open", "read", "readlink", "stat"].contains(&fault.call());
    let has_started = |(task, _): &(&str, &End)| seen.witness.contains(&format!("start {task}"));
    let has_run = unexpected_failures(seen, expected).iter().any(has_started);
    if has_run && !is_read { Verdict::ClearFailure } else { Verdict::NeedlessFailure }
}

/// Returns `None` if a task has run at most once.
fn judge_repetition(seen: &Observation, task: &str, ends: &[End]) -> Option<Verdict> {
    if seen.witness.contains(&format!("overlap {task}")) {
        return Some(Verdict::SecondExecution);
    }

    let (start, end) = (format!("start {task}"), format!("end {task} "));
    let is_start = |line: &String| *line == start;
    let starts = seen.witness.iter().filter(|line| is_start(line)).count();
    if starts <= 1 {
        return None;
    }

    let after_last_start = seen.witness.iter().rev().take_while(|line| !is_start(line));
    let has_overlapped = after_last_start.filter(|line| line.starts_with(&end)).count() > 1;
    let losses = ends.iter().filter(|end| end.kind == "node_lost").count();
    Some(if has_overlapped || losses < starts - 1 { Verdict::SecondExecution } else { Verdict::ReportedLoss })
}

/// Returns the tasks that ended for another kind of reason than without a fault.
fn unexpected_failures<'a>(seen: &'a Observation, expected: &Observation) -> Vec<(&'a str, &'a End)> {
    let mut failures = Vec::new();
    for (task, ends) in &seen.attempts {
        let usual = expected.attempts.get(task).and_then(|ends| ends.last());
        if let Some(end) = ends.last()
            && usual.is_none_or(|usual| usual.kind != end.kind)
        {
            failures.push((task.as_str(), end));
        }
    }
    failures
}

/// Returns `true` if a message has the error in one of the forms that Rust's libraries print.
fn names(message: &str, error: Errno) -> bool {
    message.contains(&format!("os error {}", error as i32)) || message.contains(error.desc())
}

/// Returns the lines that the tasks themselves have printed, without the prefixes of `berth logs`.
fn output_of(observation: &Observation) -> BTreeSet<&str> {
    let lines = observation.log.lines();
    lines
        .filter_map(|line| Some(&line[line.find("first line of").or(line.find("last line of"))?..]))
        .collect()
}

/// The lines in which two witnesses differ.
pub(super) struct Difference<'a> {
    missing: Vec<&'a str>,
    unexpected: Vec<&'a str>,
}

impl<'a> Difference<'a> {
    pub(super) fn between(seen: &'a Observation, expected: &'a Observation) -> Difference<'a> {
        let lines = |of: &'a Observation| BTreeSet::from_iter(of.witness.iter().map(String::as_str));
        let (seen, expected) = (lines(seen), lines(expected));
        Difference {
            missing: expected.difference(&seen).copied().collect(),
            unexpected: seen.difference(&expected).copied().collect(),
        }
    }
}

impl fmt::Display for Difference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN: usize = 5;

        let missing = &self.missing[..self.missing.len().min(SHOWN)];
        let unexpected = &self.unexpected[..self.unexpected.len().min(SHOWN)];
        write!(f, "{} missing: {missing:?}; unexpected: {unexpected:?}", self.missing.len())
    }
}
