//! Images of `exec` tasks: a root filesystem in a directory, or an OCI image layout that is unpacked into one.
//!
//! The operator chooses images, and strangers have made them. So nothing here follows a link out of an image.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use ring::digest::{Context, SHA256};
use serde_json::Value;

use crate::launch::download::{digits, unpack_to};

/// In a layer, the file `.wh.NAME` deletes `NAME` of the layers below.
const WHITEOUT: &str = ".wh.";
/// In a layer, this file deletes all that the layers below have in its directory.
const OPAQUE: &str = ".wh..wh..opq";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
/// The most indexes on the way to a manifest.
const INDEXES_MAX: usize = 4;
const DEPTH_MAX: usize = 128;

#[derive(Debug)]
pub struct Image {
    /// The root file system.
    pub root: PathBuf,
    pub environment: Vec<(String, String)>,
}

impl Image {
    /// Opens the image in the directory `dir`. The first use of a layout unpacks it below `unpacked`.
    ///
    /// # Errors
    /// There is no such directory, the layout is damaged, or the disk does not take it.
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

/// Finds a plain file as a process with this root directory would. The result cannot be read, only looked at.
pub(crate) fn find(root: &Path, path: &Path) -> Option<File> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let root = File::open(root).ok()?;
    // The kernel asks for another try when any mount of the machine changes on the way through a `..`.
    let found =
        (0..100).map(|_| openat2(&root, path, how)).find(|found| !matches!(found, Err(nix::Error::EAGAIN)));
    Some(File::from(found?.ok()?)).filter(|file| file.metadata().is_ok_and(|found| found.is_file()))
}

/// The newest manifest of a layout that fits this machine, and its digest.
fn manifest(layout: &Path) -> io::Result<(OsString, Value)> {
    let fits =
        |entry: &&Value| entry["platform"]["architecture"].as_str().is_none_or(|of| of == ARCHITECTURE);
    let mut found = json(&layout.join("index.json"))?;
    for _ in 0..INDEXES_MAX {
        let Some(entry) = list(&found["manifests"]).filter(fits).last() else { break };
        let file = blob(layout, entry)?;
        found = json(&file)?;
        if found["layers"].is_array() {
            return Ok((file.file_name().unwrap_or_default().to_owned(), found));
        }
    }
    Err(io::Error::other(format!("its index.json names no image for {ARCHITECTURE}")))
}

fn unpack(layout: &Path, manifest: &Value, root: &Path, unpacked: &Path) -> io::Result<()> {
    fs::create_dir_all(unpacked)?;
    let alone = File::open(unpacked)?;
    alone.lock()?;
    if root.exists() {
        return Ok(());
    }
    let work = unpacked.join("new");
    remove(&work)?;
    let (layer, draft) = (work.join("layer"), work.join("root"));
    let made = list(&manifest["layers"]).try_for_each(|entry| {
        // The error itself names only the entry.
        let with_kind = |error: io::Error| io::Error::other(format!("{error}: {}", error.kind()));
        unpack_to(&layer, &blob(layout, entry)?).map_err(with_kind)?;
        merge(&layer, &draft, 0)?;
        remove(&layer)
    });
    made.and_then(|()| fs::rename(&draft, root)).and(remove(&work))
}

/// Moves the content of a directory of a layer over that of the layers below.
fn merge(layer: &Path, below: &Path, depth: usize) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("it has more than {DEPTH_MAX} levels of directories")));
    }
    let open_to_all = |dir| fs::set_permissions(dir, Permissions::from_mode(0o755));
    open_to_all(layer)?;
    if layer.join(OPAQUE).exists() || !fs::symlink_metadata(below).is_ok_and(|found| found.is_dir()) {
        remove(below)?;
        fs::create_dir(below)?;
        open_to_all(below)?;
    }
    let names =
        fs::read_dir(layer)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<OsString>>>()?;
    let deletes = |name: &OsString| Some(name.to_str()?.strip_prefix(WHITEOUT)?.to_owned());
    for name in names.iter().filter_map(deletes).filter(|name| !["", ".", ".."].contains(&name.as_str())) {
        remove(&below.join(name))?;
    }
    for name in names.iter().filter(|name| deletes(name).is_none()) {
        let (from, to) = (layer.join(name), below.join(name));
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

/// The file that an entry of an index or of a manifest names, if it is what its digest says.
fn blob(layout: &Path, entry: &Value) -> io::Result<PathBuf> {
    let digest = entry["digest"].as_str().unwrap_or_default();
    let path = layout.join("blobs").join(digest.replace(':', "/"));
    let (mut file, mut sum, mut part) = (open(&path)?, Context::new(&SHA256), vec![0; 16 << 10]);
    while let count @ 1.. = file.read(&mut part)? {
        sum.update(&part[..count]);
    }
    match digest.strip_prefix("sha256:") == Some(&digits(sum)) {
        true => Ok(path),
        false => Err(io::Error::other(format!("its blob {digest} has another checksum"))),
    }
}

/// Opens a plain file: a pipe might never end.
fn open(path: &Path) -> io::Result<File> {
    if path.is_file() {
        File::open(path)
    } else {
        Err(io::Error::other(format!("{} is no file", path.display())))
    }
}

fn json(path: &Path) -> io::Result<Value> {
    Ok(serde_json::from_reader(BufReader::new(open(path)?))?)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
