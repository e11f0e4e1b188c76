//! Builds container images for `docker load`, without a Docker engine or a registry. Each has a single
//! layer, which the server and the client share.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::archive::{copy, names, pack, sha256, write};
use super::deb::architecture;
use super::tree::VERSION;
use crate::command::{command, quiet};
use crate::setup::{UV, Venv};
use crate::workspace;

pub(super) const LAYER: &str = "layer.tar";
/// Base packages from the host's distribution. The shell is for CI pipelines that run their steps in the
/// client image.
const BASE: [&str; 4] = ["libc6", "libgcc-s1", "busybox-static", "ca-certificates"];
const USER: &str = "7070";
const HOME: &str = "/var/lib/berth";
/// The release of Debian in the agent's image, and the minor version of its glibc.
const DEBIAN: &str = "bookworm";
pub(super) const DEBIAN_GLIBC_MINOR: u32 = 36;
/// What the agent's image has besides apt. `tini` reaps the processes that the agent's children leave behind.
const AGENT_PACKAGES: &str = "ca-certificates,curl,iptables,python3,tini,tzdata";
/// The legal notices in the installation tree, which every image has.
pub(super) const NOTICES: [&str; 2] = ["share/doc/berth/copyright", "share/doc/berth/LIBRARIES"];

pub(super) fn build(tree: &Path, packages: &Path) -> Result<()> {
    let dir = workspace::fresh_dir("packing/image")?;
    build_layer(tree, &dir.join(LAYER))?;
    for (name, config) in configs() {
        write_image(name, &config, &dir, packages)?;
    }

    let dir = workspace::fresh_dir("packing/image")?;
    build_agent_layer(tree, &dir)?;
    write_image("berth-agent", &agent_config(), &dir, packages)
}

/// Writes the archive of an image whose layer is in `dir`.
fn write_image(name: &str, config: &Value, dir: &Path, packages: &Path) -> Result<()> {
    let layer_digest = format!("sha256:{}", sha256(&dir.join(LAYER))?);
    let image = json!({
        "architecture": architecture()?,
        "os": "linux",
        "config": config,
        "rootfs": { "type": "layers", "diff_ids": [layer_digest] },
    });
    let tag = format!("{name}:{VERSION}");
    let manifest = json!([{ "Config": "config.json", "RepoTags": [tag], "Layers": [LAYER] }]);
    write(&dir.join("config.json"), image.to_string())?;
    write(&dir.join("manifest.json"), manifest.to_string())?;

    let archive = packages.join(format!("{name}-{VERSION}-{}.image.tar.gz", architecture()?));
    pack(dir, &["manifest.json", "config.json", LAYER], &archive)
}

fn agent_config() -> Value {
    json!({
        "Entrypoint": ["tini", "--", "berth", "agent"],
        "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
        // Tasks end with the container, so the agent must stop them as it does when its host shuts down.
        "StopSignal": "SIGUSR1",
        "Volumes": { HOME: {} },
    })
}

/// Writes the agent's layer to `dir`. It is a whole Debian system, because `exec` tasks run the programs in it.
fn build_agent_layer(tree: &Path, dir: &Path) -> Result<()> {
    let root = workspace::fresh_dir("packing/root")?;
    copy_programs(tree, &root)?;

    let uv = workspace::fresh_dir("packing/uv")?;
    Venv::named("dist")?.install(&["--target", &uv.to_string_lossy(), UV])?;
    copy(uv.join("bin/uv"), &root.join("usr/bin/uv"))?;
    // The wheel's metadata has the license.
    let metadata = names(&uv)?.into_iter().find(|name| name.ends_with(".dist-info"));
    copy(uv.join(metadata.context("uv's wheel has no metadata")?), &root.join("usr/share/doc/uv"))?;
    pack(&root, &["usr"], &dir.join("berth.tar"))?;

    let mut bootstrap = command("mmdebstrap", &["--quiet", "--variant=apt", "--skip=output/dev"]);
    bootstrap.arg(format!("--include={AGENT_PACKAGES}")).arg("--customize-hook=tar-in berth.tar /");
    // These files are copies of the build host's.
    bootstrap.arg(r#"--customize-hook=rm -f "$1/etc/hostname" "$1/etc/resolv.conf""#);
    quiet(bootstrap.args([DEBIAN, LAYER]).current_dir(dir)).map(drop)
}

fn copy_programs(tree: &Path, root: &Path) -> Result<()> {
    for part in ["bin"].into_iter().chain(NOTICES) {
        copy(tree.join(part), &root.join("usr").join(part))?;
    }
    Ok(())
}

/// Returns the name and the runtime configuration of the images that share a layer.
fn configs() -> [(&'static str, Value); 2] {
    let user = format!("{USER}:{USER}");
    let path = "PATH=/usr/bin";
    let socket = "/tmp/server.sock";

    let server = json!({
        "User": user,
        "Entrypoint": ["berth", "server"],
        "Env": [
            path,
            format!("BERTH_SERVER_DATA_DIR={HOME}/server"),
            format!("BERTH_SERVER_SOCKET={socket}"),
            // Lets `berth` commands started with `docker exec` reach the server.
            format!("BERTH_SERVER=unix:{socket}"),
        ],
        "WorkingDir": HOME,
        "Volumes": { HOME: {} },
    });
    let client = json!({ "User": user, "Entrypoint": ["berth"], "Env": [path], "WorkingDir": HOME });
    [("berth-server", server), ("berth-client", client)]
}

fn build_layer(tree: &Path, layer: &Path) -> Result<()> {
    let root = workspace::fresh_dir("packing/root")?;
    install_base(&root)?;
    copy_programs(tree, &root)?;

    write(
        &root.join("etc/passwd"),
        format!("root:x:0:0::/:/bin/sh\nberth:x:{USER}:{USER}::{HOME}:/bin/sh\n"),
    )?;
    write(&root.join("etc/group"), format!("root:x:0:\nberth:x:{USER}:\n"))?;
    fs::create_dir_all(root.join("var/lib"))?;
    pack(&root, &["."], layer)?;

    // The writable directories are appended one by one, because each has its own owner and mode.
    for (dir, owner, mode) in [("/tmp", "0", "1777"), (HOME, USER, "755")] {
        let dir = format!(".{dir}");
        fs::create_dir(root.join(&dir))?;
        let append = ["--numeric-owner", "--owner", owner, "--group", owner, "--mode", mode, "-rf"];
        quiet(command("tar", &append).arg(layer).arg(dir).current_dir(&root))?;
    }
    Ok(())
}

/// Unpacks the base packages and emulates their maintainer scripts.
fn install_base(root: &Path) -> Result<()> {
    for dir in ["bin", "lib", "lib64"] {
        fs::create_dir_all(root.join("usr").join(dir))?;
        symlink(Path::new("usr").join(dir), root.join(dir))?;
    }

    let downloads = workspace::fresh_dir("packing/base")?;
    quiet(command("apt-get", &["download"]).args(BASE).current_dir(&downloads))
        .context("cannot download the base packages for the images; run `apt-get update` and try again")?;

    let packages = names(&downloads)?;
    for package in &packages {
        let unpack = r#"dpkg-deb --fsys-tarfile "$0" | tar -x --keep-directory-symlink --exclude=gconv"#;
        quiet(command("sh", &["-c", unpack]).arg(downloads.join(package)).current_dir(root))?;
    }
    write(&root.join("usr/share/doc/berth/BASE"), packages.join("\n") + "\n")?;

    link_busybox_applets(root)?;
    bundle_certificates(root)
}

fn link_busybox_applets(root: &Path) -> Result<()> {
    let applets = quiet(&mut command(&root.join("bin/busybox").to_string_lossy(), &["--list"]))?;

    // The package contains `busybox` itself, and Ubuntu's also links `static-sh` to it.
    let links = applets.lines().map(|applet| root.join("bin").join(applet));
    for link in links.filter(|link| link.symlink_metadata().is_err()) {
        symlink("busybox", link)?;
    }
    Ok(())
}

fn bundle_certificates(root: &Path) -> Result<()> {
    let ca_dir = root.join("usr/share/ca-certificates/mozilla");
    let bundle = quiet(command("cat", &[]).args(names(&ca_dir)?).current_dir(ca_dir))?;
    write(&root.join("etc/ssl/certs/ca-certificates.crt"), bundle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_file_and_chart_use_the_images_of_this_version() {
        let compose = include_str!("../../../packaging/compose/compose.yaml");
        let images: Vec<&str> = compose.lines().filter(|line| line.contains(" image: ")).collect();
        let tag = format!(":{VERSION}");
        assert!(!images.is_empty() && images.iter().all(|line| line.ends_with(&tag)), "{images:?}");

        let chart = include_str!("../../../packaging/helm/berth/Chart.yaml");
        assert!(chart.contains(&format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")), "{chart}");
    }
}
