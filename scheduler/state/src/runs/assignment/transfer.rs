//! Renders the input files of the `berth-transfer` helper, which runs data transfers, wait tasks, SQL
//! statements and remote jobs.

use berth_types::assignment::{FileSource, LaunchFile, Part, TRANSFER_DIR, format_setting};
use berth_types::job_spec::template::{Piece, Template};
use berth_types::job_spec::{CONNECTION_PREFIX, ConditionKind, Remote, Sql, Transfer, Wait};
use berth_types::model::{Attempt, AttemptState, RemoteJobState};
use berth_types::reason::EndReason;
use berth_types::resources::MEMORY;

use super::Error;
use super::context::LaunchContext;
use super::syntax::Syntax;
use crate::hooks;

/// The result of `berth-transfer` if the remote job failed.
const JOB_FAILED: EndReason = EndReason::FailedExit(1);

impl LaunchContext<'_> {
    /// Returns the files for a transfer: the transfer spec, with one line per setting, and one file per
    /// connection.
    pub(super) fn transfer_files(&self, transfer: &Transfer) -> Result<Vec<LaunchFile>, Error> {
        let memory = self.spec.memory_max.or_else(|| self.spec.resources.get(MEMORY).copied());
        let mut spec = String::new();
        for (name, location) in [("from", &transfer.from), ("to", &transfer.to)] {
            spec.push_str(&format_setting(name, &self.render_as(location, Syntax::Location)?));
        }
        for (name, value) in &transfer.options {
            spec.push_str(&format_setting(name, &self.render(value)?));
        }
        spec.extend(memory.map(|bytes| format_setting("memory", &bytes.to_string())));
        if self.step.size > 1 && transfer.is_sharded(&self.spec.env) {
            spec.push_str(&format_setting("share", &format!("{}/{}", self.index, self.step.size)));
        }
        spec.extend(self.rerun_setting());
        let mut files = transfer_dir("order", spec, transfer.connections());
        let secret = |name| FileSource::SecretText(vec![Part::Secret(name)]);
        files.extend(transfer.mask_key().map(|name| file("mask_key", secret(name))));
        Ok(files)
    }

    /// Returns the number of times that the whole step or this item was rerun, if it was. Retrying a failed task does
    /// not count.
    fn rerun_setting(&self) -> Option<String> {
        let pairs = self.all_attempts().zip(self.all_attempts().skip(1));
        let repeats = pairs.filter(|(later, earlier)| later.task == earlier.task && is_complete(earlier));
        let reruns = self.step.previous_tasks().len() + repeats.count();
        (reruns > 0).then(|| format_setting("rerun", &reruns.to_string()))
    }

    /// Returns the files for a task that waits for conditions.
    pub(super) fn wait_files(&self, wait: &Wait) -> Result<Vec<LaunchFile>, Error> {
        let mut spec = format_setting("every", &wait.every.0.to_string());
        if let Some(timeout) = wait.timeout {
            // The timeout is measured from the task's first attempt, so retries do not extend it.
            let first = self.attempts().last().unwrap_or(self.attempt()?);
            spec.push_str(&format_setting("until", &(first.placed + timeout).0.to_string()));
        }
        if wait.runs_anyway {
            spec.push_str(&format_setting("on_timeout", "run"));
        }
        for condition in &wait.conditions {
            let subjects = match hooks::uris_to_check(self.state, self.run, condition) {
                Some(uris) => uris,
                None => vec![self.render(&condition.subject)?],
            };
            for subject in subjects {
                if condition.kind == ConditionKind::Exists && resembles_duration(&subject) {
                    return Err(Error::DurationAsLocation { text: subject });
                }
                spec.push_str(&format_setting(condition.kind.as_str(), &subject));
                condition
                    .settings
                    .iter()
                    .for_each(|(name, value)| spec.push_str(&format_setting(name, value)));
                self.budget.reach_bytes(spec.len())?;
            }
            if condition.kind == ConditionKind::New {
                let known =
                    hooks::known_files(self.state, self.run.job).iter().map(|hash| format!("{hash:x}"));
                spec.push_str(&format_setting("known", &known.collect::<Vec<_>>().join(" ")));
            }
            if condition.kind == ConditionKind::Messages {
                let checkpoint = hooks::poller_checkpoint(self.state, self.run.job);
                spec.extend(checkpoint.map(|checkpoint| format_setting("checkpoint", checkpoint)));
            }
        }
        Ok(transfer_dir("wait", spec, wait.connections()))
    }

    /// Returns the files for an `sql` task. The text of a statement and the values of its variables are separate
    /// settings, so that a value is never parsed as SQL.
    pub(super) fn sql_files(&self, sql: &Sql) -> Result<Vec<LaunchFile>, Error> {
        let mut spec = format_setting("connection", &sql.connection);
        spec.push_str(&format_setting("transaction", &sql.transaction.to_string()));
        spec.extend(self.rerun_setting());
        for statement in &sql.statements {
            spec.push_str(&format_setting("statement", ""));
            for piece in statement.pieces() {
                let name = if matches!(piece, Piece::Text(_)) { "text" } else { "value" };
                spec.push_str(&format_setting(name, &self.render(&Template::from(piece.clone()))?));
            }
        }
        Ok(transfer_dir("sql", spec, std::iter::once(sql.connection.as_str())))
    }

    /// Returns the input files for a remote job. Each setting gets its own file, because settings may contain
    /// secrets. `key` names the job, `inherited` is present if an earlier attempt had that key, and `submitted` if
    /// the job must not be submitted again.
    pub(super) fn remote_files(&self, remote: &Remote) -> Result<Vec<LaunchFile>, Error> {
        let (first, is_submitted) = self.remote_job_history();
        let key = format!("berth-{}-{}-{first}", self.run.id, u64::from(self.step.task(self.index)));
        let mut files = vec![file("remote/key", FileSource::Text(key))];
        let flag = |name| file(name, FileSource::Text("true".to_owned()));
        files.extend((first != self.number).then(|| flag("remote/inherited")));
        files.extend(is_submitted.then(|| flag("remote/submitted")));
        for (name, value) in &remote.settings {
            let source = self.render_file(value, Syntax::of_remote_setting(name))?;
            files.push(file(&format!("remote/{name}"), source));
        }
        Ok(files)
    }

    /// Returns the number of the first attempt that shares this attempt's remote job, and whether one of them
    /// has submitted it. Attempts share a job until it has failed or been cancelled (ADR 71).
    fn remote_job_history(&self) -> (u32, bool) {
        let mut first = self.number;
        let mut is_submitted = false;
        for (later, earlier) in self.attempts().zip(self.attempts().skip(1)) {
            let AttemptState::Ended { reason, .. } = &earlier.state else { continue };
            let progress =
                later.previous.get().and_then(|handle| self.state.tables().progress().get(&handle));
            let job = progress.and_then(|progress| progress.remote_job);
            if *reason == JOB_FAILED || job == Some(RemoteJobState::Cancelled) {
                break;
            }
            first = earlier.number;
            // A lost node reports nothing, so assume that its attempt got as far as submitting the job.
            let is_unreported =
                progress.is_none() && *reason == EndReason::NodeLost && earlier.started.is_some();
            is_submitted |= is_unreported || job == Some(RemoteJobState::Submitted);
        }
        (first, is_submitted)
    }

    /// Iterates over this attempt and its predecessors, back to the last manual rerun of the task.
    fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        let is_same_work =
            |earlier: &&Attempt| earlier.task == self.step.task(self.index) && !is_complete(earlier);
        self.attempt.into_iter().chain(self.all_attempts().skip(1).take_while(is_same_work))
    }

    fn all_attempts(&self) -> impl Iterator<Item = &Attempt> {
        std::iter::successors(self.attempt, |attempt| {
            self.state.tables().attempts().get(attempt.previous.get()?)
        })
    }
}

/// Returns true if an attempt has left nothing for a later one to resume.
fn is_complete(attempt: &Attempt) -> bool {
    matches!(attempt.state, AttemptState::Ended { reason: EndReason::Succeeded | EndReason::Skipped(_), .. })
}

/// Returns the contents of the `berth-transfer` directory: the spec and one file per connection.
fn transfer_dir<'a>(name: &str, spec: String, connections: impl Iterator<Item = &'a str>) -> Vec<LaunchFile> {
    let connection = |name| {
        let secret = Part::Secret(format!("{CONNECTION_PREFIX}{name}"));
        file(&format!("{name}.connection"), FileSource::SecretText(vec![secret]))
    };
    std::iter::once(file(name, FileSource::Text(spec))).chain(connections.map(connection)).collect()
}

fn file(name: &str, source: FileSource) -> LaunchFile {
    let path = format!("{TRANSFER_DIR}/{name}");
    LaunchFile { path, executable: false, source }
}

/// Returns true for a text such as `2s` or `1h 30m`.
fn resembles_duration(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_digit())
        && text.ends_with(['d', 'h', 'm', 's'])
        && text.chars().all(|next| next.is_ascii_digit() || "dhms. ".contains(next))
}
