//! The Unix sockets on which servers accept local users.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

/// The socket of a server that belongs to the system, and of one that root has started.
const OF_SYSTEM: &str = "/run/berth/server.sock";
/// Its name in a user's own directory.
const NAME: &str = "berth/server.sock";

/// Begins the address of a socket, where a server's address is expected.
pub(crate) const SCHEME: &str = "unix:";

/// Where a server listens that this user starts.
pub(crate) fn own_socket() -> PathBuf {
    let user = geteuid();
    if user.is_root() {
        return OF_SYSTEM.into();
    }
    match std::env::var_os("XDG_RUNTIME_DIR") {
        Some(dir) if Path::new(&dir).is_absolute() => Path::new(&dir).join(NAME),
        _ => PathBuf::from(format!("/tmp/berth-{user}")).join(NAME),
    }
}

/// The socket of a server that runs here, if there is one: that of this user, or else that of the system.
pub(crate) fn server() -> Option<PathBuf> {
    let sockets = [own_socket(), OF_SYSTEM.into()];
    let live = sockets.iter().find(|socket| is_trusted(socket) && is_live(socket));
    // A server that is just being restarted.
    live.or_else(|| sockets.iter().find(|socket| is_trusted(socket) && socket.exists())).cloned()
}

/// Whether a server listens there.
pub(crate) fn is_live(socket: &Path) -> bool {
    UnixStream::connect(socket).is_ok()
}

pub(crate) fn address(socket: &Path) -> String {
    format!("{SCHEME}{}", socket.display())
}

/// Anybody can make directories in `/tmp`, also with the name of this user's.
pub(crate) fn is_trusted(socket: &Path) -> bool {
    let above = socket.ancestors().nth(2).and_then(|dir| fs::symlink_metadata(dir).ok());
    above.is_some_and(|dir| dir.is_dir() && (dir.uid() == 0 || dir.uid() == geteuid().as_raw()))
}
