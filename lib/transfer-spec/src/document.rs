//! The JSON document that tells `berth-transfer` what to do (`docs/design/transfers.md#options`).
//!
//! ```json
//! {"transfer": {
//!   "from": "pg://crm/orders",
//!   "to": "pg://dwh/orders",
//!   "options": {"rows": {"mode": "merge", "rename": {"cust_name": "name"}}},
//!   "attempt": {"rerun": 1}
//! }}
//! ```
//!
//! What the servers know about the attempt is in `attempt`, where no option can set it. The document never
//! contains a secret. Those are separate files in its directory, such as `crm.connection`.

use std::collections::BTreeMap;
use std::num::NonZeroU8;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::options::Options;

pub use crate::options::{BackupTask, Mode, Shard};
pub use crate::tree::{Tree, Value};

/// The file next to the document with the key that `backup.encryption_key` names.
pub const ENCRYPTION_KEY_FILE: &str = "encryption_key";

/// The work of one built-in task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Document {
    Transfer(Transfer),
    Wait(Wait),
    Sql(Sql),
    Remote(Remote),
}

impl Document {
    /// The name of the document in the directory that `berth-transfer` is given.
    pub const FILE: &str = "task.json";

    pub fn from_json(text: &str) -> Result<Document, serde_json::Error> {
        serde_json::from_str(text)
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("all keys are strings")
    }
}

/// A copy from one location to another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    pub from: String,
    pub to: String,
    #[serde(default)]
    pub options: Tree,
    #[serde(default)]
    pub attempt: TransferAttempt,
}

/// The fields of [`Options`] that a job spec cannot set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransferAttempt {
    pub mode: Mode,
    pub data_version: Option<String>,
    pub memory_bytes: Option<u64>,
    pub concurrency: Option<NonZeroU8>,
    pub shard: Option<Shard>,
    pub rerun: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupTask>,
    /// See [`Options::run_values`]. Requires feature level 2.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub run_values: BTreeMap<String, String>,
}

impl Transfer {
    /// Creates a copy with the default options.
    pub fn new(from: &str, to: &str) -> Transfer {
        Transfer { from: from.to_owned(), to: to.to_owned(), ..Transfer::default() }
    }

    /// Checks the user's options, and combines them with the attempt's.
    pub fn to_options(&self) -> Result<Options, Error> {
        let TransferAttempt {
            mode,
            data_version,
            memory_bytes,
            concurrency,
            shard,
            rerun,
            backup,
            run_values,
        } = self.attempt.clone();
        if shard.is_some_and(|shard| shard.index >= shard.count) {
            return Err(Error::new("shard", "the index of a shard must be less than the number of shards"));
        }

        let options = Options::from_tree(&self.options)?;
        let memory = memory_bytes.unwrap_or(options.memory);
        let concurrency = concurrency.map_or(options.concurrency, |limit| usize::from(limit.get()));
        Ok(Options {
            mode,
            data_version,
            memory,
            concurrency,
            shard,
            rerun,
            backup_task: backup,
            run_values,
            ..options
        })
    }
}

/// A task that polls until its conditions hold, or a poller that looks for new files or messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Wait {
    #[serde(rename = "for")]
    pub conditions: Vec<Condition>,
    /// The location in which a poller looks for files that are new to its job.
    pub files: Option<String>,
    /// The queue in which a poller looks for messages that are new to its job.
    pub queue: Option<Queue>,
    /// The poll interval in milliseconds.
    pub every: Option<u64>,
    /// Succeed at the deadline, instead of failing.
    pub runs_anyway: bool,
    pub attempt: WaitAttempt,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WaitAttempt {
    /// The Unix time after which no further poll starts.
    pub deadline_ms: Option<u64>,
    /// The hashes of the files that the job has seen.
    pub known_files: Vec<u64>,
    /// The last checkpoint of the queue that the servers have accepted.
    pub checkpoint: Option<String>,
}

impl Wait {
    /// Creates a wait that polls a single time.
    pub fn once(subject: Subject) -> Wait {
        Wait {
            conditions: vec![Condition { subject, options: Tree::default() }],
            attempt: WaitAttempt { deadline_ms: Some(0), ..WaitAttempt::default() },
            ..Wait::default()
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    pub subject: Subject,
    /// Further requirements, such as `min_count`.
    #[serde(default, skip_serializing_if = "Tree::is_empty")]
    pub options: Tree,
}

/// What a condition checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    Exists(String),
    Absent(String),
    Http(String),
    Tcp(String),
    /// A command that must succeed.
    Command(String),
    /// A connection whose store must accept its credentials.
    Connection(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Queue {
    pub location: String,
    pub base64: bool,
}

/// Statements to run on a database connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sql {
    pub connection: String,
    #[serde(rename = "run")]
    pub statements: Vec<Vec<Piece>>,
    pub transaction: bool,
    #[serde(default)]
    pub attempt: SqlAttempt,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SqlAttempt {
    /// Distinguishes a deliberate rerun of the task from a retry.
    pub rerun: u64,
}

/// A part of an SQL statement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Piece {
    Text(String),
    /// The value of a variable. It is bound as a parameter, and never parsed as SQL.
    Value(String),
}

/// A job that another system runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remote {
    /// The fields of `remote`, with a [`RemoteText`] for each string.
    pub options: Tree,
    pub attempt: RemoteAttempt,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteAttempt {
    /// The name that identifies the job. It consists of lowercase letters, digits and `-`.
    pub key: String,
    /// An earlier attempt had the same key.
    #[serde(default)]
    pub inherited: bool,
    /// An earlier attempt is known or likely to have started the job.
    #[serde(default)]
    pub submitted: bool,
    /// An earlier attempt asked the service to cancel the job, but did not see it stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelling: bool,
    /// The task has been stopped between two attempts, so this one only cancels the job. Needs feature level 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancels: bool,
}

/// A string among the options of a remote job.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum RemoteText {
    Plain(String),
    /// The string contains a secret, so the node writes it to this file, relative to the document.
    Secret {
        file: String,
    },
}

impl From<RemoteText> for Value {
    fn from(text: RemoteText) -> Value {
        match text {
            RemoteText::Plain(text) => Value::Text(text),
            RemoteText::Secret { file } => Value::entry("file", Value::Text(file)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the options of a transfer with these further fields, if they are valid.
    fn options_of(fields: &str) -> Option<Options> {
        let json = format!(r#"{{"from": "/a", "to": "/b", {fields}}}"#);
        serde_json::from_str::<Transfer>(&json).ok()?.to_options().ok()
    }

    #[test]
    fn options_and_facts_of_the_attempt_are_separate() {
        let options = options_of(r#""options": {"exact": true}, "attempt": {"rerun": 2}"#);
        assert_eq!(options, Some(Options { exact: true, rerun: 2, ..Options::default() }));

        for fields in [
            r#""options": {"rerun": 2}"#,
            r#""attempt": {"exact": true}"#,
            r#""exact": true"#,
            r#""attempt": {"shard": {"index": 0, "count": 0}}"#,
        ] {
            assert_eq!(options_of(fields), None, "{fields}");
        }
    }

    #[test]
    fn columns_keep_their_order_and_can_have_any_name() {
        let options = options_of(r#""options": {"rows": {"add": {"z": "1", "a=b": "c=d"}}}"#).unwrap();
        let expected = [("z", "1"), ("a=b", "c=d")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(options.transforms.add, expected);
    }

    #[test]
    fn rejects_options_of_another_shape() {
        let is_valid = |options: &str| options_of(&format!(r#""options": {options}"#)).is_some();
        assert!(is_valid(r#"{"rows": {"lookup": [{"take": ["b"], "by": "a", "from": "/c.csv"}]}}"#));

        for options in [
            r#"{"mirror": 10}"#,
            r#"{"files.mirror": 10}"#,
            r#"{"files": {"mirror": "10"}}"#,
            r#"{"files": {"colour": "red"}}"#,
            r#"{"rows": "merge"}"#,
            r#"{"include": []}"#,
            r#"{"exact": true, "exact": false}"#,
            r#"{"rows": {"add": {"a": "1", "a": "2"}}}"#,
            r#"{"rows": {"lookup": [["/c.csv", "a", ["b"]]]}}"#,
            r#"{"rows": {"lookup": [{"from": "/c.csv", "take": ["b"]}]}}"#,
            r#"{"rows": {"lookup": [{"from": "/c.csv", "by": "a", "take": ["b"], "on": "a"}]}}"#,
        ] {
            assert!(!is_valid(options), "{options}");
        }
    }
}
