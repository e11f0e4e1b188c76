//! A directory of the real file system.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;

use berth_shim::record::fsync;

use super::trash;
use super::{Disk, Durability, NewDir};

/// The most threads that sync files at the same time.
const SYNC_THREADS: usize = 16;
/// The most new files that are open at the same time. A burst of attempts must not use up the descriptors of
/// the agent.
const OPEN_AT_ONCE: usize = 256;
/// Where removed directories wait for their deletion.
pub const TRASH: &str = "trash";

#[derive(Debug, Clone)]
pub struct Files {
    root: PathBuf,
    /// Directories whose entries in the root directory are known to be durable.
    settled: BTreeSet<PathBuf>,
}

impl Files {
    /// Uses `root`, which must exist.
    pub fn new(root: PathBuf) -> Files {
        Files { root, settled: BTreeSet::new() }
    }
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    Ok(file)
}

/// Writes a file without a draft, where the end of this process cannot leave a torn file. That is so for a
/// new file, because a short one counts as absent, and for one of the same length, because a single write
/// replaces all its bytes. Returns false in all other cases. A draft would cost another inode, and a write to
/// the disk when it replaces an older file.
fn written_in_place(path: &Path, bytes: &[u8]) -> io::Result<bool> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let length = file.metadata()?.len();
    let fits = length == 0 || usize::try_from(length) == Ok(bytes.len());
    if fits {
        file.write_all(bytes)?;
    }
    Ok(fits)
}

/// Syncs new files and their names with several threads. A file gets its blocks only when it is synced,
/// so each sync in turn would wait for its own commit of the file system's journal; parallel syncs share
/// commits. Measured on ext4 under other load, for each of 64 files: 4.3 ms in turn, 0.54 ms with 16 threads.
fn sync_all(files: &[(File, PathBuf)]) -> io::Result<()> {
    let sync_some =
        |some: &[(File, PathBuf)]| some.iter().try_for_each(|(file, path)| fsync::sync_new(file, path));
    if let [_] | [] = files {
        return sync_some(files);
    }
    // A thread costs as much processor time as a sync, so a small batch gets few.
    let share = files.len().div_ceil((files.len() / 4).clamp(4, SYNC_THREADS));
    thread::scope(|threads| {
        let started: Vec<_> = files
            .chunks(share)
            .map(|some| {
                thread::Builder::new()
                    .name("agent-sync".to_owned())
                    .spawn_scoped(threads, move || sync_some(some))
                    .map_err(|_| some)
            })
            .collect();
        started.into_iter().try_for_each(|thread| match thread {
            Ok(thread) => {
                let panicked = |_| io::Error::other("a thread that syncs has panicked");
                thread.join().map_err(panicked).flatten()
            }
            // If the machine has no thread left at the moment, this thread syncs the files itself.
            Err(some) => sync_some(some),
        })
    })
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Turns the error "not found" into `None`.
fn present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl Disk for Files {
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        present(fs::read(self.root.join(path)))
    }

    fn write(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()> {
        let path = self.root.join(path);
        if durability == Durability::Later && written_in_place(&path, bytes)? {
            return Ok(());
        }
        let draft = path.with_extension("new");
        let file = write_file(&draft, bytes)?;
        if durability == Durability::Now {
            file.sync_data()?;
        }
        fs::rename(&draft, &path)?;
        match (durability, path.parent()) {
            (Durability::Now, Some(parent)) => sync_dir(parent),
            (Durability::Now | Durability::Later, _) => Ok(()),
        }
    }

    fn create(&mut self, dirs: &[NewDir]) -> io::Result<()> {
        let mut parents = BTreeSet::new();
        for some in dirs.chunks(OPEN_AT_ONCE) {
            // These files are written before the first sync, so that one commit of the file system's journal
            // holds many of them.
            let mut files = Vec::with_capacity(some.len());
            for new in some {
                let dir = self.root.join(&new.dir);
                if let Some(parent) = dir.parent().filter(|parent| !parents.contains(*parent)) {
                    fs::create_dir_all(parent)?;
                    parents.insert(parent.to_owned());
                }
                DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
                let path = dir.join(new.file);
                files.push((write_file(&path, &new.bytes)?, path));
            }
            sync_all(&files)?;
        }
        for parent in &parents {
            sync_dir(parent)?;
        }
        if !parents.is_subset(&self.settled) {
            sync_dir(&self.root)?;
            self.settled.append(&mut parents);
        }
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let Some(entries) = present(fs::read_dir(self.root.join(dir)))? else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        for entry in entries {
            // The journal writes only names in UTF-8, so others are not its own.
            names.extend(entry?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    fn remove(&mut self, dir: &str) -> io::Result<()> {
        trash::discard(&self.root.join(dir), &self.root.join(TRASH))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_directories_outlive_a_loss_of_power() {
        for format in ["mkfs.ext4 -q", "mkfs.ext4 -q -O ^has_journal", "mkfs.xfs -q", "mkfs.btrfs -q"] {
            let home = tempfile::tempdir().unwrap();
            let run = |script: &str| {
                std::process::Command::new("sh").args(["-ec", script]).current_dir(&home).output().unwrap()
            };
            let made =
                run(&format!("mkdir data; truncate -s 300M disk; {format} disk; mount -o loop disk data"));
            if !made.status.success() {
                eprintln!("SKIPPED: no disk of `{format}`: {}", String::from_utf8_lossy(&made.stderr));
                continue;
            }
            let new = |name| NewDir { dir: format!("attempts/{name}"), file: "spec", bytes: b"x".to_vec() };
            let mut disk = Files::new(home.path().join("data"));
            let created =
                disk.create(&[new(0)]).and_then(|()| disk.create(&Vec::from_iter((1..30).map(new))));
            // The copy has only what the file system has written to its disk.
            let after = run(
                "cp disk copy; umount data; mount -o loop copy data; cat data/attempts/*/spec || true; umount data",
            );
            created.unwrap();
            assert_eq!(after.stdout, [b'x'; 30], "{format}: {after:?}");
        }
    }

    #[test]
    fn files_are_replaced_listed_and_removed() {
        let home = tempfile::tempdir().unwrap();
        let mut disk = Files::new(home.path().to_owned());
        assert_eq!(disk.read("journal").unwrap(), None);
        assert_eq!(disk.list("attempts").unwrap(), Vec::<String>::new());
        disk.write("journal", b"one", Durability::Now).unwrap();
        for text in ["two", "three", "four"] {
            disk.write("journal", text.as_bytes(), Durability::Later).unwrap();
            assert_eq!(disk.read("journal").unwrap().unwrap(), text.as_bytes());
        }
        disk.write("contact", b"now", Durability::Later).unwrap();
        assert_eq!(disk.read("contact").unwrap().unwrap(), b"now");
        let new = |name: &str| NewDir { dir: format!("attempts/{name}"), file: "spec", bytes: b"x".to_vec() };
        disk.create(&[new("b"), new("a")]).unwrap();
        assert_eq!(disk.list("attempts").unwrap(), ["a", "b"]);
        assert_eq!(disk.read("attempts/a/spec").unwrap().unwrap(), b"x");
        disk.remove("attempts/a").unwrap();
        disk.remove("attempts/a").unwrap();
        assert_eq!(disk.list("attempts").unwrap(), ["b"]);
    }
}
