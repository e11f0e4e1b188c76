//! The flags of `berth cp` for files, rows and CSV. `berth-transfer` checks their values and combinations.

use std::fmt::Display;
use std::path::PathBuf;

use berth_types::assignment::format_setting;
use clap::Args;

/// The text of a transfer spec.
#[derive(Debug, Default)]
pub(super) struct SpecText(pub(super) String);

impl SpecText {
    /// Adds one line per value.
    pub(super) fn add(&mut self, name: &str, values: impl IntoIterator<Item = impl Display>) {
        self.0.extend(values.into_iter().map(|value| format_setting(name, &value.to_string())));
    }
}

#[derive(Debug, Args)]
pub(super) struct FileFlags {
    /// Only copy files or tables that match this pattern (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = FILES)]
    include: Vec<String>,
    /// Skip files or tables that match this pattern (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = FILES)]
    exclude: Vec<String>,
    /// Skip files that already exist at the destination
    #[arg(long, help_heading = FILES)]
    no_overwrite: bool,
    /// Delete files that exist only at the destination, as long as they make up at most this percentage of
    /// the destination's files
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100), help_heading = FILES)]
    mirror: Option<u8>,
    /// Treat FROM as an archive and extract it
    #[arg(long, conflicts_with = "pack", help_heading = FILES)]
    unpack: bool,
    /// Archive a directory to TO; the extension selects the format (.zip, .tar, .tar.gz, .tar.bz2 or .tar.zst)
    #[arg(long, help_heading = FILES)]
    pack: bool,
    /// Store a new backup generation in TO, and retain the latest N
    #[arg(long, value_name = "N", help_heading = FILES)]
    generations: Option<u64>,
    /// Restore a backup made with --generations: the latest one, or the one with the given name or time
    /// (e.g. --restore=2026-01-31)
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "latest", help_heading = FILES)]
    restore: Option<String>,
    /// Whether Azure or S3 may copy objects without sending them through this host [default: auto]
    #[arg(long, value_name = "WHEN", value_parser = ["auto", "never"], help_heading = FILES)]
    server_side: Option<String>,
    /// Discard uncommitted blocks that another program has left under the name of an Azure blob
    #[arg(long, help_heading = FILES)]
    take_over: bool,
}

const FILES: &str = "Files";

impl FileFlags {
    pub(super) fn write(&self, spec: &mut SpecText) {
        spec.add("include", &self.include);
        spec.add("exclude", &self.exclude);
        spec.add("overwrite", self.no_overwrite.then_some("never"));
        spec.add("mirror", self.mirror);
        spec.add("archive", self.unpack.then_some("unpack").or(self.pack.then_some("pack")));
        spec.add("generations", self.generations);
        spec.add("restore", &self.restore);
        spec.add("server_side", &self.server_side);
        spec.add("take_over", self.take_over.then_some(true));
    }
}

#[derive(Debug, Args)]
pub(super) struct RowFlags {
    /// Append rows to the table instead of replacing its contents
    #[arg(long, conflicts_with = "merge", help_heading = ROWS)]
    append: bool,
    /// Upsert rows by primary key
    #[arg(long, help_heading = ROWS)]
    merge: bool,
    /// Copy the result of this query instead of a table
    #[arg(long, value_name = "SQL", help_heading = ROWS)]
    query: Option<String>,
    /// With --merge, copy only rows whose value in this column is newer than at the previous load
    #[arg(long, value_name = "COLUMN", help_heading = ROWS)]
    newer_by: Option<String>,
    /// How far before the previous load's watermark to start (e.g. 3d, or a number)
    #[arg(long, value_name = "OVERLAP", help_heading = ROWS)]
    lookback: Option<String>,
    /// Skip up to N invalid rows and write them to bad-rows.csv
    #[arg(long, value_name = "N", help_heading = ROWS)]
    bad_rows: Option<u64>,
    /// Load a table in N ranges, so that repeating an interrupted command continues it
    #[arg(long, value_name = "N", help_heading = ROWS)]
    splits: Option<u32>,
    /// Permit a conversion that changes values, such as rate=round (repeatable)
    #[arg(long, value_name = "COLUMN=RULE", help_heading = ROWS)]
    cast: Vec<String>,
    /// SQL type of a column that the transfer creates (repeatable)
    #[arg(long = "type", value_name = "COLUMN=TYPE", help_heading = ROWS)]
    types: Vec<String>,
    /// What to do with a source column that the destination lacks [default: fail]
    #[arg(long, value_name = "ACTION", value_parser = ["add", "ignore", "fail"], help_heading = ROWS)]
    new_columns: Option<String>,
    /// Copy only the rows that a row-level security policy shows, instead of failing
    #[arg(long, help_heading = ROWS)]
    row_security: bool,
    /// Replace a column's values with keyed hashes (repeatable)
    #[arg(long, value_name = "COLUMN", requires = "mask_key_file", help_heading = ROWS)]
    mask: Vec<String>,
    /// File with the key for --mask
    #[arg(long, value_name = "FILE", requires = "mask", help_heading = ROWS)]
    pub(super) mask_key_file: Option<PathBuf>,
    /// Omit a column (repeatable)
    #[arg(long, value_name = "COLUMN", help_heading = ROWS)]
    drop: Vec<String>,
    /// Rename a column (repeatable)
    #[arg(long, value_name = "OLD=NEW", help_heading = ROWS)]
    rename: Vec<String>,
    /// Turn each file into a document with its path, title, main text and language
    #[arg(long, value_name = "FORMAT", value_parser = ["html"], help_heading = ROWS)]
    extract: Option<String>,
    /// Fields of a document's ID or a new table's primary key [default: the source's key]
    #[arg(long, value_name = "FIELD", help_heading = ROWS)]
    id: Option<String>,
    /// Copy a MongoDB collection once, and from then on only its changes
    #[arg(long, help_heading = ROWS)]
    changes: bool,
    /// Write to a data stream instead of a search index
    #[arg(long, help_heading = ROWS)]
    data_stream: bool,
}

const ROWS: &str = "Tables and search indexes";

impl RowFlags {
    pub(super) fn write(&self, spec: &mut SpecText) {
        spec.add("rows", self.append.then_some("append").or(self.merge.then_some("merge")));
        spec.add("query", &self.query);
        spec.add("newer_by", &self.newer_by);
        spec.add("lookback", &self.lookback);
        spec.add("bad_rows", self.bad_rows);
        spec.add("splits", self.splits);
        spec.add("cast", &self.cast);
        spec.add("types", &self.types);
        spec.add("new_columns", &self.new_columns);
        spec.add("row_security", self.row_security.then_some(true));
        spec.add("mask", &self.mask);
        spec.add("mask_key", self.mask_key_file.as_ref().map(|path| path.display()));
        spec.add("drop", &self.drop);
        spec.add("rename", &self.rename);
        spec.add("extract", &self.extract);
        spec.add("id", &self.id);
        spec.add("changes", self.changes.then_some(true));
        spec.add("data_stream", self.data_stream.then_some(true));
    }
}

#[derive(Debug, Args)]
pub(super) struct CsvFlags {
    /// Field separator: one character, or `tab` [default: a comma, or a tab for .tsv files]
    #[arg(long = "csv-delimiter", value_name = "CHARACTER", help_heading = CSV)]
    delimiter: Option<String>,
    /// Quote character [default: a double quote]
    #[arg(long = "csv-quote", value_name = "CHARACTER", help_heading = CSV)]
    quote: Option<String>,
    /// Character that escapes a quote inside a quoted field, or `cqlsh` [default: quotes are doubled]
    #[arg(long = "csv-escape", value_name = "CHARACTER", help_heading = CSV)]
    escape: Option<String>,
    /// Character encoding, such as latin1 or utf-16 [default: utf-8]
    #[arg(long = "csv-encoding", value_name = "NAME", help_heading = CSV)]
    encoding: Option<String>,
    /// Whether the first line holds the column names [default: true]
    #[arg(long = "csv-header", value_name = "BOOL", help_heading = CSV)]
    header: Option<bool>,
    /// Unquoted text that stands for NULL [default: an empty field]
    #[arg(long = "csv-null", value_name = "TEXT", help_heading = CSV)]
    null: Option<String>,
    /// Comma-separated column names of a file without a header
    #[arg(long = "csv-columns", value_name = "NAMES", value_delimiter = ',', help_heading = CSV)]
    columns: Vec<String>,
}

const CSV: &str = "CSV";

impl CsvFlags {
    pub(super) fn write(&self, spec: &mut SpecText) {
        spec.add("csv.delimiter", &self.delimiter);
        spec.add("csv.quote", &self.quote);
        spec.add("csv.escape", &self.escape);
        spec.add("csv.encoding", &self.encoding);
        spec.add("csv.header", self.header);
        spec.add("csv.null", &self.null);
        spec.add("csv.columns", &self.columns);
    }
}
