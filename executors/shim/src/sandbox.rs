//! The sandbox of a task: namespaces, a private root filesystem, an unprivileged user and a seccomp filter. See namespaces(7)
//! and `docs/adr/0021`.
//!
//! This module plans a sandbox before the clone and enters it afterwards. `rootfs` builds the root filesystem from the host or an
//! [`image`], with volumes from `idmap`. `init` is PID 1, and `seccomp` has the deny list. `warm` keeps part of a sandbox for the
//! next task of an array. `probe` detects which of these the host supports.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl::{set_keepcaps, set_no_new_privs};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, chdir, getegid, geteuid, setgroups, setresgid, setresuid, setsid, write};
use seccompiler::BpfProgramRef;

use crate::record::{LaunchSpec, SandboxSpec};
use crate::sys::{self, Namespaces};
use rootfs::{OwnPlaces, Root, RootFor};
use warm::WarmSandbox;

pub(crate) mod idmap;
pub mod image;
pub(crate) mod init;
pub(crate) mod probe;
pub(crate) mod rootfs;
pub(crate) mod seccomp;
pub(crate) mod warm;

/// The step at which a child failed. The parent gets it as a number, together with the error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    JoinGroup,
    Fork,
    Session,
    WorkDir,
    Exec,
    Root,
    User,
    Filter,
    Fetch,
}

impl Step {
    const ALL: [Step; 9] = [
        Step::JoinGroup,
        Step::Fork,
        Step::Session,
        Step::WorkDir,
        Step::Exec,
        Step::Root,
        Step::User,
        Step::Filter,
        Step::Fetch,
    ];

    pub(crate) fn from_number(number: i32) -> Option<Step> {
        Step::ALL.into_iter().find(|step| *step as i32 == number)
    }
}

/// What sets a task apart from others and from the machine. It is made before the clone.
#[derive(Debug)]
pub(crate) struct Sandbox<'a> {
    /// `None` if root makes the sandbox.
    identity: Option<Identity>,
    root: RootDir<'a>,
    no_network: bool,
    network: Option<File>,
    rights: Rights,
}

#[derive(Debug)]
enum RootDir<'a> {
    Own(Root),
    OnBase(&'a WarmSandbox, OwnPlaces),
}

/// Who a task is on the machine, and what it may ask of the kernel.
#[derive(Debug)]
pub(crate) struct Rights {
    /// `None` if it is the user of this process.
    user: Option<u32>,
    groups: Vec<Gid>,
    /// Their numbers.
    capabilities: Vec<u8>,
    /// The shim has dropped all capabilities for its children.
    inherits_none: bool,
    /// `None` if no system call is denied.
    filter: Option<BpfProgramRef<'static>>,
}

impl<'a> Sandbox<'a> {
    /// Plans the sandbox that an order asks for. `dir` is the attempt's directory.
    ///
    /// # Errors
    /// A path cannot be used.
    pub(crate) fn plan(
        order: &LaunchSpec,
        dir: &Path,
        base: Option<&'a WarmSandbox>,
    ) -> io::Result<Option<Sandbox<'a>>> {
        let Some(wanted) = &order.sandbox else { return Ok(None) };
        let root = match base {
            Some(base) => RootDir::OnBase(base, OwnPlaces::plan(dir, order)?),
            None => RootDir::Own(Root::plan(wanted, dir, order, RootFor::OneTask)?),
        };
        Ok(Some(Sandbox {
            identity: wanted.user.is_none().then(Identity::here),
            root,
            no_network: wanted.no_network,
            network: wanted.network.as_ref().map(File::open).transpose()?,
            rights: Rights { inherits_none: base.is_some(), ..Rights::of(wanted) },
        }))
    }

    /// The namespaces in which the task's init starts.
    pub(crate) fn namespaces(&self) -> Namespaces {
        if self.identity.is_some() { Namespaces::OwnSandbox } else { Namespaces::Sandbox }
    }

    pub(crate) fn rights(&self) -> &Rights {
        &self.rights
    }

    /// True if the task sees what has this path on the machine.
    pub(crate) fn shows(&self, path: &Path) -> bool {
        match &self.root {
            RootDir::Own(root) => root.shows(path),
            RootDir::OnBase(base, own) => base.shows(path) || own.shows(path),
        }
    }

    /// Enters the root directory and the network, for this process and all that it starts.
    pub(crate) fn enter_root(&self) -> Result<(), Errno> {
        if let Some(identity) = &self.identity {
            identity.keep()?;
        }
        // Without it, the task can only read the name of its control group.
        let _ = unshare(CloneFlags::CLONE_NEWCGROUP);
        if let Some(network) = &self.network {
            setns(network, CloneFlags::CLONE_NEWNET)?;
        }
        if self.no_network {
            unshare(CloneFlags::CLONE_NEWNET)?;
            sys::start_loopback()?;
        }
        match &self.root {
            RootDir::Own(root) => root.enter(),
            RootDir::OnBase(base, own) => base.enter().and_then(|()| own.make()),
        }
    }
}

/// The user and group of this process, as the only ones in a new user namespace. There, the process has the rights that it
/// needs to make a sandbox.
#[derive(Debug)]
pub(crate) struct Identity {
    user: String,
    group: String,
}

impl Identity {
    pub(crate) fn here() -> Identity {
        let (user, group) = (geteuid(), getegid());
        Identity { user: format!("{user} {user} 1"), group: format!("{group} {group} 1") }
    }

    /// Gives them to this process, which has just started in a new user namespace.
    ///
    /// Runs between clone and exec: allocates nothing.
    pub(crate) fn keep(&self) -> Result<(), Errno> {
        // The kernel wants it in this order.
        let texts = [
            (c"/proc/self/setgroups", "deny"),
            (c"/proc/self/uid_map", &self.user),
            (c"/proc/self/gid_map", &self.group),
        ];
        texts.into_iter().try_for_each(|(path, text)| {
            let file = open(path, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
            write(&file, text.as_bytes()).map(drop)
        })
    }
}

impl Rights {
    pub(crate) fn of(wanted: &SandboxSpec) -> Rights {
        Rights {
            user: wanted.user,
            groups: wanted.groups.iter().copied().map(Gid::from_raw).collect(),
            capabilities: wanted.capabilities.clone(),
            inherits_none: false,
            filter: (!wanted.all_system_calls).then(seccomp::program),
        }
    }

    /// Becomes the task's user, without any rights beyond those of an ordinary user and those that its node allows it.
    fn become_user(&self) -> Result<(), Errno> {
        // A memory image could be larger than the disk has room for.
        let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
        sys::leave_keys();
        if !self.inherits_none {
            sys::drop_capabilities(&self.capabilities);
        }
        if !self.capabilities.is_empty() {
            // Otherwise they are gone with the user.
            set_keepcaps(true)?;
        }
        if let Some(user) = self.user {
            let (user, group) = (Uid::from_raw(user), Gid::from_raw(user));
            setgroups(&self.groups)?;
            setresgid(group, group, group)?;
            setresuid(user, user, user)?;
        }
        sys::take_capabilities(&self.capabilities)?;
        set_no_new_privs()
    }
}

/// Makes the new mount namespace private to the task, and mounts a `/proc` with only the task's processes.
/// Runs once for each namespace, in the init. If the mounts are refused, the task sees the machine's `/proc`.
pub(crate) fn prepare_mounts() {
    let none: Option<&CStr> = None;
    if mount(none, c"/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).is_ok() {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let _ = mount(Some(c"proc"), c"/proc", Some(c"proc"), flags, none);
    }
}

/// The last steps of the process that becomes the task: its own session, no blocked signals, its user,
/// its working directory, and the filter of system calls.
///
/// Runs between clone and exec: allocates nothing.
pub(crate) fn enter(work_dir: &CStr, rights: Option<&Rights>) -> Result<(), (Step, Errno)> {
    setsid().map_err(|error| (Step::Session, error))?;
    nix::sys::signal::SigSet::all().thread_unblock().map_err(|error| (Step::Session, error))?;
    if let Some(rights) = rights {
        rights.become_user().map_err(|error| (Step::User, error))?;
    }
    chdir(work_dir).map_err(|error| (Step::WorkDir, error))?;
    match rights.and_then(|rights| rights.filter) {
        Some(program) => seccomp::install(program).map_err(|error| (Step::Filter, error)),
        None => Ok(()),
    }
}
