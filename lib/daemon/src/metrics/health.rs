//! The health of each part of a process.

use std::collections::BTreeMap;
use std::fmt;

use tokio::sync::watch;

/// Whether a part does its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Status {
    Ready,
    /// The part does not work yet, or no longer, for this reason.
    NotReady(String),
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("ready"),
            Self::NotReady(reason) => write!(f, "not ready: {reason}"),
        }
    }
}

/// The parts of a process and their statuses. Cheap to clone. A process without parts is ready.
#[derive(Clone, Debug, Default)]
pub struct Health {
    parts: watch::Sender<BTreeMap<&'static str, Status>>,
}

impl Health {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    pub fn report(&self, part: &'static str, status: Status) {
        self.parts.send_modify(|parts| drop(parts.insert(part, status)));
    }

    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.parts.borrow().values().all(|status| *status == Status::Ready)
    }

    /// The parts and their statuses, by name.
    #[must_use]
    pub fn parts(&self) -> BTreeMap<&'static str, Status> {
        self.parts.borrow().clone()
    }
}
