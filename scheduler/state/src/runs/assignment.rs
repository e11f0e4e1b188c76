//! Builds the assignment for an attempt from the state: renders templates and collects the environment, files and limits.

mod budget;
pub(super) mod context;
mod description;
mod inputs;
mod level1;
mod provenance;
mod syntax;
#[cfg(test)]
pub(super) mod tests;
mod transfer;

use berth_types::assignment::{Assignment, Intent, LAUNCH_BYTES_MAX};
use berth_types::command::ControlInput;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::UnexpandedVariable;
use berth_types::model::{AttemptState, Step};
use berth_types::reason::{EndReason, REASON_TEXT_MAX};
use berth_types::time::date_math::DateExpression;
use berth_types::time::{Millis, Timestamp};

use self::context::{LaunchContext, Purpose};
use super::outputs;
use crate::State;

pub use self::description::{Description, describe};
pub use self::inputs::Inputs;
pub use self::syntax::has_unquoted_values;

/// Maximum length in bytes of an argument, environment variable or file after substitution. Linux rejects longer
/// arguments and variables.
pub const TEXT_BYTES_MAX: usize = 128 * 1024;

/// The reason an assignment cannot be built. The attempt then fails with `EndReason::StartFailed` and this
/// message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the attempt has already finished")]
    Over,
    #[error("the attempt's records have been deleted")]
    Deleted,
    #[error(transparent)]
    Output(#[from] outputs::Error),
    #[error("cannot expand a window variable: the run has no time window")]
    NoWindow,
    #[error("cannot use `run.dir` or `node.name`: the task runs on no node")]
    NoNode,
    #[error("`{what}` exceeds {max} bytes after substitution")]
    InputTooLong { what: &'static str, max: usize },
    #[error(
        "cannot wait for `{text}`, which is not a location; use `delay` to pause, or `./{text}` for a file"
    )]
    DurationAsLocation { text: String },
    #[error(
        "cannot check the postconditions of `{task}`: its node was removed; retry the run with `--from {task}`"
    )]
    CheckedNodeRemoved { task: String },
    #[error("parameter `{name}` has no value")]
    NoParam { name: String },
    #[error("{0}")]
    NoVariable(String),
    #[error("the default of parameter `{name}` must be {expected}, but is `{value:.64}`")]
    InvalidDefault { name: String, expected: String, value: String },
    #[error("a parameter's default uses `{variable}`, which has no value before the task is placed")]
    NotPlaced { variable: String },
    #[error("`task.value` is undefined: task `{task}` has no `for_each`")]
    NoTaskValue { task: String },
    #[error("`task.value` is not a JSON object with the field `{path}`")]
    NoField { path: String },
    #[error("`{expression}` is outside the years 0 to 9999")]
    DateRange { expression: String },
    #[error("cannot substitute `{variable}`: its value {problem}")]
    Unsafe { variable: String, problem: &'static str },
    #[error(transparent)]
    Substitution(#[from] berth_substitution::Error),
    #[error(
        "`{}` has `${{{}}}` as text, because the release that stored this job did not expand it there; apply the job again",
        .0.field,
        .0.variable
    )]
    Unexpanded(UnexpandedVariable),
    #[error("secret `{name}` can be used only in `env` and in the text of a file")]
    MisplacedSecret { name: String },
    #[error(
        "an argument, variable or file exceeds {TEXT_BYTES_MAX} bytes after substitution; pass large values \
         in `files` with `output` or `outputs`"
    )]
    TextTooLong,
    #[error(
        "the command, environment and files exceed {max} bytes after substitution; they may take 1/128 of \
         `resources.memory`, up to {LAUNCH_BYTES_MAX} bytes"
    )]
    TooLarge { max: usize },
    #[error(
        "the task's variables take too long to substitute; use fewer, request more memory, or pass the values in `${{run.dir}}`"
    )]
    TooMuchWork,
    #[error(
        "the task uses more than {max} values of large lists; read the lists from `files` with `outputs`"
    )]
    TooManyLookups { max: usize },
    #[error("cannot create `{path}`: the output has {count} values; select one with `[N]`, or use `outputs`")]
    NotOneValue { path: String, count: usize },
    #[error("cannot unpack into `{path}`: the output is text; write the archive as `KEY<PATH`")]
    NotAFile { path: String },
}

/// Evaluates a date expression for a logical date in the named time zone. An empty name means UTC.
pub type DateFormatter = fn(&str, Timestamp, &DateExpression) -> Option<String>;

/// A [`DateFormatter`] that always uses UTC, because the state machine has no time zone database.
pub fn date_in_utc(_: &str, time: Timestamp, expression: &DateExpression) -> Option<String> {
    expression.render_utc(time)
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
    let context = LaunchContext::new(state, attempt, format_date);
    let intent = match &attempt.state {
        AttemptState::Starting | AttemptState::Running => Intent::Start(Box::new(context.launch()?)),
        AttemptState::Stopping(reason) => {
            let grace = if state.is_killed(handle) { Millis(0) } else { context.spec.runtime.stop_grace };
            Intent::Stop { grace, reason: reason.clone() }
        }
        AttemptState::Ended { .. } => return Err(Error::Over),
    };
    Ok(Assignment { attempt: handle, name: context.name(), intent })
}

/// Returns the assignment that ends an attempt for which [`resolve`] has failed. The node reports `cause` as the
/// attempt's result.
pub fn failure(state: &State, handle: AttemptHandle, cause: &Error) -> Assignment {
    let context = LaunchContext::new(state, state.attempt(handle), date_in_utc);
    let intent = Intent::Stop { grace: context.spec.runtime.stop_grace, reason: cause.end_reason() };
    Assignment { attempt: handle, name: context.name(), intent }
}

/// The outcome of building a launch spec only to see whether that is possible.
pub(crate) struct Trial {
    pub(crate) error: Option<Error>,
    /// The work done, in bytes copied and records visited.
    pub(crate) work: usize,
}

pub(super) fn try_launch(state: &State, handle: AttemptHandle) -> Trial {
    let mut context = LaunchContext::new(state, state.attempt(handle), date_in_utc);
    context.purpose = Purpose::Check;
    Trial { error: context.launch_without_identity().err(), work: context.budget.spent() }
}

/// Renders the templates for the next attempt of a control task. Also returns the work, as in `Trial::work`.
pub fn control_input(
    state: &State,
    step: &Step,
    index: u32,
    format_date: DateFormatter,
) -> (Result<ControlInput, Error>, usize) {
    let task = state
        .tables
        .tasks()
        .get(step.task(index))
        .filter(|task| task.attempts > 0)
        .or_else(|| state.previous_task(step, index));
    let context = LaunchContext::without_node(
        state,
        step,
        index,
        task.map_or(0, |task| task.attempts) + 1,
        format_date,
    );
    (context.control_input(), context.budget.spent())
}

impl Error {
    pub fn end_reason(&self) -> EndReason {
        // The message can quote a key of any length, and each task of an array stores a copy.
        EndReason::StartFailed(self.to_string().into()).truncate_text(REASON_TEXT_MAX)
    }
}
