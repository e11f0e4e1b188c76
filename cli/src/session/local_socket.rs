//! The Unix sockets on which servers accept local users.
#![allow(clippy::disallowed_methods, reason = "this is not a daemon, and its user sees the outcome")]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

/// The socket of a system service, or of a server started by root.
const SYSTEM_SOCKET: &str = "/run/berth/server.sock";
/// The socket's path within a user's runtime directory.
const USER_SOCKET: &str = "berth/server.sock";

/// Prefix that marks a server address as a Unix socket path.
pub(crate) const SCHEME: &str = "unix:";

/// The default socket path for servers that this user starts.
pub(crate) fn own_socket() -> PathBuf {
    let user = geteuid();
    if user.is_root() {
        return SYSTEM_SOCKET.into();
    }
    match std::env::var_os("XDG_RUNTIME_DIR") {
        Some(dir) if Path::new(&dir).is_absolute() => Path::new(&dir).join(USER_SOCKET),
        _ => PathBuf::from(format!("/tmp/berth-{user}")).join(USER_SOCKET),
    }
}

/// Finds a local server's socket, preferring this user's over the system's.
pub(crate) fn server() -> Option<PathBuf> {
    let sockets = [own_socket(), SYSTEM_SOCKET.into()];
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
