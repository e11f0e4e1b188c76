//! The root filesystem of a task: read-only bind mounts of the host's system directories, and the task's writable
//! directories. See mount_namespaces(7) and pivot_root(2).
//!
//! The shim makes a plan, and the task's init carries it out in its new mount namespace.

mod per_task;
mod plan;
mod system;

use std::ffi::{CStr, CString};
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::{chdir, fchdir, mkdir, pivot_root, symlinkat};

use crate::launch::secrets::SecretDir;
use crate::progress::socket::{PROGRESS_SOCKET, SOCKET_IN_SANDBOX};
use crate::record::{LaunchSpec, SandboxSpec};
use crate::sandbox::idmap::DetachedMount;
use crate::sys::{self, MountAttributes};

pub(crate) use per_task::OwnPlaces;
use plan::{Part, Plan};

/// The directory of the task in the attempt's directory. It belongs to the task's user.
pub const OWN_DIR: &str = "task";
/// The task's directory for temporary files, in the attempt's directory. In a sandbox it is `/tmp`.
pub const TMP_DIR: &str = "task/tmp";
/// What every task sees of the machine, where it exists: programs, libraries and settings, such as certificates
/// and time zones.
const MACHINE: [&str; 9] = ["/usr", "/etc", "/opt", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32"];
/// Where a task sees the folder that came along with its spec.
const UPLOAD_DIR: &str = "/berth/files";
/// Where a task sees its control group. Runtimes such as Java's look here for their limits.
const GROUP_DIR: &str = "/sys/fs/cgroup";

/// For whom a root directory is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RootFor {
    OneTask,
    /// It has empty places where each task brings its [`OwnPlaces`].
    WarmSandbox,
}

/// The plan of a root directory.
#[derive(Debug)]
pub(crate) struct Root {
    /// Where it is built.
    at: CString,
    /// The options of the overlay that shows an image behind all pieces.
    image: Option<CString>,
    /// What the task cannot change, except for what is in `changeable`.
    fixed: Vec<Piece>,
    /// Places in `fixed` that the task can write to. They come first there, so that others can be below them.
    changeable: Vec<CString>,
    /// Directories of the machine and of the task that it can write to, and its volumes.
    writable: Vec<Piece>,
    /// Devices and their file systems.
    devices: Vec<Piece>,
    /// What can be seen in the root directory, by its path there.
    shown: Vec<PathBuf>,
}

#[derive(Debug)]
enum Piece {
    Dir(CString),
    File(CString),
    Link {
        at: CString,
        to: CString,
    },
    /// Shows a file or directory of the machine, with everything that is mounted below it.
    Show {
        from: CString,
        at: CString,
    },
    /// Shows a directory whose files belong to another user on the disk.
    Attach {
        view: DetachedMount,
        at: CString,
    },
    /// Shows a volume at a path that a spec has chosen, from the directory `root` on. Tenants make links in their
    /// volumes and shares, and these would still lead to the machine here. So the path may have no link.
    Volume {
        view: DetachedMount,
        root: CString,
        at: CString,
    },
    /// A file system of its own.
    Mount {
        kind: &'static CStr,
        at: CString,
        flags: MsFlags,
        options: &'static CStr,
    },
}

impl Root {
    /// Plans the root directory of the task in the attempt's directory `dir`.
    ///
    /// # Errors
    /// A path holds a NUL character, or a volume cannot be used. The latter has the kind `InvalidInput`.
    pub(crate) fn plan(
        wanted: &SandboxSpec,
        dir: &Path,
        order: &LaunchSpec,
        whom: RootFor,
    ) -> io::Result<Root> {
        let mut plan = Plan::new(&wanted.root, whom)?;
        plan.own_file_systems(&dir.join(TMP_DIR))?;
        match &wanted.image {
            Some(image) => plan.show_image(image)?,
            None => MACHINE.iter().try_for_each(|path| plan.show_fixed(Path::new(path)))?,
        }
        wanted.shows.iter().try_for_each(|path| plan.show_fixed(path))?;
        plan.show_names(wanted.name_servers.as_deref())?;
        if let Some(user) = wanted.user {
            plan.name_user(user, dir, wanted.image.as_deref())?;
        }
        if let Some(folder) = &wanted.upload {
            plan.dir(Path::new(UPLOAD_DIR))?;
            plan.show(folder, Path::new(UPLOAD_DIR), Part::Fixed)?;
        }
        let socket = Path::new(SOCKET_IN_SANDBOX);
        plan.file(socket)?;
        plan.show(&dir.join(PROGRESS_SOCKET), socket, Part::Fixed)?;
        if let Some(group) = shown_group(order) {
            plan.dir(Path::new(GROUP_DIR))?;
            plan.show_own(group, Path::new(GROUP_DIR), Part::Fixed)?;
        }
        for path in ["/run", "/var"] {
            plan.dir(Path::new(path))?;
        }
        // Other places can be below these. While the root directory is built, `/run` would be that of the machine.
        plan.link("/var/tmp", "../tmp")?;
        plan.link("/var/run", "../run")?;
        plan.share(wanted)?;
        let own = match whom {
            RootFor::OneTask => dir.join(OWN_DIR),
            RootFor::WarmSandbox => per_task::attempts_dir(dir).to_owned(),
        };
        let secrets = order.secrets.as_ref().map(SecretDir::files);
        if let Some(data) = wanted.root.parent().filter(|data| plan.is_shown(data)) {
            plan.hide(data, [&own].into_iter().chain(&order.run_dir).chain(&secrets))?;
        }
        for path in [&own].into_iter().chain(&order.run_dir).chain(&secrets) {
            plan.dir(path)?;
            plan.show_own(path, path, Part::Writable)?;
        }
        for volume in &wanted.volumes {
            let shown = plan.volume(volume, wanted.user);
            shown.map_err(|error| {
                let what = format!("no volume can be shown at {}: {error}", volume.at.display());
                io::Error::new(io::ErrorKind::InvalidInput, what)
            })?;
        }
        plan.devices(&wanted.devices)?;
        Ok(plan.root)
    }

    /// Plans a root directory without a task, to test whether there can be one.
    ///
    /// # Errors
    /// The path holds a NUL character.
    pub(crate) fn empty(at: &Path) -> io::Result<Root> {
        let mut plan = Plan::new(at, RootFor::OneTask)?;
        plan.own_file_systems(at)?;
        plan.show_fixed(Path::new("/usr"))?;
        plan.devices(&[])?;
        Ok(plan.root)
    }

    /// True if the task sees the path that has this name on the machine.
    pub(crate) fn shows(&self, path: &Path) -> bool {
        self.shown.iter().any(|shown| path.starts_with(shown))
    }

    /// Builds the root directory and enters it. This process must be in a mount namespace of its own.
    ///
    /// Runs between clone and exec: allocates nothing.
    pub(crate) fn enter(&self) -> Result<(), Errno> {
        let none: Option<&CStr> = None;
        // Nothing of this may be seen outside.
        mount(none, c"/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        let own = Some(c"tmpfs");
        mount(own, self.at.as_c_str(), own, MsFlags::MS_NOSUID, Some(c"mode=755,size=1m"))?;
        if let Some(options) = &self.image {
            // The places of all pieces lie over the image, so no link of the image leads a mount astray.
            let is_place =
                |piece: &&Piece| matches!(piece, Piece::Dir(_) | Piece::File(_) | Piece::Link { .. });
            make_all(self.fixed.iter().filter(is_place))?;
            let kind = Some(c"overlay");
            mount(kind, self.at.as_c_str(), kind, MsFlags::MS_RDONLY, Some(options.as_c_str()))?;
        }
        make_all(&self.fixed)?;
        let fixed = MountAttributes::READ_ONLY | MountAttributes::NO_SETUID | MountAttributes::NO_DEVICES;
        sys::change_mount(&self.at, fixed, MountAttributes::NONE, true)?;
        for path in &self.changeable {
            sys::change_mount(path, MountAttributes::NONE, MountAttributes::READ_ONLY, false)?;
        }
        make_all(&self.writable)?;
        let writable = MountAttributes::NO_SETUID | MountAttributes::NO_DEVICES;
        sys::change_mount(&self.at, writable, MountAttributes::NONE, true)?;
        make_all(&self.devices)?;
        chdir(self.at.as_c_str())?;
        // The old root lands on top of the new one, and is taken off.
        pivot_root(c".", c".")?;
        umount2(c".", MntFlags::MNT_DETACH)?;
        chdir(c"/")
    }
}

/// The control group that the task sees. Those of cgroup v1 are not shown.
fn shown_group(order: &LaunchSpec) -> Option<&Path> {
    order.groups.unified.as_deref().filter(|_| order.groups.v1.is_empty())
}

fn make_all<'a>(pieces: impl IntoIterator<Item = &'a Piece>) -> Result<(), Errno> {
    pieces.into_iter().map(Piece::make).filter(|made| *made != Err(Errno::EEXIST)).collect()
}

impl Piece {
    /// An empty directory over another. Only places for other pieces are made in it.
    fn cover(at: CString) -> Piece {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        Piece::Mount { kind: c"tmpfs", at, flags, options: c"mode=755,size=1m" }
    }

    fn make(&self) -> Result<(), Errno> {
        let none: Option<&CStr> = None;
        match self {
            Piece::Dir(path) => mkdir(path.as_c_str(), Mode::from_bits_truncate(0o755)),
            Piece::File(path) => mknod(path.as_c_str(), SFlag::S_IFREG, Mode::from_bits_truncate(0o644), 0),
            Piece::Link { at, to } => symlinkat(to.as_c_str(), AT_FDCWD, at.as_c_str()),
            Piece::Show { from, at } => {
                let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
                mount(Some(from.as_c_str()), at.as_c_str(), none, flags, none)
            }
            Piece::Attach { view, at } => view.attach(at),
            Piece::Volume { view, root, at } => {
                let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC);
                let inside = how.resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS);
                fchdir(openat2(openat2(AT_FDCWD, root.as_c_str(), how)?, at.as_c_str(), inside)?)?;
                view.attach(c".")
            }
            Piece::Mount { kind, at, flags, options } => {
                mount(Some(*kind), at.as_c_str(), Some(*kind), *flags, Some(*options))
            }
        }
    }
}
