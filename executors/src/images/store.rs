//! Resolves and pulls the sandbox's images.
//!
//! *Resolving* turns a name into a digest, and caches the image's *description*: its configuration and list
//! of layers. *Pulling* then fetches the missing layers, from the lowest up. Helper processes do the actual
//! work: for each layer, one downloads it into a pipe, and another unpacks from that pipe.
//!
//! A layer is unpacked in the directory of the attempt that needs it, where it counts toward the tenant's disk
//! quota, and enters the cache by a rename once it is verified and durable. So a pull can be killed at any time.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use berth_shim::cache::Lease;
use berth_shim::image::{
    Failure, FailureKind, ImageConfig, LAYER_DIR, Layer, LayerInfo, Request, Source, Unpack, UnpackedLayer,
    UserDatabases,
};
use berth_shim::progress::{PROGRESS_FILE, Tracker, Update};
use berth_types::image_reference::Reference;
use nix::sys::statvfs::statvfs;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::access::Access;
use super::cache::{Cache, Description, evict_unused_layers, read_users};
use super::{Error, Resolution, TenantLimits, helper};
use crate::cleanup;
use crate::executor::Launch;

/// The pauses before each repetition of a request that did not reach the registry.
pub(crate) const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(4)];
const LOOKUPS_PER_TENANT: usize = 4;
const DOWNLOADS_PER_TENANT: usize = 2;
/// The part of the disk's free space that one layer may take, in percent.
const FREE_SPACE_PERCENT: u64 = 80;

#[derive(Debug)]
pub(crate) struct Store {
    /// The binary that acts as the helpers.
    pub(crate) program: PathBuf,
    /// The directory of the cache.
    pub(crate) dir: PathBuf,
    /// The size of the cache, and thus of the largest image.
    pub(crate) bytes_max: u64,
    /// Per-tenant semaphores, by name. Those with a limit of 1 serve as locks.
    pub(crate) limits: TenantLimits,
}

/// An image whose layers stay in the cache until this value is dropped.
#[derive(Debug)]
pub(crate) struct UnpackedImage {
    pub(crate) config: ImageConfig,
    /// From the lowest to the highest.
    pub(crate) layers: Vec<Lease>,
    /// Metadata of the top layer, except that `bytes` is the total size of all layers.
    pub(crate) info: LayerInfo,
}

impl UnpackedImage {
    fn without_layers(description: &Description) -> UnpackedImage {
        UnpackedImage {
            config: description.image.config.clone(),
            layers: Vec::new(),
            info: LayerInfo::default(),
        }
    }

    /// Reads the image's `/etc/passwd` and `/etc/group`. Blocks.
    pub(crate) fn users(&self) -> io::Result<UserDatabases> {
        self.layers.last().map_or(Ok(UserDatabases::default()), read_users)
    }

    fn push(&mut self, lease: Lease, info: LayerInfo) {
        self.layers.push(lease);
        self.info = LayerInfo { bytes: self.info.bytes.saturating_add(info.bytes), ..info };
    }
}

/// Where the layers of a pull come from.
struct LayerSource {
    source: Source,
    /// True if other tenants may use the layers.
    is_public: bool,
}

impl Store {
    /// Checks that the kernel and the file system support images. Blocks.
    pub(crate) fn probe(&self) -> Result<(), Failure> {
        let dir = self.dir.join("probe");
        berth_durable::create_private_dir(&self.dir)?;
        berth_durable::if_exists(fs::remove_dir_all(&dir))?;

        let result = helper::probe(&self.program, &dir);
        cleanup::remove_dir_all(&dir);
        result
    }

    /// Asks the registry for the digest of a name. If the registry is unreachable, a fully cached image is used instead.
    pub(crate) async fn resolve(
        &self,
        launch: &Launch,
        reference: &Reference,
        access: &Access,
    ) -> Result<Resolution, Error> {
        let cache = self.cache(launch);
        let known = self.description(launch, reference).await.filter(|known| !known.is_local);
        let known_digest = known.as_ref().map(|known| known.image.digest.clone());

        let mut delays = RETRY_DELAYS.into_iter();
        let image = loop {
            let permit = self.limits.acquire_share(&cache.tenant, "lookup", LOOKUPS_PER_TENANT).await;
            let failure =
                match helper::describe(&self.program, access.source(reference), known_digest.clone()).await {
                    Ok(image) => break image,
                    Err(failure) => failure,
                };
            drop(permit);

            if failure.kind == FailureKind::Denied {
                // Forget the image, or the cache would grant access during the next outage of the registry.
                cache.remove_description(reference, access.is_public)?;
            }
            if failure.kind != FailureKind::Unreachable {
                return Err(Error::not_pulled(reference, failure));
            }
            if let Some(delay) = delays.next() {
                sleep(delay).await;
                continue;
            }

            if let Some(digest) = &known_digest
                && self.cached(launch, reference, digest).await.is_some()
            {
                return Ok(Resolution::from_cache(digest.clone(), &failure));
            }
            return Err(Error::not_pulled(reference, failure));
        };

        // The helper returns no image if the digest is still the known one.
        let description = image.map(|image| Description { image, is_local: false }).or(known);
        let description = description.ok_or_else(|| io::Error::other("the image has no description"))?;
        let digest = description.image.digest.clone();

        // Save the description under its digest, where the pull looks for it, and under the requested name,
        // for the next lookup.
        let names = [reference.with_digest(&digest)?, reference.clone()];
        let is_public = access.is_public;
        let _one_writer = self.limits.acquire(&cache.tenant, "describe", 1).await;
        blocking(move || {
            names.iter().try_for_each(|name| cache.add_description(name, &description, is_public))
        })
        .await?;
        Ok(Resolution::confirmed(digest))
    }

    /// Caches the description of the local image at `path`, and returns the image's ID. That is its digest,
    /// unless the caller passes the `id` of an image that it has exported from the Docker engine.
    pub(crate) async fn resolve_local(
        &self,
        launch: &Launch,
        reference: &Reference,
        path: &Path,
        id: Option<&str>,
    ) -> Result<String, Error> {
        let cache = self.cache(launch);
        let _same_name = self.limits.acquire(&cache.tenant, &reference.to_string(), 1).await;
        let described = helper::describe(&self.program, Source::Local(path.to_owned()), None).await;
        let image = described.map_err(|failure| Error::not_pulled(reference, failure))?;
        let image = image.ok_or_else(|| io::Error::other("the image has no description"))?;

        let id = id.unwrap_or(&image.digest).to_owned();
        let name = reference.with_digest(&id)?;
        blocking(move || cache.add_description(&name, &Description { image, is_local: true }, false)).await?;
        Ok(id)
    }

    /// Returns the image with this name and digest, if the tenant may use all of its layers without a download.
    pub(crate) async fn cached(
        &self,
        launch: &Launch,
        reference: &Reference,
        digest: &str,
    ) -> Option<UnpackedImage> {
        let cache = self.cache(launch);
        let name = reference.with_digest(digest).ok()?;
        blocking(move || {
            let description = cache.description(&name)?;
            let mut image = UnpackedImage::without_layers(&description);
            for key in description.layer_keys() {
                let (lease, info) = cache.layer(&key)?;
                image.push(lease, info);
            }
            Some(image)
        })
        .await
    }

    /// Pulls an image, whose name has a digest, from its registry.
    pub(crate) async fn pull(
        &self,
        launch: &Launch,
        name: &Reference,
        access: &Access,
    ) -> Result<UnpackedImage, Error> {
        self.resolve(launch, name, access).await?;
        let origin = LayerSource { source: access.source(name), is_public: access.is_public };
        self.pull_layers(launch, name, origin).await
    }

    /// Unpacks the local image at `path`. Its name has the ID that [`Store::resolve_local`] has returned.
    pub(crate) async fn import(
        &self,
        launch: &Launch,
        name: &Reference,
        path: &Path,
    ) -> Result<UnpackedImage, Error> {
        // Tenants can share these layers. They are found only through the description of a local image, which a tenant
        // gets only if the node's policy offers it that image.
        let origin = LayerSource { source: Source::Local(path.to_owned()), is_public: true };
        self.pull_layers(launch, name, origin).await
    }

    async fn pull_layers(
        &self,
        launch: &Launch,
        name: &Reference,
        origin: LayerSource,
    ) -> Result<UnpackedImage, Error> {
        let cache = self.cache(launch);
        let description = self
            .description(launch, name)
            .await
            .ok_or_else(|| io::Error::other("the image's description was evicted or is unreadable"))?;
        let mut image = UnpackedImage::without_layers(&description);
        let mut progress = Progress::new(launch, name, &description);
        let scratch = ScratchDir::create(launch, "pull")?;

        for (layer, key) in description.image.layers.iter().zip(description.layer_keys()) {
            // Wait for any other pull of this layer, after which it is in the cache.
            let _same_layer = self.limits.acquire(&cache.tenant, &key, 1).await;
            let (lease, info) = match self.layer(launch, &key).await {
                Some(found) => found,
                None => {
                    let _permit =
                        self.limits.acquire_share(&cache.tenant, "download", DOWNLOADS_PER_TENANT).await;
                    tracing::info!(image = %name, tenant = cache.tenant, bytes = layer.bytes, "pulling a layer");
                    let dir = scratch.0.join(&key);
                    let unpacked =
                        self.unpack_with_retries(&origin.source, layer, &image, &dir, &mut progress).await;
                    let unpacked = unpacked.map_err(|failure| Error::not_pulled(name, failure))?;

                    let cache = cache.clone();
                    blocking(move || {
                        cache
                            .add_layer(&key, &dir, &unpacked, origin.is_public)
                            .map(|lease| (lease, unpacked.info))
                    })
                    .await?
                }
            };

            image.push(lease, info);
            progress.done = progress.done.saturating_add(layer.bytes);
        }
        Ok(image)
    }

    /// Retries [`Store::unpack`] if the registry is unreachable, or if evicting unused layers has freed disk space.
    async fn unpack_with_retries(
        &self,
        source: &Source,
        layer: &Layer,
        below: &UnpackedImage,
        dir: &Path,
        progress: &mut Progress,
    ) -> Result<UnpackedLayer, Failure> {
        for delay in RETRY_DELAYS {
            // A layer can be too large for the cache's size limit or for the free disk space. Evicting other
            // layers helps only in the second case.
            let allowed_bytes = self.bytes_max.saturating_sub(below.info.bytes);
            let is_limited_by_disk = self.usable_disk_bytes()? < allowed_bytes;
            match self.unpack(source, layer, below, dir, progress).await {
                Err(failure) if failure.kind == FailureKind::Unreachable => {
                    tracing::warn!(%failure, "cannot download a layer; will retry");
                }
                Err(failure) if failure.kind == FailureKind::TooLarge && is_limited_by_disk => {
                    let cache_dir = self.dir.clone();
                    let trash = dir.with_file_name("evicted");
                    if !blocking(move || evict_unused_layers(&cache_dir, &trash)).await? {
                        return Err(failure);
                    }
                }
                result => return result,
            }

            tokio::fs::remove_dir_all(dir).await?;
            sleep(delay).await;
        }
        self.unpack(source, layer, below, dir, progress).await
    }

    /// Downloads a layer and unpacks it into the new directory `dir`.
    async fn unpack(
        &self,
        source: &Source,
        layer: &Layer,
        below: &UnpackedImage,
        dir: &Path,
        progress: &mut Progress,
    ) -> Result<UnpackedLayer, Failure> {
        let download = Request::Download { source: source.clone(), layer: layer.clone() };
        let unpack = Request::Unpack(Unpack {
            parents: below.layers.iter().map(|lease| lease.entry.join(LAYER_DIR)).collect(),
            large_ids: below.info.large_ids.clone(),
            dir: dir.to_owned(),
            bytes_max: self.bytes_max.saturating_sub(below.info.bytes).min(self.usable_disk_bytes()?),
        });

        progress.report(0);
        let (reader, writer) = io::pipe()?;
        let results = tokio::join!(
            helper::call::<()>(&self.program, &download, Stdio::null(), writer.into(), |_| {}),
            helper::call(&self.program, &unpack, reader.into(), Stdio::null(), |bytes| progress
                .report(bytes)),
        );

        // A failure of one helper breaks the pipe, and thus the other. The download's error is the root
        // cause, unless it is `Abandoned`, which only says that the unpacker stopped reading.
        match results {
            (Ok(()), unpacked) => unpacked,
            (Err(Failure { kind: FailureKind::Abandoned, .. }), Err(failure)) | (Err(failure), _) => {
                Err(failure)
            }
        }
    }

    /// Returns how much of the disk one more layer may take.
    fn usable_disk_bytes(&self) -> io::Result<u64> {
        let disk = statvfs(&self.dir)?;
        Ok(disk.blocks_available().saturating_mul(disk.fragment_size()) / 100 * FREE_SPACE_PERCENT)
    }

    async fn description(&self, launch: &Launch, reference: &Reference) -> Option<Description> {
        let cache = self.cache(launch);
        let reference = reference.clone();
        blocking(move || cache.description(&reference)).await
    }

    async fn layer(&self, launch: &Launch, key: &str) -> Option<(Lease, LayerInfo)> {
        let cache = self.cache(launch);
        let key = key.to_owned();
        blocking(move || cache.layer(&key)).await
    }

    fn cache(&self, launch: &Launch) -> Cache {
        Cache { dir: self.dir.clone(), tenant: launch.params.labels.tenant_key().to_string() }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(work).await.expect("the blocking task does not panic")
}

/// Shows a pull as the progress of its attempt, until it is dropped.
struct Progress {
    dir: PathBuf,
    note: String,
    /// The bytes of the finished layers.
    done: u64,
    total: u64,
    tracker: Tracker,
}

impl Progress {
    fn new(launch: &Launch, name: &Reference, description: &Description) -> Progress {
        let total = description.image.layers.iter().map(|layer| layer.bytes).fold(0, u64::saturating_add);
        let note = format!("pulling {}/{}", name.registry, name.repository());
        Progress { dir: launch.dir.clone(), note, done: 0, total, tracker: Tracker::default() }
    }

    fn report(&mut self, layer_bytes: u64) {
        let done = self.done.saturating_add(layer_bytes).min(self.total);
        self.tracker.apply(Update::bytes(done, self.total, self.note.clone()));
        self.tracker.save(&self.dir, false);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        cleanup::remove_file(&self.dir.join(PROGRESS_FILE));
    }
}

/// A subdirectory of an attempt's that is deleted in the background when this value is dropped. Whatever remains is
/// deleted with the attempt.
pub(crate) struct ScratchDir(pub(crate) PathBuf);

impl ScratchDir {
    pub(crate) fn create(launch: &Launch, name: &str) -> io::Result<ScratchDir> {
        let dir = std::path::absolute(launch.dir.join(name))?;
        fs::create_dir(&dir)?;
        Ok(ScratchDir(dir))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.0);
        spawn_blocking(|| fs::remove_dir_all(dir));
    }
}
