//! Reads and sets the extended attributes, ACLs and holes of local files (see `xattr(7)` and `lseek(2)`).

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{Mode, OFlags, SeekFrom, XattrFlags};
use rustix::io::Errno;

use super::version;
use crate::store::acl::{self, Acl};
use crate::store::attributes::Class;
use crate::store::{Attributes, Entry};

/// The most bytes that Linux returns for the names of a file's extended attributes, or for one value.
const MAX_BYTES: usize = 64 << 10;
/// The size of the buffer that is tried first.
const USUAL_BYTES: usize = 512;
/// The size of the smallest hole that a copy gets.
const BLOCK_SIZE: usize = 4096;
/// The unit of `st_blocks`.
const SECTOR_SIZE: u64 = 512;

/// A file or directory whose extended attributes are read.
#[derive(Debug, Clone, Copy)]
pub(super) enum Inode<'a> {
    /// What has this name. A symlink is not followed.
    At(&'a Path),
    /// What this name leads to.
    Behind(&'a Path),
    Open(&'a File),
}

impl Inode<'_> {
    fn names(self) -> io::Result<Vec<u8>> {
        let names = fetch(|buffer| match self {
            Inode::At(path) => rustix::fs::llistxattr(path, buffer),
            Inode::Behind(path) => rustix::fs::listxattr(path, buffer),
            Inode::Open(file) => rustix::fs::flistxattr(file, buffer),
        });
        Ok(names?.unwrap_or_default())
    }

    fn value(self, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
        fetch(|buffer| match self {
            Inode::At(path) => rustix::fs::lgetxattr(path, name, buffer),
            Inode::Behind(path) => rustix::fs::getxattr(path, name, buffer),
            Inode::Open(file) => rustix::fs::fgetxattr(file, name, buffer),
        })
    }

    /// Returns the access ACL.
    pub(super) fn acl(self) -> io::Result<Option<Acl>> {
        Ok(self.value(acl::ACCESS.as_bytes())?.and_then(|value| Acl::parse(&value)))
    }

    /// Returns `entry` with the extended attributes of this inode, and with the mode that is safe without its ACL.
    pub(super) fn describe(self, mut entry: Entry) -> io::Result<Entry> {
        let names = self.names()?;
        let mut names: Vec<&[u8]> = names.split(|byte| *byte == 0).filter(|name| is_portable(name)).collect();
        // If there is no room for all attributes, the ACLs matter most.
        names.sort_by_key(|name| (Class::of(name) != Class::Acl, *name));

        for name in names {
            let Some(value) = self.value(name)? else { continue };
            if !entry.attributes.insert(name, &value) {
                let limit = Attributes::MAX_SIZE >> 10;
                entry.properties.unsupported.push(format!("extended attributes beyond {limit} KiB"));
                break;
            }
        }

        if let Some(acl) = entry.attributes.acl() {
            entry.mode = entry.mode.map(|mode| acl.narrow(mode));
        }
        Ok(entry)
    }

    fn has_holes(self, found: &Metadata) -> bool {
        let is_smaller_on_disk = found.blocks().saturating_mul(SECTOR_SIZE) < found.len();
        if !found.is_file() || !is_smaller_on_disk {
            return false;
        }

        // So is a file that its file system compresses.
        let has_hole =
            |file: &File| rustix::fs::seek(file, SeekFrom::Hole(0)).is_ok_and(|at| at < found.len());
        let open = |path: &Path, flags: OFlags| {
            let flags = flags | OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
            rustix::fs::open(path, flags, Mode::empty()).is_ok_and(|file| has_hole(&file.into()))
        };
        match self {
            Inode::At(path) => open(path, OFlags::NOFOLLOW),
            Inode::Behind(path) => open(path, OFlags::empty()),
            Inode::Open(file) => has_hole(file),
        }
    }

    /// Returns the attributes that follow from the inode's metadata, which are all but the extended ones.
    pub(super) fn layout(self, found: &Metadata) -> Attributes {
        let mut attributes = Attributes::default();
        attributes.is_sparse = self.has_holes(found);

        // With the version, names are linked only if they were listed with the same content.
        if !found.is_dir() && found.nlink() > 1 {
            let identity = format!("{} {} {}", found.dev(), found.len(), version::of(found));
            attributes.link = Some(blake3::hash(identity.as_bytes()).to_hex()[..32].to_owned());
        }
        attributes
    }
}

/// Calls a function that fills a buffer. Returns `None` if there is nothing that this process can see.
fn fetch(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> io::Result<Option<Vec<u8>>> {
    let mut buffer = vec![0; USUAL_BYTES];
    let mut length = call(&mut buffer);
    if length == Err(Errno::RANGE) {
        buffer = vec![0; MAX_BYTES];
        length = call(&mut buffer);
    }

    match length {
        Ok(length) => {
            buffer.truncate(length);
            Ok(Some(buffer))
        }
        // Access is denied if the content cannot be read either, which the transfer then reports.
        Err(Errno::NODATA | Errno::NOTSUP | Errno::NOSYS | Errno::ACCESS | Errno::PERM) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns `true` for the attributes that a backup records and a restore sets. The others are Berth's own, or are
/// interfaces of one kind of file system.
fn is_portable(name: &[u8]) -> bool {
    let is_stored =
        ["user.", "trusted.", "security."].iter().any(|prefix| name.starts_with(prefix.as_bytes()));
    (is_stored && name != version::ATTRIBUTE.as_bytes()) || Class::of(name) == Class::Acl
}

/// Gives a file or directory the extended attributes of its source and no others, as far as that is permitted. A
/// restore reports afterwards what was not. Returns the mode to set in place of `mode`.
///
/// The owner must be set first, because that clears a program's capabilities. The file stays writable for its owner,
/// without which an unprivileged process could not set attributes.
pub(super) fn restore(file: &File, source: &Entry, mode: u32) -> io::Result<u32> {
    let mut wanted: Vec<_> = source.attributes.extended().filter(|(name, _)| is_portable(name)).collect();
    // If the file system has no room for all attributes, the ACLs matter most.
    wanted.sort_by_key(|(name, _)| Class::of(name) != Class::Acl);

    let present = Inode::Open(file).names()?;
    for name in present.split(|byte| *byte == 0).filter(|name| is_portable(name)) {
        if Class::of(name) != Class::Label && wanted.iter().all(|(wanted, _)| wanted != name) {
            let _ = rustix::fs::fremovexattr(file, name);
        }
    }

    let has_group = source.owner.map(|owner| owner.gid) == Some(file.metadata()?.gid());
    let set =
        |name: &[u8], value: &[u8]| rustix::fs::fsetxattr(file, name, value, XattrFlags::empty()).is_ok();
    let mut restored_mode = mode;
    for (name, value) in &wanted {
        if Class::of(name) != Class::Acl {
            set(name, value);
            continue;
        }

        let is_access = name == acl::ACCESS.as_bytes();
        let acl = Acl::parse(value).map(|mut acl| {
            if !has_group {
                acl.close_to_group();
            }
            if is_access {
                acl.open_to_owner();
            }
            acl
        });
        match acl.filter(|acl| set(name, &acl.to_bytes())) {
            Some(acl) if is_access => restored_mode = acl.widen(mode),
            Some(_) => {}
            // An inherited or earlier ACL must not stay in its place.
            None => {
                let _ = rustix::fs::fremovexattr(file, &name[..]);
            }
        }
    }
    Ok(restored_mode)
}

/// Sets the extended attributes of a new symlink, as far as that is permitted.
pub(super) fn restore_symlink(path: &Path, source: &Entry) {
    for (name, value) in source.attributes.extended().filter(|(name, _)| is_portable(name)) {
        let _ = rustix::fs::lsetxattr(path, &name[..], &value, XattrFlags::empty());
    }
}

/// Removes the ACL that a new file or directory has inherited from its parent. Otherwise, the group bits of its mode
/// would admit the users that the ACL names.
pub(super) fn remove_inherited_acl(file: &File) -> io::Result<()> {
    if Inode::Open(file).acl()?.is_none() {
        return Ok(());
    }
    Ok(rustix::fs::fremovexattr(file, acl::ACCESS)?)
}

/// Returns the number of bytes from `offset` on that are a hole, in a file of `size` bytes.
pub(super) fn hole_length(file: &File, offset: u64, size: u64) -> u64 {
    let end = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Ok(data) => data.min(size),
        Err(Errno::NXIO) => size,
        Err(_) => offset,
    };
    end.saturating_sub(offset)
}

/// Writes a part of a file that already has its final length. If the source has holes, blocks of zeros are left
/// unwritten, as with `cp`.
pub(super) fn write_content(file: &File, source: &Entry, offset: u64, bytes: &[u8]) -> io::Result<()> {
    if !source.attributes.is_sparse {
        return file.write_all_at(bytes, offset);
    }

    let write = |start: usize, end: usize| file.write_all_at(&bytes[start..end], offset + start as u64);
    let mut start = 0;
    for (block, at) in bytes.chunks(BLOCK_SIZE).zip((0..).step_by(BLOCK_SIZE)) {
        if *block == ZEROS[..block.len()] {
            write(start, at)?;
            start = at + block.len();
        }
    }
    write(start, bytes.len())
}

static ZEROS: [u8; BLOCK_SIZE] = [0; BLOCK_SIZE];
