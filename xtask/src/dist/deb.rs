//! Builds the Debian and Ubuntu package.

use std::fs;
use std::path::Path;

use anyhow::Result;

use super::archive::{MODES, copy, names};
use super::binaries::glibc_minor;
use super::tree::{UNITS, VERSION};
use crate::command::{command, quiet};
use crate::workspace;

pub(super) fn build(tree: &Path, packages: &Path) -> Result<()> {
    let root = workspace::fresh_dir("packing/deb")?;
    let usr = root.join("usr");
    copy(tree, &usr)?;
    copy("packaging/berth.toml", &root.join("etc/berth/berth.toml"))?;
    copy("packaging/debian", &root.join("DEBIAN"))?;

    // Adapt the tree to Debian's locations for packaged files.
    fs::rename(usr.join("share/zsh/site-functions"), usr.join("share/zsh/vendor-completions"))?;
    for unit in names(&usr.join(UNITS))? {
        replace(&usr.join(UNITS).join(unit), "/usr/local/bin/", "/usr/bin/")?;
    }

    let disk_usage = quiet(command("du", &["-sk"]).arg(&root))?;
    let kibibytes = disk_usage.chars().take_while(char::is_ascii_digit).collect();
    for (name, value) in [
        ("@VERSION@", VERSION.replace('-', "~")),
        ("@ARCHITECTURE@", architecture()?),
        ("@GLIBC@", format!("2.{}", glibc_minor(&usr.join("bin"))?)),
        ("@SIZE@", kibibytes),
    ] {
        replace(&root.join("DEBIAN/control"), name, &value)?;
    }

    quiet(command("chmod", &["-R", MODES]).arg(&root))?;
    // dpkg before Debian 12 does not support zstd.
    quiet(command("dpkg-deb", &["--root-owner-group", "-Zxz", "-z2", "--build"]).args([&root, packages]))
        .map(drop)
}

/// Returns the Debian architecture name, such as `amd64`.
pub(super) fn architecture() -> Result<String> {
    Ok(quiet(&mut command("dpkg", &["--print-architecture"]))?.trim().to_owned())
}

fn replace(file: &Path, old: &str, new: &str) -> Result<()> {
    Ok(fs::write(file, fs::read_to_string(file)?.replace(old, new))?)
}
