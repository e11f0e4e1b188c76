//! ID-mapped mounts for volumes, image layers and writable host directories. On disk, their files belong to IDs
//! that no task runs as, and each task sees them as its own. See mount_setattr(2).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Gid, Pid, Uid, geteuid, pause, seteuid, setgroups, setresgid, setresuid};
use serde::{Deserialize, Serialize};

use crate::fault::{self, if_available, if_visible};
use crate::ids::{IdMap, Owner, OwnerMap, RANGE_LEN, VOLUME_OWNER};
use crate::record::VolumeSpec;
use crate::sys::{self, MountAttributes, Namespaces};

/// The number of a volume's entries that are searched for one that belongs to a task's user.
const SEARCHED_ENTRIES_MAX: usize = 256;
const CAP_SYS_ADMIN: u8 = 21;

/// Whether a bind mount also has the mounts below its source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Submounts {
    Included,
    Excluded,
}

/// A bind mount that is not yet attached to the mount tree. See open_tree(2).
#[derive(Debug)]
pub(crate) struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// Creates a mount of a volume for a task that has only one user.
    ///
    /// # Errors
    /// Returns an error if the directory does not exist, or its file system does not support ID-mapped
    /// mounts.
    pub(crate) fn volume(spec: &VolumeSpec, user: Owner) -> io::Result<DetachedMount> {
        let unchanged = IdMap::range(VOLUME_OWNER, VOLUME_OWNER, RANGE_LEN);
        DetachedMount::container_volume(spec, unchanged.into(), Some(user))
    }

    /// Creates a mount of a volume whose owners appear according to `map`.
    ///
    /// `unprivileged` is the host's view of the task's user, unless that is root in a container. Such a user
    /// cannot take over a volume with chown(2), so it appears as the owner of one in which it has nothing yet.
    pub(crate) fn container_volume(
        spec: &VolumeSpec,
        mut map: OwnerMap,
        unprivileged: Option<Owner>,
    ) -> io::Result<DetachedMount> {
        if let Some(user) = unprivileged
            && let Some(owner) = adopted_owner(&spec.source, |owner| map.users.get(owner) == Some(user.user))?
        {
            map = map.with_exchange(owner, user);
        }

        let attributes = if spec.read_only { MountAttributes::READ_ONLY } else { MountAttributes::NONE };
        DetachedMount::new(&spec.source, attributes, Some(&UserNamespace::new(&map)?), Submounts::Excluded)
    }

    /// Creates a recursive bind mount of a directory, with an ID mapping.
    ///
    /// # Errors
    /// Returns an error if one of the file systems does not support ID-mapped mounts.
    pub(crate) fn mapped(dir: &Path, mapping: &UserNamespace) -> io::Result<DetachedMount> {
        DetachedMount::new(dir, MountAttributes::NONE, Some(mapping), Submounts::Included)
    }

    /// Creates a recursive bind mount of a file or directory, without an ID mapping.
    ///
    /// # Errors
    /// Returns an error if the path does not exist.
    pub(crate) fn unmapped(path: &Path, attributes: MountAttributes) -> io::Result<DetachedMount> {
        DetachedMount::new(path, attributes, None, Submounts::Included)
    }

    /// Creates a read-only bind mount of a directory.
    pub(crate) fn read_only(dir: &Path, mapping: Option<&UserNamespace>) -> io::Result<DetachedMount> {
        DetachedMount::new(dir, MountAttributes::READ_ONLY, mapping, Submounts::Excluded)
    }

    /// Copies a tree of mounts with their attributes. Unlike the other constructors, it keeps devices usable.
    pub(crate) fn copy(path: &Path) -> io::Result<DetachedMount> {
        Ok(DetachedMount(sys::open_tree(&CString::new(path.as_os_str().as_bytes())?, true)?))
    }

    fn new(
        dir: &Path,
        attributes: MountAttributes,
        mapping: Option<&UserNamespace>,
        submounts: Submounts,
    ) -> io::Result<DetachedMount> {
        let recursive = submounts == Submounts::Included;
        let mount = sys::open_tree(&CString::new(dir.as_os_str().as_bytes())?, recursive)?;
        let attributes = attributes | MountAttributes::NO_SETUID | MountAttributes::NO_DEVICES;
        sys::change_detached(mount.as_fd(), attributes, mapping.map(|mapping| mapping.0.as_fd()), recursive)?;
        Ok(DetachedMount(mount))
    }

    /// Attaches the mount at an existing path.
    pub(crate) fn attach(&self, at: &CStr) -> Result<(), Errno> {
        sys::attach_mount(self.0.as_fd(), nix::fcntl::AT_FDCWD, at)
    }

    /// Attaches the mount on an open file or directory.
    pub(crate) fn attach_on(&self, target: BorrowedFd<'_>) -> Result<(), Errno> {
        sys::attach_mount(self.0.as_fd(), target, c"")
    }
}

/// Returns the stored owner that a task stands for in a volume, or `None` if it has files there under its own ID.
pub(crate) fn adopted_owner(volume: &Path, is_own: impl Fn(u32) -> bool) -> io::Result<Option<Owner>> {
    let top = fs::metadata(volume)?;
    if is_own(top.uid()) {
        return Ok(None);
    }
    for entry in fs::read_dir(volume)?.take(SEARCHED_ENTRIES_MAX) {
        // Another task may have deleted the entry.
        if berth_durable::if_exists(entry?.metadata())?.is_some_and(|file| is_own(file.uid())) {
            return Ok(None);
        }
    }

    // An operator may have restored the directory as root, whom a task must never stand for.
    let stored = |id| if (VOLUME_OWNER..VOLUME_OWNER + RANGE_LEN).contains(&id) { id } else { VOLUME_OWNER };
    Ok(Some(Owner { user: stored(top.uid()), group: stored(top.gid()) }))
}

impl AsFd for DetachedMount {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Creates read-only mounts in which the files of a path's owner appear to belong to one user.
#[derive(Debug)]
pub(crate) struct OwnerMounts<'a> {
    user: Owner,
    /// A directory of the agent. No mount may contain it, because the cluster's keys are next to it.
    agent_dir: &'a Path,
    /// The mapping for each owner so far. Creating one takes a process.
    mappings: BTreeMap<u32, UserNamespace>,
}

impl<'a> OwnerMounts<'a> {
    pub(crate) fn new(user: u32, agent_dir: &'a Path) -> OwnerMounts<'a> {
        OwnerMounts { user: Owner::both(user), agent_dir, mappings: BTreeMap::new() }
    }

    /// Returns `None` if the path does not exist, holds secrets, or is on a file system without ID-mapped mounts.
    pub(crate) fn open(&mut self, path: &Path) -> io::Result<Option<DetachedMount>> {
        Ok(if_available(self.open_unless_secret(path))?.flatten())
    }

    fn open_unless_secret(&mut self, path: &Path) -> io::Result<Option<DetachedMount>> {
        let path = path.canonicalize()?;
        if holds_host_secrets(&path)? || self.agent_dir.canonicalize()?.starts_with(&path) {
            return Ok(None);
        }

        let mapping = match self.mappings.entry(fs::metadata(&path)?.uid()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let mapping = UserNamespace::exchanging(*entry.key(), self.user)?;
                entry.insert(mapping)
            }
        };
        DetachedMount::new(&path, MountAttributes::READ_ONLY, Some(mapping), Submounts::Included).map(Some)
    }
}

/// Returns true for a home directory and for the system's directories, whose permissions protect keys and sockets.
fn holds_host_secrets(path: &Path) -> io::Result<bool> {
    const TREES: [&str; 5] = ["/dev", "/etc", "/proc", "/run", "/sys"];
    const DIRS: [&str; 7] = ["/home", "/opt", "/root", "/tmp", "/usr", "/var/lib", "/var/tmp"];

    let is_home = path.parent().is_some_and(|parent| parent == Path::new("/home"))
        || if_visible(path.join(".ssh").metadata())?.is_some();
    Ok(is_home
        || TREES.iter().any(|tree| path.starts_with(tree))
        || DIRS.iter().any(|dir| Path::new(dir).starts_with(path)))
}

/// Returns true if the agent with this directory can mount a path so that a task reads it as its owner.
pub fn can_read_as_owner(path: &Path, agent_dir: &Path) -> bool {
    matches!(OwnerMounts::new(VOLUME_OWNER, agent_dir).open(path), Ok(Some(_)))
}

/// An ID-mapped mount that the agent passes to a container engine, whose own bind mounts map no owners.
#[derive(Debug, Serialize, Deserialize)]
pub struct EngineMount {
    pub source: PathBuf,
    /// An existing directory in the agent's mount namespace.
    pub target: PathBuf,
    /// The user that the container starts as.
    pub user: Owner,
    pub kind: EngineMountKind,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum EngineMountKind {
    Volume,
    /// A directory in which the files of the container's user are stored with this ID.
    OwnedBy(u32),
}

impl EngineMount {
    pub(crate) fn create(&self) -> io::Result<()> {
        let mount = match self.kind {
            EngineMountKind::OwnedBy(owner) => {
                DetachedMount::mapped(&self.source, &UserNamespace::exchanging(owner, self.user)?)?
            }
            EngineMountKind::Volume => {
                let spec =
                    VolumeSpec { source: self.source.clone(), target: self.target.clone(), read_only: false };
                let unprivileged = (self.user.user != 0).then_some(self.user);
                DetachedMount::container_volume(
                    &spec,
                    IdMap::range(VOLUME_OWNER, 0, RANGE_LEN).into(),
                    unprivileged,
                )?
            }
        };
        Ok(mount.attach(&CString::new(self.target.as_os_str().as_bytes())?)?)
    }
}

/// A user namespace that this file descriptor keeps alive. It also serves as the ID mapping of mounts.
#[derive(Debug)]
pub(crate) struct UserNamespace(pub(crate) OwnedFd);

impl UserNamespace {
    /// Creates a mapping that exchanges the ID `owner` with `user`. All other IDs map to themselves.
    pub(crate) fn exchanging(owner: u32, user: Owner) -> io::Result<UserNamespace> {
        UserNamespace::new(&OwnerMap::from(IdMap::identity()).with_exchange(Owner::both(owner), user))
    }

    /// Creates a namespace in which no code of a tenant runs.
    pub(crate) fn new(map: &OwnerMap) -> io::Result<UserNamespace> {
        UserNamespace::owned_by(geteuid().as_raw(), map)
    }

    /// Creates a namespace whose processes count toward the limits of the host's user `owner`, such as those on
    /// queued signals and inotify instances. See user_namespaces(7).
    pub(crate) fn owned_by(owner: u32, map: &OwnerMap) -> io::Result<UserNamespace> {
        let (ours, theirs) = sys::message_sockets()?;
        let child = sys::clone_process(Namespaces::None, None, move || {
            let sent = enter_new_namespace(owner)
                .and_then(|namespace| sys::send(theirs.as_fd(), &[0], &[namespace.as_fd()]));
            if let Err(error) = sent {
                return fault::errno_of(&error).unwrap_or(Errno::EINVAL) as i32;
            }

            // The maps can only be written through a process in the namespace.
            loop {
                pause();
            }
        })?;
        let child = Pid::from_raw(child);

        let received = sys::receive(ours.as_fd(), &mut [0]).and_then(|(_, mut descriptors)| {
            // The kernel drops a descriptor for which this process has no room.
            let namespace = descriptors.pop().ok_or(Errno::EMFILE)?;
            fs::write(format!("/proc/{child}/uid_map"), map.users.to_string())?;
            fs::write(format!("/proc/{child}/gid_map"), map.groups.to_string())?;
            Ok(UserNamespace(namespace))
        });

        let _ = kill(child, Signal::SIGKILL);
        match waitpid(child, None) {
            Ok(WaitStatus::Exited(_, number)) => Err(super::namespace_error(Errno::from_raw(number))),
            _ => received,
        }
    }

    /// Runs `work` in a child process that is root in the namespace. Only the number of its error is returned.
    pub(crate) fn run_as_root(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let child = sys::clone_process(Namespaces::None, None, || {
            let result = self.enter_as_root(&[]).map_err(io::Error::from).and_then(|()| work());
            match result {
                Ok(()) => 0,
                Err(error) => fault::errno_of(&error).unwrap_or(Errno::EINVAL) as i32,
            }
        })?;

        match waitpid(Pid::from_raw(child), None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            WaitStatus::Exited(_, number) => Err(io::Error::from_raw_os_error(number)),
            _ => Err(io::Error::other(
                "the process was killed, possibly for exceeding the task's memory limit",
            )),
        }
    }

    /// Like [`UserNamespace::run_as_root`], for work on a tenant's paths once a `/proc` may be visible. The child closes
    /// its descriptors first, because `/proc/self/fd` would lead through them to the host.
    pub(crate) fn run_without_descriptors(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.run_as_root(|| {
            sys::close_others(3, None);
            work()
        })
    }

    /// Makes this process root in the namespace, with all capabilities there and none on the host.
    pub(crate) fn enter_as_root(&self, host_groups: &[Gid]) -> Result<(), Errno> {
        setgroups(host_groups)?;
        setns(&self.0, CloneFlags::CLONE_NEWUSER)?;
        switch_to(Owner::ROOT)
    }
}

/// Moves this process into a new user namespace that belongs to `owner`, and opens it.
fn enter_new_namespace(owner: u32) -> io::Result<File> {
    if owner != geteuid().as_raw() {
        // Changing the effective user clears the effective capabilities, and some hosts require one for a namespace.
        seteuid(Uid::from_raw(owner))?;
        sys::retain_capabilities(&[CAP_SYS_ADMIN])?;
    }
    unshare(CloneFlags::CLONE_NEWUSER)?;

    // The change of user has cleared the parent-death signal.
    set_pdeathsig(Signal::SIGKILL)?;
    File::open("/proc/self/ns/user")
}

/// Sets all user and group IDs of this process.
pub(crate) fn switch_to(owner: Owner) -> Result<(), Errno> {
    let user = Uid::from_raw(owner.user);
    let group = Gid::from_raw(owner.group);
    setresgid(group, group, group)?;
    setresuid(user, user, user)
}
