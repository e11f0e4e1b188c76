//! The node's cache of uploaded directories.
//!
//! ```text
//!   uploads/NAME/files/             the originals of the tasks' copies
//!   uploads/NAME/manifest.BOOT_ID   written last; marks the copy as complete
//! ```
//! The files are not synced, so a copy is valid only until the host restarts. Files that a recent upload of the same
//! tenant also has are hard links to those, so a small change causes a small download.
//!
//! An *upload* is a directory that a user submitted with a job. Its *manifest* lists the path and digest of
//! each file, and `NAME` consists of the tenant and the manifest's digest. Before an attempt starts, `fetch`
//! downloads the manifest and the missing files from the servers, and verifies them. A lock per upload makes
//! concurrent attempts share one download.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use berth_executors::upload_dir;
use berth_types::blob::{Blob, BlobRange, Digest, batches};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::upload::{MANIFEST_BYTES_MAX, Manifest, UploadedFile, parse_name};
use prost::bytes::Bytes;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, Semaphore};

use super::{BlobClient, Error, blocking, lock};
use crate::disk::log_failure;
use crate::journal::UPLOADS;

/// An unused upload is deleted after this long, or once this many others have been used more recently.
const IDLE_MAX: Duration = Duration::from_secs(48 * 3600);
const CACHED_MAX: usize = 64;
/// The number of a tenant's recent uploads that are searched for identical files.
const BASES_MAX: usize = 4;

pub(super) struct Cache {
    layout: Layout,
    /// A lock for each upload that attempts are waiting for.
    downloads: Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>,
}

#[derive(Clone)]
struct Layout {
    root: PathBuf,
    boot_id: String,
}

impl Layout {
    fn marker(&self, name: &str) -> PathBuf {
        self.root.join(name).join(format!("manifest.{}", self.boot_id))
    }
}

impl Cache {
    pub(super) fn new(data_dir: &Path, boot_id: &str) -> Cache {
        let layout = Layout { root: data_dir.join(UPLOADS), boot_id: boot_id.to_owned() };
        Cache { layout, downloads: Mutex::default() }
    }

    /// Returns true if an upload is complete, and then marks it as recently used.
    pub(super) fn touch(&self, name: &str) -> io::Result<bool> {
        let is_complete = parse_name(name).is_some() && berth_durable::exists(self.layout.marker(name))?;
        if is_complete {
            // The time only decides what is evicted first.
            let _ =
                File::open(self.layout.root.join(name)).and_then(|dir| dir.set_modified(SystemTime::now()));
        }
        Ok(is_complete)
    }

    /// Downloads an attempt's upload unless it is complete. A download takes one of the tenant's `slots`.
    pub(super) async fn fetch(
        &self,
        client: &BlobClient,
        attempt: AttemptHandle,
        name: &str,
        slots: &Semaphore,
    ) -> Result<(), Error> {
        let (_, digest) =
            parse_name(name).ok_or_else(|| Error::Refused("the upload's name is invalid".to_owned()))?;

        let guard = Arc::new(self.lock_of(name).lock_owned().await);
        if tokio::fs::try_exists(self.layout.marker(name)).await? {
            return Ok(());
        }

        let _slot = slots.acquire().await;

        // If the data does not match its digests, try once more and ask the server to verify its copy.
        for verify in [false, true] {
            let Some(manifest) = read_manifest(client, attempt, digest, verify).await? else { continue };
            let mut download = Download {
                layout: self.layout.clone(),
                name: name.to_owned(),
                manifest,
                wanted: BTreeMap::new(),
                _guard: Arc::clone(&guard),
            };
            download = blocking(move || Ok(download.start()?)).await?;

            let blobs: Vec<Blob> = download.wanted.values().map(|files| files[0].content).collect();
            for ranges in batches(&blobs) {
                let data = client.read_upload(attempt, &ranges, verify).await?;
                download = blocking(move || Ok(download.append(&ranges, &data)?)).await?;
            }

            if blocking(move || Ok(download.finish()?)).await? {
                return Ok(());
            }
        }

        Err(io::Error::other("the uploaded files do not match their digests").into())
    }

    fn lock_of(&self, name: &str) -> Arc<AsyncMutex<()>> {
        let mut all = lock(&self.downloads);
        all.retain(|_, download| download.strong_count() > 0);

        let download = all.get(name).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(name.to_owned(), Arc::downgrade(&download));
        download
    }
}

/// Returns `None` if the manifest does not match its digest.
async fn read_manifest(
    client: &BlobClient,
    attempt: AttemptHandle,
    digest: Digest,
    verify: bool,
) -> Result<Option<Manifest>, Error> {
    let mut encoded = Vec::<u8>::new();

    // The manifest's size is unknown, so request the ranges of the largest possible one until a read is
    // short.
    let largest = Blob { digest, size: MANIFEST_BYTES_MAX };
    for range in largest.ranges() {
        let data = client.read_upload(attempt, &[range], verify).await?.pop().unwrap_or_default();
        encoded.extend_from_slice(&data);
        if data.len() < range.length as usize {
            break;
        }
    }

    blocking(move || {
        if Digest::of(&encoded) != digest {
            return Ok(None);
        }

        let manifest = Manifest::decode(&encoded)
            .map_err(|error| Error::Refused(format!("the upload is invalid: {error}")))?;
        Ok(Some(manifest))
    })
    .await
}

/// A download in progress.
///
/// Each step runs on a blocking thread, which continues even if the attempt is cancelled. The steps take this
/// value, and with it the upload's lock, so that no other download can start while one of them is still
/// writing.
struct Download {
    layout: Layout,
    name: String,
    manifest: Manifest,
    /// The files to download, by content. The first of each list is copied to the others.
    wanted: BTreeMap<Digest, Vec<UploadedFile>>,
    _guard: Arc<OwnedMutexGuard<()>>,
}

impl Download {
    /// Discards any earlier try, creates the directories, and links the files that the node already has.
    fn start(mut self) -> io::Result<Download> {
        let dir = self.layout.root.join(&self.name);
        let files = upload_dir(&self.layout.root, &self.name);
        if dir.try_exists()? {
            fs::remove_dir_all(&dir)?;
        }
        berth_durable::create_private_dir(&self.layout.root)?;
        create_public_dir(&files)?;

        let known = self.known_files();
        for file in self.manifest.files() {
            let path = files.join(&file.path);
            create_public_dir(path.parent().unwrap_or(&files))?;

            // Linking fails if the other upload has just been evicted.
            let identical = known.get(&(file.content, file.executable));
            let is_linked = identical.is_some_and(|original| fs::hard_link(original, &path).is_ok());
            if !is_linked {
                self.wanted.entry(file.content.digest).or_default().push(file.clone());
            }
        }
        Ok(self)
    }

    /// Returns the files of the tenant's recent uploads, by content and by whether they are executable.
    fn known_files(&self) -> BTreeMap<(Blob, bool), PathBuf> {
        let owner = |name: &str| parse_name(name).map(|(tenant, _)| tenant.to_owned());
        let names = by_last_use(&self.layout.root).into_iter().map(|(name, _)| name);
        let complete = names.filter(|name| owner(name) == owner(&self.name)).filter_map(|name| {
            let manifest = Manifest::decode(&fs::read(self.layout.marker(&name)).ok()?).ok()?;
            Some((upload_dir(&self.layout.root, &name), manifest))
        });

        let mut known = BTreeMap::new();
        for (dir, manifest) in complete.take(BASES_MAX) {
            for file in manifest.files() {
                known.insert((file.content, file.executable), dir.join(&file.path));
            }
        }
        known
    }

    fn append(self, ranges: &[BlobRange], data: &[Bytes]) -> io::Result<Download> {
        for (range, data) in ranges.iter().zip(data) {
            let path = self.path(&self.wanted[&range.digest][0]);
            OpenOptions::new().append(true).create(true).open(path)?.write_all(data)?;
        }
        Ok(self)
    }

    /// Marks the copy as complete, or returns false if a file does not match its digest.
    fn finish(self) -> io::Result<bool> {
        for files in self.wanted.values() {
            let first = self.path(&files[0]);
            if Blob::of_reader(File::open(&first)?)? != files[0].content {
                return Ok(false);
            }

            for file in files {
                let path = self.path(file);
                if path != first {
                    fs::copy(&first, &path)?;
                }

                let mode = if file.executable { 0o755 } else { 0o644 };
                fs::set_permissions(path, Permissions::from_mode(mode))?;
            }
        }

        berth_durable::write_private_file(&self.layout.marker(&self.name), &self.manifest.encode())?;
        Ok(true)
    }

    fn path(&self, file: &UploadedFile) -> PathBuf {
        upload_dir(&self.layout.root, &self.name).join(&file.path)
    }
}

/// Creates a directory and its parents. The mode is explicit, because the agent's umask could exclude task users.
fn create_public_dir(path: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    for dir in path.ancestors() {
        if berth_durable::exists(dir)? {
            break;
        }
        missing.push(dir);
    }

    for dir in missing.into_iter().rev() {
        fs::create_dir(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Returns the uploads to delete unless an attempt uses them.
pub(crate) fn stale(data_dir: &Path) -> Vec<String> {
    let uploads = by_last_use(&data_dir.join(UPLOADS));

    let mut names = Vec::new();
    for (rank, (name, last_used)) in uploads.into_iter().enumerate() {
        if rank >= CACHED_MAX || last_used.elapsed().is_ok_and(|idle| idle > IDLE_MAX) {
            names.push(name);
        }
    }
    names
}

/// Lists the uploads with the time of their last use, most recent first.
fn by_last_use(root: &Path) -> Vec<(String, SystemTime)> {
    let describe = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let last_used = entry.metadata().ok()?.modified().ok()?;
        Some((name, last_used))
    };

    let entries = log_failure(fs::read_dir(root), "list", root);
    let mut uploads: Vec<_> = entries.into_iter().flatten().flatten().filter_map(describe).collect();
    uploads.sort_by_key(|(_, used)| Reverse(*used));
    uploads
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::upload;

    use super::*;

    #[test]
    fn copy_is_stale_when_idle_and_invalid_after_a_reboot() {
        let home = tempfile::tempdir().unwrap();
        let name = upload::name("acme", Digest::of(b""));
        let cache = Cache::new(home.path(), "first");
        fs::create_dir_all(upload_dir(&cache.layout.root, &name)).unwrap();
        assert!(!cache.touch(&name).unwrap(), "the download was interrupted");
        fs::write(cache.layout.marker(&name), "").unwrap();
        File::open(cache.layout.root.join(&name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(stale(home.path()), [name.as_str()]);
        assert!(cache.touch(&name).unwrap() && stale(home.path()).is_empty());
        assert!(!Cache::new(home.path(), "second").touch(&name).unwrap());
    }
}
