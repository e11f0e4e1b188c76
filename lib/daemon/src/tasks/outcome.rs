//! The outcome of a task: success or failure.

use std::time::Duration;

/// The output of a task: nothing, or a result whose error is the task's failure.
pub trait Outcome {
    /// The failure as text, with its causes; `None` for a success.
    fn failure(self) -> Option<String>;
}

impl Outcome for () {
    fn failure(self) -> Option<String> {
        None
    }
}

impl<E: Into<Box<dyn std::error::Error + Send + Sync>>> Outcome for Result<(), E> {
    fn failure(self) -> Option<String> {
        self.err().map(|error| with_causes(&*error.into()))
    }
}

/// `None` is work that was cut short, which is no failure.
impl<T: Outcome> Outcome for Option<T> {
    fn failure(self) -> Option<String> {
        self?.failure()
    }
}

/// An error with its causes, in one line.
pub fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// The failure that stopped the process.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{task} failed: {reason}")]
pub struct Failure {
    pub task: &'static str,
    /// The task's error, with all causes.
    pub reason: String,
}

/// Tasks that had not ended at the deadline of a shutdown. Asynchronous tasks were aborted; threads still
/// run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("still running {} s after the stop began: {}", waited.as_secs_f64(), names.join(", "))]
pub struct Late {
    /// In the order of their start.
    pub names: Vec<&'static str>,
    pub waited: Duration,
}
