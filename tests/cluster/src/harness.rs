//! The test harness: starts real servers and agents, and waits for conditions.

pub(crate) mod attempts;
pub(crate) mod cgroups;
pub(crate) mod cluster;
pub(crate) mod daemon;
pub(crate) mod delay_proxy;
pub(crate) mod exit;
pub(crate) mod hosts;
pub(crate) mod mail_server;
pub(crate) mod markers;
pub(crate) mod network;
pub(crate) mod ports;
pub(crate) mod programs;
pub(crate) mod secure_cluster;
pub(crate) mod shell;
pub(crate) mod sites;
pub(crate) mod specs;
pub(crate) mod tenants;
pub(crate) mod waiting;
pub(crate) mod webhook_receiver;
