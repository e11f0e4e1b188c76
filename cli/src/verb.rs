//! The verbs, with one file for each.

pub(crate) mod agent;
mod aside;
pub(crate) mod audit;
pub(crate) mod config;
pub(crate) mod connection;
pub(crate) mod context;
pub(crate) mod cp;
pub(crate) mod dev;
pub(crate) mod exec;
pub(crate) mod explain;
pub(crate) mod import;
pub(crate) mod job;
pub(crate) mod login;
pub(crate) mod logs;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod operator;
pub(crate) mod progress;
pub(crate) mod run;
pub(crate) mod schedule;
pub(crate) mod secret;
pub(crate) mod server;
pub(crate) mod tenant;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod transfer;
pub(crate) mod volume;
