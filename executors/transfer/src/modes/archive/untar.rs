//! Adds the entries of a tar archive to the contents of a transfer.

use std::io::Read;

use berth_archive::tar::{Entry, Kind, Reader, Time};
use jiff::Timestamp;

use super::contents::{Attributes, Content, Contents, display};
use super::{corrupt, entry_error};
use crate::error::Error;

/// Adds all entries of an uncompressed archive to `contents`.
pub(super) fn read(from: impl Read, contents: &mut Contents) -> Result<(), Error> {
    let mut archive = Reader::new(from);
    while let Some(entry) = archive.next_entry().map_err(corrupt)? {
        add(entry, &mut archive, contents)?;
    }

    // Unlike a layer of an image, the archive has no digest that would show that entries are missing.
    archive.finish(contents.bytes_left).map_err(corrupt)
}

fn add(entry: Entry, data: &mut impl Read, contents: &mut Contents) -> Result<(), Error> {
    let name = &entry.path;
    if entry.has_attributes {
        contents.report.altered(display(name), "its extended attributes or ACL were not kept");
    }

    let attributes = Attributes { mode: entry.mode, modified: entry.modified.and_then(timestamp) };
    let content = match entry.kind {
        Kind::File => return contents.add_file(name, attributes, data).map(drop),
        Kind::HardLink => return contents.add_hard_link(name, &entry.link_target),
        Kind::Directory => Content::Directory,
        Kind::Symlink => Content::Symlink(entry.link_target.into()),
        Kind::Fifo => Content::Special("FIFO"),
        Kind::Device => Content::Special("device"),
        Kind::Other(flag) => {
            return Err(entry_error(name, format!("has the unsupported tar type `{}`", flag.escape_ascii())));
        }
    };
    contents.add(name, attributes, content)
}

fn timestamp(time: Time) -> Option<Timestamp> {
    Timestamp::new(time.seconds, time.nanoseconds.try_into().ok()?).ok()
}
