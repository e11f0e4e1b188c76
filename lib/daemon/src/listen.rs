//! TCP and Unix socket listeners. Unencrypted listeners are restricted to loopback addresses unless the
//! operator passes `--insecure`.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tokio::net::{TcpListener, UnixListener};

/// An error opening a listener.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is reachable from other hosts, and `insecure` is not set.
    #[error(
        "refusing to listen on {address} for {what}: the listener is unencrypted and reachable from \
            other hosts; use a loopback address such as 127.0.0.1:{}, or pass --insecure if you trust \
            every host that can reach {address} to control this cluster",
        address.port()
    )]
    NotLoopback {
        /// The purpose of the listener, for the error message.
        what: &'static str,
        address: SocketAddr,
    },
    #[error(
        "cannot listen on {address} for {what}: address in use; stop the process that is using it, \
         or choose another port (0 picks a free one)"
    )]
    InUse { what: &'static str, address: SocketAddr },
    /// Any other bind error.
    #[error("cannot listen on {address} for {what}")]
    Bind {
        what: &'static str,
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// Validates an address without binding it, so that a bad configuration is rejected before any port is
/// opened.
///
/// # Errors
/// Returns [`Error::NotLoopback`] for a non-loopback address unless `insecure` is set.
pub fn check(what: &'static str, address: SocketAddr, insecure: bool) -> Result<(), Error> {
    // An IPv4-mapped address such as ::ffff:127.0.0.1 also counts as loopback.
    if insecure || address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    Err(Error::NotLoopback { what, address })
}

/// Binds a listener and returns it with its local address, which differs from `address` if the port is 0.
///
/// # Errors
/// Fails if [`check`] does, or with [`Error::InUse`] or [`Error::Bind`] if binding fails.
pub async fn bind(
    what: &'static str,
    address: SocketAddr,
    insecure: bool,
) -> Result<(TcpListener, SocketAddr), Error> {
    check(what, address, insecure)?;
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => Error::InUse { what, address },
        _ => Error::Bind { what, address, source },
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let local = listener.local_addr().map_err(failed)?;
    Ok((listener, local))
}

/// A Unix socket for local users.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    file: SocketFile,
}

/// A guard that deletes the socket file on drop.
#[derive(Debug)]
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

impl Socket {
    pub fn into_parts(self) -> (UnixListener, SocketFile) {
        (self.listener, self.file)
    }

    /// Binds a socket that every local user can connect to, creating its directory if needed. On failure,
    /// logs the error and returns `None`; clients must then connect another way.
    pub fn bind(path: &Path) -> Option<Socket> {
        match open_socket(path) {
            Ok(listener) => Some(Socket { listener, file: SocketFile(path.to_owned()) }),
            Err(error) => {
                let path = path.display();
                tracing::warn!(%path, %error, "cannot open the local Unix socket; CLI commands will need a token to authenticate");
                None
            }
        }
    }
}

fn open_socket(path: &Path) -> io::Result<UnixListener> {
    if let Some(parent) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(parent)?;
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another server is listening on it"));
    }
    // Remove a stale socket left by a killed server.
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::{Error, Socket, bind, check};

    #[test]
    fn rejects_non_loopback_address_unless_insecure() {
        for address in ["0.0.0.0:7480", "[::]:7480", "192.168.1.4:7480", "[::ffff:10.0.0.1]:7480"] {
            let address = address.parse().unwrap();
            let error = check("clients", address, false).unwrap_err().to_string();
            assert!(error.contains("--insecure") && error.contains("127.0.0.1:7480"), "{error}");
            check("clients", address, true).unwrap();
        }
    }

    #[test]
    fn accepts_all_loopback_forms() {
        for address in ["127.0.0.1:0", "127.4.5.6:1", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            check("clients", address.parse().unwrap(), false).unwrap();
        }
    }

    #[tokio::test]
    async fn replaces_stale_socket_but_not_live_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/server.sock");
        let (listener, file) = Socket::bind(&path).unwrap().into_parts();
        assert!(Socket::bind(&path).is_none());
        drop(listener);
        assert!(path.try_exists().unwrap(), "the file remains, as after a kill");
        let second = Socket::bind(&path).unwrap();
        std::mem::forget(file);
        drop(second);
        assert!(!path.try_exists().unwrap());
    }

    #[tokio::test]
    async fn reports_bound_port_and_address_in_use() {
        let (_kept, address) = bind("clients", "127.0.0.1:0".parse().unwrap(), false).await.unwrap();
        assert_ne!(address.port(), 0);
        let error = bind("agents", address, false).await.unwrap_err();
        assert!(matches!(error, Error::InUse { what: "agents", .. }), "{error}");
    }
}
