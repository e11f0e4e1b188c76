//! The entries of a listing.

use std::fmt::Write as _;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Attributes, Capabilities, Properties};

/// The [`Entry::copied_from`] of an object that is visible although its content is incomplete.
pub(super) const UNFINISHED: &str = "unfinished";

/// What an entry is. Listings include every kind, so that the engine can report what it does not copy.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum EntryKind {
    /// A regular file or an object.
    #[default]
    File,
    /// A directory, or an object store's marker for one. Its path ends with a slash.
    Directory,
    Symlink {
        target: Vec<u8>,
    },
    /// Something that has no content to copy. The description is a noun such as `FIFO`.
    Special {
        description: String,
    },
    /// An entry that could not be examined, or a directory that could not be listed.
    Unreadable {
        reason: String,
    },
}

/// The numeric owner of a local file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    #[serde(rename = "uid")]
    pub uid: u32,
    #[serde(rename = "gid")]
    pub gid: u32,
}

/// A file, object or other entry, identified by its path relative to the transferred directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// The path. Bytes that are not valid UTF-8 appear as `\xNN`.
    pub path: String,
    /// The exact path, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw_path: Option<Vec<u8>>,
    pub kind: EntryKind,
    /// Length of the content in bytes, or 0 for anything but a file.
    pub size: u64,
    /// An opaque value that changes whenever the content does.
    pub version: String,
    /// Modification time, if the store reports one.
    #[serde(with = "optional_time")]
    pub modified: Option<Timestamp>,
    /// Time of the last change of any kind (`ctime`), for local files. Unlike `modified`, it cannot be set.
    #[serde(with = "optional_time")]
    pub changed: Option<Timestamp>,
    /// The [fingerprint](Entry::fingerprint) of the source file that this entry was copied from. Empty if the
    /// entry was not written by a transfer, or the listing does not include it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub copied_from: String,
    /// Permission bits, including the setuid, setgid and sticky bits. Those of an entry with an ACL are narrowed, so
    /// that a copy which has only these bits grants nobody more than the ACL does.
    pub mode: Option<u32>,
    pub owner: Option<Owner>,
    /// The properties that the listing includes. In an entry that is passed to a write, all properties.
    #[serde(skip_serializing_if = "Properties::is_empty")]
    pub properties: Properties,
    #[serde(skip_serializing_if = "Attributes::is_empty")]
    pub attributes: Attributes,
    /// The entry is from a backup that did not record `attributes`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unknown_attributes: bool,
}

impl Entry {
    /// Creates an entry for an empty file whose path may be any bytes.
    pub fn at(path: Vec<u8>) -> Entry {
        match String::from_utf8(path) {
            Ok(path) => Entry { path, ..Entry::default() },
            Err(error) => {
                let raw = error.into_bytes();
                Entry { path: escape_invalid(&raw), raw_path: Some(raw), ..Entry::default() }
            }
        }
    }

    /// Returns the exact path, which identifies the entry and determines its position in a sorted listing.
    pub fn path_bytes(&self) -> &[u8] {
        self.raw_path.as_deref().unwrap_or(self.path.as_bytes())
    }

    pub fn is_file(&self) -> bool {
        self.kind == EntryKind::File
    }

    pub fn is_dir(&self) -> bool {
        self.kind == EntryKind::Directory
    }

    /// Returns `true` if the entry was listed on a local disk. Only then do empty `attributes` mean that it has none.
    pub(crate) fn has_attributes(&self) -> bool {
        self.owner.is_some() && !self.has_unknown_attributes
    }

    /// Returns the text that assigns an entry of the source to a shard. Names that are to be linked share one.
    pub(crate) fn shard_key(&self, destination: Capabilities) -> &str {
        match &self.attributes.link {
            Some(link) if destination.attributes => link,
            _ => &self.path,
        }
    }

    /// Returns `true` if a copy to this entry is pending, or was never finished.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.copied_from == UNFINISHED
    }

    /// Returns the modification time for a copy in a file system. An object may record that of its source file.
    pub fn file_time(&self) -> Option<Timestamp> {
        self.properties.recorded_time().or(self.modified)
    }

    /// Returns the mode for a copy in a file system. An object may record that of its source file.
    pub fn file_mode(&self) -> Option<u32> {
        self.mode.or_else(|| self.properties.recorded_mode())
    }

    /// Returns the permissions of a copy on a remote file system. The owner keeps access, so that a later transfer
    /// can resume or replace the copy.
    pub(crate) fn remote_mode(&self) -> Option<u32> {
        let owner = if self.is_dir() { 0o700 } else { 0o600 };
        self.file_mode().map(|mode| mode & 0o777 | owner)
    }

    /// Returns the entry as it is compared with an existing copy. A tier is set when content is written, and
    /// from then on the lifecycle rules of each side own it (`docs/design/transfers.md#server-side-copies`).
    pub(crate) fn without_tier(mut self) -> Entry {
        self.properties.tier = None;
        self
    }

    /// Returns a short hash of the size and version: 16 hexadecimal digits. Destinations store it to record
    /// which version of the source file they hold.
    pub fn fingerprint(&self) -> String {
        let of = format!("{} {}", self.size, self.version);
        blake3::hash(of.as_bytes()).to_hex()[..16].to_owned()
    }
}

fn escape_invalid(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Serializes a time as seconds and nanoseconds since the Unix epoch.
mod optional_time {
    use jiff::Timestamp;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    pub(super) fn serialize<S: Serializer>(time: &Option<Timestamp>, to: S) -> Result<S::Ok, S::Error> {
        time.map(|time| (time.as_second(), time.subsec_nanosecond())).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Timestamp>, D::Error> {
        let time = Option::<(i64, i32)>::deserialize(from)?;
        time.map(|(seconds, nanos)| Timestamp::new(seconds, nanos)).transpose().map_err(de::Error::custom)
    }
}
