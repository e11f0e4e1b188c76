//! The results of the conditions that the leader has evaluated.

use crate::encoding::canonical::canonical;
use crate::id::StepHandle;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConditionResult {
    pub step: StepHandle,
    /// The array index, if the condition is evaluated per item.
    pub index: Option<u32>,
    /// How often the run had been retried. The result is ignored after another retry, which can change its inputs.
    pub retries: u32,
    pub verdict: Verdict,
}

canonical!(ConditionResult { 1: step, 2: index, 3: retries, 4: verdict });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    True,
    False,
    /// The evaluation failed with this message.
    Error(String),
}

canonical!(enum Verdict { 1: True, 2: False, 3: Error(message) });
