//! Tracks the agents that authenticated with a certificate or token. Requiring authentication would disconnect all others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The nodes of these agents. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct KnownAgents(Arc<Mutex<BTreeMap<String, usize>>>);

/// One session of such an agent, until this value is dropped.
#[derive(Debug)]
pub struct KnownSession {
    of: KnownAgents,
    node: String,
}

impl KnownAgents {
    pub fn enter(&self, node: &str) -> KnownSession {
        *self.nodes().entry(node.to_owned()).or_default() += 1;
        KnownSession { of: self.clone(), node: node.to_owned() }
    }

    /// Whether the agent of this node is one of them.
    pub fn has(&self, node: &str) -> bool {
        self.nodes().contains_key(node)
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for KnownSession {
    fn drop(&mut self) {
        let mut nodes = self.of.nodes();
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
    fn a_node_is_known_as_long_as_one_of_its_sessions_lasts() {
        let known = KnownAgents::default();
        let (first, second) = (known.enter("a"), known.enter("a"));
        drop(first);
        assert!(known.has("a"));
        drop(second);
        assert!(!known.has("a"));
    }
}
