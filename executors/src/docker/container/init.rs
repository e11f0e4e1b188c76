//! Installs and configures the init process of a container. Its source is `container-init/main.rs`.
//!
//! The engine's own init signals only the main process and exits with it, which kills all other processes
//! without a grace period.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use berth_shim::TASK_DIR;
use berth_shim::fault::if_available;

use super::permissions::{Writable, progress_dir};
use crate::container::Command;
use crate::container::init::{self, PATH_IN_CONTAINER, PROGRAM};
use crate::executor::Launch;

const FILE_NAME: &str = "init";
/// The signal that asks the init to stop the task. The init then sends the task's own stop signal.
pub(crate) const STOP_REQUEST: &str = "SIGTERM";
/// Makes the init keep new files from being world-readable.
pub(super) const SHARES_FILES: &str = "BERTH_SHARES_FILES=1";
const GATE: &str = "start";
/// The gate's name until it is opened.
const CLOSED_GATE: &str = "start.closed";
const STOPPED_MARKER: &str = ".stopped";
const EXITED_MARKER: &str = ".exited";

/// How the init ended, according to its markers. They are in the task's own directory, so a task can forge
/// them, which affects only how its own result is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// A process outside the container asked the init to stop.
    Stopped,
    /// The task exited without such a request.
    Exited,
    /// The init was killed, or the engine has lost track of it.
    Unknown,
}

impl Ending {
    /// Reads the markers of the attempt in `dir`.
    pub(crate) fn of(dir: &Path) -> io::Result<Ending> {
        let look_up = |marker: &str| if_available(dir.join(TASK_DIR).join(marker).symlink_metadata());
        Ok(if look_up(STOPPED_MARKER)?.is_some() {
            Ending::Stopped
        } else if look_up(EXITED_MARKER)?.is_some() {
            Ending::Exited
        } else {
            Ending::Unknown
        })
    }
}

/// Writes the program to `dir`, the directory of the progress socket, which is read-only in the container.
pub(super) fn install(dir: &Path) -> io::Result<()> {
    let file = dir.join(FILE_NAME);
    fs::write(&file, PROGRAM)?;
    [dir, &file].into_iter().try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o755)))
}

/// Ensures, without the engine's help, that the container of the attempt in `dir` can no longer start its
/// task. Returns `false` if the init is running, because the kernel then refuses to truncate it (`ETXTBSY`).
/// Also returns `false` if the init has already run, because the attempt then has a result.
pub(crate) fn revoke(dir: &Path) -> bool {
    File::create(progress_dir(dir).join(FILE_NAME)).is_ok() && matches!(Ending::of(dir), Ok(Ending::Unknown))
}

/// Returns the entrypoint that starts the container's command under the init.
pub(super) fn entrypoint(launch: &Launch, command: &Command, dirs: &Writable) -> Vec<String> {
    let [stopped, exited] = [STOPPED_MARKER, EXITED_MARKER].map(|marker| dirs.private_dir().join(marker));
    init::entrypoint(launch, command, [&stopped, &exited])
}

pub(crate) fn is_marker(path: &Path) -> bool {
    [STOPPED_MARKER, EXITED_MARKER].iter().any(|marker| path.ends_with(Path::new(TASK_DIR).join(marker)))
}

/// Wraps `command` so that it runs in the working directory of the container with this `entrypoint`.
pub(crate) fn in_work_dir(entrypoint: &[String], command: Vec<String>) -> Vec<String> {
    if command.is_empty() {
        return command;
    }
    let Some(work_dir) = entrypoint.last() else { return command };

    let prefix = [PATH_IN_CONTAINER.to_owned(), "enter".to_owned(), work_dir.clone()];
    prefix.into_iter().chain(command).collect()
}

/// Returns the environment variable that makes the init wait for [`open_gate`].
pub(super) fn gate_variable() -> String {
    format!("BERTH_START_GATE={}", Path::new(PATH_IN_CONTAINER).with_file_name(GATE).display())
}

/// Removes the gate of an earlier container of the attempt in `dir`, and creates a closed one if the next `is_gated`.
pub(super) fn reset_gate(dir: &Path, is_gated: bool) -> io::Result<()> {
    let dir = progress_dir(dir);
    for name in [GATE, CLOSED_GATE] {
        berth_durable::if_exists(fs::remove_file(dir.join(name)))?;
    }

    if is_gated {
        File::create(dir.join(CLOSED_GATE))?;
    }
    Ok(())
}

/// Lets the init of the attempt in `dir` start its task.
pub(super) fn open_gate(dir: &Path) -> io::Result<()> {
    let dir = progress_dir(dir);
    fs::rename(dir.join(CLOSED_GATE), dir.join(GATE))
}

/// Returns true if the container of the attempt in `dir` has a gate that was never opened, so that its command has not run.
pub(crate) fn is_gate_closed(dir: &Path) -> io::Result<bool> {
    berth_durable::exists(progress_dir(dir).join(CLOSED_GATE))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::path::PathBuf;
    use std::process::{Command, Output, Stdio};

    use super::*;

    /// Installs the init with `cp`. Writing it here could leak the descriptor into another test's child, which
    /// would make the file busy.
    fn installed(dir: &Path) -> PathBuf {
        fs::create_dir(progress_dir(dir)).unwrap();
        let file = progress_dir(dir).join(FILE_NAME);
        let built = concat!(env!("OUT_DIR"), "/container-init");
        assert!(Command::new("cp").arg(built).arg(&file).status().unwrap().success());
        file
    }

    #[test]
    fn enters_the_working_directory_and_searches_the_path() {
        let home = tempfile::tempdir().unwrap();
        let init = installed(home.path());
        let dir = home.path().join("new/dir");
        let enter = |dir: &Path, command: &[&str]| -> Output {
            Command::new(&init)
                .arg("enter")
                .arg(dir)
                .args(command)
                .env("PATH", "/absent::/bin")
                .env("BERTH_SHARES_FILES", "1")
                .output()
                .unwrap()
        };

        let script = "echo 'pwd; echo $1' > greet; chmod +x greet; touch plain";
        assert!(enter(&dir, &["sh", "-c", script]).status.success());
        assert_eq!(enter(&dir, &["./greet", "a"]).stdout, format!("{}\na\n", dir.display()).into_bytes());
        assert_eq!(enter(&dir, &["sh", "-c", "umask"]).stdout, b"0027\n");

        // As in a shell, 127 means that the command was not found, and 126 that it cannot be executed.
        assert_eq!(enter(&dir, &["greet"]).status.code(), Some(127));
        assert_eq!(enter(&dir, &[&"x".repeat(5_000)]).status.code(), Some(127));
        assert_eq!(enter(&dir, &["./plain"]).status.code(), Some(126));

        let failed = enter(&dir.join("plain"), &["sh"]);
        assert!(String::from_utf8_lossy(&failed.stderr).contains("plain: not a directory"), "{failed:?}");
    }

    #[test]
    fn replaces_placeholders_with_secret_variables() {
        let home = tempfile::tempdir().unwrap();
        let init = installed(home.path());
        let file = home.path().join("environment");
        let run = || {
            let mut command = Command::new(&init);
            command.args(["enter", "/", "/bin/sh", "-c", "echo \"$A|$AB|$B\""]);
            command
                .envs([("A", ""), ("AB", "kept"), ("B", "")])
                .env("BERTH_SECRET_ENV", &file)
                .output()
                .unwrap()
        };
        assert_eq!(run().status.code(), Some(126));
        fs::write(&file, "A=x=y\0B=two\nlines\0").unwrap();
        assert_eq!(run().stdout, b"x=y|kept|two\nlines\n");
    }

    #[test]
    fn can_be_revoked_only_while_it_is_not_running() {
        let home = tempfile::tempdir().unwrap();
        let init = installed(home.path());
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--fork"]).arg(&init);
        command.args(["supervise", "15", "all", "", "", "/", "/bin/sh", "-c", "echo; read line"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // Nothing is printed on hosts that disable user namespaces.
        if child.stdout.take().unwrap().read_exact(&mut [0]).is_ok() {
            assert!(!revoke(home.path()));
        }
        child.wait().unwrap();
        assert!(revoke(home.path()));
        assert_eq!(fs::metadata(init).unwrap().len(), 0);
    }

    #[test]
    fn gate_is_closed_only_from_the_start_of_a_gated_container_until_it_is_opened() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        fs::create_dir(progress_dir(dir)).unwrap();
        let gate = progress_dir(dir).join(GATE);
        let state = || (is_gate_closed(dir).unwrap(), berth_durable::exists(&gate).unwrap());

        reset_gate(dir, true).unwrap();
        assert_eq!(state(), (true, false));
        open_gate(dir).unwrap();
        assert_eq!(state(), (false, true));

        // A service restarts in the same directory.
        reset_gate(dir, true).unwrap();
        assert_eq!(state(), (true, false));
        reset_gate(dir, false).unwrap();
        assert_eq!(state(), (false, false));
    }

    #[test]
    fn cannot_be_revoked_after_it_has_run() {
        for marker in [STOPPED_MARKER, EXITED_MARKER] {
            let home = tempfile::tempdir().unwrap();
            installed(home.path());
            fs::create_dir_all(home.path().join(TASK_DIR).join(marker)).unwrap();
            assert!(!revoke(home.path()), "{marker}");
        }
    }
}
