//! Shows the files that a task and its run have on this node.
//!
//! Tasks decide what is there. So nothing here follows a link out of their directories, opens a pipe or a device, or keeps
//! more than one directory of names in memory.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::UNIX_EPOCH;

use berth_proto::v1::file_part::Part;
use berth_proto::v1::{FileEntry, FileKind, ReadFilesRequest as Wanted};
use berth_shim::{TMP_DIR, WORK_DIR};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// The most bytes of a file in one part.
const DATA_MAX: usize = 64 << 10;
/// The most directories that wait for their turn. A tree with more of them is not shown to its end.
const PENDING_MAX: usize = 10_000;
/// The most entries of a directory that is shown.
const NAMES_MAX: usize = 50_000;
/// No longer path can be opened. A task can make deeper directories, of which a list shows only the first.
const PATH_BYTES_MAX: usize = 4096;

/// Where the files are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Places {
    /// The attempt's directory.
    pub attempt: PathBuf,
    /// The directory of the run.
    pub run: PathBuf,
}

/// Why something cannot be shown.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{0}` is no path here: begin with `work/`, `tmp/` or `run/`, and do not go up")]
    Path(String),
    #[error("there is no `{0}` on the node; files of a task stay there as long as its logs")]
    Absent(String),
    #[error("the task has put something else in the place of its directory `{0}`")]
    Replaced(String),
    #[error("`{0}` leads out of the directories of the task")]
    Outside(String),
    #[error("`{0}` is a directory")]
    Directory(String),
    #[error("`{0}` is neither a file nor a directory")]
    NoFile(String),
    #[error("there is too much in `{0}` to show it; `berth exec` can look at it")]
    TooMany(String),
    #[error("cannot read `{0}`: {1}")]
    Read(String, io::Error),
}

/// Shows what is wanted, part by part, until `tell` returns false. May wait for a disk, and for `tell`.
///
/// # Errors
/// See [`Error`]. Parts may have been told before.
pub fn show(places: &Places, wanted: &Wanted, mut tell: impl FnMut(Part) -> bool) -> Result<(), Error> {
    let path = Path::new(wanted.path.trim_start_matches('/'));
    let parts: Option<Vec<&str>> = path
        .components()
        .filter(|part| *part != Component::CurDir)
        .map(|part| if let Component::Normal(name) = part { name.to_str() } else { None })
        .collect();
    let parts = parts.ok_or_else(|| Error::Path(wanted.path.clone()))?;
    let Some((place, below)) = parts.split_first() else { return list_places(places, wanted, &mut tell) };
    let Some((name, above, dir)) = places.all().into_iter().find(|(name, ..)| name == place) else {
        return Err(Error::Path(wanted.path.clone()));
    };
    let place = Place::open(name, above, dir)?;
    let shown = parts.join("/");
    let opened = place.find(&below.join("/"), &shown)?;
    match kind(&opened.metadata) {
        FileKind::Directory if wanted.data && !wanted.recursive => Err(Error::Directory(shown)),
        FileKind::Directory => place.walk(below.join("/"), wanted, &mut tell),
        FileKind::File => {
            let _ = tell(Part::Entry(entry(shown.clone(), &opened.metadata)))
                && (!wanted.data || opened.read(&shown, &mut tell)?);
            Ok(())
        }
        FileKind::Link | FileKind::Other | FileKind::Unspecified => Err(Error::NoFile(shown)),
    }
}

impl Places {
    /// The name of each place, the directory above it that is the agent's own, and the path from there.
    fn all(&self) -> [(&'static str, &Path, &Path); 3] {
        let run = Path::new(self.run.file_name().unwrap_or_default());
        [
            ("run", self.run.parent().unwrap_or(&self.run), run),
            ("tmp", &self.attempt, Path::new(TMP_DIR)),
            ("work", &self.attempt, Path::new(WORK_DIR)),
        ]
    }
}

fn list_places(places: &Places, wanted: &Wanted, tell: &mut impl FnMut(Part) -> bool) -> Result<(), Error> {
    for (name, above, dir) in places.all() {
        let Ok(place) = Place::open(name, above, dir) else { continue };
        let found = place.dir.metadata().map_err(|error| Error::Read(name.to_owned(), error))?;
        if !tell(Part::Entry(entry(name.to_owned(), &found))) {
            return Ok(());
        }
        if wanted.recursive {
            place.walk(String::new(), wanted, tell)?;
        }
    }
    Ok(())
}

/// One of the directories, opened. What is found through it cannot be outside.
struct Place {
    name: String,
    dir: File,
}

/// Something that was found. It stays the same thing, whatever the task does with its name.
struct Found {
    handle: OwnedFd,
    metadata: Metadata,
}

impl Place {
    /// Opens a directory that a task can remove, and put something else in its place: a link to the whole machine, or a pipe.
    fn open(name: &str, above: &Path, dir: &Path) -> Result<Place, Error> {
        let how = OpenHow::new()
            .flags(OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let name = name.to_owned();
        let above = match File::open(above) {
            Ok(above) => above,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(Error::Absent(name)),
            Err(error) => return Err(Error::Read(name, error)),
        };
        match openat2(&above, dir, how) {
            Ok(dir) => Ok(Place { name, dir: dir.into() }),
            Err(nix::Error::ENOENT) => Err(Error::Absent(name)),
            Err(nix::Error::ELOOP | nix::Error::ENOTDIR | nix::Error::EXDEV) => Err(Error::Replaced(name)),
            Err(error) => Err(Error::Read(name, error.into())),
        }
    }

    /// Finds what has this path below the directory, and names it `shown` in errors.
    fn find(&self, path: &str, shown: &str) -> Result<Found, Error> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let path = if path.is_empty() { "." } else { path };
        let read = |error| Error::Read(shown.to_owned(), error);
        let handle = match openat2(&self.dir, path, how) {
            Ok(handle) => handle,
            Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => return Err(Error::Absent(shown.to_owned())),
            Err(nix::Error::EXDEV) => return Err(Error::Outside(shown.to_owned())),
            Err(error) => return Err(read(error.into())),
        };
        let metadata = File::from(handle.try_clone().map_err(read)?).metadata().map_err(read)?;
        Ok(Found { handle, metadata })
    }

    /// Tells the entries of a directory, and as wanted what is below it and in its files.
    fn walk(&self, from: String, wanted: &Wanted, tell: &mut impl FnMut(Part) -> bool) -> Result<(), Error> {
        let mut pending = vec![from];
        while let Some(below) = pending.pop() {
            let shown = join(&self.name, &below);
            let found = match self.find(&below, &shown) {
                // The task has removed it meanwhile.
                Err(Error::Absent(_)) if !pending.is_empty() => continue,
                found => found?,
            };
            let read = |error| Error::Read(shown.clone(), error);
            let mut names: Vec<(String, fs::DirEntry)> = Vec::new();
            for one in fs::read_dir(found.path()).map_err(read)? {
                let one = one.map_err(read)?;
                if names.len() >= NAMES_MAX {
                    return Err(Error::TooMany(shown));
                }
                names.push((one.file_name().to_string_lossy().into_owned(), one));
            }
            names.sort_by(|(one, _), (other, _)| one.cmp(other));
            for (name, one) in names {
                // This looks at a link and not at what it leads to.
                let Ok(metadata) = one.metadata() else { continue };
                let (below, shown) = (join(&below, &name), join(&shown, &name));
                let mut entry = entry(shown.clone(), &metadata);
                if metadata.is_symlink() {
                    entry.target =
                        fs::read_link(one.path()).unwrap_or_default().to_string_lossy().into_owned();
                }
                if !tell(Part::Entry(entry)) {
                    return Ok(());
                }
                let is_out_of_reach = below.len() >= PATH_BYTES_MAX && !wanted.data;
                if metadata.is_dir() && wanted.recursive && !is_out_of_reach {
                    if pending.len() >= PENDING_MAX {
                        return Err(Error::TooMany(join(&self.name, &wanted.path)));
                    }
                    pending.push(below);
                } else if metadata.is_file() && wanted.data {
                    match self.find(&below, &shown) {
                        Ok(file) if file.metadata.is_file() => {
                            if !file.read(&shown, tell)? {
                                return Ok(());
                            }
                        }
                        Ok(_) | Err(Error::Absent(_) | Error::Outside(_)) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Ok(())
    }
}

impl Found {
    /// A path that leads to this very thing.
    fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.handle.as_fd().as_raw_fd())
    }

    /// Tells what is in the file, but not what is added to it meanwhile. Returns false when nobody listens any more.
    fn read(&self, shown: &str, tell: &mut impl FnMut(Part) -> bool) -> Result<bool, Error> {
        let read = |error| Error::Read(shown.to_owned(), error);
        let mut file = File::open(self.path()).map_err(read)?.take(self.metadata.len());
        loop {
            let mut bytes = vec![0; DATA_MAX];
            let count = file.read(&mut bytes).map_err(read)?;
            bytes.truncate(count);
            if count == 0 {
                return Ok(true);
            }
            if !tell(Part::Data(bytes.into())) {
                return Ok(false);
            }
        }
    }
}

fn join(above: &str, name: &str) -> String {
    match (above, name) {
        ("", only) | (only, "") => only.to_owned(),
        _ => format!("{above}/{name}"),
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
        modified_ms: modified.map_or(0, |at| u64::try_from(at.as_millis()).unwrap_or(u64::MAX)),
    }
}

#[cfg(test)]
mod tests;
