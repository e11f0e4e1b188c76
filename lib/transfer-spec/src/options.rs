//! The typed options of a transfer, which copies files or rows between two stores.
//!
//! A job spec or a command line supplies options as an untyped `Tree`, with paths such as `files.mirror` or
//! `rows.mode`. `Options::from_tree` checks the type and range of each value. Whether an option makes sense
//! for the two stores is checked afterwards, in the module `rules`. Some fields, such as `mode`, `shard` and
//! `memory`, are not in the tree: they describe one execution, and the caller fills them in.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::cast::{self, Cast};
use crate::csv::Csv;
use crate::definition::{self, Definition, Kind};
use crate::selection::Pattern;
use crate::tree::{Tree, Value};

/// Memory limit if the spec sets none.
const DEFAULT_MEMORY: u64 = 256 << 20;
const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of splits of a table.
pub const MAX_SPLITS: u32 = 256;

/// The checked options of a transfer: those that the user has set, and the facts of the attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Only files that match one of these patterns are copied. Empty means all files.
    pub include: Vec<String>,
    pub exclude: Vec<String>,
    pub limits: Limits,
    /// Overwrite existing files if the source has changed.
    pub replace: bool,
    pub verify: Verify,
    /// Delete files that are not in the source, up to this percentage of the selected files there.
    pub mirror: Option<u64>,
    /// Set if the source or the destination is an archive.
    pub archive: Option<Archive>,
    /// Set if each source file is a page that becomes one document.
    pub extract: Option<Extract>,
    /// The fields of the destination's primary key or document ID, separated by commas.
    pub id: Option<String>,
    pub rows: RowsMode,
    /// A query to read rows from instead of a table.
    pub query: Option<String>,
    /// If set, copy only the rows whose value in this column is newer than the newest one at the destination.
    pub newer_by: Option<String>,
    /// Read the source as a stream of changes, from the position that the destination stores.
    pub changes: bool,
    /// Maximum number of rejected rows that may be skipped before the transfer fails.
    pub bad_rows: u64,
    /// If set, the source table is loaded in about this many splits, even by a single task.
    pub splits: Option<u32>,
    pub transforms: Transforms,
    /// The name of the secret that keys the hashes of masked columns.
    pub mask_key: Option<String>,
    /// The lossy conversions that are permitted, by destination column.
    pub casts: Vec<(String, Cast)>,
    /// The SQL types of columns that the transfer creates, by name.
    pub types: Vec<(String, String)>,
    pub new_columns: NewColumns,
    /// How far before the watermark, the newest `newer_by` value already copied, an incremental load starts.
    pub lookback: Option<Lookback>,
    /// Accept that a row-level security policy hides rows of the source.
    pub row_security: bool,
    pub csv: Csv,
    /// The destination is a data stream rather than an index.
    pub data_stream: bool,
    /// Fail if anything is skipped or altered.
    pub exact: bool,
    /// Accept a source without files or rows.
    pub allow_empty: bool,
    /// Discard uncommitted blocks that another program has left under a destination blob's name.
    pub take_over: bool,
    pub server_side: ServerSide,
    pub mode: Mode,
    /// The data version (content digest) that an earlier transfer reported for the destination.
    pub data_version: Option<String>,
    /// If set, each transfer writes a new backup directory, and this many are retained.
    pub generations: Option<u64>,
    /// The numbers of days, weeks and months whose last generation is retained in addition.
    pub keep_daily: u64,
    pub keep_weekly: u64,
    pub keep_monthly: u64,
    /// The name of the series that a backup belongs to, if the user has chosen one.
    pub series: Option<String>,
    /// Set if a job's `transfer` task writes a backup.
    pub backup_task: Option<BackupTask>,
    /// The columns of `add` whose values name the run, each with its value before the run's variables are replaced.
    pub run_values: BTreeMap<String, String>,
    /// Restore the newest backup generation that is no later than this time.
    pub restore: Option<String>,
    /// The name of the secret with the key of a backup.
    pub encryption_key: Option<String>,
    /// Maximum number of concurrent requests or files.
    pub concurrency: usize,
    /// Rate limit in bytes per second for all tasks of an array combined, or 0 for no limit.
    pub rate: u64,
    /// This task's shard of the transfer.
    pub shard: Option<Shard>,
    /// How often a user has had the task run again from its start, as with `berth run retry --from`.
    pub rerun: u64,
    /// Memory limit of the process, in bytes.
    pub memory: u64,
    /// Maximum time that a service may be unavailable before the attempt fails.
    pub retry_timeout: Duration,
}

/// What is the same in all runs of a task that writes a backup (`docs/design/transfers.md#series`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupTask {
    /// The name of the job. A trial or a plan, which runs as a copy, has that of the original.
    pub job: String,
    /// The task belongs to the trial of an edited job.
    pub is_trial: bool,
    /// The task is not the first of an array whose tasks all have the same destination.
    pub shares_destination: bool,
    /// The source, in which the variables that differ between runs are left as they are written.
    pub from: String,
    /// The patterns, in the same form and in the order of the options.
    pub include: Vec<String>,
    pub exclude: Vec<String>,
}

/// The verification performed after a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Verify {
    None,
    /// List the source and the destination again, and compare the listings.
    #[default]
    Listed,
    /// Read back all content.
    ReadBack,
}

/// The operation to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    #[default]
    Copy,
    /// Only report what would be copied.
    Plan,
    /// Only verify the destination.
    Verify,
    /// Only list the source's files.
    List,
    /// Only list the generations of the backup in the source.
    Generations,
    /// Only verify the objects of a generation of the backup in the source.
    Check,
}

/// What to do with a source column that the destination table lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NewColumns {
    Add,
    Ignore,
    #[default]
    Fail,
}

/// Whether the service may copy objects itself, without the data passing through the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ServerSide {
    #[default]
    Auto,
    Never,
}

/// The overlap between an incremental load and the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookback {
    /// For a date or timestamp column.
    Duration(Duration),
    /// For a numeric column, in the column's unit.
    Number(u64),
}

impl Lookback {
    /// Parses a number, or a number followed by `s`, `m`, `h` or `d`.
    fn parse(text: &str) -> Option<Lookback> {
        for (unit, seconds) in [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)] {
            if let Some(count) = text.strip_suffix(unit) {
                let count = u64::from(count.parse::<u32>().ok()?);
                return Some(Lookback::Duration(Duration::from_secs(count * seconds)));
            }
        }
        text.parse().ok().map(Lookback::Number)
    }
}

/// What to do with the existing rows of a destination table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RowsMode {
    /// Replace all existing rows atomically.
    #[default]
    Replace,
    /// Keep the existing rows and add the new ones.
    Append,
    /// Replace existing rows that have the same primary key, and add the others.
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
            extract: None,
            id: None,
            rows: RowsMode::default(),
            query: None,
            newer_by: None,
            changes: false,
            bad_rows: 0,
            splits: None,
            transforms: Transforms::default(),
            mask_key: None,
            casts: Vec::new(),
            types: Vec::new(),
            new_columns: NewColumns::default(),
            lookback: None,
            row_security: false,
            csv: Csv::default(),
            data_stream: false,
            exact: false,
            allow_empty: false,
            take_over: false,
            server_side: ServerSide::default(),
            mode: Mode::default(),
            data_version: None,
            generations: None,
            keep_daily: 0,
            keep_weekly: 0,
            keep_monthly: 0,
            series: None,
            restore: None,
            encryption_key: None,
            concurrency: 16,
            rate: 0,
            shard: None,
            rerun: 0,
            backup_task: None,
            run_values: BTreeMap::new(),
            memory: DEFAULT_MEMORY,
            retry_timeout: DEFAULT_RETRY_TIMEOUT,
        }
    }
}

impl Options {
    /// Returns the entry of `cast` for a column.
    pub fn cast(&self, column: &str) -> Option<&Cast> {
        self.casts.iter().find(|(name, _)| name == column).map(|(_, cast)| cast)
    }

    /// Returns the names in `id`, if it is set.
    pub fn id_fields(&self) -> Option<Vec<&str>> {
        Some(self.id.as_ref()?.split(',').map(str::trim).collect())
    }

    /// Converts the options of a job spec or a command line. Fails if one is unknown or has an invalid value.
    pub fn from_tree(tree: &Tree) -> Result<Options, Error> {
        let mut options = Options::default();
        for (option, value) in definition::resolve(tree)? {
            options.set(Setting { option, value })?;
        }
        Ok(options)
    }

    fn set(&mut self, setting: Setting<'_>) -> Result<(), Error> {
        match setting.option.path().as_str() {
            "include" => self.include = setting.list(Setting::pattern)?,
            "exclude" => self.exclude = setting.list(Setting::pattern)?,
            "verify" => self.verify = setting.choice(&VERIFY)?,
            "exact" => self.exact = setting.flag()?,
            "allow_empty" => self.allow_empty = setting.flag()?,
            "max_rate" => self.rate = setting.number()?,

            "files.min_size" => self.limits.min_size = setting.number()?,
            "files.max_size" => self.limits.max_size = Some(setting.number()?),
            "files.newer_than" => self.limits.newer_than = Some(setting.age()?),
            "files.older_than" => self.limits.older_than = Some(setting.age()?),
            "files.overwrite" => self.replace = setting.choice(&[("changed", true), ("never", false)])?,
            "files.mirror" => self.mirror = Some(setting.number()?),
            "files.archive" => self.archive = Some(setting.choice(&ARCHIVE)?),
            "files.extract" => self.extract = Some(setting.choice(&EXTRACT)?),
            "files.server_side" => self.server_side = setting.choice(&SERVER_SIDE)?,
            "files.take_over" => self.take_over = setting.flag()?,

            "rows.mode" => self.rows = setting.choice(&ROWS)?,
            "rows.id" => self.id = Some(setting.text()?),
            "rows.query" => self.query = Some(setting.text()?),
            "rows.newer_by" => self.newer_by = Some(setting.text()?),
            "rows.lookback" => {
                let expected = || setting.invalid("a number, or a duration such as 90s, 10m, 6h or 3d");
                self.lookback = Some(Lookback::parse(&setting.text()?).ok_or_else(expected)?);
            }
            "rows.changes" => self.changes = setting.flag()?,
            "rows.row_security" => self.row_security = setting.flag()?,
            "rows.splits" => self.splits = u32::try_from(setting.number()?).ok(),
            "rows.bad_rows" => self.bad_rows = setting.number()?,
            "rows.extract" => {
                self.transforms.extract = setting.by_column(|format| format.choice(&EXTRACT))?
            }
            "rows.lookup" => self.transforms.lookups = setting.list(Setting::lookup)?,
            "rows.mask" => self.transforms.mask = setting.list(Setting::text)?,
            "rows.mask_key" => self.mask_key = Some(setting.text()?),
            "rows.drop" => self.transforms.drop = setting.list(Setting::text)?,
            "rows.rename" => self.transforms.rename = setting.by_column(Setting::text)?,
            "rows.add" => self.transforms.add = setting.by_column(Setting::text)?,
            "rows.cast" => self.casts = setting.by_column(|rule| Cast::parse(&rule.text()?))?,
            "rows.types" => self.types = setting.by_column(|name| cast::parse_sql_type(&name.text()?))?,
            "rows.new_columns" => self.new_columns = setting.choice(&NEW_COLUMNS)?,

            "csv.header" => self.csv.header = Some(setting.flag()?),
            "csv.columns" => {
                for column in setting.list(Setting::text)? {
                    self.csv.set("columns", &column)?;
                }
            }
            path if path.starts_with("csv.") => self.csv.set(setting.option.name, &setting.text()?)?,

            "index.data_stream" => self.data_stream = setting.flag()?,
            "backup.generations" => self.generations = Some(setting.number()?),
            "backup.keep_daily" => self.keep_daily = setting.number()?,
            "backup.keep_weekly" => self.keep_weekly = setting.number()?,
            "backup.keep_monthly" => self.keep_monthly = setting.number()?,
            "backup.series" => self.series = Some(setting.text()?),
            "backup.restore" => self.restore = Some(setting.text()?),
            "backup.encryption_key" => self.encryption_key = Some(setting.key_name()?),
            path => return Err(Error::new(path, format!("`{path}` is defined but not implemented"))),
        }
        Ok(())
    }

    /// Returns this task's share of the rate limit in bytes per second, or 0 for no limit.
    pub fn shard_rate(&self) -> u64 {
        let Some(shard) = self.shard else { return self.rate };
        if self.rate == 0 {
            return 0;
        }

        // Never round down to 0, which would mean no limit.
        (self.rate / u64::from(shard.count)).max(1)
    }
}

const VERIFY: [(&str, Verify); 3] =
    [("none", Verify::None), ("listed", Verify::Listed), ("read_back", Verify::ReadBack)];
const ROWS: [(&str, RowsMode); 3] =
    [("replace", RowsMode::Replace), ("append", RowsMode::Append), ("merge", RowsMode::Merge)];
const ARCHIVE: [(&str, Archive); 2] = [("pack", Archive::Pack), ("unpack", Archive::Unpack)];
const EXTRACT: [(&str, Extract); 1] = [("html", Extract::Html)];
const NEW_COLUMNS: [(&str, NewColumns); 3] =
    [("add", NewColumns::Add), ("ignore", NewColumns::Ignore), ("fail", NewColumns::Fail)];
const SERVER_SIDE: [(&str, ServerSide); 2] = [("auto", ServerSide::Auto), ("never", ServerSide::Never)];

/// The value of an option, or one of its items, before its type has been checked.
#[derive(Clone, Copy)]
struct Setting<'a> {
    option: &'a Definition,
    value: &'a Value,
}

impl Setting<'_> {
    fn invalid(self, expected: &str) -> Error {
        self.option.invalid(self.value, expected)
    }

    /// Returns a number within the range that the option's definition has, if any.
    fn number(self) -> Result<u64, Error> {
        let number = self.value.as_number().ok_or_else(|| self.invalid("a whole number"))?;
        if let Kind::Integer { min, max } = self.option.kind
            && !(min..=max).contains(&number)
        {
            return Err(self.invalid(&format!("a number from {min} to {max}")));
        }
        Ok(number)
    }

    fn age(self) -> Result<Duration, Error> {
        self.number().map(Duration::from_millis)
    }

    fn flag(self) -> Result<bool, Error> {
        if let Value::Bool(flag) = self.value { Ok(*flag) } else { Err(self.invalid("true or false")) }
    }

    fn text(self) -> Result<String, Error> {
        self.value.as_text().cloned().ok_or_else(|| self.invalid("a string"))
    }

    /// Returns the name of a key's secret. The key itself is refused without being quoted, as a name would be later.
    fn key_name(self) -> Result<String, Error> {
        let text = self.text()?;
        let digits = text.trim();
        if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let path = self.option.path();
            let remedy = "store the key with `berth secret set NAME --file FILE`, and give that name";
            return Err(Error::new(
                &path,
                format!("`{path}` looks like a key instead of a secret's name; {remedy}"),
            ));
        }
        Ok(text)
    }

    fn choice<T: Copy>(self, words: &[(&str, T)]) -> Result<T, Error> {
        let text = self.text()?;
        if let Some((_, meaning)) = words.iter().find(|(word, _)| *word == text) {
            return Ok(*meaning);
        }

        let expected: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        Err(self.invalid(&expected.join(" or ")))
    }

    fn pattern(self) -> Result<String, Error> {
        let text = self.text()?;
        Pattern::parse(self.option.name, &text)?;
        Ok(text)
    }

    fn lookup(self) -> Result<Lookup, Error> {
        let lookup = self.value.as_map().and_then(|fields| fields.decode().ok());
        lookup.ok_or_else(|| self.invalid("a map with the strings `from` and `by`, and the list `take`"))
    }

    fn list<T>(self, convert: impl Fn(Self) -> Result<T, Error>) -> Result<Vec<T>, Error> {
        let items = self.value.as_list().unwrap_or_default();
        if items.is_empty() {
            return Err(self.invalid("a list with at least one item"));
        }

        items.iter().map(|value| convert(Setting { value, ..self })).collect()
    }

    fn by_column<T>(self, convert: impl Fn(Self) -> Result<T, Error>) -> Result<Vec<(String, T)>, Error> {
        let columns = self.value.as_map().ok_or_else(|| self.invalid("a map of columns to values"))?;
        columns
            .iter()
            .map(|(name, value)| Ok((name.to_owned(), convert(Setting { value, ..self })?)))
            .collect()
    }
}

/// Whether to extract or create an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Archive {
    Unpack,
    Pack,
}

/// The format of files or values whose text is extracted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extract {
    Html,
}

/// Size and age limits for files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    pub min_size: u64,
    pub max_size: Option<u64>,
    pub newer_than: Option<Duration>,
    pub older_than: Option<Duration>,
}

/// One shard of a transfer that is split into `count` shards. `index` starts at 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shard {
    pub index: u32,
    pub count: u32,
}

impl Shard {
    /// Returns `true` if this shard copies a file. Files are assigned by the hash of their path.
    pub fn has_file(self, path: &str) -> bool {
        let hash = blake3::hash(path.as_bytes());
        let number = u64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("the slice has eight bytes"));
        number % u64::from(self.count) == u64::from(self.index)
    }

    /// Returns `true` if this shard copies a part of a file that all shards upload together.
    pub fn has_part(self, number: u32) -> bool {
        number % self.count == self.index
    }
}

/// Column transformations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transforms {
    /// Columns whose markup is replaced by its text, before the other transformations.
    pub extract: Vec<(String, Extract)>,
    pub lookups: Vec<Lookup>,
    /// Columns whose values are replaced by hashes.
    pub mask: Vec<String>,
    pub drop: Vec<String>,
    /// Columns to rename, as `(old name, new name)` pairs.
    pub rename: Vec<(String, String)>,
    /// Names and constant values of new columns.
    pub add: Vec<(String, String)>,
}

impl Transforms {
    pub fn is_empty(&self) -> bool {
        *self == Transforms::default()
    }

    /// Returns `true` if a transformation makes a column that would collide with a source column of this name.
    pub fn produces(&self, name: &str) -> bool {
        let named = self.rename.iter().map(|(_, new)| new).chain(self.add.iter().map(|(new, _)| new));
        let mut made = named.chain(self.lookups.iter().flat_map(|lookup| &lookup.take));
        self.name_after(name) == Some(name) && made.any(|made| made == name)
    }

    /// Returns the source columns whose values are replaced with text.
    pub fn rewritten(&self) -> impl Iterator<Item = &str> {
        self.extract.iter().map(|(name, _)| name).chain(&self.mask).map(String::as_str)
    }

    /// Returns the name that a source column has afterwards, or `None` if it is dropped.
    pub fn name_after<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        if self.drop.iter().any(|dropped| dropped == name) {
            return None;
        }

        match self.rename.iter().find(|(old, _)| old == name) {
            Some((_, new)) => Some(new.as_str()),
            None => Some(name),
        }
    }
}

/// Columns joined from another table or file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lookup {
    #[serde(rename = "from")]
    pub location: String,
    /// The join column.
    pub by: String,
    pub take: Vec<String>,
}
