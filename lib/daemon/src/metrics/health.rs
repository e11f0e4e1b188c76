//! Per-component readiness of a process.

use std::collections::BTreeMap;
use std::fmt;

use tokio::sync::watch;

/// The readiness of a component.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Status {
    Ready,
    /// The component is not ready, for this reason.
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

/// The status of each component. Cheap to clone. A process is not ready before its first report.
#[derive(Clone, Debug, Default)]
pub struct Health {
    components: watch::Sender<BTreeMap<&'static str, Status>>,
}

impl Health {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    pub fn report(&self, component: &'static str, status: Status) {
        self.components.send_modify(|components| drop(components.insert(component, status)));
    }

    #[must_use]
    pub fn is_ready(&self) -> bool {
        let components = self.components.borrow();
        !components.is_empty() && components.values().all(|status| *status == Status::Ready)
    }

    /// Returns the statuses by component name.
    #[must_use]
    pub fn components(&self) -> BTreeMap<&'static str, Status> {
        self.components.borrow().clone()
    }
}
