//! The two clocks of a node. Code that decides never reads a clock: the present instant comes with the input.

pub use berth_types::time::Boot;
use berth_types::time::Timestamp;

/// The present instant by both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// For all spans of time.
    pub boot: Boot,
    /// For people and for reports.
    pub wall: Timestamp,
}

impl Now {
    /// Reads both clocks of this machine.
    pub fn read() -> Now {
        Now { boot: Boot(berth_shim::clock::boot_ms()), wall: Timestamp(berth_shim::clock::wall_ms()) }
    }
}
