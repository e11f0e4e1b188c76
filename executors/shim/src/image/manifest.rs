//! Follows an image's index to the manifest and the configuration for this host. Docker's formats of these
//! documents differ from the OCI's only in their media types.

use std::io::Read;
use std::path::Path;

use oci_spec::image::{Arch, Descriptor, ImageConfiguration, ImageIndex, ImageManifest, Os};
use serde::de::DeserializeOwned;

use super::{Failure, FailureKind, Image, ImageConfig, Layer, digest_of};

/// The size up to which registries must accept manifests.
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
const NESTED_INDEXES_MAX: usize = 4;
/// Docker's own limit is 125.
const LAYERS_MAX: usize = 128;

/// A place that has documents by their digests, such as a registry.
pub(super) trait Documents {
    fn manifest(&mut self, digest: &str) -> Result<Vec<u8>, Failure>;
    fn config(&mut self, digest: &str) -> Result<Vec<u8>, Failure>;
}

/// Describes the image with this index or manifest. Its digest is the image's ID.
pub(super) fn describe(mut document: Vec<u8>, store: &mut impl Documents) -> Result<Image, Failure> {
    for _ in 0..NESTED_INDEXES_MAX {
        let Ok(index) = serde_json::from_slice::<ImageIndex>(&document) else { break };
        let digest = select_platform(&index)?.digest().to_string();
        document = verified(store.manifest(&digest)?, &digest)?;
    }
    let manifest: ImageManifest = parse(&document, "manifest")?;

    let digest = manifest.config().digest().to_string();
    let config = parse(&verified(store.config(&digest)?, &digest)?, "configuration")?;
    let to_layer =
        |layer: &Descriptor| Layer { digest: layer.digest().to_string(), bytes: layer.size(), path: None };
    assemble(digest, &config, manifest.layers().iter().map(to_layer).collect())
}

/// Combines the parts of an image, and checks that this host can run it.
pub(super) fn assemble(
    digest: String,
    config: &ImageConfiguration,
    layers: Vec<Layer>,
) -> Result<Image, Failure> {
    if !is_own_platform(config.os(), config.architecture()) {
        return Err(wrong_platform(&format!("{}/{}", config.os(), config.architecture())));
    }
    if layers.len() > LAYERS_MAX {
        return Err(Failure::other(format!("it has more than {LAYERS_MAX} layers")));
    }

    let defaults = config.config().clone().unwrap_or_default();
    let mut volumes =
        Vec::from_iter(defaults.volumes().iter().flatten().map(|path| Path::new("/").join(path)));
    volumes.sort();
    let config = ImageConfig {
        user: defaults.user().clone().unwrap_or_default(),
        env: defaults.env().clone().unwrap_or_default(),
        entrypoint: defaults.entrypoint().clone().unwrap_or_default(),
        command: defaults.cmd().clone().unwrap_or_default(),
        work_dir: defaults.working_dir().clone().unwrap_or_default(),
        stop_signal: defaults.stop_signal().clone().unwrap_or_default(),
        volumes,
    };
    Ok(Image { digest, config, layers })
}

/// Selects the entry for this host. Of several variants, the lowest runs on every processor.
fn select_platform(index: &ImageIndex) -> Result<&Descriptor, Failure> {
    let entries = index.manifests();
    let with_platform = || entries.iter().filter_map(|entry| Some((entry, entry.platform().as_ref()?)));
    let matching =
        with_platform().filter(|(_, platform)| is_own_platform(platform.os(), platform.architecture()));
    if let Some((entry, _)) = matching.min_by_key(|(_, platform)| platform.variant()) {
        return Ok(entry);
    }

    // Tools append to the index of a layout, without naming a platform.
    entries.iter().rfind(|entry| entry.platform().is_none()).ok_or_else(|| {
        let names =
            with_platform().map(|(_, platform)| format!("{}/{}", platform.os(), platform.architecture()));
        wrong_platform(&names.collect::<Vec<_>>().join(", "))
    })
}

fn is_own_platform(os: &Os, architecture: &Arch) -> bool {
    *os == Os::Linux && *architecture == Arch::default()
}

fn wrong_platform(offered: &str) -> Failure {
    let own = Arch::default();
    Failure::other(format!(
        "this node is linux/{own}, but the image is for {offered}; build it with `--platform linux/{own}`"
    ))
}

pub(super) fn read_document(reader: impl Read) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = reader.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::new(FailureKind::Unreachable, error))?;
    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(Failure::other(format!(
            "a manifest or configuration exceeds {DOCUMENT_BYTES_MAX} bytes"
        )));
    }
    Ok(bytes)
}

pub(super) fn verified(document: Vec<u8>, digest: &str) -> Result<Vec<u8>, Failure> {
    if digest_of(&document) != digest {
        return Err(Failure::other(format!("the contents of {digest} do not match that digest")));
    }
    Ok(document)
}

pub(super) fn parse<T: DeserializeOwned>(document: &[u8], what: &str) -> Result<T, Failure> {
    serde_json::from_slice(document)
        .map_err(|error| Failure::other(format!("its {what} is not that of an OCI or Docker image: {error}")))
}
