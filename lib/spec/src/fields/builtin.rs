//! Field definitions for waits, SQL statements and remote jobs.

use super::Timeout;
use crate::reader::object::object;
use crate::shape::amount::Memory;
use crate::shape::builtin::ConditionShape;
use crate::shape::collection::OneOrMore;
use crate::shape::template::TemplateText;
use crate::shape::text::{Flag, Name, OnTimeoutWord, RemoteKindWord};
use crate::shape::{integer, millis};

object! {
    /// Conditions to wait for, with a poll interval and a timeout.
    WaitFields, "wait" {
        /// Conditions that must all hold at the same time.
        required conditions as "for": OneOrMore<ConditionShape>, with Variables, aka "conditions", aka "until";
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
        optional exists: TemplateText, with Variables, aka "file", aka "uri", aka "blob", aka "path";
        /// File that must not exist.
        optional absent: TemplateText, with Variables, aka "missing", aka "not_exists";
        /// URL that must respond with `status`.
        optional http: TemplateText, with Variables, aka "url", aka "https";
        /// Address that must accept TCP connections, such as `db:5432`.
        optional tcp: TemplateText, with Variables, aka "port", aka "host";
        /// Shell command that must exit with code 0.
        optional command: TemplateText, with Variables, aka "script", aka "sh", aka "run";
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
        optional url: TemplateText, with Variables, aka "server", aka "endpoint";
        /// Body of the request that submits the job. For `livy` and `yarn`, a JSON object to which Berth adds
        /// the key. For `http`, usually JSON that contains `{key}`.
        optional body: TemplateText, with Variables, aka "data", aka "json", aka "payload";
        /// Headers sent with every request: `"Authorization: Bearer ${secrets.spark}"`.
        optional headers: OneOrMore<TemplateText>, with Variables, aka "header";
        /// PEM certificates of the private CA that signed the service's certificate: `${secrets.ca}`.
        optional ca: TemplateText, with Variables, aka "ca_cert", aka "cacert";
        /// Request that submits the job. The method defaults to `POST`. Required for `http`.
        optional submit: TemplateText, with Variables, aka "start", aka "create";
        /// Response field that contains the job ID. Defaults to `id`. Use dots for nested fields: `job.id`.
        optional id: TemplateText, with Variables, aka "id_field", aka "job_id";
        /// Request that returns the job's status. Required for `http`.
        optional status: TemplateText, with Variables, aka "poll", aka "get";
        /// Field of the status response that contains the state. Defaults to `state`. Of a list of fields, the first
        /// one that the response has counts.
        optional state: OneOrMore<TemplateText>, with Variables, aka "state_field";
        /// States that mean the job succeeded. Required for `http`.
        optional succeeded: OneOrMore<TemplateText>, with Variables, aka "success", aka "done", aka "ok";
        /// States that mean the job failed. Required for `http`.
        optional failed: OneOrMore<TemplateText>, with Variables, aka "failure", aka "error", aka "errors";
        /// Field of the status response that contains the progress, in percent.
        optional progress: TemplateText, with Variables, aka "percent";
        /// Request that fetches the job by `{key}`, or lists jobs. Berth submits the job only if it is not
        /// found. In a paged list, `{offset}` expands to the number of jobs on the earlier pages.
        optional find: TemplateText, with Variables, aka "list", aka "search";
        /// Body of the `find` request.
        optional find_body: TemplateText, with Variables;
        /// Field of the `find` response that contains the URL of the next page, or a token that replaces
        /// `{page}` in the request.
        optional next_page: TemplateText, with Variables, aka "next", aka "page_token";
        /// Declares `submit` idempotent: the service starts at most one job per `{key}`.
        optional idempotent: Flag = "false";
        /// Request that cancels the job when the task is stopped. The method defaults to `DELETE`.
        optional cancel: TemplateText, with Variables, aka "stop", aka "kill", aka "delete";
        /// Body of the `cancel` request.
        optional cancel_body: TemplateText, with Variables;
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
        required run: OneOrMore<TemplateText>, with Variables, aka "query", aka "statement", aka "statements",
            aka "sql";
        /// Runs the statements in one transaction, which a retry never applies twice. With `false`, each
        /// statement commits by itself, and a failed task is not retried by default.
        optional transaction: Flag = "true", aka "atomic";
    }
}
