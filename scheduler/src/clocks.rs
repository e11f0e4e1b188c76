//! The clocks of this machine, and the time that the cluster goes by.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_types::time::Timestamp;
use nix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

use crate::clock::{Boot, Frame, Now, Reading};

/// The two clocks of this machine.
pub fn now() -> Now {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let wall = Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    let boot = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has a boot clock");
    let boot = u64::try_from(Duration::from(boot).as_millis()).unwrap_or(u64::MAX);
    Now { wall, boot: Boot(boot) }
}

/// Reads the time. Cheap to clone. Reading never waits.
#[derive(Debug, Clone)]
pub struct Clocks {
    pub(crate) frame: watch::Receiver<Frame>,
}

impl Clocks {
    pub fn read(&self) -> Reading {
        self.frame.borrow().read(now())
    }
}
