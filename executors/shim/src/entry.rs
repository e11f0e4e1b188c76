//! Entry point: dispatches on the arguments to the shim or one of the agent's other helper processes.
//!
//! The agent starts all of them by running its own binary as `berth __shim ...`. If the next argument is a
//! flag, it selects a helper. Otherwise, it is the directory of an attempt (one execution of a task), and the
//! process becomes the shim, which starts and supervises that task and can outlive the agent.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use nix::unistd::setsid;

use crate::monitor::{self, MONITOR_FLAG};
use crate::probe::Probe;
use crate::sandbox::seccomp;
use crate::supervisor::fork_server::{self, FORK_SERVER_FLAG};
use crate::supervisor::lifecycle::run_shim;
use crate::{EngineMount, SHIM, exec, fault, fence, image, sys};

/// Runs the shim as a probe that tests which isolation features are available. Passed instead of the usual
/// attempt directory argument, and followed by an empty directory for task root file systems and, optionally,
/// a v2 cgroup to test with. The exit code encodes a [`Probe`], and stderr names the call that failed, if any.
pub const PROBE: &str = "--probe";
/// Runs the shim as a helper that creates an ID-mapped mount of a volume for a container engine. Passed
/// instead of the usual attempt directory argument, and followed by an [`EngineMount`] as JSON. After a
/// failed system call, the exit code is its error number.
pub const VOLUME: &str = "--volume";
/// The exit code for missing or malformed arguments.
const USAGE_ERROR: u8 = 2;

/// Returns true if this process was started as a shim. Call this first in `main`.
pub fn is_shim(args: &[OsString]) -> bool {
    args.get(1).is_some_and(|argument| argument == SHIM)
}

/// Runs the shim: `berth __shim <attempt directory>`. Stdin is the locked `order.rec` file, and stdout is a
/// pipe to the agent, to which the shim writes one line: `started <ms>` or `failed <cause>`. All other state
/// is in the attempt's directory.
pub fn main(args: &[OsString]) -> ExitCode {
    // File descriptors leaked by the agent must not reach the task.
    sys::close_others(3, None);

    let Some(flag_or_dir) = args.get(2) else { return ExitCode::from(USAGE_ERROR) };
    if flag_or_dir == PROBE {
        let Some(root) = args.get(3) else { return ExitCode::from(USAGE_ERROR) };
        return match Probe::run(Path::new(root), args.get(4).map(Path::new)) {
            Ok(probe) => probe.exit_code(),
            Err(error) => {
                let _ = writeln!(io::stderr(), "{error}");
                ExitCode::FAILURE
            }
        };
    }
    if flag_or_dir == FORK_SERVER_FLAG {
        // Compile the seccomp filter once here, so that every forked shim inherits it.
        seccomp::program();
        return exit_code(fork_server::run(run_shim).is_ok());
    }
    if flag_or_dir == image::IMAGE_FLAG {
        return image::serve();
    }
    if flag_or_dir == VOLUME {
        return mount_volume(&args[3..]);
    }
    if flag_or_dir == exec::EXEC_FLAG {
        let Some(dir) = args.get(3) else { return ExitCode::from(USAGE_ERROR) };
        return exit_code(exec::serve(Path::new(dir)).is_ok());
    }
    if flag_or_dir == fence::WATCHDOG_FLAG {
        let Some(dir) = args.get(3) else { return ExitCode::from(USAGE_ERROR) };
        return exit_code(fence::run_watchdog(Path::new(dir)).is_ok());
    }
    if flag_or_dir == MONITOR_FLAG {
        let (Some(dir), Some(socket)) = (args.get(3), args.get(4)) else {
            return ExitCode::from(USAGE_ERROR);
        };
        // Detach from the agent's session, because the monitor must outlive the agent.
        let _ = setsid();
        return exit_code(monitor::monitor(Path::new(dir), Path::new(socket)).is_ok());
    }

    exit_code(run_shim(Path::new(flag_or_dir), None))
}

fn exit_code(has_succeeded: bool) -> ExitCode {
    if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn mount_volume(args: &[OsString]) -> ExitCode {
    let [request] = args else { return ExitCode::from(USAGE_ERROR) };
    let Ok(mount) = serde_json::from_slice::<EngineMount>(request.as_encoded_bytes()) else {
        return ExitCode::from(USAGE_ERROR);
    };

    match mount.create() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            fault::errno_of(&error).map_or(ExitCode::FAILURE, |errno| ExitCode::from(errno as u8))
        }
    }
}
