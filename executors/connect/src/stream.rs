//! The positions and limits that the connectors of streams share.

use berth_connector::{Error, ErrorKind};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::server::Result;

/// The memory for the keys of a batch, each of which counts with [`KEY_OVERHEAD`].
pub(crate) const MAX_KEY_BYTES: usize = 16 << 20;
pub(crate) const KEY_OVERHEAD: usize = 64;
/// The remedy for a position that can no longer be used.
pub(crate) const START_OVER: &str = "to start over, drop the destination or write to a new one";

pub(crate) fn parse_position<P: DeserializeOwned>(text: &str) -> Result<P> {
    serde_json::from_str(text)
        .map_err(|error| Error::invalid(format!("the stored position is malformed: {error}; {START_OVER}")))
}

pub(crate) fn format_position(position: &impl Serialize) -> Result<String> {
    serde_json::to_string(position).map_err(Error::invalid)
}

/// Returns the error for a position from which the stream cannot be continued.
pub(crate) fn lost(cause: &str) -> Error {
    Error::new(ErrorKind::Rejected, format!("{cause}; {START_OVER}"))
}
