//! Runs `ip` and `iptables`, each for a limited time.

use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use berth_shim::DEFAULT_PATH;
use berth_shim::process::Pidfd;
use nix::sys::signal::Signal;

/// How long `ip` or `iptables` may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs a program with this input, and returns its output. The error is a text for people.
pub(super) fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", DEFAULT_PATH).stdout(Stdio::piped()).stderr(Stdio::piped());
    let missing = |error| format!("`{program}` cannot be run ({error}); install iproute2 and iptables");
    let mut child = command.stdin(Stdio::piped()).spawn().map_err(missing)?;
    let handle = i32::try_from(child.id()).map_err(io::Error::other).and_then(Pidfd::of_child);
    let (ended, end) = mpsc::sync_channel(1);
    let input = input.to_owned();
    thread::spawn(move || {
        // A program that does not read its input says why.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        let _ = ended.send(child.wait_with_output());
    });
    let Ok(done) = end.recv_timeout(PATIENCE) else {
        let _ = handle.map(|program| program.signal(Signal::SIGKILL as i32));
        return Err(format!("`{program}` does not end"));
    };
    let done = done.map_err(missing)?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(format!("`{program}` fails: {}", String::from_utf8_lossy(&done.stderr).trim()))
}
