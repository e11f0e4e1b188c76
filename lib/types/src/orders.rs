//! Orders: what a node is told to do for an attempt. An order holds the program with every variable replaced,
//! its environment and its limits. It is made from the state when it is sent to the node, and is not a part
//! of the state.

mod copies;
mod launch;
mod scene;
#[cfg(test)]
mod tests;

pub use crate::model::Labels;
pub use copies::line;
pub use launch::{FileSource, Launch, LaunchFile, Limits, Program, Volume};

use crate::id::AttemptHandle;
use crate::model::AttemptState;
use crate::reason::EndReason;
use crate::state::State;
use crate::time::{Millis, Timestamp};
use scene::Scene;

/// Stands before and after the name of a secret in an order. No other text of a program can have it.
pub const SECRET_MARK: char = '\0';
/// Where a copy finds what it is to do, in its working directory.
pub const TRANSFER_DIR: &str = ".transfer";
/// The most processes and threads of one attempt.
pub const PIDS_MAX: u64 = 512;
/// The longest argument or variable that contains outputs, in bytes. Linux accepts no longer one.
pub const TEXT_BYTES_MAX: usize = 128 * 1024;
/// The most bytes in one order of all texts that contain outputs.
pub const ORDER_BYTES_MAX: usize = 1024 * 1024;

/// What a node is told to do for one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    pub attempt: AttemptHandle,
    /// Names the attempt for people, and is a valid file name: `<run>.<task>.<index>.<attempt>`.
    pub name: String,
    pub intent: Intent,
}

/// What a node should do with an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    /// Run it.
    Start(Box<Launch>),
    /// Stop it for this reason, or never start it. `grace` is the time between the request to stop and the
    /// kill.
    Stop { grace: Millis, reason: EndReason },
}

/// Why there is no order for an attempt. The attempt then ends with [`EndReason::StartFailed`] and this text.
/// Only outputs, parameters and uploaded folders can cause that: an attempt that is not over and uses none of them always
/// has an order.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the attempt is over")]
    Over,
    #[error("task `{task}` left no output `{key}`")]
    NoOutput { task: String, key: String },
    #[error("the run has no window")]
    NoWindow,
    #[error("parameter `{name}` has no value")]
    NoParam { name: String },
    #[error("`task.value` has no value: the `count` of task `{task}` names none")]
    NoTaskValue { task: String },
    #[error("output `{key}` of task `{task}` has no value at [{place}]; it has {values} in all")]
    NoValue { task: String, key: String, place: u32, values: usize },
    #[error(
        "the uploaded folder of the run is no longer kept; `berth job run FILE --upload` starts a new run"
    )]
    NoFolder,
    #[error("with its outputs an argument or variable is longer than {TEXT_BYTES_MAX} bytes")]
    TextTooLong,
    #[error("with their outputs arguments and variables are longer than {ORDER_BYTES_MAX} bytes in all")]
    TooLong,
}

/// Finds the day of an instant in the time zone of this name. An empty name means UTC.
pub type DayIn = fn(&str, Timestamp) -> String;

/// The day in UTC, whatever the time zone is. The state machine knows no others.
pub fn day_in_utc(_: &str, instant: Timestamp) -> String {
    instant.rfc3339().split('T').next().unwrap_or_default().to_owned()
}

/// Makes the order for an attempt.
///
/// # Errors
/// When the attempt is over, or a variable has no value; see [`Error`].
pub fn resolve(state: &State, handle: AttemptHandle, day_in: DayIn) -> Result<Order, Error> {
    let attempt = state.attempt(handle);
    let mut scene = Scene::of(state, attempt, day_in);
    let intent = match &attempt.state {
        AttemptState::Starting | AttemptState::Running => Intent::Start(Box::new(scene.launch()?)),
        AttemptState::Stopping(reason) => {
            Intent::Stop { grace: scene.spec.handling.stop_grace, reason: reason.clone() }
        }
        AttemptState::Ended { .. } => return Err(Error::Over),
    };
    Ok(Order { attempt: handle, name: scene.name(), intent })
}
