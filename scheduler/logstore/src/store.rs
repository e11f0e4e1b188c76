//! The one writer of a directory of packs.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;

use imbl::OrdMap;

use crate::catalog::{Catalog, Pack};
use crate::chunk::{Chunk, Weight};
use crate::disk::Disk;
use crate::limits::Limits;
use crate::pack::{Listed, PackId, PackName, Shelf, list};

#[cfg(test)]
mod tests;

#[derive(Debug)]
pub struct Store {
    catalog: Catalog,
    limits: Limits,
    /// The limit of all shelves as it was set. That in `limits` also depends on the disk.
    total_max: Weight,
    /// The weight at which the disk became low.
    frozen: Option<Weight>,
    /// The packs that this value has begun, and that take new chunks.
    open: BTreeMap<Shelf, PackId>,
    changes: u64,
}

impl Store {
    /// Makes the directory if it is missing. Repairs what a crash has torn, and lists packs that were put there.
    ///
    /// # Errors
    /// The directory cannot be made or read. A single pack that cannot be read is left out.
    pub fn open(dir: &Path, limits: Limits) -> io::Result<Store> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut store = Store::empty(dir, limits);
        let mut names = PackName::all_in(dir)?;
        names.sort_by_key(|name| name.id);
        for name in names {
            match repair(dir, &name) {
                Ok(last) => store.note(name, last),
                Err(error) => tracing::warn!(pack = %name, %error, "a pack of logs cannot be read"),
            }
        }
        Ok(store)
    }

    /// A store for a directory that cannot be opened. It takes new chunks as soon as the directory does.
    pub fn empty(dir: &Path, limits: Limits) -> Store {
        let catalog = Catalog { dir: dir.into(), packs: OrdMap::new(), trimmed: OrdMap::new() };
        Store { catalog, limits, total_max: limits.total, frozen: None, open: BTreeMap::new(), changes: 0 }
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Adds new chunks to a shelf. They are on the disk when it returns.
    ///
    /// # Errors
    /// The disk has not taken them.
    pub fn add(&mut self, shelf: &Shelf, chunks: Vec<Chunk>, now_ms: u64) -> io::Result<()> {
        // After a failure the pack stays closed, so that no two copies can have different bytes at one offset.
        let open = self.open.remove(shelf).and_then(|id| self.catalog.pack(id));
        let id = match open.filter(|pack| !self.limits.is_full(pack, now_ms)) {
            Some(pack) => pack.name.id,
            None => self.new_id(now_ms),
        };
        let sealed: io::Result<Vec<_>> = chunks.into_iter().map(|chunk| Ok((chunk.seal()?, chunk))).collect();
        self.append(PackName { id, shelf: shelf.clone() }, sealed?.into_iter())?;
        self.open.insert(shelf.clone(), id);
        Ok(())
    }

    /// Adds what another copy of a pack has from the offset `from` on. Does nothing unless the copy here ends there.
    ///
    /// # Errors
    /// The disk has not taken them.
    pub fn extend(&mut self, name: PackName, from: u32, sealed: Vec<Vec<u8>>) -> io::Result<()> {
        // A pack that somebody has deleted is copied again from its beginning.
        if self.catalog.pack(name.id).is_some_and(|pack| {
            !pack.name.list_path(&self.catalog.dir).exists() || !pack.name.path(&self.catalog.dir).exists()
        }) {
            self.catalog.packs.remove(&name.id);
            return Err(io::Error::other(format!("{name} was deleted")));
        }
        let is_other = self.catalog.pack(name.id).is_some_and(|pack| pack.name != name);
        if is_other || sealed.is_empty() || self.catalog.length_of(name.id) != from {
            return Ok(());
        }
        let opened = sealed.into_iter().map(|sealed| {
            let chunk = Chunk::open(&sealed).unwrap_or_default();
            (sealed, chunk)
        });
        self.append(name, opened)
    }

    /// Deletes the packs that are beyond the limits. All logs get at most a quarter of the disk. On a low disk they stay
    /// as large as they are, or at a hundredth of it: what others write there must not delete them all.
    pub fn trim(&mut self, now_ms: u64, disk: Disk) {
        let present = || self.catalog.weight().max(disk.bytes / 100);
        self.frozen = disk.is_low().then(|| self.frozen.unwrap_or_else(present));
        self.limits.total = self.total_max.min(disk.bytes / 4).min(self.frozen.unwrap_or(Weight::MAX));
        for id in self.limits.surplus(self.catalog.packs(), now_ms) {
            let Some(Pack { name, .. }) = self.catalog.packs.remove(&id) else { continue };
            self.open.retain(|_, open| *open != id);
            let newest = self.catalog.trimmed.entry(name.shelf.clone()).or_default();
            *newest = id.max(*newest);
            for path in [name.list_path(&self.catalog.dir), name.path(&self.catalog.dir)] {
                if let Err(error) = fs::remove_file(&path) {
                    tracing::warn!(path = %path.display(), %error, "old logs cannot be deleted");
                }
            }
        }
    }

    fn new_id(&self, now_ms: u64) -> PackId {
        loop {
            let id = PackId::new(now_ms, RandomState::new().hash_one(()));
            if self.catalog.pack(id).is_none() {
                return id;
            }
        }
    }

    /// Syncs the pack before it lists the chunks: nobody copies or indexes what a loss of power could take back.
    fn append(&mut self, name: PackName, chunks: impl Iterator<Item = (Vec<u8>, Chunk)>) -> io::Result<()> {
        let before = self.catalog.pack(name.id).map(|pack| pack.last).unwrap_or_default();
        let (mut bytes, mut rows, mut last) = (Vec::new(), Vec::new(), before);
        for (sealed, chunk) in chunks {
            last = list::add(&mut rows, last, &chunk, sealed.len())?;
            bytes.extend(sealed);
        }
        let (dir, is_new) = (&self.catalog.dir, before.end == 0);
        let pack = OpenOptions::new().write(true).create(is_new).open(name.path(dir))?;
        pack.write_all_at(&bytes, before.end.into())?;
        pack.sync_data()?;
        if is_new {
            File::open(dir)?.sync_all()?;
            File::create(name.list_path(dir))?;
        }
        let mut list = OpenOptions::new().append(true).open(name.list_path(dir))?;
        let listed = list.metadata()?.len();
        if let Err(error) = list.write_all(&rows) {
            // Half a row would shift all later ones.
            list.set_len(listed)?;
            return Err(error);
        }
        self.note(name, last);
        Ok(())
    }

    fn note(&mut self, name: PackName, last: Listed) {
        self.changes += 1;
        self.catalog.packs.insert(name.id, Pack { name, last, change: self.changes });
    }
}

/// Makes a pack and its list agree, and returns the last chunk.
fn repair(dir: &Path, name: &PackName) -> io::Result<Listed> {
    let (path, list_path) = (name.path(dir), name.list_path(dir));
    let length = path.metadata()?.len();
    if let Some(last) = list::last(&list_path).filter(|last| u64::from(last.end) == length) {
        return Ok(last);
    }
    let (rows, last) = list::rebuild(&fs::read(&path)?)?;
    let pack = OpenOptions::new().write(true).open(&path)?;
    pack.set_len(last.end.into())?;
    pack.sync_all()?;
    fs::write(list_path, rows)?;
    Ok(last)
}
