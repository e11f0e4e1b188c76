//! Root file system images for `exec` tasks, from the `image_dir` in the node's policy.

use std::fs;
use std::path::{Path, PathBuf};

use berth_shim::record::{LAUNCH_SPEC_FILE, LaunchSpec};
use berth_shim::sandbox::image::Image;

use super::{Host, lost};
use crate::executor::{Launch, Program};
use crate::policy::{ImageAccess, Policy};

/// Opens the task's image, if it has one. The first use can take seconds. The error is a user-facing message.
pub(super) fn open(host: &Host, launch: &Launch) -> Result<Option<Image>, String> {
    let Program::Exec { image: Some(name), .. } = &launch.params.program else { return Ok(None) };
    let error_message = |cause: &str| format!("cannot use image `{name}`: {cause}");
    if !host.isolation.sandbox {
        return Err(error_message("this node's agent cannot create sandboxes"));
    }
    if is_reserved(&host.config.policy, name, &launch.params.labels.tenant) {
        return Err(error_message("this node's policy offers it only to other tenants"));
    }
    let dir = host.config.policy.image_dir.as_ref();
    let dir = dir.ok_or_else(|| error_message("this node's policy has no `image_dir`"))?;
    let found = fs::read_dir(dir).into_iter().flatten().flatten().find(|entry| entry.file_name() == **name);
    let found =
        found.ok_or_else(|| error_message(&format!("not found in {} on this node", dir.display())))?;
    Image::open(&found.path(), &host.config.unpacked)
        .map(Some)
        .map_err(|error| error_message(&error.to_string()))
}

/// Returns `true` if the policy offers the image only to other tenants, under this name or under another one
/// that leads to the same files.
fn is_reserved(policy: &Policy, name: &str, tenant: &str) -> bool {
    let access = |name: &str| policy.image_access(&[name.to_owned()], tenant);
    let has_reserved_alias = |dir: &Path| {
        let Ok(image) = dir.join(name).canonicalize() else { return false };
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .filter(|entry| access(&entry.file_name().to_string_lossy()) == ImageAccess::Reserved)
            .filter_map(|entry| entry.path().canonicalize().ok())
            .any(|reserved| reserved.starts_with(&image) || image.starts_with(&reserved))
    };
    match access(name) {
        ImageAccess::Offered => false,
        ImageAccess::Reserved => true,
        ImageAccess::Unlisted => policy.image_dir.as_deref().is_some_and(has_reserved_alias),
    }
}

/// Removes unpacked images that are not used by any attempt started since the host booted. This cleans up old
/// image versions, and images that a power loss may have corrupted.
pub(super) fn remove_unused(host: &Host, known: &[Launch]) {
    let Ok(unpacked) = fs::read_dir(&host.config.unpacked) else { return };
    let image = |launch: &Launch| lost::read::<LaunchSpec>(&launch.dir, LAUNCH_SPEC_FILE)?.sandbox?.image;
    let used: Vec<PathBuf> =
        known.iter().filter(|launch| launch.boot_id == host.boot_id).filter_map(image).collect();
    for entry in unpacked.flatten().filter(|entry| !used.iter().any(|path| path.ends_with(entry.file_name())))
    {
        // Rename first, so that a partially deleted image is never found under its name.
        let old = entry.path().with_extension("old");
        if let Err(error) = fs::rename(entry.path(), &old).and_then(|()| fs::remove_dir_all(&old)) {
            tracing::warn!(path = %old.display(), %error, "cannot remove unpacked image");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::policy::{Grant, Tenants};

    #[test]
    fn reserved_image_is_reserved_under_every_name() {
        let home = tempfile::tempdir().unwrap();
        for dir in ["versions/2", "python"] {
            fs::create_dir_all(home.path().join(dir)).unwrap();
        }
        for link in ["model", "latest"] {
            symlink("versions/2", home.path().join(link)).unwrap();
        }
        let images = vec![Grant { value: "model".to_owned(), tenants: Tenants::named(&["ml"]) }];
        let policy = Policy { images, image_dir: Some(home.path().to_owned()), ..Policy::default() };
        for name in ["model", "latest", "versions"] {
            assert!(is_reserved(&policy, name, "web") && !is_reserved(&policy, name, "ml"), "{name}");
        }
        assert!(!is_reserved(&policy, "python", "web"));
    }
}
