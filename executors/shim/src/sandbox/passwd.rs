//! A sandbox's copy of the host's `/etc/passwd`, with an entry for the task's user. Programs such as ssh fail without
//! one, and take the home directory from it instead of from `HOME`. See passwd(5).

use std::fs;
use std::io;
use std::path::Path;

use crate::record::LaunchSpec;

pub(super) const PASSWD: &str = "/etc/passwd";

pub(super) fn write_copy(path: &Path, user: u32, spec: &LaunchSpec) -> io::Result<()> {
    let host = fs::read(PASSWD)?;
    let host = String::from_utf8_lossy(&host);
    let id = user.to_string();
    let (own, others): (Vec<&str>, Vec<&str>) =
        host.lines().partition(|line| line.split(':').nth(2) == Some(&id));

    let name = own.first().and_then(|line| line.split(':').next()).unwrap_or("berth");
    let home = spec.variable("HOME").filter(|home| !home.contains([':', '\n'])).unwrap_or("/tmp");
    fs::write(path, format!("{}\n{name}:x:{id}:{id}::{home}:/bin/sh\n", others.join("\n")))
}
