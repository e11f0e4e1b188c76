//! The descriptions of images, and the sandbox's layers, on disk. See [`berth_shim::cache`] for how entries are locked.
//!
//! ```text
//! TENANT.HASH/layer/       a complete layer, with `info.json` and `users.json`; HASH covers all digests up to it
//! TENANT.HASH/image.json   an image's description; HASH covers its name with a tag or a digest
//! TENANT.HASH/used-by/     in a public entry, an empty file for each tenant that has used it
//! public/HASH              a symlink to an entry that every tenant may use
//! ```
//!
//! A tenant finds only its own entries and the public ones, so knowing a digest gives it nothing.
//!
//! An entry is *public* if every tenant could have pulled it. It stays under the name of the tenant that
//! pulled it, its *owner*, and the files in `used-by/` are called *claims*. When a deleted tenant's files are
//! erased, its claims are removed, and an entry is kept only if another tenant claims it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use berth_shim::cache::{Lease, lock_unused};
use berth_shim::fault;
use berth_shim::image::{Image, LAYER_DIR, LayerInfo, UnpackedLayer, UserDatabases, digest_of};
use berth_types::assignment::TenantKey;
use berth_types::image_reference::Reference;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const PUBLIC_DIR: &str = "public";
const USED_BY_DIR: &str = "used-by";
const IMAGE_FILE: &str = "image.json";
const LAYER_INFO_FILE: &str = "info.json";
const USERS_FILE: &str = "users.json";

/// An image whose layers may or may not be in the cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Description {
    #[serde(rename = "image")]
    pub(super) image: Image,
    /// True if the operator has provided the image.
    #[serde(rename = "is_local")]
    pub(super) is_local: bool,
}

impl Description {
    /// Returns the cache key of each layer, from the lowest to the highest.
    ///
    /// The keys form a hash chain, because a layer is unpacked on top of those below it. The chain of a local
    /// image has a different seed, so that a registry's manifest cannot obtain its layers by naming their
    /// digests.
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
    /// The text of a [`TenantKey`].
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

        // A tag that was public may now point to a private image. Stop sharing the entry before writing the
        // new description into it.
        if !is_public && self.public_entry(&key)?.as_ref() == Some(&lease.entry) {
            berth_durable::remove_file(&self.public_link(&key))?;
        }
        if !is_public {
            berth_durable::if_exists(fs::remove_dir_all(lease.entry.join(USED_BY_DIR)))?;
        }

        if read(&file).as_ref() != Some(description) {
            berth_durable::write_private_file(&file, &serde_json::to_vec(description)?)?;
        }
        if is_public { self.publish(&key) } else { Ok(()) }
    }

    /// Forgets an image to which the registry has denied access. `is_public` means that any tenant could have
    /// made the denied request, so the public link is removed too.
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

    /// Leases the tenant's own entry, or else the public one, and reads `file` in it. An entry that stays
    /// unreadable is a cache miss, which costs a download but decides nothing. Blocks.
    fn find<T: DeserializeOwned>(&self, key: &str, file: &Path) -> Option<(Lease, T)> {
        let lease = fault::retry(|| self.lease(key, file)).ok()??;
        let contents = fault::retry(|| fs::read(lease.entry.join(file))).ok()?;
        let contents = serde_json::from_slice(&contents).ok()?;
        if lease.entry != self.own_entry(key) {
            // Without the record, the entry may have to be pulled again after its owner is erased.
            if let Err(error) = self.record_use(&lease.entry) {
                tracing::warn!(%error, "cannot record the use of a shared image layer");
            }
        }
        Some((lease, contents))
    }

    fn lease(&self, key: &str, file: &Path) -> io::Result<Option<Lease>> {
        for entry in [self.own_entry(key)].into_iter().chain(self.public_entry(key)?) {
            if berth_durable::exists(entry.join(file))? {
                return Lease::acquire(&entry).map(Some);
            }
        }
        Ok(None)
    }

    fn record_use(&self, entry: &Path) -> io::Result<()> {
        let dir = entry.join(USED_BY_DIR);
        fs::create_dir_all(&dir)?;
        File::create(dir.join(&self.tenant)).map(drop)
    }

    /// Makes the tenant's own entry available to all tenants.
    fn publish(&self, key: &str) -> io::Result<()> {
        self.record_use(&self.own_entry(key))?;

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

    fn public_entry(&self, key: &str) -> io::Result<Option<PathBuf>> {
        let target = berth_durable::if_exists(self.public_link(key).read_link())?;
        Ok(target.and_then(|target| Some(self.dir.join(target.file_name()?))))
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
    /// The name of the tenant that has pulled it or, once that is erased, of another that uses it.
    pub tenant: String,
    pub bytes: u64,
    /// The number of files and directories in the layer, or 0 for a description.
    pub files: u64,
    pub last_used: SystemTime,
}

/// Lists the entries of the cache in `dir`, starting with the least recently used. Also removes the public links to
/// entries that have been evicted.
///
/// # Errors
/// Returns an error if the cache cannot be listed. An entry that cannot be examined is left out.
pub fn cache_entries(dir: &Path) -> io::Result<Vec<CacheEntry>> {
    let links = fs::read_dir(dir.join(PUBLIC_DIR)).into_iter().flatten().flatten().map(|entry| entry.path());
    for link in links.filter(|link| matches!(link.try_exists(), Ok(false))) {
        let _ = fs::remove_file(link);
    }

    let mut entries: Vec<CacheEntry> = Vec::new();
    for entry in berth_durable::if_exists(fs::read_dir(dir))?.into_iter().flatten() {
        entries.extend(describe_entry(entry?.path()));
    }
    entries.sort_by_key(|entry| entry.last_used);
    Ok(entries)
}

fn describe_entry(path: PathBuf) -> Option<CacheEntry> {
    let tenant = charged_tenant(&path)?;
    let metadata = path.metadata().ok()?;

    let layer = path.join(LAYER_DIR);
    let info: LayerInfo = read(&layer.join(LAYER_INFO_FILE)).unwrap_or_default();
    let records = [layer.join(USERS_FILE), path.join(IMAGE_FILE)];
    let record_bytes: u64 = records.iter().flat_map(fs::metadata).map(|file| file.len()).sum();

    Some(CacheEntry {
        tenant,
        bytes: info.bytes.saturating_add(metadata.len() + record_bytes),
        files: info.files,
        last_used: metadata.modified().ok()?,
        path,
    })
}

/// Returns the value of [`CacheEntry::tenant`].
fn charged_tenant(entry: &Path) -> Option<String> {
    let name = entry.file_name()?.to_str()?;
    let claims = entry.join(USED_BY_DIR);

    // Erasing the owner withdraws its claim. The first of the remaining users then pays for the entry.
    if let Some(owner) = TenantKey::of_entry(name)
        && matches!(berth_durable::exists(claims.join(owner.to_string())), Ok(false))
        && let Ok(files) = fs::read_dir(&claims)
        && let Some(user) =
            files.flatten().filter_map(|file| TenantKey::of_entry(file.file_name().to_str()?)).min()
    {
        return Some(user.name);
    }

    name.split_once('.').map(|(tenant, _)| tenant.to_owned())
}

/// Withdraws the claims of erased tenants on an entry of the cache. Returns true if it was theirs alone, in which case
/// the caller must delete it.
///
/// # Errors
/// Returns an error if the entry cannot be read or changed.
pub fn release_cache_entry(entry: &Path, erased: &BTreeSet<TenantKey>) -> io::Result<bool> {
    let is_erased = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        TenantKey::of_entry(&name).is_some_and(|tenant| erased.contains(&tenant))
    };
    let claims: Vec<PathBuf> = match fs::read_dir(entry.join(USED_BY_DIR)) {
        Ok(files) => files.map(|file| file.map(|file| file.path())).collect::<io::Result<_>>()?,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Vec::new()
        }
        Err(error) => return Err(error),
    };

    // If no claim would remain, leave the files for the caller to delete with the entry. Were they removed
    // first, an interrupted erasure could no longer tell that the entry belongs to an erased tenant.
    let (withdrawn, remaining): (Vec<PathBuf>, Vec<PathBuf>) =
        claims.into_iter().partition(|claim| is_erased(claim));
    if remaining.is_empty() {
        return Ok(is_erased(entry) || !withdrawn.is_empty());
    }

    for claim in withdrawn {
        berth_durable::remove_file(&claim)?;
    }
    Ok(false)
}

/// Lists the layers that no task uses, in the order in which they make room for a layer of `tenant`: its own first, and
/// then the least recently used.
pub(super) fn unused_layers(dir: &Path, tenant: &str) -> io::Result<Vec<CacheEntry>> {
    let mut layers = cache_entries(dir)?;
    layers.retain(|entry| entry.files > 0 && lock_unused(&entry.path).is_some());
    layers.sort_by_key(|entry| entry.tenant != tenant);
    Ok(layers)
}

/// Deletes an entry by way of the unused path `trash`, unless a task has started to use it.
pub(super) fn evict(entry: &CacheEntry, trash: &Path) -> io::Result<()> {
    let Some(lock) = lock_unused(&entry.path) else { return Ok(()) };
    fs::rename(&entry.path, trash)?;
    drop(lock);
    fs::remove_dir_all(trash)
}

#[cfg(test)]
mod tests {
    use berth_types::id::TenantId;

    use super::*;

    #[test]
    fn public_entry_of_an_erased_tenant_is_charged_to_a_remaining_user() {
        let dir = tempfile::tempdir().unwrap();
        let owner = TenantKey { name: "shop".into(), id: TenantId(1) };
        let user = TenantKey { name: "acme".into(), id: TenantId(2) };
        let entry = dir.path().join(format!("{owner}.layer"));
        for tenant in [&owner, &user] {
            Cache { dir: dir.path().to_owned(), tenant: tenant.to_string() }.record_use(&entry).unwrap();
        }
        assert_eq!(cache_entries(dir.path()).unwrap()[0].tenant, "shop");

        release_cache_entry(&entry, &[owner].into()).unwrap();
        assert_eq!(cache_entries(dir.path()).unwrap()[0].tenant, "acme");
    }

    #[test]
    fn public_entry_stays_until_its_last_user_is_erased() {
        let dir = tempfile::tempdir().unwrap();
        let tenant = |id| TenantKey { name: "acme".into(), id: TenantId(id) };
        let cache = |id| Cache { dir: dir.path().to_owned(), tenant: tenant(id).to_string() };
        let finds = |id, key: &str| cache(id).find::<u32>(key, Path::new("file")).is_some();
        let must_go =
            |key: &str, id| release_cache_entry(&cache(1).own_entry(key), &[tenant(id)].into()).unwrap();

        for key in ["private", "unshared", "shared"] {
            fs::create_dir(cache(1).own_entry(key)).unwrap();
            fs::write(cache(1).own_entry(key).join("file"), "7").unwrap();
        }
        cache(1).publish("unshared").unwrap();
        cache(1).publish("shared").unwrap();
        assert!(!finds(2, "private") && !must_go("private", 2));
        assert!(finds(3, "shared") && !must_go("shared", 3));
        assert!(finds(2, "shared"));

        assert!(must_go("private", 1) && must_go("unshared", 1));
        assert!(!must_go("shared", 1));
        assert!(must_go("shared", 2));
    }
}
