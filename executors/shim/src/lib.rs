//! The shim: a small process that supervises the attempts of one slot, one at a time, and outlives the agent.
//!
//! ```text
//! agent --order.rec on stdin--> shim --clone--> init (PID 1 in a new namespace) --fork--> task
//!   ^                            |  \__ stdout, stderr -> log/stdout.N, log/stderr.N
//!   |__ "started" on a pipe _____|  \__ control socket: status, signal, stop
//!                                |_____ run.rec once started, exit.rec once finished
//! ```
//!
//! The binary calls [`main`] before anything else if [`is_shim`] returns true. A shim is single-threaded and
//! has no async runtime. It starts the task, copies its output to the log, and records its result.
//!
//! The agent locks `order.rec`, the launch spec, with flock(2) before it starts the shim, and the shim holds
//! that lock until the task has finished. Any process can therefore test the lock to see whether an attempt
//! still has a shim. The shim exits once `exit.rec` is on disk. If the task has left nothing behind, the shim
//! instead releases the lock and waits for the next task of the same run (see `slot`).
//!
//! Docker's containers have no shim. One process per node, [`disconnect::containers`], enforces their disconnect
//! timeouts even when no agent is running. [`fence`] kills lock holders of both kinds.
//!
//! The agent uses this crate to read the shims' state: see [`record`], [`log`], [`cgroup`] and
//! [`supervisor::control`].
//!
//! A shim makes no scheduling decisions and never trusts the task. Remote files are downloaded by a child
//! process that runs with the task's isolation.

#![deny(unsafe_code)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")
)]

pub mod cache;
pub mod cgroup;
pub mod clock;
pub mod disconnect;
mod entry;
pub mod exec;
pub mod fault;
pub mod fence;
pub mod image;
pub mod durable_dirs;
pub mod launch;
pub mod log;
pub mod process;
pub mod progress;
pub mod project;
pub mod record;
pub mod tokens;
pub mod sandbox;
mod slot;
pub mod supervisor;
#[allow(unsafe_code, reason = "the only module with system calls that have no safe wrapper")]
mod sys;
pub mod venv;

pub use entry::{PROBE, VOLUME, is_shim, main};
pub use launch::{DEFAULT_PATH, INPUTS_DIR, OUTPUT_FILE, WORK_DIR};
pub use progress::socket::{PROGRESS_SOCKET, SOCKET_IN_SANDBOX, bind as hear_at, drain_datagrams};
pub use sandbox::container::WRITABLE_LAYER_DIR;
pub use sandbox::idmap::{EngineMount, EngineMountKind, can_read_as_owner};
pub use sandbox::ids::{LargeIds, Owner, SMALL_IDS, UnusableId, VOLUME_OWNER};
pub use sandbox::probe::{KERNEL_MIN, Probe};
pub use sandbox::rootfs::{SANDBOX_DIR, TASK_DIR, TMP_DIR};

/// The first argument that makes the `berth` binary act as a shim. The second is the attempt's directory.
pub const SHIM: &str = "__shim";
