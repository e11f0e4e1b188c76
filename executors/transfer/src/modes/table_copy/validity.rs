//! Decides how long the watermarks and stream positions that a table stores remain valid.
//!
//! All of them end with the table's rows: when it is dropped, replaced, or known to have been truncated. If rows only
//! may have been lost, the watermarks end, because reading all rows again is harmless. The positions stay, because
//! reading a stream again would duplicate records or miss deletions, and the stream fails or warns instead.

use berth_connector::Checkpoints;

use crate::error::Error;
use crate::table::{SqlTable, Watermark};

/// Starts the ID of a stream's position. That of a watermark has only hexadecimal digits.
pub(crate) const POSITION_PREFIX: &str = "position-";

fn is_watermark(id: &str) -> bool {
    id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the watermarks and positions of an SQL table. Unlike checkpoints, they outlive their table, so this
/// discards them if it was dropped or truncated. The incarnation alone does not tell, because it also changes when a
/// table is rewritten or restored with all its rows.
pub(crate) fn stored(table: &mut dyn SqlTable) -> Result<Vec<Watermark>, Error> {
    let stored = table.watermarks()?;
    let has_ended = table.columns()?.is_none() || {
        let incarnation = table.incarnation()?;
        stored.iter().any(|entry| entry.incarnation != incarnation) && !table.has_rows()?
    };
    if has_ended { table.forget_watermarks().map(|()| Vec::new()) } else { Ok(stored) }
}

/// Returns the watermarks of an SQL table that has this number of `rows`, if they were counted.
pub(super) fn watermarks(table: &mut dyn SqlTable, rows: Option<u64>) -> Result<Vec<Watermark>, Error> {
    let (mut watermarks, incarnation) = (stored(table)?, table.incarnation()?);
    watermarks.retain(|entry| is_watermark(&entry.load_id));
    let may_have_lost_rows = |watermark: &Watermark| {
        watermark.incarnation != incarnation || rows.is_some_and(|rows| rows < watermark.destination_rows)
    };
    // The lost rows may be those of any source.
    if watermarks.iter().any(may_have_lost_rows) {
        watermarks.drain(..).try_for_each(|watermark| table.forget_watermark(&watermark.load_id))?;
    }
    Ok(watermarks)
}

/// Discards what is no longer valid after a table has lost rows, which may be those of any source.
pub(super) fn discard_watermarks(checkpoints: &mut Checkpoints) {
    checkpoints.retain(|id, _| !is_watermark(id));
}
