//! The options of a transfer spec.

use std::time::Duration;

/// The most memory that buffers take if the order does not say how much there is.
const MEMORY: u64 = 256 << 20;
/// How long a service may be away if nobody says.
const PATIENCE: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Only files that match one of these patterns; all if there are none.
    pub include: Vec<String>,
    pub exclude: Vec<String>,
    pub limits: Limits,
    /// Whether files that are there already are replaced when the source has changed.
    pub replace: bool,
    /// How the destination is compared with the source afterwards.
    pub verify: Verify,
    /// Delete what the source does not have, but no more than this share of the files there, in percent.
    pub mirror: Option<u64>,
    /// One side is an archive.
    pub archive: Option<Archive>,
    /// The field that has the id of a document, for search indexes.
    pub id: Option<String>,
    /// What becomes of the rows that a table has.
    pub rows: RowsMode,
    /// A query in place of a table from which rows come.
    pub query: Option<String>,
    /// Only rows that are newer than those of the destination, by this column.
    pub newer_by: Option<String>,
    /// So many rows may be left out because they do not fit.
    pub bad_rows: u64,
    pub changes: Changes,
    pub mode: Mode,
    /// What an earlier copy has said about all contents at the destination.
    pub seal: Option<String>,
    /// Each copy is a folder of its own, and so many stay.
    pub generations: Option<u64>,
    /// Take the newest generation until then.
    pub restore: Option<String>,
    /// How many requests or files are under way at the same time, at most.
    pub at_once: usize,
    /// The most bytes in a second, by all tasks of an array together; 0 for no limit.
    pub rate: u64,
    /// What of the copy this task does.
    pub share: Option<Share>,
    /// How much memory the process may use, in bytes.
    pub memory: u64,
    /// How long a service may be away before the attempt ends.
    pub patience: Duration,
}

/// How the destination is compared with the source after a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Verify {
    None,
    /// By another look at both lists.
    #[default]
    Listed,
    /// By reading everything once more.
    ReadBack,
}

/// What is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    #[default]
    Copy,
    /// Only say what would be copied.
    Plan,
    /// Only say whether the destination is as it should be.
    Verify,
    /// Only say which files the source has.
    List,
}

/// What becomes of the rows that a table has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RowsMode {
    /// They are replaced, all together.
    #[default]
    Replace,
    /// They stay.
    Append,
    /// Those with the same primary key are replaced.
    Merge,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            include: Vec::new(),
            exclude: Vec::new(),
            limits: Limits::default(),
            replace: true,
            verify: Verify::default(),
            mirror: None,
            archive: None,
            id: None,
            rows: RowsMode::default(),
            query: None,
            newer_by: None,
            bad_rows: 0,
            changes: Changes::default(),
            mode: Mode::default(),
            seal: None,
            generations: None,
            restore: None,
            at_once: 16,
            rate: 0,
            share: None,
            memory: MEMORY,
            patience: PATIENCE,
        }
    }
}

impl Options {
    /// The most bytes that this task copies in a second; 0 for no limit.
    pub fn own_rate(&self) -> u64 {
        match (self.rate, self.share) {
            (0, _) | (_, None) => self.rate,
            // A rate of 0 would be none.
            (rate, Some(share)) => (rate / u64::from(share.count)).max(1),
        }
    }
}

/// What happens to an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Archive {
    Unpack,
    Pack,
}

/// Which sizes and ages a file may have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    pub min_size: u64,
    pub max_size: Option<u64>,
    pub newer_than: Option<Duration>,
    pub older_than: Option<Duration>,
}

/// One of `count` shares, from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    pub index: u32,
    pub count: u32,
}

impl Share {
    /// Reads `2/4`.
    pub(crate) fn parse(text: &str) -> Option<Share> {
        let (index, count) = text.split_once('/')?;
        let share = Share { index: index.parse().ok()?, count: count.parse().ok()? };
        (share.index < share.count).then_some(share)
    }
}

/// What an order says about columns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    pub lookups: Vec<Lookup>,
    /// Columns whose values become hashes.
    pub mask: Vec<String>,
    pub drop: Vec<String>,
    /// Old and new names.
    pub rename: Vec<(String, String)>,
    /// Names, and the value that all rows get.
    pub add: Vec<(String, String)>,
}

impl Changes {
    pub fn is_empty(&self) -> bool {
        *self == Changes::default()
    }
}

/// Columns that come from another place.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lookup {
    pub place: String,
    /// The column that both places have.
    pub by: String,
    pub take: Vec<String>,
}
