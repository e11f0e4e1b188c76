//! Mounts of volumes and writable host directories.
//!
//! Their files belong to a user of their own on the disk, and the engine shows directories as they are. So a
//! directory is first shown to the container's user at a place of the machine. The engine takes it from there, and the place
//! is given up when the container has started.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bollard::models::{Mount, MountType};
use nix::mount::{MntFlags, umount2};

use super::permissions::User;
use crate::executor::Launch;

#[derive(Debug, Clone)]
pub struct VolumeConfig {
    /// The program that shows a volume: the `berth` binary itself.
    pub shim_program: PathBuf,
    /// Where the directories of volumes are. It is in the agent's data directory.
    pub dir: PathBuf,
    /// Where they are shown to containers' users while the containers start.
    pub places: PathBuf,
}

/// Why a container cannot use a volume.
#[derive(Debug, thiserror::Error)]
#[error("cannot show volume {volume}: {cause}")]
pub(crate) struct Error {
    volume: String,
    cause: String,
}

/// The places of one attempt. They are given up when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Places {
    dir: Option<PathBuf>,
    pub(crate) mounts: Vec<Mount>,
}

impl Places {
    /// Shows the volumes of an attempt to its user, and those of the `shares` that exist. This may wait for the disk.
    pub(crate) fn make(
        config: &VolumeConfig,
        launch: &Launch,
        user: User,
        shares: &[PathBuf],
    ) -> Result<Places, Error> {
        let mut places = Places::default();
        for (number, path) in shares.iter().enumerate().filter(|(_, path)| path.is_dir()) {
            let shown = launch.files_user().and_then(|owner| {
                let place = places.place(config, launch, &format!("share-{number}")).ok()?;
                // A file system that cannot do it is shown as it is.
                show(&config.shim_program, (path, &place), user, Some(owner)).ok().map(|()| place)
            });
            places.mounts.push(bind(shown.as_deref().unwrap_or(path), path, false));
            places.mounts.extend(config.dir.parent().and_then(|data| cover(data, path, &launch.dir)));
        }
        for volume in &launch.what.volumes {
            let from = config.dir.join(&volume.dir);
            let cannot = |cause: String| Error { volume: volume.dir.clone(), cause };
            let source = if launch.user().is_some() {
                let place =
                    places.place(config, launch, &volume.dir).map_err(|error| cannot(error.to_string()))?;
                show(&config.shim_program, (&from, &place), user, None).map_err(cannot)?;
                place
            } else {
                // The container runs as this process does.
                fs::create_dir_all(&from).map_err(|error| cannot(error.to_string()))?;
                from
            };
            places.mounts.push(bind(&source, Path::new(&volume.path), volume.read_only));
        }
        Ok(places)
    }

    /// Makes the place for a directory.
    fn place(&mut self, config: &VolumeConfig, launch: &Launch, name: &str) -> io::Result<PathBuf> {
        let place = self.dir.get_or_insert_with(|| config.places.join(&launch.name)).join(name);
        fs::create_dir_all(&place)?;
        Ok(place)
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        if let Some(dir) = &self.dir {
            give_up(dir);
        }
    }
}

/// Gives up the places that an earlier agent has left.
pub(crate) fn clear(config: &VolumeConfig) {
    fs::read_dir(&config.places).into_iter().flatten().flatten().for_each(|entry| give_up(&entry.path()));
}

/// Never deletes what is in a place, because that is the volume itself.
fn give_up(dir: &Path) {
    for place in fs::read_dir(dir).into_iter().flatten().flatten() {
        while umount2(&place.path(), MntFlags::MNT_DETACH).is_ok() {}
        let _ = fs::remove_dir(place.path());
    }
    if let Err(error) = fs::remove_dir(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %dir.display(), %error, "the place of a volume is still in use");
    }
}

fn show(program: &Path, (from, place): (&Path, &Path), user: User, owner: Option<u32>) -> Result<(), String> {
    let done = Command::new(program)
        .args([berth_shim::SHIM, berth_shim::VOLUME])
        .args([from, place])
        .args([user.id.to_string(), user.group.to_string()])
        .args(owner.map(|owner| owner.to_string()))
        .env_clear()
        .stdin(Stdio::null())
        .output()
        .map_err(|error| error.to_string())?;
    if done.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&done.stderr).trim().to_owned()) }
}

/// An empty directory over the agent's `data`, if that is in a `share`. A container must not look into it, and could not pass through it
/// to its own directory. The empty one is in the attempt's `dir`.
fn cover(data: &Path, share: &Path, dir: &Path) -> Option<Mount> {
    let (data, real) = (data.canonicalize().ok()?, share.canonicalize().ok()?);
    let below = data.strip_prefix(real).ok().filter(|below| *below != Path::new(""))?;
    // If it cannot be made, the engine refuses the container.
    let empty = dir.join("cover");
    let _ = fs::create_dir(&empty).and_then(|()| fs::set_permissions(&empty, Permissions::from_mode(0o755)));
    Some(bind(&empty, &share.join(below), false))
}

/// Shows a path of the node in a container.
pub(crate) fn bind(source: &Path, target: &Path, read_only: bool) -> Mount {
    Mount {
        source: Some(source.display().to_string()),
        target: Some(target.display().to_string()),
        typ: Some(MountType::BIND),
        read_only: Some(read_only),
        ..Default::default()
    }
}
