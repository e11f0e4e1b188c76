//! How a node treats an attempt, whatever its program is.

use crate::encoding::canonical::canonical;
use crate::time::Millis;

/// What a node has to know while it runs an attempt. It reaches the agent and its executors unchanged. So a
/// new field belongs here if it matters to them and contains no variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handling {
    /// How long one attempt may run, by the node's boot clock. `None` for no limit.
    pub timeout: Option<Millis>,
    /// The time between the request to stop and the kill.
    pub stop_grace: Millis,
    /// What the task reaches. `None` if its spec does not say: it gets what its node can give.
    pub network: Option<Network>,
}

canonical!(Handling { 1: timeout, 2: stop_grace, 3: network });

/// What a task reaches through the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// Nothing but itself.
    None,
    /// Other machines, from a network of its own.
    Outbound,
    /// All that its node reaches, and every service of the node. Only nodes whose policy allows that run the task.
    Host,
}

canonical!(enum Network { 1: None, 2: Outbound, 3: Host });

impl Network {
    pub const ALL: [Network; 3] = [Network::None, Network::Outbound, Network::Host];

    /// The word in specs.
    pub fn word(self) -> &'static str {
        match self {
            Network::None => "none",
            Network::Outbound => "outbound",
            Network::Host => "host",
        }
    }
}

/// What a node does with an attempt while it has no contact to the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDisconnect {
    /// The attempt goes on. The servers start another one elsewhere as soon as the lease of its node has run
    /// out. Both may run at the same time.
    Replace,
    /// The attempt is stopped after this time, which is at least [`STOP_AFTER_MIN`] in new specs. The servers
    /// start another attempt only when this one must be gone.
    StopAfter(Millis),
    /// The attempt goes on without a limit. The servers start another one only when an operator declares the
    /// machine dead.
    KeepRunning,
}

/// The shortest time without contact after which an attempt can be stopped: the lease of a node. Between two
/// heartbeats a node hears nothing from the servers, and that is no reason to stop an attempt.
pub const STOP_AFTER_MIN: Millis = Millis(5_000);

canonical!(enum OnDisconnect { 1: Replace, 2: StopAfter(span), 3: KeepRunning });

impl OnDisconnect {
    /// How long an attempt goes on without contact; `None` for no limit.
    pub fn leash(self) -> Option<Millis> {
        match self {
            OnDisconnect::StopAfter(span) => Some(span),
            OnDisconnect::Replace | OnDisconnect::KeepRunning => None,
        }
    }
}
