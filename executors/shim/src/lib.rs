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
//! Containers have no shim. One process on each node, [`leashes`], stops the containers whose leash is over,
//! also while no agent runs.
//!
//! Agents use the same crate to read what shims leave behind: [`record`], [`log`], [`group`], [`control`].
//!
//! A shim never decides anything, links an async runtime, or trusts the task. Files from elsewhere are fetched by a child in
//! the place of the task.

#![deny(unsafe_code)]

mod base;
pub mod clock;
pub mod control;
mod draft;
pub mod durable;
mod entry;
mod fetch;
mod fields;
pub mod files;
mod filter;
pub mod group;
mod guard;
pub mod image;
mod init;
mod ipc;
mod launch;
mod leash;
pub mod leashes;
mod life;
pub mod nursery;
pub mod log;
mod probe;
pub mod process;
pub mod progress;
mod progress_socket;
pub mod record;
mod root;
pub mod run_dir;
mod sandbox;
pub mod secrets;
mod stopping;
mod supervise;
#[allow(unsafe_code, reason = "the one file with system calls that have no safe wrapper")]
mod sys;
pub mod visit;
mod view;

pub use entry::{PROBE, VOLUME, is_shim, main};
pub use launch::{DEFAULT_PATH, OUTPUT_FILE, WORK_DIR};
pub use probe::{KERNEL_MIN, Probe};
pub use progress_socket::{PROGRESS_SOCKET, SOCKET_IN_SANDBOX, bind as hear_at, hear};
pub use root::{OWN_DIR, TMP_DIR};

/// The first argument that makes the `berth` binary a shim; the second is the attempt's directory.
pub const SHIM: &str = "__shim";
