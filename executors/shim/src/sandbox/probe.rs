//! Detects which isolation features work on this host by trying them. The result depends on the kernel version and
//! settings, the privileges of the process, and the seccomp filter of an enclosing container.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;

use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, Uid};

use crate::sandbox::Identity;
use crate::sandbox::rootfs::Root;
use crate::sys::{self, Namespaces};

/// The oldest kernel on which shims work, shown to people. Since Linux 5.9 a process can close all
/// descriptors except those that it names. Shims need that to keep the descriptors of others away from a task
/// and its init.
pub const KERNEL_MIN: &str = "5.9";
/// A part of every answer, so that the exit code of another program is not taken for one.
const ANSWER: u8 = 0x20;

/// What a shim can do on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// Whether the system calls that every shim needs work.
    pub kernel: bool,
    /// Whether a process can start in new pid and mount namespaces.
    pub namespaces: bool,
    /// Whether a process can start in a group of the cgroup v2 tree, and in namespaces if those work. True
    /// when there was no group for the test.
    pub birth_in_group: bool,
    /// Whether a task can have a root directory and a user of its own.
    pub sandbox: bool,
}

impl Probe {
    /// Runs all tests, with an empty directory and this group of the cgroup v2 tree.
    pub(crate) fn here(root: &Path, group: Option<&Path>) -> Probe {
        let kernel = sys::can_close_others() && sys::pidfd_open(std::process::id().cast_signed()).is_ok();
        let identity = (!Uid::effective().is_root()).then(Identity::here);
        let kind = if identity.is_some() { Namespaces::OwnSandbox } else { Namespaces::Sandbox };
        let enter =
            |root: &Root| identity.as_ref().map_or(Ok(()), Identity::keep).and_then(|()| root.enter());
        let sandbox =
            Root::empty(root).is_ok_and(|root| can_start(kind, None, || i32::from(enter(&root).is_err())));
        let namespaces = sandbox || can_start(Namespaces::Processes, None, || 0);
        let spaces = match (sandbox, namespaces) {
            (true, _) => kind,
            (false, true) => Namespaces::Processes,
            (false, false) => Namespaces::None,
        };
        let birth_in_group = group
            .is_none_or(|group| File::open(group).is_ok_and(|group| can_start(spaces, Some(&group), || 0)));
        Probe { kernel, namespaces, birth_in_group, sandbox }
    }

    /// The exit code of the shim that ran the tests.
    pub(crate) fn exit_code(self) -> ExitCode {
        ExitCode::from(self.number())
    }

    /// Reads the exit code of a shim that ran the tests; `None` when the shim gave no answer.
    pub fn from_exit_code(code: i32) -> Option<Probe> {
        let number = u8::try_from(code).ok()?;
        let lacks = |bit| number & bit != 0;
        let probe =
            Probe { kernel: !lacks(1), namespaces: !lacks(2), birth_in_group: !lacks(4), sandbox: !lacks(8) };
        (probe.number() == number).then_some(probe)
    }

    fn number(self) -> u8 {
        ANSWER
            | u8::from(!self.kernel)
            | u8::from(!self.namespaces) << 1
            | u8::from(!self.birth_in_group) << 2
            | u8::from(!self.sandbox) << 3
    }
}

/// True if a process can start like that, and ends with 0.
fn can_start(namespaces: Namespaces, group: Option<&File>, trial: impl FnOnce() -> i32) -> bool {
    // The wait also takes the child out of the group before the group is removed.
    sys::clone_process(namespaces, group.map(AsFd::as_fd), trial)
        .is_ok_and(|child| matches!(waitpid(Pid::from_raw(child), None), Ok(WaitStatus::Exited(_, 0))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_read_back_and_nothing_else_is_taken_for_one() {
        for number in 0..16 {
            let probe = Probe {
                kernel: number & 1 == 0,
                namespaces: number & 2 == 0,
                birth_in_group: number & 4 == 0,
                sandbox: number & 8 == 0,
            };
            assert_eq!(Probe::from_exit_code(i32::from(probe.number())), Some(probe));
        }
        // Success, failure, a panic, a program that is not there, a signal.
        for other in [0, 1, 2, 101, 127, 137, -1] {
            assert_eq!(Probe::from_exit_code(other), None, "{other}");
        }
    }

    #[test]
    fn a_group_that_is_none_takes_no_process() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!Probe::here(dir.path(), Some(dir.path())).birth_in_group);
        let probe = Probe::here(dir.path(), None);
        assert!(probe.birth_in_group && probe.kernel);
    }
}
