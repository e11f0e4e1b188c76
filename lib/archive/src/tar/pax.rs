//! The records of an extended header. See "pax Extended Header" in POSIX's description of `pax`, and "Storing Sparse
//! Files" in the manual of GNU tar.

use std::collections::HashMap;
use std::io;

use super::{Time, ambiguous, malformed};

const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";
/// The records that decide where an entry goes and how much space it takes.
const UNIQUE_KEYS: [&[u8]; 5] = [b"path", b"size", b"GNU.sparse.name", b"GNU.sparse.major", SPARSE_SIZE_KEY];
const SPARSE_SIZE_KEY: &[u8] = b"GNU.sparse.size";
const NANOSECONDS_PER_SECOND: u32 = 1_000_000_000;

/// What the extension entries before a header say about its entry.
#[derive(Debug, Default)]
pub(super) struct Extensions {
    /// The names from GNU's own extension entries.
    pub(super) long_name: Option<Vec<u8>>,
    pub(super) long_link: Option<Vec<u8>>,
    pub(super) path: Option<Vec<u8>>,
    pub(super) link_path: Option<Vec<u8>>,
    pub(super) size: Option<u64>,
    pub(super) user: Option<u64>,
    pub(super) group: Option<u64>,
    pub(super) modified: Option<Time>,
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) has_attributes: bool,
    pub(super) is_sparse: bool,
    pub(super) sparse_name: Option<Vec<u8>>,
    pub(super) sparse_major: u64,
    pub(super) sparse_size: Option<u64>,
    /// The offset and the length of each region that has data.
    pub(super) sparse_map: Vec<u64>,
    has_records: bool,
}

impl Extensions {
    pub(super) fn add_records(&mut self, mut records: &[u8]) -> io::Result<()> {
        // Some readers merge two extended headers, and others forget the first.
        if std::mem::replace(&mut self.has_records, true) {
            return Err(ambiguous());
        }

        // A malformed record is never skipped, because the rest of its value could pass for further records.
        let invalid = || malformed("an extended tar header cannot be parsed");
        let mut unique = HashMap::new();
        while !records.is_empty() {
            let (key, value) = take_record(&mut records).ok_or_else(invalid)?;
            let key = if key == b"GNU.sparse.realsize" { SPARSE_SIZE_KEY } else { key };
            if UNIQUE_KEYS.contains(&key) && unique.insert(key, value).is_some_and(|earlier| earlier != value)
            {
                return Err(ambiguous());
            }
            self.add(key, value).ok_or_else(invalid)?;
        }
        Ok(())
    }

    /// Returns true if a record and one of GNU's entries give different names. Readers disagree on which one counts.
    pub(super) fn has_conflicting_names(&self) -> bool {
        self.path.is_some() && self.long_name.is_some() && self.path != self.long_name
    }

    /// Returns `None` if the value is invalid.
    fn add(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let name = String::from_utf8_lossy(key);
        self.has_attributes |= name.contains(".xattr.") || name.contains(".acl.");
        if let Some(attribute) = key.strip_prefix(XATTR_PREFIX) {
            self.xattrs.push((attribute.to_vec(), value.to_vec()));
            return Some(());
        }

        // An empty value leaves the field of the header in force.
        if value.is_empty() {
            return Some(());
        }

        self.is_sparse |= name.starts_with("GNU.sparse.");
        match &*name {
            "path" | "linkpath" | "GNU.sparse.name" if value.contains(&0) => return None,
            "path" => self.path = Some(value.to_vec()),
            "linkpath" => self.link_path = Some(value.to_vec()),
            "size" => self.size = Some(parse_number(value)?),
            "uid" => self.user = Some(parse_number(value)?),
            "gid" => self.group = Some(parse_number(value)?),
            "mtime" => self.modified = Some(parse_time(value)?),
            "GNU.sparse.name" => self.sparse_name = Some(value.to_vec()),
            "GNU.sparse.major" => self.sparse_major = parse_number(value)?,
            "GNU.sparse.size" => self.sparse_size = Some(parse_number(value)?),
            "GNU.sparse.offset" | "GNU.sparse.numbytes" | "GNU.sparse.map" => {
                for number in value.split(|byte| *byte == b',') {
                    self.sparse_map.push(parse_number(number)?);
                }
            }
            _ => {}
        }
        Some(())
    }
}

/// Splits off the first record, and returns its key and value. It has the form `LENGTH KEY=VALUE\n`, where the length
/// covers the whole record, and the value can contain any byte.
fn take_record<'a>(records: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let space = records.iter().position(|byte| *byte == b' ')?;
    let length = parse_number(&records[..space])?.try_into().ok()?;
    let (record, rest) = records.split_at_checked(length)?;
    *records = rest;

    let assignment = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = assignment.iter().position(|byte| *byte == b'=')?;
    Some((&assignment[..equals], &assignment[equals + 1..]))
}

pub(super) fn parse_number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Parses a decimal number of seconds, such as `-1.25`.
fn parse_time(text: &[u8]) -> Option<Time> {
    let text = str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let seconds: i64 = whole.parse().ok()?;
    let nanoseconds: u32 = format!("{fraction:0<9.9}").parse().ok()?;
    if whole.starts_with('-') && nanoseconds > 0 {
        return Some(Time {
            seconds: seconds.checked_sub(1)?,
            nanoseconds: NANOSECONDS_PER_SECOND - nanoseconds,
        });
    }
    Some(Time { seconds, nanoseconds })
}
