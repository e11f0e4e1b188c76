//! Which transfers read or write Parquet. It follows from names alone, so that a spec can be checked in advance.

/// Returns `true` if a location, path or pattern has the extension `.parquet`. Spark gives it to directories.
pub fn is_named(location: &str) -> bool {
    let is_url = location.starts_with("http://") || location.starts_with("https://");
    let path = location.split(|c| is_url && "?#".contains(c)).next().unwrap_or_default();
    path.trim_end_matches('/').to_ascii_lowercase().ends_with(".parquet")
}

/// Returns `true` if the files that a source selects with these `include` patterns are read as Parquet.
pub fn is_source(location: &str, include: &[String]) -> bool {
    is_named(location) || !include.is_empty() && include.iter().all(|pattern| is_named(pattern))
}
