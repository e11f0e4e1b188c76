//! [`Disk`] backed by the real file system.
//!
//! The agent's journal does its I/O through that trait, so that tests can substitute a simulated disk. A
//! `Buffered` write must survive a crash of the agent, and a `Synced` one also a power failure. The latter
//! takes an fsync of the file, and of each directory that has gained an entry on the path to it.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;

use berth_shim::record::fsync;

use super::trash;
use super::{Disk, Durability, NewDir};

/// Maximum number of threads that fsync concurrently.
const SYNC_THREADS: usize = 16;
/// Maximum number of new files open at a time, so that a burst of attempts cannot exhaust the agent's file
/// descriptors.
const MAX_OPEN_FILES: usize = 256;
/// Directory that holds removed directories until they are deleted.
pub const TRASH: &str = "trash";
/// Parent of the volume directories.
pub const VOLUMES: &str = "volumes";

#[derive(Debug, Clone)]
pub struct FsDisk {
    root: PathBuf,
    /// Files and directories whose entries in the root directory are known to be durable.
    durable_entries: BTreeSet<PathBuf>,
}

impl FsDisk {
    /// Creates a disk rooted at `root`, which must be an existing directory.
    pub fn new(root: PathBuf) -> FsDisk {
        FsDisk { root, durable_entries: BTreeSet::new() }
    }

    /// Makes an entry of the root directory durable, unless it already is.
    fn sync_entry(&mut self, path: &Path) -> io::Result<()> {
        if !self.durable_entries.contains(path) {
            sync_dir(&self.root)?;
            self.durable_entries.insert(path.to_owned());
        }
        Ok(())
    }
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    Ok(file)
}

/// Overwrites a file in place and returns true. Returns false instead if a process crash could leave the file
/// partially written.
///
/// Writing in place is safe for a new file, because a truncated one is treated as missing, and for a file of
/// the same length, because a single write replaces all of it. Write-and-rename would cost an extra inode,
/// plus a disk write when it replaces an existing file.
fn try_write_in_place(path: &Path, bytes: &[u8]) -> io::Result<bool> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let length = file.metadata()?.len();
    let fits = length == 0 || usize::try_from(length) == Ok(bytes.len());
    if fits {
        file.write_all(bytes)?;
    }
    Ok(fits)
}

/// Fsyncs new files and their directory entries in parallel. With delayed allocation, each sequential fsync
/// would wait for its own file system journal commit, whereas concurrent ones share commits. Measured on a
/// loaded ext4 with 64 files: 4.3 ms per file sequentially, 0.54 ms with 16 threads.
fn sync_all(files: &[(File, PathBuf)]) -> io::Result<()> {
    let sync_chunk =
        |chunk: &[(File, PathBuf)]| chunk.iter().try_for_each(|(file, path)| fsync::sync_new(file, path));
    if files.len() <= 1 {
        return sync_chunk(files);
    }

    // Spawning a thread costs as much CPU time as an fsync, so small batches use few threads.
    let thread_count = (files.len() / 4).clamp(4, SYNC_THREADS);
    let chunk_size = files.len().div_ceil(thread_count);
    thread::scope(|threads| {
        let started: Vec<_> = files
            .chunks(chunk_size)
            .map(|chunk| {
                thread::Builder::new()
                    .name("agent-sync".to_owned())
                    .spawn_scoped(threads, move || sync_chunk(chunk))
                    .map_err(|_| chunk)
            })
            .collect();

        started.into_iter().try_for_each(|thread| match thread {
            Ok(thread) => {
                let panicked = |_| io::Error::other("an fsync thread panicked");
                thread.join().map_err(panicked).flatten()
            }
            // No thread could be spawned, so sync this chunk here.
            Err(chunk) => sync_chunk(chunk),
        })
    })
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn not_found_as_none<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl Disk for FsDisk {
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        not_found_as_none(fs::read(self.root.join(path)))
    }

    fn write(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()> {
        let path = self.root.join(path);
        if durability == Durability::Buffered && try_write_in_place(&path, bytes)? {
            return Ok(());
        }

        let temp = path.with_extension("new");
        // A partial copy would take the last free space of a full disk.
        let file = write_file(&temp, bytes).inspect_err(|_| drop(fs::remove_file(&temp)))?;
        if durability == Durability::Synced {
            file.sync_data()?;
        }

        self.durable_entries.remove(&path);
        fs::rename(&temp, &path)?;
        if durability == Durability::Synced
            && let Some(parent) = path.parent()
        {
            sync_dir(parent)?;
        }
        Ok(())
    }

    fn create(&mut self, dirs: &[NewDir], durability: Durability) -> io::Result<()> {
        let mut parents = BTreeSet::new();
        for chunk in dirs.chunks(MAX_OPEN_FILES) {
            // Write the whole chunk before the first fsync, so that one file system journal commit covers
            // many files.
            let mut files = Vec::with_capacity(chunk.len());
            for new in chunk {
                let dir = self.root.join(&new.dir);
                if let Some(parent) = dir.parent()
                    && !parents.contains(parent)
                {
                    fs::create_dir_all(parent)?;
                    parents.insert(parent.to_owned());
                }

                DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
                let path = dir.join(new.file);
                files.push((write_file(&path, &new.bytes)?, path));
            }
            if durability == Durability::Synced {
                sync_all(&files)?;
            }
        }
        if durability == Durability::Buffered {
            return Ok(());
        }

        for parent in &parents {
            sync_dir(parent)?;
        }
        parents.iter().try_for_each(|parent| self.sync_entry(parent))
    }

    fn append(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()> {
        let path = self.root.join(path);
        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(&path)?;
        if durability == Durability::Synced {
            self.sync_entry(&path)?;
        }

        let length = file.metadata()?.len();

        // After a failure, restore the old length, so that the next append does not follow a partial record.
        let written = file.write_all(bytes).and_then(|()| match durability {
            Durability::Synced => file.sync_data(),
            Durability::Buffered => Ok(()),
        });
        if written.is_err()
            && let Err(error) = file.set_len(length)
        {
            tracing::warn!(%error, "cannot truncate a file after a failed append");
        }
        written
    }

    fn create_empty(&mut self, dirs: &[String]) -> io::Result<()> {
        let Some(parent) = dirs.first().and_then(|dir| Path::new(dir).parent()) else { return Ok(()) };
        let parent = self.root.join(parent);
        fs::create_dir_all(&parent)?;
        self.sync_entry(&parent)?;

        for dir in dirs {
            DirBuilder::new().recursive(true).mode(0o700).create(self.root.join(dir))?;
        }

        // On some file systems, a later fsync of a new file also persists the new directories above it. Only
        // the others need an fsync of the parent now.
        let parent = File::open(parent)?;
        if fsync::persists_new_entries(&parent) { Ok(()) } else { parent.sync_all() }
    }

    fn sync_dir(&mut self, dir: &str) -> io::Result<()> {
        not_found_as_none(sync_dir(&self.root.join(dir))).map(drop)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let Some(entries) = not_found_as_none(fs::read_dir(self.root.join(dir)))? else {
            return Ok(Vec::new());
        };

        let mut names = Vec::new();
        for entry in entries {
            // The journal only writes UTF-8 names, so any other entry is not ours.
            names.extend(entry?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    fn remove(&mut self, dir: &str) -> io::Result<()> {
        let path = self.root.join(dir);
        if path.starts_with(self.root.join(VOLUMES)) {
            berth_executors::volumes::check_deletable(&path)?;
        }

        trash::discard(&path, &self.root.join(TRASH))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes like the agent and then like a shim. Neither of them syncs the attempt's directory.
    fn run_attempt(disk: &mut FsDisk) -> io::Result<()> {
        disk.append("log", b"", Durability::Synced)?;
        disk.create_empty(&["attempts/last".to_owned()])?;
        disk.append("log", b"x", Durability::Synced)?;

        let exit = disk.root.join("attempts/last/exit.rec");
        let file = write_file(&exit.with_extension("tmp"), b"x")?;
        fs::rename(exit.with_extension("tmp"), &exit)?;
        fsync::sync_new(&file, &exit)
    }

    #[test]
    fn new_directories_survive_power_loss() {
        if !berth_test_support::Capability::LoopDevices.require() {
            return;
        }

        for format in ["mkfs.ext4 -q", "mkfs.ext4 -q -O ^has_journal", "mkfs.xfs -q", "mkfs.btrfs -q"] {
            let home = tempfile::tempdir().unwrap();
            let run = |script: &str| {
                std::process::Command::new("sh").args(["-ec", script]).current_dir(&home).output().unwrap()
            };
            let mounted =
                run(&format!("mkdir data; truncate -s 300M disk; {format} disk; mount -o loop disk data"));
            if !mounted.status.success() {
                berth_test_support::skip(format!(
                    "cannot create a file system with `{format}`: {}",
                    String::from_utf8_lossy(&mounted.stderr)
                ));
                continue;
            }

            let new = |name| NewDir { dir: format!("attempts/{name}"), file: "spec", bytes: b"x".to_vec() };
            let mut disk = FsDisk::new(home.path().join("data"));
            let created = disk
                .create(&[new(0)], Durability::Synced)
                .and_then(|()| disk.create(&Vec::from_iter((1..28).map(new)), Durability::Synced))
                .and_then(|()| run_attempt(&mut disk));

            // Simulate a power failure by copying the disk image, which contains only what the file system
            // has flushed.
            let after = run(
                "cp disk copy; umount data; mount -o loop copy data; cat data/log data/attempts/*/* || true; umount data",
            );
            created.unwrap();
            assert_eq!(after.stdout, [b'x'; 30], "{format}: {after:?}");
        }
    }

    #[test]
    fn replaces_lists_and_removes_files() {
        let home = tempfile::tempdir().unwrap();
        let mut disk = FsDisk::new(home.path().to_owned());
        assert_eq!(disk.read("journal").unwrap(), None);
        assert_eq!(disk.list("attempts").unwrap(), Vec::<String>::new());
        disk.write("journal", b"one", Durability::Synced).unwrap();
        for text in ["two", "three", "four"] {
            disk.write("journal", text.as_bytes(), Durability::Buffered).unwrap();
            assert_eq!(disk.read("journal").unwrap().unwrap(), text.as_bytes());
        }
        disk.write("contact", b"now", Durability::Buffered).unwrap();
        assert_eq!(disk.read("contact").unwrap().unwrap(), b"now");

        let new = |name: &str| NewDir { dir: format!("attempts/{name}"), file: "spec", bytes: b"x".to_vec() };
        disk.create(&[new("b"), new("a")], Durability::Buffered).unwrap();
        assert_eq!(disk.list("attempts").unwrap(), ["a", "b"]);
        assert_eq!(disk.read("attempts/a/spec").unwrap().unwrap(), b"x");

        disk.remove("attempts/a").unwrap();
        disk.remove("attempts/a").unwrap();
        assert_eq!(disk.list("attempts").unwrap(), ["b"]);
    }
}
