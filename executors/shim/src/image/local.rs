//! Reads the images that an operator has put on a node: the output of `docker save` or an OCI image layout, each as a
//! directory or an uncompressed tar archive, or else a directory with a root file system.
//!
//! As with a registry, `describe` first lists an image's layers, and `write_layer` then streams a layer to
//! the process that unpacks it.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use berth_archive::tar::Reader;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use oci_spec::image::ImageIndex;
use serde::Deserialize;

use super::manifest::{self, Configuration, Documents, parse, read_document, verified};
use super::{Failure, FailureKind, Image, Layer, copy_verified, digest_of, root_file_system};

const LAYOUT_INDEX: &str = "index.json";
const SAVED_MANIFEST: &str = "manifest.json";
const LAYOUT_MARKER: &str = "oci-layout";
const BLOBS: &str = "blobs/";

/// An entry of the manifest that `docker save` writes.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: String,
    layers: Vec<String>,
}

pub(super) fn describe(image: &Path, tag: &str) -> Result<Image, Failure> {
    if is_root_file_system(image)? {
        return Ok(root_file_system::describe(image)?);
    }

    let mut files = Files(image);
    match files.open(SAVED_MANIFEST) {
        Ok(manifest) => describe_saved(&files, &read_document(manifest)?),
        Err(failure) if failure.kind == FailureKind::Node => Err(failure),
        // Without the manifest of `docker save`, the image must be an OCI image layout.
        Err(_) => {
            let index = parse(&read_document(files.open(LAYOUT_INDEX)?)?, "index")?;
            let digest = manifest::select_tag(&index, tag)?.digest().to_string();
            manifest::describe(verified(files.manifest(&digest)?, &digest)?, &mut files)
        }
    }
}

/// Returns the tags of the images in `dir`, or none if it is not an OCI image layout.
///
/// # Errors
/// Returns an error if the layout's index cannot be read.
pub fn layout_tags(dir: &Path) -> io::Result<Vec<String>> {
    if !berth_durable::is_dir(dir)? || !berth_durable::exists(dir.join(LAYOUT_MARKER))? {
        return Ok(Vec::new());
    }

    let index: ImageIndex = serde_json::from_slice(&std::fs::read(dir.join(LAYOUT_INDEX))?)?;
    Ok(index.manifests().iter().filter_map(manifest::tag_of).map(str::to_owned).collect())
}

/// Writes a layer of the image to stdout.
pub(super) fn write_layer(image: &Path, layer: &Layer) -> Result<(), Failure> {
    if is_root_file_system(image)? {
        return root_file_system::write_layer(image, layer);
    }

    let name = layer.path.clone().unwrap_or_else(|| blob_name(&layer.digest));
    copy_verified(Files(image).open(&name)?, layer)
}

fn is_root_file_system(image: &Path) -> io::Result<bool> {
    let has = |name| berth_durable::exists(image.join(name));
    Ok(berth_durable::is_dir(image)? && !has(LAYOUT_MARKER)? && !has(SAVED_MANIFEST)?)
}

fn describe_saved(files: &Files<'_>, manifest: &[u8]) -> Result<Image, Failure> {
    let images: Vec<SavedImage> = parse(manifest, "manifest")?;
    let [saved] = images.as_slice() else {
        return Err(Failure::other(format!(
            "the archive has {} images; save each to its own file",
            images.len()
        )));
    };

    let document = read_document(files.open(&saved.config)?)?;
    let config: Configuration = parse(&document, "configuration")?;
    if saved.layers.len() != config.diff_ids().len() {
        return Err(Failure::other("its manifest and its configuration list different layers"));
    }

    let mut layers = Vec::new();
    for (path, uncompressed_digest) in saved.layers.iter().zip(config.diff_ids()) {
        // Since Docker 25, a layer is named by its digest, and may be compressed.
        let digest = match path.strip_prefix(BLOBS) {
            Some(name) => name.replace('/', ":"),
            None => uncompressed_digest.clone(),
        };
        let bytes = files.open(path)?.limit();
        layers.push(Layer { digest, diff_id: None, bytes, path: Some(path.clone()) });
    }

    manifest::assemble(digest_of(&document), config, layers)
}

fn blob_name(digest: &str) -> String {
    format!("{BLOBS}{}", digest.replace(':', "/"))
}

/// The files in a directory or in a tar archive.
struct Files<'a>(&'a Path);

impl Files<'_> {
    fn open(&self, name: &str) -> Result<io::Take<File>, Failure> {
        let opened =
            if berth_durable::is_dir(self.0)? { self.open_in_dir(name) } else { self.open_in_archive(name) };
        opened.map_err(|error| {
            if crate::fault::is_node_error(&error) {
                return error.into();
            }
            Failure::other(format!(
                "cannot read {name} in {}: {error}; create it with `docker save`, and do not compress it",
                self.0.display()
            ))
        })
    }

    fn open_in_dir(&self, name: &str) -> io::Result<io::Take<File>> {
        let how = OpenHow::new().flags(OFlag::O_NONBLOCK).resolve(ResolveFlag::RESOLVE_BENEATH);
        let file = File::from(openat2(File::open(self.0)?, name, how)?);
        let bytes = file.metadata()?.len();
        Ok(file.take(bytes))
    }

    fn open_in_archive(&self, name: &str) -> io::Result<io::Take<File>> {
        let plain = |path: &[u8]| -> PathBuf {
            let parts = Path::new(OsStr::from_bytes(path)).components();
            parts.filter(|part| matches!(part, Component::Normal(_))).collect()
        };
        let mut wanted = plain(name.as_bytes());

        // Older versions of Docker store a repeated layer as a symlink to `../OTHER/layer.tar`. The second pass
        // looks for the target of such a link.
        for _ in 0..2 {
            let mut archive = Reader::new(File::open(self.0)?);
            while let Some(entry) = archive.next_entry()? {
                if plain(&entry.path) != wanted {
                    archive.seek_past_contents()?;
                    continue;
                }

                if !entry.link_target.is_empty() {
                    wanted = plain(&entry.link_target);
                    break;
                }

                let mut file = File::open(self.0)?;
                file.seek(SeekFrom::Start(archive.position()))?;
                return Ok(file.take(entry.size));
            }
        }

        Err(io::ErrorKind::NotFound.into())
    }
}

impl Documents for Files<'_> {
    fn manifest(&mut self, digest: &str) -> Result<Vec<u8>, Failure> {
        read_document(self.open(&blob_name(digest))?)
    }

    fn config(&mut self, digest: &str) -> Result<Vec<u8>, Failure> {
        self.manifest(digest)
    }
}
