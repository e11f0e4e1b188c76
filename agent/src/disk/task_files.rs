//! Lists and reads the files of a task and its run on this node.
//!
//! The contents are untrusted. Paths are resolved with `RESOLVE_BENEATH` (see openat2(2)), so symlinks cannot
//! escape the task's directories. FIFOs and devices are never opened, and only one directory listing is held
//! in memory at a time.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::UNIX_EPOCH;

use berth_durable::if_exists;
use berth_proto::time;
use berth_proto::v1::file_part::Part;
use berth_proto::v1::{FileEntry, FileKind, ReadFilesRequest as Wanted};
use berth_shim::{TMP_DIR, WORK_DIR, locate_output};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// Maximum number of bytes of file data in one part of a response.
const DATA_MAX: usize = 64 << 10;
/// Maximum number of directories queued during a recursive listing.
const PENDING_MAX: usize = 10_000;
/// Maximum number of entries in a listed directory.
const NAMES_MAX: usize = 50_000;
/// `PATH_MAX`. A task can create deeper trees, but listings stop descending at this length.
pub(crate) const PATH_BYTES_MAX: usize = 4096;

/// The directories that can be browsed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roots {
    /// The attempt's directory.
    pub attempt: PathBuf,
    /// The run's directory.
    pub run: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid path `{0}`: it must start with `work/`, `tmp/` or `run/` and must not contain `..`")]
    Path(String),
    #[error("`{0}` not found on the node; a task's files are retained as long as its logs")]
    NotFound(String),
    #[error("the task has replaced its directory `{0}` with a symlink or another type of file")]
    Replaced(String),
    #[error("`{0}` points outside the task's directories")]
    Outside(String),
    #[error("`{0}` is a directory")]
    Directory(String),
    #[error("`{0}` is not a regular file or directory")]
    NotRegular(String),
    #[error("`{0}` has too many entries to list; use `berth exec` instead")]
    TooManyEntries(String),
    #[error(
        "cannot download `{0}`: its name is not valid UTF-8; have the task rename it or pack it with `tar`, or \
         download the other files by their paths"
    )]
    NameNotUtf8(String),
    #[error("cannot read `{0}`: {1}")]
    Read(String, #[source] io::Error),
}

/// Streams the requested listing or file contents to `emit`, until it returns false. May block on the disk or
/// in `emit`.
///
/// # Errors
/// See [`Error`]. Some parts may already have been emitted.
pub fn serve(roots: &Roots, request: &Wanted, mut emit: impl FnMut(Part) -> bool) -> Result<(), Error> {
    let path = Path::new(request.path.trim_start_matches('/'));
    let parts: Option<Vec<&str>> = path
        .components()
        .filter(|part| *part != Component::CurDir)
        .map(|part| if let Component::Normal(name) = part { name.to_str() } else { None })
        .collect();
    let parts = parts.ok_or_else(|| Error::Path(request.path.clone()))?;

    let Some((root, relative)) = parts.split_first() else { return list_roots(roots, request, &mut emit) };
    let Some((name, parent, dir)) = roots.all().into_iter().find(|(name, ..)| name == root) else {
        return Err(Error::Path(request.path.clone()));
    };
    let root = Root::open(name, parent, dir)?;

    let display_path = parts.join("/");
    let relative = relative.join("/");
    let opened = root.find(Path::new(&relative), &display_path)?;
    match kind(&opened.metadata) {
        FileKind::Directory if request.data && !request.recursive => Err(Error::Directory(display_path)),
        FileKind::Directory => root.walk(&relative, request, &mut emit),
        FileKind::File => {
            let is_receiving = emit(Part::Entry(entry(display_path.clone(), &opened.metadata)));
            if is_receiving && request.data {
                opened.read(&display_path, &mut emit)?;
            }
            Ok(())
        }
        FileKind::Link | FileKind::Other | FileKind::Unspecified => Err(Error::NotRegular(display_path)),
    }
}

/// Opens a regular file in the working directory or `/tmp` of the attempt in `dir`, by the path that the task uses.
pub(crate) fn open(dir: &Path, path: &str) -> Result<File, Error> {
    let (root, relative) = locate_output(dir, path);
    let name = if root == TMP_DIR { "tmp" } else { "work" };

    let found = Root::open(name, dir, Path::new(root))?.find(Path::new(relative), path)?;
    match kind(&found.metadata) {
        FileKind::File => File::open(found.path()).map_err(|error| Error::Read(path.to_owned(), error)),
        FileKind::Directory => Err(Error::Directory(path.to_owned())),
        FileKind::Link | FileKind::Other | FileKind::Unspecified => Err(Error::NotRegular(path.to_owned())),
    }
}

impl Roots {
    /// Returns each root's name, a parent directory that the agent controls, and the root's path relative to
    /// that parent.
    fn all(&self) -> [(&'static str, &Path, &Path); 3] {
        let run = Path::new(self.run.file_name().unwrap_or_default());
        [
            ("run", self.run.parent().unwrap_or(&self.run), run),
            ("tmp", &self.attempt, Path::new(TMP_DIR)),
            ("work", &self.attempt, Path::new(WORK_DIR)),
        ]
    }
}

fn list_roots(roots: &Roots, request: &Wanted, emit: &mut impl FnMut(Part) -> bool) -> Result<(), Error> {
    for (name, parent, dir) in roots.all() {
        let root = match Root::open(name, parent, dir) {
            Err(error) if !berth_shim::fault::is_node_error(&error) => continue,
            root => root?,
        };
        let found = root.dir.metadata().map_err(|error| Error::Read(name.to_owned(), error))?;
        if !emit(Part::Entry(entry(name.to_owned(), &found))) {
            return Ok(());
        }

        if request.recursive {
            root.walk("", request, emit)?;
        }
    }
    Ok(())
}

/// An open root directory. Paths resolved through it cannot escape it.
struct Root {
    name: String,
    dir: File,
}

/// An `O_PATH` handle to a file, which remains valid if the task renames or replaces the file.
struct OpenEntry {
    handle: OwnedFd,
    metadata: Metadata,
}

impl Root {
    /// Opens a root without following symlinks, since the task may have replaced it with a FIFO or a link to
    /// the host's `/`.
    fn open(name: &str, parent: &Path, dir: &Path) -> Result<Root, Error> {
        let how = OpenHow::new()
            .flags(OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let name = name.to_owned();

        let parent = match File::open(parent) {
            Ok(parent) => parent,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(Error::NotFound(name)),
            Err(error) => return Err(Error::Read(name, error)),
        };

        match openat2(&parent, dir, how) {
            Ok(dir) => Ok(Root { name, dir: dir.into() }),
            Err(nix::Error::ENOENT) => Err(Error::NotFound(name)),
            Err(nix::Error::ELOOP | nix::Error::ENOTDIR | nix::Error::EXDEV) => Err(Error::Replaced(name)),
            Err(error) => Err(Error::Read(name, error.into())),
        }
    }

    /// Resolves `path` beneath this root. Errors refer to it as `display_path`.
    fn find(&self, path: &Path, display_path: &str) -> Result<OpenEntry, Error> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let read = |error| Error::Read(display_path.to_owned(), error);

        let handle = match openat2(&self.dir, path, how) {
            Ok(handle) => handle,
            Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => {
                return Err(Error::NotFound(display_path.to_owned()));
            }
            Err(nix::Error::EXDEV) => return Err(Error::Outside(display_path.to_owned())),
            Err(error) => return Err(read(error.into())),
        };

        let metadata = File::from(handle.try_clone().map_err(read)?).metadata().map_err(read)?;
        Ok(OpenEntry { handle, metadata })
    }

    /// Emits the entries of a directory, plus subdirectories and file contents if requested.
    fn walk(&self, from: &str, request: &Wanted, emit: &mut impl FnMut(Part) -> bool) -> Result<(), Error> {
        let mut pending = vec![PathBuf::from(from)];
        while let Some(relative) = pending.pop() {
            let display_path = join(&self.name, &relative.to_string_lossy());
            let found = match self.find(&relative, &display_path) {
                // The task deleted a subdirectory during the listing.
                Err(Error::NotFound(_)) if relative != Path::new(from) => continue,
                found => found?,
            };

            for (name, dir_entry) in found.sorted_entries(&display_path)? {
                let relative = relative.join(&name);
                let display_path = join(&display_path, &name.to_string_lossy());
                let read = |error| Error::Read(display_path.clone(), error);
                // Does not follow symlinks.
                let Some(metadata) = if_exists(dir_entry.metadata()).map_err(read)? else { continue };

                // Paths in a response must be UTF-8. A listing shows invalid bytes as U+FFFD, but a download
                // fails, because two files could otherwise be saved under the same name.
                let is_downloaded = request.data && (metadata.is_file() || metadata.is_dir());
                if is_downloaded && name.to_str().is_none() {
                    return Err(Error::NameNotUtf8(display_path));
                }

                let mut entry = entry(display_path.clone(), &metadata);
                if metadata.is_symlink() {
                    let target =
                        berth_shim::fault::if_available(fs::read_link(dir_entry.path())).map_err(read)?;
                    entry.target = target.unwrap_or_default().to_string_lossy().into_owned();
                }
                if !emit(Part::Entry(entry)) {
                    return Ok(());
                }

                // A listing silently stops descending at an overlong path. A download descends anyway, and so
                // fails instead of omitting files.
                let is_too_long = relative.as_os_str().len() >= PATH_BYTES_MAX && !request.data;
                if metadata.is_dir() && request.recursive && !is_too_long {
                    if pending.len() >= PENDING_MAX {
                        return Err(Error::TooManyEntries(join(&self.name, from)));
                    }
                    pending.push(relative);
                } else if metadata.is_file() && request.data {
                    match self.find(&relative, &display_path) {
                        Ok(file) if file.metadata.is_file() => {
                            if !file.read(&display_path, emit)? {
                                return Ok(());
                            }
                        }
                        // The task has replaced or deleted the file since it was listed.
                        Ok(_) | Err(Error::NotFound(_) | Error::Outside(_)) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Ok(())
    }
}

impl OpenEntry {
    /// Returns a `/proc/self/fd` path that reopens this exact file.
    fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.handle.as_fd().as_raw_fd())
    }

    /// Lists this directory, sorted by name.
    fn sorted_entries(&self, display_path: &str) -> Result<Vec<(OsString, fs::DirEntry)>, Error> {
        let read = |error| Error::Read(display_path.to_owned(), error);
        let mut entries: Vec<(OsString, fs::DirEntry)> = Vec::new();
        for dir_entry in fs::read_dir(self.path()).map_err(read)? {
            let dir_entry = dir_entry.map_err(read)?;
            if entries.len() >= NAMES_MAX {
                return Err(Error::TooManyEntries(display_path.to_owned()));
            }
            entries.push((dir_entry.file_name(), dir_entry));
        }

        entries.sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(entries)
    }

    /// Emits the file's contents, excluding anything appended after it was opened. Returns false if the
    /// receiver has gone away.
    fn read(&self, display_path: &str, emit: &mut impl FnMut(Part) -> bool) -> Result<bool, Error> {
        let read = |error| Error::Read(display_path.to_owned(), error);
        let mut file = File::open(self.path()).map_err(read)?.take(self.metadata.len());
        loop {
            let mut bytes = vec![0; DATA_MAX];
            let count = file.read(&mut bytes).map_err(read)?;
            bytes.truncate(count);

            if count == 0 {
                return Ok(true);
            }
            if !emit(Part::Data(bytes.into())) {
                return Ok(false);
            }
        }
    }
}

fn join(parent: &str, name: &str) -> String {
    match (parent, name) {
        ("", only) | (only, "") => only.to_owned(),
        _ => format!("{parent}/{name}"),
    }
}

fn kind(metadata: &Metadata) -> FileKind {
    match metadata.file_type() {
        kind if kind.is_dir() => FileKind::Directory,
        kind if kind.is_file() => FileKind::File,
        kind if kind.is_symlink() => FileKind::Link,
        _ => FileKind::Other,
    }
}

fn entry(path: String, metadata: &Metadata) -> FileEntry {
    let modified = metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    FileEntry {
        executable: metadata.is_file() && metadata.permissions().mode() & 0o111 != 0,
        path,
        kind: kind(metadata).into(),
        target: String::new(),
        size: metadata.len(),
        modified_at: modified.map(|at| time::timestamp(u64::try_from(at.as_millis()).unwrap_or(u64::MAX))),
    }
}

#[cfg(test)]
mod tests;
