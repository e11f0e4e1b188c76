//! The bodies of control and error frames.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Column, Row};

/// A request to a connector. Each one is answered with a [`Reply`] or an [`Error`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum Request {
    /// The first request.
    Hello(Hello),
    /// Checks that the store is reachable and accepts the credentials.
    Check,
    /// Asks for the table's columns.
    Describe {
        /// A store without a schema describes only the rows that a read with this limit returns.
        #[serde(default)]
        since: Option<Since>,
    },
    /// Asks what the table has that its rows and columns do not represent.
    Omissions,
    /// Counts the rows, by another route than `read` if the store has one.
    Count {
        /// Only whether there are rows matters, so the count may stop at the first one.
        #[serde(default)]
        any: bool,
    },
    /// Divides the rows into about this many splits, which other processes can read at the same time.
    Plan { count: u32 },
    /// Asks where a stream ends now, without reading it.
    Position,
    /// Collects a part of a stream. Until the next one, `read` returns its rows.
    Batch(Range),
    /// Reads rows. They precede the reply, which counts them.
    Read(Selection),
    /// Asks in which types the store would keep these columns.
    Map {
        columns: Vec<Column>,
        /// The store's own types for some of the columns, by name.
        types: BTreeMap<String, String>,
    },
    /// Asks how a read that verifies a load would spell the JSON values in these rows of mapped columns.
    Normalize { columns: Vec<Column>, rows: Vec<Row> },
    /// Asks for the checkpoints that were last committed.
    Checkpoints,
    /// Starts a load of mapped columns. Each frame of rows that follows gets its own reply.
    Write { columns: Vec<Column>, mode: Mode },
    /// Adds deletions to a merge. A key has the values of the key columns, in the order of the columns.
    Delete { keys: Vec<Row> },
    /// Publishes the load.
    Commit(Commit),
    /// Starts a transaction for statements by inserting a receipt, unless another transaction has committed it.
    Begin { receipt: String },
    /// Runs one statement of an `sql` task.
    Execute(Statement),
    /// Stores the outputs in the receipt, and commits the transaction.
    End { receipt: String, outputs: String },
}

/// A statement of an `sql` task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// The text before, between and after the values.
    pub text: Vec<String>,
    /// The values of variables. They must be bound as parameters, and never be spliced into the text.
    pub values: Vec<String>,
}

/// The result of a [`Statement`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Executed {
    /// The number of rows that it returned or changed.
    pub rows: u64,
    /// The names and values of the columns, if it returned exactly one row. NULL is an empty string.
    pub only_row: Vec<(String, String)>,
    pub warnings: Vec<String>,
}

/// Watermarks, positions and receipts that a destination keeps for its table. Only `berth-transfer` interprets them.
pub type Checkpoints = BTreeMap<String, String>;

/// The conditions under which a load is published.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The number of rows that the load must have accepted.
    pub rows: u64,
    /// `None` leaves the checkpoints as they are, except that [`Mode::Replace`] deletes them.
    pub checkpoints: Option<CheckpointUpdate>,
}

/// A compare-and-set of a table's checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointUpdate {
    pub previous: Checkpoints,
    pub next: Checkpoints,
}

/// Tells a connector which table of which store the following requests concern.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub version: u32,
    pub connection: Connection,
    /// The part of the location after the connection's name. Empty for a connectivity check.
    pub table: String,
    /// Selects the rows to read, in the store's query language.
    pub query: Option<String>,
    /// The rows go to a store of the same kind, so exact types matter more than convenient ones.
    pub same_kind: bool,
    /// The columns whose values the transfer interprets. `same_kind` does not apply to them.
    #[serde(default)]
    pub interpreted: Vec<String>,
}

/// The settings and credentials of a store. Strings that are not set are empty.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub settings: BTreeMap<String, String>,
    pub secret: String,
    /// The PEM private key of the `client_cert` setting.
    pub client_key: String,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// The rows and columns of a read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    pub columns: Vec<Column>,
    pub since: Option<Since>,
    /// Limits the read to one result of `plan`.
    pub split: Option<String>,
    /// The columns are the result of `map` rather than `describe`, and the read verifies a load. Other columns are
    /// then left out instead of being an error.
    pub mapped: bool,
}

/// Limits a read to the rows in which `column` is NULL or at least `value`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Since {
    pub column: String,
    pub value: String,
}

/// The part of a stream between two positions. Only the connector interprets a position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The end of an earlier batch, or `None` for the beginning.
    pub from: Option<String>,
    pub to: String,
    /// Asks for the latest state of each key instead of every record.
    pub latest: bool,
}

/// The first part of a [`Range`], which is small enough for a connector to hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The position at which the next batch starts.
    pub end: String,
    /// The batch reaches the end of the range.
    pub last: bool,
    pub columns: Vec<Column>,
    pub rows: u64,
    /// The keys that no longer exist, as in [`Request::Delete`].
    pub deleted: Vec<Row>,
    /// For each record that cannot be made into a row, where it is and why not.
    pub rejected: Vec<String>,
    /// Notices about the batch as a whole. A batch that may be incomplete is an error instead.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// What a load does with the existing rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Replace all of them atomically.
    Replace,
    /// Replace those with the key of a new row.
    Merge,
    /// Keep all of them.
    Append,
}

/// An optional feature. A transfer that needs one that its connector lacks is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Capability {
    Read,
    Query,
    Since,
    Splits,
    Schema,
    /// The columns and their types follow from the values that were read.
    Documents,
    Replace,
    Merge,
    Append,
    Checkpoints,
    Stream,
    Delete,
    Normalize,
    Execute,
    /// A capability of a later release.
    #[serde(other)]
    Unknown,
}

/// A connector's answer to a [`Request`] that has succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "snake_case")]
pub enum Reply {
    Hello {
        version: u32,
        capabilities: Vec<Capability>,
    },
    /// Answers `check`, `write`, `delete`, `commit` and `end`.
    Done,
    /// Answers `describe` and `map`. `None` means that the table does not exist.
    Columns {
        columns: Option<Vec<Column>>,
    },
    Omissions {
        omissions: Vec<Omission>,
    },
    /// Answers `plan`. Only the connector interprets a split.
    Splits {
        splits: Vec<String>,
    },
    Checkpoints {
        checkpoints: Checkpoints,
    },
    Position {
        position: String,
        /// Identifies the stream under any name of its connection.
        #[serde(default)]
        stream_id: Option<String>,
    },
    Batch(Batch),
    Normalized {
        rows: Vec<Row>,
    },
    /// Answers `begin`, with the outputs of a receipt that exists.
    Receipt {
        outputs: Option<String>,
    },
    Executed(Executed),
    /// Answers `count`, and ends a `read`.
    Count {
        rows: u64,
    },
    /// Answers a frame of rows. All rows that it does not list were accepted.
    Written {
        rejected: Vec<Rejection>,
        /// The columns in which a merge replaces a stored value with a plainer type, such as a date with its text.
        #[serde(default)]
        retyped: Vec<String>,
        /// The columns in which it only changes the type of a number, such as 64 bits to 32.
        #[serde(default)]
        resized: Vec<String>,
    },
}

/// A part of a table that a copy of its rows lacks. It is reported as `skipped {subject}: {reason}`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Omission {
    /// Describes the part instead of naming it, so that equivalent parts of two tables have the same subject.
    pub subject: String,
    pub reason: String,
    /// The part belongs to the table's definition, like an index, and not to its data. Only another database
    /// could have it.
    #[serde(default)]
    pub is_definition: bool,
    /// The only column that it concerns. A transfer that drops the column does not report it.
    pub column: Option<String>,
    /// Without it, the column's values are read as others, such as a month as its number since 1970.
    #[serde(default)]
    pub changes_values: bool,
}

impl Omission {
    /// Creates an omission of data, which is reported for every destination.
    pub fn data(subject: impl Into<String>, reason: impl Into<String>) -> Omission {
        Omission {
            subject: subject.into(),
            reason: reason.into(),
            is_definition: false,
            column: None,
            changes_values: false,
        }
    }

    /// Creates an omission of data that concerns only one column.
    pub fn of_column(column: &str, subject: &str, reason: &str) -> Omission {
        let subject = format!("{subject} of column `{column}`");
        Omission { column: Some(column.to_owned()), ..Omission::data(subject, reason) }
    }

    /// Creates an omission of a part of the table's definition, such as an index.
    pub fn definition(subject: impl Into<String>) -> Omission {
        let reason = "only the data is copied; define it at the destination first";
        Omission { is_definition: true, ..Omission::data(subject, reason) }
    }
}

/// A row that the store cannot hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    /// The position of the row in its frame, from 0.
    pub index: usize,
    pub reason: String,
}

/// A failed request. The message gives the cause and the remedy; `berth-transfer` adds the location.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    pub kind: ErrorKind,
    pub message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Error {
        Error { kind, message: message.to_string() }
    }

    pub fn invalid(message: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Invalid, message)
    }
}

/// The category of an error, which becomes the transfer's exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    Invalid,
    NotFound,
    /// Another attempt may succeed.
    Unavailable,
    /// Another writer modified the destination.
    Conflict,
    Disk,
    AccessDenied,
    /// The data cannot be read or stored as it is.
    Rejected,
}
