//! Polls until conditions are met, such as files existing or services responding.
//!
//! This is the program behind a `wait` task. It also polls for the new files (`listing`) and queue messages
//! (`messages`) that trigger jobs, and returns them as the task's outputs.
//!
//! A long wait consists of several attempts, that is, executions of the task. Each stops after about ten
//! minutes, and the next one continues with the same absolute deadline.

mod listing;
mod messages;
mod pattern;
mod skipped;

use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use self::listing::Listing;
use self::messages::Messages;
use self::pattern::Pattern;
use self::skipped::Skipped;
use berth_transfer_spec::document::{self, Subject};
use jiff::Timestamp;
use serde::Deserialize;

use crate::copy::digest::DigestSum;
use crate::error::{Error, Kind};
use crate::http;
use crate::spec::{location, unsupported_document};
use crate::store::files::web::Address;
use crate::table::ReadSettings;
use crate::task::{self, shell, shutdown};

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum time that one attempt spends waiting. The next attempt then continues the wait, so that a task
/// that waits for days still shows activity.
const MAX_ATTEMPT_DURATION: Duration = Duration::from_secs(600);
/// How long to retry a failing request within one poll. After that, the service is tried again at the next
/// poll.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A set of conditions to wait for.
#[derive(Debug, PartialEq, Eq)]
pub struct Wait {
    poll_interval: Duration,
    /// The deadline of the whole wait, in milliseconds since 1970.
    until_ms: Option<u64>,
    /// Reaching the deadline is not an error.
    runs_anyway: bool,
    conditions: Vec<Condition>,
    listing: Option<Listing>,
    messages: Option<Messages>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Condition {
    kind: Subject,
    min_count: u64,
    min_size: u64,
    newer_than: Option<Duration>,
    stable_for: Option<Duration>,
    status: u16,
}

/// The options of a condition. Durations are in milliseconds.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConditionOptions {
    min_count: Option<u64>,
    min_size: Option<u64>,
    newer_than: Option<u64>,
    stable_for: Option<u64>,
    status: Option<u16>,
}

/// The observed state of a location.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Observation {
    count: u64,
    bytes: u64,
    newest_ms: u64,
    /// A digest of the files at the location. It changes whenever any file changes.
    digest: DigestSum,
}

/// What a condition's previous poll has found.
#[derive(Debug, Clone)]
struct Seen {
    observation: Observation,
    /// When `observation` last changed.
    changed_at: Instant,
    skipped: Skipped,
}

impl Wait {
    /// Prepares a wait.
    ///
    /// # Errors
    /// Returns an error if a condition has an option that this release does not support.
    pub fn new(wait: document::Wait) -> Result<Wait, Error> {
        let document::Wait { conditions, files, queue, every, runs_anyway, attempt } = wait;
        let document::WaitAttempt { deadline_ms, known_files, checkpoint } = attempt;

        let messages = queue.map(|queue| {
            let mut messages = Messages::new(&queue.location);
            messages.is_base64 = queue.base64;
            if let Some(checkpoint) = &checkpoint {
                messages.set_checkpoint(checkpoint);
            }
            messages
        });

        Ok(Wait {
            poll_interval: every.map_or(DEFAULT_POLL_INTERVAL, Duration::from_millis),
            until_ms: deadline_ms,
            runs_anyway,
            conditions: conditions.into_iter().map(Condition::new).collect::<Result<_, _>>()?,
            listing: files.map(|location| Listing::new(location, known_files)),
            messages,
        })
    }

    /// Polls until all conditions are met, passing the first unmet one to `report`. If the wait times out and
    /// `on_timeout: run` is set, returns the unmet condition instead of failing.
    ///
    /// # Errors
    /// Returns an error if the wait timed out, or a condition can never be checked.
    pub fn run(&mut self, dir: &Path, mut report: impl FnMut(&str)) -> Result<Option<String>, Error> {
        let started = Instant::now();
        let longest_stable_for =
            self.conditions.iter().filter_map(|condition| condition.stable_for).max().unwrap_or_default();
        let nothing =
            Seen { observation: Observation::default(), changed_at: started, skipped: Skipped::default() };
        let mut seen = vec![nothing; self.conditions.len()];
        let mut is_first = true;

        loop {
            let Some(missing) = self.poll(dir, &mut seen)? else { return Ok(None) };
            report(&missing);

            let left = self.until_ms.map(|until| Duration::from_millis(until.saturating_sub(now_ms())));
            if left.is_some_and(|left| left.is_zero()) {
                if self.runs_anyway {
                    return Ok(Some(missing));
                }
                let waited = if is_first { "" } else { "timed out: " };
                return Err(Error::new(Kind::TimedOut, format!("{waited}{missing}")));
            }

            // `seen` is lost when the attempt ends. Without the extra time, a long `stable_for` would start
            // over in every attempt and never be met.
            if started.elapsed() >= MAX_ATTEMPT_DURATION + longest_stable_for {
                return Err(Error::new(
                    Kind::Stopped,
                    format!("still waiting; polling will continue in the next attempt: {missing}"),
                ));
            }

            shutdown::sleep(left.map_or(self.poll_interval, |left| self.poll_interval.min(left)))?;
            is_first = false;
        }
    }

    /// Checks everything once, and returns the first reason to keep waiting. `seen` has an entry per condition.
    fn poll(&mut self, dir: &Path, seen: &mut [Seen]) -> Result<Option<String>, Error> {
        let checks = self.conditions.iter().zip(seen).map(|(condition, seen)| condition.check(dir, seen));
        let files = self.listing.as_mut().map(|listing| listing.poll(dir));
        let messages = self.messages.as_mut().map(|messages| messages.poll(dir));

        // Later conditions are checked even if one is unmet, so that their `stable_for` periods overlap.
        let mut first_unmet = None;
        for check in checks.chain(files).chain(messages) {
            let unmet = match check {
                // The error may be transient, so poll again.
                Err(error @ Error { kind: Kind::Unavailable | Kind::Disk, .. }) => {
                    Some(format!("{error}{}", task::sandbox_hint(dir, &error).unwrap_or_default()))
                }
                found => found?,
            };
            first_unmet = first_unmet.or(unmet);
        }
        Ok(first_unmet)
    }

    /// Returns the status of a wait that has succeeded.
    pub fn summary(&self) -> String {
        match (&self.listing, &self.messages) {
            (Some(listing), _) => listing.summary(),
            (None, Some(_)) => "found new messages".to_owned(),
            (None, None) => "all conditions are met".to_owned(),
        }
    }

    /// Returns the task's outputs: the results of the last poll, as `key=value` lines.
    pub fn outputs(&self) -> &str {
        match (&self.listing, &self.messages) {
            (Some(listing), _) => listing.report(),
            (None, Some(messages)) => messages.report(),
            (None, None) => "",
        }
    }
}

impl Condition {
    fn new(condition: document::Condition) -> Result<Condition, Error> {
        let options: ConditionOptions = condition.options.decode().map_err(unsupported_document)?;
        Ok(Condition {
            kind: condition.subject,
            min_count: options.min_count.unwrap_or(1),
            min_size: options.min_size.unwrap_or(0),
            newer_than: options.newer_than.map(Duration::from_millis),
            stable_for: options.stable_for.map(Duration::from_millis),
            status: options.status.unwrap_or(200),
        })
    }

    /// Returns the reason that the condition is not met, or `None` if it is.
    fn check(&self, dir: &Path, seen: &mut Seen) -> Result<Option<String>, Error> {
        match &self.kind {
            Subject::Http(url) => {
                let shown = url.split('?').next().unwrap_or_default();
                let address = Address::parse(url, dir)?;
                let status = http::status(&address.url, address.authorization.as_deref())
                    .map_err(|why| Error::new(Kind::Unavailable, format!("cannot reach {shown}: {why}")))?;
                Ok((status != self.status).then(|| format!("{shown} returned HTTP {status}")))
            }
            Subject::Tcp(address) => match connect_tcp(address) {
                Ok(_) => Ok(None),
                Err(error) => {
                    Err(Error::new(Kind::Unavailable, format!("cannot connect to {address}: {error}")))
                }
            },
            Subject::Command(command) => run(command, COMMAND_TIMEOUT),
            Subject::Connection(name) => location::check_connection(dir, name).map(|()| None),
            Subject::Absent(location)
                if matches!(task::mount_of(location)?.as_deref(), Some("/" | "/tmp")) =>
            {
                Ok(Some(format!(
                    "{location} is not visible to tasks; add its directory to `host_paths` in the \
                     node's policy"
                )))
            }
            Subject::Absent(location) => {
                seen.update(dir, location)?;
                if seen.observation.count > 0 {
                    return Ok(Some(format!("{location} still exists")));
                }
                let skipped = &seen.skipped;
                Ok(skipped.is_incomplete.then(|| skipped.append_to(&format!("{location} may still exist"))))
            }
            Subject::Exists(location) => {
                seen.update(dir, location)?;
                let unmet = self.unmet_constraint(location, seen.observation, seen.changed_at.elapsed());
                Ok(unmet.map(|unmet| seen.skipped.append_to(&unmet)))
            }
        }
    }

    fn unmet_constraint(&self, location: &str, now: Observation, unchanged: Duration) -> Option<String> {
        if now.count == 0 {
            return Some(format!("{location} does not exist yet"));
        }
        if now.count < self.min_count {
            let what = if location::is_table(location) { "rows" } else { "files" };
            return Some(format!("{location} has {} of {} {what}", now.count, self.min_count));
        }
        if now.bytes < self.min_size {
            return Some(format!("{location} has {} of {} bytes", now.bytes, self.min_size));
        }

        let age = Duration::from_millis(now_ms().saturating_sub(now.newest_ms));
        if self.newer_than.is_some_and(|duration| age > duration) {
            return Some(format!("{location} has no file that is recent enough"));
        }
        if self.stable_for.is_some_and(|duration| unchanged < duration) {
            return Some(format!("{location} changed recently"));
        }
        None
    }
}

impl Seen {
    /// Observes a location again. Any change restarts the period that `stable_for` requires.
    fn update(&mut self, dir: &Path, location: &str) -> Result<(), Error> {
        let mut skipped = Skipped::default();
        let now = observe(dir, location, &mut skipped)?;
        self.skipped.update(skipped);

        if now != self.observation {
            self.observation = now;
            self.changed_at = Instant::now();
        }
        Ok(())
    }
}

/// Connects to `HOST:PORT`. Tries each address of the host, because a server often listens on only IPv4 or IPv6.
fn connect_tcp(address: &str) -> std::io::Result<TcpStream> {
    let mut last_error = std::io::Error::other("cannot resolve the host name");
    for resolved in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&resolved, CONNECT_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn unix_ms(time: Timestamp) -> u64 {
    u64::try_from(time.as_millisecond()).unwrap_or(0)
}

fn now_ms() -> u64 {
    unix_ms(Timestamp::now())
}

/// Runs a command. Returns `None` if it succeeds within `timeout`, otherwise the reason.
fn run(command: &str, timeout: Duration) -> Result<Option<String>, Error> {
    let mut shell = shell::plain(command);
    shell.stdin(Stdio::null());
    Ok(match shell::wait(&mut shell::start(shell)?, command, timeout)? {
        Some(status) if status.success() => None,
        Some(status) => Some(format!("`{command}` failed with {status}")),
        None => Some(format!("`{command}` timed out after {} s", timeout.as_secs())),
    })
}

/// Returns the current state of a location. A missing location is treated as empty.
fn observe(dir: &Path, location: &str, skipped: &mut Skipped) -> Result<Observation, Error> {
    match scan(dir, location, skipped) {
        Err(error) if error.kind == Kind::NotFound => Ok(Observation::default()),
        result => result,
    }
}

fn scan(dir: &Path, location: &str, skipped: &mut Skipped) -> Result<Observation, Error> {
    if let Some(mut table) = location::table(dir, location, None)? {
        table.configure(ReadSettings::default())?;
        let count = if table.columns()?.is_some() { table.count()? } else { 0 };
        return Ok(Observation { count, ..Observation::default() });
    }

    let mut seen = Observation::default();
    for entry in Pattern::new(location)?.list(dir, skipped)? {
        let entry = entry?;
        seen.count += 1;
        seen.bytes += entry.size;
        seen.newest_ms = seen.newest_ms.max(entry.modified.map_or(0, unix_ms));
        seen.digest.add(&blake3::hash(format!("{} {}", entry.path, entry.fingerprint()).as_bytes()));
    }
    Ok(seen)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::{fs, thread};

    use serde_json::{Value, json};

    use super::*;

    fn parse(fields: &Value) -> Result<Wait, Error> {
        Wait::new(serde_json::from_value(fields.clone()).unwrap())
    }

    fn run_wait(fields: &Value, dir: &Path) -> (Result<Option<String>, Error>, Vec<String>) {
        let mut reports = Vec::new();
        let mut wait = parse(fields).unwrap();
        let result = wait.run(dir, |missing| reports.push(missing.to_owned()));
        (result, reports)
    }

    #[test]
    fn waits_until_files_are_stable() {
        let home = tempfile::tempdir().unwrap();
        let location = home.path().join("in");
        let writer = {
            let location = location.clone();
            thread::spawn(move || {
                thread::sleep(Duration::from_millis(60));
                fs::create_dir(&location).unwrap();
                for n in 0..4 {
                    fs::write(location.join(n.to_string()), "1234").unwrap();
                    thread::sleep(Duration::from_millis(40));
                }
            })
        };

        let subject = json!({ "exists": format!("{}/", location.display()) });
        let options = json!({ "min_count": 3, "min_size": 12, "newer_than": 60_000, "stable_for": 150 });
        let fields = json!({ "every": 20, "for": [{ "subject": subject, "options": options }] });

        let (result, reports) = run_wait(&fields, home.path());
        result.unwrap();
        writer.join().unwrap();

        assert_eq!(fs::read_dir(&location).unwrap().count(), 4, "the wait did not finish early");
        assert!(
            reports[0].ends_with("does not exist yet")
                && reports.last().unwrap().ends_with("changed recently"),
            "{reports:?}"
        );
    }

    #[test]
    fn single_star_matches_one_level_and_double_star_all() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("deep")).unwrap();
        for name in ["a.csv", "b.txt", "deep/c.csv"] {
            fs::write(home.path().join(name), "").unwrap();
        }
        for (pattern, count) in [("*.csv", 1), ("**/*.csv", 2), ("d*/c.csv", 1), ("*.zip", 0), ("no/*", 0)] {
            let location = format!("{}/{pattern}", home.path().display());
            let found = observe(home.path(), &location, &mut Skipped::default()).unwrap();
            assert_eq!(found.count, count, "{pattern}");
        }
    }

    #[test]
    fn timeout_kills_command_and_its_children() {
        let home = tempfile::tempdir().unwrap();
        let late = home.path().join("late");
        let command = format!("(sleep 0.6; touch {}) & wait", late.display());
        let missing = run(&command, Duration::from_millis(100)).unwrap().unwrap();
        assert!(missing.contains("timed out"), "{missing}");
        thread::sleep(Duration::from_millis(900));
        assert!(!late.exists(), "the command's children must be killed too");
    }

    #[test]
    fn missing_command_fails_and_pipeline_uses_last_status() {
        let home = tempfile::tempdir().unwrap();
        let once = |command: &str| json!(document::Wait::once(Subject::Command(command.to_owned())));
        let error = run_wait(&once("no-such-program --x"), home.path()).0.unwrap_err();
        assert!(error.kind == Kind::Invalid && error.message.contains("command not found"), "{error}");
        run_wait(&once("yes | head -n 1"), home.path()).0.unwrap();
    }

    #[test]
    fn timeout_reports_unmet_condition() {
        let home = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut fields = json!({
            "for": [
                { "subject": { "tcp": port.local_addr().unwrap().to_string() } },
                { "subject": { "absent": home.path().join("x") } },
            ],
            "attempt": { "deadline_ms": 1 },
        });
        run_wait(&fields, home.path()).0.unwrap();

        fs::write(home.path().join("x"), "").unwrap();
        let error = run_wait(&fields, home.path()).0.unwrap_err();
        assert!(error.kind == Kind::TimedOut && error.message.contains("still exists"), "{error}");

        fields["runs_anyway"] = json!(true);
        let missing = run_wait(&fields, home.path()).0.unwrap();
        assert!(missing.is_some_and(|missing| missing.contains("still exists")));

        fields["for"][0]["options"] = json!({ "colour": "red" });
        assert!(parse(&fields).unwrap_err().message.contains("colour"));
    }
}
