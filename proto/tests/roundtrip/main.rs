//! Valid values round-trip, and malformed input is rejected without a panic.

#![cfg(test)]

mod malformed;
mod messages;
mod specs;
mod strategies;
mod updates;
