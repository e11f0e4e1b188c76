//! The deterministic runtime: virtual time and its event queue, the network, and seeded random numbers.

pub(crate) mod events;
pub(crate) mod network;
pub(crate) mod random;
