//! Background checks that keep a faulty server from harming the cluster: clock skew, free disk space, and divergence
//! of the replicated state.

pub mod clock_skew;
pub mod disk;
pub mod state_hash;
