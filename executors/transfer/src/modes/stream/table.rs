//! Keeps a stream's position with a table: as a watermark in an SQL database, and else as a checkpoint.
//!
//! An SQL table is locked from the time its position is read until the commit, on the connection that commits. A
//! connector compares the checkpoints when it commits.

use super::Position;
use crate::error::Error;
use crate::modes::table_copy::validity;
use crate::spec::{TransferSpec, location};
use crate::table::{Table, Watermark};

/// Returns the positions that a table stores, among its watermarks or other checkpoints.
pub(super) fn positions(table: &mut dyn Table) -> Result<Vec<Position>, Error> {
    let Some(table) = table.as_sql() else {
        return Ok(table.checkpoints()?.into_iter().map(Position::from).collect());
    };
    let stored = validity::stored(table)?;
    let current = if stored.is_empty() { String::new() } else { table.incarnation()? };
    let position = |Watermark { load_id, value, incarnation, .. }| Position {
        id: load_id,
        value,
        predates_rewrite: incarnation != current,
    };
    Ok(stored.into_iter().map(position).collect())
}

/// Makes the commit of the open load store the end of the spec's batch, if it has one.
pub(crate) fn advance(spec: &TransferSpec, table: &mut dyn Table) -> Result<(), Error> {
    // A Parquet file is loaded like a table, but its position is kept next to it.
    let Some(batch) = spec.batch.as_ref().filter(|_| location::is_table(&spec.to)) else { return Ok(()) };
    let (load_id, value) = (batch.id.clone(), batch.end().to_owned());
    let Some(table) = table.as_sql() else {
        let mut checkpoints = table.checkpoints()?;
        batch.ensure_start(spec, checkpoints.insert(load_id, value).as_ref())?;
        table.set_checkpoints(checkpoints);
        return Ok(());
    };
    let (source, incarnation) = (spec.from.clone(), table.incarnation()?);
    table.save_watermark(&Watermark {
        load_id,
        source,
        value,
        incarnation,
        source_rows: 0,
        destination_rows: 0,
    })
}
