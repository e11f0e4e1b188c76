//! A database that can be replaced with a copy while it is in use.
//!
//! redb leaves deleted rows in its free pages until it reuses them, so only a new file is certain not to contain them.

use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::{Key, KeyRange, ReadTransaction, ReadableTable, TableDefinition, Value, WriteTransaction};

/// The file of a database, and that of its copy beside it.
#[derive(Debug)]
pub(crate) struct Files {
    original: PathBuf,
    pub(crate) copy: PathBuf,
}

impl Files {
    /// Follows a symlink, whose target would otherwise keep the old contents.
    pub(crate) fn of(path: &Path) -> io::Result<Files> {
        let original = path.canonicalize()?;
        Ok(Files { copy: original.with_added_extension("copy"), original })
    }
}

#[derive(Debug)]
pub(super) struct Replaceable<T> {
    current: Mutex<Arc<T>>,
    /// Held for each write and replacement. It is true once it is unknown which file a restart would open.
    is_broken: Mutex<bool>,
}

/// The exclusive right to write to a database or to replace it.
pub(super) struct Exclusive<'a, T> {
    owner: &'a Replaceable<T>,
    is_broken: MutexGuard<'a, bool>,
    current: Arc<T>,
}

impl<T> Replaceable<T> {
    pub(super) fn new(database: T) -> Self {
        Self { current: Mutex::new(Arc::new(database)), is_broken: Mutex::new(false) }
    }

    /// Returns the database for reading. Keep it for as long as the transaction.
    pub(super) fn get(&self) -> Arc<T> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn lock(&self) -> io::Result<Exclusive<'_, T>> {
        let is_broken = self.is_broken.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_broken {
            return Err(io::Error::other("the file could not be replaced durably"));
        }
        Ok(Exclusive { owner: self, is_broken, current: self.get() })
    }
}

impl<T> Exclusive<'_, T> {
    /// Switches to a copy, and renames its file over the original's. If that is done but not durable, all later writes fail.
    pub(super) fn replace(mut self, copy: T, files: &Files) -> io::Result<()> {
        std::fs::rename(&files.copy, &files.original)?;
        berth_durable::sync_parent(&files.original).inspect_err(|_| *self.is_broken = true)?;

        *self.owner.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(copy);
        Ok(())
    }
}

impl<T> Deref for Exclusive<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.current
    }
}

/// Copies a range of a table's rows to another database.
pub(super) fn copy_rows<K, V>(
    from: &ReadTransaction,
    to: &WriteTransaction,
    table: TableDefinition<'static, K, V>,
    keys: impl KeyRange<K>,
) -> Result<(), redb::Error>
where
    K: Key + 'static,
    V: Value + 'static,
{
    let (original, mut copy) = (from.open_table(table)?, to.open_table(table)?);
    for row in ReadableTable::range(&original, keys)? {
        let (key, value) = row?;
        copy.insert(key.value(), value.value())?;
    }
    Ok(())
}
