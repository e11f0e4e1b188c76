//! The init process of every container. Its source is `container-init/main.rs`.

use std::path::Path;

use super::Command;
use crate::executor::Launch;

/// The executable.
pub(crate) const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/container-init"));
pub(crate) const PATH_IN_CONTAINER: &str = "/berth/init";

/// Returns the words that precede `command` to run it under the init. The init creates the first of the `markers` if
/// it is asked to stop, and the second when it exits. They may be empty.
pub(crate) fn entrypoint(launch: &Launch, command: &Command, markers: [&Path; 2]) -> Vec<String> {
    let scope = if launch.stop_spec().main_only { "main" } else { "all" };
    let options =
        [PATH_IN_CONTAINER, "supervise", &command.stop_signal.to_string(), scope].map(str::to_owned);
    let paths = markers.into_iter().chain([command.work_dir.as_path()]);
    options.into_iter().chain(paths.map(|path| path.display().to_string())).collect()
}
