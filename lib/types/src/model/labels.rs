//! What a node is told about the task and the run of an attempt.

use crate::encoding::canonical::canonical;
use crate::id::RunId;
use crate::job_spec::Values;
use crate::model::RunCause;
use crate::time::Timestamp;

/// Says whose attempt it is, for people, logs and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Labels {
    pub tenant: String,
    pub job: String,
    pub run: RunId,
    pub task: String,
    pub index: u32,
    /// The attempt's number within the task, from 1.
    pub number: u32,
}

canonical!(Labels { 1: tenant, 2: job, 3: run, 4: task, 5: index, 6: number });

/// What servers need to make a run again that their backup does not have. The node only keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunOrigin {
    pub cause: RunCause,
    pub nominal: Timestamp,
    /// The version of the job.
    pub version: u64,
    pub params: Values,
    pub alone: bool,
    pub follows: Option<RunId>,
    /// The size of the attempt's step.
    pub step_size: u32,
    /// How often the run had begun again.
    pub retries: u32,
}

canonical!(RunOrigin {
    1: cause,
    2: nominal,
    3: version,
    4: params,
    5: alone,
    6: follows,
    7: step_size,
    8: retries
});
