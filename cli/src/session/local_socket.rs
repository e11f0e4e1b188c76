//! The Unix sockets on which servers accept local users.
#![allow(clippy::disallowed_methods, reason = "this is not a daemon, and its user sees the outcome")]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, geteuid};

/// The socket of a system service, or of a server started by root.
const SYSTEM_SOCKET: &str = "/run/berth/server.sock";
/// The socket's path within a user's runtime directory.
const USER_SOCKET: &str = "berth/server.sock";

/// Prefix that marks a server address as a Unix socket path.
pub(crate) const SCHEME: &str = "unix:";

/// The default socket path for servers that this user starts.
pub(crate) fn own_socket() -> PathBuf {
    default_sockets().remove(0)
}

/// Returns the paths at which a local server may listen, in order of preference. There is at least one.
fn default_sockets() -> Vec<PathBuf> {
    let runtime_dir = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    sockets_of(geteuid(), runtime_dir)
}

fn sockets_of(user: Uid, runtime_dir: Option<PathBuf>) -> Vec<PathBuf> {
    if user.is_root() {
        return vec![SYSTEM_SOCKET.into()];
    }

    // The XDG Base Directory Specification requires that the user owns the directory. After `su`, the variable
    // still names that of the previous user.
    let is_own = |dir: &Path| {
        fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir() && found.uid() == user.as_raw())
    };
    let mut sockets = Vec::new();
    if let Some(dir) = runtime_dir
        && dir.is_absolute()
        && is_own(&dir)
    {
        sockets.push(dir.join(USER_SOCKET));
    }

    sockets.push(PathBuf::from(format!("/tmp/berth-{user}")).join(USER_SOCKET));
    sockets.push(SYSTEM_SOCKET.into());
    sockets
}

/// Finds a local server's socket, preferring this user's over the system's.
pub(crate) fn server() -> Option<PathBuf> {
    let sockets = default_sockets();
    let live = sockets.iter().find(|socket| is_trusted(socket) && is_live(socket));
    // If no server is listening, fall back to an existing socket file, because its server may be restarting.
    live.or_else(|| sockets.iter().find(|socket| is_trusted(socket) && socket.exists())).cloned()
}

/// Returns true if a server is listening on the socket.
pub(crate) fn is_live(socket: &Path) -> bool {
    UnixStream::connect(socket).is_ok()
}

pub(crate) fn address(socket: &Path) -> String {
    format!("{SCHEME}{}", socket.display())
}

/// Checks that root or this user owns the socket's base directory, because anyone can create a directory with
/// that name in `/tmp`.
pub(crate) fn is_trusted(socket: &Path) -> bool {
    let base_dir = socket.ancestors().nth(2).and_then(|dir| fs::symlink_metadata(dir).ok());
    base_dir.is_some_and(|dir| dir.is_dir() && (dir.uid() == 0 || dir.uid() == geteuid().as_raw()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_directory_counts_only_for_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        if geteuid().is_root() {
            std::os::unix::fs::chown(dir.path(), Some(1000), None).unwrap();
        }
        let owner = dir.path().metadata().unwrap().uid();
        let sockets = |user: u32| sockets_of(Uid::from_raw(user), Some(dir.path().to_owned()));
        let in_tmp = |user: u32| PathBuf::from(format!("/tmp/berth-{user}/berth/server.sock"));

        assert_eq!(
            sockets(owner),
            [dir.path().join(USER_SOCKET), in_tmp(owner), PathBuf::from(SYSTEM_SOCKET)]
        );
        assert_eq!(sockets(owner + 1), [in_tmp(owner + 1), PathBuf::from(SYSTEM_SOCKET)]);
    }
}
