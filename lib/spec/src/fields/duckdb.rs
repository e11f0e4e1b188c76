//! Field definitions for `duckdb` tasks.

use super::IndexFields;
use crate::reader::object::object;
use crate::shape::duckdb::{PartialTransfer, Tables};
use crate::shape::template::TemplateText;
use crate::shape::text::FreeText;

object! {
    /// A query across stores. The inputs are staged as Parquet, and DuckDB runs in the sandbox.
    DuckDbFields, "duckdb" {
        /// Tables that the query reads, by name. Each is a location, or the fields of a `transfer` without `to`.
        required inputs: Tables, with Variables, aka "from", aka "tables", aka "sources";
        /// One `SELECT` statement. Variables such as `${run.date}` are bound as values, and need no quotes.
        required query: TemplateText, with Variables, aka "sql", aka "run";
        /// Destination of the result: a location, or the fields of a `transfer` without `from`.
        required output: PartialTransfer, with Variables, aka "to", aka "destination";
        /// Version of DuckDB.
        optional version: FreeText = "2.0.1";
        /// Package index to install DuckDB from. Defaults to the node's.
        optional index: IndexFields;
    }
}
