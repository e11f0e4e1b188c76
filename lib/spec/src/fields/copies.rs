//! The tables of copies, and of what tasks wait for.

use super::{HOUR, SECOND, Timeout};
use crate::reader::object::object;
use crate::shape::amount::Memory;
use crate::shape::builtin::{ConditionShape, Place};
use crate::shape::collection::{OneOrMore, Pairs};
use crate::shape::duration::DurationIn;
use crate::shape::number::IntIn;
use crate::shape::template::TemplateText;
use crate::shape::text::{ArchiveWord, Flag, FreeText, OnTimeoutWord, OverwriteWord, RowsWord, VerifyWord};

object! {
    /// A copy of a folder or of one file. What the destination has already is not copied again.
    TransferFields, "transfer" {
        /// A path of the node, or `az://CONNECTION/CONTAINER/PATH` with a connection that `berth connection set` has made. A
        /// slash at the end means a folder with all that is in it. `pipe:COMMAND` takes what a command writes.
        required from: Place, aka "source", aka "src";
        /// Where it goes, in the same form.
        required to: Place, aka "destination", aka "dest", aka "dst", aka "target";
        /// Only files whose path below `from` matches one of these patterns: `*.csv` for names, `raw/**/*.csv` for paths.
        optional include: OneOrMore<FreeText>, aka "only", aka "pattern", aka "patterns", aka "filter";
        /// No files that match one of these.
        optional exclude: OneOrMore<FreeText>, aka "except", aka "ignore";
        /// Only files of this size or more.
        optional min_size: Memory, aka "larger_than";
        /// Only files of this size or less.
        optional max_size: Memory, aka "smaller_than";
        /// Only files that were changed within this time before the copy.
        optional newer_than: Timeout, aka "max_age", aka "since";
        /// Only files that have not changed for this time.
        optional older_than: Timeout, aka "min_age";
        /// What happens to files that are there already: `changed` replaces them if the source is another one by now, `never`
        /// leaves them.
        optional overwrite: OverwriteWord = "changed", aka "if_exists";
        /// `unpack`: `from` is an archive, and what is in it is copied. `pack`: `to` becomes one, whose form follows from its name: .zip,
        /// .tar, .tar.gz or .tar.zst.
        optional archive: ArchiveWord, aka "compress", aka "zip", aka "extract";
        /// The field that has the id of a document, for a search index. Without it, the id follows from the content.
        optional id: FreeText, aka "key", aka "document_id", aka "primary_key";
        /// What happens to the rows of a table that are there already: `replace`, or `append` to them, once for each run, or `merge`: rows
        /// with the same primary key are replaced.
        optional rows: RowsWord = "replace", aka "write_disposition", aka "mode";
        /// Rows come from this query, and not from the table of `from`.
        optional query: TemplateText, aka "sql", aka "select";
        /// Only rows whose value in this column is newer than all that are at the destination. It needs `rows: merge`.
        optional newer_by: FreeText, aka "watermark", aka "cursor", aka "incremental", aka "updated_at";
        /// So many rows that do not fit into the table may be left out. They are in `work/bad-rows.csv`, with the reason.
        optional bad_rows: IntIn<0, 1_000_000>, aka "max_errors", aka "quarantine", aka "max_bad";
        /// Columns that come from another table, or from a csv file.
        optional lookup: OneOrMore<LookupFields>, aka "lookups", aka "join", aka "enrich";
        /// Columns whose values become hashes. The same value has the same hash.
        optional mask: OneOrMore<FreeText>, aka "hash", aka "anonymize";
        /// Columns that are left out.
        optional drop: OneOrMore<FreeText>, aka "remove", aka "omit";
        /// New names of columns: `rename: { cust_name: name }`.
        optional rename: Pairs, aka "columns", aka "map";
        /// Columns with a value that all rows get: `add: { day: "${run.date}" }`.
        optional add: Pairs, aka "set", aka "extra";
        /// `listed`: afterwards, both sides are compared once more by their lists. `read_back`: by their contents, and the output `seal` stands
        /// for all of them. `none`: they are not.
        optional verify: VerifyWord = "listed", aka "check";
        /// Each copy is a new folder below `to`, and so many stay: a backup.
        optional generations: IntIn<1, 10_000>, aka "retention", aka "versions";
        /// Takes such a backup back: `latest`, or the newest one until a time, such as `2026-01-31`.
        optional restore: TemplateText, aka "as_of", aka "generation";
        /// The most that is copied in a second, by all tasks of an array together.
        optional max_rate: Memory, aka "bandwidth", aka "rate", aka "bwlimit";
        /// Also deletes what only the destination has, if that is at most this share of its files, in percent.
        optional mirror: IntIn<0, 100>, aka "delete", aka "max_delete";
    }
}

object! {
    /// Columns of another table for rows with the same value in one column.
    LookupFields, "lookup" {
        /// The other table, or a csv file.
        required from: Place, aka "table", aka "source";
        /// The column that both have.
        required by: FreeText, aka "on", aka "key", aka "using";
        /// The columns that come from there.
        required take: OneOrMore<FreeText>, aka "columns", aka "select";
    }
}

object! {
    /// What a task waits for, and for how long.
    WaitFields, "wait" {
        /// The conditions. All of them must hold at the same time.
        required conditions as "for": OneOrMore<ConditionShape>, aka "conditions", aka "until";
        /// The time between two looks.
        optional every: DurationIn<SECOND, HOUR> = "30s", aka "poll", aka "interval", aka "poke_interval";
        /// How long it waits; without it there is no limit.
        optional timeout: Timeout, aka "max", aka "limit";
        /// What happens then: `fail`, or `run` what comes next anyway, or `skip` it.
        optional on_timeout: OnTimeoutWord = "fail", aka "soft_fail";
    }
}

object! {
    /// A condition: one of `exists`, `absent`, `http`, `tcp`, `command` and `connection`, and what else must hold.
    ConditionFields, "condition" {
        /// A file that must be there, a folder with a file in it, or a table with a row: a place as in `transfer`.
        optional exists: TemplateText, aka "file", aka "uri", aka "blob", aka "path";
        /// A file that must not be there.
        optional absent: TemplateText, aka "missing", aka "not_exists";
        /// An address of the web that must answer with `status`.
        optional http: TemplateText, aka "url", aka "https";
        /// A port that must accept connections: `db:5432`.
        optional tcp: TemplateText, aka "port", aka "host";
        /// A command of a shell that must end with success.
        optional command: TemplateText, aka "script", aka "sh", aka "run";
        /// A connection whose store must let us in.
        optional connection: TemplateText, aka "store";
        /// So many files at least, or rows of a table.
        optional min_count: IntIn<1, 1_000_000_000>, aka "count", aka "files";
        /// So large at least, all files together.
        optional min_size: Memory, aka "size", aka "bytes";
        /// At least one file was changed within this time.
        optional newer_than: Timeout, aka "max_age", aka "fresh";
        /// Nothing has changed for this long, so that nobody is still writing.
        optional stable_for: DurationIn<SECOND, HOUR>, aka "settled", aka "quiet_for";
        /// The status of the answer, `200` without it.
        optional status: IntIn<100, 599>, aka "code";
    }
}

object! {
    /// A job of another system. Requests are written as `https://...` or `POST https://...`. In them, `{key}` stands for a name that no
    /// other job has, and `{id}` for what the service calls the job.
    RemoteFields, "remote" {
        /// The request that starts the job; a `POST` if it does not say.
        required submit: TemplateText, aka "url", aka "start", aka "create";
        /// What is sent with it, usually JSON with `{key}` in it.
        optional body: TemplateText, aka "data", aka "json", aka "payload";
        /// Sent with each request: `"Authorization: Bearer ${secrets.spark}"`.
        optional headers: OneOrMore<TemplateText>, aka "header";
        /// Where the answer has the job's id, `id` without it. Dots lead into tables: `job.id`.
        optional id: TemplateText, aka "id_field", aka "job_id";
        /// The request that says how the job is.
        required status: TemplateText, aka "poll", aka "get";
        /// Where that answer has the state, `state` without it.
        optional state: TemplateText, aka "state_field";
        /// The states of a job that has ended well.
        required succeeded: OneOrMore<TemplateText>, aka "success", aka "done", aka "ok";
        /// The states of a job that has ended badly.
        required failed: OneOrMore<TemplateText>, aka "failure", aka "error", aka "errors";
        /// Where that answer has the progress, in percent.
        optional progress: TemplateText, aka "percent";
        /// The request that lists the newest jobs. When an answer was lost, the job is looked for there by its `{key}` before it is started again.
        optional find: TemplateText, aka "list", aka "search";
        /// What is sent with it.
        optional find_body: TemplateText;
        /// The service starts only one job for each `{key}`, however often it is asked.
        optional repeatable: Flag = "false", aka "idempotent";
        /// The request that ends the job when the task is to stop; a `DELETE` if it does not say.
        optional cancel: TemplateText, aka "stop", aka "kill", aka "delete";
        /// What is sent with it.
        optional cancel_body: TemplateText;
        /// The time between two looks.
        optional every: DurationIn<SECOND, HOUR> = "15s", aka "interval", aka "poll_interval";
    }
}
