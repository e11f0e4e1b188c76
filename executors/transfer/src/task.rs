//! The environment of this program when it runs as a task: sandbox mounts, the progress socket, child processes and
//! shutdown.

pub mod progress;
pub mod shutdown;
pub(crate) mod shell;

use std::path::Path;

/// Where a task in a sandbox says how far it is.
const SOCKET_IN_SANDBOX: &str = "/berth/sock";

/// The mount that a path is on; `None` outside of a sandbox, and for places in stores. `/` and `/tmp` are the task's own
/// and show nothing of the node.
pub(crate) fn mount_of(place: &str) -> Option<String> {
    std::env::var("BERTH_SOCK").ok().filter(|socket| socket == SOCKET_IN_SANDBOX)?;
    let path = Path::new(place.strip_prefix("file://").unwrap_or(place));
    let there = path.ancestors().find_map(|above| above.canonicalize().ok())?;
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let points = mounts.lines().filter_map(|line| Some(line.split(' ').nth(4)?.replace("\\040", " ")));
    points.filter(|point| there.starts_with(point)).max_by_key(String::len)
}
