//! Container images for `docker load`, made without an engine or a registry. Both have the same single layer.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::archive::{copy, names, pack, sha256, write};
use super::deb::architecture;
use super::tree::VERSION;
use crate::command::{command, quiet};
use crate::workspace;

pub(super) const LAYER: &str = "layer.tar";
/// Packages of this machine's distribution. The shell is for pipelines that run their steps in the client's image.
const BASE: [&str; 4] = ["libc6", "libgcc-s1", "busybox-static", "ca-certificates"];
const USER: &str = "7070";
const HOME: &str = "/var/lib/berth";

pub(super) fn make(tree: &Path, packages: &Path) -> Result<()> {
    let folder = workspace::fresh("packing/image")?;
    layer(tree, &folder.join(LAYER))?;
    for (name, config) in configs() {
        let image = json!({
            "architecture": architecture()?,
            "os": "linux",
            "config": config,
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", sha256(&folder.join(LAYER))?)] },
        });
        let manifest = json!([{ "Config": "config.json", "RepoTags": [format!("{name}:{VERSION}")], "Layers": [LAYER] }]);
        write(&folder.join("config.json"), image.to_string())?;
        write(&folder.join("manifest.json"), manifest.to_string())?;
        let archive = packages.join(format!("{name}-{VERSION}-{}.image.tar.gz", architecture()?));
        pack(&folder, &["manifest.json", "config.json", LAYER], &archive)?;
    }
    Ok(())
}

fn configs() -> [(&'static str, Value); 2] {
    let (user, path, socket) = (format!("{USER}:{USER}"), "PATH=/usr/bin", "/tmp/server.sock");
    let server = json!({
        "User": user,
        "Entrypoint": ["berth", "server"],
        "Env": [
            path,
            format!("BERTH_SERVER_DATA_DIR={HOME}/server"),
            format!("BERTH_SERVER_SOCKET={socket}"),
            // For `docker exec`.
            format!("BERTH_SERVER=unix:{socket}"),
        ],
        "WorkingDir": HOME,
        "Volumes": { HOME: {} },
    });
    let client = json!({ "User": user, "Entrypoint": ["berth"], "Env": [path], "WorkingDir": HOME });
    [("berth-server", server), ("berth-client", client)]
}

fn layer(tree: &Path, layer: &Path) -> Result<()> {
    let root = workspace::fresh("packing/root")?;
    base(&root)?;
    for part in ["bin", "share/doc/berth/copyright", "share/doc/berth/LIBRARIES"] {
        copy(tree.join(part), &root.join("usr").join(part))?;
    }
    write(
        &root.join("etc/passwd"),
        format!("root:x:0:0::/:/bin/sh\nberth:x:{USER}:{USER}::{HOME}:/bin/sh\n"),
    )?;
    write(&root.join("etc/group"), format!("root:x:0:\nberth:x:{USER}:\n"))?;
    fs::create_dir_all(root.join("var/lib"))?;
    pack(&root, &["."], layer)?;
    for (folder, owner, mode) in [("/tmp", "0", "1777"), (HOME, USER, "755")] {
        let folder = format!(".{folder}");
        fs::create_dir(root.join(&folder))?;
        let append = ["--numeric-owner", "--owner", owner, "--group", owner, "--mode", mode, "-rf"];
        quiet(command("tar", &append).arg(layer).arg(folder).current_dir(&root))?;
    }
    Ok(())
}

/// Unpacks the packages, and does what their scripts would do.
fn base(root: &Path) -> Result<()> {
    for folder in ["bin", "lib", "lib64"] {
        fs::create_dir_all(root.join("usr").join(folder))?;
        symlink(Path::new("usr").join(folder), root.join(folder))?;
    }
    let downloads = workspace::fresh("packing/base")?;
    quiet(command("apt-get", &["download"]).args(BASE).current_dir(&downloads))
        .context("cannot fetch the base of the images; `apt-get update` may help")?;
    let packages = names(&downloads)?;
    for package in &packages {
        let unpack = r#"dpkg-deb --fsys-tarfile "$0" | tar -x --keep-directory-symlink --exclude=gconv"#;
        quiet(command("sh", &["-c", unpack]).arg(downloads.join(package)).current_dir(root))?;
    }
    write(&root.join("usr/share/doc/berth/BASE"), packages.join("\n") + "\n")?;
    let applets = quiet(&mut command(&root.join("bin/busybox").to_string_lossy(), &["--list"]))?;
    for applet in applets.lines().filter(|applet| *applet != "busybox") {
        symlink("busybox", root.join("bin").join(applet))?;
    }
    let authorities = root.join("usr/share/ca-certificates/mozilla");
    let bundle = quiet(command("cat", &[]).args(names(&authorities)?).current_dir(authorities))?;
    write(&root.join("etc/ssl/certs/ca-certificates.crt"), bundle)
}
