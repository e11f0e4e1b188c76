//! Server processes that live as long as a test.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const TIMEOUT: Duration = Duration::from_secs(180);
/// MariaDB keeps returning a cached list of transactions if it is polled faster than this.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Polls until `probe` returns a value.
pub(crate) fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        if let Some(found) = probe() {
            return Ok(found);
        }
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for {what}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// A server process, which is stopped on drop.
pub(crate) struct Server {
    pub(crate) port: u16,
    child: Child,
    stop: Signal,
}

impl Server {
    /// Starts a server and waits until it listens on `port`. If it exits instead, the error contains its log.
    pub(crate) fn start(command: &mut Command, port: u16, log: &Path, stop: Signal) -> Result<Server> {
        let output = File::create(log)?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        let mut server = Server { port, child, stop };

        // The outer `Some` ends the wait. It holds the exit status, or `None` if the server is listening.
        let exit_status = wait_for("the server", || match server.child.try_wait() {
            Ok(Some(status)) => Some(Some(status)),
            _ => TcpStream::connect(("127.0.0.1", port)).ok().map(|_| None),
        })?;
        if let Some(status) = exit_status {
            bail!("{command:?} ended with {status}:\n{}", fs::read_to_string(log)?);
        }
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The ID of a process that has been waited for may belong to another one by now.
        if let (Ok(None), Ok(pid)) = (self.child.try_wait(), i32::try_from(self.child.id())) {
            let _ = kill(Pid::from_raw(pid), self.stop);
            let _ = self.child.wait();
        }
    }
}
