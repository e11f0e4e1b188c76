//! The user of a container.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::unistd::{Gid, Uid};

use crate::executor::Launch;

/// The list of users in a container.
pub(super) const USERS: &str = "/etc/passwd";

/// The user that a container runs as. Its image has no say: a tenant makes the image, and its `USER` could stand for root or
/// for another run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct User {
    pub(super) id: u32,
    pub(super) group: u32,
}

impl User {
    /// The one in the task's `rights`, or that of its run. The runs of an agent that is not root have the user of that agent.
    pub(super) fn of(launch: &Launch) -> User {
        match launch.what.rights.user.or(launch.user()) {
            Some(id) => User { id, group: id },
            None => User { id: Uid::effective().as_raw(), group: Gid::effective().as_raw() },
        }
    }

    /// Writes a list of users to a path. No image knows the user of a run, and programs such as PostgreSQL and Spark refuse to run without
    /// a name and a home.
    pub(super) fn write_list(self, path: &Path, home: &Path) -> io::Result<()> {
        let (User { id, group }, home) = (self, home.display());
        let usual = "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/nonexistent:/bin/false";
        fs::write(path, format!("berth:x:{id}:{group}::{home}:/bin/sh\n{usual}\n"))?;
        fs::set_permissions(path, Permissions::from_mode(0o644))
    }
}
