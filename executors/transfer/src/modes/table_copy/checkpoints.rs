//! Receipts and watermarks in a destination that keeps them as checkpoints, rather than in SQL tables.

use berth_connector::Checkpoints;

use super::source::TableSource;
use super::validity;
use crate::copy::Summary;
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::spec::options::Verify;
use crate::table::Table;

/// The checkpoint that lists the runs that have appended their rows, one per line, from the oldest to the newest.
const RECEIPTS: &str = "receipts";
const MAX_RECEIPTS: usize = 1_000;
/// The checkpoint with a lower bound on the number of rows after the last incremental load.
const MIN_ROWS: &str = "min_rows";

/// Makes the next load store the run's receipt, if it appends. Returns `false` if an earlier attempt has done so.
pub(super) fn add_receipt(spec: &TransferSpec, table: &mut dyn Table) -> Result<bool, Error> {
    let Some(receipt) = spec.receipt() else { return Ok(true) };
    let mut checkpoints = table.checkpoints()?;
    let stored = checkpoints.remove(RECEIPTS).unwrap_or_default();
    let mut receipts: Vec<&str> = stored.lines().collect();
    if receipts.contains(&receipt.as_str()) {
        return Ok(false);
    }
    receipts.push(&receipt);
    checkpoints
        .insert(RECEIPTS.to_owned(), receipts[receipts.len().saturating_sub(MAX_RECEIPTS)..].join("\n"));
    table.set_checkpoints(checkpoints);
    Ok(true)
}

/// The state of an incremental load (`newer_by`).
pub(super) struct Increment {
    checkpoints: Checkpoints,
    load_id: String,
    /// Number of rows in the destination before the load, or 0 if they were not counted.
    rows_before: u64,
}

impl Increment {
    /// Makes `source` start at the load's watermark, unless the table has lost rows since.
    pub(super) fn resume(
        spec: &TransferSpec,
        source: &mut TableSource<'_>,
        table: &mut dyn Table,
    ) -> Result<Increment, Error> {
        let mut checkpoints = table.checkpoints()?;
        let expected = checkpoints.get(MIN_ROWS).and_then(|rows| rows.parse().ok());
        let is_counted = expected.is_some() && spec.options.verify != Verify::None;
        let rows_before = if is_counted { table.count()? } else { 0 };
        if is_counted && Some(rows_before) < expected {
            validity::discard_watermarks(&mut checkpoints);
        }
        let load_id = source.resume_from(&checkpoints)?;
        Ok(Increment { checkpoints, load_id, rows_before })
    }

    /// Makes the load store its watermark. One that has rejected rows keeps the previous watermark.
    pub(super) fn record(
        mut self,
        source: &mut TableSource<'_>,
        table: &mut dyn Table,
        summary: &Summary,
    ) -> Result<(), Error> {
        if let Some(entry) = source.next_entry()?.filter(|_| summary.rejected_rows == 0) {
            self.checkpoints.insert(self.load_id, entry);
        }
        self.checkpoints
            .insert(MIN_ROWS.to_owned(), self.rows_before.max(summary.rows.unwrap_or_default()).to_string());
        table.set_checkpoints(self.checkpoints);
        Ok(())
    }
}
