//! Runs shell commands. Each has its own process group, so that killing it also kills its descendants.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::error::Error;
use crate::task::shutdown;

/// The shell's exit code for "command not found".
const COMMAND_NOT_FOUND: i32 = 127;
pub(crate) const BASH: &str = "/bin/bash";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Builds a shell command without `pipefail`, so a pipeline succeeds if its last stage does. This suits
/// commands like `curl ... | grep -q ready`, where `grep` terminates `curl` early.
pub(crate) fn plain(command: &str) -> Command {
    shell("sh", &[], command)
}

/// Builds a command with `pipefail`, if bash is available.
pub(crate) fn with_pipefail(command: &str) -> Command {
    // Without `pipefail`, a failed pipeline can pass for a success, so only a missing bash may cause that.
    if matches!(berth_durable::exists(BASH), Ok(false)) {
        return plain(command);
    }
    shell(BASH, &["-o", "pipefail"], command)
}

fn shell(program: &str, options: &[&str], command: &str) -> Command {
    let mut shell = Command::new(program);
    // Use a separate process group, so that all of its processes can be killed.
    shell.args(options).args(["-c", command]).process_group(0);
    shell
}

pub(crate) fn start(mut shell: Command) -> Result<Child, Error> {
    crate::spec::inherited::check_may_run_commands()?;
    shutdown::spawn_with_signals(&mut shell).map_err(|error| Error::from_disk("start a shell", &error))
}

/// Kills a command's process group and reaps the child process.
pub(crate) fn kill(child: &mut Child) {
    if let Ok(group) = i32::try_from(child.id()) {
        let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
    }
    let _ = child.wait();
}

/// Waits for a command to exit. Returns `None` if it exceeded `timeout` and was killed.
///
/// # Errors
/// Returns an error if the command was not found, or shutdown was requested.
pub(crate) fn wait(child: &mut Child, command: &str, timeout: Duration) -> Result<Option<ExitStatus>, Error> {
    let started = Instant::now();
    loop {
        let status = child.try_wait().map_err(|error| Error::from_disk("wait for a command", &error))?;
        if let Some(status) = status {
            return match status.code() {
                Some(COMMAND_NOT_FOUND) => {
                    Err(Error::invalid(format!("`{command}`: command not found on the node")))
                }
                _ => Ok(Some(status)),
            };
        }
        let timed_out = started.elapsed() > timeout;
        if timed_out || shutdown::is_requested() {
            kill(child);
            return if timed_out { Ok(None) } else { Err(Error::stopped()) };
        }
        thread::sleep(POLL_INTERVAL);
    }
}
