//! Resolves and pulls images, for every tenant that does not have the Docker engine do so.
//!
//! *Resolving* turns a name into a digest, and caches the image's *description*: its configuration and list
//! of layers. *Pulling* then fetches the missing layers, from the lowest up. Helper processes do the actual
//! work: for each layer, one downloads it into a pipe, and another unpacks from that pipe. For the engine, the
//! second one only decompresses the layer.
//!
//! A layer is unpacked in the directory of the attempt that needs it, where it counts toward the tenant's disk
//! quota, and enters the cache by a rename once it is verified and durable. So a pull can be killed at any time.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use berth_shim::cache::Lease;
use berth_shim::image::{
    DecompressedLayer, Failure, FailureKind, Image, ImageConfig, LAYER_DIR, Layer, LayerInfo, Request,
    Source, Unpack, UnpackedLayer, UserDatabases,
};
use berth_shim::progress::{PROGRESS_FILE, Tracker, Update};
use berth_types::image_reference::Reference;
use nix::sys::statvfs::statvfs;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::access::Access;
use super::cache::{Cache, Description, evict, read_users, unused_layers};
use super::{Error, Resolution, TenantLimits, helper};
use crate::cleanup;
use crate::executor::Launch;

/// The pauses before each repetition of a request that did not reach the registry.
pub(crate) const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(4)];
const LOOKUPS_PER_TENANT: usize = 4;
const DOWNLOADS_PER_TENANT: usize = 2;
/// The part of the disk's free space that one layer may take, in percent.
const FREE_SPACE_PERCENT: u64 = 80;
/// What unpacking a layer may take beyond its measured size, in percent. Headers and implied directories count too.
const UNPACKING_MARGIN_PERCENT: u64 = 15;
/// The engine copies the archives to its temporary directory, and unpacks them from there. That is often the same disk.
const COPIES_DURING_LOAD: u64 = 3;
/// The name of a decompressed layer in its directory.
const ARCHIVE_FILE: &str = "layer.tar";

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

/// The result of asking a registry about a name.
#[derive(Debug)]
pub(crate) enum Answer {
    Image(Box<Image>),
    /// `known_digest` is the one that the name had when the tenant last could have asked.
    Unreachable {
        failure: Failure,
        known_digest: Option<String>,
    },
}

/// The decompressed layers of an image, which match its diff IDs.
#[derive(Debug, Default)]
pub(crate) struct LayerArchives {
    /// From the lowest to the highest.
    pub(crate) files: Vec<PathBuf>,
    /// The approximate size of all layers once they are unpacked.
    pub(crate) bytes: u64,
}

/// The pull of one layer.
struct LayerPull<'a> {
    tenant: &'a str,
    source: &'a Source,
    layer: &'a Layer,
    /// The new directory for the result.
    dir: &'a Path,
    /// What the layers below have left of the limit on an image's size.
    bytes_max: u64,
    /// How many times the layer will be on the disk at once.
    copies: u64,
    /// The space that the further copies of the layers below will take.
    reserved_bytes: u64,
}

impl LayerPull<'_> {
    /// Returns how large the layer may be if `disk_bytes` are available.
    fn bytes_within(&self, disk_bytes: u64) -> u64 {
        self.bytes_max.min(disk_bytes.saturating_sub(self.reserved_bytes) / self.copies)
    }

    fn disk_bytes_for(&self, layer_bytes: u64) -> u64 {
        layer_bytes.saturating_mul(self.copies).saturating_add(self.reserved_bytes)
    }
}

/// What becomes of a downloaded layer.
#[derive(Clone, Copy)]
enum Target<'a> {
    /// It is unpacked on top of these layers.
    Unpacked(&'a UnpackedImage),
    /// It is decompressed into [`ARCHIVE_FILE`].
    Archive,
    /// It is only measured.
    Nowhere,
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
        let (failure, known_digest) = match self.look_up(launch, reference, access).await? {
            Answer::Image(image) => return Ok(Resolution::confirmed(image.digest)),
            Answer::Unreachable { failure, known_digest } => (failure, known_digest),
        };

        if let Some(digest) = known_digest
            && self.cached(launch, reference, &digest).await.is_some()
        {
            return Ok(Resolution::from_cache(digest, &failure));
        }
        Err(Error::not_pulled(reference, failure))
    }

    /// Asks the registry which image a name stands for, and caches its description.
    pub(crate) async fn look_up(
        &self,
        launch: &Launch,
        reference: &Reference,
        access: &Access,
    ) -> Result<Answer, Error> {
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
            match delays.next() {
                Some(delay) => sleep(delay).await,
                None => return Ok(Answer::Unreachable { failure, known_digest }),
            }
        };

        // The helper returns no image if the digest is still the known one.
        let description = image.map(|image| Description { image, is_local: false }).or(known);
        let description = description.ok_or_else(|| io::Error::other("the image has no description"))?;
        let image = Box::new(description.image.clone());

        // Save the description under its digest, where the pull looks for it, and under the requested name,
        // for the next lookup.
        let names = [reference.with_digest(&image.digest)?, reference.clone()];
        let is_public = access.is_public;
        let _one_writer = self.limits.acquire(&cache.tenant, "describe", 1).await;
        blocking(move || {
            names.iter().try_for_each(|name| cache.add_description(name, &description, is_public))
        })
        .await?;
        Ok(Answer::Image(image))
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
        let described = helper::describe(&self.program, local_source(path, reference), None).await;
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
        let origin = LayerSource { source: local_source(path, name), is_public: true };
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
        let mut progress = Progress::new(launch, name, &description.image);
        let scratch = ScratchDir::create(launch, "pull")?;

        for (layer, key) in description.image.layers.iter().zip(description.layer_keys()) {
            // Wait for any other pull of this layer, after which it is in the cache.
            let _same_layer = self.limits.acquire(&cache.tenant, &key, 1).await;
            let (lease, info) = match self.layer(launch, &key).await {
                Some(found) => found,
                None => {
                    let dir = scratch.0.join(&key);
                    let pull = LayerPull {
                        tenant: &launch.params.labels.tenant,
                        source: &origin.source,
                        layer,
                        dir: &dir,
                        bytes_max: self.bytes_max.saturating_sub(image.info.bytes),
                        copies: 1,
                        reserved_bytes: 0,
                    };
                    let unpacked: Result<UnpackedLayer, Failure> =
                        self.pull_layer(&cache, &pull, Target::Unpacked(&image), &mut progress).await;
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

    /// Downloads and decompresses all layers of an image into `scratch`, and verifies their diff IDs.
    pub(crate) async fn download(
        &self,
        launch: &Launch,
        name: &Reference,
        image: &Image,
        access: &Access,
        scratch: &ScratchDir,
    ) -> Result<LayerArchives, Error> {
        let cache = self.cache(launch);
        let source = access.source(name);
        let mut progress = Progress::new(launch, name, image);

        let mut archives = LayerArchives::default();
        for (number, layer) in image.layers.iter().enumerate() {
            let dir = scratch.0.join(number.to_string());
            let pull = LayerPull {
                tenant: &launch.params.labels.tenant,
                source: &source,
                layer,
                dir: &dir,
                bytes_max: self.bytes_max.saturating_sub(archives.bytes),
                copies: COPIES_DURING_LOAD,
                reserved_bytes: archives.bytes.saturating_mul(COPIES_DURING_LOAD - 1),
            };
            let pulled = self.pull_layer(&cache, &pull, Target::Archive, &mut progress).await;
            let DecompressedLayer { diff_id, bytes } =
                pulled.map_err(|failure| Error::not_pulled(name, failure))?;

            if layer.diff_id != Some(diff_id) {
                let mismatch =
                    format!("layer {} does not match the diff ID in its configuration", layer.digest);
                return Err(Error::not_pulled(name, Failure::other(mismatch)));
            }

            archives.files.push(dir.join(ARCHIVE_FILE));
            archives.bytes = archives.bytes.saturating_add(bytes);
            progress.done = progress.done.saturating_add(layer.bytes);
        }
        Ok(archives)
    }

    /// Downloads a layer to the `target`, and returns the reply of the helper that has put it there. If the disk is too
    /// full, makes room for it.
    async fn pull_layer<T: DeserializeOwned>(
        &self,
        cache: &Cache,
        pull: &LayerPull<'_>,
        target: Target<'_>,
        progress: &mut Progress,
    ) -> Result<T, Failure> {
        let _permit = self.limits.acquire_share(&cache.tenant, "download", DOWNLOADS_PER_TENANT).await;
        let Layer { digest, bytes, .. } = pull.layer;
        tracing::info!(digest, tenant = cache.tenant, bytes, "pulling a layer");

        // A layer can be too large for the limit on images or for the disk. Eviction helps only in the second case.
        let bytes_max = pull.bytes_within(usable_disk_bytes(&self.dir)?);
        let result = self.fetch_with_retries(pull, target, bytes_max, progress).await;
        let is_too_large = result.as_ref().is_err_and(|failure| failure.kind == FailureKind::TooLarge);
        if !is_too_large || bytes_max == pull.bytes_max {
            return result;
        }
        drop(result);

        self.make_room(pull, progress).await?;
        let bytes_max = pull.bytes_within(usable_disk_bytes(&self.dir)?);
        self.fetch_with_retries(pull, target, bytes_max, progress).await
    }

    /// Evicts as many unused layers as the pull needs (`docs/design/sandbox.md#evicting-layers`).
    ///
    /// A header can claim any size, so the whole layer is measured first. That fails, and nothing is evicted, if the
    /// layer is incomplete or could not fit anyway.
    async fn make_room(&self, pull: &LayerPull<'_>, progress: &mut Progress) -> Result<(), Failure> {
        remove_partial(pull.dir).await?;
        let cache_dir = self.dir.clone();
        let tenant = pull.tenant.to_owned();
        let unused = blocking(move || unused_layers(&cache_dir, &tenant)).await?;

        let evictable = unused.iter().map(|entry| entry.bytes).fold(0, u64::saturating_add);
        let attainable = usable_disk_bytes(&self.dir)?.saturating_add(evictable / 100 * FREE_SPACE_PERCENT);
        let bytes_max = pull.bytes_within(attainable);
        let measured: DecompressedLayer =
            self.fetch_with_retries(pull, Target::Nowhere, bytes_max, progress).await?;

        let needed =
            pull.disk_bytes_for((measured.bytes / 100).saturating_mul(100 + UNPACKING_MARGIN_PERCENT));
        let cache_dir = self.dir.clone();
        let trash = pull.dir.with_file_name("evicted");
        blocking(move || {
            for entry in unused {
                if usable_disk_bytes(&cache_dir)? >= needed {
                    break;
                }
                evict(&entry, &trash)?;
            }
            Ok(())
        })
        .await
    }

    /// Retries [`Store::fetch`] while the registry is unreachable.
    async fn fetch_with_retries<T: DeserializeOwned>(
        &self,
        pull: &LayerPull<'_>,
        target: Target<'_>,
        bytes_max: u64,
        progress: &mut Progress,
    ) -> Result<T, Failure> {
        for delay in RETRY_DELAYS {
            match self.fetch(pull, target, bytes_max, progress).await {
                Err(failure) if failure.kind == FailureKind::Unreachable => {
                    tracing::warn!(%failure, "cannot download a layer; will retry");
                }
                result => return result,
            }

            remove_partial(pull.dir).await?;
            sleep(delay).await;
        }
        self.fetch(pull, target, bytes_max, progress).await
    }

    /// Runs one helper that downloads the layer, and another that takes it to the `target`.
    async fn fetch<T: DeserializeOwned>(
        &self,
        pull: &LayerPull<'_>,
        target: Target<'_>,
        bytes_max: u64,
        progress: &mut Progress,
    ) -> Result<T, Failure> {
        let download = Request::Download { source: pull.source.clone(), layer: pull.layer.clone() };
        let (request, output) = match target {
            Target::Unpacked(below) => {
                let unpack = Unpack {
                    parents: below.layers.iter().map(|lease| lease.entry.join(LAYER_DIR)).collect(),
                    large_ids: below.info.large_ids.clone(),
                    dir: pull.dir.to_owned(),
                    bytes_max,
                };
                (Request::Unpack(unpack), Stdio::null())
            }
            Target::Archive => {
                berth_durable::create_private_dir(pull.dir)?;
                (Request::Decompress { bytes_max }, File::create_new(pull.dir.join(ARCHIVE_FILE))?.into())
            }
            Target::Nowhere => (Request::Decompress { bytes_max }, Stdio::null()),
        };

        progress.report(0);
        let (reader, writer) = io::pipe()?;
        let results = tokio::join!(
            helper::call::<()>(&self.program, &download, Stdio::null(), writer.into(), |_| {}),
            helper::call(&self.program, &request, reader.into(), output, |bytes| progress.report(bytes)),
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

fn local_source(path: &Path, reference: &Reference) -> Source {
    Source::Local { path: path.to_owned(), tag: reference.version().to_owned() }
}

/// Returns how much of the disk with `dir` one more layer may take.
fn usable_disk_bytes(dir: &Path) -> io::Result<u64> {
    let disk = statvfs(dir)?;
    Ok(disk.blocks_available().saturating_mul(disk.fragment_size()) / 100 * FREE_SPACE_PERCENT)
}

/// Removes what a failed attempt to pull a layer has left.
async fn remove_partial(dir: &Path) -> io::Result<()> {
    berth_durable::if_exists(tokio::fs::remove_dir_all(dir).await).map(drop)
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
    fn new(launch: &Launch, name: &Reference, image: &Image) -> Progress {
        let total = image.layers.iter().map(|layer| layer.bytes).fold(0, u64::saturating_add);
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
