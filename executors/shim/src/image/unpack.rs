//! Unpacks a layer of a container image, as "Image Layer Filesystem Changeset" in the OCI Image Format
//! Specification describes it.
//!
//! A layer is an untrusted tar archive of changes to the layers below it. An entry named `.wh.NAME`, a
//! whiteout, deletes `NAME`. The agent runs this code in a helper process, which confines itself first: its
//! root directory becomes an overlayfs mount of the lower layers, with the new layer on top, and it is root
//! only in a user namespace. So no path or link can lead to the host or change a lower layer, and a whiteout
//! is an ordinary deletion, which the kernel records in the new layer.
//!
//! Every entry is also charged against limits on disk space and memory, which stop decompression bombs.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

use berth_archive::compression;
use berth_archive::tar::{Entry, Kind, Reader};
use nix::fcntl::AT_FDCWD;
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use rustix::fs::{XattrFlags, lsetxattr};
use rustix::io::Errno;

use super::{
    Failure, LayerInfo, Message, USER_DATABASE_BYTES_MAX, Unpack, UnpackedLayer, UserDatabases, send,
};
use crate::fault;
use crate::ids::{IdMap, LAYER_OWNER, LargeIds, Owner, RANGE_LEN};
use crate::sandbox::idmap::UserNamespace;
use crate::sandbox::overlay::{FILES_DIR, Overlay};
use crate::sandbox::{namespace_error, seccomp};

/// `.wh.NAME` deletes `NAME` from the lower layers.
const WHITEOUT: &[u8] = b".wh.";
/// Deletes everything that the lower layers have in its directory.
const OPAQUE_WHITEOUT: &str = ".wh..wh..opq";
/// What each file and directory counts in addition to its contents.
pub(super) const BYTES_PER_ENTRY: u64 = 4_096;
/// The limit on the memory for the paths of a layer. It allows about a million ordinary files.
const PATH_BYTES_MAX: usize = 160 << 20;
/// The memory that a remembered path takes in addition to its text.
const BYTES_PER_PATH: usize = 64;
/// Keeps a layer within the depth up to which the agent measures disk usage.
const DEPTH_MAX: usize = 200;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Mounts an ID-mapped layer below a writable one, as a container would.
pub(super) fn probe(dir: &Path) -> io::Result<()> {
    let lower = dir.join("lower");
    fault::create_dir_all(lower.join(FILES_DIR))?;
    let users = UserNamespace::new(&IdMap::range(0, LAYER_OWNER, RANGE_LEN).into())?;
    let overlay = Overlay::create(&[lower], Some(&users), &dir.join("upper"), Owner::both(LAYER_OWNER))?;

    unshare(CloneFlags::CLONE_NEWNS).map_err(namespace_error)?;
    overlay.enter(dir)?;
    users.enter_as_root(&[])?;
    fs::create_dir("/written")
}

/// Unpacks the layer on stdin. The caller must sync it.
pub(super) fn unpack(request: Unpack) -> io::Result<UnpackedLayer> {
    confine(&request)?;

    let mut input = Input::new();
    let mut layer = NewLayer {
        large_ids: request.large_ids,
        bytes: 0,
        bytes_max: request.bytes_max,
        paths: HashSet::new(),
        cleared: HashSet::new(),
        path_bytes: 0,
        dir_times: Vec::new(),
    };
    layer.apply_archive(compression::decompress(BufReader::new(&mut input))?.contents)?;

    // The digest also covers what follows the archive's end marker.
    io::copy(&mut input, &mut io::sink())?;

    let users = UserDatabases {
        passwd: read_user_database("/etc/passwd")?,
        group: read_user_database("/etc/group")?,
    };
    let info = LayerInfo { bytes: layer.bytes, files: layer.paths.len() as u64, large_ids: layer.large_ids };
    Ok(UnpackedLayer { info, users })
}

fn confine(request: &Unpack) -> io::Result<()> {
    let users = UserNamespace::new(&IdMap::range(0, LAYER_OWNER, RANGE_LEN).into())?;
    let overlay = Overlay::create(&request.parents, None, &request.dir, Owner::both(LAYER_OWNER))?;

    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC)
        .map_err(namespace_error)?;
    overlay.enter(&request.dir)?;
    // Close the overlay's file descriptors, which would give direct access to the lower layers.
    drop(overlay);

    users.enter_as_root(&[])?;
    Ok(seccomp::install(seccomp::program())?)
}

/// Reads stdin, and reports the progress.
pub(super) struct Input {
    bytes: u64,
    reported_at: Instant,
}

impl Input {
    pub(super) fn new() -> Input {
        Input { bytes: 0, reported_at: Instant::now() }
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = io::stdin().read(buffer)?;
        self.bytes += count as u64;
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.reported_at = Instant::now();
            send(&Message::<()>::Progress(self.bytes))?;
        }
        Ok(count)
    }
}

struct NewLayer {
    /// Maps the image's user and group IDs above 65,535 into the range that the user namespace has.
    large_ids: LargeIds,
    bytes: u64,
    bytes_max: u64,
    /// The layer's own entries and their ancestors. Its whiteouts do not apply to them.
    paths: HashSet<PathBuf>,
    /// The directories that have nothing left of the lower layers. Another whiteout need not search them again.
    cleared: HashSet<PathBuf>,
    path_bytes: usize,
    /// Adding a file changes the time of its directory, so these are set last.
    dir_times: Vec<(PathBuf, TimeSpec)>,
}

impl NewLayer {
    fn apply_archive(&mut self, reader: impl Read) -> io::Result<()> {
        let mut archive = Reader::new(reader);
        let mut position = 0;
        while let Some(entry) = archive.next_entry()? {
            // The headers count too, because they can be large.
            self.charge(entry.size.saturating_add(archive.position() - position))?;

            let path = normalize(&entry.path);
            self.apply(&path, &entry, &mut archive).map_err(|error| match error.downcast::<Failure>() {
                Ok(failure) => io::Error::other(failure),
                Err(error) => {
                    fault::with_context(format!("cannot unpack {:.200}", path.to_string_lossy()), error)
                }
            })?;
            position = archive.position();
        }

        for (dir, time) in &self.dir_times {
            // A later entry may have replaced the directory.
            fault::if_available(set_time(dir, time))?;
        }
        Ok(())
    }

    fn apply(&mut self, path: &Path, entry: &Entry, contents: &mut impl Read) -> io::Result<()> {
        // Like Docker, keep the attributes of the root directory.
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };

        // A container has its own `/dev`, and could open no device elsewhere.
        if entry.kind == Kind::Device {
            return Ok(());
        }

        self.remember(parent)?;
        fault::create_dir_all(parent)?;

        // Continue with the real path. A path through a symlink could evade the depth limit, and would not
        // match `paths` when a whiteout names the same file in another way.
        let parent = &parent.canonicalize()?;
        self.remember(parent)?;
        let path = &parent.join(name);

        if name == OPAQUE_WHITEOUT {
            return self.remove_lower_entries(parent);
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            if matches!(hidden, b"" | b"." | b"..") {
                return Err(io::Error::other("the whiteout names no file"));
            }
            return self.remove_lower(&parent.join(OsStr::from_bytes(hidden)));
        }

        self.remember(path)?;
        self.create(path, entry, contents)?;
        if entry.kind != Kind::HardLink {
            self.set_attributes(path, entry)?;
        }
        Ok(())
    }

    fn create(&mut self, path: &Path, entry: &Entry, contents: &mut impl Read) -> io::Result<()> {
        if entry.kind == Kind::Directory && is_real_dir(path)? {
            return Ok(());
        }
        // GNU tar links a file to itself if it is named twice.
        if entry.kind == Kind::HardLink && resolve_parent(&normalize(&entry.link_target))? == path {
            return Ok(());
        }
        remove(path)?;

        match entry.kind {
            Kind::Directory => fs::create_dir(path),
            Kind::Symlink => symlink(OsStr::from_bytes(&entry.link_target), path),
            Kind::Fifo => Ok(nix::unistd::mkfifo(path, Mode::empty())?),
            Kind::HardLink => {
                // A hard link to a file of a lower layer makes overlayfs copy that file into this layer, so
                // charge its size.
                let target = resolve_parent(&normalize(&entry.link_target))?;
                if !self.paths.contains(&target) {
                    self.charge(target.symlink_metadata()?.len())?;
                }
                fs::hard_link(target, path)
            }
            Kind::File => io::copy(contents, &mut File::create_new(path)?).map(drop),
            Kind::Device | Kind::Other(_) => {
                Err(io::Error::other("entries of its tar type are not supported"))
            }
        }
    }

    /// The owner comes first, because changing it clears the set-user-ID bit and the file's capabilities.
    fn set_attributes(&mut self, path: &Path, entry: &Entry) -> io::Result<()> {
        let user = self.large_ids.insert(entry.user).map_err(io::Error::other)?;
        let group = self.large_ids.insert(entry.group).map_err(io::Error::other)?;
        lchown(path, Some(user), Some(group))?;
        if entry.kind != Kind::Symlink {
            fs::set_permissions(path, Permissions::from_mode(entry.mode.unwrap_or(0)))?;
        }

        for (name, value) in &entry.xattrs {
            match lsetxattr(path, OsStr::from_bytes(name), value, XattrFlags::empty()) {
                // These attributes describe the machine that built the image, such as its SELinux labels.
                Err(Errno::PERM | Errno::NOTSUP | Errno::ACCESS) if name != b"security.capability" => {}
                result => result?,
            }
        }

        // Like Docker, replace a time before 1970 with the start of that year.
        let time = match entry.modified {
            Some(time) if time.seconds >= 0 => TimeSpec::new(time.seconds, time.nanoseconds.into()),
            Some(_) | None => TimeSpec::new(0, 0),
        };
        if entry.kind == Kind::Directory {
            self.charge_memory(path)?;
            self.dir_times.push((path.to_owned(), time));
        }
        set_time(path, &time)
    }

    /// Removes what the lower layers have at `path`.
    ///
    /// A whiteout may come after this layer's own entries in the archive, and must not delete them. So a
    /// directory that this layer uses is kept, and only cleared of inherited entries.
    fn remove_lower(&mut self, path: &Path) -> io::Result<()> {
        if !self.paths.contains(path) {
            return remove(path);
        }
        if is_real_dir(path)? {
            self.remove_lower_entries(path)?;
        }
        Ok(())
    }

    fn remove_lower_entries(&mut self, dir: &Path) -> io::Result<()> {
        if !self.cleared.insert(dir.to_owned()) {
            return Ok(());
        }

        self.charge_memory(dir)?;
        fs::read_dir(dir)?.try_for_each(|entry| self.remove_lower(&entry?.path()))
    }

    /// Adds a path and its ancestors to `paths`, and charges for those that are new.
    fn remember(&mut self, path: &Path) -> io::Result<()> {
        if path.components().count() > DEPTH_MAX {
            return Err(io::Error::other(format!("it is more than {DEPTH_MAX} directories deep")));
        }
        for ancestor in path.ancestors() {
            if !self.paths.insert(ancestor.to_owned()) {
                break;
            }
            self.charge(BYTES_PER_ENTRY)?;
            self.charge_memory(ancestor)?;
        }
        Ok(())
    }

    fn charge(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > self.bytes_max {
            return Err(io::Error::other(Failure::too_large(self.bytes_max)));
        }
        Ok(())
    }

    fn charge_memory(&mut self, path: &Path) -> io::Result<()> {
        self.path_bytes += path.as_os_str().len() + BYTES_PER_PATH;
        if self.path_bytes > PATH_BYTES_MAX {
            return Err(io::Error::other("its layer has too many files"));
        }
        Ok(())
    }
}

/// Returns the absolute form of a path in an archive.
pub(super) fn normalize(path: &[u8]) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for component in Path::new(OsStr::from_bytes(path)).components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => _ = normal.pop(),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    normal
}

/// Follows the symlinks in all but the last component of a path.
fn resolve_parent(path: &Path) -> io::Result<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(path.to_owned()) };
    Ok(parent.canonicalize()?.join(name))
}

fn is_real_dir(path: &Path) -> io::Result<bool> {
    Ok(fault::if_available(path.symlink_metadata())?.is_some_and(|metadata| metadata.is_dir()))
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn set_time(path: &Path, time: &TimeSpec) -> io::Result<()> {
    Ok(utimensat(AT_FDCWD, path, time, time, UtimensatFlags::NoFollowSymlink)?)
}

fn read_user_database(path: &str) -> io::Result<String> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        // An image that is built from scratch may have no user database. A symlink loop leads to none either.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP)) => {
            return Ok(String::new());
        }
        Err(error) => return Err(fault::with_context(format!("cannot read its {path}"), error)),
    };

    let invalid = || io::Error::other(format!("its {path} is not a text file of at most 4 MiB"));
    if !metadata.is_file() || metadata.size() > USER_DATABASE_BYTES_MAX {
        return Err(invalid());
    }

    // Binary data grows up to sixfold in the reply, which the agent would take for a crash of this process.
    let text = String::from_utf8_lossy(&fs::read(path)?).into_owned();
    if serde_json::to_string(&text)?.len() as u64 > USER_DATABASE_BYTES_MAX * 3 / 2 {
        return Err(invalid());
    }
    Ok(text)
}
