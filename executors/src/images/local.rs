//! The images in the `image_dir` of the node's policy.

use std::path::PathBuf;
use std::{fs, io};

use berth_shim::fault::if_visible;
use berth_shim::image::layout_has_tag;
use berth_types::image_reference::Reference;

use super::Error;
use crate::policy::{ImageAccess, Policy};

/// A directory with a Dockerfile holds the sources of an image, as `images/` in many projects does.
const BUILD_FILES: [&str; 2] = ["Dockerfile", "Containerfile"];

/// Returns the entry for an image. Every tenant may use it, unless the policy's `images` offer it only to others. Blocks.
pub(crate) fn find(policy: &Policy, reference: &Reference, tenant: &str) -> Result<Option<PathBuf>, Error> {
    let unreadable = |source| Error::Host { what: "read the node's `image_dir`", source };
    let entries = entries(policy).map_err(unreadable)?;
    let Some(path) = select(&entries, reference).map_err(unreadable)? else { return Ok(None) };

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

/// Selects the entry that is named like the image, as in `etl`, `etl:3` or `etl:3.tar`, or else a layout `etl` that has
/// the tag `3`.
fn select<'a>(entries: &'a [(Reference, PathBuf)], reference: &Reference) -> io::Result<Option<&'a PathBuf>> {
    if let Some((_, path)) = entries.iter().find(|(name, _)| name == reference) {
        return Ok(Some(path));
    }

    let untagged = format!("{}/{}", reference.registry, reference.repository()).parse::<Reference>();
    match entries.iter().find(|(name, _)| untagged.as_ref() == Ok(name)) {
        Some((_, path)) if layout_has_tag(path, reference.version())? => Ok(Some(path)),
        Some(_) | None => Ok(None),
    }
}

/// Returns the name and the canonical path of each image.
fn entries(policy: &Policy) -> io::Result<Vec<(Reference, PathBuf)>> {
    let Some(dir) = &policy.image_dir else { return Ok(Vec::new()) };

    let mut images = Vec::new();
    for entry in if_visible(fs::read_dir(dir))?.into_iter().flatten() {
        images.extend(describe(&entry?)?);
    }
    Ok(images)
}

fn describe(entry: &fs::DirEntry) -> io::Result<Option<(Reference, PathBuf)>> {
    let Some(path) = if_visible(entry.path().canonicalize())? else { return Ok(None) };
    for file in BUILD_FILES {
        if if_visible(path.join(file).metadata())?.is_some() {
            return Ok(None);
        }
    }

    let file_name = entry.file_name();
    let suffix = if berth_durable::is_dir(&path)? { "" } else { ".tar" };
    let name = file_name.to_str().and_then(|name| name.strip_suffix(suffix)?.parse().ok());
    Ok(name.map(|name| (name, path)))
}
