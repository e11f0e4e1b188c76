//! Detects which isolation features work on this host by trying them. The result depends on the kernel version and
//! settings, the privileges of the process, and the seccomp filter of an enclosing container.
//!
//! The agent runs the probe as a child process, and reads the result from its exit code: `0x20` plus one bit
//! for each missing feature. For example, `0x28` means that everything but the sandbox works. A node error
//! says nothing about a feature, so after one the probe has no result, and the agent repeats it.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;

use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, Uid};

use crate::fault::{self, if_available, with_context};
use crate::sandbox::rootfs::Rootfs;
use crate::sandbox::{IdMaps, namespace_error};
use crate::sys::{self, Namespaces};

/// The minimum kernel version, as shown in messages. Linux 5.9 added close_range(2), which shims need to
/// avoid leaking file descriptors to a task and its init.
pub const KERNEL_MIN: &str = "5.9";
/// A bit that is set in every exit code of the probe process, to distinguish probe results from unrelated
/// exit codes.
const RESULT_TAG: u8 = 0x20;
/// The exit code of a child that has met a node error.
const INCONCLUSIVE: i32 = 2;

/// The isolation features that work on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The system calls that every shim needs are available.
    pub kernel: bool,
    /// A process can be created in new PID and mount namespaces.
    pub namespaces: bool,
    /// `CLONE_INTO_CGROUP` works, combined with namespaces if those are available. True if no cgroup was
    /// given to test with.
    pub clone_into_cgroup: bool,
    /// A task can be given its own root file system and user.
    pub sandbox: bool,
}

impl Probe {
    /// Runs all probes, using the empty directory `root` and an optional v2 cgroup.
    pub(crate) fn run(root: &Path, cgroup: Option<&Path>) -> io::Result<Probe> {
        let kernel = sys::can_close_others()
            && if_available(sys::pidfd_open(std::process::id().cast_signed()))?.is_some();

        let id_maps = (!Uid::effective().is_root()).then(IdMaps::current);
        let kind = if id_maps.is_some() { Namespaces::RootlessSandbox } else { Namespaces::Sandbox };
        let root = Rootfs::empty(root)?;
        let enter = || {
            if let Some(id_maps) = &id_maps {
                id_maps.write().map_err(|errno| with_context("cannot map the user", errno.into()))?;
            }
            Ok(root.enter()?)
        };
        let sandbox = can_start(kind, None, enter)?;
        let namespaces = sandbox || can_start(Namespaces::PidAndMount, None, || Ok(()))?;

        let available = if sandbox {
            kind
        } else if namespaces {
            Namespaces::PidAndMount
        } else {
            Namespaces::None
        };
        let clone_into_cgroup = match cgroup.map(|cgroup| if_available(File::open(cgroup))).transpose()? {
            Some(Some(cgroup)) => can_start(available, Some(&cgroup), || Ok(()))?,
            Some(None) => false,
            None => true,
        };
        Ok(Probe { kernel, namespaces, clone_into_cgroup, sandbox })
    }

    /// Encodes the result as the probe process's exit code.
    pub(crate) fn exit_code(self) -> ExitCode {
        ExitCode::from(self.number())
    }

    /// Decodes a probe process's exit code. Returns `None` if it is not a probe result.
    pub fn from_exit_code(code: i32) -> Option<Probe> {
        let number = u8::try_from(code).ok()?;
        let lacks = |bit| number & bit != 0;
        let probe = Probe {
            kernel: !lacks(1),
            namespaces: !lacks(2),
            clone_into_cgroup: !lacks(4),
            sandbox: !lacks(8),
        };
        (probe.number() == number).then_some(probe)
    }

    /// Returns [`RESULT_TAG`], plus one bit for each missing feature.
    fn number(self) -> u8 {
        RESULT_TAG
            | u8::from(!self.kernel)
            | u8::from(!self.namespaces) << 1
            | u8::from(!self.clone_into_cgroup) << 2
            | u8::from(!self.sandbox) << 3
    }
}

/// Returns true if a process can be created with these settings, and `work` succeeds in it. The cause of a failure
/// goes to stderr.
fn can_start(
    namespaces: Namespaces,
    cgroup: Option<&File>,
    work: impl FnOnce() -> io::Result<()>,
) -> io::Result<bool> {
    let report = |error: io::Error| {
        let _ = writeln!(io::stderr(), "{error}");
        if fault::is_node_error(&error) { INCONCLUSIVE } else { libc::EXIT_FAILURE }
    };

    let code = match sys::clone_process(namespaces, cgroup.map(AsFd::as_fd), || {
        work().map_or_else(report, |()| 0)
    }) {
        // Reaping the child also empties the cgroup before it is removed.
        Ok(child) => match waitpid(Pid::from_raw(child), None)? {
            WaitStatus::Exited(_, code) => code,
            // The OOM killer sends this signal, whereas a seccomp filter sends SIGSYS.
            WaitStatus::Signaled(_, Signal::SIGKILL, _) => INCONCLUSIVE,
            _ => libc::EXIT_FAILURE,
        },
        Err(error) => report(with_context("cannot clone a process", namespace_error(error))),
    };

    if code == INCONCLUSIVE {
        return Err(io::Error::other("the test has no result"));
    }
    Ok(code == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_round_trips_and_rejects_other_codes() {
        for number in 0..16 {
            let probe = Probe {
                kernel: number & 1 == 0,
                namespaces: number & 2 == 0,
                clone_into_cgroup: number & 4 == 0,
                sandbox: number & 8 == 0,
            };
            assert_eq!(Probe::from_exit_code(i32::from(probe.number())), Some(probe));
        }
        // Ordinary exit codes (success, failure, panic, missing binary, signal) are not probe results.
        for other in [0, 1, 2, 101, 127, 137, -1] {
            assert_eq!(Probe::from_exit_code(other), None, "{other}");
        }
    }

    #[test]
    fn clone_into_non_cgroup_directory_fails() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!Probe::run(dir.path(), Some(dir.path())).unwrap().clone_into_cgroup);
        let probe = Probe::run(dir.path(), None).unwrap();
        assert!(probe.clone_into_cgroup && probe.kernel);
    }
}
