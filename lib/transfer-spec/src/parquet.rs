//! Which transfers read or write Parquet. It follows from names alone, so that a spec can be checked in advance.

use crate::options::Options;
use crate::{Store, compression};

/// Returns `true` if a location, path or pattern has the extension `.parquet`. Spark gives it to directories.
pub fn is_named(location: &str) -> bool {
    path(location).trim_end_matches('/').ends_with(".parquet")
}

/// Returns `true` if the files that a source selects with these `include` patterns are read as Parquet.
pub fn is_source(location: &str, include: &[String]) -> bool {
    selects(location, include, is_named)
}

/// Returns `true` if a transfer to files converts CSV, JSON or documents to Parquet, or Parquet to CSV or JSON.
pub fn converts(from: &str, to: &str, options: &Options) -> bool {
    let include = &options.include;
    if options.extract.is_some() || Store::of(from).is_some_and(Store::is_index) {
        return is_named(to) && Store::of(to).is_some_and(Store::has_files);
    }

    let has_files =
        |location| Store::of(location).is_some_and(|store| store.has_files() || store == Store::Http);
    let is_converted =
        if is_source(from, include) { is_text(to) } else { is_named(to) && selects(from, include, is_text) };
    is_converted && has_files(from) && has_files(to)
}

fn selects(location: &str, include: &[String], has_format: fn(&str) -> bool) -> bool {
    has_format(location) || (!include.is_empty() && include.iter().all(|pattern| has_format(pattern)))
}

fn is_text(location: &str) -> bool {
    text_format(location).is_some()
}

/// Returns `CSV` or `JSON` if a file is named as such, possibly with the extension of a compression after that.
pub(crate) fn text_format(location: &str) -> Option<&'static str> {
    let path = path(location);
    match compression::inner_name(&path).unwrap_or(&path).rsplit_once('.')?.1 {
        "csv" | "tsv" => Some("CSV"),
        "json" | "ndjson" | "jsonl" => Some("JSON"),
        _ => None,
    }
}

/// Returns a location in lowercase, without the query and fragment of a URL.
fn path(location: &str) -> String {
    let is_url = location.starts_with("http://") || location.starts_with("https://");
    match location.split_once(['?', '#']) {
        Some((path, _)) if is_url => path.to_ascii_lowercase(),
        _ => location.to_ascii_lowercase(),
    }
}
