//! The exit codes of `berth-transfer`, which `error::Kind` describes.
//!
//! The numbers are repeated here, so that a test fails if one changes.

pub(crate) const OK: i32 = 0;
pub(crate) const FAILED: i32 = 1;
pub(crate) const INVALID: i32 = 64;
pub(crate) const NOT_FOUND: i32 = 66;
pub(crate) const UNAVAILABLE: i32 = 69;
pub(crate) const CONFLICT: i32 = 73;
pub(crate) const STOPPED: i32 = 75;
pub(crate) const ACCESS_DENIED: i32 = 77;
pub(crate) const REJECTED: i32 = 79;
pub(crate) const TIMED_OUT: i32 = 80;
