//! Tracks the agents that authenticated with a certificate or token. All other agents would be disconnected
//! if authentication became mandatory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The number of authenticated sessions per node. Clones share the same data.
#[derive(Debug, Clone, Default)]
pub struct KnownAgents(Arc<Mutex<BTreeMap<String, usize>>>);

/// A guard that counts one authenticated session until it is dropped.
#[derive(Debug)]
pub struct SessionGuard {
    agents: KnownAgents,
    node: String,
}

impl KnownAgents {
    pub fn register(&self, node: &str) -> SessionGuard {
        *self.nodes().entry(node.to_owned()).or_default() += 1;
        SessionGuard { agents: self.clone(), node: node.to_owned() }
    }

    /// Returns `true` if the node has an authenticated session.
    pub fn contains(&self, node: &str) -> bool {
        self.nodes().contains_key(node)
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let mut nodes = self.agents.nodes();
        if let Some(sessions) = nodes.get_mut(&self.node) {
            *sessions -= 1;
            if *sessions == 0 {
                nodes.remove(&self.node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_known_while_any_session_is_open() {
        let known = KnownAgents::default();
        let first = known.register("a");
        let second = known.register("a");
        drop(first);
        assert!(known.contains("a"));
        drop(second);
        assert!(!known.contains("a"));
    }
}
