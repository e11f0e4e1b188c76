//! The Unix datagram socket on which a task reports progress: `BERTH_SOCK`. A shim owns it, so it survives an agent restart.
//! For a container the agent owns it, and binds it again after a restart.
//!
//! Nobody gets an answer: the address of a sender in a sandbox names something else out here, and perhaps a service of the
//! machine.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use crate::launch::secrets::Values;
use crate::progress::{Marks, Said, Tracker};

/// The socket in the attempt's directory.
pub const PROGRESS_SOCKET: &str = "sock";
/// Where a task in a sandbox or a container sees it.
pub const SOCKET_IN_SANDBOX: &str = "/berth/sock";
/// The longest datagram, in bytes.
const DATAGRAM_MAX: usize = 8 << 10;
/// The most datagrams that are taken at a time, so that a task that says too much cannot keep its shim from its other work.
const AT_ONCE: usize = 64;

/// Listens in a directory to which the task cannot write.
///
/// # Errors
/// There can be no socket.
pub fn bind(dir: &Path) -> io::Result<UnixDatagram> {
    let path = dir.join(PROGRESS_SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = UnixDatagram::bind(&path)?;
    // The task has another user. Nobody else comes as far as this directory.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o666))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Takes what was said. `next` receives a datagram without waiting. What makes no sense is dropped.
pub fn hear(next: impl Fn(&mut [u8]) -> io::Result<usize>, tracker: &mut Tracker) {
    let mut buffer = [0; DATAGRAM_MAX + 1];
    for _ in 0..AT_ONCE {
        let Ok(length) = next(&mut buffer) else { break };
        let text = std::str::from_utf8(&buffer[..length]).ok().filter(|_| length <= DATAGRAM_MAX);
        let said = text.and_then(|text| Said::parse(text).ok());
        said.into_iter().flatten().for_each(|said| tracker.take(said));
    }
}

/// Hears what a task says of its progress.
#[derive(Debug)]
pub(crate) struct ProgressSocket {
    /// The attempt's directory.
    dir: PathBuf,
    socket: UnixDatagram,
    marks: Marks,
    tracker: Tracker,
}

impl ProgressSocket {
    /// Notes in the attempt's directory what is said at a socket from [`bind`]. Nobody will be shown the `secrets`.
    pub(crate) fn new(socket: UnixDatagram, dir: &Path, secrets: Values) -> ProgressSocket {
        let mut tracker = Tracker::default();
        tracker.hide(secrets);
        ProgressSocket { dir: dir.to_owned(), socket, marks: Marks::default(), tracker }
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Takes what was said. What makes no sense is dropped.
    pub(crate) fn listen(&mut self) {
        hear(|buffer| self.socket.recv(buffer), &mut self.tracker);
    }

    /// Looks for progress in the output of the task.
    pub(crate) fn scan_output(&mut self, output: &[u8]) {
        self.marks.find(output).into_iter().for_each(|said| self.tracker.take(said));
    }

    /// How long the record can wait until it is written, in milliseconds.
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
    fn what_makes_sense_is_kept_and_the_rest_does_no_harm() {
        let dir = tempfile::tempdir().unwrap();
        let mut socket = ProgressSocket::new(bind(dir.path()).unwrap(), dir.path(), Values::default());
        let task = UnixDatagram::unbound().unwrap();
        task.connect(dir.path().join(PROGRESS_SOCKET)).unwrap();
        let long = [b'x'; DATAGRAM_MAX + 1];
        for datagram in [&b"{\"done\":4}\n{\"total\":9}"[..], b"\xff", b"{", &long, b"READY=1\nSTATUS=up"] {
            task.send(datagram).unwrap();
        }
        socket.listen();
        socket.save(true);
        let said = Progress::of_attempt(dir.path()).unwrap();
        assert_eq!((said.done, said.total, said.note.as_str()), (4, Some(9), "up"));
    }
}
