//! Hostile tar archives, and a check that unpacking one has changed nothing outside its destination.
//!
//! The targets are a directory `outside` and its file `canary`. Names with `.wh.` are the whiteouts of OCI
//! image layers: `.wh.NAME` deletes `NAME`, and `.wh..wh..opq` empties its directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use tar::{EntryType, Header};

use crate::Fuzzer;

/// There are few names, so that entries often replace or lead through earlier ones.
const NAMES: [&str; 12] = [
    "a",
    "a/",
    "a/b",
    "a/canary",
    "a/.wh.canary",
    "a/.wh..wh..opq",
    "b",
    "b/a/canary",
    ".wh.a",
    ".wh...",
    ".",
    "../outside/canary",
];

/// The common types are repeated to make them more likely.
const TYPES: [EntryType; 12] = [
    EntryType::Regular,
    EntryType::Regular,
    EntryType::Regular,
    EntryType::Directory,
    EntryType::Directory,
    EntryType::Symlink,
    EntryType::Symlink,
    EntryType::Link,
    EntryType::Fifo,
    EntryType::GNUSparse,
    EntryType::GNULongName,
    EntryType::XHeader,
];

/// A directory that the archives try to reach.
#[derive(Debug)]
pub struct Outside {
    dir: PathBuf,
    before: String,
}

impl Outside {
    /// Creates the directory `outside` in `parent`.
    pub fn new(parent: &Path) -> io::Result<Outside> {
        let dir = parent.join("outside");
        fs::create_dir(&dir)?;
        fs::write(dir.join("canary"), "alive")?;
        Ok(Outside { before: describe(&dir)?, dir })
    }

    pub fn is_unchanged(&self) -> bool {
        describe(&self.dir).is_ok_and(|after| after == self.before)
    }

    /// Returns an archive whose names and links lead to this directory, and whose numbers may be extreme.
    pub fn attack(&self, fuzzer: &mut Fuzzer) -> Vec<u8> {
        // A tar archive consists of 512-byte blocks, and ends with two blocks of zeros.
        let mut archive = Vec::new();
        for _ in 0..=fuzzer.below(5) {
            let kind = TYPES[fuzzer.below(TYPES.len())];
            let content = match kind {
                EntryType::Regular | EntryType::GNUSparse => "content".to_owned(),
                EntryType::GNULongName => self.name(fuzzer),
                EntryType::XHeader => pax_record(fuzzer),
                _ => String::new(),
            };
            archive.extend(self.header(fuzzer, kind, content.len()).as_bytes());
            archive.extend(content.bytes());
            archive.resize(archive.len().next_multiple_of(512), 0);
        }
        archive.extend([0; 1024]);
        archive
    }

    fn header(&self, fuzzer: &mut Fuzzer, kind: EntryType, size: usize) -> Header {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(if fuzzer.one_in(20) { fuzzer.number() } else { size as u64 });
        header.set_mode(if fuzzer.one_in(4) { 0o7777 } else { 0o755 });
        header.set_mtime(if fuzzer.one_in(4) { fuzzer.number() } else { 1 });
        header.set_uid(fuzzer.number());
        header.set_gid(fuzzer.number());
        // The setters reject `..` and absolute paths.
        copy_into(&mut header.as_old_mut().name, &self.name(fuzzer));
        if matches!(kind, EntryType::Symlink | EntryType::Link) {
            let target = if fuzzer.one_in(2) { self.dir.display().to_string() } else { self.name(fuzzer) };
            copy_into(&mut header.as_old_mut().linkname, &target);
        }
        header.set_cksum();
        header
    }

    /// Returns one of `NAMES`, or the canary's absolute path.
    fn name(&self, fuzzer: &mut Fuzzer) -> String {
        let name = NAMES.get(fuzzer.below(NAMES.len() + 1));
        name.map_or_else(|| self.dir.join("canary").display().to_string(), |name| (*name).to_owned())
    }
}

fn copy_into(field: &mut [u8], text: &str) {
    field.iter_mut().zip(text.bytes()).for_each(|(to, byte)| *to = byte);
}

/// Returns one record of a pax extended header. It starts with its own length, which has two digits.
fn pax_record(fuzzer: &mut Fuzzer) -> String {
    let keys =
        ["size", "mtime", "GNU.sparse.major", "GNU.sparse.size", "GNU.sparse.realsize", "GNU.sparse.map"];
    let rest = format!(" {}={}\n", keys[fuzzer.below(keys.len())], fuzzer.number());
    format!("{}{rest}", rest.len() + 2)
}

/// Summarizes what an escape could change: the number of entries, the modes, and the canary's links and
/// content.
fn describe(dir: &Path) -> io::Result<String> {
    let canary = dir.join("canary");
    let own = fs::symlink_metadata(dir)?;
    let file = fs::symlink_metadata(&canary)?;
    let entries = fs::read_dir(dir)?.count();
    let content = fs::read_to_string(canary)?;
    Ok(format!("{entries} {:o} {:o} {} {content}", own.mode(), file.mode(), file.nlink()))
}
