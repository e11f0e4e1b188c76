//! Mounts of volumes and writable host directories.
//!
//! On disk, their files belong to a dedicated user, and the engine's bind mounts do not remap ownership. So
//! each directory is first mounted at a staging path with its owner mapped to the container's user. The
//! engine bind-mounts that path, and the staging mount is removed once the container has started.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use berth_shim::{EngineMount, EngineMountKind, fault};
use bollard::models::{Mount, MountType};
use nix::mount::{MntFlags, umount2};

use super::permissions::User;
use crate::executor::Launch;
use crate::volumes;

#[derive(Debug, Clone)]
pub struct VolumeConfig {
    /// The binary that mounts volumes and unpacks outputs: `berth` itself.
    pub shim_program: PathBuf,
    /// Parent directory of the volumes, inside the agent's data directory.
    pub dir: PathBuf,
    /// Parent directory of the staging mounts, which exist while containers start.
    pub staging_dir: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Open(#[from] volumes::Error),
    #[error("cannot mount volume {volume}: {source}")]
    Mount { volume: String, source: io::Error },
}

/// The staging mounts of one attempt. They are unmounted on drop.
#[derive(Debug, Default)]
pub(crate) struct StagingMounts {
    dir: Option<PathBuf>,
    pub(crate) mounts: Vec<Mount>,
}

impl StagingMounts {
    /// Mounts the attempt's volumes, its run's directory and the writable host directories in `shares` for `user`. Directories
    /// that do not exist are skipped. Can block on disk I/O.
    pub(crate) fn create(
        config: &VolumeConfig,
        launch: &Launch,
        user: User,
        run_dir: Option<&Path>,
        shares: &[PathBuf],
    ) -> Result<StagingMounts, Error> {
        let mut staged = StagingMounts::default();
        let failed = |dir: &Path| {
            let volume = dir.display().to_string();
            move |source| Error::Mount { volume, source }
        };

        for path in shares {
            if !fault::if_visible(path.metadata()).map_err(failed(path))?.is_some_and(|found| found.is_dir())
            {
                continue;
            }
            staged.add_dir(config, launch, path, user, launch.files_user()).map_err(failed(path))?;

            if let Some(data_dir) = config.dir.parent() {
                staged.mounts.extend(mask_data_dir(data_dir, path, &launch.dir).map_err(failed(path))?);
            }
        }

        if let Some(dir) = run_dir {
            let owner = if user.is_restricted { None } else { launch.user() };
            staged.add_dir(config, launch, dir, user, owner).map_err(failed(dir))?;
        }

        for volume in &launch.params.volumes {
            let owner = if user.is_restricted { None } else { Some(user.owner()) };
            let from = volumes::open(&config.dir, volume, launch, owner)?;

            let mount_error = |source| Error::Mount { volume: volume.dir.clone(), source };
            let can_map_owners = launch.user().is_some();
            let source = if can_map_owners {
                let target = staged.create_mount_point(config, launch, &volume.dir).map_err(mount_error)?;
                mount_mapped(&config.shim_program, &from, &target, user, EngineMountKind::Volume)
                    .map_err(mount_error)?;
                target
            } else {
                // Only root can map owners.
                from
            };
            staged.mounts.push(bind(&source, Path::new(&volume.path), volume.read_only));
        }
        Ok(staged)
    }

    /// Mounts a directory at its own path, so that the files of `user` are stored as those of `owner`.
    ///
    /// If `owner` is `None` or the file system does not support ID mapping, the directory is mounted without a mapping.
    fn add_dir(
        &mut self,
        config: &VolumeConfig,
        launch: &Launch,
        dir: &Path,
        user: User,
        owner: Option<u32>,
    ) -> io::Result<()> {
        let mut source = dir.to_owned();
        if let Some(owner) = owner {
            let target = self.create_mount_point(config, launch, &format!("dir-{}", self.mounts.len()))?;
            let mapped = mount_mapped(
                &config.shim_program,
                dir,
                &target,
                user,
                EngineMountKind::OwnedBy(owner),
            )
            .inspect_err(
                |error| tracing::debug!(dir = %dir.display(), %error, "cannot map the owner of a directory"),
            );
            if fault::if_available(mapped)?.is_some() {
                source = target;
            }
        }

        self.mounts.push(bind(&source, dir, false));
        Ok(())
    }

    /// Creates a staging mount point.
    fn create_mount_point(
        &mut self,
        config: &VolumeConfig,
        launch: &Launch,
        name: &str,
    ) -> io::Result<PathBuf> {
        let path = self.dir.get_or_insert_with(|| config.staging_dir.join(&launch.name)).join(name);
        fs::create_dir_all(&path)?;
        Ok(path)
    }
}

impl Drop for StagingMounts {
    fn drop(&mut self) {
        if let Some(dir) = &self.dir {
            unmount_all(dir);
        }
    }
}

/// Removes staging mounts left by a previous agent.
pub(crate) fn clear(config: &VolumeConfig) {
    let Ok(entries) = fs::read_dir(&config.staging_dir) else { return };
    for entry in entries.flatten() {
        unmount_all(&entry.path());
    }
}

/// Unmounts and removes the mount points in `dir`. Never deletes recursively, because that would delete the
/// volume's data.
fn unmount_all(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        // Several mounts can be stacked on one path.
        while umount2(&entry.path(), MntFlags::MNT_DETACH).is_ok() {}
        let _ = fs::remove_dir(entry.path());
    }

    if let Err(error) = fs::remove_dir(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove volume staging directory");
    }
}

/// Creates an ID-mapped bind mount of `from` at `place`, through a helper process. See mount_setattr(2).
fn mount_mapped(
    program: &Path,
    from: &Path,
    place: &Path,
    user: User,
    kind: EngineMountKind,
) -> io::Result<()> {
    let request = EngineMount { source: from.to_owned(), target: place.to_owned(), user: user.owner(), kind };
    let output = Command::new(program)
        .args([berth_shim::SHIM, berth_shim::VOLUME])
        .arg(serde_json::to_string(&request)?)
        .env_clear()
        .stdin(Stdio::null())
        .output()?;

    if output.status.success() {
        return Ok(());
    }

    // The helper's exit code is the number of its error.
    let cause = io::Error::from_raw_os_error(output.status.code().unwrap_or(nix::libc::EINTR));
    if fault::is_node_error(&cause) {
        return Err(cause);
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// Returns a mount that covers the agent's `data` directory with an empty directory (created in `dir`), if
/// `data` is inside the shared directory `share`. The container must not read the agent's data, and without
/// this mount it could not traverse `data` to reach its own directory.
fn mask_data_dir(data: &Path, share: &Path, dir: &Path) -> io::Result<Option<Mount>> {
    let data = data.canonicalize()?;
    let real = share.canonicalize()?;
    let Ok(relative) = data.strip_prefix(real) else { return Ok(None) };
    if relative == Path::new("") {
        return Ok(None);
    }

    let empty = dir.join("cover");
    fs::create_dir_all(&empty)?;
    fs::set_permissions(&empty, Permissions::from_mode(0o755))?;
    Ok(Some(bind(&empty, &share.join(relative), false)))
}

/// Builds a bind mount of a host path.
pub(crate) fn bind(source: &Path, target: &Path, read_only: bool) -> Mount {
    Mount {
        source: Some(source.display().to_string()),
        target: Some(target.display().to_string()),
        typ: Some(MountType::BIND),
        read_only: Some(read_only),
        ..Default::default()
    }
}
