//! Presents a directory with a root file system as an image with one layer, which is archived on the fly.
//!
//! Its digest covers only the files' metadata, and is computed again after the copy to detect changes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};
use rustix::fs::{lgetxattr, llistxattr};
use rustix::io::Errno;
use tar::{EntryType, Header};

use super::{Failure, FailureKind, Image, ImageConfig, Layer, format_digest, raw_stdout};

/// The kernel's limit on the value of an extended attribute, and on the list of their names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The extended attributes that belong to an image. Others describe the node, such as its SELinux labels.
const XATTR_PREFIXES: [&str; 3] = ["user.", "security.capability", "system.posix_acl_"];

/// A file of any type.
struct Member {
    /// Relative to the root.
    path: PathBuf,
    metadata: Metadata,
    /// The earlier path of a file that has several.
    hard_link: Option<PathBuf>,
    /// As the records of an extended tar header.
    xattrs: Vec<(String, Vec<u8>)>,
}

/// Derives an ID from the names and attributes of the files, which `rsync -aHAX` preserves from node to node.
pub(super) fn describe(root: &Path) -> io::Result<Image> {
    let mut hasher = Context::new(&SHA256);
    let mut bytes = 0;
    walk(root, |Member { path, metadata: file, hard_link, xattrs }| {
        let mut line = format!("{path:?} {} {} {} {xattrs:?}", file.mode(), file.uid(), file.gid());
        if let Some(first) = hard_link {
            line += &format!(" = {first:?}");
        } else if file.is_file() {
            line += &format!(" {} {}.{}", file.len(), file.mtime(), file.mtime_nsec());
            bytes += file.len();
        } else if file.is_symlink() {
            line += &format!(" {:?}", fs::read_link(root.join(path))?);
        }

        hasher.update(line.as_bytes());
        Ok(())
    })?;

    let digest = format_digest(hasher);
    let layers = vec![Layer { digest: digest.clone(), diff_id: None, bytes, path: None }];
    Ok(Image { digest, config: ImageConfig::default(), layers })
}

/// Writes the image's only layer to stdout.
pub(super) fn write_layer(root: &Path, layer: &Layer) -> Result<(), Failure> {
    write_archive(root).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(FailureKind::Abandoned, error),
        _ => error.into(),
    })?;

    if describe(root)?.digest != layer.digest {
        return Err(Failure::other("its files have changed since the run started"));
    }
    Ok(())
}

fn write_archive(root: &Path) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::new(raw_stdout()?));
    walk(root, |Member { path, metadata, hard_link, xattrs }| {
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        if let Some(first) = hard_link {
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            return archive.append_link(&mut header, path, first);
        }

        let mut records = xattrs;
        if metadata.mtime_nsec() > 0 {
            let time = format!("{}.{:09}", metadata.mtime(), metadata.mtime_nsec());
            records.push(("mtime".to_owned(), time.into_bytes()));
        }
        // The library would normalize a target in the header, but keeps that of a record as it is.
        if metadata.is_symlink() {
            let target = fs::read_link(root.join(&path))?;
            records.push(("linkpath".to_owned(), target.into_os_string().into_encoded_bytes()));
        }
        archive.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_slice())))?;

        if metadata.is_file() {
            let contents = File::open(root.join(&path))?.take(metadata.len());
            return archive.append_data(&mut header, path, contents);
        }
        archive.append_data(&mut header, path, io::empty())
    })?;

    archive.into_inner()?.flush()
}

/// Visits the files below `root` in a stable order, without following symlinks. Leaves out devices and sockets.
fn walk(root: &Path, mut visit: impl FnMut(Member) -> io::Result<()>) -> io::Result<()> {
    let mut first_paths: HashMap<(u64, u64), PathBuf> = HashMap::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        let mut entries = fs::read_dir(root.join(&dir))?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);

        for entry in entries {
            let path = dir.join(entry.file_name());
            let metadata = entry.metadata()?;
            let kind = metadata.file_type();
            if kind.is_char_device() || kind.is_block_device() || kind.is_socket() {
                continue;
            }

            let mut hard_link = None;
            if kind.is_dir() {
                pending.push(path.clone());
            } else if metadata.nlink() > 1 {
                match first_paths.entry((metadata.dev(), metadata.ino())) {
                    Entry::Occupied(first) => hard_link = Some(first.get().clone()),
                    Entry::Vacant(first) => _ = first.insert(path.clone()),
                }
            }

            visit(Member { xattrs: read_xattrs(&entry.path())?, path, metadata, hard_link })?;
        }
    }
    Ok(())
}

fn read_xattrs(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut names = vec![0_u8; XATTR_BYTES_MAX];
    let length = match llistxattr(path, &mut names[..]) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };

    let mut records = Vec::new();
    for name in String::from_utf8_lossy(&names[..length]).split('\0') {
        if !XATTR_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }

        let mut value = vec![0_u8; XATTR_BYTES_MAX];
        let length = lgetxattr(path, name, &mut value[..])?;
        value.truncate(length);
        records.push((format!("SCHILY.xattr.{name}"), value));
    }
    records.sort();
    Ok(records)
}
