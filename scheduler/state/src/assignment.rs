//! Builds the assignment for an attempt from the state: renders templates and collects the environment, files and limits.

mod transfer;
mod context;
mod syntax;
#[cfg(test)]
mod tests;

use berth_types::assignment::{Assignment, Intent};
use berth_types::id::AttemptHandle;
use berth_types::model::AttemptState;
use berth_types::time::Timestamp;

use crate::{State, outputs};
use context::LaunchContext;

/// Maximum number of processes and threads per attempt.
pub const PIDS_MAX: u64 = 512;
/// Maximum length in bytes of an argument or environment variable after task outputs have been substituted
/// into it. Linux rejects longer ones.
pub const TEXT_BYTES_MAX: usize = 128 * 1024;
/// Maximum total size in bytes of an assignment's strings that have task outputs substituted into them.
pub const ASSIGNMENT_BYTES_MAX: usize = 1024 * 1024;

/// The reason an assignment cannot be built. The attempt then fails with `EndReason::StartFailed` and this
/// message. Building cannot fail for a live attempt that uses no outputs, parameters or uploads, unless
/// `berth-transfer` runs it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the attempt has already finished")]
    Over,
    #[error(transparent)]
    Output(#[from] outputs::Error),
    #[error("cannot expand a window variable: the run has no time window")]
    NoWindow,
    #[error("parameter `{name}` has no value")]
    NoParam { name: String },
    #[error("`task.value` is undefined: the `count` of task `{task}` is not a list")]
    NoTaskValue { task: String },
    #[error(
        "the run's uploaded directory has been deleted; start a new run with `berth job run FILE \
         --upload`"
    )]
    NoDir,
    #[error("cannot substitute `{variable}`: its value {problem}")]
    Unsafe { variable: String, problem: &'static str },
    #[error("secret `{name}` can be used only in `env` and in the text of a file")]
    MisplacedSecret { name: String },
    #[error("an argument or variable exceeds {TEXT_BYTES_MAX} bytes after substituting outputs")]
    TextTooLong,
    #[error(
        "arguments and variables exceed {ASSIGNMENT_BYTES_MAX} bytes in total after substituting outputs"
    )]
    TooLong,
}

/// Formats the calendar date of a timestamp in the named time zone. An empty name means UTC.
pub type DateFormatter = fn(&str, Timestamp) -> String;

/// A [`DateFormatter`] that always uses UTC, because the state machine has no time zone database.
pub fn date_in_utc(_: &str, time: Timestamp) -> String {
    time.rfc3339().split('T').next().unwrap_or_default().to_owned()
}

/// Builds the assignment for an attempt.
///
/// # Errors
/// Fails if the attempt has finished or a variable has no value. See [`Error`].
pub fn resolve(
    state: &State,
    handle: AttemptHandle,
    format_date: DateFormatter,
) -> Result<Assignment, Error> {
    let attempt = state.attempt(handle);
    let mut context = LaunchContext::new(state, attempt, format_date);
    let intent = match &attempt.state {
        AttemptState::Starting | AttemptState::Running => Intent::Start(Box::new(context.launch()?)),
        AttemptState::Stopping(reason) => {
            Intent::Stop { grace: context.spec.runtime.stop_grace, reason: reason.clone() }
        }
        AttemptState::Ended { .. } => return Err(Error::Over),
    };
    Ok(Assignment { attempt: handle, name: context.name(), intent })
}
