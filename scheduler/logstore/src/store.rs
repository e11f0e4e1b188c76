//! The single writer of the directory in which a server stores task output and events.
//!
//! Logs are kept in *segments*, append-only files of compressed *chunks*. Beside each segment is its *chunk
//! list*, an index that can be rebuilt from it. A segment belongs to one *retention group*: the task output
//! of one tenant, or its events. Readers use the `Catalog`, the in-memory list of segments and their lengths.
//!
//! Only the server that created a segment adds new data to it (`add`). The other servers copy its bytes to
//! the same offsets (`extend`). A write goes to the segment, is fsynced, and only then reaches the chunk list
//! and the catalog, so readers never see data that a crash could undo. `trim` deletes whole segments.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;

use imbl::OrdMap;

use crate::catalog::{Catalog, LogSegment};
use crate::chunk::{Chunk, Weight};
use crate::disk::Disk;
use crate::limits::Limits;
use crate::segment::{ChunkEntry, RetentionGroup, SegmentId, SegmentName, list};

#[cfg(test)]
mod tests;

#[derive(Debug)]
pub struct Store {
    catalog: Catalog,
    limits: Limits,
    /// The configured total size limit. The effective limit, in `limits`, also depends on free disk space.
    total_max: Weight,
    /// The size limit that applies while disk space is low. It is fixed at the moment when space becomes low,
    /// and is `None` while there is enough space.
    frozen: Option<Weight>,
    /// The active segments: those that this store created and still appends to.
    open: BTreeMap<RetentionGroup, SegmentId>,
    /// A counter of catalog updates. Each segment records the value at its latest update.
    changes: u64,
}

impl Store {
    /// Opens the store, creating the directory if needed. Truncates torn writes and rebuilds missing chunk
    /// lists.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or read. Unreadable segments are skipped, and searches report that.
    pub fn open(dir: &Path, limits: Limits) -> io::Result<Store> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut store = Store::empty(dir, limits);

        let mut names = SegmentName::list(dir)?;
        names.sort_by_key(|name| name.id);
        for name in names {
            match repair(dir, &name) {
                Ok(last) => store.record(name, last),
                Err(error) => {
                    tracing::warn!(segment = %name, %error, "cannot read a log segment");
                    store.catalog.unreadable.insert(name.id, name);
                }
            }
        }

        Ok(store)
    }

    /// Creates an empty store for a directory that could not be opened. Appends succeed once the directory
    /// becomes writable.
    pub fn empty(dir: &Path, limits: Limits) -> Store {
        let catalog = Catalog {
            dir: dir.into(),
            segments: OrdMap::new(),
            trimmed: OrdMap::new(),
            unreadable: OrdMap::new(),
        };
        Store { catalog, limits, total_max: limits.total, frozen: None, open: BTreeMap::new(), changes: 0 }
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Durably appends chunks to a retention group.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn add(&mut self, group: &RetentionGroup, chunks: Vec<Chunk>, now_ms: u64) -> io::Result<()> {
        // The segment is put back into `open` only on success. It is thus never reused after a failed write,
        // which could give replicas different bytes at the same offset.
        let open = self.open.remove(group).and_then(|id| self.catalog.segment(id));
        let id = match open.filter(|segment| !self.limits.is_full(segment, now_ms)) {
            Some(segment) => segment.name.id,
            None => self.new_id(now_ms),
        };

        let compressed: io::Result<Vec<_>> =
            chunks.into_iter().map(|chunk| Ok((chunk.compress()?, chunk))).collect();
        self.append(SegmentName { id, group: group.clone() }, compressed?.into_iter())?;

        self.open.insert(group.clone(), id);
        Ok(())
    }

    /// Appends chunks replicated from another server at offset `from`. Does nothing unless the local replica
    /// ends at that offset.
    ///
    /// # Errors
    /// Fails on I/O errors, if the local replica was deleted externally, or if an intact chunk cannot be decoded.
    pub fn extend(&mut self, name: SegmentName, from: u32, compressed: Vec<Vec<u8>>) -> io::Result<()> {
        // Drop an externally deleted segment from the catalog, so that it is replicated again from the start.
        let dir = &self.catalog.dir;
        if let Some(segment) = self.catalog.segment(name.id)
            && (!segment.name.list_path(dir).try_exists()? || !segment.name.path(dir).try_exists()?)
        {
            self.catalog.segments.remove(&name.id);
            return Err(io::Error::other(format!("{name} was deleted")));
        }

        let is_conflict = self.catalog.segment(name.id).is_some_and(|segment| segment.name != name);
        if is_conflict || compressed.is_empty() || self.catalog.length_of(name.id) != from {
            return Ok(());
        }

        // A corrupt chunk is stored anyway, and listed as empty, so that the offsets match those of the
        // original.
        let decoded = compressed.into_iter().map(|compressed| {
            let chunk = Chunk::decompress(&compressed).map_err(io::Error::other)?;
            Ok((compressed, chunk.unwrap_or_default()))
        });
        let decoded: Vec<_> = decoded.collect::<io::Result<_>>()?;
        self.append(name, decoded.into_iter())
    }

    /// Deletes the segments that exceed the limits. Logs use at most a quarter of the disk. When space is
    /// low, they are capped at their current size or 1% of the disk, whichever is larger, so that other
    /// programs filling the disk cannot cause all logs to be evicted.
    pub fn trim(&mut self, now_ms: u64, disk: Disk) {
        self.retry_unreadable(now_ms);

        if !disk.is_low() {
            self.frozen = None;
        } else if self.frozen.is_none() {
            self.frozen = Some(self.catalog.weight().max(disk.bytes / 100));
        }
        self.limits.total = self.total_max.min(disk.bytes / 4).min(self.frozen.unwrap_or(Weight::MAX));

        for id in self.limits.select_evictions(self.catalog.segments(), now_ms) {
            let Some(LogSegment { name, .. }) = self.catalog.segments.remove(&id) else { continue };
            self.evict(&name);
        }
    }

    /// Loads the segments that have become readable, and drops those that are deleted or past the age limit.
    fn retry_unreadable(&mut self, now_ms: u64) {
        for (id, name) in std::mem::take(&mut self.catalog.unreadable) {
            match repair(&self.catalog.dir, &name) {
                Ok(last) => self.record(name, last),
                Err(_) if self.catalog.is_deleted(&name) => {}
                Err(_) if self.limits.is_over_age(id, now_ms) => self.evict(&name),
                Err(_) => {
                    self.catalog.unreadable.insert(id, name);
                }
            }
        }
    }

    /// Deletes the files of a segment that has left the catalog, and keeps it from being replicated again.
    fn evict(&mut self, name: &SegmentName) {
        self.open.retain(|_, open| *open != name.id);
        let newest = self.catalog.trimmed.entry(name.group.clone()).or_default();
        *newest = name.id.max(*newest);

        for path in [name.list_path(&self.catalog.dir), name.path(&self.catalog.dir)] {
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot delete expired logs");
            }
        }
    }

    /// Durably deletes all segments of the selected groups, including those that are unreadable.
    ///
    /// # Errors
    /// Fails if any of their files may remain.
    pub fn erase(&mut self, is_erased: impl Fn(&RetentionGroup) -> bool) -> io::Result<()> {
        self.open.retain(|group, _| !is_erased(group));

        let dir = &self.catalog.dir;
        for name in SegmentName::list(dir)?.into_iter().filter(|name| is_erased(&name.group)) {
            self.catalog.segments.remove(&name.id);

            // The segment goes last, because a retry finds the chunk list only through it.
            let list_path = name.list_path(dir);
            if list_path.try_exists()? {
                fs::remove_file(list_path)?;
            }
            fs::remove_file(name.path(dir))?;
        }

        File::open(dir)?.sync_all()
    }

    fn new_id(&self, now_ms: u64) -> SegmentId {
        loop {
            let id = SegmentId::new(now_ms, RandomState::new().hash_one(()));
            if self.catalog.segment(id).is_none() {
                return id;
            }
        }
    }

    /// Appends chunks to a segment. The segment is fsynced before its chunk list is updated, so that nothing
    /// is replicated or indexed that a power loss could undo.
    fn append(
        &mut self,
        name: SegmentName,
        chunks: impl Iterator<Item = (Vec<u8>, Chunk)>,
    ) -> io::Result<()> {
        let before = self.catalog.segment(name.id).map(|segment| segment.last).unwrap_or_default();
        let mut bytes = Vec::new();
        let mut rows = Vec::new();
        let mut last = before;
        for (compressed, chunk) in chunks {
            last = list::add(&mut rows, last, &chunk, compressed.len())?;
            bytes.extend(compressed);
        }

        let dir = &self.catalog.dir;
        let is_new = before.end == 0;
        let segment = OpenOptions::new().write(true).create(is_new).open(name.path(dir))?;
        segment.write_all_at(&bytes, before.end.into())?;
        segment.sync_data()?;

        if is_new {
            File::open(dir)?.sync_all()?;
            File::create(name.list_path(dir))?;
        }

        let mut list = OpenOptions::new().append(true).open(name.list_path(dir))?;
        let list_len = list.metadata()?.len();
        if let Err(error) = list.write_all(&rows) {
            // A partial row would misalign all later rows.
            list.set_len(list_len)?;
            return Err(error);
        }

        self.record(name, last);
        Ok(())
    }

    fn record(&mut self, name: SegmentName, last: ChunkEntry) {
        self.changes += 1;
        self.catalog.unreadable.remove(&name.id);
        self.catalog.segments.insert(name.id, LogSegment { name, last, change: self.changes });
    }
}

/// Reconciles a segment with its chunk list, and returns the last entry.
///
/// If the list does not end where the segment does, as after a crash, it is rebuilt from the segment, and an
/// incomplete last chunk is cut off.
fn repair(dir: &Path, name: &SegmentName) -> io::Result<ChunkEntry> {
    let path = name.path(dir);
    let list_path = name.list_path(dir);
    let length = path.metadata()?.len();
    if let Some(last) = list::last(&list_path)
        && u64::from(last.end) == length
    {
        return Ok(last);
    }

    let (rows, last) = list::rebuild(&fs::read(&path)?)?;
    let segment = OpenOptions::new().write(true).open(&path)?;
    segment.set_len(last.end.into())?;
    segment.sync_all()?;
    fs::write(list_path, rows)?;
    Ok(last)
}
