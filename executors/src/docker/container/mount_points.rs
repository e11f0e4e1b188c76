//! Keeps the engine, which acts as root, out of directories that tasks can modify (`docs/design/sandbox.md`).
//!
//! Before the init runs, the engine creates missing mount points and reads the user databases. It follows
//! symlinks in the image and in whatever it has already mounted. So each of these paths is resolved in the
//! image, and must not lead into a mount whose contents are unknown, such as a host path or a volume.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use berth_types::assignment::FileSource;
use bollard::models::{HostConfig, ImageConfig, Mount};

use super::image_files::{self, ImageFiles, Resolved, USER_DATABASES};
use super::permissions::Writable;
use crate::executor::Launch;
use crate::staging;

/// What the engine mounts in every container.
const ENGINE_MOUNTS: [&str; 6] = ["/dev", "/proc", "/sys", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];
/// What Podman mounts in addition. Tasks do not control the contents.
const PODMAN_MOUNTS: [&str; 4] = ["/run", "/run/.containerenv", "/run/secrets", "/var/tmp"];
const IMAGE_VOLUMES_MAX: usize = 64;

/// Reasons to reject a container. The messages are shown to users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Image(#[from] image_files::Error),
    #[error("cannot use the image: it declares more than {IMAGE_VOLUMES_MAX} volumes")]
    TooManyVolumes,
    #[error("cannot mount {0}: the path contains `..`")]
    NotNormalized(PathBuf),
    #[error(
        "cannot set up {path} in the container: it leads into the mount at {mount}, where the engine would act \
         as root; use another path, or remove the image's symlink on the way"
    )]
    Inside { path: PathBuf, mount: PathBuf },
}

/// A path in the container that the engine opens, usually to mount something there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MountPoint {
    path: PathBuf,
    /// The spec or the image chose the path, rather than the node.
    is_from_task: bool,
    /// The mount may contain symlinks or special files that are not in the image.
    is_opaque: bool,
}

/// Lists the mount points of a container, from the request that creates it.
pub(crate) fn list(
    host: &HostConfig,
    image: &ImageConfig,
    launch: &Launch,
    dirs: &Writable,
) -> Result<BTreeSet<MountPoint>, Error> {
    let image_volumes = image.volumes.as_deref().unwrap_or_default();
    if image_volumes.len() > IMAGE_VOLUMES_MAX {
        return Err(Error::TooManyVolumes);
    }

    // The agent has written everything in the attempt's directory, except for the contents of archives.
    let mut unpacked = Vec::new();
    for (number, file) in launch.params.files.iter().enumerate() {
        if matches!(file.source, FileSource::Output { unpack: true, .. }) {
            unpacked.push(dirs.work().join(staging::stored_path(number, file)));
        }
    }

    let bind = |mount: &Mount| {
        let source = mount.source.as_deref().unwrap_or_default();
        let target = mount.target.as_deref().unwrap_or_default();
        let is_volume = launch.params.volumes.iter().any(|volume| volume.path == target);
        MountPoint {
            path: target.into(),
            is_from_task: is_volume || Path::new(source).starts_with(dirs.work()),
            is_opaque: !dirs.contains(source.as_ref()) || unpacked.iter().any(|dir| dir.starts_with(source)),
        }
    };

    // A tmpfs starts empty, and an image's volume as a copy of the image.
    let created_paths = host.tmpfs.iter().flat_map(|tmpfs| tmpfs.keys()).chain(image_volumes);
    let created = created_paths.map(|path| MountPoint {
        path: Path::new("/").join(path),
        is_from_task: true,
        is_opaque: false,
    });

    let bound = host.mounts.iter().flatten().map(bind);
    Ok(bound.chain(created).collect())
}

/// Checks the mount points, along with the paths that the engine opens in every container. Returns where the
/// mounts will be, without symlinks.
pub(crate) async fn check(
    image: &mut impl ImageFiles,
    mut points: BTreeSet<MountPoint>,
) -> Result<Vec<PathBuf>, Error> {
    for path in USER_DATABASES {
        points.insert(MountPoint { path: path.into(), is_from_task: true, is_opaque: false });
    }
    for path in ENGINE_MOUNTS {
        points.insert(MountPoint { path: path.into(), is_from_task: false, is_opaque: true });
    }
    let podman =
        PODMAN_MOUNTS.map(|path| MountPoint { path: path.into(), is_from_task: false, is_opaque: false });
    points.extend(podman.clone());

    let mut mounts = Vec::with_capacity(points.len());
    for point in points {
        // The engine removes `..` before it follows symlinks.
        if point.is_from_task && point.path.components().any(|part| part == Component::ParentDir) {
            return Err(Error::NotNormalized(point.path));
        }
        let resolved = image.resolve(&point.path).await?;
        mounts.push(Placed { point, resolved });
    }

    for inner in &mounts {
        if let Some(outer) = mounts.iter().find(|outer| !inner.is_safe_with(outer)) {
            return Err(Error::Inside { path: inner.point.path.clone(), mount: outer.point.path.clone() });
        }
    }

    // Other engines show the image at these paths.
    mounts.retain(|mount| !podman.contains(&mount.point));
    Ok(mounts.into_iter().map(|mount| mount.resolved.path).collect())
}

/// Like [`check`], but only returns where the mounts will be.
pub(crate) async fn locate(
    image: &mut impl ImageFiles,
    points: BTreeSet<MountPoint>,
) -> Result<Vec<PathBuf>, Error> {
    let mut mounts = Vec::from(ENGINE_MOUNTS.map(PathBuf::from));
    for point in points {
        mounts.push(image.resolve(&point.path).await?.path);
    }
    Ok(mounts)
}

/// A mount point and its location in the image.
struct Placed {
    point: MountPoint,
    resolved: Resolved,
}

impl Placed {
    /// Returns `true` if this path is harmless whether or not the engine mounts `other` first.
    fn is_safe_with(&self, other: &Placed) -> bool {
        let point = &self.point;
        let dir = &other.resolved.path;
        if point.path == other.point.path || !self.resolved.enters(dir) {
            return true;
        }

        // The mount hides these detours, so the engine would end up somewhere else than predicted.
        if self.resolved.detours.iter().any(|detour| detour.starts_with(dir)) {
            return false;
        }

        let is_nested_by_node =
            !point.is_from_task && !other.point.is_from_task && point.path.starts_with(&other.point.path);
        !other.point.is_opaque || is_nested_by_node
    }
}

#[cfg(test)]
mod tests {
    use super::image_files::Entry;
    use super::*;

    /// Checks a container with a host path at `/share` and a volume at `/volume`. `extra` are mount points
    /// that the task chose, and `links` are the image's symlinks.
    async fn check_with(extra: &[&str], links: &[(&str, &str)]) -> Result<Vec<PathBuf>, Error> {
        let point =
            |path: &str, is_from_task, is_opaque| MountPoint { path: path.into(), is_from_task, is_opaque };
        let standard = [
            point("/share", false, true),
            point("/share/runs/1", false, true),
            point("/volume", true, true),
            point("/tmp", false, false),
            point("/berth", false, false),
            point("/berth/files", false, true),
            point("/var/lib/berth/task", false, false),
        ];
        let points = standard.into_iter().chain(extra.iter().map(|path| point(path, true, false)));
        let mut image =
            Vec::from_iter(links.iter().map(|(path, target)| (*path, Entry::Link(target.into()))));
        check(&mut image, points.collect()).await
    }

    #[tokio::test]
    async fn accepts_ordinary_symlinks_and_nesting() {
        let links = [("/var/run", "../run"), ("/etc/group", "/nix/group"), ("/share", "/mnt/share")];
        let mounts = check_with(&["/var/run/app", "/run", "/tmp/cache", "/volume"], &links).await.unwrap();
        assert!(mounts.contains(&"/run/app".into()), "{mounts:?}");
    }

    #[tokio::test]
    async fn no_symlink_leads_the_engine_into_a_host_path_or_volume() {
        for link in [
            ("/tmp", "/share/new"),
            ("/berth", "share"),
            ("/var", "/share"),
            ("/var/lib", "../volume"),
            ("/etc/passwd", "/share/new"),
            ("/etc/group", "/volume/fifo"),
            ("/etc/group", "/dev/ptmx"),
            ("/etc/hosts", "/share/new"),
            ("/run", "/share/new"),
            ("/run/secrets", "/volume/new"),
            ("/var/tmp", "/share/new"),
            ("/share", "/etc"),
            ("/share", "/dev"),
            ("/share", "/"),
            ("/share/runs", "/elsewhere"),
            ("/volume", "/etc"),
            ("/volume", "/share/new"),
            ("/data", "/proc/self/root/share"),
            ("/data", "/volume/link/../../harmless"),
        ] {
            assert!(matches!(check_with(&["/data"], &[link]).await, Err(Error::Inside { .. })), "{link:?}");
        }
        let hidden_hop = [("/data", "/tmp/link"), ("/tmp/link", "/harmless")];
        assert!(matches!(check_with(&["/data"], &hidden_hop).await, Err(Error::Inside { .. })));
    }

    #[tokio::test]
    async fn task_cannot_mount_inside_a_host_path_or_volume() {
        for path in ["/share/new", "/volume/file", "/berth/files/new", "/a/../share/new"] {
            assert!(check_with(&[path], &[]).await.is_err(), "{path}");
        }
    }
}
