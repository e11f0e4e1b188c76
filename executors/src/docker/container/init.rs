//! Installs and configures the init process of a container. Its source is `container-init/main.rs`.
//!
//! The engine's own init signals only the main process and exits with it, which kills all other processes
//! without a grace period.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use berth_shim::SOCKET_IN_SANDBOX;
use berth_shim::record::StopSpec;

const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/container-init"));
const FILE_NAME: &str = "init";
/// The signal that asks the init to stop the task. The init then sends the task's own stop signal.
pub(crate) const STOP_REQUEST: &str = "SIGTERM";

/// Writes the program to `dir`, the directory of the progress socket, which is read-only in the container.
pub(super) fn install(dir: &Path) -> io::Result<()> {
    let file = dir.join(FILE_NAME);
    fs::write(&file, PROGRAM)?;
    [dir, &file].into_iter().try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o755)))
}

/// Returns the entrypoint that starts the container's command under the init. The command's program is the
/// first of `paths` that exists.
pub(super) fn entrypoint(stop: StopSpec, paths: Vec<String>) -> Vec<String> {
    let init = Path::new(SOCKET_IN_SANDBOX).with_file_name(FILE_NAME).display().to_string();
    let scope = if stop.main_only { "main" } else { "all" };
    let options = [init, (stop.signal as i32).to_string(), scope.to_owned()];
    options.into_iter().chain(paths).chain(["--".to_owned()]).collect()
}
