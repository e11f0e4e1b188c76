//! The per-node service proxy (`docs/design/services.md#tunnels`), a process that outlives the agent.
//!
//! ```text
//!   task ── virtual IP ──┐                               ┌──> local task
//!                        ├──> frontend ──> balancer ─────┤
//!   client ── published ─┘     (TCP or HTTP)             └── mTLS ──> peer's proxy ──> its local task
//! ```
//!
//! Only the caller's proxy parses HTTP. The proxy of the instance's node accepts or refuses a tunnel before it carries
//! a byte, so the caller can try another instance without ever replaying a request.
//!
//! The modules form layers, which `cargo xtask lint` checks. `shared` holds the state, such as `routes` and the `local`
//! tasks. `peer`, `balancer`, `http` and `frontend` serve connections with it, and `server` starts and updates them.
//!
//! The agent configures the proxy through a [`Client`]. This crate knows nothing about jobs or the servers.

#![forbid(unsafe_code)]

mod api_relay;
mod backend;
mod balancer;
mod builtin;
mod config;
mod control;
mod frame;
mod frontend;
mod http;
mod limits;
mod link;
mod local;
mod memory;
mod peer;
mod pool;
mod routes;
mod server;
mod shared;
mod socket;
mod source;
mod table;
mod target;
mod upstream;

pub use builtin::Builtin;
pub use config::{CONNECTIONS_PER_TENANT, Config, PortGrant};
pub use control::{Client, Counters, ServiceCounters, Status, TaskCounters};
pub use server::{Error, Server, remove_saved_table, saved_table};
pub use shared::ReadSerial;
pub use source::Addresses;
pub use table::{
    ApiRelay, AttemptId, Endpoint, Instance, Peer, Port, Protocol, Service, Table, Task, TaskHealth,
};
