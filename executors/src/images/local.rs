//! The images in the `image_dir` of the node's policy.

use std::fs;
use std::path::PathBuf;

use berth_types::image_reference::Reference;

use super::Error;
use crate::policy::{ImageAccess, Policy};

/// A directory with a Dockerfile holds the sources of an image, as `images/` in many projects does.
const BUILD_FILES: [&str; 2] = ["Dockerfile", "Containerfile"];

/// Returns the entry for an image, which is named like it, as in `etl`, `etl:3` or `etl:3.tar`. Every tenant may
/// use it, unless the policy's `images` offer it only to others. Blocks.
pub(crate) fn find(policy: &Policy, reference: &Reference, tenant: &str) -> Result<Option<PathBuf>, Error> {
    let entries = entries(policy);
    let Some((_, path)) = entries.iter().find(|(name, _)| name == reference) else { return Ok(None) };

    let access = |name: &Reference| policy.image_access(&name.spellings(), tenant);
    let is_reserved = match access(reference) {
        ImageAccess::Offered => false,
        ImageAccess::Reserved => true,
        // A symlink must not give a reserved image a second name.
        ImageAccess::Unlisted => entries.iter().any(|(name, other)| {
            access(name) == ImageAccess::Reserved && (other.starts_with(path) || path.starts_with(other))
        }),
    };
    if is_reserved {
        return Err(Error::Reserved(reference.to_string()));
    }
    Ok(Some(path.clone()))
}

/// Returns the name and the canonical path of each image.
fn entries(policy: &Policy) -> Vec<(Reference, PathBuf)> {
    let Some(dir) = &policy.image_dir else { return Vec::new() };
    let Ok(listed) = fs::read_dir(dir) else { return Vec::new() };

    let describe = |entry: fs::DirEntry| {
        let file_name = entry.file_name().into_string().ok()?;
        let path = entry.path().canonicalize().ok()?;
        if BUILD_FILES.iter().any(|file| path.join(file).exists()) {
            return None;
        }
        let name = if path.is_dir() { &file_name } else { file_name.strip_suffix(".tar")? };
        Some((name.parse().ok()?, path))
    };
    listed.flatten().filter_map(describe).collect()
}
