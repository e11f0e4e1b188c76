//! One member's copies of blobs, as the files `blobs/TENANT/DIGEST` in its data directory. All calls block.
//!
//! A blob grows in `DIGEST.partial`, which is verified, synced and then renamed. A crash therefore never leaves wrong
//! content under a digest's name.
//!
//! A blob is an immutable file named by its SHA-256 digest, and a member is a server. Writes are idempotent,
//! so parts can be resent. A rename is durable only after `sync` or `confirm` has synced the directory. A
//! lock per blob serializes writing, confirming and deleting; readers need none.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};
use std::{panic, thread};

use berth_types::blob::{Blob, BlobKey, BlobRange, Digest};
use berth_types::id::TenantHandle;
use nix::errno::Errno;
use prost::bytes::Bytes;

const PARTIAL: &str = "partial";
/// The maximum number of threads that write one batch.
const WRITERS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Part {
    pub(super) blob: Blob,
    pub(super) offset: u64,
    pub(super) data: Bytes,
}

#[derive(Debug)]
pub(crate) struct Disk {
    root: PathBuf,
    /// The blobs that are being written, confirmed or deleted.
    locked: Mutex<BTreeSet<BlobKey>>,
    unlocked: Condvar,
}

/// The blobs that have files.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) complete: BTreeSet<BlobKey>,
    pub(super) partial: BTreeSet<BlobKey>,
}

impl Disk {
    pub(crate) fn new(data_dir: &Path) -> Disk {
        Disk { root: data_dir.join("blobs"), locked: Mutex::default(), unlocked: Condvar::new() }
    }

    /// Writes a part that lies within `blob`. Returns false if earlier parts are missing. If the last part completes
    /// content with another digest, discards it and fails with `InvalidData`.
    pub(crate) fn write(
        &self,
        tenant: TenantHandle,
        blob: Blob,
        offset: u64,
        data: &[u8],
    ) -> io::Result<bool> {
        let key = (tenant, blob.digest);
        let _lock = self.lock(key);
        if self.has(tenant, blob)? {
            return Ok(true);
        }

        berth_durable::create_private_dir(&self.dir(tenant))?;
        let partial = self.path(key).with_extension(PARTIAL);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&partial)?;
        if offset > file.metadata()?.len() {
            return Ok(false);
        }

        file.write_all_at(data, offset)?;
        // Sync every part, so that the Raft log's fsyncs never wait behind a whole blob.
        file.sync_data()?;

        let is_last_part = offset + data.len() as u64 == blob.size;
        if is_last_part {
            if Blob::of_reader(&file)? != blob {
                fs::remove_file(&partial)?;
                let message = format!("the content of blob {} does not match its digest", blob.digest);
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            fs::rename(&partial, self.path(key))?;
        }
        Ok(true)
    }

    /// Calls [`Disk::write`] for each part. Different blobs are written concurrently, so that the file system can
    /// combine their fsyncs.
    pub(super) fn write_batch(&self, tenant: TenantHandle, parts: &[Part]) -> io::Result<Vec<bool>> {
        // All parts of a blob go to the same writer, which keeps them in order.
        let mut writer_of: BTreeMap<Digest, usize> = BTreeMap::new();
        for part in parts {
            let next = writer_of.len() % WRITERS_MAX;
            writer_of.entry(part.blob.digest).or_insert(next);
        }

        let write = |writer: usize| -> io::Result<Vec<usize>> {
            let mut written = Vec::new();
            for (index, part) in parts.iter().enumerate() {
                if writer_of[&part.blob.digest] != writer {
                    continue;
                }

                if self.write(tenant, part.blob, part.offset, &part.data)? {
                    written.push(index);
                }
            }
            Ok(written)
        };

        thread::scope(|scope| {
            let mut others = Vec::new();
            for writer in 1..writer_of.len().min(WRITERS_MAX) {
                others.push(thread::Builder::new().spawn_scoped(scope, move || write(writer))?);
            }

            // This thread is the first writer.
            let mut written = write(0)?;
            for other in others {
                written.extend(other.join().unwrap_or_else(|payload| panic::resume_unwind(payload))?);
            }

            Ok((0..parts.len()).map(|index| written.contains(&index)).collect())
        })
    }

    /// Returns for each blob whether it is complete. Those that are will survive a power loss.
    pub(super) fn confirm(&self, tenant: TenantHandle, blobs: &[Blob]) -> io::Result<Vec<bool>> {
        let has = |blob: &Blob| {
            let _lock = self.lock((tenant, blob.digest));
            self.has(tenant, *blob)
        };
        let present = blobs.iter().map(has).collect::<io::Result<_>>()?;

        self.sync(tenant)?;
        Ok(present)
    }

    /// Persists the names of a tenant's complete blobs.
    pub(crate) fn sync(&self, tenant: TenantHandle) -> io::Result<()> {
        let Some(dir) = if_exists(File::open(self.dir(tenant)))? else { return Ok(()) };
        dir.sync_all()
    }

    pub(super) fn open(&self, key: BlobKey) -> io::Result<Option<File>> {
        if_exists(File::open(self.path(key)))
    }

    /// Reads a range, or as much of it as the blob has.
    pub(super) fn read(&self, tenant: TenantHandle, range: BlobRange) -> io::Result<Option<Vec<u8>>> {
        let Some(mut file) = self.open((tenant, range.digest))? else { return Ok(None) };
        let size = file.metadata()?.len();
        file.seek(SeekFrom::Start(range.offset.min(size)))?;

        let mut data = Vec::with_capacity(range.length as usize);
        file.take(range.length.into()).read_to_end(&mut data)?;
        Ok(Some(data))
    }

    /// Deletes a blob if it is unreadable or no longer matches its digest, and then returns true.
    pub(crate) fn remove_if_corrupt(&self, key: BlobKey) -> io::Result<bool> {
        let check = || shows_corruption(File::open(self.path(key)).and_then(Blob::of_reader), key.1);
        if !check()? {
            return Ok(false);
        }

        // Check again under the lock, because the copy may have been replaced, or the error may have been transient.
        let _lock = self.lock(key);
        let is_corrupt = check()?;
        if is_corrupt {
            fs::remove_file(self.path(key))?;
        }
        Ok(is_corrupt)
    }

    /// Deletes a blob's files unless `is_needed` returns true. The callback runs under the blob's lock, so
    /// the blob cannot be written or confirmed to an uploader between the decision and the deletion.
    pub(super) fn remove_unless(&self, key: BlobKey, is_needed: impl FnOnce() -> bool) -> io::Result<()> {
        let _lock = self.lock(key);
        if !is_needed() {
            if_exists(fs::remove_file(self.path(key).with_extension(PARTIAL)))?;
            if_exists(fs::remove_file(self.path(key)))?;
        }
        Ok(())
    }

    /// Lists all blobs. Files with other names are ignored.
    pub(super) fn list(&self) -> io::Result<Listing> {
        let mut listing = Listing::default();
        let Some(dirs) = if_exists(fs::read_dir(&self.root))? else { return Ok(listing) };

        for dir in dirs {
            let dir = dir?;
            let Ok(tenant) = dir.file_name().to_string_lossy().parse().map(TenantHandle) else { continue };

            for file in fs::read_dir(dir.path())? {
                let name = file?.file_name().to_string_lossy().into_owned();
                let (digest, keys) = match name.split_once('.') {
                    Some((digest, PARTIAL)) => (digest, &mut listing.partial),
                    _ => (name.as_str(), &mut listing.complete),
                };
                if let Ok(digest) = digest.parse() {
                    keys.insert((tenant, digest));
                }
            }
        }

        Ok(listing)
    }

    fn has(&self, tenant: TenantHandle, blob: Blob) -> io::Result<bool> {
        let metadata = if_exists(fs::metadata(self.path((tenant, blob.digest))))?;
        Ok(metadata.is_some_and(|metadata| metadata.len() == blob.size))
    }

    fn dir(&self, tenant: TenantHandle) -> PathBuf {
        self.root.join(tenant.to_string())
    }

    fn path(&self, key: BlobKey) -> PathBuf {
        let (tenant, digest) = key;
        self.dir(tenant).join(digest.to_string())
    }

    fn lock(&self, key: BlobKey) -> BlobLock<'_> {
        let mut locked = self.locked.lock().unwrap_or_else(PoisonError::into_inner);
        while !locked.insert(key) {
            locked = self.unlocked.wait(locked).unwrap_or_else(PoisonError::into_inner);
        }
        BlobLock { disk: self, key }
    }
}

struct BlobLock<'a> {
    disk: &'a Disk,
    key: BlobKey,
}

impl Drop for BlobLock<'_> {
    fn drop(&mut self) {
        self.disk.locked.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.key);
        self.disk.unlocked.notify_all();
    }
}

/// Interprets the result of hashing a copy. Errors such as a lack of file descriptors say nothing about the copy.
fn shows_corruption(hashed: io::Result<Blob>, expected: Digest) -> io::Result<bool> {
    match if_exists(hashed) {
        Err(error) if error.raw_os_error().map(Errno::from_raw) == Some(Errno::EIO) => Ok(true),
        hashed => Ok(hashed?.is_some_and(|blob| blob.digest != expected)),
    }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TENANT: TenantHandle = TenantHandle(1);

    #[test]
    fn only_wrong_or_unreadable_content_is_corrupt() {
        let blob = Blob::of(b"content");
        assert!(!shows_corruption(Ok(blob), blob.digest).unwrap());
        assert!(shows_corruption(Ok(Blob::of(b"corrupt")), blob.digest).unwrap());
        assert!(shows_corruption(Err(Errno::EIO.into()), blob.digest).unwrap());
        assert!(!shows_corruption(Err(Errno::ENOENT.into()), blob.digest).unwrap());
        assert!(shows_corruption(Err(Errno::EMFILE.into()), blob.digest).is_err());
    }

    #[test]
    fn batch_keeps_the_order_of_parts_and_results() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path());
        let mut blobs = Vec::new();
        let mut parts = Vec::new();
        for byte in 0..20u8 {
            let blob = Blob::of(&[byte, byte]);
            blobs.push(blob);
            parts.extend([1, 0, 1].map(|offset| Part { blob, offset, data: vec![byte].into() }));
        }
        assert_eq!(disk.write_batch(TENANT, &parts).unwrap(), [false, true, true].repeat(20));
        assert_eq!(disk.confirm(TENANT, &blobs).unwrap(), [true; 20]);
    }

    #[test]
    fn blob_appears_only_when_it_is_complete_and_correct() {
        let dir = tempfile::tempdir().unwrap();
        let blob = Blob::of(b"abcdef");
        let disk = Disk::new(dir.path());
        assert!(!disk.write(TENANT, blob, 3, b"def").unwrap(), "the first part is missing");
        assert!(disk.write(TENANT, blob, 0, b"xyz").unwrap());
        assert_eq!(disk.write(TENANT, blob, 3, b"def").unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(disk.write(TENANT, blob, 0, b"abc").unwrap());
        assert_eq!(disk.confirm(TENANT, &[blob]).unwrap(), [false]);

        let restarted = Disk::new(dir.path());
        assert!(restarted.write(TENANT, blob, 3, b"def").unwrap());
        assert!(restarted.write(TENANT, blob, 0, b"poison").unwrap());
        assert_eq!(restarted.read(TENANT, blob.range_at(2)).unwrap().unwrap(), b"cdef");
        assert_eq!(restarted.confirm(TenantHandle(2), &[blob]).unwrap(), [false]);
    }
}
