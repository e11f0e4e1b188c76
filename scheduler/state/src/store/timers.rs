//! Timers. `apply/advance.rs` passes the due ones to their subsystems.

use berth_types::model::Timer;
use berth_types::time::Timestamp;

use super::change::Change;
use super::tables;

impl Change<'_> {
    pub(crate) fn arm(&mut self, at: Timestamp, timer: Timer) {
        tables::timers::insert(self.state, (at, timer), ());
    }

    pub(crate) fn disarm(&mut self, at: Timestamp, timer: Timer) {
        tables::timers::remove(self.state, &(at, timer));
    }
}
