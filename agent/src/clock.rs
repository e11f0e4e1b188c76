//! The node's boot clock and wall clock. Decision logic never reads a clock; it receives the current time as
//! an input.

pub use berth_types::time::BootTime;
use berth_types::time::Timestamp;

pub(crate) mod jitter;

/// The current time on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// Monotonic time, used for all durations.
    pub boot: BootTime,
    /// Wall-clock time, used for display and in reports.
    pub wall: Timestamp,
}

impl Now {
    pub fn read() -> Now {
        Now { boot: BootTime(berth_shim::clock::boot_ms()), wall: Timestamp(berth_shim::clock::wall_ms()) }
    }
}
