//! Connections that an ancestor of the task's tenant has shared (`docs/design/secrets.md#shared-connections`).
//!
//! The task's author chooses what this process reads and where it writes, and must not obtain their credentials. Each
//! arrives in a FIFO, which [`load`] empties before any location is opened. From then on it is only in memory.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::OnceLock;

use berth_transfer_spec::connection::INHERITED_EXTENSION;
use nix::sys::prctl;

use super::Connection;
use crate::error::{Error, Kind};

/// What [`load`] has taken out of the spec's directory, which cannot be read a second time.
static CONNECTIONS: OnceLock<BTreeMap<String, Connection>> = OnceLock::new();

/// Moves the inherited connections in `dir` into this process's memory, and closes that to debuggers and core dumps.
///
/// # Errors
/// Returns an error if one cannot be read or removed. The task must then not run.
pub fn load(dir: &Path) -> Result<(), Error> {
    let failed = |error: io::Error| Error::from_disk("load a shared connection", &error);
    let mut connections = BTreeMap::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_none_or(|extension| extension != INHERITED_EXTENSION) {
            continue;
        }

        prctl::set_dumpable(false).map_err(|errno| failed(errno.into()))?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        connections.insert(name, Connection::parse(&take(&path).map_err(failed)?));
    }

    CONNECTIONS.get_or_init(|| connections);
    Ok(())
}

fn take(path: &Path) -> io::Result<String> {
    let mut fifo = OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    let mut bytes = Vec::new();

    // The writer has written everything, and keeps its end open.
    match fifo.read_to_end(&mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock && !bytes.is_empty() => {}
        Err(error) => return Err(error),
        Ok(_) => {
            return Err(io::Error::other("it could be read again; install the same release as the agent"));
        }
    }

    fs::remove_file(path)?;
    String::from_utf8(bytes).map_err(|_| io::ErrorKind::InvalidData.into())
}

pub(super) fn get(name: &str) -> Option<Connection> {
    CONNECTIONS.get()?.get(name).cloned()
}

/// Returns true if this process holds a credential that the task's author must not obtain.
pub(crate) fn is_any_loaded() -> bool {
    CONNECTIONS.get().is_some_and(|connections| !connections.is_empty())
}

/// Fails if this process must not start a command of the task's author, which could attach to a connector.
pub(crate) fn check_may_run_commands() -> Result<(), Error> {
    if is_any_loaded() {
        let message =
            "cannot run a command in a task that uses a shared connection; run it in a task of its own";
        return Err(Error::new(Kind::AccessDenied, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use nix::sys::stat::Mode;

    use super::*;

    #[test]
    fn credential_can_be_read_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let (fifo, link) = (dir.path().join("1"), dir.path().join("crm.inherited"));
        nix::unistd::mkfifo(&fifo, Mode::S_IRWXU).unwrap();
        std::os::unix::fs::symlink(&fifo, &link).unwrap();
        let mut writer = OpenOptions::new().read(true).write(true).open(&fifo).unwrap();
        writer.write_all(b"kind=pg\n\nhunter2").unwrap();

        assert_eq!(take(&link).unwrap(), "kind=pg\n\nhunter2");
        assert!(!link.is_symlink());
        assert_eq!(take(&fifo).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn regular_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "kind=pg\n\nhunter2").unwrap();
        assert!(take(file.path()).unwrap_err().to_string().contains("could be read again"));
    }
}
