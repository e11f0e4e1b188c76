//! Subcommands that run a server or an agent, or use their configuration.

pub(crate) mod agent;
pub(crate) mod config;
pub(crate) mod dev;
pub(crate) mod leave;
pub(crate) mod proxy;
pub(crate) mod server;
