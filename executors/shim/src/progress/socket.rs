//! The Unix datagram socket on which a task reports progress (`BERTH_SOCK`). For an `exec` task the shim owns
//! it, so it survives an agent restart. For a container the agent owns it and rebinds it after a restart.
//!
//! No responses are sent, because a sandboxed sender's address resolves to a different socket on the host,
//! possibly a host service.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_mask::Matcher;

use crate::layout::PROGRESS_SOCKET;
use crate::progress::{MarkerScanner, Tracker};

/// Maximum datagram size in bytes.
const DATAGRAM_MAX: usize = 8 << 10;
/// Maximum datagrams read per call, so that a chatty task cannot starve the shim's other work.
const BATCH_MAX: usize = 64;

/// Binds the socket in `dir`, which the task must not be able to write to.
///
/// # Errors
/// Returns an error if the socket cannot be created.
pub fn bind(dir: &Path) -> io::Result<UnixDatagram> {
    let path = dir.join(PROGRESS_SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = UnixDatagram::bind(&path)?;
    // Make the socket world-writable, because the task runs as a different user. Unrelated users cannot
    // access this directory.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o666))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Applies the pending datagrams to `tracker`, dropping invalid ones. `recv` must not block.
pub fn drain_datagrams(recv: impl Fn(&mut [u8]) -> io::Result<usize>, tracker: &mut Tracker) {
    let mut buffer = [0; DATAGRAM_MAX + 1];
    for _ in 0..BATCH_MAX {
        let Ok(length) = recv(&mut buffer) else { break };
        if length <= DATAGRAM_MAX
            && let Ok(text) = std::str::from_utf8(&buffer[..length])
        {
            tracker.receive(text);
        }
    }
}

/// Collects a task's progress updates.
#[derive(Debug)]
pub(crate) struct ProgressSocket {
    /// The attempt's directory.
    dir: PathBuf,
    socket: UnixDatagram,
    scanner: MarkerScanner,
    tracker: Tracker,
}

impl ProgressSocket {
    /// Records the updates from `socket` (see [`bind`]) in the attempt directory, with `secrets` masked.
    pub(crate) fn new(socket: UnixDatagram, dir: &Path, secrets: Arc<Matcher>) -> ProgressSocket {
        let mut tracker = Tracker::default();
        tracker.mask_secrets(secrets);
        ProgressSocket { dir: dir.to_owned(), socket, scanner: MarkerScanner::default(), tracker }
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Applies the pending datagrams, dropping invalid ones.
    pub(crate) fn receive(&mut self) {
        drain_datagrams(|buffer| self.socket.recv(buffer), &mut self.tracker);
    }

    /// Scans the task's output for progress markers.
    pub(crate) fn scan_output(&mut self, output: &[u8]) {
        self.scanner.scan(output).into_iter().for_each(|update| self.tracker.apply(update));
    }

    /// Returns the milliseconds until the progress file is next due to be written.
    pub(crate) fn due_in_ms(&self) -> Option<u64> {
        self.tracker.due_in_ms()
    }

    pub(crate) fn save(&mut self, last: bool) {
        self.tracker.save(&self.dir, last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::progress::Progress;

    #[test]
    fn applies_valid_datagrams_and_ignores_invalid_ones() {
        let dir = tempfile::tempdir().unwrap();
        let mut socket = ProgressSocket::new(bind(dir.path()).unwrap(), dir.path(), Arc::default());
        let task = UnixDatagram::unbound().unwrap();
        task.connect(dir.path().join(PROGRESS_SOCKET)).unwrap();

        let long = [b'x'; DATAGRAM_MAX + 1];
        for datagram in [&b"{\"done\":4}\n{\"total\":9}"[..], b"\xff", b"{", &long, b"READY=1\nSTATUS=up"] {
            task.send(datagram).unwrap();
        }

        socket.receive();
        socket.save(true);
        let progress = Progress::load(dir.path()).unwrap().unwrap();
        assert_eq!((progress.done, progress.total, progress.note.as_str()), (4, Some(9), "up"));
        assert!(Tracker::resume(dir.path()).notified.ready);
    }
}
