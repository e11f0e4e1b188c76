//! Records where the engine stores what a container writes outside Berth's mounts, so that the agent can
//! measure it like the task's own directory (`docs/design/agent.md#shares-of-a-node`).

use std::fs;
use std::path::{Path, PathBuf};

use bollard::models::ContainerInspectResponse;

use crate::executor::Launch;

/// The file in an attempt's directory that lists the engine's directories, one per line.
pub const ENGINE_DIRS_FILE: &str = "engine-dirs";

/// Records the container's writable layer and the volumes that its image declares.
pub(super) fn record(launch: &Launch, container: &ContainerInspectResponse) {
    let driver = container.graph_driver.as_ref();
    let layer = driver.and_then(|driver| driver.data.get("UpperDir"));

    // Berth's own mounts are bind mounts, which have no name.
    let mounts = container.mounts.iter().flatten();
    let volumes = mounts.filter(|mount| mount.name.as_ref().is_some_and(|name| !name.is_empty()));

    let dirs = volumes.filter_map(|volume| volume.source.as_ref()).chain(layer);
    let text: String = dirs.flat_map(|dir| [dir.as_str(), "\n"]).collect();

    let file = launch.dir.join(ENGINE_DIRS_FILE);
    if fs::read_to_string(&file).unwrap_or_default() != text
        && let Err(error) = fs::write(&file, text)
    {
        tracing::warn!(file = %file.display(), %error, "cannot record where the container stores its files");
    }
}

/// Returns the engine's directories that the attempt in `dir` can write to. They exist until its container is
/// removed.
pub fn engine_dirs(dir: &Path) -> Vec<PathBuf> {
    let text = fs::read_to_string(dir.join(ENGINE_DIRS_FILE)).unwrap_or_default();
    // An incomplete line could name a directory that holds other containers too.
    text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(PathBuf::from).collect()
}
