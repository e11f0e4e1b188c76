//! A map from keys to texts in an unnamed temporary file, for more keys than fit in memory.

use redb::backends::FileBackend;
use redb::{Database, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::server::{Result, disk_failure};

const CACHE_BYTES: usize = 16 << 20;
const KEYS: TableDefinition<'_, &str, &str> = TableDefinition::new("keys");

pub(crate) struct KeyIndex {
    /// Never committed. The database writes the pages that exceed its cache to the file.
    transaction: WriteTransaction,
    _database: Database,
}

/// An open [`KeyIndex`].
pub(crate) struct Keys<'a>(redb::Table<'a, &'static str, &'static str>);

impl KeyIndex {
    pub(crate) fn new() -> Result<KeyIndex> {
        let backend = FileBackend::new(tempfile::tempfile().map_err(disk_failure)?);
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(backend)
            .map_err(disk_failure)?;
        Ok(KeyIndex { transaction: database.begin_write().map_err(disk_failure)?, _database: database })
    }

    pub(crate) fn open(&self) -> Result<Keys<'_>> {
        self.transaction.open_table(KEYS).map(Keys).map_err(disk_failure)
    }
}

impl Keys<'_> {
    pub(crate) fn get(&self, key: &str) -> Result<Option<String>> {
        Ok(self.0.get(key).map_err(disk_failure)?.map(|known| known.value().to_owned()))
    }

    pub(crate) fn set(&mut self, key: &str, text: &str) -> Result<()> {
        self.0.insert(key, text).map(drop).map_err(disk_failure)
    }

    /// Adds a key unless it is known, in which case this returns its text.
    pub(crate) fn add(&mut self, key: &str, text: &str) -> Result<Option<String>> {
        let known = self.get(key)?;
        if known.is_none() {
            self.set(key, text)?;
        }
        Ok(known)
    }
}
