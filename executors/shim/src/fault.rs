//! Decides whose fault a failure is, and which failed reads are repeated (`docs/design/agent.md`).
//!
//! An error such as `ENOENT` or `EPERM` is an answer: the file is missing, or the host denies the feature. An error
//! such as `EIO` or `EMFILE` answers nothing, and the same call may succeed a moment later. The second kind is called
//! a *node error*, and only [`is_node_error`] tells the two apart.

use std::error::Error;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::errno::Errno;
use serde::{Deserialize, Serialize};

/// How long a read is repeated after node errors. A failed start is repeated for about as long.
pub const RETRY_PERIOD: Duration = Duration::from_secs(30);
/// Takes the place of [`RETRY_PERIOD`] on a thread that serves other attempts too.
const BRIEF_RETRY_PERIOD: Duration = Duration::from_secs(1);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// The errors of a disk or a network file system that has failed, and of a host that has run out of something.
const NODE_ERRORS: [Errno; 15] = [
    Errno::EAGAIN,
    Errno::EBADMSG,
    Errno::EDQUOT,
    Errno::EHOSTDOWN,
    Errno::EINTR,
    Errno::EIO,
    Errno::EMFILE,
    Errno::ENFILE,
    Errno::ENOBUFS,
    Errno::ENOMEM,
    Errno::ENOSPC,
    Errno::ENOTCONN,
    Errno::EREMOTEIO,
    Errno::ESTALE,
    Errno::EUCLEAN,
];

/// The source of a start failure, as [`blame`] decides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum FailureSource {
    /// The task is invalid and would fail on any node.
    #[default]
    #[serde(rename = "Task")]
    Task,
    /// The node may lack something that every task needs. The agent finds out with a self-test.
    #[serde(rename = "Node")]
    Node,
    /// This node lacks something that the task needs, such as its binary. Another node may have it.
    #[serde(rename = "MissingProgram")]
    MissingProgram,
    /// The agent exited before the task started.
    #[serde(rename = "AgentRestart")]
    AgentRestart,
}

/// Decides whose fault a failed start is. `suspect` is whom the failed step points to, such as the task for a step
/// that follows the task's paths. A node error is the node's fault at every step.
pub fn blame(error: &(dyn Error + 'static), suspect: FailureSource) -> FailureSource {
    if is_node_error(error) { FailureSource::Node } else { suspect }
}

/// Returns whom an error points to that arose from writing a task's files or unpacking its upload.
pub fn suspect_for_files(error: &io::Error) -> FailureSource {
    match errno_of(error) {
        None if error.kind() == io::ErrorKind::InvalidData => FailureSource::Task,
        // The paths are invalid or conflict with each other.
        Some(
            Errno::EEXIST
            | Errno::ENOTDIR
            | Errno::EISDIR
            | Errno::ENAMETOOLONG
            | Errno::EINVAL
            | Errno::ELOOP,
        ) => FailureSource::Task,
        _ => FailureSource::Node,
    }
}

/// Returns true if an error was caused by a system call that failed for want of a working disk or of a resource.
pub fn is_node_error(error: &(dyn Error + 'static)) -> bool {
    errno_of(error).is_some_and(|errno| NODE_ERRORS.contains(&errno))
}

/// Returns the number of the failed system call among an error and its causes.
pub fn errno_of(error: &(dyn Error + 'static)) -> Option<Errno> {
    if let Some(errno) = error.downcast_ref::<Errno>() {
        return Some(*errno);
    }
    let Some(error) = error.downcast_ref::<io::Error>() else { return errno_of(error.source()?) };

    // The `source` of an `io::Error` skips the error that it wraps.
    match error.get_ref() {
        Some(wrapped) => errno_of(wrapped),
        None => error.raw_os_error().map(Errno::from_raw),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{context}: {source}")]
struct WithContext {
    context: String,
    source: io::Error,
}

/// Puts `context` before an error's message. Unlike a formatted message, the result still has its cause.
pub fn with_context(context: impl Into<String>, source: io::Error) -> io::Error {
    io::Error::new(source.kind(), WithContext { context: context.into(), source })
}

/// Turns the result of using an optional feature into `None` if the host lacks or denies that feature.
///
/// # Errors
/// Returns a node error, because it says nothing about the feature.
pub fn if_available<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if is_node_error(&error) => Err(error),
        result => Ok(result.ok()),
    }
}

/// Like [`berth_durable::if_exists`], but also returns `None` for a path that this process may not or cannot follow.
///
/// # Errors
/// Returns every other error.
pub fn if_visible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match berth_durable::if_exists(result) {
        Err(error) if matches!(errno_of(&error), Some(Errno::EACCES | Errno::EPERM | Errno::ELOOP)) => {
            Ok(None)
        }
        result => result,
    }
}

/// Like [`fs::create_dir_all`], which takes a directory that it cannot examine for a file that is in the way.
pub(crate) fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    match fs::create_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            for dir in path.ancestors() {
                if_available(fs::metadata(dir))?;
            }
            fs::create_dir_all(path)
        }
        result => result,
    }
}

/// Calls `read` until it returns anything but a node error, for up to [`RETRY_PERIOD`]. Blocks.
///
/// This is not for fsync(2), which reports a lost write only once.
///
/// # Errors
/// Returns the last error.
pub fn retry<T, E: Error + 'static>(read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    retry_for(RETRY_PERIOD, read)
}

/// Like [`retry`], for a thread on which other attempts depend.
///
/// # Errors
/// Returns the last error.
pub fn retry_briefly<T, E: Error + 'static>(read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    retry_for(BRIEF_RETRY_PERIOD, read)
}

fn retry_for<T, E: Error + 'static>(
    period: Duration,
    mut read: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let mut first_failure = None;
    let mut delay = RETRY_DELAY_MIN;
    loop {
        let error = match read() {
            Err(error) if is_node_error(&error) => error,
            result => return result,
        };
        if first_failure.get_or_insert_with(Instant::now).elapsed() >= period {
            return Err(error);
        }

        thread::sleep(delay);
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_error_is_the_nodes_fault_however_it_is_wrapped() {
        let wrapped =
            |errno: Errno| with_context("outer", io::Error::other(with_context("inner", errno.into())));
        for suspect in [FailureSource::Task, FailureSource::MissingProgram] {
            for errno in [Errno::EIO, Errno::EMFILE, Errno::ENOMEM, Errno::ENOSPC] {
                assert_eq!(blame(&errno, suspect), FailureSource::Node);
                assert_eq!(blame(&wrapped(errno), suspect), FailureSource::Node);
            }
            for errno in [Errno::ENOENT, Errno::ELOOP, Errno::EACCES] {
                assert_eq!(blame(&wrapped(errno), suspect), suspect);
            }
            assert_eq!(blame(&io::Error::other("Input/output error"), suspect), suspect);
        }
    }

    #[test]
    fn only_an_answer_means_that_something_is_absent() {
        let failed = |errno: Errno| Err::<(), _>(io::Error::from(errno));
        for errno in [Errno::ENOENT, Errno::EACCES, Errno::EPERM] {
            assert_eq!(if_visible(failed(errno)).unwrap(), None);
            assert_eq!(if_available(failed(errno)).unwrap(), None);
        }
        for errno in [Errno::EIO, Errno::EMFILE, Errno::ENOMEM] {
            assert!(if_visible(failed(errno)).is_err() && if_available(failed(errno)).is_err());
        }
        assert_eq!(if_available(failed(Errno::ENOSYS)).unwrap(), None);
    }

    #[test]
    fn only_node_errors_are_retried_and_not_forever() {
        let mut results = [Err(Errno::EIO), Err(Errno::EMFILE), Err(Errno::ENOENT), Ok(())].into_iter();
        assert_eq!(retry(|| results.next().unwrap()), Err(Errno::ENOENT));
        assert_eq!(retry_for(RETRY_DELAY_MIN, || Err::<(), _>(Errno::EIO)), Err(Errno::EIO));
    }
}
