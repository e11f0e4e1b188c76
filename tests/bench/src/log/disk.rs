//! Measures the store of the log alone.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use redb::{Database, Durability, TableDefinition};

use super::PROPOSAL_BYTES;

/// Returns how many durable transactions a second redb commits, when each adds `batch` entries at the end of
/// a table.
pub(super) fn redb_rate(directory: &Path, batch: usize, span: Duration) -> Result<f64> {
    const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
    let database = Database::create(directory.join(format!("alone-{batch}.redb")))?;
    let entry = [7; PROPOSAL_BYTES];
    let (mut commits, mut index) = (0u64, 0u64);
    let began = Instant::now();
    while began.elapsed() < span {
        let mut transaction = database.begin_write()?;
        transaction.set_durability(Durability::Immediate)?;
        {
            let mut table = transaction.open_table(ENTRIES)?;
            for _ in 0..batch {
                table.insert(index, entry.as_slice())?;
                index += 1;
            }
        }
        transaction.commit()?;
        commits += 1;
    }
    Ok(commits as f64 / began.elapsed().as_secs_f64())
}
