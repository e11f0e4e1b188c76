//! Chooses by its arguments what this process is: a shim, or another helper of an agent.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use nix::unistd::setsid;

use crate::disconnect::containers::{self, LEASHES};
use crate::record::VolumeSpec;
use crate::sandbox::probe::Probe;
use crate::sandbox::{idmap, seccomp};
use crate::supervisor::fork_server::{self, NURSERY};
use crate::supervisor::lifecycle::be_shim;
use crate::{SHIM, exec, sys};

/// Stands in place of the directory: the process only tests what a shim can do here. The next argument is an empty
/// directory for the root directories of tasks. The one after that, if there is one, is a group of the cgroup v2 tree
/// for the test. The exit code is a [`Probe`].
pub const PROBE: &str = "--probe";
/// Stands in place of the directory: the process shows a volume to a user, for a container engine. The next arguments are
/// the directory of the volume, the place where to show it, the numbers of the user and of the group, and for a directory of the
/// machine the owner of files that are to be theirs.
pub const VOLUME: &str = "--volume";

/// Returns true when this process was started as a shim. To be called first in `main`.
pub fn is_shim(args: &[OsString]) -> bool {
    args.get(1).is_some_and(|argument| argument == SHIM)
}

/// Runs the shim: `berth __shim <attempt directory>`. Standard input is the locked file `order.rec`, and
/// standard output is a pipe to the agent. The shim writes one line to the pipe: `started <ms>` or `failed
/// <cause>`. Everything else is in files in the attempt's directory.
pub fn main(args: &[OsString]) -> ExitCode {
    // Descriptors that the agent left open by mistake must not reach the task.
    sys::close_others(3, None);
    let Some(dir) = args.get(2) else { return ExitCode::from(2) };
    if dir == PROBE {
        let Some(root) = args.get(3) else { return ExitCode::from(2) };
        return Probe::here(Path::new(root), args.get(4).map(Path::new)).exit_code();
    }
    if dir == NURSERY {
        // Compiled once here, so that every forked shim inherits it.
        seccomp::program();
        return if fork_server::run(be_shim).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if dir == VOLUME {
        return show_volume(&args[3..]);
    }
    if dir == exec::VISIT {
        let Some(dir) = args.get(3) else { return ExitCode::from(2) };
        return if exec::receive(Path::new(dir)).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if dir == LEASHES {
        let (Some(dir), Some(socket)) = (args.get(3), args.get(4)) else { return ExitCode::from(2) };
        // This process leaves the agent's session, because it must work when the agent is gone.
        let _ = setsid();
        return if containers::keep(Path::new(dir), Path::new(socket)).is_ok() {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        };
    }
    if be_shim(Path::new(dir), None) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn show_volume(args: &[OsString]) -> ExitCode {
    let (from, at, user, group, owner) = match args {
        [from, at, user, group] => (from, at, user, group, None),
        [from, at, user, group, owner] => (from, at, user, group, Some(owner)),
        _ => return ExitCode::from(2),
    };
    let number = |text: &OsString| text.to_str().and_then(|text| text.parse().ok());
    let (Some(user), Some(group)) = (number(user), number(group)) else { return ExitCode::from(2) };
    let order = VolumeSpec { from: from.into(), at: at.into(), read_only: false };
    match idmap::show(&order, (user, group), owner.and_then(number)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}
