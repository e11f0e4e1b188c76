//! nginx from Debian's package. It is only unpacked, because installing it would start a server on port 80.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use crate::command::{command, quiet};
use crate::host::Host;
use crate::workspace;

/// Returns the path of the program.
pub(super) fn require(host: &Host) -> Result<PathBuf> {
    host.require(&[("openssl", "openssl")])?;

    let installed = PathBuf::from("/usr/sbin/nginx");
    if installed.exists() {
        return Ok(installed);
    }

    let dir = workspace::target().join("tools/nginx");
    let program = dir.join("usr/sbin/nginx");
    if program.exists() {
        return Ok(program);
    }

    host.update_package_lists("nginx", &["nginx"])?;
    fs::create_dir_all(&dir)?;
    let download = ["-qq", "-o", "APT::Sandbox::User=root", "download", "nginx"];
    quiet(command("apt-get", &download).current_dir(&dir))?;
    quiet(command("sh", &["-c", "dpkg-deb -x *.deb . && rm *.deb"]).current_dir(&dir))?;
    Ok(program)
}
