//! Follows an image's index to the manifest and the configuration for this host. Docker's formats of these
//! documents differ from the OCI's only in their media types.

use std::io::Read;
use std::path::Path;

use oci_spec::image::{ANNOTATION_REF_NAME, Arch, Config, Descriptor, ImageIndex, ImageManifest};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Failure, FailureKind, Image, ImageConfig, Layer, digest_of};

/// The size up to which registries must accept manifests.
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
const NESTED_INDEXES_MAX: usize = 4;
/// Docker's own limit is 125.
const LAYERS_MAX: usize = 128;
/// The limits on a description, of which the agent keeps a copy for each attempt that is about to start.
const VALUES_MAX: usize = 10_000;
const DESCRIPTION_BYTES_MAX: usize = 1 << 20;

/// An image's configuration. Unlike the specification, Docker requires none of these fields.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Configuration {
    os: String,
    architecture: String,
    config: Option<Config>,
    rootfs: RootFs,
}

#[derive(Default, Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

impl Configuration {
    pub(super) fn diff_ids(&self) -> &[String] {
        self.rootfs.diff_ids.as_deref().unwrap_or_default()
    }
}

/// A place that has documents by their digests, such as a registry.
pub(super) trait Documents {
    fn manifest(&mut self, digest: &str) -> Result<Vec<u8>, Failure>;
    fn config(&mut self, digest: &str) -> Result<Vec<u8>, Failure>;
}

/// Describes the image with this index or manifest. Its digest is the image's ID.
pub(super) fn describe(mut document: Vec<u8>, store: &mut impl Documents) -> Result<Image, Failure> {
    for _ in 0..NESTED_INDEXES_MAX {
        let Ok(index) = serde_json::from_slice::<ImageIndex>(&document) else { break };
        let digest = select_platform(&Vec::from_iter(index.manifests()))?.digest().to_string();
        document = verified(store.manifest(&digest)?, &digest)?;
    }
    let manifest: ImageManifest = parse(&document, "manifest")?;

    let digest = manifest.config().digest().to_string();
    let config = parse(&verified(store.config(&digest)?, &digest)?, "configuration")?;
    let to_layer = |layer: &Descriptor| Layer {
        digest: layer.digest().to_string(),
        diff_id: None,
        bytes: layer.size(),
        path: None,
    };
    assemble(digest, config, manifest.layers().iter().map(to_layer).collect())
}

/// Combines the parts of an image, and checks that this host can run it.
pub(super) fn assemble(
    digest: String,
    config: Configuration,
    mut layers: Vec<Layer>,
) -> Result<Image, Failure> {
    if !is_own_platform(&config.os, &config.architecture) {
        return Err(wrong_platform(&format!("{}/{}", config.os, config.architecture)));
    }
    if layers.len() > LAYERS_MAX {
        return Err(Failure::other(format!("it has more than {LAYERS_MAX} layers")));
    }

    if config.diff_ids().len() == layers.len() {
        for (layer, diff_id) in layers.iter_mut().zip(config.diff_ids()) {
            layer.diff_id = Some(diff_id.clone());
        }
    }

    let image = Image { digest, config: defaults_of(&config.config.unwrap_or_default())?, layers };
    if serde_json::to_vec(&image).map_err(Failure::other)?.len() > DESCRIPTION_BYTES_MAX {
        return Err(Failure::other(format!(
            "its variables, arguments and other settings exceed {} MiB",
            DESCRIPTION_BYTES_MAX >> 20
        )));
    }
    Ok(image)
}

fn defaults_of(config: &Config) -> Result<ImageConfig, Failure> {
    let lists = [config.env(), config.entrypoint(), config.cmd(), config.volumes()];
    if lists.into_iter().flatten().map(Vec::len).sum::<usize>() > VALUES_MAX {
        return Err(Failure::other(format!(
            "it has more than {VALUES_MAX} variables, arguments and volumes"
        )));
    }

    let mut volumes = Vec::from_iter(config.volumes().iter().flatten().map(|path| Path::new("/").join(path)));
    volumes.sort();
    Ok(ImageConfig {
        user: config.user().clone().unwrap_or_default(),
        env: config.env().clone().unwrap_or_default(),
        entrypoint: config.entrypoint().clone().unwrap_or_default(),
        command: config.cmd().clone().unwrap_or_default(),
        work_dir: config.working_dir().clone().unwrap_or_default(),
        stop_signal: config.stop_signal().clone().unwrap_or_default(),
        volumes,
    })
}

/// Selects the entry of a layout's index that has this tag, or else the layout's only image.
pub(super) fn select_tag<'a>(index: &'a ImageIndex, tag: &str) -> Result<&'a Descriptor, Failure> {
    let all = index.manifests();
    let mut entries = Vec::from_iter(all.iter().filter(|entry| tag_of(entry) == Some(tag)));
    // When a tag moves, its former image stays in the index without one.
    if entries.is_empty() {
        entries.extend(all.iter().filter(|entry| tag_of(entry).is_some()));
    }
    if entries.is_empty() {
        entries.extend(all);
    }

    let selected = select_platform(&entries)?;
    if entries.into_iter().any(|other| is_ambiguous(selected, other)) {
        let tags = Vec::from_iter(all.iter().map(|entry| tag_of(entry).unwrap_or("no tag")));
        return Err(Failure::other(format!(
            "the tag `{tag}` does not select one of the images in its layout ({})",
            tags.join(", ")
        )));
    }
    Ok(selected)
}

/// Returns true if the user could have meant `other` as well. A build of the same tag for a newer processor does not count.
fn is_ambiguous(selected: &Descriptor, other: &Descriptor) -> bool {
    if other.digest() == selected.digest() || !can_run(other) {
        return false;
    }
    tag_of(other) != tag_of(selected) || variant_of(other) == variant_of(selected)
}

/// Returns the tag of an entry in a layout's index. Some tools store a whole name there, such as `docker.io/a/b:tag`.
pub(super) fn tag_of(entry: &Descriptor) -> Option<&str> {
    entry.annotations().as_ref()?.get(ANNOTATION_REF_NAME)?.rsplit(':').next()
}

/// Selects the entry for this host. One that names the platform comes first, and of several variants, the lowest runs
/// on every processor.
fn select_platform<'a>(entries: &[&'a Descriptor]) -> Result<&'a Descriptor, Failure> {
    let runnable = entries.iter().copied().filter(|entry| can_run(entry));
    runnable.min_by_key(|entry| (entry.platform().is_none(), variant_of(entry))).ok_or_else(|| {
        let platforms = entries.iter().filter_map(|entry| entry.platform().as_ref());
        let names = platforms.map(|platform| format!("{}/{}", platform.os(), platform.architecture()));
        wrong_platform(&names.collect::<Vec<_>>().join(", "))
    })
}

fn variant_of(entry: &Descriptor) -> Option<&str> {
    entry.platform().as_ref()?.variant().as_deref()
}

fn can_run(entry: &Descriptor) -> bool {
    let Some(platform) = entry.platform() else { return true };
    is_own_platform(&platform.os().to_string(), &platform.architecture().to_string())
}

/// Like Docker, accepts what an image leaves empty, and the kernel's name for the architecture.
fn is_own_platform(os: &str, architecture: &str) -> bool {
    ["", "linux"].contains(&os) && ["", &own_architecture(), std::env::consts::ARCH].contains(&architecture)
}

/// Returns the name that images have for this host's architecture, such as `amd64`.
pub fn own_architecture() -> String {
    Arch::default().to_string()
}

fn wrong_platform(offered: &str) -> Failure {
    let own = own_architecture();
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn assemble_config(config: &Value) -> Result<Image, Failure> {
        assemble(String::new(), parse(config.to_string().as_bytes(), "configuration")?, Vec::new())
    }

    #[test]
    fn platform_may_be_missing_but_not_wrong() {
        let own = own_architecture();
        for config in [json!({}), json!({ "os": "", "architecture": "" }), json!({ "architecture": own })] {
            assemble_config(&config).unwrap();
        }
        for config in [json!({ "os": "windows" }), json!({ "os": "linux", "architecture": "s390x" })] {
            assert!(assemble_config(&config).unwrap_err().message.contains("but the image is for"));
        }
    }

    #[test]
    fn every_setting_is_bounded_and_thousands_of_variables_fit() {
        let large = "a".repeat(2 << 20);
        let volumes = serde_json::Map::from_iter((0..20_000).map(|number| (number.to_string(), json!({}))));
        let mut settings = vec![("Volumes", json!(volumes))];
        for list in ["Env", "Cmd", "Entrypoint"] {
            settings.extend([(list, json!(vec![""; 20_000])), (list, json!([large]))]);
        }
        settings.extend(["User", "WorkingDir", "StopSignal"].map(|name| (name, json!(large))));
        for (name, value) in settings {
            assert!(assemble_config(&json!({ "config": { name: value } })).is_err(), "{name}");
        }

        let variables = Vec::from_iter((0..5_000).map(|number| format!("NAME_{number}={number:0100}")));
        assert_eq!(
            assemble_config(&json!({ "config": { "Env": variables } })).unwrap().config.env,
            variables
        );
    }

    #[test]
    fn tag_selects_in_a_layout_unless_it_has_one_image() {
        // Each entry is a tag, which may be empty, and a digit that stands for its digest.
        let select = |entries: &[(&str, char)]| {
            let entries = entries.iter().map(|(tag, digit)| {
                let digest = format!("sha256:{}", digit.to_string().repeat(64));
                let annotations =
                    if tag.is_empty() { json!({}) } else { json!({ ANNOTATION_REF_NAME: tag }) };
                json!({ "mediaType": "a/b", "size": 1, "digest": digest, "annotations": annotations })
            });
            let index = json!({ "schemaVersion": 2, "manifests": Vec::from_iter(entries) });
            let index = serde_json::from_value(index).unwrap();
            select_tag(&index, "latest").ok().and_then(|entry| entry.digest().to_string().pop())
        };

        assert_eq!(select(&[("latest", '1'), ("test", '2')]), Some('1'));
        assert_eq!(select(&[("", '1'), ("host:5000/etl:latest", '2'), ("test", '3')]), Some('2'));
        assert_eq!(select(&[("", '1')]), Some('1'));
        assert_eq!(select(&[("v2", '2'), ("", '1')]), Some('2'));
        assert_eq!(select(&[("a", '1'), ("b", '1')]), Some('1'));
        for [first, second] in [["a", "b"], ["", ""], ["latest", "latest"]] {
            assert_eq!(select(&[(first, '1'), (second, '2')]), None);
        }
    }
}
