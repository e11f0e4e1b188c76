//! Stacks image layers into a root file system. See the kernel's `Documentation/filesystems/overlayfs.rst`.

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};

use super::idmap::{DetachedMount, UserNamespace};
use super::rootfs;
use crate::ids::Owner;
use crate::sys::MountAttributes;

/// The subdirectory of a layer that holds its files, in the format of an overlay's upper directory.
pub(crate) const FILES_DIR: &str = "files";
const SCRATCH_DIR: &str = "scratch";

/// Read-only layers below a new, writable one.
#[derive(Debug)]
pub(crate) struct Overlay {
    /// From the lowest to the highest.
    lower: Vec<DetachedMount>,
    upper: DetachedMount,
}

impl Overlay {
    /// Creates the writable layer in the new directory `upper`, with a root directory that belongs to `root`.
    /// The owners in the `lower` layers appear according to `mapping`.
    pub(crate) fn create(
        lower: &[PathBuf],
        mapping: Option<&UserNamespace>,
        upper: &Path,
        root: Owner,
    ) -> io::Result<Overlay> {
        let files = upper.join(FILES_DIR);
        fs::create_dir(upper)?;
        fs::set_permissions(upper, Permissions::from_mode(0o700))?;
        fs::create_dir(upper.join(SCRATCH_DIR))?;
        fs::create_dir(&files)?;
        chown(&files, Some(root.user), Some(root.group))?;

        let open = |layer: &PathBuf| DetachedMount::read_only(&layer.join(FILES_DIR), mapping);
        Ok(Overlay {
            lower: lower.iter().map(open).collect::<Result<_, _>>()?,
            upper: DetachedMount::unmapped(upper, MountAttributes::NONE)?,
        })
    }

    /// Makes the overlay the root of this process, which must have its own mount namespace. Afterward, no path
    /// leads to the host. `at` is any directory, and is not changed.
    pub(crate) fn enter(&self, at: &Path) -> io::Result<()> {
        rootfs::make_mounts_private()?;
        mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), None::<&str>)?;
        std::env::set_current_dir(at)?;
        for name in ["empty", "upper", "merged"] {
            fs::create_dir(name)?;
        }

        // The options must fit into one page, so the layers get short, relative names.
        let mut lower = "empty".to_owned();
        for (number, layer) in self.lower.iter().enumerate() {
            fs::create_dir(number.to_string())?;
            layer.attach(&CString::new(number.to_string())?)?;
            lower = format!("{number}:{lower}");
        }
        self.upper.attach(c"upper")?;

        // Without `volatile`, unmounting would sync the whole disk. The other options keep the upper directory
        // usable as a lower one.
        let options = format!(
            "lowerdir={lower},upperdir=upper/{FILES_DIR},workdir=upper/{SCRATCH_DIR},volatile,index=off,metacopy=off"
        );
        mount(Some("overlay"), "merged", Some("overlay"), MsFlags::MS_NODEV, Some(options.as_str()))?;
        Ok(rootfs::pivot_into(c"merged")?)
    }
}
