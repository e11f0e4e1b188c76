//! Images for `exec` tasks: a root file system in a directory, or an OCI image layout that is unpacked into
//! one. See the OCI Image Format Specification.
//!
//! The operator chooses images, but third parties build them, so this module never follows a symlink out of
//! an image.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use ring::digest::{Context, SHA256};
use serde_json::Value;

use crate::launch::download::{hex_digest, unpack_to};

/// Prefix of a whiteout file: `.wh.NAME` in a layer deletes `NAME` from the lower layers.
const WHITEOUT: &str = ".wh.";
/// An opaque whiteout, which deletes everything that the lower layers have in its directory.
const OPAQUE: &str = ".wh..wh..opq";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
/// Maximum nesting depth of image indexes.
const INDEXES_MAX: usize = 4;
const DEPTH_MAX: usize = 128;

#[derive(Debug)]
pub struct Image {
    /// The root file system.
    pub root: PathBuf,
    pub environment: Vec<(String, String)>,
}

impl Image {
    /// Opens the image in `dir`. An OCI layout is unpacked under `unpacked` on first use.
    ///
    /// # Errors
    /// Returns an error if the directory does not exist, the layout is corrupt, or it cannot be written to
    /// disk.
    pub fn open(dir: &Path, unpacked: &Path) -> io::Result<Image> {
        let dir = fs::canonicalize(dir)?;
        if !dir.join("oci-layout").try_exists()? {
            return Ok(Image { root: dir, environment: Vec::new() });
        }
        let (digest, manifest) = manifest(&dir)?;
        let root = unpacked.join(digest);
        if !root.exists() {
            unpack(&dir, &manifest, &root, unpacked)?;
        }
        let config = json(&blob(&dir, &manifest["config"])?)?;
        let variables = list(&config["config"]["Env"]).filter_map(|line| line.as_str()?.split_once('='));
        Ok(Image { root, environment: variables.map(|(key, value)| (key.into(), value.into())).collect() })
    }
}

/// Resolves a regular file as if `root` were the root directory. Returns an `O_PATH` descriptor, which can be
/// inspected but not read.
pub(crate) fn find(root: &Path, path: &Path) -> Option<File> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let root = File::open(root).ok()?;
    // openat2(2) fails with `EAGAIN` if any host mount changes while it resolves a `..`.
    let found =
        (0..100).map(|_| openat2(&root, path, how)).find(|found| !matches!(found, Err(nix::Error::EAGAIN)));
    Some(File::from(found?.ok()?)).filter(|file| file.metadata().is_ok_and(|found| found.is_file()))
}

/// Returns the digest and contents of the layout's last manifest for this host's architecture.
fn manifest(layout: &Path) -> io::Result<(OsString, Value)> {
    let matches_arch =
        |entry: &&Value| entry["platform"]["architecture"].as_str().is_none_or(|of| of == ARCHITECTURE);
    let mut found = json(&layout.join("index.json"))?;
    for _ in 0..INDEXES_MAX {
        let Some(entry) = list(&found["manifests"]).filter(matches_arch).last() else { break };
        let file = blob(layout, entry)?;
        found = json(&file)?;
        if found["layers"].is_array() {
            return Ok((file.file_name().unwrap_or_default().to_owned(), found));
        }
    }
    Err(io::Error::other(format!("index.json has no image for {ARCHITECTURE}")))
}

fn unpack(layout: &Path, manifest: &Value, root: &Path, unpacked: &Path) -> io::Result<()> {
    fs::create_dir_all(unpacked)?;
    let lock = File::open(unpacked)?;
    lock.lock()?;
    if root.exists() {
        return Ok(());
    }
    let work = unpacked.join("new");
    remove(&work)?;
    let layer = work.join("layer");
    let staging = work.join("root");
    let result = list(&manifest["layers"]).try_for_each(|entry| {
        // Add the error kind, because a `tar` error alone names only the archive entry.
        let with_kind = |error: io::Error| io::Error::other(format!("{error}: {}", error.kind()));
        unpack_to(&layer, &blob(layout, entry)?).map_err(with_kind)?;
        merge(&layer, &staging, 0)?;
        remove(&layer)
    });
    result.and_then(|()| fs::rename(&staging, root)).and(remove(&work))
}

/// Applies one directory of a layer on top of the lower layers.
fn merge(layer: &Path, lower: &Path, depth: usize) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    let make_accessible = |dir| fs::set_permissions(dir, Permissions::from_mode(0o755));
    make_accessible(layer)?;
    if layer.join(OPAQUE).exists() || !fs::symlink_metadata(lower).is_ok_and(|found| found.is_dir()) {
        remove(lower)?;
        fs::create_dir(lower)?;
        make_accessible(lower)?;
    }
    let names =
        fs::read_dir(layer)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<OsString>>>()?;
    let whiteout_target = |name: &OsString| Some(name.to_str()?.strip_prefix(WHITEOUT)?.to_owned());
    for name in
        names.iter().filter_map(whiteout_target).filter(|name| !["", ".", ".."].contains(&name.as_str()))
    {
        remove(&lower.join(name))?;
    }
    for name in names.iter().filter(|name| whiteout_target(name).is_none()) {
        let from = layer.join(name);
        let to = lower.join(name);
        if fs::symlink_metadata(&from)?.is_dir() {
            merge(&from, &to, depth + 1)?;
        } else {
            remove(&to)?;
            fs::rename(from, to)?;
        }
    }
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Returns the path of the blob that a descriptor references, after verifying its digest.
fn blob(layout: &Path, entry: &Value) -> io::Result<PathBuf> {
    let digest = entry["digest"].as_str().unwrap_or_default();
    let path = layout.join("blobs").join(digest.replace(':', "/"));
    let mut file = open(&path)?;
    let mut hasher = Context::new(&SHA256);
    let mut buffer = vec![0; 16 << 10];
    while let count @ 1.. = file.read(&mut buffer)? {
        hasher.update(&buffer[..count]);
    }
    if digest.strip_prefix("sha256:") == Some(&hex_digest(hasher)) {
        Ok(path)
    } else {
        Err(io::Error::other(format!("checksum mismatch for blob {digest}")))
    }
}

/// Opens `path` if it is a regular file. Other types are rejected, because reading a FIFO could block
/// forever.
fn open(path: &Path) -> io::Result<File> {
    if path.is_file() {
        File::open(path)
    } else {
        Err(io::Error::other(format!("{} is not a regular file", path.display())))
    }
}

fn json(path: &Path) -> io::Result<Value> {
    Ok(serde_json::from_reader(BufReader::new(open(path)?))?)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
