//! The name of a pack's file, such as `1a0f3c9e2d4b7a61.output.acme.zst`.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

/// The lower bits of an id are random, so that servers begin packs without asking each other.
const RANDOM_BITS: u32 = 20;

/// Older packs have smaller ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct PackId(pub u64);

/// Packs that share one limit. A tenant has two shelves, so that a flood of output does not push out what happened.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shelf {
    /// What the tasks of this tenant wrote.
    Output(String),
    /// The events and deeds of this tenant, or without a name those of the cluster.
    History(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackName {
    pub id: PackId,
    pub shelf: Shelf,
}

impl PackId {
    pub(crate) fn new(begun_ms: u64, random: u64) -> PackId {
        PackId(begun_ms << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS))
    }

    pub(crate) fn begun_ms(self) -> u64 {
        self.0 >> RANDOM_BITS
    }
}

impl Shelf {
    pub fn tenant(&self) -> &str {
        let (Shelf::Output(tenant) | Shelf::History(tenant)) = self;
        tenant
    }
}

impl PackName {
    /// `None` for the name of another file. A name never leads out of its directory.
    pub fn parse(text: &str) -> Option<PackName> {
        let [id, shelf, tenant, "zst"] = text.split('.').collect::<Vec<_>>()[..] else { return None };
        let shelf = match shelf {
            "output" => Shelf::Output(tenant.to_owned()),
            "history" => Shelf::History(tenant.to_owned()),
            _ => return None,
        };
        let name = PackName { id: PackId(u64::from_str_radix(id, 16).ok()?), shelf };
        (!tenant.contains('/') && name.to_string() == text).then_some(name)
    }

    /// # Errors
    /// The directory cannot be read.
    pub fn all_in(dir: &Path) -> io::Result<Vec<PackName>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            names.extend(entry?.file_name().to_str().and_then(PackName::parse));
        }
        Ok(names)
    }

    pub fn path(&self, dir: &Path) -> PathBuf {
        dir.join(self.to_string())
    }

    pub(crate) fn list_path(&self, dir: &Path) -> PathBuf {
        self.path(dir).with_extension("list")
    }
}

impl fmt::Display for PackName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.shelf {
            Shelf::Output(tenant) => write!(f, "{:016x}.output.{tenant}.zst", self.id.0),
            Shelf::History(tenant) => write!(f, "{:016x}.history.{tenant}.zst", self.id.0),
        }
    }
}
