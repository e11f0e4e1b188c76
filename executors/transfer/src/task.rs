//! The environment of this binary when it runs as a task: sandbox mounts, the progress socket, child
//! processes and shutdown.

pub mod progress;
pub mod shutdown;
mod rate_limit;
pub(crate) mod shell;

use std::fs;
use std::path::Path;

pub(crate) use rate_limit::RateLimiter;

use crate::error::{Error, Kind, Origin, if_visible};

/// Path of the progress socket inside a sandbox.
const SOCKET_IN_SANDBOX: &str = "/berth/sock";

/// Returns a key that all attempts of this task in this run share, or `None` outside a run.
pub(crate) fn run_key() -> Option<String> {
    Some(format!("{}/{}", array_key()?, std::env::var("BERTH_TASK_INDEX").unwrap_or_default()))
}

/// Like [`run_key`], but also for `berth cp` in the script of a task.
pub(crate) fn caller_key() -> Option<String> {
    run_key().or_else(|| std::env::var(berth_transfer_spec::provenance::CALLER_RUN).ok())
}

/// Returns the key under which a database records that this task has committed. Retries share it, whereas each
/// `rerun` (`berth run retry --from`) has its own, and therefore commits again.
pub(crate) fn receipt_key(rerun: u64) -> Option<String> {
    run_key().map(|key| if rerun == 0 { key } else { format!("{key}/{rerun}") })
}

/// Like [`run_key`], but shared by all tasks of an array.
pub(crate) fn array_key() -> Option<String> {
    let variable = |name: &str| std::env::var(name).ok();
    Some(format!("{}/{}", variable("BERTH_RUN_ID")?, variable("BERTH_TASK").unwrap_or_default()))
}

/// Returns a key that this task has in all runs of its job, or `None` outside a run.
pub(crate) fn task_key() -> Option<String> {
    let parts = ["BERTH_TENANT", "BERTH_JOB", "BERTH_TASK", "BERTH_TASK_INDEX"];
    run_key().map(|_| parts.map(|name| std::env::var(name).unwrap_or_default()).join("/"))
}

/// Returns the number of this attempt, starting at 1, or `None` outside a run.
pub(crate) fn attempt() -> Option<u32> {
    std::env::var("BERTH_ATTEMPT").ok()?.parse().ok()
}

/// Returns the name of this node, or outside a task that of the machine. A sandbox has a hostname of its own.
pub(crate) fn host_name() -> std::io::Result<Option<String>> {
    let name = std::env::var("BERTH_NODE").or_else(|_| fs::read_to_string("/proc/sys/kernel/hostname"));
    Ok(if_visible(name)?.map(|name| name.trim().to_owned()))
}

/// Returns the sandbox mount point that contains a local path. Returns `None` if the process is not in a
/// sandbox or the location is a store URL. The `/` and `/tmp` mounts are private to the task and expose none
/// of the node's files.
pub(crate) fn mount_of(location: &str) -> Result<Option<String>, Error> {
    if !std::env::var("BERTH_SOCK").is_ok_and(|socket| socket == SOCKET_IN_SANDBOX) {
        return Ok(None);
    }

    let failed = |error: std::io::Error| Error::from_disk("look up the task's mounts", &error);
    let path = Path::new(location.strip_prefix("file://").unwrap_or(location));
    let existing = path.ancestors().find_map(|ancestor| if_visible(ancestor.canonicalize()).transpose());
    let Some(existing) = existing.transpose().map_err(failed)? else { return Ok(None) };

    let mounts = if_visible(fs::read_to_string("/proc/self/mountinfo")).map_err(failed)?.unwrap_or_default();
    let points = mounts.lines().filter_map(|line| Some(line.split(' ').nth(4)?.replace("\\040", " ")));
    Ok(points.filter(|point| existing.starts_with(point)).max_by_key(String::len))
}

/// Returns a suffix for an error that the task's sandbox may have caused, or `None` outside a task.
pub fn sandbox_hint(spec_dir: &Path, error: &Error) -> Option<&'static str> {
    std::env::var_os("BERTH_TASK")?;
    match (error.kind, error.origin) {
        (Kind::NotFound | Kind::AccessDenied, Origin::FileSystem) => Some(
            " (a task can access only the paths listed in its node's policy: `host_paths` for reading \
             and `writable_paths` for writing; `berth dev` shares the directory it was started in)",
        ),
        (Kind::Unavailable, Origin::Other) if names_loopback_address(spec_dir) => {
            Some(" (a task usually has a private loopback interface; set `network: host` to use the node's)")
        }
        _ => None,
    }
}

/// Returns `true` if the spec or one of its connections contains a loopback address.
fn names_loopback_address(spec_dir: &Path) -> bool {
    let Ok(files) = fs::read_dir(spec_dir) else { return false };
    let mut texts = files.flatten().filter_map(|file| fs::read_to_string(file.path()).ok());
    texts.any(|text| ["127.0.0.1", "localhost", "[::1]"].iter().any(|address| text.contains(address)))
}
