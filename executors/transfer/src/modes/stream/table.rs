//! Keeps a stream's position with a table: as a watermark in an SQL database, and else as a checkpoint.
//!
//! An SQL table is locked from the time its position is read until the commit, on the connection that commits. A
//! connector compares the checkpoints when it commits.

use crate::error::Error;
use crate::spec::{TransferSpec, location};
use crate::table::{SqlTable, Table, Watermark};

/// Returns the position that is stored under `id`.
pub(super) fn position(table: &mut dyn Table, id: &str) -> Result<Option<String>, Error> {
    match table.as_sql() {
        Some(table) => sql_position(table, id),
        None => Ok(table.checkpoints()?.remove(id)),
    }
}

/// Watermarks outlive their table, so all are discarded if the table was dropped or truncated. The incarnation alone
/// does not tell, because it also changes when a table is rewritten or restored with all its rows.
fn sql_position(table: &mut dyn SqlTable, id: &str) -> Result<Option<String>, Error> {
    let stored = table.watermarks()?;
    let is_emptied = table.columns()?.is_none() || {
        let incarnation = table.incarnation()?;
        stored.iter().any(|watermark| watermark.incarnation != incarnation) && table.count()? == 0
    };
    if is_emptied {
        return table.forget_watermarks().map(|()| None);
    }
    Ok(stored.into_iter().find(|watermark| watermark.load_id == id).map(|watermark| watermark.value))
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
