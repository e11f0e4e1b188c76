//! Which options work with which pair of stores. An option either has an effect or is rejected here.
//!
//! A transfer copies data between two *stores*, such as a disk, S3, PostgreSQL or Kafka. `check` runs when a
//! job spec is validated, and again before the transfer starts, when the variables in its locations have
//! values.
//!
//! It derives a few facts about the transfer, and then goes through the table `RULES`. Each row reads: if
//! this option is set (`o` is the options), this must hold (`t` is the transfer), or else report what the
//! option requires. An option can have several rows, and the first broken row becomes the error.
//!
//! A *stream* is a source that is read from a saved position, such as a Kafka topic. *Splits* are ranges of
//! one table that are loaded separately. A *connector* is a helper program that accesses a store.

use crate::csv::Csv;
use crate::options::{Archive, Limits, Mode, NewColumns, Options, RowsMode, ServerSide, Verify};
use crate::plan::Plan;
use crate::{Error, Store, azure, parquet};

/// A transfer, as far as the rules are concerned.
struct Transfer<'a> {
    from: Store,
    to: Store,
    options: &'a Options,
    reads_parquet: bool,
    writes_parquet: bool,
    /// Files are converted to or from Parquet.
    converts: bool,
    copies_schema: bool,
    can_split: bool,
}

impl Transfer<'_> {
    /// The data is parsed into rows, rather than copied as bytes.
    fn has_rows(&self) -> bool {
        self.from.is_table() || self.loads_rows() || self.converts
    }

    /// The destination stores rows or documents.
    fn loads_rows(&self) -> bool {
        self.to.is_table() || self.to.is_index()
    }

    /// Each value is converted to the type of a column.
    fn has_typed_destination(&self) -> bool {
        self.to.is_sql() || self.to.has_connector() || self.writes_parquet
    }

    /// The source consists of documents: it is a search index, or pages whose text is extracted.
    fn has_documents(&self) -> bool {
        self.from.is_index() || self.options.extract.is_some()
    }

    /// Files are copied as they are, to a store of files.
    fn copies_files(&self) -> bool {
        !self.has_rows() && !self.has_documents() && self.to.has_files()
    }

    /// Files are copied one by one, without an archive or a backup in between.
    fn is_plain_copy(&self) -> bool {
        self.copies_files() && self.options.archive.is_none() && !self.is_backup_or_restore()
    }

    fn is_backup_or_restore(&self) -> bool {
        self.options.generations.is_some() || self.options.restore.is_some()
    }

    /// The source has several files to choose from.
    fn selects_files(&self) -> bool {
        self.from.has_files() || self.options.archive == Some(Archive::Unpack)
    }

    /// The source has several files or tables to choose from by name.
    fn selects_names(&self) -> bool {
        self.selects_files() || self.copies_schema
    }

    fn is_stream(&self) -> bool {
        is_stream(self.from, self.options)
    }

    /// Both sides can be read again for a comparison.
    fn is_repeatable(&self) -> bool {
        let stores = [self.from, self.to];

        // Documents that are exported, not loaded into a table or an index, pass through a temporary file.
        let is_staged = self.has_documents() && !self.loads_rows();
        !stores.contains(&Store::Pipe) && !is_staged && self.options.archive.is_none()
    }
}

/// The condition under which an option has an effect.
struct Rule {
    /// The option as it appears in a message. Its first word is the field's name or path.
    option: &'static str,
    is_set: fn(&Options) -> bool,
    works: fn(&Transfer<'_>) -> bool,
    /// Completes the phrase "`option` requires ...".
    requires: &'static str,
}

const fn rule(
    option: &'static str,
    is_set: fn(&Options) -> bool,
    works: fn(&Transfer<'_>) -> bool,
    requires: &'static str,
) -> Rule {
    Rule { option, is_set, works, requires }
}

const FILES: &str = "a source that has files to select";
const NAMES: &str = "a source that has files to select, or a whole schema";
const ONE_TABLE: &str = "a single table rather than a schema";
const ROWS: &str = "a table as the source, or a table or search index as the destination";
const LOAD: &str = "a table or search index as the destination";
const REPEATABLE: &str = "a transfer without an archive, a command, or an export of documents to a file";

#[rustfmt::skip]
const RULES: &[Rule] = &[
    // Files.
    rule("include", |o| !o.include.is_empty(), |t| t.selects_names(), NAMES),
    rule("exclude", |o| !o.exclude.is_empty(), |t| t.selects_names(), NAMES),
    rule("min_size", |o| o.limits.min_size > 0, |t| t.selects_files(), FILES),
    rule("max_size", |o| o.limits.max_size.is_some(), |t| t.selects_files(), FILES),
    rule("newer_than", |o| o.limits.newer_than.is_some(), |t| t.selects_files(), FILES),
    rule("older_than", |o| o.limits.older_than.is_some(), |t| t.selects_files(), FILES),
    rule("overwrite", |o| !o.replace, |t| t.to.has_files() && t.options.generations.is_none(),
        "files as the destination, and no `generations`"),
    rule("mirror", |o| o.mirror.is_some(),
        |t| t.selects_files() && t.copies_files() && t.options.generations.is_none() && t.options.archive != Some(Archive::Pack),
        "directories on both sides, and neither `generations` nor `archive: pack`"),
    rule("take_over", |o| o.take_over, |t| t.to == Store::Azure, "Azure Blob Storage as the destination"),
    rule("server_side", |o| o.server_side != ServerSide::Auto,
        |t| t.is_plain_copy() && t.from == t.to && matches!(t.to, Store::Azure | Store::S3),
        "a copy within Azure Blob Storage or within S3"),

    // Archives.
    rule("archive", |o| o.archive.is_some(), |t| t.copies_files() && !t.is_backup_or_restore(),
        "files on both sides, and neither `generations` nor `restore`"),

    // Backups.
    rule("generations", |o| o.generations.is_some(), |t| t.copies_files() && t.options.restore.is_none(),
        "files on both sides (for a database, a `pipe:` source that dumps it), and no `restore`"),
    rule("keep_daily", |o| o.keep_daily > 0, |t| t.options.generations.is_some(), "`generations`"),
    rule("keep_weekly", |o| o.keep_weekly > 0, |t| t.options.generations.is_some(), "`generations`"),
    rule("keep_monthly", |o| o.keep_monthly > 0, |t| t.options.generations.is_some(), "`generations`"),
    rule("series", |o| o.series.is_some(), |t| t.is_backup_or_restore(), "`generations` or `restore`"),
    rule("restore", |o| o.restore.is_some(), |t| t.from.has_files(), "a backup directory as the source"),
    rule("encryption_key", |o| o.encryption_key.is_some(), |t| t.is_backup_or_restore() || t.options.mode == Mode::Generations,
        "`generations` or `restore`, because only backups are encrypted"),

    // Rows.
    rule("rows.mode", |o| o.rows != RowsMode::Replace, |t| t.loads_rows(), LOAD),
    rule("query", |o| o.query.is_some(), |t| t.from.is_table() || t.from.is_index(), "a table or search index as the source"),
    rule("newer_by", |o| o.newer_by.is_some(), |t| t.from.is_table() && t.loads_rows() && t.options.rows == RowsMode::Merge,
        "a table as the source, a table or search index as the destination, and `rows.mode: merge`"),
    rule("lookback", |o| o.lookback.is_some(), |t| t.options.newer_by.is_some(), "`newer_by`"),
    rule("bad_rows", |o| o.bad_rows > 0, |t| t.loads_rows() || t.writes_parquet || t.options.extract.is_some() || t.is_stream(),
        "a table, a search index or a Parquet file as the destination, a stream as the source, or `extract`"),
    rule("lookup", |o| !o.transforms.lookups.is_empty(), |t| t.has_rows(), ROWS),
    rule("mask", |o| !o.transforms.mask.is_empty(), |t| t.has_rows(), ROWS),
    rule("mask", |o| !o.transforms.mask.is_empty(), |t| t.options.mask_key.is_some(),
        "`mask_key`, the name of a secret, because anyone could confirm a guessed value against an unkeyed hash"),
    rule("mask_key", |o| o.mask_key.is_some(), |t| !t.options.transforms.mask.is_empty(), "`mask`"),
    rule("drop", |o| !o.transforms.drop.is_empty(), |t| t.has_rows() || t.from.is_index(), ROWS),
    rule("rename", |o| !o.transforms.rename.is_empty(), |t| t.has_rows(), ROWS),
    rule("add", |o| !o.transforms.add.is_empty(), |t| t.has_rows(), ROWS),
    rule("cast", |o| !o.casts.is_empty(), |t| t.loads_rows() || t.writes_parquet,
        "a table, a search index or a Parquet file as the destination"),
    rule("types", |o| !o.types.is_empty(), |t| t.has_typed_destination() || t.to.is_index(),
        "a database, a Parquet file or a search index as the destination"),
    rule("new_columns", |o| o.new_columns != NewColumns::Fail, |t| t.to.is_sql() || t.to.has_connector(),
        "a database as the destination"),
    rule("id", |o| o.id.is_some(), |t| t.to.is_index() || t.to.is_sql() || t.to.has_connector(),
        "a database or a search index as the destination"),
    rule("row_security", |o| o.row_security, |t| t.from == Store::Postgres, "PostgreSQL as the source"),

    // Splits and schemas.
    rule("splits", |o| o.splits.is_some(), |t| t.can_split,
        "one table of a database as the source, PostgreSQL or MySQL as the destination, and no `query`, `newer_by` or `bad_rows`"),
    rule("rows.mode", |o| o.rows != RowsMode::Replace, |t| !t.copies_schema, ONE_TABLE),
    rule("id", |o| o.id.is_some(), |t| !t.copies_schema, ONE_TABLE),
    rule("query", |o| o.query.is_some(), |t| !t.copies_schema, ONE_TABLE),
    rule("bad_rows", |o| o.bad_rows > 0, |t| !t.copies_schema, ONE_TABLE),
    rule("lookup", |o| !o.transforms.lookups.is_empty(), |t| !t.copies_schema, ONE_TABLE),
    rule("mask", |o| !o.transforms.mask.is_empty(), |t| !t.copies_schema, ONE_TABLE),
    rule("drop", |o| !o.transforms.drop.is_empty(), |t| !t.copies_schema, ONE_TABLE),
    rule("rename", |o| !o.transforms.rename.is_empty(), |t| !t.copies_schema, ONE_TABLE),
    rule("add", |o| !o.transforms.add.is_empty(), |t| !t.copies_schema, ONE_TABLE),

    // File formats.
    rule("extract", |o| o.extract.is_some(), |t| t.from.has_files() || t.from == Store::Http,
        "files that are pages as the source, or else the column that has the HTML, as in `--extract body=html`"),
    rule("extract", |o| !o.transforms.extract.is_empty(), |t| t.has_rows(), ROWS),
    rule("extract", |o| !o.transforms.extract.is_empty(), |t| !t.copies_schema, ONE_TABLE),
    rule("csv", |o| o.csv != Csv::default(), |t| !t.has_documents(), "a source other than a search index, and no `extract`"),
    rule("csv", |o| o.csv != Csv::default(), |t| t.converts || !t.reads_parquet && !t.writes_parquet, "CSV files rather than Parquet"),
    rule("csv", |o| o.csv != Csv::default(), |t| t.converts || t.from.is_table() != (t.loads_rows() || t.to == Store::Pipe),
        "CSV files on one side, and a table, a search index or a destination command on the other"),
    rule("csv", |o| o.csv.encoding.is_some() || o.csv.null.is_some() || !o.csv.columns.is_empty(), |t| t.to != Store::Pipe,
        "a destination other than a command for `encoding`, `null` and `columns`, because a command receives the bytes unchanged"),
    rule("csv.escape: cqlsh", |o| o.csv.is_cqlsh, |t| !t.from.is_table() && t.loads_rows(),
        "files as the source, and a table or search index as the destination"),

    // Azure Table Storage.
    rule("rows.mode: append", |o| o.rows == RowsMode::Append, |t| t.to != Store::AzureTable,
        "a destination other than Azure Table Storage, where a row replaces the one with its key (`rows.mode: merge`)"),
    rule("newer_by", |o| o.newer_by.is_some(), |t| t.to != Store::AzureTable,
        "a destination other than Azure Table Storage, which cannot store a watermark with the rows"),

    // Streams.
    rule("changes", |o| o.changes, |t| matches!(t.from, Store::Mongodb | Store::Connector) && t.options.rows == RowsMode::Merge,
        "MongoDB or a custom connector as the source, and `rows.mode: merge`"),
    rule("newer_by", |o| o.newer_by.is_some(), |t| !t.is_stream(), "a source other than a stream, which continues at its position"),
    rule("query", |o| o.query.is_some(), |t| t.from != Store::Kafka, "a source other than Kafka"),
    rule("data_stream", |o| o.data_stream, |t| !t.is_stream() || t.options.rows == RowsMode::Append,
        "`rows.mode: append` if the source is a stream, because documents cannot be updated or deleted"),
    rule("rows.mode: replace", |o| o.rows == RowsMode::Replace, |t| t.to != Store::Kafka && !(t.is_stream() && t.loads_rows()),
        "a source and a destination other than a stream; use `rows.mode: append` for every record, or `rows.mode: merge` for the latest with each key"),
    rule("overwrite", |o| !o.replace, |t| !t.is_stream(), "a source other than a stream, whose files are never overwritten"),
    rule("verify: read_back", |o| o.verify == Verify::ReadBack, |t| t.to != Store::Kafka, "a destination other than Kafka"),
    rule("verify: read_back", |o| o.verify == Verify::ReadBack,
        |t| !(t.is_stream() && t.to.has_connector() && t.options.rows == RowsMode::Append),
        "`rows.mode: merge` for a stream into this store, where an appended batch that differs cannot be rolled back"),
    rule("only verify", |o| o.mode == Mode::Verify, |t| ![t.from, t.to].contains(&Store::Kafka),
        "a source and a destination other than Kafka, which keeps only its recent records"),
    rule("only plan", |o| o.mode == Mode::Plan, |t| !t.is_stream() || t.to != Store::Kafka,
        "a destination other than Kafka for a stream, because reading its position would stop a running load"),

    // Search indexes.
    rule("data_stream", |o| o.data_stream, |t| t.to == Store::Search && t.options.rows != RowsMode::Replace,
        "Elasticsearch or OpenSearch as the destination, and `rows.mode: append` or `rows.mode: merge`"),
    rule("rows.mode: append", |o| o.rows == RowsMode::Append, |t| t.to != Store::Solr,
        "a destination other than Solr, where a document replaces the one with its ID (`rows.mode: merge`)"),
    rule("newer_by", |o| o.newer_by.is_some(), |t| t.to != Store::Solr,
        "a destination other than Solr, which cannot store a watermark with the documents (select recent rows with `query`)"),

    // Verification.
    rule("verify: read_back", |o| o.verify == Verify::ReadBack, |t| t.is_repeatable() || t.to.is_index() || (t.has_documents() && t.to != Store::Pipe),
        "a transfer without an archive or a command"),
    rule("only verify", |o| o.mode == Mode::Verify, |t| t.is_repeatable(), REPEATABLE),
    rule("only verify", |o| o.mode == Mode::Verify, |t| !t.has_rows() || t.loads_rows(),
        "a table or search index as the destination of rows; for an export, use `verify: read_back`"),
    rule("only plan", |o| o.mode == Mode::Plan, |t| t.is_repeatable(), REPEATABLE),
];

/// Returns whether a location names all tables of a schema, as in `pg://crm/public.*` or `mysql://shop/*`.
pub fn is_schema(location: &str) -> bool {
    Store::of(location).is_some_and(Store::is_sql) && (location.ends_with(".*") || location.ends_with("/*"))
}

/// Returns whether a transfer can load its table in splits.
pub(crate) fn can_split(from: &str, to: &str, options: &Options) -> bool {
    let has_ranges = |store: Store| (store.is_sql() || store.has_connector()) && !is_stream(store, options);
    Store::of(from).is_some_and(has_ranges)
        && Store::of(to).is_some_and(Store::is_sql)
        && !is_schema(from)
        && options.query.is_none()
        && options.newer_by.is_none()
        && options.bad_rows == 0
}

/// Returns `true` if a source is read from a position that the destination stores.
pub fn is_stream(from: Store, options: &Options) -> bool {
    from == Store::Kafka || options.changes
}

/// Checks a transfer as [`check`] does, and returns what it has to do.
pub fn resolve(from: &str, to: &str, options: &Options) -> Result<Plan, Error> {
    check(from, to, options)?;
    Ok(Plan::new(from, to, options))
}

/// Checks that a transfer between two locations is possible, and that each of its options has an effect.
/// The locations may contain unrendered templates.
pub fn check(from: &str, to: &str, options: &Options) -> Result<(), Error> {
    let reads_parquet = parquet::is_source(from, &options.include);
    let writes_parquet = parquet::is_named(to);
    let converts = parquet::converts(from, to, options);
    let copies_schema = is_schema(from);
    let can_split = can_split(from, to, options);
    if copies_schema != is_schema(to) {
        let remedy = "as in `from: pg://crm/public.*` and `to: mysql://shop/*`";
        return Err(Error::new(
            "to",
            format!("both sides must be schemas of PostgreSQL or MySQL, or neither, {remedy}"),
        ));
    }

    let formats = parquet::text_format(from).zip(parquet::text_format(to));
    let from = store_of("from", from)?;
    let to = store_of("to", to)?;
    let transfer = Transfer {
        from,
        to,
        options,
        reads_parquet: reads_parquet && !from.is_table(),
        writes_parquet: writes_parquet && (from.is_table() || converts) && to.has_files(),
        converts,
        copies_schema,
        can_split,
    };

    check_stores(&transfer)?;

    // A plain copy between the extensions of two different text formats would only mislabel the file.
    if let Some((actual, named)) = formats
        && actual != named
        && transfer.copies_files()
        && from != Store::Pipe
    {
        let remedy = "keep the extension, or convert it by way of a .parquet file or a table";
        return Err(Error::new("to", format!("a copy does not convert {actual} to {named}; {remedy}")));
    }

    check_limits(&options.limits)?;
    options.csv.check()?;

    match RULES.iter().find(|rule| (rule.is_set)(options) && !(rule.works)(&transfer)) {
        Some(rule) => Err(violation(rule, &transfer)),
        None => Ok(()),
    }
}

/// Returns the store of a location. `side` is `from` or `to`.
fn store_of(side: &str, location: &str) -> Result<Store, Error> {
    // A SAS URL that comes from a parameter or an output is downloaded like any other URL.
    if Store::of(location) != Some(Store::Http)
        && let Some(error) = azure::location_error(location)
    {
        let message = format!("`{side}` {error}; `berth cp` needs a connection with `--local`");
        return Err(Error::new(side, message));
    }

    let scheme = location.split("://").next().unwrap_or_default();
    Store::of(location).ok_or_else(|| Error::new(side, format!("unknown store `{scheme}://`")))
}

/// Rejects a store that cannot be on its side of the transfer.
fn check_stores(transfer: &Transfer<'_>) -> Result<(), Error> {
    let Transfer { from, to, .. } = *transfer;
    if to == Store::Http {
        return Err(Error::new("to", "an HTTP URL can only be a source"));
    }

    if transfer.is_stream() && matches!(to, Store::AzureTable | Store::Solr | Store::Pipe) {
        let remedy = "copy the stream to a database, Elasticsearch or files first";
        let message = format!("{} cannot store a stream's position; {remedy}", to.description());
        return Err(Error::new("to", message));
    }

    for (side, store) in [("from", from), ("to", to)] {
        if store == Store::AzureQueue {
            return Err(Error::new(side, "an Azure queue can only trigger a job; use it in `events.queue`"));
        }
    }
    Ok(())
}

/// Returns the error for a transfer that breaks a rule.
fn violation(rule: &Rule, transfer: &Transfer<'_>) -> Error {
    let field = rule.option.split([':', ' ']).next().unwrap_or_default();
    let subject = match rule.option {
        "only plan" => "a dry run".to_owned(),
        "only verify" => "verification".to_owned(),
        option => format!("`{option}`"),
    };

    let from = transfer.from.description();
    let to = transfer.to.description();
    Error::new(field, format!("{subject} requires {}; this transfer is from {from} to {to}", rule.requires))
}

/// Rejects limits that no file can meet.
fn check_limits(limits: &Limits) -> Result<(), Error> {
    if limits.max_size.is_some_and(|max_size| max_size < limits.min_size) {
        return Err(Error::new("max_size", "`max_size` is less than `min_size`, so no file would be copied"));
    }
    if limits.newer_than.zip(limits.older_than).is_some_and(|(newer, older)| newer < older) {
        let message = "`newer_than` is shorter than `older_than`, so no file would be copied";
        return Err(Error::new("newer_than", message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition;

    /// Returns the option that a transfer is rejected for. Options are given by their name or path.
    fn rejected(from: &str, to: &str, settings: &[(&str, &str)]) -> Option<String> {
        let find = |name: &str| definition::all().find(|option| option.name == name || option.path() == name);
        let arguments = settings.iter().map(|&(name, value)| (find(name).unwrap(), value));
        let options = definition::tree_from_arguments(arguments).and_then(|tree| Options::from_tree(&tree));
        options.and_then(|options| check(from, to, &options)).err().map(|error| error.option)
    }

    #[test]
    fn rejects_options_that_would_have_no_effect() {
        for (from, to, name, value) in [
            ("pg://a/t", "pg://b/t", "include", "*.csv"),
            ("pg://a/t", "pg://b/t", "mirror", "10"),
            ("pg://a/t", "/out.csv", "rows.mode", "merge"),
            ("pg://a/t", "pg://b/t", "newer_by", "at"),
            ("pg://a/t", "pg://b/t", "mask", "mail"),
            ("pg://a/t", "/out.csv", "splits", "4"),
            ("pg://a/public.*", "mysql://b/*", "splits", "4"),
            ("pg://a/public.*", "mysql://b/*", "rows.mode", "merge"),
            ("/in/", "/out/", "drop", "a"),
            ("/in/", "/out/", "id", "a"),
            ("/in/", "s3://c/b/", "take_over", "true"),
            ("/in.csv", "pg://b/t", "query", "SELECT 1"),
            ("/in/", "pipe:cat", "verify", "read_back"),
            ("mysql://a/t", "pg://b/t", "row_security", "true"),
            ("pg://a/t", "/out.parquet", "new_columns", "add"),
            ("/in.csv", "solr://b/c", "rows.mode", "append"),
            ("pg://a/t", "solr://b/c", "extract", "html"),
            ("es://a/i", "/out/", "generations", "3"),
            ("/in/", "/out/", "keep_weekly", "3"),
            ("/in/", "/out/", "series", "files"),
            ("solr://a/c", "/out.ndjson", "rename", "a=b"),
            ("solr://a/c", "pg://b/t", "include", "*.csv"),
        ] {
            assert_eq!(rejected(from, to, &[]), None, "{from} {to}");
            assert_eq!(rejected(from, to, &[(name, value)]).as_deref(), Some(name), "{from} {to}");
        }
    }

    #[test]
    fn accepts_options_that_work_together() {
        let incremental = [("rows.mode", "merge"), ("newer_by", "at"), ("lookback", "3d")];
        assert_eq!(rejected("pg://a/t", "mysql://b/t", &incremental), None);
        assert_eq!(rejected("/in/", "az://c/b/", &[("mirror", "10"), ("exclude", "*.tmp")]), None);
        assert_eq!(rejected("/in.csv", "pg://b/t", &[("csv.delimiter", ";")]), None);
        assert_eq!(rejected("/in.parquet", "pg://b/t", &[("csv.delimiter", ";")]).as_deref(), Some("csv"));
    }

    #[test]
    fn stream_needs_a_destination_that_keeps_its_rows_and_its_position() {
        let merge = ("rows.mode", "merge");
        for (from, to, settings, expected) in [
            ("kafka://a/t", "/out/", &[("bad_rows", "1")][..], None),
            ("kafka://a/t", "pg://b/t", &[], Some("rows.mode")),
            ("kafka://a/t", "solr://b/c", &[merge], Some("to")),
            ("kafka://a/t", "pipe:cat", &[], Some("to")),
            ("kafka://a/t", "pg://b/t", &[merge, ("newer_by", "at")], Some("newer_by")),
            ("pg://a/t", "kafka://b/t", &[], Some("rows.mode")),
            (
                "kafka://a/t",
                "mongodb://b/c",
                &[("rows.mode", "append"), ("verify", "read_back")],
                Some("verify"),
            ),
            ("kafka://a/t", "mongodb://b/c", &[merge, ("verify", "read_back")], None),
            ("mongodb://a/c", "es://b/i", &[merge, ("changes", "true")], None),
            ("mongodb://a/c", "/out/", &[("changes", "true")], Some("changes")),
            ("pg://a/t", "pg://b/t", &[merge, ("changes", "true")], Some("changes")),
        ] {
            assert_eq!(rejected(from, to, settings).as_deref(), expected, "{from} {to}");
        }
    }

    #[test]
    fn copy_cannot_name_a_file_after_another_format() {
        for (from, to) in [("/a.ndjson", "/b.csv"), ("https://h/a.CSV.gz?v=1", "s3://c/b/a.json.gz")] {
            assert_eq!(rejected(from, to, &[]).as_deref(), Some("to"), "{from} {to}");
        }
        for from in ["/a.txt", "/a.parquet", "pg://a/public.json", "pipe:./to-csv a.json"] {
            assert_eq!(rejected(from, "/b.csv", &[]), None, "{from}");
        }
    }

    #[test]
    fn rejects_invalid_values() {
        for (name, value) in [("include", "["), ("files.overwrite", "nevr"), ("files.mirror", "101")] {
            assert_eq!(rejected("/in/", "/out/", &[(name, value)]).as_deref(), Some(name));
        }
        let limits = [("min_size", "2"), ("max_size", "1")];
        assert_eq!(rejected("/in/", "/out/", &limits).as_deref(), Some("max_size"));
    }
}
