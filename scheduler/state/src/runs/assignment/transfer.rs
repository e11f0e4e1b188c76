//! Renders the input files of the `berth-transfer` helper, which runs data transfers, wait tasks, SQL
//! statements and remote jobs.
//!
//! These built-in tasks have no command of their own. The node starts the helper on a directory with a JSON
//! document that describes the work, and one file for each connection (a named endpoint with credentials).
//! The connection files are references to secrets, which the node fills in.
//!
//! The document also relates this attempt to the task's earlier ones. A retry after a failure continues the
//! same work: it resumes the transfer, or attaches to a remote job that is still
//! running. A rerun after a success is new work.

use std::collections::{BTreeMap, BTreeSet};

use berth_substitution::Syntax;
use berth_types::assignment::document::{
    self, BackupTask, Document, RemoteAttempt, RemoteText, Shard, SqlAttempt, Subject, TransferAttempt, Tree,
    Value,
};
use berth_types::assignment::inherited_secret_name;
use berth_types::assignment::{FileSource, LaunchFile, Part, TRANSFER_DIR};
use berth_types::job_spec::INHERITED_EXTENSION;
use berth_types::job_spec::template::{Piece, Template, Variable};
use berth_types::job_spec::{
    CONNECTION_PREFIX, Condition, ConditionKind, Metadata, OptionTree, OptionValue, Remote, Sql, Transfer,
    Wait,
};
use berth_types::model::{Attempt, AttemptState};
use berth_types::reason::EndReason;
use berth_types::resources::MEMORY;
use berth_types::time::Timestamp;

use super::context::LaunchContext;
use super::context::render::without_secrets;
use super::{Error, level1, syntax};
use crate::hooks;
use crate::runs::remote_job::{self, OpenJob};
use crate::runs::results::checked_step;

/// A lower bound on the JSON around each value of a condition, which is charged before the document is complete.
const FIELD_BYTES_MIN: usize = 12;
/// The feature level from which `berth-transfer` accepts [`TransferAttempt::run_values`].
const RUN_VALUES_LEVEL: u32 = 2;

impl LaunchContext<'_> {
    /// Returns the files for a transfer.
    pub(super) fn transfer_files(&self, transfer: &Transfer) -> Result<Vec<LaunchFile>, Error> {
        let is_sharded = self.step.size > 1 && transfer.is_sharded(&self.spec.env);
        let location = |template: &Template| {
            without_secrets(self.render_parts(template, Syntax::Location, level1::Syntax::Location)?)
        };
        let document = Document::Transfer(document::Transfer {
            from: location(&transfer.from.with_secret_markers())?,
            to: location(&transfer.to)?,
            options: self.render_options(transfer, "", &transfer.options)?,
            attempt: TransferAttempt {
                memory_bytes: self.spec.memory_max.or_else(|| self.spec.resources.get(MEMORY).copied()),
                shard: is_sharded.then_some(Shard { index: self.index, count: self.step.size }),
                rerun: self.reruns(),
                backup: self.backup_task(transfer)?,
                run_values: self.run_values(transfer)?,
                ..transfer.base_attempt()
            },
        });

        let mut files = self.transfer_dir(&document, transfer.connections())?;
        for (name, secret) in transfer.keys() {
            files.push(file(name, FileSource::SecretText(vec![Part::Secret(secret)])));
        }
        Ok(files)
    }

    /// Returns what all runs of this task have in common, if it writes a backup.
    fn backup_task(&self, transfer: &Transfer) -> Result<Option<BackupTask>, Error> {
        if transfer.options.get("backup").and_then(|backup| backup.get("generations")).is_none() {
            return Ok(None);
        }

        let patterns = |name: &str| -> Result<Vec<String>, Error> {
            let list = transfer.options.get(name).and_then(OptionValue::as_list).unwrap_or_default();
            let templates = list.iter().filter_map(OptionValue::as_text);
            templates.map(|pattern| self.render_except(pattern, Variable::identifies_run)).collect()
        };

        // An earlier task may name the source, as when it takes a snapshot.
        let moves_source = |variable: &Variable| {
            variable.identifies_run()
                || (matches!(variable, Variable::Output { .. }) && !variable.is_per_task())
        };

        let has_own_destination =
            transfer.to.variables().any(|used| self.depends_on(used, Variable::is_per_task));
        let original = self.state.spec(self.run.spec).metadata.labels.get(Metadata::COPY_OF);
        Ok(Some(BackupTask {
            job: original.map_or(self.job, String::as_str).to_owned(),
            is_trial: original.is_some() && transfer.only.is_none(),
            shares_destination: self.index > 0 && !has_own_destination,
            from: self.render_except(&transfer.from.with_secret_markers(), moves_source)?,
            include: patterns("include")?,
            exclude: patterns("exclude")?,
        }))
    }

    /// Returns the values of an incremental load's `add` that name the run, with those variables as they are written.
    fn run_values(&self, transfer: &Transfer) -> Result<BTreeMap<String, String>, Error> {
        let tables = self.state.tables();
        let node = self.attempt.and_then(|attempt| tables.nodes().get(attempt.node));
        let is_supported = tables.header.feature_level >= RUN_VALUES_LEVEL
            && node.is_none_or(|node| node.facts.level() >= RUN_VALUES_LEVEL);
        let rows = transfer.options.get("rows").filter(|rows| is_supported && rows.get("newer_by").is_some());
        let Some(added) = rows.and_then(|rows| rows.get("add")?.as_map()) else { return Ok(BTreeMap::new()) };

        let mut values = BTreeMap::new();
        for (column, value) in added.iter() {
            if let Some(template) = value.as_text()
                && template.variables().any(|used| self.depends_on(used, Variable::identifies_run))
            {
                values.insert(column.to_owned(), self.render_except(template, Variable::identifies_run)?);
            }
        }
        Ok(values)
    }

    /// Renders a template, but leaves the variables that `is_kept` selects as they are written.
    fn render_except(&self, template: &Template, is_kept: fn(&Variable) -> bool) -> Result<String, Error> {
        template.render(|variable| {
            let alone = Template::from(Piece::Variable(variable.clone()));
            if self.depends_on(variable, is_kept) {
                Ok(alone.to_string())
            } else {
                self.render(&alone, Syntax::Verbatim)
            }
        })
    }

    /// Returns whether `matches` holds for a variable, or for one in the default that a parameter has in this run.
    pub(super) fn depends_on(&self, variable: &Variable, matches: fn(&Variable) -> bool) -> bool {
        let Some(name) = variable.param() else { return matches(variable) };
        if self.run.params.as_ref().is_some_and(|values| values.contains_key(name)) {
            return false;
        }

        let params = &self.state.spec(self.run.spec).params;
        let default = params.iter().find(|param| param.name == name).and_then(|param| param.default.as_ref());
        default.is_some_and(|default| default.variables().any(matches))
    }

    /// Returns the number of times that the whole step or this item was rerun. Retrying a failed task does not count.
    fn reruns(&self) -> u64 {
        // Rerunning the whole step gives it new task records, and `previous_tasks` has an entry for each
        // time. Rerunning one index reuses its record, and shows as an attempt that follows a completed one.
        let pairs = self.all_attempts().zip(self.all_attempts().skip(1));
        let repeats = pairs.filter(|(later, earlier)| later.task == earlier.task && is_complete(earlier));
        (self.step.previous_tasks().len() + repeats.count()) as u64
    }

    /// Returns the files for a task that waits for conditions.
    pub(super) fn wait_files(&self, wait: &Wait) -> Result<Vec<LaunchFile>, Error> {
        // Another node's files say nothing about what the checked task has written.
        if let Some(node) = self.step.checked_node
            && node != self.attempt()?.node
            && let Some(checked) = checked_step(self.state, self.step)
        {
            return Err(Error::CheckedNodeRemoved { task: self.state.task_spec(checked).name.clone() });
        }

        let mut rendered = document::Wait {
            every: Some(wait.every.0),
            runs_anyway: wait.runs_anyway,
            ..document::Wait::default()
        };
        if let Some(timeout) = wait.timeout {
            rendered.attempt.deadline_ms = Some((self.wait_start()? + timeout).0);
        }

        let mut bytes = 0;
        for condition in &wait.conditions {
            let subjects = match hooks::uris_to_check(self.state, self.run, condition) {
                Some(uris) => uris,
                None => {
                    let subject = condition.subject.with_secret_markers();
                    vec![self.render(&subject, syntax::of_condition(condition.kind))?]
                }
            };
            for subject in subjects {
                bytes += subject.len() + FIELD_BYTES_MIN * (1 + condition.settings.leaf_count());
                self.budget.reach_bytes(bytes)?;
                self.add_condition(&mut rendered, condition, subject)?;
            }
        }

        self.transfer_dir(&Document::Wait(rendered), wait.connections())
    }

    /// Returns when a wait began to poll. The restarts of its task continue the same wait, but a manual retry begins
    /// a new one.
    fn wait_start(&self) -> Result<Timestamp, Error> {
        // A retry of the run makes each step that it touches ready again.
        let ready = self.step.times.ready().unwrap_or(self.run.created);
        let run_started = self.run.started.unwrap_or(self.run.created);

        let mut start = self.attempt()?.placed;
        for earlier in self.attempts().skip(1) {
            // In an array of a run in progress, the retry concerns only the indexes that had failed for good.
            let is_retried_whole = self.step.size == 1 || earlier.placed < run_started;
            if is_retried_whole && earlier.placed < ready {
                break;
            }
            if let AttemptState::Ended { reason, .. } = &earlier.state
                && !self.spec.retry.includes(reason)
                && earlier.placed <= ready
            {
                break;
            }
            start = earlier.placed;
        }
        Ok(start)
    }

    /// Adds a condition whose subject has been rendered as `text`.
    fn add_condition(
        &self,
        wait: &mut document::Wait,
        condition: &Condition,
        text: String,
    ) -> Result<(), Error> {
        let subject = match condition.kind {
            ConditionKind::Exists if resembles_duration(&text) => {
                return Err(Error::DurationAsLocation { text });
            }
            ConditionKind::Exists => Subject::Exists(text),
            ConditionKind::Absent => Subject::Absent(text),
            ConditionKind::Http => Subject::Http(text),
            ConditionKind::Tcp => Subject::Tcp(text),
            ConditionKind::Command => Subject::Command(text),
            ConditionKind::Connection => Subject::Connection(text),
            ConditionKind::New => {
                wait.files = Some(text);
                wait.attempt.known_files = hooks::known_files(self.state, self.run.job).to_vec();
                return Ok(());
            }
            ConditionKind::Messages => {
                let base64 = matches!(condition.settings.get("base64"), Some(Value::Bool(true)));
                wait.queue = Some(document::Queue { location: text, base64 });
                wait.attempt.checkpoint =
                    hooks::poller_checkpoint(self.state, self.run.job).map(str::to_owned);
                return Ok(());
            }
        };

        let options = condition
            .settings
            .replace_texts(&mut |text: &Template| self.render(text, Syntax::Verbatim).map(Value::Text))?;
        wait.conditions.push(document::Condition { subject, options });
        Ok(())
    }

    /// Returns the files for an `sql` task. The text of a statement and the values of its variables stay
    /// separate, so that a value is never parsed as SQL.
    pub(super) fn sql_files(&self, sql: &Sql) -> Result<Vec<LaunchFile>, Error> {
        let render = |piece: &Piece| {
            let text = self.render(&Template::from(piece.clone()), Syntax::Verbatim);
            match piece {
                Piece::Text(_) | Piece::Raw(_) => text.map(document::Piece::Text),
                Piece::Variable(_) => text.map(document::Piece::Value),
            }
        };

        let mut statements = Vec::new();
        for statement in &sql.statements {
            let pieces: Vec<_> = statement.pieces().iter().map(render).collect::<Result<_, Error>>()?;
            statements.push(pieces);
        }

        let document = Document::Sql(document::Sql {
            connection: sql.connection.clone(),
            statements,
            transaction: sql.transaction,
            attempt: SqlAttempt { rerun: self.reruns() },
        });
        self.transfer_dir(&document, std::iter::once(sql.connection.as_str()))
    }

    /// Returns the files for a remote job. Each string with a secret gets its own file, because the node inserts
    /// secrets without escaping them for the document.
    pub(super) fn remote_files(&self, remote: &Remote) -> Result<Vec<LaunchFile>, Error> {
        let mut options = Tree::default();
        let mut secret_files: Vec<LaunchFile> = Vec::new();
        for (name, value) in remote.settings.iter() {
            let mut render = |template: &Template| -> Result<Value, Error> {
                let syntax = syntax::of_remote_setting(remote, name, template);
                let source =
                    match self.render_file(template, syntax, level1::Syntax::of_remote_setting(name))? {
                        FileSource::Text(text) => return Ok(Value::Text(text)),
                        with_secrets => with_secrets,
                    };

                let path = format!("remote/{}", secret_files.len());
                secret_files.push(file(&path, source));
                Ok(RemoteText::Secret { file: path }.into())
            };
            options.merge(name, value.replace_texts(&mut render)?);
        }

        // Attempts that share a remote job get the same key, so that a later one can find the job.
        let current = self.attempt()?;
        let open = OpenJob::before(self.state, current);
        let attempt = RemoteAttempt {
            key: remote_job::key(self.run.id, open.as_ref().map_or(current, |job| job.first)),
            inherited: open.is_some(),
            submitted: open.as_ref().is_some_and(OpenJob::is_submitted),
            cancelling: open.as_ref().is_some_and(OpenJob::is_cancelling),
            // An older node rejects this field. That leaves the job as it is, whereas reattaching could submit it.
            cancels: self.state.cancels_remote_jobs(self.step),
        };
        let document = Document::Remote(document::Remote { options, attempt });

        let mut files = self.transfer_dir(&document, std::iter::empty())?;
        files.extend(secret_files);
        Ok(files)
    }

    /// Renders a transfer's options, or the map at `parent` among them.
    fn render_options(&self, transfer: &Transfer, parent: &str, options: &OptionTree) -> Result<Tree, Error> {
        let mut rendered = Vec::new();
        for (name, value) in options.iter() {
            let path = if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") };
            rendered.push((name.to_owned(), self.render_option(transfer, &path, value)?));
        }
        Ok(Tree(rendered))
    }

    fn render_option(&self, transfer: &Transfer, path: &str, value: &OptionValue) -> Result<Value, Error> {
        Ok(match value {
            OptionValue::Bool(flag) => Value::Bool(*flag),
            OptionValue::Number(number) => Value::Number(*number),
            OptionValue::Map(options) => Value::Map(self.render_options(transfer, path, options)?),
            OptionValue::List(items) => {
                let mut rendered = Vec::new();
                for item in items {
                    match (path, item) {
                        ("include" | "exclude", OptionValue::Text(pattern)) => {
                            let patterns = self.render_patterns(pattern, path == "exclude")?;
                            rendered.extend(patterns.into_iter().map(Value::Text));
                        }
                        _ => rendered.push(self.render_option(transfer, path, item)?),
                    }
                }
                Value::List(rendered)
            }
            OptionValue::Text(text) => {
                let syntax = match path {
                    "include" | "exclude" => Syntax::Pattern,
                    "rows.query" => syntax::of_query(transfer, text),
                    "rows.lookup.from" => Syntax::Location,
                    // The transfer quotes or checks the others, such as the names and types of columns.
                    _ => Syntax::Verbatim,
                };
                Value::Text(self.render(&text.with_secret_markers(), syntax)?)
            }
        })
    }

    /// Returns the contents of the `berth-transfer` directory: the document, and one file per connection and per
    /// secret in a URL.
    fn transfer_dir<'a>(
        &self,
        document: &Document,
        connections: impl Iterator<Item = &'a str>,
    ) -> Result<Vec<LaunchFile>, Error> {
        // Rendering has charged for the strings, but not for their keys and escapes.
        let json = document.to_json();
        self.budget.reach_bytes(json.len())?;

        let mut files = vec![file(Document::FILE, FileSource::Text(json))];
        for name in connections {
            let stored = format!("{CONNECTION_PREFIX}{name}");
            let (path, secret) = if self.is_inherited(name) {
                (format!("{name}.{INHERITED_EXTENSION}"), inherited_secret_name(&stored))
            } else {
                (format!("{name}.connection"), stored)
            };
            files.push(file(&path, FileSource::SecretText(vec![Part::Secret(secret)])));
        }
        for secret in BTreeSet::from_iter(self.spec.sources().into_iter().flat_map(Template::url_secrets)) {
            files.push(file(&secret.file(), FileSource::SecretText(vec![Part::Secret(secret.name)])));
        }
        Ok(files)
    }

    /// Iterates over this attempt and its predecessors, back to the last manual rerun of the task.
    fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        let is_same_work =
            |earlier: &&Attempt| earlier.task == self.step.task(self.index) && !is_complete(earlier);
        self.attempt.into_iter().chain(self.all_attempts().skip(1).take_while(is_same_work))
    }

    /// Iterates over this attempt and all of its predecessors, newest first.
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
