//! The value of `--selector`.

use berth_types::job_spec::{ParseSelectorError, Selector};

/// Checks a label selector, which the server evaluates.
pub(crate) fn parse(text: &str) -> Result<String, ParseSelectorError> {
    text.parse::<Selector>().map(|_| text.to_owned())
}
