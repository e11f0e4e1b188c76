//! Adds the task's directories, files and volumes to the root file system of a container.
//!
//! The tenant controls the image and its symlinks. The sources are therefore opened in advance, and the targets are
//! resolved only once the image is the root directory. Whatever is created there is created by root in the
//! container, who has no privileges on the host.
//!
//! `Mounts::plan` opens each source as a detached mount (open_tree(2)), and `Mounts::attach` puts it in
//! place. A task's files are copied instead where nothing outlives the container, because a mount point can be
//! neither renamed nor replaced.
//!
//! On the host, the container's initial user is `task_user`. Its other users get IDs from a range that starts
//! at `first_lent`, and is lent to it only while it runs. Directories that outlive the container are
//! therefore ID-mapped (mount_setattr(2)), so that their files are stored with permanent owners.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{chown, fchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::unistd::fchdir;

use super::{Error, populate};
use crate::fault::{self, if_available};
use crate::ids::{self, ContainerIds, IdMap, Owner, RANGE_LEN, VOLUME_OWNER};
use crate::layout::{PROGRESS_SOCKET, PROJECT_IN_SANDBOX, SOCKET_IN_SANDBOX, TASK_DIR, TMP_DIR, WORK_DIR};
use crate::record::{ContainerSpec, LaunchSpec, SandboxSpec};
use crate::sandbox::idmap::{DetachedMount, OwnerMounts, UserNamespace};
use crate::sandbox::rootfs::{is_host_dir, look_up};
use crate::sys::{self, MountAttributes};

/// The directories that the kernel provides. Berth's helpers use them as the host's root, so nothing of the
/// tenant's may cover them.
const SYSTEM_DIRS: [&str; 3] = ["/dev", "/proc", "/sys"];
const SHARED_MEMORY: &str = "/dev/shm";

#[derive(Debug)]
pub(super) struct Mounts {
    /// Each mount comes before those inside it.
    list: Vec<Mount>,
    user: Owner,
    work_dir: PathBuf,
    image_volumes: Vec<PathBuf>,
    hostname: Option<String>,
}

#[derive(Debug)]
struct Mount {
    target: PathBuf,
    source: Source,
    /// True if what the container writes there ends with the attempt.
    is_private: bool,
}

#[derive(Debug)]
enum Source {
    File(DetachedMount),
    /// A file of the task, as a mount and open for reading.
    TaskFile(DetachedMount, File),
    Dir(DetachedMount),
    /// A directory that starts with the image's files at its target.
    Volume(DetachedMount),
    Tmpfs {
        options: String,
    },
}

/// Copies the mounts of the [`SYSTEM_DIRS`] from the root file system at `root`.
pub(super) fn copy_system_dirs(root: &Path) -> io::Result<Vec<DetachedMount>> {
    SYSTEM_DIRS.iter().map(|dir| DetachedMount::copy(&root.join(dir.trim_start_matches('/')))).collect()
}

impl Mounts {
    /// Opens the sources for the attempt in `dir`.
    pub(super) fn plan(
        spec: &LaunchSpec,
        sandbox: &SandboxSpec,
        container: &ContainerSpec,
        dir: &Path,
        ids: &ContainerIds<'_>,
    ) -> io::Result<Mounts> {
        let mut mounts = Mounts {
            list: Vec::new(),
            user: container.user,
            work_dir: container.work_dir.clone(),
            image_volumes: container.image_volumes.clone(),
            hostname: sandbox.hostname.clone(),
        };
        mounts.add_task_dirs(spec, dir, ids)?;
        mounts.add_host_paths(sandbox, ids)?;

        let size = container.shared_memory.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
        mounts.add_tmpfs(Path::new(SHARED_MEMORY), ids, &size);
        for path in &container.tmpfs {
            mounts.add_tmpfs(path, ids, "");
        }

        // A user other than root cannot chown a volume, so it is made to appear as the volume's owner.
        let unprivileged = (container.user.user != 0).then_some(Owner::both(ids.task_user));
        for volume in &sandbox.volumes {
            let detached = DetachedMount::container_volume(volume, ids.for_files(VOLUME_OWNER), unprivileged)
                .map_err(|error| volume.mount_error(error))?;
            mounts.add(
                &volume.target,
                if volume.read_only { Source::Dir(detached) } else { Source::Volume(detached) },
            );
        }

        for file in &container.files {
            if file.read_only {
                mounts.bind(&file.source, &file.target, MountAttributes::READ_ONLY)?;
            } else if is_host_dir(&file.source)? {
                mounts.bind(&file.source, &file.target, MountAttributes::NONE)?;
            } else {
                let detached = DetachedMount::unmapped(&file.source, MountAttributes::NONE)?;
                mounts.add(&file.target, Source::TaskFile(detached, File::open(&file.source)?));
            }
        }

        mounts.list.sort_by_key(|mount| mount.target.components().count());
        Ok(mounts)
    }

    fn add_task_dirs(&mut self, spec: &LaunchSpec, dir: &Path, ids: &ContainerIds<'_>) -> io::Result<()> {
        let tmp = DetachedMount::unmapped(&dir.join(TMP_DIR), MountAttributes::NONE)?;
        self.add(Path::new("/tmp"), Source::Volume(tmp));
        self.bind(&dir.join(TASK_DIR), &dir.join(TASK_DIR), MountAttributes::NONE)?;
        self.bind(&dir.join(PROGRESS_SOCKET), Path::new(SOCKET_IN_SANDBOX), MountAttributes::READ_ONLY)?;

        if spec.project.is_some() {
            self.bind(&dir.join(WORK_DIR), Path::new(PROJECT_IN_SANDBOX), MountAttributes::NONE)?;
        }
        self.list.iter_mut().for_each(|mount| mount.is_private = !matches!(mount.source, Source::File(_)));

        if let Some(secrets) = &spec.secrets {
            self.bind(&secrets.files(), &secrets.files(), MountAttributes::READ_ONLY)?;
        }
        if let Some(run_dir) = &spec.run_dir {
            let map = IdMap::identity().with(VOLUME_OWNER, ids.first_lent, RANGE_LEN);
            self.bind_mapped(run_dir, &UserNamespace::new(&map.into())?)?;
        }
        Ok(())
    }

    fn add_host_paths(&mut self, sandbox: &SandboxSpec, ids: &ContainerIds<'_>) -> io::Result<()> {
        for (target, replacement) in
            [("/etc/resolv.conf", &sandbox.resolv_conf), ("/etc/hosts", &sandbox.hosts)]
        {
            let source = replacement.as_deref().unwrap_or(Path::new(target));
            if look_up(source)?.is_some() {
                self.bind(source, Path::new(target), MountAttributes::READ_ONLY)?;
            }
        }

        let mut owner_mounts = sandbox.reads_as_owner.then(|| OwnerMounts::new(ids.task_user, &sandbox.root));
        for path in &sandbox.read_only_paths {
            match owner_mounts.as_mut().map(|mounts| mounts.open(path)).transpose()?.flatten() {
                Some(detached) if is_host_dir(path)? => self.add(path, Source::Dir(detached)),
                Some(detached) => self.add(path, Source::File(detached)),
                None => self.bind(path, path, MountAttributes::READ_ONLY)?,
            }
        }
        if sandbox.writable_paths.is_empty() {
            return Ok(());
        }

        // The map leads from the owners on disk to those that the container sees. Lent IDs must never reach
        // the disk, because another tenant that gets them later would own the files. Instead, the task's user
        // is stored as the tenant's UID, and the other users in the tenant's own range.
        let mut map = IdMap::identity().without(ids.first_lent, RANGE_LEN);
        if let Some(tenant) = sandbox.writable_paths_owner {
            map = map.with_exchange(tenant, ids.task_user);
            if let Some(first) = ids::tenant_range(tenant) {
                map = map.with(first, ids.first_lent, RANGE_LEN);
            }
        }
        let mapping = UserNamespace::new(&map.into())?;

        let data_dir = sandbox.root.parent().unwrap_or(&sandbox.root).canonicalize()?;
        for path in &sandbox.writable_paths {
            if !is_host_dir(path)? {
                continue;
            }
            self.bind_mapped(path, &mapping)?;

            // If the path contains the agent's data directory, cover that with a tmpfs. The task has no
            // permission to traverse the real one, but its own directory is mounted below it.
            if let Ok(relative) = data_dir.strip_prefix(path.canonicalize()?) {
                self.add_tmpfs(&path.join(relative), ids, "");
            }
        }
        Ok(())
    }

    /// Mounts a directory at its own path. A file system without ID mapping, such as NFS, is mounted as it is.
    fn bind_mapped(&mut self, dir: &Path, mapping: &UserNamespace) -> io::Result<()> {
        let Some(detached) = if_available(DetachedMount::mapped(dir, mapping))? else {
            return self.bind(dir, dir, MountAttributes::NONE);
        };
        self.add(dir, Source::Dir(detached));
        Ok(())
    }

    fn bind(&mut self, source: &Path, target: &Path, attributes: MountAttributes) -> io::Result<()> {
        let detached = DetachedMount::unmapped(source, attributes)?;
        self.add(target, if is_host_dir(source)? { Source::Dir(detached) } else { Source::File(detached) });
        Ok(())
    }

    fn add_tmpfs(&mut self, target: &Path, ids: &ContainerIds<'_>, more_options: &str) {
        let options = format!("mode=1777,uid={0},gid={0}{more_options}", ids.task_user);
        self.add(target, Source::Tmpfs { options });
    }

    fn add(&mut self, target: &Path, source: Source) {
        let is_private = matches!(source, Source::Tmpfs { .. });
        self.list.push(Mount { target: target.to_owned(), source, is_private });
    }

    /// Attaches all mounts. The image must be this process's root directory.
    pub(super) fn attach(&self, system: &[DetachedMount], users: &UserNamespace) -> Result<(), Error> {
        users.run_as_root(|| self.prepare_image()).map_err(Error::Root)?;

        for (dir, detached) in SYSTEM_DIRS.iter().zip(system) {
            let attached =
                open_target(Path::new(dir)).and_then(|target| Ok(detached.attach_on(target.as_fd())?));
            attached.map_err(|source| Error::Mount { path: dir.into(), source })?;
        }

        let mut shared = Vec::new();
        for mount in &self.list {
            let attached = mount.attach(users, self.user, &shared);
            let path = attached.map_err(|source| Error::Mount { path: mount.target.clone(), source })?;
            if !mount.is_private {
                shared.push(path);
            }
        }
        Ok(())
    }

    /// Fills the empty volumes and creates the mount points, while nothing but the image is visible.
    fn prepare_image(&self) -> io::Result<()> {
        for mount in &self.list {
            if let Source::Volume(volume) = &mount.source {
                populate::fill_if_empty(volume, &mount.target, self.user)?;
            }
        }
        for dir in SYSTEM_DIRS {
            fault::create_dir_all(dir)?;
        }

        // If the image's files are in the way of the working directory, the container's init reports that later.
        if !resolves(&self.work_dir)? && if_available(fault::create_dir_all(&self.work_dir))?.is_some() {
            chown(&self.work_dir, Some(self.user.user), Some(self.user.group))?;
        }

        for mount in &self.list {
            // An image's `/etc/resolv.conf` often links to a file that only systemd would create.
            let is_symlink =
                if_available(mount.target.symlink_metadata())?.is_some_and(|found| found.is_symlink());
            if is_symlink && !resolves(&mount.target)? {
                fs::remove_file(&mount.target)?;
            }
            // `Mount::attach` tries again, and names the path in its error.
            if_available(mount.create_target(self.user))?;
        }

        // Create what Docker also provides. If the image's own files prevent that, it runs without.
        for dir in &self.image_volumes {
            if_available(fault::create_dir_all(dir))?;
        }
        if_available(fs::remove_file("/etc/mtab"))?;
        if_available(symlink("/proc/mounts", "/etc/mtab"))?;
        if let Some(hostname) = &self.hostname {
            if_available(fs::remove_file("/etc/hostname"))?;
            if_available(fs::write("/etc/hostname", format!("{hostname}\n")))?;
        }
        Ok(())
    }
}

impl Mount {
    /// Returns the resolved target. `shared` has those of the earlier mounts that are not private.
    fn attach(&self, users: &UserNamespace, user: Owner, shared: &[PathBuf]) -> io::Result<PathBuf> {
        // The mount point is missing if it is inside an earlier mount.
        if if_available(self.target.canonicalize())?.is_none() {
            users.run_without_descriptors(|| self.create_target(user)).map_err(|error| {
                match error.kind() {
                    io::ErrorKind::AlreadyExists => {
                        io::Error::other("a file or a dangling symlink is in the way")
                    }
                    _ => error,
                }
            })?;
        }

        let path = self.target.canonicalize()?;
        let is_system =
            SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir)) && !path.starts_with(SHARED_MEMORY);
        if is_system || path.parent().is_none() {
            return Err(io::Error::other("a symlink leads from there to /, /dev, /proc or /sys"));
        }

        let target = open_target(&path)?;
        match &self.source {
            Source::File(_) | Source::TaskFile(..) if berth_durable::is_dir(&path)? => {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            Source::TaskFile(_, file) if !shared.iter().any(|dir| path.starts_with(dir)) => {
                users.run_as_root(|| {
                    // Any other descriptor would lead to the host through `/proc/self/fd`.
                    sys::close_others(3, Some(file.as_fd()));
                    replace_with_copy(&path, file, user)
                })?;
            }
            Source::File(detached)
            | Source::TaskFile(detached, _)
            | Source::Dir(detached)
            | Source::Volume(detached) => {
                detached.attach_on(target.as_fd())?;
            }
            Source::Tmpfs { options } => {
                fchdir(&target)?;
                let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
                mount(Some("tmpfs"), ".", Some("tmpfs"), flags, Some(options.as_str()))?;
            }
        }
        Ok(path)
    }

    fn create_target(&self, user: Owner) -> io::Result<()> {
        match (&self.source, self.target.parent()) {
            (Source::File(_), Some(parent)) => fault::create_dir_all(parent)?,
            (Source::TaskFile(..), Some(parent)) => create_dirs_for(user, parent)?,
            _ => return fault::create_dir_all(&self.target),
        }

        match File::create_new(&self.target) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }
}

/// Creates a directory and its missing ancestors, and gives those to `user`.
fn create_dirs_for(user: Owner, dir: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    for ancestor in dir.ancestors() {
        if resolves(ancestor)? {
            break;
        }
        missing.push(ancestor);
    }

    fault::create_dir_all(dir)?;
    missing.into_iter().try_for_each(|created| chown(created, Some(user.user), Some(user.group)))
}

fn replace_with_copy(path: &Path, mut source: &File, user: Owner) -> io::Result<()> {
    fs::remove_file(path)?;
    let mut copy = File::create_new(path)?;
    io::copy(&mut source, &mut copy)?;

    fchown(&copy, Some(user.user), Some(user.group))?;
    copy.set_permissions(source.metadata()?.permissions())
}

/// Returns true if a path leads to something in the image, whose symlinks may be broken in any way.
fn resolves(path: &Path) -> io::Result<bool> {
    Ok(if_available(path.metadata())?.is_some())
}

/// Opens a mount point. Another task may be changing a volume on the way, so symlinks are refused.
fn open_target(path: &Path) -> io::Result<impl AsFd + use<>> {
    let how =
        OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    Ok(openat2(AT_FDCWD, path, how)?)
}
