//! Subcommands that run a server or an agent, or show their configuration.

pub(crate) mod agent;
pub(crate) mod config;
pub(crate) mod dev;
pub(crate) mod proxy;
pub(crate) mod server;
