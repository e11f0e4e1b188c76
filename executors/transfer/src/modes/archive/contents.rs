//! The extracted entries of an archive, as the source of a transfer.
//!
//! The tar and ZIP readers add each entry to `Contents`, and an ordinary file transfer then copies the
//! entries to the destination. Archives are untrusted, so this is where their paths, symlinks, modes and
//! sizes are checked.
//!
//! All file content goes into one unnamed temporary file. No name from the archive is ever used as a local
//! path, so staging cannot be led outside its directory or through a symlink.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;

use jiff::Timestamp;

use super::{corrupt, entry_error, rejected, temp_error};
use crate::error::Error;
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::store::{Entries, Entry, EntryKind, PrivateRoot, Prune, Source};
use crate::task::shutdown;

/// Maximum ratio of unpacked size to archive size, to protect against decompression bombs.
const MAX_EXPANSION_RATIO: u64 = 200;
/// Archives may always expand to this many bytes, regardless of their expansion ratio.
const MIN_SIZE_LIMIT: u64 = 1 << 30;
/// Maximum length of a path or of a symlink's target, in bytes.
pub(super) const MAX_PATH_BYTES: usize = 4096;
/// Approximate memory that an entry takes besides its path, in bytes.
const ENTRY_OVERHEAD: usize = 160;
/// The mode bits that an archive is not trusted with: setuid, setgid, and write permission for everyone.
const UNSAFE_MODE_BITS: u32 = 0o6002;
/// Maximum number of bytes of an invalid name that a message quotes.
const MAX_QUOTED_BYTES: usize = 100;
const BUFFER_SIZE: usize = 64 << 10;

/// What an archive records about an entry.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Attributes {
    pub(super) mode: Option<u32>,
    pub(super) modified: Option<Timestamp>,
}

#[derive(Debug, Clone)]
pub(super) enum Content {
    /// A range of the temporary file, and the start of its BLAKE3 digest.
    File {
        offset: u64,
        size: u64,
        digest: [u8; 16],
    },
    Directory,
    Symlink(Box<[u8]>),
    /// An entry that a transfer does not create, described by a noun such as `FIFO`.
    Special(&'static str),
}

#[derive(Debug)]
struct Member {
    content: Content,
    attributes: Attributes,
}

#[derive(Debug)]
pub(super) struct Contents {
    /// The entries by path, without a trailing slash.
    members: BTreeMap<Box<[u8]>, Member>,
    data: File,
    data_size: u64,
    buffer: Vec<u8>,
    /// Number of bytes that may still be extracted.
    pub(super) bytes_left: u64,
    /// Number of bytes of memory that further entries of `members` may take.
    memory_left: u64,
    pub(super) report: Report,
    /// The permissions that both the archive and the directory from which it was made grant.
    pub(super) root_mode: u32,
}

impl Contents {
    pub(super) fn new(spec: &TransferSpec, archive_size: u64) -> Result<Contents, Error> {
        Ok(Contents {
            members: BTreeMap::new(),
            data: tempfile::tempfile().map_err(|error| temp_error(&error))?,
            data_size: 0,
            buffer: vec![0; BUFFER_SIZE],
            bytes_left: archive_size.saturating_mul(MAX_EXPANSION_RATIO).max(MIN_SIZE_LIMIT),
            memory_left: spec.options.memory / 2,
            report: spec.report.clone(),
            root_mode: 0o777,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Adds a regular file, and returns its size.
    pub(super) fn add_file(
        &mut self,
        name: &[u8],
        attributes: Attributes,
        from: &mut dyn Read,
    ) -> Result<u64, Error> {
        let offset = self.data_size;
        let mut hasher = blake3::Hasher::new();
        loop {
            let count = from.read(&mut self.buffer).map_err(corrupt)?;
            if count == 0 {
                break;
            }

            self.charge(count as u64)?;
            hasher.update(&self.buffer[..count]);
            self.data.write_all(&self.buffer[..count]).map_err(|error| temp_error(&error))?;
            self.data_size += count as u64;
        }

        let size = self.data_size - offset;
        let mut digest = [0; 16];
        hasher.finalize_xof().fill(&mut digest);
        self.add(name, attributes, Content::File { offset, size, digest })?;
        Ok(size)
    }

    /// Adds a copy of the earlier entry `target`.
    pub(super) fn add_hard_link(&mut self, name: &[u8], target: &[u8]) -> Result<(), Error> {
        let first = self.members.get(&normalize(target)?[..]);
        let Some(Member { content, attributes }) =
            first.filter(|first| !matches!(first.content, Content::Directory))
        else {
            return Err(entry_error(name, "is a hard link to a file that is not in the archive"));
        };

        let content = content.clone();
        let attributes = *attributes;
        if let Content::File { size, .. } = content {
            self.charge(size)?;
        }

        let reason = format!("it is a separate copy of {} rather than a hard link", display(target));
        self.report.altered(display(name), reason);
        self.add(name, attributes, content)
    }

    /// Adds an entry and the directories above it. Of several entries with one name the last is kept, as tar
    /// does.
    pub(super) fn add(
        &mut self,
        name: &[u8],
        mut attributes: Attributes,
        mut content: Content,
    ) -> Result<(), Error> {
        let path = normalize(name)?;
        match &content {
            Content::Directory if path.is_empty() => {
                self.root_mode &= attributes.mode.unwrap_or(0o777);
                return Ok(());
            }
            _ if path.is_empty() => return Err(entry_error(name, "is not a file name")),
            Content::Symlink(target) if !stays_inside(&path, target) => {
                content = Content::Special("symlink that may point outside the destination");
            }
            Content::File { .. } | Content::Directory => {
                if let Some(mode) = attributes.mode
                    && mode & UNSAFE_MODE_BITS != 0
                {
                    let safe = mode & !UNSAFE_MODE_BITS;
                    self.report.altered(display(&path), format!("its unsafe mode {mode:o} became {safe:o}"));
                    attributes.mode = Some(safe);
                }
            }
            Content::Symlink(_) | Content::Special(_) => {}
        }

        for (slash, _) in path.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
            let ancestor = &path[..slash];
            let is_known =
                matches!(self.members.get(ancestor), Some(Member { content: Content::Directory, .. }));
            if !is_known {
                let directory = Member { content: Content::Directory, attributes: Attributes::default() };
                self.insert(ancestor, directory)?;
            }
        }

        self.insert(&path, Member { content, attributes })
    }

    fn insert(&mut self, path: &[u8], member: Member) -> Result<(), Error> {
        let target_bytes = if let Content::Symlink(target) = &member.content { target.len() } else { 0 };
        let memory_left = self.memory_left.checked_sub((ENTRY_OVERHEAD + path.len() + target_bytes) as u64);
        self.memory_left =
            memory_left.ok_or_else(|| rejected("it has too many entries; increase the task's memory"))?;

        let is_dir = matches!(member.content, Content::Directory);
        let Some(replaced) = self.members.insert(path.into(), member) else { return Ok(()) };

        let was_dir = matches!(replaced.content, Content::Directory);
        if was_dir != is_dir {
            return Err(entry_error(path, "is both a directory and a file or link"));
        }
        if !is_dir {
            self.report.skipped(display(path), "a later entry of the archive has the same name");
        }
        Ok(())
    }

    /// Counts extracted bytes against the limit.
    fn charge(&mut self, bytes: u64) -> Result<(), Error> {
        shutdown::check()?;
        let too_large = || rejected(format!("it expands to more than {MAX_EXPANSION_RATIO} times its size"));
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or_else(too_large)?;
        Ok(())
    }
}

impl Source for Contents {
    fn list(&self, _: Prune) -> Entries<'_> {
        Box::new(self.members.iter().map(|(path, Member { content, attributes })| {
            let mut path = path.to_vec();
            if matches!(content, Content::Directory) {
                path.push(b'/');
            }

            let mut entry = Entry { mode: attributes.mode, modified: attributes.modified, ..Entry::at(path) };
            match content {
                Content::File { size, digest, .. } => {
                    // The version decides whether an existing copy is current. It is derived from the content
                    // and the mode, because archives often give different versions of a file the same
                    // modification time.
                    entry.version =
                        format!("{:x} {:o}", u128::from_be_bytes(*digest), entry.mode.unwrap_or(0));
                    entry.size = *size;
                }
                Content::Directory => entry.kind = EntryKind::Directory,
                Content::Symlink(target) => entry.kind = EntryKind::Symlink { target: target.to_vec() },
                Content::Special(noun) => {
                    let reason =
                        format!("cannot extract {}: it is a {noun}; leave it out with `exclude`", entry.path);
                    entry.kind = EntryKind::Unreadable { reason };
                }
            }
            Ok(entry)
        }))
    }

    fn private_root(&self) -> Result<Option<PrivateRoot>, Error> {
        Ok(PrivateRoot::from_mode(self.root_mode))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let Some(Member { content: Content::File { offset: start, .. }, .. }) =
            self.members.get(entry.path_bytes())
        else {
            return Ok(None);
        };

        let read = self.data.read_exact_at(buffer, start + offset);
        read.map(Some).map_err(|error| Error::from_disk("read the extracted files", &error))
    }
}

pub(super) fn display(name: &[u8]) -> String {
    Entry::at(name.to_vec()).path
}

fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."))
}

/// Returns a name without `.` and redundant slashes.
fn normalize(name: &[u8]) -> Result<Vec<u8>, Error> {
    if name.len() > MAX_PATH_BYTES || name.contains(&0) {
        return Err(entry_error(
            &name[..name.len().min(MAX_QUOTED_BYTES)],
            "is too long for a path, or contains a NUL byte",
        ));
    }
    if name.starts_with(b"/") || components(name).any(|part| part == b"..") {
        return Err(entry_error(name, "is a path outside the destination"));
    }

    Ok(components(name).collect::<Vec<_>>().join(&b'/'))
}

/// Returns `true` if a symlink cannot lead out of the extracted tree. `..` is accepted only at the start of
/// the target, because after another symlink it could lead anywhere.
///
/// For a link at `a/b/link`, the target `../../c` is accepted, whereas `../../../c` and `c/../d` are not.
fn stays_inside(path: &[u8], target: &[u8]) -> bool {
    let is_parent = |part: &&[u8]| *part == b"..";
    let parents = components(target).take_while(is_parent).count();
    !target.starts_with(b"/")
        && parents < components(path).count()
        && components(target).filter(is_parent).count() == parents
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn rejects_escapes_and_bombs() {
        let mut contents = Contents::new(&TransferSpec::default(), 0).unwrap();
        let none = Attributes::default();
        contents.add(b"link", none, Content::Symlink(b"dir"[..].into())).unwrap();
        for name in ["../a", "a/../../b", "/etc/x", ".", "link/a"] {
            assert!(contents.add_file(name.as_bytes(), none, &mut io::empty()).is_err(), "{name}");
        }
        contents.bytes_left = 1 << 20;
        let error = contents.add_file(b"zeros", none, &mut io::repeat(0)).unwrap_err();
        assert!(error.message.contains("times its size"), "{error}");
    }

    #[test]
    fn keeps_only_symlinks_that_stay_inside() {
        for (target, is_inside) in
            [("b", true), ("../b", true), ("../..", false), ("/b", false), ("b/../c", false)]
        {
            assert_eq!(stays_inside(b"dir/link", target.as_bytes()), is_inside, "{target}");
        }
    }
}
