//! Folders that come along with a spec, so that its scripts need not be on every node.
//!
//! The servers keep a folder in parts, and pass it on to the nodes that need it. Its name has the hash of its content, so
//! the same folder is kept once.

use crate::encoding::canonical::{Canonical, canonical};
use crate::encoding::hash;
use crate::encoding::stored::{self, Reader, Stored, Writer};

/// The most bytes of one folder.
pub const UPLOAD_BYTES_MAX: usize = 16 << 20;
/// The most bytes of one part.
pub const PART_BYTES_MAX: usize = 512 << 10;
/// The most parts of one folder.
pub const PARTS_MAX: u32 = 33;
/// Where tasks see the folder.
pub const UPLOAD_DIR: &str = "/berth/files";

/// Bytes that are stored and hashed as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Bytes(pub Vec<u8>);

/// A file of a folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadedFile {
    /// The way to it from the folder, with `/` between names.
    pub path: String,
    pub executable: bool,
    pub content: Bytes,
}

canonical!(UploadedFile { 1: path, 2: executable, 3: content });

/// A part of a folder that a client sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadPart {
    pub tenant: String,
    /// As [`name`] makes it.
    pub name: String,
    /// The number of all parts.
    pub parts: u32,
    /// The place of this one, from 0. Parts come in order.
    pub part: u32,
    pub bytes: Bytes,
}

canonical!(UploadPart { 1: tenant, 2: name, 3: parts, 4: part, 5: bytes });

/// Returns the files as bytes.
pub fn pack(files: &Vec<UploadedFile>) -> Vec<u8> {
    stored::write(files, u32::MAX)
}

/// Reads what [`pack`] has written. The paths of the files lead nowhere but into the folder.
///
/// # Errors
/// The bytes are damaged, or a path is not plain.
pub fn unpack(bytes: &[u8]) -> Result<Vec<UploadedFile>, stored::Error> {
    let files: Vec<UploadedFile> = stored::read(bytes)?;
    match files.iter().all(|file| is_plain(&file.path)) {
        true => Ok(files),
        false => Err(stored::Error::Wrong("a path leads out of the folder")),
    }
}

/// True if a path leads to a file below the folder, without detours.
pub fn is_plain(path: &str) -> bool {
    !path.contains('\0') && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// The name of a folder of a tenant. The hash guards against accidents. Only the tenant itself could make two folders with
/// one hash.
pub fn name(tenant: &str, packed: &[u8]) -> String {
    format!("{tenant}.{:032x}", hash::of(&Bytes(packed.to_vec())))
}

/// True if a text is a name that a folder of the tenant can have.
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
    fn a_folder_reads_back_and_none_of_its_paths_leads_out_of_it() {
        let files = vec![file("a"), file("deep/b.sh")];
        assert_eq!(unpack(&pack(&files)), Ok(files));
        for path in ["", "/etc/passwd", "../x", "a/../../x", "a//b", "./a", "a/"] {
            assert!(unpack(&pack(&vec![file(path)])).is_err(), "{path}");
        }
    }

    #[test]
    fn the_name_of_a_folder_depends_on_tenant_and_content() {
        let one = name("acme", b"one");
        assert!(is_name_of("acme", &one) && !is_name_of("other", &one) && !is_name_of("acm", &one));
        assert_ne!(one, name("acme", b"two"));
        assert!(!is_name_of("acme", "acme.../../etc") && !is_name_of("acme", "acme."));
    }
}
