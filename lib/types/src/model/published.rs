//! Ports of nodes that lead to containers.

use crate::encoding::canonical::canonical;

/// A port of a node that leads to a port of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The name of the port in the spec.
    pub name: String,
    pub port: u16,
}

canonical!(Published { 1: name, 2: port });
