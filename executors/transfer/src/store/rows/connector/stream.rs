//! The requests that read a stream, and that pass its deletions on.

use berth_connector::{Batch, Capability, Range, Reply, Request};

use super::{Connector, FRAME_ROWS, columns};
use crate::error::Error;
use crate::table::Deletions;

impl Connector {
    /// Returns the position at which the stream ends now, without reading it, and the stream's ID if it has one.
    pub(crate) fn position(&mut self) -> Result<(String, Option<String>), Error> {
        self.require(Capability::Stream, "`changes`")?;
        self.require_reading()?;

        self.exchange("read", |process| match process.call(Request::Position)? {
            Reply::Position { position, stream_id } => Ok((position, stream_id)),
            _ => Err(process.unexpected()),
        })
    }

    /// Collects the first part of a range. From then on, the table has its columns and rows.
    pub(crate) fn batch(&mut self, range: Range) -> Result<Batch, Error> {
        let from = range.from.clone();
        let batch = self.exchange("read", |process| {
            let Reply::Batch(batch) = process.call(Request::Batch(range))? else {
                return Err(process.unexpected());
            };

            let key_width = batch.columns.iter().filter(|column| column.key.is_some()).count();
            if !columns::are_valid(&batch.columns) || batch.deleted.iter().any(|key| key.len() != key_width) {
                return Err(process.violation("the columns or the deleted keys of a batch are invalid"));
            }
            if !batch.last && from.as_ref() == Some(&batch.end) {
                return Err(process.violation("a batch does not advance"));
            }
            Ok(batch)
        })?;

        self.columns = Some(batch.columns.clone());
        Ok(batch)
    }

    /// Adds deletions to the open load.
    pub(super) fn delete(&mut self, deletions: &Deletions) -> Result<(), Error> {
        // Check the capability even if there are no keys yet, or the stream would get stuck at its first deletion.
        if !deletions.columns.is_empty() {
            self.require(Capability::Delete, "deletions, which merging a stream requires")?;
        }

        for keys in deletions.keys.chunks(FRAME_ROWS) {
            self.run("write to", Request::Delete { keys: keys.to_vec() })?;
        }
        Ok(())
    }
}
