//! The images in the `image_dir` of the node's policy.

use std::path::{Path, PathBuf};
use std::{fs, io};

use berth_shim::fault::if_visible;
use berth_shim::image::layout_tags;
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
        ImageAccess::Unlisted => {
            let names = other_names(&entries, path, reference.version()).map_err(unreadable)?;
            names.iter().any(|name| access(name) == ImageAccess::Reserved)
        }
    };
    if is_reserved {
        return Err(Error::Reserved(reference.to_string()));
    }
    Ok(Some(path.clone()))
}

/// Returns all names of the image that `tag` selects at `path`. A symlink gives it another repository, and the only image of
/// a layout also runs without its tag.
fn other_names(entries: &[(Reference, PathBuf)], path: &Path, tag: &str) -> io::Result<Vec<Reference>> {
    let mut tags = layout_tags(path)?;
    if tags.iter().any(|known| known == tag) {
        tags = vec![tag.to_owned()];
    }

    let mut names = Vec::new();
    for (name, other) in entries {
        if !other.starts_with(path) && !path.starts_with(other) {
            continue;
        }

        let with_tag = |tag| format!("{}/{}:{tag}", name.registry, name.repository()).parse::<Reference>();
        names.push(name.clone());
        names.extend(tags.iter().flat_map(with_tag));
    }
    Ok(names)
}

/// Selects the entry that is named like the image, as in `etl`, `etl:3` or `etl:3.tar`, or else a layout `etl` that has
/// the tag `3`.
fn select<'a>(entries: &'a [(Reference, PathBuf)], reference: &Reference) -> io::Result<Option<&'a PathBuf>> {
    if let Some((_, path)) = entries.iter().find(|(name, _)| name == reference) {
        return Ok(Some(path));
    }

    let untagged = format!("{}/{}", reference.registry, reference.repository()).parse::<Reference>();
    match entries.iter().find(|(name, _)| untagged.as_ref() == Ok(name)) {
        Some((_, path)) if layout_tags(path)?.iter().any(|tag| tag == reference.version()) => Ok(Some(path)),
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::policy::Grant;

    #[test]
    fn reserved_tag_of_a_layout_runs_under_no_other_name() {
        let dir = tempfile::tempdir().unwrap();
        let layout = dir.path().join("etl");
        let write_index = |tags: &[&str]| {
            let entry = |tag| {
                json!({
                    "mediaType": "application/vnd.oci.image.manifest.v1+json",
                    "digest": format!("sha256:{}", "0".repeat(64)),
                    "size": 1,
                    "annotations": { "org.opencontainers.image.ref.name": tag },
                })
            };
            let index = json!({ "schemaVersion": 2, "manifests": Vec::from_iter(tags.iter().map(entry)) });
            fs::write(layout.join("index.json"), index.to_string()).unwrap();
        };
        fs::create_dir(&layout).unwrap();
        fs::write(layout.join("oci-layout"), "{}").unwrap();
        std::os::unix::fs::symlink("etl", dir.path().join("alias")).unwrap();

        let grant: Grant<String> =
            serde_json::from_value(json!({ "name": "etl:3", "tenants": ["ml"] })).unwrap();
        let policy =
            Policy { image_dir: Some(dir.path().to_owned()), images: vec![grant], ..Policy::default() };
        let may_run = |name: &str, tenant| {
            find(&policy, &name.parse().unwrap(), tenant).is_ok_and(|path| path.is_some())
        };

        write_index(&["3"]);
        for name in ["etl:3", "etl", "alias", "alias:3"] {
            assert!(may_run(name, "ml") && !may_run(name, "web"), "{name}");
        }

        write_index(&["3", "4"]);
        assert!(may_run("etl:4", "web") && !may_run("etl:3", "web"));
    }
}
