//! The images that containers run, and the runtimes that run them.

use crate::encoding::canonical::canonical;

/// The mechanism with which a node runs a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContainerRuntime {
    /// The Docker engine, as under `docker run`.
    Engine,
    /// Berth's own sandbox.
    Sandbox,
    /// The Docker engine, with an unprivileged user in place of the image's and without capabilities.
    RestrictedEngine,
}

canonical!(enum ContainerRuntime { 1: Engine, 2: Sandbox, 3: RestrictedEngine });
