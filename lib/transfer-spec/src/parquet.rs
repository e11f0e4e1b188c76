//! Which transfers read or write Parquet. It follows from names alone, so that a spec can be checked in advance.

use crate::options::Options;
use crate::{Store, compression};

const TEXT_FORMATS: [&str; 5] = ["csv", "tsv", "json", "ndjson", "jsonl"];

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
    has_format(location) || !include.is_empty() && include.iter().all(|pattern| has_format(pattern))
}

/// Returns `true` if a file is named as CSV or JSON, possibly with the extension of a compression after that.
fn is_text(location: &str) -> bool {
    let path = path(location);
    let name = compression::inner_name(&path).unwrap_or(&path);
    name.rsplit_once('.').is_some_and(|(_, extension)| TEXT_FORMATS.contains(&extension))
}

/// Returns a location in lowercase, without the query and fragment of a URL.
fn path(location: &str) -> String {
    let is_url = location.starts_with("http://") || location.starts_with("https://");
    location.split(|c| is_url && "?#".contains(c)).next().unwrap_or_default().to_ascii_lowercase()
}
