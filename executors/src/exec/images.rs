//! The images that the policy of a node offers to `exec` tasks.

use std::fs;
use std::path::PathBuf;

use berth_shim::record::{LaunchSpec, ORDER_FILE};
use berth_shim::sandbox::image::Image;

use super::{Machine, lost};
use crate::executor::{Launch, Program};

/// Opens the image of a task, if it has one. The first use can take seconds. The error is a text for people.
pub(super) fn of(machine: &Machine, launch: &Launch) -> Result<Option<Image>, String> {
    let Program::Exec { image: Some(name), .. } = &launch.what.program else { return Ok(None) };
    let refused = |why: &str| format!("the image `{name}` cannot be used: {why}");
    if !machine.isolation.sandbox {
        return Err(refused("the agent of this node cannot make a sandbox"));
    }
    let dir = machine.config.policy.image_dir.as_ref();
    let dir = dir.ok_or_else(|| refused("the policy of this node has no `image_dir`"))?;
    let found = fs::read_dir(dir).into_iter().flatten().flatten().find(|entry| entry.file_name() == **name);
    let found = found.ok_or_else(|| refused(&format!("it is not in {} on this node", dir.display())))?;
    Image::open(&found.path(), &machine.config.unpacked)
        .map(Some)
        .map_err(|error| refused(&error.to_string()))
}

/// Removes the unpacked images that no attempt of this boot uses: old versions, and those that a loss of power may
/// have torn.
pub(super) fn remove_unused(machine: &Machine, known: &[Launch]) {
    let Ok(unpacked) = fs::read_dir(&machine.config.unpacked) else { return };
    let image = |launch: &Launch| lost::read::<LaunchSpec>(&launch.dir, ORDER_FILE)?.sandbox?.image;
    let used: Vec<PathBuf> =
        known.iter().filter(|launch| launch.boot_id == machine.boot_id).filter_map(image).collect();
    for entry in unpacked.flatten().filter(|entry| !used.iter().any(|path| path.ends_with(entry.file_name())))
    {
        // An image that is half deleted must not keep its name.
        let old = entry.path().with_extension("old");
        if let Err(error) = fs::rename(entry.path(), &old).and_then(|()| fs::remove_dir_all(&old)) {
            tracing::warn!(path = %old.display(), %error, "an unpacked image stays");
        }
    }
}
