//! Valid values round-trip, and malformed input is rejected without a panic.

mod malformed;
mod messages;
mod specs;
mod strategies;
mod updates;
