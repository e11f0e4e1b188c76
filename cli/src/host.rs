//! The name of this host.

use std::io;

use nix::sys::utsname::uname;

use crate::failure::Failure;

/// The hostname up to the first dot, with characters that are invalid in a node name replaced by `-`.
pub(crate) fn host_name() -> Result<String, Failure> {
    let system = uname().map_err(io::Error::from)?;
    let name = system.nodename().to_string_lossy();
    let first = name.trim().split('.').next().unwrap_or_default();
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || c == '-' || c == '_' { c } else { '-' };
    Ok(first.chars().map(sanitize).collect())
}
