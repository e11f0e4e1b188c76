//! Commands for control tasks.

use crate::encoding::canonical::canonical;
use crate::id::{RunId, TaskHandle};
use crate::job_spec::Values;
use crate::model::AwaitedTimes;
use crate::reason::EndReason;
use crate::time::Timestamp;

/// The start of a ready control task. The leader renders its templates, because they can depend on time zones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlStart {
    pub task: TaskHandle,
    /// The number of times that the run had been retried. Another retry can change the values.
    pub retried: u32,
    pub input: ControlInput,
}

canonical!(ControlStart { 1: task, 2: retried, 3: input });

/// The rendered templates of a control task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControlInput {
    /// The message of an approval.
    Message(String),
    /// The parameters of a child run.
    Params(Values),
    /// The logical date of a run whose `wait_for_run` task gives none. The leader turns it into `Times`.
    Date(Timestamp),
    /// What a `wait_for_run` task waits for.
    Times(AwaitedTimes),
    /// A delay has no templates.
    Delay,
    /// The templates could not be rendered.
    Failed(EndReason),
    /// What a `notify` task sends.
    Notification { to: Vec<String>, subject: String, text: String },
}

canonical!(enum ControlInput { 1: Message(message), 2: Params(params), 3: Failed(reason), 4: Date(date), 5: Delay, 6: Times(times), 7: Notification { 1: to, 2: subject, 3: text } since 2 });

/// A user's decision on a task that is waiting for approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecideApproval {
    pub run: RunId,
    pub task: String,
    /// Required if the step has several tasks.
    pub index: Option<u32>,
    pub approved: bool,
    pub comment: String,
}

canonical!(DecideApproval { 1: run, 2: task, 3: index, 4: approved, 5: comment });
