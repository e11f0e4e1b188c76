//! Built-in task types that `berth-transfer` runs: transfers and waits for external conditions.
//!
//! `berth-transfer` is a program that nodes run in place of a user's command. This module has the tasks'
//! settings, their validation and their default retry policies.
//!
//! A *location* is a local path, a URL, `pipe:COMMAND`, or a URI such as `s3://lake/bucket/key`. There,
//! `lake` names a *connection*: an endpoint with credentials that the tenant has stored. Locations are
//! templates, but a connection's name must be literal, so that the secrets that a task needs follow from its
//! spec.

use std::collections::BTreeSet;

use berth_transfer_spec::document::TransferAttempt;
use berth_transfer_spec::options::{Mode, Options};
use berth_transfer_spec::{Store, azure, rules};

use super::{
    Container, Count, FailureKind, OptionTree, OptionValue, PlacementOptions, ProgramSpec, Retry,
    RuntimeOptions, SecurityOptions, StopOptions, TaskSpec, Trigger,
};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::{Piece, Template, Variable};
use crate::name::NameKind;
use crate::reason::EndReason;
use crate::resources::{CPU, MEMORY, NamedResources};
use crate::time::Millis;

/// Connections are stored as secrets whose names have this prefix.
pub const CONNECTION_PREFIX: &str = "connections/";
/// The prefix of a location that pipes to or from a command.
const COMMAND: &str = "pipe:";
/// The schemes whose stores always support conditional writes.
const FENCED: [&str; 1] = ["az"];
/// The schemes of HTTP sources.
const WEB: [&str; 2] = ["http", "https"];
/// The maximum number of options in a transfer or a remote job, counting each item of a list or map.
pub const OPTIONS_MAX: usize = 128;

/// A transfer from one location to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    pub from: Template,
    pub to: Template,
    /// The remaining fields of `transfer`.
    pub options: OptionTree,
    /// Set by `berth transfer plan` and `berth transfer verify`. A spec file has no such field.
    pub only: Option<Inspection>,
}

canonical!(Transfer { 1: from, 2: to, 3: options, 4: only });

/// A read-only operation that takes the place of a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inspection {
    /// Report what would be copied and deleted.
    Plan,
    /// Compare the destination with the data version that a transfer has reported, or else with the source.
    Verify { data_version: Option<String> },
}

canonical!(enum Inspection { 1: Plan, 2: Verify { 1: data_version } });

impl Inspection {
    pub fn as_str(&self) -> &'static str {
        match self {
            Inspection::Plan => "plan",
            Inspection::Verify { .. } => "verify",
        }
    }
}

/// Returns the scheme and connection of a location, or `None` for a local path.
fn store(location: &Template) -> Option<(&str, Option<&str>)> {
    let text = location.pieces().first()?.text().filter(|text| !text.starts_with(COMMAND))?;
    let (store, rest) = text.split_once("://")?;
    Some((store, rest.split_once('/').map(|(connection, _)| connection)))
}

/// Returns whether URIs with this scheme name a connection, as in `az://CONNECTION/CONTAINER/PATH`.
pub(super) fn has_connections(scheme: &str) -> bool {
    Store::from_scheme(scheme).is_some()
}

/// Returns the names that a shell command expands with `$NAME` or `${NAME`.
fn shell_variables(command: &str) -> impl Iterator<Item = &str> {
    let ends_name = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    command.split('$').skip(1).filter_map(move |rest| rest.trim_start_matches('{').split(ends_name).next())
}

/// Returns the name of the connection that a location uses.
pub(super) fn connection_of(location: &Template) -> Option<&str> {
    store(location).filter(|(store, _)| has_connections(store)).and_then(|(_, connection)| connection)
}

impl Transfer {
    /// Creates a copy with the default options.
    pub fn new(from: Template, to: Template) -> Transfer {
        Transfer { from, to, options: OptionTree::default(), only: None }
    }

    /// Iterates over the locations and the strings in the options.
    pub(super) fn templates(&self) -> impl Iterator<Item = &Template> {
        [&self.from, &self.to].into_iter().chain(self.options.texts())
    }

    /// Returns the sorted, distinct names of the connections used.
    pub fn connections(&self) -> impl Iterator<Item = &str> {
        let mut names: Vec<&str> =
            [&self.from, &self.to].into_iter().chain(self.lookups()).filter_map(connection_of).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter()
    }

    /// Returns the locations of the lookup tables.
    pub(super) fn lookups(&self) -> impl Iterator<Item = &Template> {
        let lookups = self.rows_option("lookup").and_then(OptionValue::as_list).unwrap_or_default();
        lookups.iter().filter_map(|lookup| lookup.get("from")?.as_text())
    }

    /// Returns the query that selects the source's rows.
    pub fn query(&self) -> Option<&Template> {
        self.rows_option("query")?.as_text()
    }

    pub fn appends_rows(&self) -> bool {
        let mode = self.rows_option("mode").and_then(OptionValue::as_text);
        mode.and_then(Template::to_literal).as_deref() == Some("append")
    }

    /// Returns the secrets that the options name, each after the name of the file in which `berth-transfer` expects
    /// it.
    pub fn keys(&self) -> impl Iterator<Item = (&'static str, String)> {
        let mask_key = self.rows_option("mask_key");
        let encryption_key = self.options.get("backup").and_then(|backup| backup.get("encryption_key"));
        [("mask_key", mask_key), (berth_transfer_spec::document::ENCRYPTION_KEY_FILE, encryption_key)]
            .into_iter()
            .filter_map(|(file, secret)| Some((file, secret?.as_text()?.to_string())))
    }

    fn rows_option(&self, name: &str) -> Option<&OptionValue> {
        self.options.get("rows")?.get(name)
    }

    /// Returns the part of the input for `berth-transfer` that is the same in every attempt: whether to copy,
    /// plan or verify, and which data version to verify against.
    pub fn base_attempt(&self) -> TransferAttempt {
        let (mode, data_version) = match &self.only {
            None => (Mode::Copy, None),
            Some(Inspection::Plan) => (Mode::Plan, None),
            Some(Inspection::Verify { data_version }) => (Mode::Verify, data_version.clone()),
        };
        TransferAttempt { mode, data_version, ..TransferAttempt::default() }
    }

    /// Checks that every option is valid and has an effect with these stores.
    ///
    /// # Errors
    /// Returns the first option at fault.
    pub fn check_options(&self) -> Result<(), berth_transfer_spec::Error> {
        let mut options = Options::from_tree(&self.options.map_texts(Template::to_string))?;
        options.mode = self.base_attempt().mode;
        rules::check(&self.from.to_string(), &self.to.to_string(), &options)
    }

    /// Returns whether a location is a shell command.
    pub fn is_command(location: &str) -> bool {
        location.starts_with(COMMAND)
    }

    /// Returns the locations that are shell commands.
    pub fn commands(&self) -> impl Iterator<Item = String> {
        [&self.from, &self.to].map(Template::to_string).into_iter().filter(|text| Transfer::is_command(text))
    }

    /// Returns whether a command contains `$NAME` or `${NAME`.
    fn expands(&self, name: &str) -> bool {
        self.commands().any(|command| shell_variables(&command).any(|used| used == name))
    }

    /// Returns whether the tasks of an array share the work of a single transfer. This is the case when none
    /// of the transfer's templates depend on the task index. A variable in `env`, the task's environment,
    /// counts only if a command names it.
    pub fn is_sharded(&self, env: &[(String, Template)]) -> bool {
        if self.expands("BERTH_TASK_INDEX") {
            return false;
        }

        let expanded = env.iter().filter(|(name, _)| self.expands(name)).map(|(_, value)| value);
        let all = self.templates().chain(expanded);
        !all.flat_map(Template::variables).any(Variable::is_per_task)
    }

    /// Returns the default retry policy. It allows many attempts, because each one resumes where the last
    /// stopped, and excludes the exit codes of permanent errors (`executors/transfer/src/error.rs`).
    pub fn default_retry() -> Retry {
        Retry {
            max_attempts: 20,
            initial: Millis::from_secs(5),
            factor_milli: 2000,
            max: Millis::from_secs(300),
            // Invalid request, missing source, conflict with another writer, access denied, and rejected
            // files.
            not_on: [64, 66, 73, 77, 79].map(FailureKind::Exit).into(),
            ..Retry::default()
        }
    }

    /// Returns whether the destination supports conditional writes, so that a stale attempt cannot overwrite
    /// a newer one.
    pub fn is_fenced(&self) -> bool {
        store(&self.to).is_some_and(|(store, _)| FENCED.contains(&store))
    }

    /// Returns an error message if the location is not a valid destination.
    pub fn destination_error(location: &Template) -> Option<String> {
        if let Some(error) = Transfer::location_error(location) {
            return Some(error);
        }
        if store(location).is_some_and(|(scheme, _)| WEB.contains(&scheme)) {
            return Some("is an HTTP URL, which can only be a source".to_owned());
        }

        let text = location.to_string();
        let is_relative =
            store(location).is_none() && !text.starts_with(['/', '$']) && !text.starts_with(COMMAND);
        is_relative.then(|| {
            "is in the task's working directory, which is deleted with the task: use /PATH, \
             ${run.dir}/PATH or az://CONNECTION/CONTAINER/PATH"
                .to_owned()
        })
    }

    /// Returns an error message if the location is invalid.
    pub fn location_error(location: &Template) -> Option<String> {
        let text = location.to_string();
        if let Some(error) = azure::location_error(&text) {
            return Some(error);
        }

        let hint = "use a local path, az://CONNECTION/CONTAINER/PATH, s3://CONNECTION/BUCKET/PATH, gs://CONNECTION/BUCKET/PATH, sftp://CONNECTION/PATH, hdfs://CONNECTION/PATH, pg://CONNECTION/SCHEMA.TABLE, mysql://CONNECTION/TABLE, mssql://CONNECTION/SCHEMA.TABLE, oracle://CONNECTION/SCHEMA.TABLE, aztable://CONNECTION/TABLE, es://CONNECTION/INDEX, solr://CONNECTION/COLLECTION, mongodb://CONNECTION/COLLECTION, cassandra://CONNECTION/TABLE, kafka://CONNECTION/TOPIC, connector://CONNECTION/TABLE, https://... or pipe:COMMAND";
        if text.is_empty() || text == COMMAND {
            return Some(format!("is empty: {hint}"));
        }
        if text.starts_with(COMMAND) {
            return None;
        }

        match store(location) {
            None => {
                let scheme = text.split(':').next().unwrap_or_default();
                let has_known_scheme =
                    text.contains(':') && (has_connections(scheme) || WEB.contains(&scheme));
                has_known_scheme.then(|| format!("is missing `//` after `{scheme}:`: {hint}"))
            }
            Some(("file", _)) => None,
            Some((scheme, _)) if WEB.contains(&scheme) => None,
            Some((known, Some(connection))) if has_connections(known) => {
                let fits = NameKind::Object.is_valid(connection);
                (!fits).then(|| {
                    format!(
                        "has an invalid connection name: {hint}, where CONNECTION is a name from \
                         `berth connection list`"
                    )
                })
            }
            Some((known, None)) if has_connections(known) => {
                Some(format!("must contain a literal connection name: {hint}"))
            }
            Some((other, _)) => Some(format!("has the unsupported scheme `{other}://`: {hint}")),
        }
    }
}

/// The maximum number of conditions per task.
pub const CONDITIONS_MAX: usize = 64;

/// A task that polls conditions and succeeds once they all hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub conditions: Vec<Condition>,
    /// The poll interval.
    pub every: Millis,
    /// The timeout, measured from the first attempt.
    pub timeout: Option<Millis>,
    /// Treat a timeout as success, so that downstream tasks run anyway.
    pub runs_anyway: bool,
    /// On timeout, skip this task and its downstream tasks.
    pub skips: bool,
}

canonical!(Wait { 1: conditions, 2: every, 3: timeout, 4: runs_anyway, 5: skips });

/// The exit code with which `berth-transfer` reports that the wait timed out.
const TIMED_OUT: i32 = 80;

/// An external condition that a node can poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    pub kind: ConditionKind,
    /// What the condition checks, such as a location, a URL or `HOST:PORT`.
    pub subject: Template,
    /// Additional requirements, by name.
    pub settings: OptionTree,
}

canonical!(Condition { 1: kind, 2: subject, 3: settings });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionKind {
    /// A file or a non-empty directory exists.
    Exists,
    /// The file does not exist.
    Absent,
    /// An HTTP endpoint responds.
    Http,
    /// A port accepts connections.
    Tcp,
    /// A shell command succeeds.
    Command,
    /// The connection's store accepts its credentials.
    Connection,
    /// A directory contains files that the job has not seen. Used only by [`super::JobSpec::poller`].
    New,
    /// A queue or topic has messages that the job has not seen. Used only by [`super::JobSpec::poller`].
    Messages,
}

canonical!(enum ConditionKind { 1: Exists, 2: Absent, 3: Http, 4: Tcp, 5: Command, 6: Connection, 7: New, 8: Messages });

impl ConditionKind {
    /// The kinds that can be used in a spec.
    pub const ALL: [ConditionKind; 6] = [
        ConditionKind::Exists,
        ConditionKind::Absent,
        ConditionKind::Http,
        ConditionKind::Tcp,
        ConditionKind::Command,
        ConditionKind::Connection,
    ];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            ConditionKind::Exists => "exists",
            ConditionKind::Absent => "absent",
            ConditionKind::Http => "http",
            ConditionKind::Tcp => "tcp",
            ConditionKind::Command => "command",
            ConditionKind::Connection => "connection",
            ConditionKind::New => "new",
            ConditionKind::Messages => "messages",
        }
    }

    /// Returns whether only the state machine creates such a condition, for a job's poller.
    pub fn finds_events(self) -> bool {
        matches!(self, ConditionKind::New | ConditionKind::Messages)
    }

    /// Returns an error message if `subject` is invalid for this kind.
    pub fn subject_error(self, subject: &Template) -> Option<String> {
        let text = subject.to_string();
        match self {
            ConditionKind::Exists | ConditionKind::Absent | ConditionKind::New | ConditionKind::Messages => {
                Transfer::location_error(subject)
            }
            ConditionKind::Http if Store::of(&text) != Some(Store::Http) && !text.starts_with("${") => {
                Some("is not an HTTP URL: use https://...".to_owned())
            }
            ConditionKind::Http => azure::location_error(&text).map(|error| format!("{error} with `exists`")),
            ConditionKind::Tcp => (!text.contains(':')).then(|| "has no port: use HOST:PORT".to_owned()),
            ConditionKind::Command => text.trim().is_empty().then(|| "is an empty command".to_owned()),
            ConditionKind::Connection => {
                let why = "is not a valid connection name: see `berth connection list`";
                (!NameKind::Object.is_valid(&text)).then(|| why.to_owned())
            }
        }
    }
}

impl Condition {
    /// Returns whether the result can differ between nodes: the condition is a command, or a local path. The run's
    /// directory does not count, because placement follows it anyway.
    pub fn depends_on_host(&self) -> bool {
        match self.kind {
            ConditionKind::Exists | ConditionKind::Absent => {
                let is_local = matches!(store(&self.subject), None | Some(("file", _)));
                is_local && !matches!(self.subject.pieces().first(), Some(Piece::Variable(Variable::RunDir)))
            }
            ConditionKind::Command => true,
            ConditionKind::Http
            | ConditionKind::Tcp
            | ConditionKind::Connection
            | ConditionKind::New
            | ConditionKind::Messages => false,
        }
    }

    /// Returns whether the condition is a path in the working directory of the task that polls it.
    pub fn is_relative_path(&self) -> bool {
        let start = self.subject.pieces().first().and_then(Piece::text);
        matches!(self.kind, ConditionKind::Exists | ConditionKind::Absent)
            && store(&self.subject).is_none()
            && start.is_some_and(|text| !text.starts_with('/') && !text.starts_with(COMMAND))
    }

    fn connection(&self) -> Option<&str> {
        match self.kind {
            ConditionKind::Exists | ConditionKind::Absent | ConditionKind::New | ConditionKind::Messages => {
                connection_of(&self.subject)
            }
            ConditionKind::Connection => self.subject.pieces().first().and_then(Piece::text),
            ConditionKind::Http | ConditionKind::Tcp | ConditionKind::Command => None,
        }
    }
}

impl Wait {
    /// Creates a wait with no timeout and the default poll interval.
    pub fn until(conditions: Vec<Condition>) -> Wait {
        Wait { conditions, every: Millis::from_secs(30), timeout: None, runs_anyway: false, skips: false }
    }

    /// Returns the default resource request of a wait task: CPU in millicores and memory in bytes.
    pub fn default_resources() -> NamedResources {
        [(CPU.to_owned(), 10), (MEMORY.to_owned(), 64 << 20)].into()
    }

    /// Returns the sorted, distinct names of the connections used.
    pub fn connections(&self) -> impl Iterator<Item = &str> {
        let mut names: Vec<&str> = self.conditions.iter().filter_map(Condition::connection).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter()
    }

    /// Returns the environment variables that the commands among the conditions name.
    pub fn named_variables(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for condition in self.conditions.iter().filter(|condition| condition.kind == ConditionKind::Command) {
            names.extend(shell_variables(&condition.subject.to_string()).map(str::to_owned));
        }
        names
    }

    /// Returns whether an attempt has given up on its conditions.
    pub fn has_timed_out(reason: &EndReason) -> bool {
        *reason == EndReason::FailedExit(TIMED_OUT)
    }

    /// Returns whether this result skips the task.
    pub(super) fn is_skipped_by(&self, reason: &EndReason) -> bool {
        self.skips && Wait::has_timed_out(reason)
    }

    /// Returns the default retry policy. Each attempt polls for a few minutes and is then restarted, until
    /// the timeout or a permanent error (`executors/transfer/src/error.rs`).
    pub fn default_retry() -> Retry {
        Retry {
            max_attempts: u32::MAX,
            initial: Millis::from_secs(1),
            factor_milli: 1000,
            max: Millis::from_secs(1),
            // 64 is an invalid request, and 77 is access denied.
            not_on: [64, 77, TIMED_OUT]
                .map(FailureKind::Exit)
                .into_iter()
                .chain([FailureKind::StartFailed])
                .collect(),
            ..Retry::default()
        }
    }
}

impl TaskSpec {
    /// Returns an error message if the tasks of an array would have to share a command, which cannot be split.
    pub fn shard_error(&self) -> Option<&'static str> {
        let ProgramSpec::Transfer(transfer) = &self.program else { return None };
        let is_array = !matches!(self.count, Count::Single | Count::Fixed(1));
        if !is_array || transfer.commands().next().is_none() || !transfer.is_sharded(&self.env) {
            return None;
        }

        Some(
            "a `pipe:` command cannot be split among the tasks of an array; remove `count`, or name a \
             per-task variable in the command, as in `pipe:./dump.sh $BERTH_TASK_INDEX`",
        )
    }

    /// Creates a wait task with the same network mode, constraints and volumes as `other`.
    pub fn waiting_for(other: &TaskSpec, name: String, wait: Wait) -> TaskSpec {
        TaskSpec {
            name,
            after: Vec::new(),
            trigger: Trigger::default(),
            flow: super::ControlFlow::default(),
            count: Count::Single,
            program: ProgramSpec::Wait(wait),
            resources: Wait::default_resources(),
            memory_max: None,
            env: Vec::new(),
            retry: Wait::default_retry(),
            runtime: RuntimeOptions {
                timeout: None,
                stop: StopOptions::default(),
                api: None,
                ..other.runtime
            },
            role: other.role,
            on_disconnect: None,
            constraints: other.constraints.clone(),
            volumes: other.volumes.clone(),
            container: Container::default(),
            files: Vec::new(),
            one_per_node: false,
            service: None,
            placement: PlacementOptions::default(),
            cpu_max: None,
            disk_max: None,
            processes: None,
            security: SecurityOptions::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::test_options;
    use crate::job_spec::data::Uri;

    #[test]
    fn waits_and_datasets_reject_sas_urls() {
        for (text, is_valid) in [
            ("https://a.blob.core.windows.net/raw/x?sv=1&sig=x", false),
            ("https://a.blob.core.windows.net/public/x", true),
        ] {
            let url = Template::parse(text).unwrap();
            assert_eq!(ConditionKind::Http.subject_error(&url).is_none(), is_valid, "{text}");
            assert_eq!(Uri(url).validation_error().is_none(), is_valid, "{text}");
        }

        let hadoop = Template::parse("abfss://raw@a.dfs.core.windows.net/x").unwrap();
        assert_eq!(Uri(hadoop).validation_error(), None);
    }

    #[test]
    fn location_needs_literal_connection_name() {
        let location = |text: &str| Template::parse(text).unwrap();
        let transfer = Transfer::new(location("az://lake/raw/${run.date}/"), location("${run.dir}/in"));
        assert_eq!(transfer.connections().collect::<Vec<_>>(), ["lake"]);
        assert!(!transfer.is_fenced() && transfer.is_sharded(&[]));

        let own = Transfer { to: location("/x/${task.index}"), ..transfer.clone() };
        let looks_up = Transfer {
            options: test_options(r#"{"rows": {"lookup": [{"from": "pg://crm/regions_${task.index}"}]}}"#),
            ..transfer.clone()
        };
        assert!(!own.is_sharded(&[]) && !looks_up.is_sharded(&[]));

        let env = [("FILE".to_owned(), location("${task.value}"))];
        let piped = Transfer { from: location("pipe:cat \"$FILE\""), ..transfer.clone() };
        assert!(transfer.is_sharded(&env) && piped.is_sharded(&[]) && !piped.is_sharded(&env));
        for (command, is_sharded) in [
            ("pipe:cat FILE $FILES", true),
            ("pipe:./dump.sh", true),
            ("pipe:cat $${FILE}.csv", false),
            ("pipe:./dump.sh $BERTH_TASK_INDEX", false),
        ] {
            let to_command = Transfer { to: location(command), ..transfer.clone() };
            assert_eq!(to_command.is_sharded(&env), is_sharded, "{command}");
        }

        let both = Transfer::new(location("pipe:ls"), piped.from.clone());
        assert!(!both.is_sharded(&env));
        assert_eq!(looks_up.connections().collect::<Vec<_>>(), ["crm", "lake"]);

        for (text, is_valid) in [
            ("/data", true),
            ("${run.dir}/x", true),
            ("az://lake/raw", true),
            ("s3://lake/raw/x", true),
            ("https://${params.host}/x.csv", true),
            ("pipe:curl https://x/y", true),
            ("pipe:", false),
            ("az://${tenant}/raw/", false),
            ("az://lake", false),
            ("az:/lake/raw/", false),
            ("a:b/c", true),
            ("az:///x/", false),
            ("gopher://x/", false),
            ("", false),
        ] {
            assert_eq!(Transfer::location_error(&location(text)).is_none(), is_valid, "{text}");
        }

        for (text, is_valid) in
            [("https://h/x", false), ("lake/raw/x/", false), ("${run.dir}/x", true), ("pipe:cat", true)]
        {
            assert_eq!(Transfer::destination_error(&location(text)).is_none(), is_valid, "{text}");
        }
    }
}
