//! Gets images into the engine for tenants that are not trusted with it (`docs/design/sandbox.md#access-to-the-engines-images`).
//!
//! The engine would make its own connections, and would skip any download whose digest it knows. So Berth's client
//! downloads every layer with the tenant's credentials and address rules, and checks it against its diff ID. Only
//! then is the tenant added to the image's record, which lets it run the image from there on.
//!
//! The engine loads an archive like that of `docker save`, in which Berth has written everything but the layers.

use std::io;
use std::path::PathBuf;

use berth_archive::tar::BLOCK_SIZE;
use berth_shim::image::{Failure, Image, digest_of};
use berth_types::image_reference::Reference;
use bollard::models::ImageInspect;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::fs::File;
use tokio::io::AsyncReadExt;

use super::{Error, Lookup};
use crate::images::store::{Answer, ScratchDir};
use crate::images::{self, Resolution};

/// The registry in the names of loaded images. No name below `.invalid` can resolve (RFC 6761).
const REGISTRY: &str = "berth.invalid";
const CONFIG_FILE: &str = "config.json";
const CHUNK_BYTES: u64 = 256 << 10;

/// Returns true if this is the engine's name for an image that Berth has loaded.
pub(super) fn is_loaded_name(reference: &Reference) -> bool {
    reference.registry.to_string() == REGISTRY
}

/// Returns the engine's name for the image with this name and digest. No tenant can choose it.
fn loaded_name(name: &Reference) -> String {
    digest_of(name.to_string().as_bytes()).replace("sha256:", &format!("{REGISTRY}/loaded:"))
}

impl Lookup<'_> {
    /// Asks the registry for the digest of a name. If it is unreachable, an image that the tenant has run stands in.
    pub(super) async fn resolve_with_own_client(&self, reference: &Reference) -> Result<Resolution, Error> {
        let access = self.access(reference).await?;
        let (failure, known_digest) = match self.shared.store.look_up(self.launch, reference, &access).await?
        {
            Answer::Image(image) => return Ok(Resolution::confirmed(image.digest)),
            Answer::Unreachable { failure, known_digest } => (failure, known_digest),
        };

        if let Some(digest) = known_digest {
            let name = reference.with_digest(&digest).map_err(images::Error::from)?;
            if self.cached(&loaded_name(&name)).await?.is_some() {
                return Ok(Resolution::from_cache(digest, &failure));
            }
        }
        Err(images::Error::not_pulled(reference, failure).into())
    }

    /// Returns the image whose `name` has a digest. Verifies it unless the tenant has done so before, and loads it
    /// unless the engine has it.
    pub(super) async fn load(&self, name: &Reference) -> Result<ImageInspect, Error> {
        let engine = &self.shared.engine;
        let store = &self.shared.store;
        let tag = loaded_name(name);
        if let Some((_, found)) = self.cached(&tag).await? {
            return Ok(found);
        }

        let access = self.access(name).await?;
        let image = match store.look_up(self.launch, name, &access).await? {
            Answer::Image(image) => image,
            Answer::Unreachable { failure, .. } => {
                return Err(images::Error::not_pulled(name, failure).into());
            }
        };

        let scratch = ScratchDir::create(self.launch, "pull").map_err(images::Error::from)?;
        let layers = store.download(self.launch, name, &image, &access, &scratch).await?;
        let config = config_of(name, &image);
        let record = |id: &str| {
            self.record(&tag, access.is_public, |pulled| {
                id.clone_into(&mut pulled.id);
                pulled.digest.clone_from(&image.digest);
                pulled.bytes = layers.bytes;
                pulled.is_removable = true;
            })
        };

        let mut found = engine.image(&tag).await?;
        if found.is_none() {
            // The record comes first, so that the image is collected even if this attempt is stopped during the load.
            record(&digest_of(&config))?;
            let files = archive_files(&tag, config, layers.files.clone());
            engine.load(archive(files).await.map_err(images::Error::from)?).await?;
            found = engine.image(&tag).await?;
        }

        let gone =
            || images::Error::not_pulled(name, Failure::other("it was removed immediately after the pull"));
        let found = found.ok_or_else(gone)?;
        // With containerd's image store, the ID is not the digest of the configuration.
        record(found.id.as_deref().unwrap_or_default())?;
        Ok(found)
    }
}

/// Writes the image's configuration anew, from the values that the helper has checked.
///
/// The original could mean something else to the engine, whose JSON parser ignores case: a second key `RootFS` would
/// replace the diff IDs that were verified.
fn config_of(name: &Reference, image: &Image) -> Vec<u8> {
    let defaults = &image.config;
    let volumes = defaults.volumes.iter().map(|path| (path.to_string_lossy().into_owned(), json!({})));
    let config = json!({
        "os": "linux",
        "architecture": berth_shim::image::own_architecture(),
        "created": "1970-01-01T00:00:00Z",
        "comment": name.to_string(),
        "config": {
            "User": defaults.user,
            "Env": defaults.env,
            "Entrypoint": defaults.entrypoint,
            "Cmd": defaults.command,
            "WorkingDir": defaults.work_dir,
            "StopSignal": defaults.stop_signal,
            "Volumes": serde_json::Map::from_iter(volumes),
        },
        "rootfs": { "type": "layers", "diff_ids": Vec::from_iter(image.layers.iter().map(|layer| &layer.diff_id)) },
    });
    config.to_string().into_bytes()
}

enum Contents {
    Bytes(Vec<u8>),
    File(PathBuf),
}

fn archive_files(tag: &str, config: Vec<u8>, layers: Vec<PathBuf>) -> Vec<(String, Contents)> {
    let names = Vec::from_iter((0..layers.len()).map(|number| format!("{number}.tar")));
    let manifest = json!([{ "Config": CONFIG_FILE, "RepoTags": [tag], "Layers": names }]);

    let mut files = vec![
        ("manifest.json".to_owned(), Contents::Bytes(manifest.to_string().into_bytes())),
        (CONFIG_FILE.to_owned(), Contents::Bytes(config)),
    ];
    files.extend(names.into_iter().zip(layers.into_iter().map(Contents::File)));
    files
}

/// Streams a tar archive of the files.
async fn archive(
    files: Vec<(String, Contents)>,
) -> io::Result<impl Stream<Item = io::Result<Vec<u8>>> + Send + 'static> {
    let mut parts = Vec::new();
    for (name, contents) in files {
        let bytes = match &contents {
            Contents::Bytes(bytes) => bytes.len() as u64,
            Contents::File(path) => tokio::fs::metadata(path).await?.len(),
        };

        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_cksum();

        let padding = usize::try_from(bytes.wrapping_neg() % BLOCK_SIZE as u64).map_err(io::Error::other)?;
        parts.extend([
            Contents::Bytes(header.as_bytes().to_vec()),
            contents,
            Contents::Bytes(vec![0; padding]),
        ]);
    }
    parts.push(Contents::Bytes(vec![0; 2 * BLOCK_SIZE]));

    Ok(stream::iter(parts).flat_map(|part| match part {
        Contents::Bytes(bytes) => stream::iter([Ok(bytes)]).boxed(),
        Contents::File(path) => stream::once(File::open(path)).map_ok(chunks_of).try_flatten().boxed(),
    }))
}

fn chunks_of(file: File) -> impl Stream<Item = io::Result<Vec<u8>>> {
    stream::try_unfold(file, |mut file| async move {
        let mut chunk = Vec::new();
        let count = (&mut file).take(CHUNK_BYTES).read_to_end(&mut chunk).await?;
        Ok((count > 0).then_some((chunk, file)))
    })
}
