//! Fills empty volumes, and the task's `/tmp`, with the image's files at their mount points.
//!
//! The engine does that only for its own volumes, when it creates a container. So Berth creates a container that never
//! starts, whose volumes are bind mounts of the empty directories.

use std::collections::HashMap;
use std::os::unix::fs::chown;
use std::{fs, io};

use berth_shim::Owner;
use bollard::models::{
    ContainerCreateBody, HostConfig, Mount, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
};

use crate::docker::engine::{self, Engine};

/// Returns those of the `targets` at which the container `body` mounts an empty directory.
pub(crate) fn empty_targets<'a>(body: &'a ContainerCreateBody, targets: &[&str]) -> io::Result<Vec<&'a str>> {
    let mut empty = Vec::new();
    for mount in body.host_config.iter().flat_map(|host| &host.mounts).flatten() {
        if let (Some(source), Some(target)) = (&mount.source, &mount.target)
            && targets.contains(&target.as_str())
            && let Some(mut entries) = berth_shim::fault::if_visible(fs::read_dir(source))?
            && entries.next().transpose()?.is_none()
        {
            empty.push(target.as_str());
        }
    }
    Ok(empty)
}

/// Fills the mounts of the container `body` that have one of the `targets`. `name` is that of the attempt's container.
pub(crate) async fn fill_empty(
    engine: &Engine,
    name: &str,
    body: &ContainerCreateBody,
    targets: &[&str],
    user: Owner,
) -> Result<(), engine::Error> {
    let mut volumes = Vec::new();
    let mut dirs = Vec::new();
    for mount in body.host_config.iter().flat_map(|host| &host.mounts).flatten() {
        if let (Some(source), Some(target)) = (&mount.source, &mount.target)
            && targets.contains(&target.as_str())
        {
            volumes.push(as_volume(source, target));
            dirs.push(source);
        }
    }
    if volumes.is_empty() {
        return Ok(());
    }

    let host =
        HostConfig { network_mode: Some("none".to_owned()), mounts: Some(volumes), ..Default::default() };
    engine.create(name, ContainerCreateBody { host_config: Some(host), ..body.clone() }).await?;
    engine.remove(name).await?;

    // A user other than root keeps the volume, because it could not otherwise write to it. Only a root agent can
    // arrange that; under any other, the image's owner applies, as it does for Docker's own volumes.
    if user.user != 0 {
        for dir in dirs {
            let _ = berth_shim::fault::retry_briefly(|| chown(dir, Some(user.user), Some(user.group)));
        }
    }
    Ok(())
}

fn as_volume(source: &str, target: &str) -> Mount {
    let options = [("type", "none"), ("o", "bind"), ("device", source)];
    let options = HashMap::from(options.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let driver = MountVolumeOptionsDriverConfig { name: Some("local".to_owned()), options: Some(options) };
    Mount {
        target: Some(target.to_owned()),
        typ: Some(MountType::VOLUME),
        volume_options: Some(MountVolumeOptions { driver_config: Some(driver), ..Default::default() }),
        ..Default::default()
    }
}
