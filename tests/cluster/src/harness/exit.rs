//! The exit codes of `berth`, which the CLI's `Exit` describes.
//!
//! The numbers are repeated here, so that a test fails if one changes.

pub(crate) const OK: i32 = 0;
pub(crate) const ERROR: i32 = 1;
pub(crate) const USAGE: i32 = 2;
pub(crate) const INVALID_SPEC: i32 = 3;
pub(crate) const NOT_FOUND: i32 = 4;
pub(crate) const AUTH: i32 = 5;
pub(crate) const CONFLICT: i32 = 6;
pub(crate) const UNAVAILABLE: i32 = 7;
pub(crate) const TIMED_OUT: i32 = 8;
pub(crate) const HAS_CHANGES: i32 = 10;
pub(crate) const UNHEALTHY: i32 = 11;
pub(crate) const RUN_FAILED: i32 = 20;
/// `berth exec` could not find its command.
pub(crate) const COMMAND_NOT_FOUND: i32 = 127;
