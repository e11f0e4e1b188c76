//! Plans the directories and mounts of a root filesystem, in the order of their creation.
//!
//! A task's root is built between clone and exec, in a process that already has the task's limits. So the methods of `Plan` decide
//! everything in advance, and append operations with ready-made C strings to a `Rootfs`. The child later
//! executes them on an empty tmpfs, and pivots into that. If the tmpfs is at `/x`, the sandbox's `/usr` has
//! the staged path `/x/usr` until then.
//!
//! A path is visible if an already planned mount provides it. Mount points need to be created only for other
//! paths.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::{MountOp, Rootfs};
use crate::fault::{if_available, if_visible, with_context};
use crate::ids::Owner;
use crate::record::{LaunchSpec, SandboxSpec, VolumeSpec};
use crate::sandbox::idmap::{DetachedMount, UserNamespace};
use crate::sandbox::passwd::{self, PASSWD};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";
/// The link by which Kubernetes switches a mounted Secret or ConfigMap to a new copy of its files.
const KUBERNETES_DATA: &str = "..data";

/// The phase of the plan that an operation belongs to.
///
/// The phases run in this order. The tree is remounted read-only after the first, so mount points are created
/// in that one. It is remounted `nodev` after the second, so devices come last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    ReadOnly,
    Writable,
    Devices,
}

pub(super) struct Plan {
    /// The host directory in which the root file system is assembled.
    at: PathBuf,
    /// The directories that the plan creates.
    created: BTreeSet<PathBuf>,
    pub(super) root: Rootfs,
}

impl Plan {
    pub(super) fn new(at: &Path) -> io::Result<Plan> {
        let root = Rootfs {
            at: c_string(at)?,
            read_only: Vec::new(),
            writable_mount_points: Vec::new(),
            writable: Vec::new(),
            devices: Vec::new(),
            visible: Vec::new(),
        };
        Ok(Plan { at: at.to_owned(), created: BTreeSet::from(["/".into()]), root })
    }

    /// Returns the host path of a sandbox path while the root file system is being assembled.
    pub(super) fn staged_path(&self, path: &Path) -> io::Result<CString> {
        c_string(&self.at.join(path.strip_prefix("/").unwrap_or(path)))
    }

    pub(super) fn is_visible(&self, path: &Path) -> bool {
        self.root.is_visible(path)
    }

    pub(super) fn phase(&mut self, phase: Phase) -> &mut Vec<MountOp> {
        match phase {
            Phase::ReadOnly => &mut self.root.read_only,
            Phase::Writable => &mut self.root.writable,
            Phase::Devices => &mut self.root.devices,
        }
    }

    /// Creates a directory and its ancestors, unless a mounted host directory already provides them.
    pub(super) fn dir(&mut self, path: &Path) -> io::Result<()> {
        if self.created.contains(path) || self.is_visible(path) {
            return Ok(());
        }

        if let Some(parent) = path.parent() {
            self.dir(parent)?;
        }

        let op = MountOp::Dir(self.staged_path(path)?);
        self.root.read_only.push(op);
        self.created.insert(path.to_owned());
        Ok(())
    }

    /// Hides a directory that is visible through a parent mount: covers it with an empty tmpfs, and recreates
    /// only the given mount points in it. Used for the agent's data directory, which tasks have no permission
    /// to traverse.
    pub(super) fn hide<'a>(
        &mut self,
        hidden: &Path,
        mount_points: impl Iterator<Item = &'a PathBuf>,
    ) -> io::Result<()> {
        let at = self.staged_path(hidden)?;
        self.root.writable.push(MountOp::empty_tmpfs(at));

        for mount_point in mount_points.filter(|mount_point| mount_point.starts_with(hidden)) {
            // Create parents before their children.
            let dirs: Vec<&Path> = mount_point.ancestors().take_while(|dir| *dir != hidden).collect();
            for dir in dirs.into_iter().rev() {
                if self.created.insert(dir.to_owned()) {
                    let op = MountOp::Dir(self.staged_path(dir)?);
                    self.root.writable.push(op);
                }
            }
        }
        Ok(())
    }

    /// Covers the private files that are visible through a parent mount.
    pub(super) fn hide_private_files(&mut self, sandbox: &SandboxSpec) -> io::Result<()> {
        let mut hidden: BTreeSet<PathBuf> = BTreeSet::new();
        for file in &sandbox.private_files {
            hidden.extend(private_path(file)?);
        }
        hidden.retain(|path| self.is_visible(path));

        for path in hidden {
            if is_host_dir(&path)? {
                self.hide_volume(&path, sandbox)?;
            } else {
                let op = MountOp::Bind { from: c"/dev/null".into(), at: self.staged_path(&path)? };
                self.root.writable.push(op);
            }
        }
        Ok(())
    }

    /// Hides a Kubernetes volume, except for those of its files that the task is given by name, such as a CA bundle.
    fn hide_volume(&mut self, volume: &Path, sandbox: &SandboxSpec) -> io::Result<()> {
        let mut files: BTreeSet<&PathBuf> = BTreeSet::new();
        for path in sandbox.read_only_paths.iter().filter(|path| path.starts_with(volume)) {
            if !sandbox.private_files.contains(path) && look_up(path)?.is_some_and(|found| found.is_file()) {
                files.insert(path);
            }
        }

        let dirs: Vec<PathBuf> = files.iter().filter_map(|file| file.parent()).map(Path::to_owned).collect();
        self.hide(volume, dirs.iter())?;
        for file in files {
            let at = self.staged_path(file)?;
            self.root.writable.push(MountOp::File(at.clone()));
            self.root.writable.push(MountOp::Bind { from: c_string(file)?, at });
        }
        Ok(())
    }

    /// Creates an empty file as a mount point, unless a mounted host directory already provides it.
    pub(super) fn file(&mut self, path: &Path) -> io::Result<()> {
        if self.is_visible(path) {
            return Ok(());
        }

        if let Some(parent) = path.parent() {
            self.dir(parent)?;
        }

        let op = MountOp::File(self.staged_path(path)?);
        self.root.read_only.push(op);
        Ok(())
    }

    /// Creates a symlink, unless the path is already in use.
    pub(super) fn link(&mut self, at: &str, to: &str) -> io::Result<()> {
        if self.is_visible(Path::new(at)) || !self.created.insert(at.into()) {
            return Ok(());
        }

        let op = MountOp::Symlink { at: self.staged_path(Path::new(at))?, to: c_string(Path::new(to))? };
        self.root.read_only.push(op);
        Ok(())
    }

    /// Mounts the files that configure name resolution.
    pub(super) fn bind_resolver_files(&mut self, sandbox: &SandboxSpec) -> io::Result<()> {
        self.bind_host_file(Path::new(RESOLV_CONF), sandbox.resolv_conf.as_deref())?;
        self.bind_host_file(Path::new(HOSTS), sandbox.hosts.as_deref())
    }

    /// Mounts a file of the host, or `replacement` in its place.
    fn bind_host_file(&mut self, default_path: &Path, replacement: Option<&Path>) -> io::Result<()> {
        // The host's file is often a symlink to a file outside the sandbox, such as one in `/run`. If the
        // sandbox sees that symlink, mount the file at its target, so that it does not dangle.
        let Some(file) = if_visible(fs::canonicalize(default_path))? else { return Ok(()) };
        let at = if self.is_visible(default_path) { &file } else { default_path };
        if replacement.is_none() && self.is_visible(at) {
            return Ok(());
        }

        self.file(at)?;
        self.bind(replacement.unwrap_or(&file), at, Phase::ReadOnly)
    }

    /// Adds the task's user to a private copy of `/etc/passwd`.
    pub(super) fn add_passwd_entry(&mut self, user: u32, dir: &Path, spec: &LaunchSpec) -> io::Result<()> {
        if look_up(Path::new(PASSWD))?.is_none() {
            return Ok(());
        }

        let copy = dir.join("users");
        passwd::write_copy(&copy, user, spec)?;
        self.file(Path::new(PASSWD))?;
        self.bind(&copy, Path::new(PASSWD), Phase::ReadOnly)
    }

    /// Mounts the writable host directories. Their files outlive the run, whose UID is temporary, so they are
    /// stored under the tenant's UID and ID-mapped to the task's user if the file system supports that.
    pub(super) fn bind_writable_paths(&mut self, sandbox: &SandboxSpec) -> io::Result<()> {
        if sandbox.writable_paths.is_empty() {
            return Ok(());
        }

        let users = sandbox.writable_paths_owner.zip(sandbox.user);
        let mapping = match users {
            Some((owner, user)) => if_available(UserNamespace::exchanging(owner, Owner::both(user)))?,
            None => None,
        };

        for path in &sandbox.writable_paths {
            if !is_host_dir(path)? {
                continue;
            }

            self.dir(path)?;
            let mapped = mapping.as_ref().map(|mapping| if_available(DetachedMount::mapped(path, mapping)));
            match mapped.transpose()?.flatten() {
                Some(detached) => {
                    let at = self.staged_path(path)?;
                    self.root.writable.push(MountOp::Attach { detached, at });
                    self.root.visible.push(path.clone());
                }
                None => self.bind(path, path, Phase::Writable)?,
            }
        }
        Ok(())
    }

    pub(super) fn volume(&mut self, spec: &VolumeSpec, user: Option<u32>) -> io::Result<()> {
        let Some(user) = user else {
            return Err(io::Error::other("volumes require an agent that runs as root"));
        };

        // `/var/run` and `/var/tmp` are symlinks in every sandbox, and a volume's path must not contain one.
        let resolved = match spec.target.strip_prefix("/var") {
            Ok(rest) if rest.starts_with("run") || rest.starts_with("tmp") => rest,
            Ok(_) | Err(_) => spec.target.as_path(),
        };
        let at = Path::new("/").join(resolved);
        if self.is_visible(&at) && !is_host_dir(&at)? {
            return Err(io::Error::other(
                "the directory does not exist on the node, and its parent is mounted from the node",
            ));
        }

        self.dir(&at)?;
        let detached = DetachedMount::volume(spec, Owner::both(user))?;
        self.root.writable.push(MountOp::Volume { detached, root: self.root.at.clone(), at: c_string(&at)? });
        self.root.visible.extend([at, spec.target.clone()]);
        Ok(())
    }

    pub(super) fn bind(&mut self, from: &Path, at: &Path, phase: Phase) -> io::Result<()> {
        let op = MountOp::Bind { from: c_string(from)?, at: self.staged_path(at)? };
        self.phase(phase).push(op);
        self.root.visible.push(at.to_owned());
        Ok(())
    }

    /// Attaches a mount of a host file or directory at the same path, even if that is visible already.
    pub(super) fn attach_read_only(&mut self, path: &Path, detached: DetachedMount) -> io::Result<()> {
        // Until pivot_root(2), a visible symlink would lead to the host's directory instead of the staged one.
        if self.is_visible(path) && fs::canonicalize(path)? != path {
            return Ok(());
        }

        if is_host_dir(path)? {
            self.dir(path)?
        } else {
            self.file(path)?
        }
        let at = self.staged_path(path)?;
        self.root.read_only.push(MountOp::Attach { detached, at });
        self.root.visible.push(path.to_owned());
        Ok(())
    }

    /// Mounts a host file or directory read-only at the same path. A symlink is recreated, and its target is
    /// mounted.
    pub(super) fn bind_read_only(&mut self, path: &Path) -> io::Result<()> {
        let Some(metadata) = if_visible(fs::symlink_metadata(path))? else { return Ok(()) };
        if self.is_visible(path) {
            return Ok(());
        }

        if metadata.is_symlink() {
            if let Some(parent) = path.parent() {
                let to = fs::read_link(path)?;
                self.dir(parent)?;
                let op = MountOp::Symlink { at: self.staged_path(path)?, to: c_string(&to)? };
                self.root.read_only.push(op);
                self.root.visible.push(path.to_owned());
            }

            let Some(target) = if_visible(fs::canonicalize(path))? else { return Ok(()) };
            return self.bind_read_only(&target);
        }

        if metadata.is_dir() {
            self.dir(path)?
        } else {
            self.file(path)?
        }
        self.bind(path, path, Phase::ReadOnly)
    }
}

/// Returns what must be covered to hide a file, without symlinks, or `None` if the file is gone.
///
/// An update of a Kubernetes volume would bring a new copy of the file into view, so the whole volume is covered.
fn private_path(file: &Path) -> io::Result<Option<PathBuf>> {
    for dir in file.ancestors().skip(1) {
        if look_up(&dir.join(KUBERNETES_DATA))?.is_some() {
            return if_visible(fs::canonicalize(dir));
        }
    }
    if_visible(fs::canonicalize(file))
}

/// Returns `None` if the host lacks a path or hides it from the agent, in which case a sandbox goes without it.
pub(in crate::sandbox) fn look_up(path: &Path) -> io::Result<Option<fs::Metadata>> {
    if_visible(path.metadata())
        .map_err(|error| with_context(format!("cannot stat {}", path.display()), error))
}

pub(in crate::sandbox) fn is_host_dir(path: &Path) -> io::Result<bool> {
    Ok(look_up(path)?.is_some_and(|found| found.is_dir()))
}

pub(super) fn c_string(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}
