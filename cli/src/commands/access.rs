//! Subcommands for identity and access: login, contexts, tokens, secrets, channels, tenants and the audit log.

pub(crate) mod audit;
pub(crate) mod ca;
pub(crate) mod channel;
pub(crate) mod context;
pub(crate) mod login;
pub(crate) mod secret;
pub(crate) mod tenant;
pub(crate) mod token;
