//! Tenants' variables, jobs' successes, and the values that a run has taken from them.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::RunId;
use crate::job_spec::Values;
use crate::time::Timestamp;

/// A setting of a tenant that is no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantVariable {
    pub value: String,
    /// Whether the tenant's descendants inherit it.
    pub shared: bool,
    pub changed: Timestamp,
    /// The user who last set it.
    pub by: String,
}

canonical!(TenantVariable { 1: value, 2: shared, 3: changed, 4: by });

/// What the later runs of a job can read about a successful one. It outlives the run's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Success {
    pub run: RunId,
    pub logical_date: Timestamp,
    /// The outputs that the job reads, by task and key. Those that the run did not write are from before it.
    pub outputs: BTreeMap<(String, String), String>,
}

canonical!(Success { 1: run, 2: logical_date, 3: outputs });

/// A job's record of a [`Success`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptSuccess {
    pub success: Arc<Success>,
    /// Whether no later date has succeeded with the same parameters.
    pub is_latest: bool,
    /// The index of the log entry that has recorded it.
    pub recorded: u64,
    /// The fingerprints of the values that the run had as the defaults of its parameters.
    pub defaults: BTreeMap<String, u128>,
}

canonical!(KeptSuccess { 1: success, 2: is_latest, 3: recorded, 4: defaults });

/// The values that are fixed for a run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RunValues {
    /// The tenant's variables that the spec uses, as they were when the run was created.
    pub variables: Values,
    /// Whether `previous` has been looked up, which happens when the run first starts.
    pub is_previous_fixed: bool,
    pub previous: Option<Arc<Success>>,
}

canonical!(RunValues { 1: variables, 2: is_previous_fixed, 3: previous });
