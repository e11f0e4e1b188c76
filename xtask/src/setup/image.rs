//! The image for container tests. It contains only a static busybox and is imported from a local directory,
//! so no registry is needed.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use super::docker::request;
use crate::command::{command, find, quiet};
use crate::workspace;

pub(crate) const NAME: &str = "berth-test:local";

/// Imports the image unless the engine already has it.
pub(crate) fn ensure_imported(socket: &Path) -> Result<()> {
    let (status, _) = request(socket, "GET", &format!("/images/{NAME}/json"), b"")?;
    if status == 200 {
        return Ok(());
    }

    let root = workspace::target().join("docker/image");
    create_rootfs(&root)?;
    let packed = command("tar", &["--numeric-owner", "--owner=0", "--group=0", "-C"])
        .arg(&root)
        .args(["-c", "."])
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start tar")?;
    ensure!(packed.status.success(), "tar failed: {}", packed.status);

    let (name, tag) = NAME.split_once(':').expect("the image name has a tag");
    let path = format!("/images/create?fromSrc=-&repo={name}&tag={tag}");
    let (status, response) = request(socket, "POST", &path, &packed.stdout)?;
    // Errors that occur after the response has started are reported in its body, with status 200.
    ensure!(status == 200 && !response.contains("\"error\""), "cannot import the image {NAME}:\n{response}");
    println!("imported the image {NAME}");
    Ok(())
}

/// Creates a root file system with busybox and symlinks for all its applets.
fn create_rootfs(root: &Path) -> Result<()> {
    let busybox = find("busybox").context("cannot find busybox")?;

    if root.exists() {
        fs::remove_dir_all(root)?;
    }
    for dir in ["bin", "etc", "tmp", "proc", "sys", "dev", "usr/bin"] {
        fs::create_dir_all(root.join(dir))?;
    }
    fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?;

    fs::copy(&busybox, root.join("bin/busybox"))?;
    let busybox_dir = busybox.parent().context("the busybox path has no parent directory")?;
    let applets = quiet(command("busybox", &["--list"]).env("PATH", busybox_dir))?;
    for applet in applets.lines() {
        if applet != "busybox" {
            symlink("busybox", root.join("bin").join(applet))?;
        }
    }
    symlink("/bin/env", root.join("usr/bin/env"))?;

    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/sh\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\nnogroup:x:65534:\n")?;
    Ok(())
}
