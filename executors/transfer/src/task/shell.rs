//! Runs shell commands. When one exits, all processes that it has started are killed.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::error::Error;
use crate::task::shutdown;

/// With this code a shell says that there is no such program.
const NO_PROGRAM: i32 = 127;
pub(crate) const CAREFUL_SHELL: &str = "/bin/bash";
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A command of which only the last part of a pipe must succeed: `curl ... | grep -q ready` ends `curl` early.
pub(crate) fn plain(command: &str) -> Command {
    shell("sh", &[], command)
}

/// A command of which each part of a pipe must succeed, if there is a shell that knows how.
pub(crate) fn careful(command: &str) -> Command {
    match Path::new(CAREFUL_SHELL).exists() {
        true => shell(CAREFUL_SHELL, &["-o", "pipefail"], command),
        false => plain(command),
    }
}

fn shell(program: &str, options: &[&str], command: &str) -> Command {
    let mut shell = Command::new(program);
    // A group of its own, so that all of it can be ended.
    shell.args(options).args(["-c", command]).process_group(0);
    shell
}

pub(crate) fn start(mut shell: Command) -> Result<Child, Error> {
    shell.spawn().map_err(|error| Error::of_disk("start a shell", &error))
}

/// Ends a command with all that it has started.
pub(crate) fn kill(running: &mut Child) {
    if let Ok(group) = i32::try_from(running.id()) {
        let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
    }
    let _ = running.wait();
}

/// Waits for the end of a command. `None` if it took longer than `most`, and was ended.
///
/// # Errors
/// Its program is not there, or the task is to stop.
pub(crate) fn wait(running: &mut Child, command: &str, most: Duration) -> Result<Option<ExitStatus>, Error> {
    let began = Instant::now();
    loop {
        let ended = running.try_wait().map_err(|error| Error::of_disk("wait for a command", &error))?;
        if let Some(ended) = ended {
            return match ended.code() {
                Some(NO_PROGRAM) => {
                    Err(Error::invalid(format!("`{command}`: the node does not have this program")))
                }
                _ => Ok(Some(ended)),
            };
        }
        let is_late = began.elapsed() > most;
        if is_late || shutdown::is_asked() {
            kill(running);
            return if is_late { Ok(None) } else { Err(Error::stopped()) };
        }
        thread::sleep(LOOK_EVERY);
    }
}
