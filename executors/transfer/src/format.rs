//! Rows in files: CSV (RFC 4180 and its dialects), NDJSON and JSON arrays.
//!
//! ```text
//! file ──> decompress ──> decode ──> RecordReader ──> FileRows ──> common row format
//! file <── compress <──── encode <── export <───────────────────── common row format
//! ```
//! Every file is parsed here and never by a database, so it means the same at every destination.
//! [`RecordReader`] reads the records of one file as they are. [`FileRows`] presents several files as one
//! table. [`export`] writes a table as a file, and [`ExportedRows`] reads it back. [`ObjectWriter`] writes one
//! row as a JSON object.

mod chunks;
pub(crate) mod compression;
mod cqlsh;
pub(crate) mod csv;
mod detect;
pub(crate) mod edm;
mod encoding;
mod export;
mod exported_rows;
mod file_rows;
pub(crate) mod hive;
pub(crate) mod html;
mod infer;
pub(crate) mod json;
mod names;
mod records;

pub(crate) use chunks::Chunks;
pub(crate) use export::export;
pub(crate) use exported_rows::ExportedRows;
pub(crate) use file_rows::FileRows;
pub(crate) use json::ObjectWriter;
pub(crate) use records::{ReadOptions, Record, RecordReader};

/// The format of a file of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Csv,
    /// CSV whose default delimiter is a tab.
    Tsv,
    /// One JSON object per line.
    Ndjson,
    /// An array of JSON objects.
    Json,
}

impl Format {
    /// Returns the format that a file's extension indicates, ignoring case and a compression extension.
    pub(crate) fn of(path: &str) -> Option<Format> {
        let path = path.to_ascii_lowercase();
        match compression::inner_name(&path).unwrap_or(&path).rsplit_once('.')?.1 {
            "csv" => Some(Format::Csv),
            "tsv" => Some(Format::Tsv),
            "ndjson" | "jsonl" => Some(Format::Ndjson),
            "json" => Some(Format::Json),
            _ => None,
        }
    }

    pub(crate) fn is_json(self) -> bool {
        matches!(self, Format::Ndjson | Format::Json)
    }

    pub(crate) fn extension(self) -> &'static str {
        match self {
            Format::Csv => "csv",
            Format::Tsv => "tsv",
            Format::Ndjson => "ndjson",
            Format::Json => "json",
        }
    }
}
