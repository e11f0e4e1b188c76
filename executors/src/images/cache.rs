//! The sandbox's images on disk. See [`berth_shim::cache`] for how entries are locked.
//!
//! ```text
//! TENANT.HASH/layer/       a complete layer, with `info.json` and `users.json`; HASH covers all digests up to it
//! TENANT.HASH/image.json   an image's description; HASH covers its name with a tag or a digest
//! public/HASH              a symlink to an entry that every tenant may use
//! ```
//!
//! A tenant finds only its own entries and the public ones, so knowing a digest gives it nothing.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use berth_shim::cache::{Lease, lock_unused};
use berth_shim::image::{Image, LAYER_DIR, LayerInfo, UnpackedLayer, UserDatabases, digest_of};
use berth_types::image_reference::Reference;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const PUBLIC_DIR: &str = "public";
const IMAGE_FILE: &str = "image.json";
const LAYER_INFO_FILE: &str = "info.json";
const USERS_FILE: &str = "users.json";

/// An image whose layers may or may not be in the cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) image: Image,
    /// True if the operator has provided the image.
    pub(super) is_local: bool,
}

impl Description {
    /// Returns the key of each layer. Those of local images are distinct from all that a registry's manifest can name.
    pub(super) fn layer_keys(&self) -> Vec<String> {
        let mut key = if self.is_local { "local" } else { "registry" }.to_owned();
        let mut keys = Vec::new();
        for layer in &self.image.layers {
            key = hash(&format!("{key} {}", layer.digest));
            keys.push(key.clone());
        }
        keys
    }
}

fn hash(text: &str) -> String {
    digest_of(text.as_bytes()).replace("sha256:", "")
}

/// One tenant's view of the cache.
#[derive(Debug, Clone)]
pub(super) struct Cache {
    pub(super) dir: PathBuf,
    pub(super) tenant: String,
}

impl Cache {
    pub(super) fn description(&self, reference: &Reference) -> Option<Description> {
        let (_lease, description) = self.find(&hash(&reference.to_string()), Path::new(IMAGE_FILE))?;
        Some(description)
    }

    pub(super) fn add_description(
        &self,
        reference: &Reference,
        description: &Description,
        is_public: bool,
    ) -> io::Result<()> {
        let key = hash(&reference.to_string());
        let lease = Lease::acquire(&self.own_entry(&key))?;
        let file = lease.entry.join(IMAGE_FILE);

        // Unlike a layer, a tag's entry changes, and its new image may be private.
        if !is_public && self.public_entry(&key).as_ref() == Some(&lease.entry) {
            berth_durable::remove_file(&self.public_link(&key))?;
        }
        if read(&file).as_ref() != Some(description) {
            berth_durable::write_private_file(&file, &serde_json::to_vec(description)?)?;
        }
        if is_public { self.publish(&key) } else { Ok(()) }
    }

    /// Forgets an image that the registry has denied to this tenant, or else to the public.
    pub(super) fn remove_description(&self, reference: &Reference, is_public: bool) -> io::Result<()> {
        let key = hash(&reference.to_string());
        if is_public {
            remove_if_present(&self.public_link(&key))?;
        }
        remove_if_present(&self.own_entry(&key).join(IMAGE_FILE))
    }

    pub(super) fn layer(&self, key: &str) -> Option<(Lease, LayerInfo)> {
        self.find(key, &Path::new(LAYER_DIR).join(LAYER_INFO_FILE))
    }

    /// Moves an unpacked and verified layer into the cache. Blocks until it is durable.
    pub(super) fn add_layer(
        &self,
        key: &str,
        unpacked: &Path,
        layer: &UnpackedLayer,
        is_public: bool,
    ) -> io::Result<Lease> {
        fs::write(unpacked.join(LAYER_INFO_FILE), serde_json::to_vec(&layer.info)?)?;
        fs::write(unpacked.join(USERS_FILE), serde_json::to_vec(&layer.users)?)?;
        nix::unistd::syncfs(File::open(unpacked)?)?;

        let lease = Lease::acquire(&self.own_entry(key))?;
        match fs::rename(unpacked, lease.entry.join(LAYER_DIR)) {
            // A cancelled pull has added the same layer in the meantime.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            renamed => renamed?,
        }
        if is_public {
            self.publish(key)?;
        }
        Ok(lease)
    }

    fn find<T: DeserializeOwned>(&self, key: &str, file: &Path) -> Option<(Lease, T)> {
        let mut entries = [self.own_entry(key)].into_iter().chain(self.public_entry(key));
        let lease = Lease::acquire(&entries.find(|entry| entry.join(file).exists())?).ok()?;
        let contents = read(&lease.entry.join(file))?;
        Some((lease, contents))
    }

    fn publish(&self, key: &str) -> io::Result<()> {
        let link = self.public_link(key);
        fs::create_dir_all(self.dir.join(PUBLIC_DIR))?;
        remove_if_present(&link)?;
        match symlink(format!("../{}.{key}", self.tenant), link) {
            // Another tenant has just published the same.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        }
    }

    fn own_entry(&self, key: &str) -> PathBuf {
        self.dir.join(format!("{}.{key}", self.tenant))
    }

    fn public_link(&self, key: &str) -> PathBuf {
        self.dir.join(PUBLIC_DIR).join(key)
    }

    fn public_entry(&self, key: &str) -> Option<PathBuf> {
        Some(self.dir.join(self.public_link(key).read_link().ok()?.file_name()?))
    }
}

/// Reads the user databases of the image whose top layer is `layer`.
pub(super) fn read_users(layer: &Lease) -> io::Result<UserDatabases> {
    Ok(serde_json::from_slice(&fs::read(layer.entry.join(LAYER_DIR).join(USERS_FILE))?)?)
}

/// Returns `None` if the file is unusable, which makes it a cache miss.
fn read<T: DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

fn remove_if_present(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// A layer or a description in the cache of images.
#[derive(Debug)]
pub struct CacheEntry {
    pub path: PathBuf,
    /// The tenant that has pulled it.
    pub tenant: String,
    pub bytes: u64,
    /// The number of files and directories in the layer, or 0 for a description.
    pub files: u64,
    pub last_used: SystemTime,
}

/// Lists the entries of the cache in `dir`, starting with the least recently used. Also removes the public links to
/// entries that have been evicted.
pub fn cache_entries(dir: &Path) -> Vec<CacheEntry> {
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    for link in list(&dir.join(PUBLIC_DIR)).filter(|link| !link.exists()) {
        let _ = fs::remove_file(link);
    }

    let describe = |path: PathBuf| {
        let (tenant, _) = path.file_name()?.to_str()?.rsplit_once('.')?;
        let metadata = path.metadata().ok()?;
        let layer = path.join(LAYER_DIR);
        let info: LayerInfo = read(&layer.join(LAYER_INFO_FILE)).unwrap_or_default();
        let records = [layer.join(USERS_FILE), path.join(IMAGE_FILE)];
        let record_bytes: u64 = records.iter().flat_map(fs::metadata).map(|file| file.len()).sum();

        Some(CacheEntry {
            tenant: tenant.to_owned(),
            bytes: info.bytes.saturating_add(metadata.len() + record_bytes),
            files: info.files,
            last_used: metadata.modified().ok()?,
            path,
        })
    };
    let mut entries: Vec<CacheEntry> = list(dir).filter_map(describe).collect();
    entries.sort_by_key(|entry| entry.last_used);
    entries
}

/// Deletes the layers of all tenants that no task uses, by way of the unused path `trash`. Returns true if there
/// were any.
pub(super) fn evict_unused_layers(dir: &Path, trash: &Path) -> io::Result<bool> {
    let mut has_evicted = false;
    for entry in cache_entries(dir).into_iter().filter(|entry| entry.files > 0) {
        let Some(lock) = lock_unused(&entry.path) else { continue };
        fs::rename(&entry.path, trash)?;
        drop(lock);

        fs::remove_dir_all(trash)?;
        has_evicted = true;
    }
    Ok(has_evicted)
}
