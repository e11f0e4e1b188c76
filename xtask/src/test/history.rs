//! Remembers the latest result and the latest pass of each step, for `cargo xtask test --status` and `stale`.
//!
//! The records are in the user's cache directory (XDG Base Directory Specification), so all checkouts share them. Each step
//! has its own file, which is replaced atomically as soon as the step ends. An interrupted run therefore loses nothing.

use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io, process};

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::file_name;
use super::report::format_duration;
use super::suites::Step;
use crate::command::{command, quiet};
use crate::workspace;

/// Stands for a checkout that cannot be identified, because it is not in Git.
const UNKNOWN: &str = "unknown";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Passed,
    Failed,
    Skipped,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Outcome::Passed => "passed",
            Outcome::Failed => "FAILED",
            Outcome::Skipped => "SKIPPED",
        })
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    /// `None` if the step has never run.
    latest: Option<Outcome>,
    pass: Option<Pass>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Pass {
    commit: String,
    ended_unix_seconds: i64,
    duration: Duration,
    skips: Skips,
}

/// How many tests of a step skipped themselves.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Skips {
    /// Those that this host cannot run.
    pub(super) impossible: usize,
    /// The others, such as those that need root. A pass with any of these is incomplete.
    pub(super) avoidable: usize,
}

#[derive(Debug)]
pub(super) struct History {
    dir: PathBuf,
    /// The commit at the start of the run.
    commit: String,
    read_commit: fn() -> String,
}

impl History {
    pub(super) fn open() -> History {
        let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
        let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache"))).unwrap_or_else(workspace::target);
        History::at(&cache.join("berth/test-results"), read_commit)
    }

    pub(super) fn at(dir: &Path, read_commit: fn() -> String) -> History {
        History { dir: dir.to_owned(), commit: read_commit(), read_commit }
    }

    fn path(&self, step: &Step) -> PathBuf {
        self.dir.join(format!("{}.json", file_name(step.name)))
    }

    /// Reads a step's record. One that is missing or unreadable counts as a step that has never run.
    fn read(&self, step: &Step) -> Record {
        let path = self.path(step);
        match fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Ok(record) => record,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    eprintln!("cannot read {}: {error}", path.display());
                }
                Record::default()
            }
        }
    }

    pub(super) fn record(
        &self,
        step: &Step,
        outcome: Outcome,
        duration: Duration,
        skips: Skips,
    ) -> Result<()> {
        let mut record = self.read(step);
        // A skip says nothing about the code, so it must not hide a failure.
        if outcome != Outcome::Skipped || record.latest != Some(Outcome::Failed) {
            record.latest = Some(outcome);
        }
        if outcome == Outcome::Passed {
            let ended_unix_seconds = Timestamp::now().as_second();
            // Steps read the checkout while they run, so an edit in the meantime may have affected this one.
            let is_unchanged = (self.read_commit)() == self.commit;
            let commit = if is_unchanged { self.commit.clone() } else { format!("{}?", self.commit) };
            record.pass = Some(Pass { commit, ended_unix_seconds, duration, skips });
        }
        let path = self.path(step);
        let temporary = path.with_extension(process::id().to_string());
        fs::create_dir_all(&self.dir)
            .and_then(|()| fs::write(&temporary, serde_json::to_vec(&record)?))
            .and_then(|()| fs::rename(&temporary, &path))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the steps that have not passed completely on this commit: first those that failed, and then the least recently passed.
    pub(super) fn select_stale(&self, mut steps: Vec<&'static Step>) -> Vec<&'static Step> {
        steps.retain(|step| !self.is_current(&self.read(step)));
        steps.sort_by_cached_key(|step| {
            let record = self.read(step);

            // `false` and `None` sort first: failed steps, and then those that have never passed.
            (record.latest != Some(Outcome::Failed), record.pass.map(|pass| pass.ended_unix_seconds))
        });
        steps
    }

    /// Returns whether the step has passed on this very checkout without avoidable skips, and has not failed
    /// since.
    fn is_current(&self, record: &Record) -> bool {
        record.latest != Some(Outcome::Failed)
            && record
                .pass
                .as_ref()
                .is_some_and(|pass| pass.commit == self.commit && pass.skips.avoidable == 0)
            && self.commit != UNKNOWN
    }

    /// Formats a table of steps, each given with the name of its suite.
    pub(super) fn format_status(&self, steps: &[(&str, &Step)]) -> String {
        let row = |suite: &str, step: &str, latest: &str, pass: &str| {
            format!("{suite:<17}{step:<32}{latest:<10}{pass}\n")
        };
        let mut table = row("SUITE", "STEP", "LATEST", "LAST PASSED (UTC)  COMMIT             TOOK");
        let mut current = 0;
        for (suite, step) in steps {
            let record = self.read(step);
            current += usize::from(self.is_current(&record));
            let latest = record.latest.map_or_else(|| "not run".to_owned(), |outcome| outcome.to_string());
            table += &row(
                suite,
                step.name,
                &latest,
                &record.pass.map_or_else(|| "never".to_owned(), |pass| pass.to_string()),
            );
        }
        let _ = writeln!(
            table,
            "\n{current} of {} steps have passed on this commit, {}.",
            steps.len(),
            self.commit
        );
        if current < steps.len() {
            let _ = writeln!(
                table,
                "`cargo xtask test stale` runs the others.\nA `+` precedes the hash of uncommitted changes, and a `?` marks an edit during the run."
            );
        }
        table
    }
}

/// Identifies the checkout by the abbreviated ID of its commit. If it has uncommitted changes, a `+` and their hash follow.
fn read_commit() -> String {
    let identify = || -> Result<String> {
        let commit = quiet(&mut command("git", &["rev-parse", "--short=8", "HEAD"]))?;
        let commit = commit.trim();
        let diff = quiet(&mut command("git", &["diff", "--binary", "HEAD"]))?;
        let untracked = quiet(&mut command("git", &["ls-files", "-z", "--others", "--exclude-standard"]))?;
        if diff.is_empty() && untracked.is_empty() {
            return Ok(commit.to_owned());
        }
        let mut hasher = DefaultHasher::new();
        diff.hash(&mut hasher);
        for path in untracked.split_terminator('\0') {
            (path, fs::read(workspace::root().join(path)).ok()).hash(&mut hasher);
        }

        // The top 24 bits make six hexadecimal digits.
        Ok(format!("{commit}+{:06x}", hasher.finish() >> 40))
    };
    identify().unwrap_or_else(|_| UNKNOWN.to_owned())
}

impl fmt::Display for Pass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ended = Timestamp::from_second(self.ended_unix_seconds).unwrap_or_default();
        write!(
            f,
            "{}   {:<16}{:>7}",
            ended.strftime("%Y-%m-%d %H:%M"),
            self.commit,
            format_duration(self.duration)
        )?;
        if self.skips.avoidable > 0 {
            write!(f, "  {} skipped", self.skips.avoidable)?;
        }
        if self.skips.impossible > 0 {
            write!(f, "  {} impossible on this host", self.skips.impossible)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::suites::standalone;

    const fn step(name: &'static str) -> Step {
        standalone(name, 1, &[], || Ok(()))
    }

    static STEPS: [Step; 4] = [step("current"), step("old"), step("never"), step("broken")];

    fn stale(history: &History) -> Vec<&'static str> {
        history.select_stale(STEPS.iter().collect()).iter().map(|step| step.name).collect()
    }

    #[test]
    fn stale_steps_are_the_failed_ones_and_then_the_least_recently_passed() {
        let dir = tempfile::tempdir().unwrap();
        let [current, old, _, broken] = &STEPS;
        History::at(dir.path(), || "first".to_owned())
            .record(old, Outcome::Passed, Duration::ZERO, Skips::default())
            .unwrap();
        let history = History::at(dir.path(), || "second".to_owned());
        history
            .record(current, Outcome::Passed, Duration::from_secs(61), Skips { impossible: 2, avoidable: 0 })
            .unwrap();
        for outcome in [Outcome::Passed, Outcome::Failed, Outcome::Skipped] {
            history.record(broken, outcome, Duration::ZERO, Skips::default()).unwrap();
        }
        assert_eq!(stale(&history), ["broken", "never", "old"]);

        // Row 0 is the heading, and the rest follow `STEPS`. The words of a row are the suite, step, latest
        // outcome, date, time, commit, duration and skips.
        let status = history.format_status(&STEPS.each_ref().map(|step| ("suite", step)));
        let rows: Vec<Vec<&str>> = status.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1][5..9], ["second", "1m01s", "2", "impossible"]);
        assert_eq!(rows[3], ["suite", "never", "not", "run", "never"]);
        assert_eq!((rows[4][2], rows[4][5]), ("FAILED", "second"));
    }

    #[test]
    fn pass_is_stale_if_it_skipped_tests_or_the_checkout_changed() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::at(dir.path(), || "first".to_owned());
        history
            .record(&STEPS[0], Outcome::Passed, Duration::ZERO, Skips { impossible: 0, avoidable: 1 })
            .unwrap();
        let edited = History { read_commit: || "first+".to_owned(), ..history };
        edited.record(&STEPS[1], Outcome::Passed, Duration::ZERO, Skips::default()).unwrap();
        assert_eq!(stale(&edited).len(), STEPS.len());
    }

    #[test]
    fn nothing_is_current_in_an_unidentified_checkout() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::at(dir.path(), || UNKNOWN.to_owned());
        history.record(&STEPS[0], Outcome::Passed, Duration::ZERO, Skips::default()).unwrap();
        assert_eq!(stale(&history), ["old", "never", "broken", "current"]);
    }
}
