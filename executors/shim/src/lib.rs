//! The supervisor of one `exec` attempt: a small process that outlives the agent.
//!
//! ```text
//! agent --order.rec on stdin--> shim --clone--> init (PID 1 of its own namespace) --fork--> task
//!   ^                            |  \__ stdout, stderr -> log/stdout.N, log/stderr.N
//!   |__ "started" on a pipe _____|  \__ control socket: status, signal, stop
//!                                |_____ run.rec when it runs, exit.rec when it is over
//! ```
//!
//! The binary enters [`main`] before anything else when [`is_shim`] returns true. A shim has one thread and
//! no async runtime. It starts the task, pumps its output, and records how it ended.
//!
//! The agent locks `order.rec` before it starts the shim, and the shim keeps that lock until the task is over. So any
//! process can ask the kernel whether an attempt still has its supervisor. The shim ends once `exit.rec` is
//! on disk. Only the shim of a task of an array may give up the lock instead, and wait for the next one.
//!
//! Containers have no shim. One process per node, [`disconnect::containers`], enforces their disconnect timeouts,
//! even if no agent runs.
//!
//! Agents use the same crate to read what shims leave behind: [`record`], [`log`], [`cgroup`], [`supervisor::control`].
//!
//! A shim never decides anything, links an async runtime, or trusts the task. Files from elsewhere are fetched by a child in
//! the place of the task.

#![deny(unsafe_code)]

pub mod cgroup;
pub mod clock;
pub mod disconnect;
mod entry;
pub mod exec;
pub mod launch;
pub mod log;
pub mod process;
pub mod progress;
pub mod record;
pub mod sandbox;
pub mod supervisor;
#[allow(unsafe_code, reason = "the one file with system calls that have no safe wrapper")]
mod sys;

pub use entry::{PROBE, VOLUME, is_shim, main};
pub use launch::{DEFAULT_PATH, OUTPUT_FILE, WORK_DIR};
pub use progress::socket::{PROGRESS_SOCKET, SOCKET_IN_SANDBOX, bind as hear_at, hear};
pub use sandbox::probe::{KERNEL_MIN, Probe};
pub use sandbox::rootfs::{OWN_DIR, TMP_DIR};

/// The first argument that makes the `berth` binary a shim; the second is the attempt's directory.
pub const SHIM: &str = "__shim";
