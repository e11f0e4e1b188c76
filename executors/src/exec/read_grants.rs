//! Read grants: a node's policy can let a tenant's transfers read a directory regardless of file permissions,
//! to back up files that are private to other users.
//!
//! Such a transfer runs with `CAP_DAC_READ_SEARCH`, which applies to everything in its mount namespace. The
//! tenant controls the process's environment, so the namespace is the only boundary: it holds the granted
//! paths and public system files, and nothing else. See capabilities(7) and proc_pid_mountinfo(5).

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use berth_shim::fault::if_visible;
use berth_shim::record::SandboxSpec;
use berth_transfer_spec::document::Document;
use berth_types::assignment::{FileSource, TRANSFER_DIR};

use crate::executor::{Launch, Program};
use crate::policy::Policy;

/// The number of `CAP_DAC_READ_SEARCH`.
const READ_ANY_FILE: u8 = 2;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot check the read grant: cannot read the mount table: {0}")]
    MountTable(#[source] io::Error),
    #[error("cannot check the read grant: {0}")]
    Lookup(#[from] io::Error),
    #[error(
        "cannot use the read grant for {path}: {component} is a symlink, or a user other than root can replace it \
         with one; grant a path without symlinks whose parent directories only root can write to"
    )]
    Replaceable { path: PathBuf, component: PathBuf },
    #[error(
        "the read grant for {path} would expose {exposed}, which holds the files of other tenants; grant \
         narrower paths in the node's policy"
    )]
    Exposes { path: PathBuf, exposed: PathBuf },
}

/// Returns the paths granted to a transfer's tenant, if its source is in one of them.
pub(super) fn granted_paths<'a>(policy: &'a Policy, launch: &Launch) -> Option<Vec<&'a Path>> {
    let grants =
        policy.read_grants.iter().filter(|grant| grant.tenants.includes(&launch.params.labels.tenant));
    let paths: Vec<&Path> = grants.map(|grant| grant.path.as_path()).collect();
    if paths.is_empty() {
        return None;
    }

    let source = source(launch)?;
    paths.iter().any(|path| source.starts_with(path)).then_some(paths)
}

/// Returns the `from` location of a transfer.
fn source(launch: &Launch) -> Option<PathBuf> {
    if launch.params.program != Program::Transfer {
        return None;
    }

    let spec_file = format!("{TRANSFER_DIR}/{}", Document::FILE);
    let file = launch.params.files.iter().find(|file| file.path == spec_file)?;
    let FileSource::Text(spec) = &file.source else { return None };
    let Ok(Document::Transfer(transfer)) = Document::from_json(spec) else { return None };
    Some(PathBuf::from(transfer.from.strip_prefix("file://").unwrap_or(&transfer.from)))
}

/// Restricts a transfer's sandbox to the granted `paths` and its `binaries`, and lets it read all files there.
///
/// # Errors
/// Fails if a path would expose the files of the agent or of other tasks, or if a user could
/// redirect it.
pub(super) fn apply(
    sandbox: &mut SandboxSpec,
    paths: &[&Path],
    binaries: Vec<PathBuf>,
    run_dir: Option<&Path>,
) -> Result<(), Error> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").map_err(Error::MountTable)?;
    let mounts = MountTable::parse(&mounts);

    // Collect the directories that no grant may expose: the agent's data directory, and the parent of all run
    // directories.
    let data_dir = sandbox.root.parent().unwrap_or(&sandbox.root);
    // The operator may have moved a subdirectory, such as the volumes, and left a symlink.
    let mut candidates = Vec::new();
    for child in if_visible(fs::read_dir(data_dir))?.into_iter().flatten() {
        candidates.push(child?.path());
    }
    candidates.push(data_dir.to_owned());
    candidates.extend(run_dir.and_then(Path::parent).map(PathBuf::from));
    let mut private = Vec::new();
    for path in candidates {
        private.extend(if_visible(path.canonicalize())?);
    }

    // A path that is missing now is not mounted, because it cannot be checked.
    let mut present = Vec::new();
    for path in paths {
        present.extend(if_visible(path.symlink_metadata())?.map(|_| *path));
    }
    let paths = present;
    for path in &paths {
        if let Some(component) = replaceable_component(path)? {
            return Err(Error::Replaceable { path: path.to_path_buf(), component: component.to_owned() });
        }
        if let Some(exposed) = private.iter().find(|private| mounts.overlap(path, private)) {
            return Err(Error::Exposes { path: path.to_path_buf(), exposed: exposed.clone() });
        }
    }

    sandbox.minimal_root = true;
    sandbox.capabilities = vec![READ_ANY_FILE];
    sandbox.read_only_paths = paths.iter().map(PathBuf::from).chain(binaries).collect();
    sandbox.writable_paths.retain(|writable| paths.iter().any(|path| writable.starts_with(path)));
    Ok(())
}

/// Returns the first of `path` and its ancestors that is a symlink, or that a user other than root could replace
/// with one between this check and the mount.
fn replaceable_component(path: &Path) -> io::Result<Option<&Path>> {
    for component in path.ancestors() {
        if is_replaceable(component)? {
            return Ok(Some(component));
        }
    }
    Ok(None)
}

/// Returns true if the last component of this path is a symlink or `..`, or if a user other than root could
/// rename it. A path that is not visible is treated as replaceable.
fn is_replaceable(component: &Path) -> io::Result<bool> {
    const WRITABLE_BY_OTHERS: u32 = 0o022;
    const STICKY: u32 = 0o1000;

    let Some(parent) = component.parent() else { return Ok(false) };
    let (Some(own), Some(parent)) =
        (if_visible(component.symlink_metadata())?, if_visible(parent.metadata())?)
    else {
        return Ok(true);
    };
    if own.is_symlink() || component.ends_with("..") || parent.uid() != 0 {
        return Ok(true);
    }
    if parent.mode() & WRITABLE_BY_OTHERS == 0 {
        return Ok(false);
    }

    // In a sticky directory, users can rename or delete only their own entries.
    let is_protected = parent.mode() & STICKY != 0 && own.uid() == 0;
    Ok(!is_protected)
}

/// The mounts of this process's namespace, in the order of their creation.
struct MountTable(Vec<Mount>);

struct Mount {
    /// The file system's `major:minor`.
    device: String,
    /// The directory of that file system that is mounted.
    root: PathBuf,
    mount_point: PathBuf,
}

impl MountTable {
    fn parse(mountinfo: &str) -> MountTable {
        // The kernel writes whitespace and backslashes in paths as octal escapes.
        let path = |field: &str| {
            let unescaped = field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n");
            PathBuf::from(unescaped.replace("\\134", "\\"))
        };
        let mount = |line: &str| {
            // A line starts with the IDs of the mount and of its parent.
            let mut fields = line.split(' ').skip(2);
            let device = fields.next()?.to_owned();
            Some(Mount { device, root: path(fields.next()?), mount_point: path(fields.next()?) })
        };
        MountTable(mountinfo.lines().filter_map(mount).collect())
    }

    /// Returns whether some file is below both canonical paths, also through bind mounts.
    ///
    /// Comparing the paths is not enough. If `/var/lib` is also mounted at `/backup/lib`, then `/backup`
    /// overlaps `/var/lib/berth`. So both paths are first translated to locations within their file systems.
    fn overlap(&self, one: &Path, other: &Path) -> bool {
        let others = self.subtrees(other);
        self.subtrees(one).iter().any(|(device, path)| {
            let mut same_device = others.iter().filter(|(other_device, _)| other_device == device);
            same_device.any(|(_, other)| path.starts_with(other) || other.starts_with(path))
        })
    }

    /// Returns the device and the path on that device of every subtree that is visible below `path`.
    fn subtrees(&self, path: &Path) -> Vec<(&str, PathBuf)> {
        // `path` itself lies in the deepest mount above it. Of several mounts at the same point, the last one
        // hides the others, and `max_by_key` returns the last of equal elements.
        let above =
            self.0.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.mount_point).ok()?)));
        let own = above.max_by_key(|(mount, _)| mount.mount_point.components().count());
        let own = own.map(|(mount, rest)| (mount.device.as_str(), mount.root.join(rest)));

        let below = self.0.iter().filter(|mount| mount.mount_point.starts_with(path));
        own.into_iter().chain(below.map(|mount| (mount.device.as_str(), mount.root.clone()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_overlaps_through_bind_mounts() {
        let mounts = MountTable::parse(
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
             2 1 8:2 / /mnt/big\\040disk rw - xfs /dev/sda2 rw\n\
             3 1 8:2 /volumes /var/lib/berth/volumes rw - xfs /dev/sda2 rw\n\
             4 1 8:1 /var/lib /home/copy rw - ext4 /dev/sda1 rw\n",
        );
        for (granted, expected) in [
            ("/var", true),
            ("/var/lib/berth/attempts", true),
            ("/mnt/big disk", true),
            ("/mnt", true),
            ("/home", true),
            ("/mnt/big disk/photos", false),
            ("/home/ann", false),
            ("/var/lib/berthold", false),
        ] {
            assert_eq!(
                mounts.overlap(Path::new(granted), Path::new("/var/lib/berth")),
                expected,
                "{granted}"
            );
        }
    }
}
