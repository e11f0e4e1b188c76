//! Directories that are uploaded with a spec. The API reference specifies the format of their manifest.

pub(crate) mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use berth_api::upload::{ENTRIES_MAX, UPLOAD_BYTES_MAX, UPLOAD_DIR};
use berth_api::v1::Blob;

use crate::blobs::{self, BlobRange};
use crate::client::Client;
use crate::error::Error;

const MANIFEST_HEADER: &str = "berth upload 1\n";

/// The files to upload with a spec. Those on disk are hashed at once, and read again if the servers need them.
#[derive(Debug, Clone, Default)]
pub struct Upload {
    /// The files, by path.
    entries: BTreeMap<String, Entry>,
    /// The contents, by digest.
    sources: BTreeMap<String, Source>,
    left_out: BTreeSet<PathBuf>,
}

#[derive(Debug, Clone)]
struct Entry {
    executable: bool,
    blob: Blob,
}

#[derive(Debug, Clone)]
enum Source {
    Disk(PathBuf),
    Memory(Vec<u8>),
}

impl Upload {
    /// The path at which tasks see the uploaded directory.
    pub const MOUNT_PATH: &str = UPLOAD_DIR;

    /// Reads the files of a directory that Git would track, except `.env` files, virtual environments and caches.
    /// A `.berthignore` file adds or lifts exclusions. Symlinks to such files are followed. For a directory that
    /// someone else has filled, use [`Upload::read_data`].
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if a file cannot be read or the directory is too large.
    pub fn read(dir: &Path) -> Result<Upload, Error> {
        Upload::from_selection(dir, selection::select(dir)?)
    }

    /// Reads all regular files of a directory that may come from anyone. No file is interpreted, and symlinks are
    /// [left out](Upload::left_out).
    ///
    /// Use it with `exec` and `container` tasks only. For a `python` task, a node installs what the files declare.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if a file cannot be read or the directory is too large.
    pub fn read_data(dir: &Path) -> Result<Upload, Error> {
        Upload::from_selection(dir, selection::select_data(dir)?)
    }

    fn from_selection(dir: &Path, selection: selection::Selection) -> Result<Upload, Error> {
        let mut entries: BTreeMap<String, Entry> =
            selection.files.iter().map(|path| describe(dir, path)).collect::<Result<_, _>>()?;

        // Check the limits before hashing what may be a huge directory.
        check_limits(dir, &entries)?;

        let mut sources = BTreeMap::new();
        for (path, entry) in &mut entries {
            let path = dir.join(path);
            entry.blob = File::open(&path)
                .and_then(blobs::hash_reader)
                .map_err(|error| cannot_upload(&path, error))?;
            sources.insert(entry.blob.digest.clone(), Source::Disk(path));
        }
        Ok(Upload { entries, sources, left_out: selection.left_out })
    }

    /// Returns the sorted paths of the files, relative to the upload's root.
    pub fn paths(&self) -> impl ExactSizeIterator<Item = &str> {
        self.entries.keys().map(String::as_str)
    }

    /// Returns the total size of the files.
    pub fn size_bytes(&self) -> u64 {
        total_bytes(&self.entries)
    }

    /// Encodes the list of files, whose digest names the upload.
    pub fn manifest(&self) -> Vec<u8> {
        let mut text = MANIFEST_HEADER.to_owned();
        for (path, Entry { executable, blob }) in &self.entries {
            let mode = if *executable { "755" } else { "644" };
            text += &format!("{} {} {mode} {path}\0", blob.digest, blob.size);
        }
        text.into_bytes()
    }

    /// Returns the files and whole directories that [`Upload::read`] has left out, relative to its directory. Caches
    /// and virtual environments are not listed.
    pub fn left_out(&self) -> &BTreeSet<PathBuf> {
        &self.left_out
    }

    /// Returns the `.env` files among those that were left out, except for templates such as `.env.example`.
    pub fn left_out_env_files(&self) -> impl Iterator<Item = &PathBuf> {
        let is_template = |path: &Path| {
            let extension = path.extension().and_then(|extension| extension.to_str());
            matches!(extension, Some("example" | "sample" | "template" | "dist"))
        };
        self.left_out.iter().filter(move |path| selection::is_env_file(path) && !is_template(path))
    }

    /// Adds a file that is not on disk, or replaces the one at `path`.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the upload becomes too large. [`Client::upload`] rejects an invalid path.
    pub fn add_file(&mut self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        let blob = blobs::hash(&content);
        let replaced = self.entries.insert(path.to_owned(), Entry { executable: false, blob: blob.clone() });
        if let Err(error) = check_limits(Path::new(path), &self.entries) {
            // Undo the insertion, so that a failed call leaves the upload unchanged.
            match replaced {
                Some(entry) => self.entries.insert(path.to_owned(), entry),
                None => self.entries.remove(path),
            };
            return Err(error);
        }

        self.sources.insert(blob.digest, Source::Memory(content));
        Ok(())
    }

    /// Leaves out the files at these paths.
    pub fn leave_out(&mut self, paths: &BTreeSet<String>) {
        self.entries.retain(|path, _| !paths.contains(path));
    }

    /// Returns the upload's name in the cluster, for the field `upload` of a spec.
    pub fn name(&self, tenant: &str) -> String {
        format!("{tenant}.{}", blobs::hash(&self.manifest()).digest)
    }
}

impl Client {
    /// Sends the files that the servers do not have yet, and returns the upload's name. Submit a spec that has this
    /// name within 50 minutes of the start of the call.
    ///
    /// # Errors
    /// Returns [`Error::Full`] if the tenant's share of the blob space is used up, and [`Error::Invalid`] if a file
    /// has an invalid path, or has changed since it was hashed.
    pub async fn upload(&self, tenant: &str, upload: &Upload) -> Result<String, Error> {
        let encoded = upload.manifest();
        let manifest = blobs::hash(&encoded);
        let in_memory = Source::Memory(encoded);

        let mut sizes = BTreeMap::from([(manifest.digest.clone(), manifest.size)]);
        sizes.extend(upload.entries.values().map(|entry| (entry.blob.digest.clone(), entry.blob.size)));

        // The manifest is the only blob that is not among the sources.
        let read = |range: &BlobRange| upload.sources.get(&range.digest).unwrap_or(&in_memory).read(range);
        self.store_blobs(tenant, &sizes, &manifest.digest, read).await?;
        Ok(upload.name(tenant))
    }
}

impl Source {
    fn read(&self, range: &BlobRange) -> Result<Vec<u8>, Error> {
        match self {
            Source::Memory(content) => {
                let start = usize::try_from(range.offset).expect("the range is within the content");
                Ok(content[start..start + range.length as usize].to_vec())
            }
            Source::Disk(path) => {
                let mut data = vec![0; range.length as usize];
                match File::open(path).and_then(|file| file.read_exact_at(&mut data, range.offset)) {
                    Ok(()) => Ok(data),
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                        Err(cannot_upload(path, "it changed during the upload"))
                    }
                    Err(error) => Err(cannot_upload(path, error)),
                }
            }
        }
    }
}

/// Describes a file in `dir`, without its digest.
fn describe(dir: &Path, path: &Path) -> Result<(String, Entry), Error> {
    let source = dir.join(path);
    let metadata = fs::metadata(&source).map_err(|error| cannot_upload(&source, error))?;
    let path = path.to_str().ok_or_else(|| cannot_upload(&source, "the file name is not valid UTF-8"))?;

    let entry = Entry {
        executable: metadata.permissions().mode() & 0o111 != 0,
        blob: Blob { digest: String::new(), size: metadata.len() },
    };
    Ok((path.to_owned(), entry))
}

/// Rejects an upload that is too large to be worth sending. The servers check the other rules.
fn check_limits(subject: &Path, entries: &BTreeMap<String, Entry>) -> Result<(), Error> {
    if entries.len() > ENTRIES_MAX {
        let cause = format!(
            "it has more than {ENTRIES_MAX} files and directories; list some in .berthignore, or put them in an archive"
        );
        return Err(cannot_upload(subject, cause));
    }

    if total_bytes(entries) > UPLOAD_BYTES_MAX
        && let Some((largest, _)) = entries.iter().max_by_key(|(_, entry)| entry.blob.size)
    {
        let cause = format!(
            "it exceeds the limit of {} MiB; its largest file is {largest}; list what tasks do not need in .berthignore",
            UPLOAD_BYTES_MAX >> 20
        );
        return Err(cannot_upload(subject, cause));
    }
    Ok(())
}

fn total_bytes(entries: &BTreeMap<String, Entry>) -> u64 {
    entries.values().map(|entry| entry.blob.size).fold(0, u64::saturating_add)
}

fn cannot_upload(path: &Path, cause: impl Display) -> Error {
    Error::Invalid { message: format!("cannot upload {}: {cause}", path.display()), violations: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_matches_the_python_sdk() {
        let mut upload = Upload::default();
        for path in ["é", "a/b", "a.py", "a b"] {
            upload.add_file(path, b"x".to_vec()).unwrap();
        }
        assert_eq!(upload.name("t"), "t.3e783a1755a6707ae0177872089a7199ee9e779a632812d45a7ac32e7a942b36");
    }

    #[test]
    fn skips_credentials_and_environments_and_adds_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("env")).unwrap();
        for name in [".env", ".env.local", ".environment", ".DS_Store", "env/pyvenv.cfg"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        let mut upload = Upload::read(dir.path()).unwrap();
        upload.add_file(".berth/run.py", b"pass".to_vec()).unwrap();
        let paths: Vec<_> = upload.paths().collect();
        assert_eq!(paths, [".berth/run.py", ".environment"]);
    }
}
