//! Opens listeners. Where nothing is encrypted, only loopback addresses are served, unless the operator declares the
//! network as trusted.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tokio::net::{TcpListener, UnixListener};

/// Why a listener was not opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Other machines can reach the address, and `insecure` was not given.
    #[error(
        "refusing to listen on {address} for {what}: other machines could reach it, and nothing is encrypted there. Use a \
         loopback address such as 127.0.0.1:{}, or give --insecure if every machine that can reach {address} may control \
         this cluster",
        address.port()
    )]
    NotLoopback {
        /// What the listener serves, in words for the user.
        what: &'static str,
        address: SocketAddr,
    },
    #[error(
        "cannot listen on {address} for {what}: the address is in use. Stop the process that has it, or choose another port (port 0 takes any free one)"
    )]
    InUse { what: &'static str, address: SocketAddr },
    /// The system refused the address for another reason.
    #[error("cannot listen on {address} for {what}")]
    Bind {
        what: &'static str,
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// Checks an address without opening it, so that a wrong configuration is refused before any port opens.
///
/// # Errors
/// [`Error::NotLoopback`] when `address` is not a loopback address and `insecure` is false.
pub fn check(what: &'static str, address: SocketAddr, insecure: bool) -> Result<(), Error> {
    // An IPv4 loopback address written as IPv6 (::ffff:127.0.0.1) is also a loopback address.
    if insecure || address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    Err(Error::NotLoopback { what, address })
}

/// Opens a listener. Returns it with its real address, which differs from `address` if the port is 0.
///
/// # Errors
/// Those of [`check`], and [`Error::InUse`] or [`Error::Bind`] when the system refuses.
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
    let real = listener.local_addr().map_err(failed)?;
    Ok((listener, real))
}

/// A socket for the users of this machine.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    file: SocketFile,
}

/// The file of a socket. It is removed when this value is dropped.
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

    /// Opens the socket, and makes the directory for it. Every user can connect. If that fails, the reason is logged, and
    /// commands need another way to the server.
    pub fn bind(path: &Path) -> Option<Socket> {
        match open_socket(path) {
            Ok(listener) => Some(Socket { listener, file: SocketFile(path.to_owned()) }),
            Err(error) => {
                let path = path.display();
                tracing::warn!(%path, %error, "no socket for the users of this machine: commands need a token");
                None
            }
        }
    }
}

fn open_socket(path: &Path) -> io::Result<UnixListener> {
    if let Some(above) = path.parent().filter(|above| !above.exists()) {
        DirBuilder::new().recursive(true).mode(0o755).create(above)?;
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another server has it"));
    }
    // A server that was killed leaves it behind.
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
    fn an_address_others_can_reach_is_refused_and_the_way_out_is_named() {
        for address in ["0.0.0.0:7480", "[::]:7480", "192.168.1.4:7480", "[::ffff:10.0.0.1]:7480"] {
            let address = address.parse().unwrap();
            let error = check("clients", address, false).unwrap_err().to_string();
            assert!(error.contains("--insecure") && error.contains("127.0.0.1:7480"), "{error}");
            check("clients", address, true).unwrap();
        }
    }

    #[test]
    fn loopback_in_any_spelling_is_served() {
        for address in ["127.0.0.1:0", "127.4.5.6:1", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            check("clients", address.parse().unwrap(), false).unwrap();
        }
    }

    #[tokio::test]
    async fn a_socket_that_is_left_behind_is_replaced_and_one_in_use_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/server.sock");
        let (listener, file) = Socket::bind(&path).unwrap().into_parts();
        assert!(Socket::bind(&path).is_none());
        drop(listener);
        assert!(path.exists(), "as after a kill");
        let second = Socket::bind(&path).unwrap();
        std::mem::forget(file);
        drop(second);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn port_zero_tells_the_real_port_and_a_taken_one_says_so() {
        let (_kept, address) = bind("clients", "127.0.0.1:0".parse().unwrap(), false).await.unwrap();
        assert_ne!(address.port(), 0);
        let error = bind("agents", address, false).await.unwrap_err();
        assert!(matches!(error, Error::InUse { what: "agents", .. }), "{error}");
    }
}
