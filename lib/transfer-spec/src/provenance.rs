//! The environment variables that say whose data a task handles, so that a backup expires only generations of the same
//! data (`docs/design/transfers.md#series`). They are not in the document, because `berth cp` in a script needs them too.

/// The cluster's identity, in hexadecimal. It is empty until the cluster has one.
pub const CLUSTER: &str = "BERTH_CLUSTER";
/// In the trial of an edited job, the name of the deployed job.
pub const TRIAL_OF: &str = "BERTH_TRIAL_OF";
/// A hash of the parameters that differ from their defaults, if any of them can choose the task's data.
pub const VARIANT: &str = "BERTH_VARIANT";
/// The names of the task's own variables that have a secret, or another value in each run, separated by spaces.
pub const VARYING_ENV: &str = "BERTH_TASK_VARYING_ENV";
/// The generations that a backup task has written in earlier runs with the same [`VARIANT`], separated by spaces. It is
/// absent if the cluster cannot tell.
pub const GENERATIONS: &str = "BERTH_TASK_GENERATIONS";
/// The time that a backup's source stands for, whenever it is read, in RFC 3339.
pub const DATA_DATE: &str = "BERTH_TASK_DATA_DATE";
/// The run whose script has called `berth cp`. Unlike `BERTH_RUN_ID`, it does not make two calls the same transfer.
pub const CALLER_RUN: &str = "BERTH_RUN_OF_CALLER";
/// The variables of a command's backup that only an edit of its job changes, separated by spaces.
pub const FIXED_ENV: &str = "BERTH_TASK_FIXED_ENV";
