//! A sequence of records in an unnamed temporary file.

use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use crate::server::{Result, disk_failure};

const BUFFER_BYTES: usize = 256 << 10;

pub(crate) struct Spool(BufWriter<File>);

impl Spool {
    pub(crate) fn new() -> Result<Spool> {
        let file = tempfile::tempfile().map_err(disk_failure)?;
        Ok(Spool(BufWriter::with_capacity(BUFFER_BYTES, file)))
    }

    pub(crate) fn push(&mut self, record: &[u8]) -> Result<()> {
        let length = record.len().to_le_bytes();
        self.0.write_all(&length).map_err(disk_failure)?;
        self.0.write_all(record).map_err(disk_failure)
    }

    /// Calls `visit` for each record, in order. No record may be pushed afterwards.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut file = self.0.get_ref();
        file.rewind().map_err(disk_failure)?;
        // The last bytes are still in the writer's buffer.
        let mut file = BufReader::with_capacity(BUFFER_BYTES, file.chain(self.0.buffer()));

        let mut record = Vec::new();
        while !file.fill_buf().map_err(disk_failure)?.is_empty() {
            let mut length = 0_usize.to_le_bytes();
            file.read_exact(&mut length).map_err(disk_failure)?;

            record.resize(usize::from_le_bytes(length), 0);
            file.read_exact(&mut record).map_err(disk_failure)?;
            visit(&record)?;
        }
        Ok(())
    }
}
