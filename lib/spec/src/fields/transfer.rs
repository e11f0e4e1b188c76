//! Field definitions for transfers, waits, SQL statements and remote jobs.

use super::Timeout;
use crate::reader::object::object;
use crate::shape::amount::Memory;
use crate::shape::builtin::{ConditionShape, Location};
use crate::shape::collection::{OneOrMore, Pairs};
use crate::shape::template::TemplateText;
use crate::shape::text::{
    ArchiveWord, ExtractWord, Flag, FreeText, Name, NewColumnsWord, OnTimeoutWord, OverwriteWord,
    RemoteKindWord, RowsWord, ServerSideWord, VerifyWord,
};
use crate::shape::{integer, millis};

object! {
    /// Copies a directory or a single file. Files that are already up to date at the destination are skipped.
    TransferFields, "transfer" {
        /// Source: a path on the node, or `az://CONNECTION/CONTAINER/PATH` with a connection created by
        /// `berth connection set`. A trailing slash copies a directory recursively. `pipe:COMMAND` reads the
        /// standard output of a command.
        required from: Location, aka "source", aka "src";
        /// Destination, in the same format as `from`.
        required to: Location, aka "destination", aka "dest", aka "dst", aka "target";
        /// Copies only files whose path relative to `from` matches one of these globs: `*.csv` matches names,
        /// `raw/**/*.csv` matches paths. For a schema, selects tables by name.
        optional include: OneOrMore<FreeText>, aka "only", aka "pattern", aka "patterns", aka "filter";
        /// Skips files or tables that match one of these globs.
        optional exclude: OneOrMore<FreeText>, aka "except", aka "ignore";
        /// Copies only files of at least this size.
        optional min_size: Memory, aka "larger_than";
        /// Copies only files of at most this size.
        optional max_size: Memory, aka "smaller_than";
        /// Copies only files modified within this duration before the transfer.
        optional newer_than: Timeout, aka "max_age", aka "since";
        /// Copies only files that have not been modified for this duration.
        optional older_than: Timeout, aka "min_age";
        /// Policy for files that already exist at the destination. `changed` replaces them if the source has
        /// changed. `never` leaves them as they are.
        optional overwrite: OverwriteWord = "changed", aka "if_exists";
        /// Archive handling. `unpack` extracts the archive in `from`. `pack` writes `to` as an archive, in
        /// the format given by its extension: .zip, .tar, .tar.gz, .tar.bz2 or .tar.zst.
        optional archive: ArchiveWord, aka "compress", aka "zip", aka "unpack";
        /// Turns each file into one document. `html` gives it the fields `path`, `title`, `text` and `language`.
        optional extract: ExtractWord;
        /// Comma-separated fields of a document's ID or a new table's primary key. Defaults to the source's
        /// primary key.
        optional id: FreeText, aka "key", aka "document_id", aka "primary_key";
        /// Reads a MongoDB collection once, and from then on only its inserts, updates and deletions. Requires
        /// `rows: merge`.
        optional changes: Flag = "false";
        /// Writes to a data stream instead of a search index.
        optional data_stream: Flag = "false";
        /// Write mode for a table or search index. `replace` replaces the existing rows. `append` adds the rows,
        /// once per run. `merge` upserts them by primary key.
        optional rows: RowsWord = "replace", aka "write_disposition", aka "mode";
        /// SQL query to read rows from, instead of the table in `from`. For a search index, a query that selects
        /// documents.
        optional query: TemplateText, aka "sql", aka "select";
        /// Watermark column for incremental loads. Copies only rows whose value in this column is newer than
        /// the watermark that the previous load stored at the destination. Requires `rows: merge`.
        optional newer_by: FreeText, aka "watermark", aka "cursor", aka "incremental", aka "updated_at";
        /// How far before the watermark a load starts, to catch rows that were committed late: a duration such
        /// as `3d`, or a number for a numeric column.
        optional lookback: FreeText, aka "overlap";
        /// Conversions to permit, by column: `cast: { rate: round }`. Any other conversion that would change a
        /// value is an error.
        optional cast: Pairs, aka "casts", aka "convert";
        /// Types for the columns or index fields that the transfer creates: `types: { rate: "numeric(12,6)" }`.
        optional types: Pairs, aka "column_types";
        /// What to do with a source column that the destination table lacks.
        optional new_columns: NewColumnsWord = "fail", aka "schema_change", aka "on_schema_change";
        /// Copies only the rows that a PostgreSQL row-level security policy shows, instead of failing.
        optional row_security: Flag = "false";
        /// Dialect and encoding of CSV files.
        optional csv: CsvFields, aka "format", aka "dialect";
        /// Maximum number of invalid rows to skip. Skipped rows are written to `work/bad-rows.csv` with the
        /// reason.
        optional bad_rows: integer!(BAD_ROWS), aka "max_errors", aka "quarantine", aka "max_bad";
        /// Number of ranges in which a table is loaded, so that a retry continues with the unfinished ones. An
        /// array has eight per task by default.
        optional splits: integer!(SPLITS), aka "partitions", aka "ranges";
        /// Adds columns by joining with another table or a CSV file.
        optional lookup: OneOrMore<LookupFields>, aka "lookups", aka "join", aka "enrich";
        /// Columns whose values are replaced with keyed hashes. Equal values have equal hashes. Requires
        /// `mask_key`.
        optional mask: OneOrMore<FreeText>, aka "hash", aka "anonymize";
        /// Name of the secret that keys the hashes of `mask`.
        optional mask_key: FreeText, aka "salt";
        /// Columns to omit.
        optional drop: OneOrMore<FreeText>, aka "remove", aka "omit";
        /// Columns to rename: `rename: { cust_name: name }`.
        optional rename: Pairs, aka "columns", aka "map";
        /// Constant columns to add to every row: `add: { day: "${run.date}" }`.
        optional add: Pairs, aka "set", aka "extra";
        /// Verification after the transfer. `listed` compares the listings of both sides. `read_back`
        /// compares their contents and writes a digest of all files to the `data_version` output. `none`
        /// skips verification.
        optional verify: VerifyWord = "listed", aka "check";
        /// Fails the transfer if anything is skipped or altered, instead of reporting it.
        optional exact: Flag = "false", aka "strict";
        /// Accepts a source without files or rows, even if that empties the destination.
        optional allow_empty: Flag = "false";
        /// Discards the uncommitted blocks that another program has left under the name of an Azure blob.
        optional take_over: Flag = "false";
        /// `auto` lets Azure or S3 copy objects without sending them through the node. `never` streams them.
        optional server_side: ServerSideWord = "auto";
        /// Number of backup generations to retain in `to`. Unchanged files are stored only once.
        optional generations: integer!(GENERATIONS), aka "retention", aka "versions";
        /// Restores a backup generation: `latest`, a generation's name, or the newest one as of a point in
        /// time, such as `2026-01-31`.
        optional restore: TemplateText, aka "as_of", aka "generation";
        /// Bandwidth limit in bytes per second, shared by all tasks of an array.
        optional max_rate: Memory, aka "bandwidth", aka "rate", aka "bwlimit";
        /// Deletes files that exist only at the destination, provided they make up at most this percentage of
        /// the destination's files.
        optional mirror: integer!(PERCENT), aka "delete", aka "max_delete";
    }
}

object! {
    /// The dialect of CSV files, for both reading and writing.
    CsvFields, "csv" {
        /// Field separator: one character, or `tab`. Defaults to a comma, or a tab for `.tsv` files.
        optional delimiter: FreeText, aka "separator", aka "sep";
        /// Quote character. Defaults to a double quote.
        optional quote: FreeText, aka "quotechar";
        /// Character that escapes a quote inside a quoted field, or `cqlsh`. By default, quotes are doubled.
        optional escape: FreeText, aka "escapechar";
        /// Character encoding, such as `latin1` or `utf-16`. Defaults to UTF-8.
        optional encoding: FreeText, aka "charset";
        /// Whether the first line holds the column names.
        optional header: Flag = "true", aka "headers";
        /// Unquoted text that stands for NULL, such as `NULL`. Defaults to an empty field.
        optional null: FreeText, aka "null_value", aka "na";
        /// Column names of a file without a header.
        optional columns: OneOrMore<FreeText>, aka "names";
    }
}

object! {
    /// Joins columns from another table on a common key.
    LookupFields, "lookup" {
        /// Table or CSV file to look up values in.
        required from: Location, aka "table", aka "source";
        /// Key column, present on both sides.
        required by: FreeText, aka "on", aka "key", aka "using";
        /// Columns to add from the lookup table.
        required take: OneOrMore<FreeText>, aka "columns", aka "select";
    }
}

object! {
    /// Conditions to wait for, with a poll interval and a timeout.
    WaitFields, "wait" {
        /// Conditions that must all hold at the same time.
        required conditions as "for": OneOrMore<ConditionShape>, aka "conditions", aka "until";
        /// Poll interval.
        optional every: millis!(POLL) = "30s", aka "poll", aka "interval", aka "poke_interval";
        /// Maximum time to wait. No limit by default.
        optional timeout: Timeout, aka "max", aka "limit";
        /// Action on timeout: `fail`, `run` the downstream tasks anyway, or `skip` them.
        optional on_timeout: OnTimeoutWord = "fail", aka "soft_fail";
    }
}

object! {
    /// A condition: exactly one of `exists`, `absent`, `http`, `tcp`, `command` or `connection`, with
    /// optional qualifiers.
    ConditionFields, "condition" {
        /// Location that must exist, in the same format as in `transfer`: a file, a non-empty directory or a
        /// non-empty table.
        optional exists: TemplateText, aka "file", aka "uri", aka "blob", aka "path";
        /// File that must not exist.
        optional absent: TemplateText, aka "missing", aka "not_exists";
        /// URL that must respond with `status`.
        optional http: TemplateText, aka "url", aka "https";
        /// Address that must accept TCP connections, such as `db:5432`.
        optional tcp: TemplateText, aka "port", aka "host";
        /// Shell command that must exit with code 0.
        optional command: TemplateText, aka "script", aka "sh", aka "run";
        /// Name of a connection. The condition holds if its store is reachable and accepts the connection's
        /// credentials.
        optional connection: TemplateText, aka "store";
        /// Minimum number of files or table rows.
        optional min_count: integer!(MIN_COUNT), aka "count", aka "files";
        /// Minimum total size of the files.
        optional min_size: Memory, aka "size", aka "bytes";
        /// Requires at least one file modified within this duration.
        optional newer_than: Timeout, aka "max_age", aka "fresh";
        /// Requires no changes for this duration, to avoid reading data that is still being written.
        optional stable_for: millis!(POLL), aka "settled", aka "quiet_for";
        /// Expected HTTP status. Defaults to `200`.
        optional status: integer!(HTTP_STATUS), aka "code";
    }
}

object! {
    /// A job that runs on an external system, controlled over HTTP. The kinds `livy` and `yarn` need only `url`
    /// and `body`. For `http`, the fields from `submit` to `cancel_body` describe the API. Requests are written
    /// as `https://...` or `POST https://...`. In a request, `{key}` expands to a unique idempotency key and
    /// `{id}` to the job ID assigned by the service.
    RemoteFields, "remote" {
        /// Type of service: `livy` (Apache Livy), `yarn` (Hadoop YARN) or `http` (any other JSON API).
        optional kind: RemoteKindWord = "http", aka "type", aka "service";
        /// Address of the Livy server or the YARN ResourceManager: `https://livy:8998`.
        optional url: TemplateText, aka "server", aka "endpoint";
        /// Body of the request that submits the job. For `livy` and `yarn`, a JSON object to which Berth adds
        /// the key. For `http`, usually JSON that contains `{key}`.
        optional body: TemplateText, aka "data", aka "json", aka "payload";
        /// Headers sent with every request: `"Authorization: Bearer ${secrets.spark}"`.
        optional headers: OneOrMore<TemplateText>, aka "header";
        /// PEM certificates of the private CA that signed the service's certificate: `${secrets.ca}`.
        optional ca: TemplateText, aka "ca_cert", aka "cacert";
        /// Request that submits the job. The method defaults to `POST`. Required for `http`.
        optional submit: TemplateText, aka "start", aka "create";
        /// Response field that contains the job ID. Defaults to `id`. Use dots for nested fields: `job.id`.
        optional id: TemplateText, aka "id_field", aka "job_id";
        /// Request that returns the job's status. Required for `http`.
        optional status: TemplateText, aka "poll", aka "get";
        /// Field of the status response that contains the state. Defaults to `state`.
        optional state: TemplateText, aka "state_field";
        /// States that mean the job succeeded. Required for `http`.
        optional succeeded: OneOrMore<TemplateText>, aka "success", aka "done", aka "ok";
        /// States that mean the job failed. Required for `http`.
        optional failed: OneOrMore<TemplateText>, aka "failure", aka "error", aka "errors";
        /// Field of the status response that contains the progress, in percent.
        optional progress: TemplateText, aka "percent";
        /// Request that fetches the job by `{key}`, or lists jobs. Berth submits the job only if it is not
        /// found. In a paged list, `{offset}` expands to the number of jobs on the earlier pages.
        optional find: TemplateText, aka "list", aka "search";
        /// Body of the `find` request.
        optional find_body: TemplateText;
        /// Field of the `find` response that contains the URL of the next page, or a token that replaces
        /// `{page}` in the request.
        optional next_page: TemplateText, aka "next", aka "page_token";
        /// Declares `submit` idempotent: the service starts at most one job per `{key}`.
        optional idempotent: Flag = "false";
        /// Request that cancels the job when the task is stopped. The method defaults to `DELETE`.
        optional cancel: TemplateText, aka "stop", aka "kill", aka "delete";
        /// Body of the `cancel` request.
        optional cancel_body: TemplateText;
        /// Poll interval.
        optional every: millis!(POLL) = "15s", aka "interval", aka "poll_interval";
    }
}

object! {
    /// Statements for a PostgreSQL or MySQL database. If the last one returns a single row, its columns become
    /// the task's outputs.
    SqlFields, "sql" {
        /// Name of a connection created by `berth connection set`.
        required connection: Name, aka "conn_id", aka "database", aka "db";
        /// One statement, or a list of them. Variables such as `${run.date}` are bound as values, so they need
        /// no quotes and cannot name a table or a column.
        required run: OneOrMore<TemplateText>, aka "query", aka "statement", aka "statements", aka "sql";
        /// Runs the statements in one transaction, which a retry never applies twice. With `false`, each
        /// statement commits by itself, and a failed task is not retried by default.
        optional transaction: Flag = "true", aka "atomic";
    }
}
