//! Directories uploaded with a spec, so that its code does not have to be installed on every node.
//!
//! Each file is a blob, and so is the [`Manifest`] that lists them. `docs/reference/api.md` specifies its format.

use std::collections::BTreeSet;

use super::{ExecutorKind, TaskFile};
use crate::blob::{BLOB_BYTES_MAX, Blob, Digest};

/// The maximum total size of an upload's files, in bytes.
pub const UPLOAD_BYTES_MAX: u64 = BLOB_BYTES_MAX;
/// The maximum size of an encoded manifest, in bytes.
pub const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// The maximum number of files and directories in an upload. Each takes an inode and a block on the nodes.
pub const ENTRIES_MAX: usize = 10_000;
/// The path at which tasks find the upload.
pub const UPLOAD_DIR: &str = "/berth/files";
/// The directory in which a client records the versions of Python packages. See [`super::Python::pins_path`].
pub const PINS_DIR: &str = ".berth-pins";

const HEADER: &str = "berth upload 1\n";

/// A file in an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadedFile {
    /// The file's path relative to the upload's root, with `/` as the separator.
    pub path: String,
    pub executable: bool,
    pub content: Blob,
}

/// The files of an upload. They form a directory tree within the limits, which no path escapes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Manifest {
    /// Sorted by path.
    files: Vec<UploadedFile>,
}

/// The reason why an upload is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("its manifest is malformed")]
    Encoding,
    #[error(
        "it has more than {ENTRIES_MAX} files and directories; list some in .berthignore, or put them in an archive"
    )]
    TooManyEntries,
    #[error("it exceeds the limit of {} MiB; its largest file is {largest}; list what tasks do not need in .berthignore", UPLOAD_BYTES_MAX >> 20)]
    TooLarge { largest: String },
    #[error("its list of files exceeds {} MiB; use fewer files or shorter paths", MANIFEST_BYTES_MAX >> 20)]
    ManifestTooLarge,
    #[error("the path {path:?} {problem}")]
    Path { path: String, problem: &'static str },
}

impl Manifest {
    /// Validates a list of files, which may be in any order.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn new(mut files: Vec<UploadedFile>) -> Result<Manifest, Error> {
        check_tree(&files)?;

        let bytes = files.iter().fold(0u64, |sum, file| sum.saturating_add(file.content.size));
        if bytes > UPLOAD_BYTES_MAX
            && let Some(largest) = files.iter().max_by_key(|file| file.content.size)
        {
            return Err(Error::TooLarge { largest: largest.path.clone() });
        }

        files.sort_by(|one, other| one.path.cmp(&other.path));
        let manifest = Manifest { files };
        if manifest.encode().len() as u64 > MANIFEST_BYTES_MAX {
            return Err(Error::ManifestTooLarge);
        }
        Ok(manifest)
    }

    pub fn files(&self) -> &[UploadedFile] {
        &self.files
    }

    /// Returns the distinct contents of the files.
    pub fn blobs(&self) -> BTreeSet<Blob> {
        self.files.iter().map(|file| file.content).collect()
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut text = HEADER.to_owned();
        for UploadedFile { path, executable, content: Blob { digest, size } } in &self.files {
            let mode = if *executable { "755" } else { "644" };
            text += &format!("{digest} {size} {mode} {path}\0");
        }
        text.into_bytes()
    }

    /// Decodes and validates the output of [`Manifest::encode`].
    ///
    /// # Errors
    /// See [`Error`].
    pub fn decode(bytes: &[u8]) -> Result<Manifest, Error> {
        let text = str::from_utf8(bytes).map_err(|_| Error::Encoding)?;
        let records = text.strip_prefix(HEADER).ok_or(Error::Encoding)?.split_terminator('\0');

        // One record beyond the limit is enough for the validation to fail.
        let files: Option<Vec<UploadedFile>> = records.take(ENTRIES_MAX + 1).map(decode_file).collect();
        Manifest::new(files.ok_or(Error::Encoding)?)
    }
}

fn decode_file(record: &str) -> Option<UploadedFile> {
    let mut fields = record.splitn(4, ' ');
    let digest = fields.next()?.parse().ok()?;
    let size = fields.next()?.parse().ok()?;
    let executable = match fields.next()? {
        "755" => true,
        "644" => false,
        _ => return None,
    };
    let path = fields.next()?.to_owned();

    Some(UploadedFile { path, executable, content: Blob { digest, size } })
}

fn check_tree(files: &[UploadedFile]) -> Result<(), Error> {
    /// Maximum length of a path in an error message, in bytes.
    const SHOWN_MAX: usize = 200;
    let invalid = |path: &str, problem| Error::Path {
        path: path[..path.floor_char_boundary(SHOWN_MAX)].into(),
        problem,
    };

    let mut paths = BTreeSet::new();
    let mut dirs = BTreeSet::new();
    for UploadedFile { path, .. } in files {
        if let Some(problem) = TaskFile::path_error(path, ExecutorKind::Exec) {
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

/// Returns the name by which a spec refers to an upload. `tenant` owns its blobs.
pub fn name(tenant: &str, manifest: Digest) -> String {
    format!("{tenant}.{manifest}")
}

/// Reverses [`name`]. A name that this function accepts is safe to use as a file name.
pub fn parse_name(name: &str) -> Option<(&str, Digest)> {
    let (tenant, manifest) = name.rsplit_once('.')?;
    let is_safe =
        !tenant.is_empty() && !name.contains('/') && TaskFile::path_error(name, ExecutorKind::Exec).is_none();
    if !is_safe {
        return None;
    }

    Some((tenant, manifest.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str) -> UploadedFile {
        UploadedFile { path: path.to_owned(), executable: true, content: Blob::of(path.as_bytes()) }
    }

    /// Encodes the files without validating them, and decodes the result.
    fn received(files: Vec<UploadedFile>) -> Result<Manifest, Error> {
        Manifest::decode(&Manifest { files }.encode())
    }

    #[test]
    fn manifest_round_trips_and_rejects_escaping_paths() {
        let files = vec![file("a b\n"), file("deep/b.sh")];
        assert_eq!(received(files.clone()), Ok(Manifest { files }));
        for path in ["", "/etc/passwd", "../x", "a/../../x", "a//b", "./a", "a/", "a\0b"] {
            assert!(received(vec![file(path)]).is_err(), "{path}");
        }
    }

    #[test]
    fn rejects_trees_that_cannot_be_created_or_exceed_a_limit() {
        for paths in [["a", "a"], ["a/b/c", "a/b"], ["a", &"n".repeat(256)], ["a", &["d"; 600].join("/")]] {
            assert!(matches!(received(paths.map(file).into()), Err(Error::Path { .. })), "{paths:?}");
        }
        let deep = (0..30).map(|number| file(&format!("{number}/{}", ["d"; 400].join("/"))));
        assert_eq!(received(deep.collect()), Err(Error::TooManyEntries));
        let huge = UploadedFile { content: Blob { size: u64::MAX, ..Blob::of(b"") }, ..file("huge") };
        assert_eq!(received(vec![file("a"), huge]), Err(Error::TooLarge { largest: "huge".into() }));
    }

    #[test]
    fn name_has_a_tenant_and_a_digest() {
        let digest = Digest::of(b"one");
        assert_eq!(parse_name(&name("acme", digest)), Some(("acme", digest)));
        for invalid in [name("", digest), name("../etc", digest), "acme.".to_owned()] {
            assert_eq!(parse_name(&invalid), None);
        }
    }
}
