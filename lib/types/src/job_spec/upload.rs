//! Directories uploaded with a spec, so that its scripts do not have to be installed on every node.
//!
//! The servers store an upload in parts and send it to the nodes that need it. Uploads are content-addressed,
//! so identical ones are stored once.

use std::collections::BTreeSet;

use super::TaskFile;
use crate::encoding::canonical::{Canonical, canonical};
use crate::encoding::hash;
use crate::encoding::stored::{self, Reader, Stored, Writer};

/// The maximum size of an upload, in bytes.
pub const UPLOAD_BYTES_MAX: usize = 16 << 20;
/// The maximum size of one part, in bytes.
pub const PART_BYTES_MAX: usize = 512 << 10;
/// The maximum number of parts per upload.
pub const PARTS_MAX: u32 = 33;
/// The maximum number of files and directories in an upload. Each takes an inode and a block on the nodes.
pub const ENTRIES_MAX: usize = 10_000;
/// The mount point of the upload inside tasks.
pub const UPLOAD_DIR: &str = "/berth/files";

/// A byte string that is encoded and hashed as a unit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Bytes(pub Vec<u8>);

/// A file in an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadedFile {
    /// The file's path relative to the upload's root, with `/` as the separator.
    pub path: String,
    pub executable: bool,
    pub content: Bytes,
}

canonical!(UploadedFile { 1: path, 2: executable, 3: content });

/// One part of an upload, as sent by a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadPart {
    pub tenant: String,
    /// The content-addressed name of the upload, as returned by [`name`].
    pub name: String,
    /// The total number of parts.
    pub parts: u32,
    /// The zero-based index of this part. Parts must arrive in order.
    pub part: u32,
    pub bytes: Bytes,
}

canonical!(UploadPart { 1: tenant, 2: name, 3: parts, 4: part, 5: bytes });

/// Encodes the files of an upload.
pub fn pack(files: &Vec<UploadedFile>) -> Vec<u8> {
    stored::write(files, u32::MAX)
}

/// The reason why an upload is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it is not a packed directory: {0}")]
    Encoding(#[from] stored::Error),
    #[error("it has more than {ENTRIES_MAX} files and directories; put them in an archive or an image")]
    TooManyEntries,
    #[error("the path {path:?} {problem}")]
    Path { path: String, problem: &'static str },
}

/// Decodes the output of [`pack`] and applies [`validate`].
///
/// # Errors
/// See [`Error`].
pub fn unpack(bytes: &[u8]) -> Result<Vec<UploadedFile>, Error> {
    // Check the count before decoding, because an empty record grows from one byte to fifty.
    if Reader::new(bytes).number()? > ENTRIES_MAX as u64 {
        return Err(Error::TooManyEntries);
    }
    let files: Vec<UploadedFile> = stored::read(bytes)?;
    validate(&files).map(|()| files)
}

/// Checks that the files form a directory tree of at most [`ENTRIES_MAX`] entries, which no path escapes.
///
/// # Errors
/// See [`Error`].
pub fn validate(files: &[UploadedFile]) -> Result<(), Error> {
    /// Maximum length of a path in an error message, in bytes.
    const SHOWN_MAX: usize = 200;
    let invalid = |path: &str, problem| Error::Path {
        path: path[..path.floor_char_boundary(SHOWN_MAX)].into(),
        problem,
    };
    let (mut paths, mut dirs) = (BTreeSet::new(), BTreeSet::new());
    for UploadedFile { path, .. } in files {
        if let Some(problem) = TaskFile::path_error(path) {
            return Err(invalid(path, problem));
        }
        if !paths.insert(path.as_str()) {
            return Err(invalid(path, "is listed twice"));
        }
        for (end, _) in path.rmatch_indices('/') {
            // The ancestors of a known directory are known too.
            if !dirs.insert(&path[..end]) {
                break;
            }
        }
        if paths.len() + dirs.len() > ENTRIES_MAX {
            return Err(Error::TooManyEntries);
        }
    }
    match paths.intersection(&dirs).next() {
        Some(path) => Err(invalid(path, "is both a file and a directory")),
        None => Ok(()),
    }
}

/// Returns whether `path` is relative and has no empty, `.` or `..` components.
pub fn is_normalized(path: &str) -> bool {
    !path.contains('\0') && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// Returns the content-addressed name of an upload. The hash is not cryptographic, but the name includes the
/// tenant, so a tenant can only cause collisions among its own uploads.
pub fn name(tenant: &str, packed: &[u8]) -> String {
    format!("{tenant}.{:032x}", hash::of(&Bytes(packed.to_vec())))
}

/// Returns whether `name` is a well-formed upload name for `tenant`.
pub fn is_name_of(tenant: &str, name: &str) -> bool {
    let hash = name.strip_prefix(tenant).and_then(|rest| rest.strip_prefix('.'));
    hash.is_some_and(|hash| {
        hash.len() == 32 && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    })
}

impl Canonical for Bytes {
    fn digest(&self) -> u128 {
        crate::encoding::canonical::of_bytes(&self.0)
    }
}

impl Stored for Bytes {
    fn write(&self, to: &mut Writer) {
        to.number(self.0.len() as u64);
        to.bytes.extend_from_slice(&self.0);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, stored::Error> {
        let length = from.length()?;
        Ok(Bytes(from.take(length)?.to_vec()))
    }
}

#[cfg(any(test, feature = "fixtures"))]
impl stored::sampled::Sampled for Bytes {
    fn sample(from: &mut stored::sampled::Random) -> Self {
        Bytes(Vec::sample(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str) -> UploadedFile {
        UploadedFile { path: path.to_owned(), executable: true, content: Bytes(vec![0, 200, 7]) }
    }

    #[test]
    fn upload_round_trips_and_rejects_escaping_paths() {
        let files = vec![file("a"), file("deep/b.sh")];
        assert_eq!(unpack(&pack(&files)), Ok(files));
        for path in ["", "/etc/passwd", "../x", "a/../../x", "a//b", "./a", "a/"] {
            assert!(unpack(&pack(&vec![file(path)])).is_err(), "{path}");
        }
    }

    #[test]
    fn rejects_trees_that_cannot_be_created_or_have_too_many_entries() {
        for paths in [["a", "a"], ["a/b/c", "a/b"], ["a", &"n".repeat(256)], ["a", &["d"; 600].join("/")]] {
            assert!(matches!(unpack(&pack(&paths.map(file).into())), Err(Error::Path { .. })), "{paths:?}");
        }
        let deep = (0..30).map(|number| file(&format!("{number}/{}", ["d"; 400].join("/"))));
        assert_eq!(unpack(&pack(&deep.collect())), Err(Error::TooManyEntries));
        let sixteen_million_records = [0x80, 0x80, 0x80, 0x08];
        assert_eq!(unpack(&sixteen_million_records), Err(Error::TooManyEntries));
    }

    #[test]
    fn name_depends_on_tenant_and_content() {
        let one = name("acme", b"one");
        assert!(is_name_of("acme", &one) && !is_name_of("other", &one) && !is_name_of("acm", &one));
        assert_ne!(one, name("acme", b"two"));
        assert!(!is_name_of("acme", "acme.../../etc") && !is_name_of("acme", "acme."));
    }
}
