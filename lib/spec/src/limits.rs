//! Parser limits for spec documents. Limits that apply to every spec, regardless of its origin, are in
//! `berth_types::job_spec`.

/// Maximum document size, in bytes.
pub const TEXT_BYTES_MAX: usize = berth_text::BYTES_MAX;
/// Maximum nesting depth of lists and maps.
pub const DEPTH_MAX: usize = 64;
/// Maximum number of values in a document, after alias expansion.
pub const NODES_MAX: u64 = 1_000_000;
/// Maximum total size of the strings in a document, after alias expansion.
pub const EXPANDED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Maximum number of diagnostics in a report.
pub const DIAGNOSTICS_MAX: usize = 200;
