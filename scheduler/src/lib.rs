//! The server: it keeps the log, serves clients and agents, and leads if it is elected. `ARCHITECTURE.md`
//! shows the parts.

mod run_trace;
pub mod machine;
pub mod publish;
pub mod backup;

pub mod clock;
pub mod leader;

pub mod access;
pub mod clock_watch;
pub mod clocks;
pub mod deeds;
mod disk_space;

mod admission;
pub mod rates;

pub mod pack_offer;
pub mod log;

mod addresses;

pub mod disk;
pub mod door;
pub mod lead;
pub mod log_hub;
pub mod known_agents;
mod signature;
pub mod vault;
pub mod visits;
pub mod task_logs;

pub mod courier;
pub mod scaler;

pub mod api;
pub mod agreement;
pub mod measures;

pub mod config;
pub mod succession;
pub mod restore;
pub mod server;
