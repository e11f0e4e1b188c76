//! Reads the images that an operator has put on a node: the output of `docker save` or an OCI image layout, each as a
//! directory or an uncompressed tar archive, or else a directory with a root file system.
//!
//! As with a registry, `describe` first lists an image's layers, and `write_layer` then streams a layer to
//! the process that unpacks it. A root file system is presented as an image with one layer, which is archived
//! on the fly. Its digest covers only the files' metadata, and is computed again after the copy to detect
//! changes.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use oci_spec::image::ImageConfiguration;
use ring::digest::{Context, SHA256};
use serde::Deserialize;

use super::manifest::{self, Documents, parse, read_document};
use super::{
    Failure, FailureKind, Image, ImageConfig, Layer, copy_verified, digest_of, format_digest, raw_stdout,
};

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

pub(super) fn describe(image: &Path) -> Result<Image, Failure> {
    if is_root_file_system(image)? {
        return Ok(describe_root_file_system(image)?);
    }

    let mut files = Files(image);
    match files.open(SAVED_MANIFEST) {
        Ok(manifest) => describe_saved(&files, &read_document(manifest)?),
        Err(failure) if failure.kind == FailureKind::Node => Err(failure),
        // Without the manifest of `docker save`, the image must be an OCI image layout.
        Err(_) => {
            let index = read_document(files.open("index.json")?)?;
            manifest::describe(index, &mut files)
        }
    }
}

/// Writes a layer of the image to stdout.
pub(super) fn write_layer(image: &Path, layer: &Layer) -> Result<(), Failure> {
    if !is_root_file_system(image)? {
        let name = layer.path.clone().unwrap_or_else(|| blob_name(&layer.digest));
        return copy_verified(Files(image).open(&name)?, layer);
    }

    write_root_file_system(image).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(FailureKind::Abandoned, error),
        _ => error.into(),
    })?;

    if describe_root_file_system(image)?.digest != layer.digest {
        return Err(Failure::other("its files have changed since the run started"));
    }
    Ok(())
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
    let config: ImageConfiguration = parse(&document, "configuration")?;
    if saved.layers.len() != config.rootfs().diff_ids().len() {
        return Err(Failure::other("its manifest and its configuration list different layers"));
    }

    let mut layers = Vec::new();
    for (path, uncompressed_digest) in saved.layers.iter().zip(config.rootfs().diff_ids()) {
        // Since Docker 25, a layer is named by its digest, and may be compressed.
        let digest = match path.strip_prefix(BLOBS) {
            Some(name) => name.replace('/', ":"),
            None => uncompressed_digest.clone(),
        };
        let bytes = files.open(path)?.limit();
        layers.push(Layer { digest, bytes, path: Some(path.clone()) });
    }

    manifest::assemble(digest_of(&document), &config, layers)
}

/// Derives an ID from the names and attributes of the files, which `rsync -a` preserves from node to node.
fn describe_root_file_system(root: &Path) -> io::Result<Image> {
    let mut hasher = Context::new(&SHA256);
    let mut bytes = 0;
    walk(root, |path, file| {
        let mut line = format!("{path:?} {} {} {}", file.mode(), file.uid(), file.gid());
        if file.is_file() {
            line += &format!(" {} {}.{}", file.len(), file.mtime(), file.mtime_nsec());
            bytes += file.len();
        } else if file.is_symlink() {
            line += &format!(" {:?}", fs::read_link(root.join(path))?);
        }

        hasher.update(line.as_bytes());
        Ok(())
    })?;

    let digest = format_digest(hasher);
    let layers = vec![Layer { digest: digest.clone(), bytes, path: None }];
    Ok(Image { digest, config: ImageConfig::default(), layers })
}

fn write_root_file_system(root: &Path) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::new(raw_stdout()?));
    archive.follow_symlinks(false);
    archive.sparse(false);

    walk(root, |path, file| {
        if file.is_file() || file.is_dir() || file.is_symlink() {
            return archive.append_path_with_name(root.join(path), path);
        }

        if file.file_type().is_fifo() {
            let mut header = tar::Header::new_gnu();
            header.set_metadata(file);
            return archive.append_data(&mut header, path, io::empty());
        }
        Ok(())
    })?;

    io::Write::flush(&mut archive.into_inner()?)
}

/// Visits the relative path of every file below `root` in a stable order, without following symlinks.
fn walk(root: &Path, mut visit: impl FnMut(&Path, &fs::Metadata) -> io::Result<()>) -> io::Result<()> {
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        let mut entries = fs::read_dir(root.join(&dir))?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);

        for entry in entries {
            let path = dir.join(entry.file_name());
            let metadata = entry.metadata()?;
            visit(&path, &metadata)?;
            if metadata.is_dir() {
                pending.push(path);
            }
        }
    }
    Ok(())
}

fn blob_name(digest: &str) -> String {
    format!("{BLOBS}{}", digest.replace(':', "/"))
}

/// The files in a directory or in a tar archive.
struct Files<'a>(&'a Path);

impl Files<'_> {
    fn open(&self, name: &str) -> Result<io::Take<File>, Failure> {
        let opened = if berth_durable::is_dir(self.0)? {
            self.open_in_dir(name)
        } else {
            self.open_in_archive(Path::new(name))
        };
        opened.map_err(|error| {
            if crate::fault::is_node_error(&error) {
                return error.into();
            }
            Failure::other(format!(
                "cannot read {name} in {}: {error}; create it with `docker save`",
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

    fn open_in_archive(&self, name: &Path) -> io::Result<io::Take<File>> {
        let plain = |path: &Path| -> PathBuf {
            path.components().filter(|part| matches!(part, Component::Normal(_))).collect()
        };
        let mut wanted = plain(name);

        // Older versions of Docker store a repeated layer as a symlink to `../OTHER/layer.tar`. The second pass
        // looks for the target of such a link.
        for _ in 0..2 {
            let mut archive = tar::Archive::new(File::open(self.0)?);
            for entry in archive.entries_with_seek()? {
                let entry = entry?;
                if plain(&entry.path()?) != wanted {
                    continue;
                }

                if let Some(target) = entry.link_name()? {
                    wanted = plain(&target);
                    break;
                }

                let mut file = File::open(self.0)?;
                file.seek(SeekFrom::Start(entry.raw_file_position()))?;
                return Ok(file.take(entry.size()));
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
