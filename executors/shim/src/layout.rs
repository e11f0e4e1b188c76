//! The paths that the agent, the processes of this crate and their tasks agree on.

use std::path::Path;

/// The task's private directory, relative to the attempt directory. It is owned by the task's user.
pub const TASK_DIR: &str = "task";
/// The task's working directory, relative to the attempt directory.
pub const WORK_DIR: &str = "task/work";
/// The task's temporary directory, relative to the attempt directory. A sandbox mounts it at `/tmp`.
pub const TMP_DIR: &str = "task/tmp";
/// Path of the file that `BERTH_OUTPUT` points to, relative to the attempt directory. The task creates it if
/// it has output.
pub const OUTPUT_FILE: &str = "task/output";
/// Where the agent stages the outputs of upstream tasks, relative to the attempt directory. Each entry is named by its
/// position among the task's files.
pub const INPUTS_DIR: &str = "inputs";
/// A container's writable layer, relative to its attempt directory.
pub const WRITABLE_LAYER_DIR: &str = "writable-layer";
/// The socket's name in the attempt directory.
pub const PROGRESS_SOCKET: &str = "sock";

/// Takes the place of the attempt directory in a sandbox, so that all tasks of a slot have the same paths.
pub const SANDBOX_DIR: &str = "/berth";
pub(crate) const TASK_DIR_IN_SANDBOX: &str = "/berth/task";
pub(crate) const SECRETS_IN_SANDBOX: &str = "/berth/secrets";
/// The path at which a sandbox or a container mounts the working directory of a task that has a project.
pub const PROJECT_IN_SANDBOX: &str = "/berth/files";
/// The mount point of the environment in a sandbox.
pub const VENV_IN_SANDBOX: &str = "/berth/venv";
/// The socket's path inside a sandbox or container.
pub const SOCKET_IN_SANDBOX: &str = "/berth/sock";
/// The search path if the task's environment has no `PATH`.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The subdirectory of a cache entry that holds a complete layer.
pub const LAYER_DIR: &str = "layer";

/// Splits the path of an output file, as the task of the attempt in `dir` knows it, into [`WORK_DIR`] or
/// [`TMP_DIR`] and the rest.
pub fn locate_output<'a>(dir: &Path, path: &'a str) -> (&'static str, &'a str) {
    // Depending on its isolation, the task knows its directories by their paths on the host or in the sandbox.
    let beneath = |root: &Path| Path::new(path).strip_prefix(root).ok().and_then(Path::to_str);
    let in_own = |name| beneath(&dir.join(name)).or_else(|| beneath(&Path::new(SANDBOX_DIR).join(name)));
    let in_tmp = in_own(TMP_DIR).or_else(|| beneath(Path::new("/tmp")));
    let in_work_dir = in_own(WORK_DIR).or_else(|| beneath(Path::new(PROJECT_IN_SANDBOX)));

    match (in_work_dir, in_tmp) {
        (None, Some(relative)) => (TMP_DIR, relative),
        (relative, _) => (WORK_DIR, relative.unwrap_or(path)),
    }
}
