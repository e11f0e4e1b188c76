//! Which packs a directory has at one moment, for readers.

use std::io;
use std::path::Path;
use std::sync::Arc;

use imbl::OrdMap;

use crate::chunk::{Chunk, Weight};
use crate::pack::{Listed, PackId, PackName, Reader, Shelf, list};

/// A catalog never changes, and a clone is cheap. Its packs may be deleted at any time; readers then find less.
#[derive(Debug, Clone)]
pub struct Catalog {
    pub(crate) dir: Arc<Path>,
    pub(crate) packs: OrdMap<PackId, Pack>,
    /// For each shelf, the newest pack that the limits have deleted since the store was opened.
    pub(crate) trimmed: OrdMap<Shelf, PackId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pack {
    pub name: PackName,
    pub last: Listed,
    /// A pack that grew later has a higher number. The numbers hold until the store is opened again.
    pub change: u64,
}

impl Catalog {
    /// Looks at a directory that another process writes.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn read(dir: &Path) -> io::Result<Catalog> {
        let listed = |name: PackName| {
            Some((name.id, Pack { last: list::last(&name.list_path(dir))?, name, change: 0 }))
        };
        Ok(Catalog {
            dir: dir.into(),
            trimmed: OrdMap::new(),
            packs: PackName::all_in(dir)?.into_iter().filter_map(listed).collect(),
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// All packs, in the order in which they were begun.
    pub fn packs(&self) -> impl DoubleEndedIterator<Item = &Pack> {
        self.packs.values()
    }

    pub fn pack(&self, id: PackId) -> Option<&Pack> {
        self.packs.get(&id)
    }

    /// Only one pack, with so many of its shelf before it and after it.
    pub(crate) fn around(&self, id: PackId, count: usize) -> Catalog {
        let shelf = self.pack(id).map(|pack| &pack.name.shelf);
        let is_near = |(_, pack): &(&PackId, &Pack)| Some(&pack.name.shelf) == shelf;
        let before = self.packs.range(..id).rev().filter(is_near).take(count);
        let near = before.chain(self.packs.range(id..).filter(is_near).take(count + 1));
        Catalog { packs: near.map(|(id, pack)| (*id, pack.clone())).collect(), ..self.clone() }
    }

    /// How many bytes of a pack are here.
    pub fn length_of(&self, id: PackId) -> u32 {
        self.pack(id).map_or(0, |pack| pack.last.end)
    }

    /// Whether a pack is so old that the limits would delete it here. Another server may have more room.
    pub fn has_outlived(&self, name: &PackName) -> bool {
        self.pack(name.id).is_none() && self.trimmed.get(&name.shelf).is_some_and(|newest| name.id <= *newest)
    }

    pub fn weight(&self) -> Weight {
        self.packs().map(|pack| pack.last.weight).sum()
    }

    /// The chunks of a pack from the offset `from` on.
    pub fn chunks_of(&self, pack: &Pack, from: u32) -> Vec<Listed> {
        let rows = list::backwards(&pack.name.list_path(&self.dir)).into_iter().flatten();
        let newer = rows.filter_map(|row| row.chunk()).take_while(|chunk| chunk.start >= from);
        let mut chunks: Vec<Listed> = newer.filter(|chunk| chunk.end <= pack.last.end).collect();
        chunks.reverse();
        chunks
    }

    /// The chunk between two offsets of a pack; `None` if it is gone or damaged.
    pub fn chunk(&self, pack: PackId, start: u32, end: u32) -> Option<Chunk> {
        let pack = self.pack(pack).filter(|pack| end <= pack.last.end)?;
        Reader::open(&self.dir, &pack.name).ok()?.chunk(start, end)
    }

    /// The sealed chunks that begin within `bytes` bytes from the offset `from` on, for a copy of the pack.
    ///
    /// # Errors
    /// The pack cannot be read.
    pub fn sealed(&self, pack: &Pack, from: u32, bytes: u32) -> io::Result<Vec<Vec<u8>>> {
        let (reader, mut start) = (Reader::open(&self.dir, &pack.name)?, from);
        let chunks = self.chunks_of(pack, from).into_iter().take_while(|chunk| chunk.start - from < bytes);
        // Each begins where the one before ended, so the copy gets the same bytes even if the list is wrong.
        chunks.map(|chunk| reader.sealed(std::mem::replace(&mut start, chunk.end), chunk.end)).collect()
    }
}
