//! The readiness and watchdog messages of sd_notify(3). They are stored in a file, so that a restarted agent still
//! knows of a `READY=1` that the task sent only once.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::record::Record;

pub(super) const NOTIFY_FILE: &str = "notify.rec";

/// What a task has said about its own health.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notified {
    #[serde(rename = "ready")]
    pub ready: bool,
    /// The time of the last `READY=1` or `WATCHDOG=1`, on the boot clock.
    #[serde(rename = "alive_boot_ms")]
    pub alive_boot_ms: u64,
}

impl Notified {
    /// How far the file may lag behind the task's messages.
    pub const LAG_MS: u64 = super::SAVE_INTERVAL_MS;

    /// Reads the state of the attempt in `dir`.
    ///
    /// # Errors
    /// See [`Record::find`].
    pub fn load(dir: &Path) -> io::Result<Notified> {
        Ok(Notified::find(&dir.join(NOTIFY_FILE))?.unwrap_or_default())
    }

    pub(super) fn apply(&mut self, datagram: &str, boot_ms: u64) {
        for line in datagram.lines() {
            match line {
                "READY=1" => *self = Notified { ready: true, alive_boot_ms: boot_ms },
                "WATCHDOG=1" => self.alive_boot_ms = boot_ms,
                "STOPPING=1" | "WATCHDOG=trigger" => self.ready = false,
                _ => {}
            }
        }
    }
}

impl Record for Notified {
    const KIND: &'static str = "notify";
}
