//! The table of options. A new option needs an entry here, and its field in [`crate::options`].

use super::{Argument, Definition, Flag, Group, Kind};
use crate::options::MAX_SPLITS;

/// The groups, in the order of the documentation.
pub static GROUPS: &[Group] = &[
    Group {
        name: "files",
        heading: "Files",
        help: "Options for selecting, writing and unpacking files.",
        options: FILES,
    },
    Group {
        name: "rows",
        heading: "Rows and documents",
        help: "Options for reading, transforming and loading rows or documents.",
        options: ROWS,
    },
    Group {
        name: "csv",
        heading: "CSV",
        help: "The dialect of CSV files, for both reading and writing.",
        options: CSV,
    },
    Group {
        name: "index",
        heading: "Search indexes",
        help: "Options that only a search index has. Those in `rows` apply to its documents too.",
        options: INDEX,
    },
    Group {
        name: "backup",
        heading: "Backups",
        help: "Options for storing and restoring backup generations.",
        options: BACKUP,
    },
];

/// The options that apply to several kinds of data, and so belong to no group.
pub static GENERAL: &[Definition] = &[
    Definition::new("include", Kind::Patterns)
        .help(
            "Copies only the files, or the tables of a schema, that match a glob. `*.csv` matches names, \
             and `raw/**/*.csv` matches paths relative to `from`.",
        )
        .aka(&["only", "pattern", "patterns", "filter"])
        .flags(&[Flag::value("include", "PATTERN")]),
    Definition::new("exclude", Kind::Patterns)
        .help("Skips the files or tables that match a glob.")
        .aka(&["except", "ignore"])
        .flags(&[Flag::value("exclude", "PATTERN")]),
    Definition::new("verify", Kind::Choice(&["listed", "read_back", "none"]))
        .default("listed")
        .help(
            "Verification after the transfer. `listed` compares the listings of both sides. `read_back` \
             compares their contents and writes a digest of all files to the `data_version` output. \
             `none` skips verification.",
        )
        .aka(&["check"])
        .flags(&[
            Flag::keyword("no-verify", "none").help("Skips verification after the transfer"),
            Flag::keyword("read-back", "read_back")
                .help("Reads both sides after the transfer, and compares their contents"),
        ]),
    Definition::new("exact", Kind::Bool)
        .help("Fails the transfer if anything is skipped or altered, instead of reporting it.")
        .aka(&["strict"])
        .flags(&[Flag::switch("exact")]),
    Definition::new("allow_empty", Kind::Bool)
        .help("Accepts a source without files or rows, even if that empties the destination.")
        .flags(&[Flag::switch("allow-empty")]),
    Definition::new("max_rate", Kind::Size)
        .help("Bandwidth limit in bytes per second, such as `10Mi`. The tasks of an array share it.")
        .aka(&["bandwidth", "rate", "bwlimit"])
        .flags(&[Flag::value("max-rate", "BYTES")]),
];

const FILES: &[Definition] = &[
    Definition::new("min_size", Kind::Size)
        .help("Copies only files of at least this size.")
        .aka(&["larger_than"])
        .flags(&[Flag::value("min-size", "BYTES")]),
    Definition::new("max_size", Kind::Size)
        .help("Copies only files of at most this size.")
        .aka(&["smaller_than"])
        .flags(&[Flag::value("max-size", "BYTES")]),
    Definition::new("newer_than", Kind::Duration)
        .help("Copies only files modified within this duration before the transfer.")
        .aka(&["max_age", "since"])
        .flags(&[Flag::value("newer-than", "DURATION")]),
    Definition::new("older_than", Kind::Duration)
        .help("Copies only files that have not been modified for this duration.")
        .aka(&["min_age"])
        .flags(&[Flag::value("older-than", "DURATION")]),
    Definition::new("overwrite", Kind::Choice(&["changed", "never"]))
        .default("changed")
        .help(
            "Policy for files that already exist at the destination. `changed` replaces them if the \
             source has changed. `never` leaves them as they are.",
        )
        .aka(&["if_exists"])
        .flags(&[
            Flag::keyword("no-overwrite", "never").help("Skips files that already exist at the destination")
        ]),
    Definition::new("mirror", Kind::Integer { min: 0, max: 100 })
        .help(
            "Deletes files that exist only at the destination, provided they make up at most this \
             percentage of the selected files there.",
        )
        .aka(&["delete", "max_delete"])
        .flags(&[Flag::value("mirror", "PERCENT")]),
    Definition::new("archive", Kind::Choice(&["unpack", "pack"]))
        .help(
            "Archive handling. `unpack` extracts the archive in `from`. `pack` writes `to` as an archive, \
             in the format given by its extension: .zip, .tar, .tar.gz, .tar.bz2 or .tar.zst.",
        )
        .aka(&["compress", "zip", "unpack"])
        .flags(&[
            Flag::keyword("unpack", "unpack").help("Extracts the archive FROM"),
            Flag::keyword("pack", "pack")
                .help("Writes TO as a .zip, .tar, .tar.gz, .tar.bz2 or .tar.zst archive"),
        ]),
    // The flag of `rows.extract` sets this option if it names no column.
    Definition::new("extract", Kind::Choice(&["html"])).help(
        "Turns each file into one document. `html` gives it the fields `path`, `title`, `text` and \
         `language`.",
    ),
    Definition::new("server_side", Kind::Choice(&["auto", "never"]))
        .default("auto")
        .help("Whether Azure or S3 may copy objects itself. With `never`, they pass through the node.")
        .flags(&[Flag::value("server-side", "WHEN")]),
    Definition::new("take_over", Kind::Bool)
        .help(
            "Discards the uncommitted blocks that another program has left under the name of an Azure \
             blob that does not exist yet.",
        )
        .flags(&[Flag::switch("take-over")]),
];

const ROWS: &[Definition] = &[
    Definition::new("mode", Kind::Choice(&["replace", "append", "merge"]))
        .default("replace")
        .help(
            "Write mode for a table or search index. `replace` replaces the existing rows. `append` adds \
             the rows, once per run. `merge` upserts them by primary key.",
        )
        .aka(&["write_disposition"])
        .flags(&[
            Flag::keyword("append", "append").help("Appends the rows instead of replacing the existing ones"),
            Flag::keyword("merge", "merge").help("Upserts the rows by primary key"),
        ]),
    Definition::new("id", Kind::Text)
        .help(
            "Comma-separated fields of a document's ID or a new table's primary key, instead of the \
             source's primary key.",
        )
        .aka(&["key", "document_id", "primary_key"])
        .flags(&[Flag::value("id", "FIELD")]),
    Definition::new("query", Kind::Template)
        .help(
            "Query to read rows from, instead of a table. It is in the language of the source: SQL, or a \
             query that selects documents.",
        )
        .aka(&["sql", "select"])
        .flags(&[Flag::value("query", "SQL")]),
    Definition::new("newer_by", Kind::Text)
        .help(
            "Merges only the rows whose value in this column is newer than at the previous load. The \
             destination stores that watermark. Requires `mode: merge`.",
        )
        .aka(&["watermark", "cursor", "incremental", "updated_at"])
        .flags(&[Flag::value("newer-by", "COLUMN")]),
    Definition::new("lookback", Kind::Text)
        .help(
            "How far before the watermark a load starts, to catch rows that were committed late: a \
             duration such as `3d`, or a number for a numeric column.",
        )
        .aka(&["overlap"])
        .flags(&[Flag::value("lookback", "OVERLAP")]),
    Definition::new("changes", Kind::Bool)
        .help(
            "Reads a MongoDB collection once, and from then on only its inserts, updates and deletions. \
             Requires `mode: merge`.",
        )
        .flags(&[Flag::switch("changes")]),
    Definition::new("row_security", Kind::Bool)
        .help("Copies only the rows that a PostgreSQL row-level security policy shows, instead of failing.")
        .flags(&[Flag::switch("row-security")]),
    Definition::new("splits", Kind::Integer { min: 1, max: MAX_SPLITS as u64 })
        .help(
            "Number of ranges in which a table is loaded, so that a retry continues with the unfinished \
             ones. An array has eight per task by default.",
        )
        .aka(&["partitions", "ranges"])
        .flags(&[Flag::value("splits", "N")]),
    Definition::new("bad_rows", Kind::Integer { min: 0, max: 1_000_000 })
        .help(
            "Maximum number of invalid rows to skip and to list in `bad-rows.csv`. A task writes that \
             file to `work/`.",
        )
        .aka(&["max_errors", "quarantine", "max_bad"])
        .flags(&[Flag::value("bad-rows", "N")]),
    Definition::new("extract", Kind::Map)
        .help(
            "Replaces the HTML in a column with its text, before the other transformations. Example: \
             `extract: { body: html }`.",
        )
        .flags(&[Flag::value("extract", "[COLUMN=]html")
            .help("Replaces the HTML in a column with its text, or else turns each file into a document")]),
    Definition::new("lookup", Kind::Lookups)
        .help("Adds columns by joining with another table or a CSV file.")
        .aka(&["lookups", "join", "enrich"]),
    Definition::new("mask", Kind::List)
        .help(
            "Replaces a column's values with keyed hashes. Equal values have equal hashes. Requires \
             `mask_key`.",
        )
        .aka(&["hash", "anonymize"])
        .flags(&[Flag::value("mask", "COLUMN")]),
    // `berth cp` has no access to secrets, and reads the key from a file instead.
    Definition::new("mask_key", Kind::Text)
        .help("Name of the secret that keys the hashes of `mask`.")
        .aka(&["salt"]),
    Definition::new("drop", Kind::List)
        .help("Columns to omit.")
        .aka(&["remove", "omit"])
        .flags(&[Flag::value("drop", "COLUMN")]),
    Definition::new("rename", Kind::Map)
        .help("Columns to rename. Example: `rename: { cust_name: name }`.")
        .aka(&["columns", "map"])
        .flags(&[Flag::value("rename", "OLD=NEW")]),
    Definition::new("add", Kind::Map)
        .help("Constant columns to add to every row. Example: `add: { day: \"${run.date}\" }`.")
        .aka(&["set", "extra"])
        .flags(&[Flag::value("add", "COLUMN=VALUE")]),
    Definition::new("cast", Kind::Map)
        .help(
            "Permits a conversion that changes a column's values. Any other such conversion is an error. \
             Example: `cast: { rate: round }`.",
        )
        .aka(&["casts", "convert"])
        .flags(&[Flag::value("cast", "COLUMN=RULE")]),
    Definition::new("types", Kind::Map)
        .help(
            "Types for the columns or index fields that the transfer creates. Example: `types: { rate: \
             \"numeric(12,6)\" }`.",
        )
        .aka(&["column_types"])
        .flags(&[Flag::value("type", "COLUMN=TYPE")]),
    Definition::new("new_columns", Kind::Choice(&["fail", "add", "ignore"]))
        .default("fail")
        .help("What to do with a source column that the destination table lacks.")
        .aka(&["schema_change", "on_schema_change"])
        .flags(&[Flag::value("new-columns", "ACTION")]),
];

const CSV: &[Definition] = &[
    Definition::new("delimiter", Kind::Text)
        .help(
            "Field separator, as one character or `tab`; by default detected, or a comma (a tab in `.tsv`).",
        )
        .aka(&["separator", "sep"])
        .flags(&[Flag::value("csv-delimiter", "CHARACTER")]),
    Definition::new("quote", Kind::Text)
        .help("Quote character; by default a double quote.")
        .aka(&["quotechar"])
        .flags(&[Flag::value("csv-quote", "CHARACTER")]),
    Definition::new("escape", Kind::Text)
        .help(
            "Character that escapes a quote inside a quoted field, or `cqlsh`; by default quotes are \
             doubled.",
        )
        .aka(&["escapechar"])
        .flags(&[Flag::value("csv-escape", "CHARACTER")]),
    Definition::new("encoding", Kind::Text)
        .help("Character encoding, such as `latin1` or `utf-16`; by default UTF-8.")
        .aka(&["charset"])
        .flags(&[Flag::value("csv-encoding", "NAME")]),
    Definition::new("header", Kind::Bool)
        .without_default()
        .help(
            "Whether the first line holds the column names; by default it does, unless it looks like a row.",
        )
        .aka(&["headers"])
        .flags(&[Flag::value("csv-header", "BOOL")]),
    Definition::new("null", Kind::Text)
        .help("Unquoted text that stands for NULL, such as `NULL`; by default an empty field.")
        .aka(&["null_value", "na"])
        .flags(&[Flag::value("csv-null", "TEXT")]),
    Definition::new("columns", Kind::List)
        .help("Column names of a file without a header.")
        .aka(&["names"])
        .flags(&[Flag::new("csv-columns", Argument::CommaSeparated { placeholder: "NAME,..." })]),
];

const INDEX: &[Definition] = &[Definition::new("data_stream", Kind::Bool)
    .help("Writes to a data stream instead of a search index.")
    .flags(&[Flag::switch("data-stream")])];

const BACKUP: &[Definition] = &[
    Definition::new("generations", Kind::Integer { min: 1, max: 10_000 })
        .help(
            "Stores a new backup generation at the destination, and retains this many. Unchanged files \
             are stored only once.",
        )
        .aka(&["retention", "versions"])
        .flags(&[Flag::value("generations", "N")]),
    Definition::new("keep_daily", Kind::Integer { min: 1, max: 10_000 })
        .help("Also retains the last generation of each of this many days, in UTC.")
        .aka(&["daily"])
        .flags(&[Flag::value("keep-daily", "N")]),
    Definition::new("keep_weekly", Kind::Integer { min: 1, max: 10_000 })
        .help("Also retains the last generation of each of this many weeks, in UTC.")
        .aka(&["weekly"])
        .flags(&[Flag::value("keep-weekly", "N")]),
    Definition::new("keep_monthly", Kind::Integer { min: 1, max: 10_000 })
        .help("Also retains the last generation of each of this many months, in UTC.")
        .aka(&["monthly"])
        .flags(&[Flag::value("keep-monthly", "N")]),
    Definition::new("series", Kind::Template)
        .help(
            "Names the series of backups that the destination belongs to, so that it can continue after the \
             job, the host or the source has changed. With `restore`, it chooses one of several series.",
        )
        .flags(&[Flag::value("series", "NAME")]),
    Definition::new("restore", Kind::Template)
        .help(
            "Restores a backup generation: `latest`, a generation's name, or the newest one as of a point \
             in time, such as `2026-01-31`.",
        )
        .aka(&["as_of", "generation"])
        .flags(&[Flag::new("restore", Argument::Optional { placeholder: "TIME", default: "latest" })]),
    Definition::new("encryption_key", Kind::Text)
        .help(
            "Name of the secret with the key that encrypts the backup, as created by `berth transfer keygen`. \
             Keep a copy outside the cluster.",
        )
        .aka(&["encrypt", "encryption", "password", "passphrase"]),
];
