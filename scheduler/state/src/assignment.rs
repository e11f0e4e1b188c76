//! Builds the assignment for an attempt from the state: renders templates and collects the environment, files and limits.

mod copies;
mod scene;
#[cfg(test)]
mod tests;

use berth_types::assignment::{Intent, Order};
use berth_types::id::AttemptHandle;
use berth_types::model::AttemptState;
use berth_types::time::Timestamp;

use crate::State;
use scene::Scene;

/// The most processes and threads of one attempt.
pub const PIDS_MAX: u64 = 512;
/// The longest argument or variable that contains outputs, in bytes. Linux accepts no longer one.
pub const TEXT_BYTES_MAX: usize = 128 * 1024;
/// The most bytes in one order of all texts that contain outputs.
pub const ORDER_BYTES_MAX: usize = 1024 * 1024;

/// Why there is no order for an attempt. The attempt then ends with `EndReason::StartFailed` and this text.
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
