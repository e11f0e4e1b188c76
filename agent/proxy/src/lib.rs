//! The per-node service proxy.

mod config;
mod control;
mod frame;
mod table;

pub use config::{CONNECTIONS_PER_TENANT, Config};
pub use control::{Client, Counters, ServiceCounters, Status, TaskCounters};
pub use table::{AttemptId, Endpoint, Instance, Peer, Port, Protocol, Service, Table, Task};
