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
//! Docker's containers have no shim. One process per node, the [`monitor`], enforces their disconnect timeouts even
//! when no agent is running. [`fence`] kills lock holders of both kinds.
//!
//! A shim makes no scheduling decisions and never trusts the task. The agent uses this crate to read the shims'
//! state: see [`record`], [`log`], [`cgroup`] and [`control`].
//!
//! # Processes
//!
//! Each process has a module of its own, and the other modules are their libraries. `cargo xtask lint` checks
//! that none of them form a cycle. The privileges are those under an agent that runs as root.
//!
//! | module | process | privileges | untrusted inputs |
//! |---|---|---|---|
//! | [`supervisor`] | the fork server, and one shim per slot | root, in the host's namespaces | the task's output, progress reports and output file, the files that it leaves, and the init's reports |
//! | `supervisor::start` | the shim's child, which builds the sandbox and becomes its init | root, until it has mounted everything | the targets of mounts; it resolves them in an image, but leaves the image's files to children that are root only in the container |
//! | `init` | PID 1 of a slot without an image | `CAP_KILL`, `CAP_SETUID`, `CAP_SETGID` and the task's grants, under the task's seccomp filter | signals, the preloader's messages, and what a task leaves in its namespaces |
//! | `download` | fetches and unpacks a task's files | the task's | HTTP responses and archives |
//! | `port_relay` | forwards a container's published ports | the task's user and cgroups with seccomp, in the host's network | packets, which it does not parse |
//! | [`exec`] | one helper per `berth exec` | root, in the task's namespaces; the command has the task's privileges | the client's frames and the command's output, which it only relays; without an image, the task's `PATH` |
//! | [`image`] | describes or downloads an image | a user that owns no file, with seccomp; root for the operator's local images | a registry's responses |
//! | [`image`] | decompresses a layer for the engine, or measures it | a user that owns no file, with seccomp | the layer |
//! | [`image`] | unpacks a layer | root in a user namespace, inside the layers, with seccomp | the layer |
//! | [`image`] | unpacks an upstream task's output for the engine | the container's user, inside the target directory, with seccomp | the archive |
//! | [`monitor`] | enforces the disconnect timeouts of Docker's containers | root | none |
//! | [`fence`] | one watchdog per lock holder | root | none |
//! | `probe`, `entry` | test the host's features; mount a volume for Docker | root | the owners of a volume's entries |
//!
//! PID 1 of a container is a separate program, `executors/container-init`. It has the container's privileges.

#![deny(unsafe_code)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")
)]

// Libraries, from the lowest layer to the highest.
#[allow(unsafe_code, reason = "the only module with system calls that have no safe wrapper")]
mod sys;
pub mod clock;
mod layout;
pub mod fault;
mod ids;
pub mod process;
pub mod cgroup;
pub mod cache;
pub mod record;
pub mod project;
pub mod log;
pub mod progress;
pub mod control;
mod disconnect;
mod fetch;
pub mod sandbox;
pub mod launch;
pub mod venv;
pub mod durable_dirs;

// Processes. Each comes before the one that starts it.
mod download;
mod init;
mod port_relay;
pub mod supervisor;
pub mod exec;
pub mod image;
pub mod fence;
pub mod monitor;
mod probe;
mod entry;

pub use entry::{PROBE, VOLUME, is_shim, main};
pub use ids::{LargeIds, Owner, SMALL_IDS, UnusableId, VOLUME_OWNER};
pub use init::has_carried_packets;
pub use layout::{
    DEFAULT_PATH, INPUTS_DIR, OUTPUT_FILE, PROGRESS_SOCKET, PROJECT_IN_SANDBOX, SANDBOX_DIR,
    SOCKET_IN_SANDBOX, TASK_DIR, TMP_DIR, VENV_IN_SANDBOX, WORK_DIR, WRITABLE_LAYER_DIR, locate_output,
};
pub use probe::{KERNEL_MIN, Probe};
pub use progress::socket::{bind as hear_at, drain_datagrams};
pub use sandbox::idmap::{EngineMount, EngineMountKind, can_read_as_owner};

/// The first argument that makes the `berth` binary act as a shim. The second is the attempt's directory.
pub const SHIM: &str = "__shim";
