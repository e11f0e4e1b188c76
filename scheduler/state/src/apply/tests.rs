//! State machine tests: unit tests for each rule, and property tests that check the invariants under random
//! commands.

mod cascades;
mod erasure;
pub(crate) mod random;
mod releases;
