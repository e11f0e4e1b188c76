//! Provides the guest's kernel by downloading and unpacking the distribution's cloud kernel, without
//! installing it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::command::{command, quiet};
use crate::workspace;

/// Debian's and Ubuntu's metapackages for the latest VM kernel.
const META_PACKAGES: [&str; 2] = ["linux-image-cloud-amd64", "linux-image-virtual"];

/// Returns the path of the kernel image, downloading it if necessary.
pub(crate) fn image() -> Result<PathBuf> {
    let dir = workspace::target().join("guest/kernel");
    if let Some(image) = find_unpacked_image(&dir) {
        return Ok(image);
    }

    fs::create_dir_all(&dir)?;
    let package = META_PACKAGES.iter().find_map(|meta| newest_kernel_package(meta));
    let package =
        package.context("cannot find a cloud kernel package; run `apt-get update` and try again")?;

    println!("downloading {package}");
    // Download as root, because apt's sandbox user cannot access the directory.
    let download = ["-qq", "-o", "APT::Sandbox::User=root", "download", &package];
    quiet(command("apt-get", &download).current_dir(&dir))?;

    let archive = entries(&dir)?.into_iter().find(|path| path.extension().is_some_and(|end| end == "deb"));
    let archive = archive.context("apt-get did not download a package")?;
    quiet(command("dpkg-deb", &["-x"]).arg(&archive).arg(&dir))?;

    // Delete the kernel modules. The guest loads none, and they are four times the size of the kernel.
    fs::remove_dir_all(dir.join("lib")).or_else(|_| fs::remove_dir_all(dir.join("usr/lib")))?;
    fs::remove_file(archive)?;
    find_unpacked_image(&dir).context("the kernel package does not contain boot/vmlinuz-*")
}

/// Returns the kernel package that a metapackage currently depends on.
fn newest_kernel_package(meta: &str) -> Option<String> {
    let text = quiet(&mut command("apt-cache", &["depends", meta])).ok()?;
    let depends = text.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
    depends.map(str::trim).find(|name| name.starts_with("linux-image-")).map(str::to_owned)
}

fn find_unpacked_image(dir: &Path) -> Option<PathBuf> {
    let files = entries(&dir.join("boot")).ok()?;
    files
        .into_iter()
        .find(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("vmlinuz-")))
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}
