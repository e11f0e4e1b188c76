//! How an invariant reports that it does not hold.

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {details}")]
pub struct Violation {
    pub rule: &'static str,
    /// A description of the records that violate the invariant.
    pub details: String,
}

pub(crate) type Check = Result<(), Violation>;

pub(crate) fn ensure(rule: &'static str, condition: bool, details: impl FnOnce() -> String) -> Check {
    if condition { Ok(()) } else { Err(Violation { rule, details: details() }) }
}
