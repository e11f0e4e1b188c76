//! The task sandbox: namespaces, a private root file system, an unprivileged user and a seccomp filter. See
//! namespaces(7), capabilities(7) and `docs/design/sandbox.md#the-sandbox`.
//!
//! This module plans a sandbox before the clone and enters it afterward. `rootfs` builds the root file system
//! from the host, with volumes from `idmap`. `container` builds it from an `overlay` of an image's layers
//! instead. `seccomp` has the deny list.
//!
//! For an ordinary task, privileges are dropped in stages:
//!
//! 1. The cloned child enters the network (`enter_namespaces`) and the root file system (`enter_root`).
//! 2. It becomes the init, installs the seccomp filter, and keeps only the capabilities that it needs to run
//!    tasks (`confine_init`).
//! 3. Each task that it forks switches to the task's user before exec (`enter_as_user`).

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl::{set_dumpable, set_keepcaps, set_no_new_privs};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, chdir, getegid, geteuid, setgroups, setsid, write};
use seccompiler::BpfProgramRef;
use serde::{Deserialize, Serialize};

use crate::fault::{self, if_available};
use crate::ids::Owner;
use crate::record::{FailureSource, LaunchSpec, SandboxSpec};
use crate::sys::{self, Namespaces};
use container::{ContainerRoot, Credentials, Reservation};
use rootfs::Rootfs;

pub(crate) mod container;
pub(crate) mod idmap;
pub(crate) mod overlay;
mod passwd;
pub(crate) mod rootfs;
pub(crate) mod seccomp;

/// `CAP_KILL`, `CAP_SETGID` and `CAP_SETUID`, with which an init starts and signals tasks.
const INIT_CAPABILITIES: [u8; 3] = [5, 6, 7];

/// The setup step at which the child process failed. It is sent to the parent as a number, along with the
/// errno.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    JoinCgroup,
    Fork,
    Session,
    WorkDir,
    Exec,
    Root,
    User,
    Seccomp,
    /// A download or the setup of a root file system. A message for the user follows the errno.
    WithMessage,
}

impl Step {
    const ALL: [Step; 9] = [
        Step::JoinCgroup,
        Step::Fork,
        Step::Session,
        Step::WorkDir,
        Step::Exec,
        Step::Root,
        Step::User,
        Step::Seccomp,
        Step::WithMessage,
    ];

    pub(crate) fn from_number(number: i32) -> Option<Step> {
        Step::ALL.into_iter().find(|step| *step as i32 == number)
    }
}

/// A failure to enter a root file system. The message is shown to the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot build the task's root file system: {source}")]
    Root { source: rootfs::Error, has_volumes: bool },
    #[error("cannot mount the task's volumes (their paths must not contain symlinks): {0}")]
    Symlink(#[source] rootfs::Error),
    #[error("{0}")]
    Container(#[from] container::Error),
}

impl Error {
    pub(crate) fn failure_source(&self) -> FailureSource {
        let suspect = match self {
            // The task has chosen the paths of its volumes, which may fit the host paths of another node.
            Error::Root { has_volumes: true, .. } | Error::Symlink(_) => FailureSource::MissingProgram,
            Error::Root { has_volumes: false, .. } => FailureSource::Node,
            Error::Container(error) => error.suspect(),
        };
        fault::blame(self, suspect)
    }
}

/// The isolation settings of a task, prepared before its process is cloned.
#[derive(Debug)]
pub(crate) struct Sandbox {
    /// ID maps for the task's user namespace. `None` if the agent is root and needs no user namespace.
    id_maps: Option<IdMaps>,
    root: RootDir,
    no_network: bool,
    network: Option<File>,
    hostname: Option<String>,
    security: SecurityContext,
}

#[derive(Debug)]
enum RootDir {
    Private(Rootfs),
    Container(Box<ContainerRoot>),
}

/// A task's credentials, capabilities and seccomp filter.
#[derive(Debug)]
pub(crate) struct SecurityContext {
    /// The UID to switch to. `None` keeps this process's user.
    user: Option<u32>,
    groups: Vec<Gid>,
    /// Takes the place of `user` and `groups` if the task runs an image.
    container: Option<Credentials>,
    umask: Mode,
    /// The Linux capabilities to keep, by number.
    capabilities: Vec<u8>,
    /// The seccomp filter to install. `None` disables seccomp.
    filter: Option<BpfProgramRef<'static>>,
}

impl Sandbox {
    /// Plans the sandbox that a launch spec requests. `dir` is the attempt directory.
    ///
    /// # Errors
    /// Returns an error if a path is invalid or unusable.
    pub(crate) fn plan(
        spec: &LaunchSpec,
        dir: &Path,
        reservation: Option<&Reservation>,
    ) -> io::Result<Option<Sandbox>> {
        let Some(sandbox_spec) = &spec.sandbox else { return Ok(None) };
        let mut credentials = None;
        let root = match spec.container().zip(reservation) {
            Some((container, reservation)) => {
                let (root, user) = ContainerRoot::plan(spec, sandbox_spec, container, dir, reservation)?;
                credentials = Some(user);
                RootDir::Container(Box::new(root))
            }
            None => RootDir::Private(Rootfs::plan(sandbox_spec, dir, spec)?),
        };

        Ok(Some(Sandbox {
            id_maps: sandbox_spec.user.is_none().then(IdMaps::current),
            root,
            no_network: sandbox_spec.no_network,
            network: sandbox_spec.network.as_ref().map(File::open).transpose()?,
            hostname: sandbox_spec.hostname.clone(),
            security: SecurityContext::new(sandbox_spec, credentials),
        }))
    }

    /// Returns the namespaces to create for the task's init.
    pub(crate) fn namespaces(&self) -> Namespaces {
        if self.id_maps.is_some() { Namespaces::RootlessSandbox } else { Namespaces::Sandbox }
    }

    pub(crate) fn security(&self) -> &SecurityContext {
        &self.security
    }

    pub(crate) fn has_own_network(&self) -> bool {
        self.no_network || self.network.is_some()
    }

    /// Returns the host paths that the task sees.
    pub(crate) fn visible_paths(&self) -> Vec<PathBuf> {
        match &self.root {
            RootDir::Private(root) => root.visible.clone(),
            RootDir::Container(_) => Vec::new(),
        }
    }

    /// Moves this process, and thus its future children, into the sandbox's network and its other namespaces.
    pub(crate) fn enter_namespaces(&self) -> io::Result<()> {
        if let Some(id_maps) = &self.id_maps {
            id_maps.write()?;
        }

        // Without a cgroup namespace, the only downside is that the task can see its cgroup's path.
        if_available(unshare(CloneFlags::CLONE_NEWCGROUP).map_err(namespace_error))?;

        if let Some(network) = &self.network {
            setns(network, CloneFlags::CLONE_NEWNET)?;
        }
        if let Some(hostname) = &self.hostname {
            sys::set_hostname(hostname)?;
        }
        if self.no_network {
            unshare(CloneFlags::CLONE_NEWNET)?;
            sys::bring_up_loopback()?;
            // The network still works without this, for example where `/proc/sys` is read-only.
            if_available(allow_low_ports())?;
        }
        Ok(())
    }

    /// Builds the root file system, from the host's directories or from an image, and pivots into it.
    pub(crate) fn enter_root(&self) -> Result<(), Error> {
        match &self.root {
            RootDir::Private(root) => root.enter().map_err(|source| match root.has_volumes() {
                true if source.errno == Errno::ELOOP => Error::Symlink(source),
                has_volumes => Error::Root { source, has_volumes },
            }),
            RootDir::Container(root) => {
                Ok(root.enter(self.security.container.as_ref().expect("a container has credentials"))?)
            }
        }
    }
}

/// Converts an error from creating a namespace. `ENOSPC` is how a host denies that, by setting a limit in
/// `/proc/sys/user` to zero, so it is not a node error here. See namespaces(7).
pub(crate) fn namespace_error(error: impl Into<io::Error>) -> io::Error {
    let error = error.into();
    if error.raw_os_error() != Some(libc::ENOSPC) {
        return error;
    }
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("a limit in /proc/sys/user allows no namespace: {error}"),
    )
}

/// Lets every user listen on the ports below 1024 in this thread's network namespace, as Docker does.
///
/// # Errors
/// Returns an error if `/proc/sys` is not writable.
pub fn allow_low_ports() -> Result<(), Errno> {
    let path = c"/proc/sys/net/ipv4/ip_unprivileged_port_start";
    write(open(path, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?, b"0").map(drop)
}

/// Gives a helper process the seccomp filter of a task, and switches it to `user` without any capability.
pub(crate) fn confine_helper(user: Option<u32>) -> Result<(), Errno> {
    if let Some(user) = user {
        setgroups(&[])?;
        idmap::switch_to(Owner::both(user))?;
    }
    seccomp::install(seccomp::program())
}

/// UID and GID maps for a new user namespace that contains only this process's IDs. Inside that namespace,
/// the process has the capabilities needed to build a sandbox. See user_namespaces(7).
#[derive(Debug)]
pub(crate) struct IdMaps {
    user: String,
    group: String,
}

impl IdMaps {
    pub(crate) fn current() -> IdMaps {
        let user = geteuid();
        let group = getegid();
        IdMaps { user: format!("{user} {user} 1"), group: format!("{group} {group} 1") }
    }

    /// Writes the maps for this process, which has just started in a new user namespace.
    ///
    /// Runs between clone and exec: allocates nothing.
    pub(crate) fn write(&self) -> Result<(), Errno> {
        // The kernel requires `setgroups` to be denied before `gid_map` is written.
        let files = [
            (c"/proc/self/setgroups", "deny"),
            (c"/proc/self/uid_map", &self.user),
            (c"/proc/self/gid_map", &self.group),
        ];
        files.into_iter().try_for_each(|(path, text)| {
            let file = open(path, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
            write(&file, text.as_bytes()).map(drop)
        })
    }
}

impl SecurityContext {
    pub(crate) fn new(sandbox_spec: &SandboxSpec, container: Option<Credentials>) -> SecurityContext {
        SecurityContext {
            user: sandbox_spec.user,
            container,
            umask: Mode::from_bits_truncate(if sandbox_spec.shares_files { 0o027 } else { 0o022 }),
            groups: sandbox_spec.groups.iter().copied().map(Gid::from_raw).collect(),
            capabilities: sandbox_spec.capabilities.clone(),
            filter: (!sandbox_spec.disable_seccomp).then(seccomp::program),
        }
    }

    /// Applies the restrictions that an init shares with its tasks: all but their user and their capabilities.
    fn confine(&self) -> Result<(), (Step, Errno)> {
        // Disable core dumps, which could fill the disk.
        let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
        umask(self.umask);
        sys::join_new_keyring();

        // A container gets the rest in its user namespace.
        if self.container.is_some() {
            return Ok(());
        }

        sys::drop_capabilities(&self.capabilities);
        if self.user.is_some() {
            setgroups(&self.groups).map_err(|error| (Step::User, error))?;
        }
        set_no_new_privs().map_err(|error| (Step::User, error))?;

        let Some(filter) = self.filter else { return Ok(()) };
        seccomp::install(filter).map_err(|error| (Step::Seccomp, error))
    }

    /// Leaves this process only the privileges that it needs to run tasks.
    pub(crate) fn confine_init(&self) -> Result<(), (Step, Errno)> {
        self.confine()?;

        // Being non-dumpable protects the init's memory from tasks. Without root, however, the supervising
        // shim could then not enter the init's namespaces, so that init stays dumpable. Tasks cannot trace it
        // even so, because it has capabilities that they lack; see "Ptrace access mode checking" in
        // ptrace(2).
        set_dumpable(self.user.is_none()).map_err(|error| (Step::User, error))?;

        let retained = [self.capabilities.as_slice(), &INIT_CAPABILITIES].concat();
        sys::retain_capabilities(&retained).map_err(|error| (Step::User, error))
    }

    /// Switches to the task's user, and drops all capabilities except those that the node grants.
    fn assume_user(&self) -> Result<(), Errno> {
        if let Some(credentials) = &self.container {
            return credentials.assume(&self.capabilities, self.filter.is_some());
        }

        if !self.capabilities.is_empty() {
            // Without this flag, setresuid(2) would clear the capabilities.
            set_keepcaps(true)?;
        }
        if let Some(user) = self.user {
            idmap::switch_to(Owner::both(user))?;
        }
        sys::set_capabilities(&self.capabilities)
    }
}

/// Makes the new mount namespace private and mounts a `/proc` that shows only the task's processes. Runs once
/// per namespace, in the init. If the host denies that, the task sees the host's `/proc`.
pub(crate) fn prepare_mounts() -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let mount_proc = |()| mount(Some(c"proc"), c"/proc", Some(c"proc"), flags, None::<&CStr>);
    if_available(rootfs::make_mounts_private().and_then(mount_proc)).map(drop)
}

/// Gives a process that is not a child of the init the restrictions and the user of the task.
///
/// Runs between clone and exec: allocates nothing.
pub(crate) fn enter(work_dir: &CStr, security: Option<&SecurityContext>) -> Result<(), (Step, Errno)> {
    if let Some(security) = security {
        security.confine()?;
    }
    enter_as_user(work_dir, security)
}

/// Performs the final steps before exec: starts a new session, unblocks signals, switches the user, and enters the working
/// directory.
pub(crate) fn enter_as_user(
    work_dir: &CStr,
    security: Option<&SecurityContext>,
) -> Result<(), (Step, Errno)> {
    setsid().map_err(|error| (Step::Session, error))?;
    nix::sys::signal::SigSet::all().thread_unblock().map_err(|error| (Step::Session, error))?;

    if let Some(security) = security {
        security.assume_user().map_err(|error| (Step::User, error))?;
    }
    chdir(work_dir).map_err(|error| (Step::WorkDir, error))
}
