//! Conversions that a spec permits for a column.

use crate::Error;

/// The conversions permitted for one column.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cast {
    pub rules: String,
}

impl Cast {
    /// Parses the value of one entry of `cast`.
    pub fn parse(text: &str) -> Result<Cast, Error> {
        Ok(Cast { rules: text.to_owned() })
    }
}
