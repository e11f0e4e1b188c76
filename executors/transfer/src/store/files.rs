//! Files and folders of this machine.
//!
//! A file appears under its name when it is whole, with the time of its source, by which the next attempt knows it. Parts of a
//! large file are in a draft beside it, with a list of those that are on the disk.

use std::ffi::OsString;
use std::fs::{self, File, FileTimes, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::unistd::syncfs;

use super::walk::{self, DRAFT, walk};
use super::{Entries, Entry, Parts, Sink, Source, Written};
use crate::error::{Error, Kind};
use partial::PartialFile;

mod partial;

/// The steps in which file systems keep times: from a nanosecond to two seconds.
const TIME_STEPS_NS: [u64; 6] = [1, 100, 1_000, 1_000_000, 1_000_000_000, 2_000_000_000];

/// A folder, or one file.
#[derive(Debug)]
pub struct Files {
    folder: PathBuf,
    /// The only file of the folder that counts.
    only: Option<String>,
}

impl Files {
    pub fn folder(path: impl Into<PathBuf>) -> Files {
        Files { folder: path.into(), only: None }
    }

    /// One file, which may not be there yet.
    pub fn single(path: &Path) -> Result<Files, Error> {
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| Error::invalid(format!("{} names no file", path.display())))?;
        let folder = path.parent().unwrap_or(Path::new("")).to_owned();
        Ok(Files { folder, only: Some(name.to_owned()) })
    }

    /// Where a path of the source is. Paths of other stores may be anything.
    fn place(&self, path: &str) -> Result<PathBuf, Error> {
        let parts = Path::new(path).components();
        let is_plain = parts.clone().all(|part| matches!(part, Component::Normal(_)));
        if !is_plain || path.is_empty() || path.contains('\0') || path.ends_with('/') || path.contains("//") {
            return Err(Error::new(
                Kind::Refused,
                format!("`{}` is no name for a file", path.escape_debug()),
            ));
        }
        let mut above = self.folder.clone();
        let mut folders = Path::new(path).parent().into_iter().flat_map(Path::components);
        let is_link = folders.any(|name| {
            above.push(name);
            above.is_symlink()
        });
        if is_link {
            let why = format!("{} is a link, and files are not written through links", above.display());
            return Err(Error::new(Kind::Refused, why));
        }
        Ok(self.folder.join(path))
    }
}

fn entry(path: String, found: &fs::Metadata) -> Entry {
    let modified_ns = found.mtime().max(0).unsigned_abs() * 1_000_000_000 + found.mtime_nsec().unsigned_abs();
    let mode = Some(found.mode() & 0o777);
    Entry { path, size: found.len(), version: modified_ns.to_string(), modified_ns, mode, ..Entry::default() }
}

impl Files {
    /// What is in a folder below this one.
    fn names(&self, path: &str) -> Result<Vec<(String, ())>, Error> {
        let dir = self.folder.join(path);
        let failed = |error| Error::of_disk(format!("read the folder {}", dir.display()), &error);
        let mut names = Vec::new();
        for entry in fs::read_dir(&dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let kind = entry.file_type().map_err(failed)?;
            if kind.is_dir() || kind.is_file() {
                let name = entry.file_name().into_encoded_bytes();
                names.extend(walk::name(&dir.to_string_lossy(), name, kind.is_dir())?.map(|name| (name, ())));
            }
        }
        Ok(names)
    }

    fn entries(&self) -> Entries<'_> {
        if let Some(name) = &self.only {
            let found = match fs::metadata(self.folder.join(name)) {
                Ok(found) if found.is_dir() => {
                    Err(Error::invalid(format!("{name} is a folder: write `{name}/` to copy what is in it")))
                }
                Ok(found) => Ok(entry(name.clone(), &found)),
                Err(error) => {
                    Err(Error::of_disk(format!("read {}", self.folder.join(name).display()), &error))
                }
            };
            return Box::new(std::iter::once(found));
        }
        let see = |path: String, ()| match fs::symlink_metadata(self.folder.join(&path)) {
            Ok(found) => Ok(entry(path, &found)),
            Err(error) => Err(Error::of_disk(format!("read {path}"), &error)),
        };
        walk(|path| self.names(path), see)
    }
}

impl Source for Files {
    fn list(&self) -> Entries<'_> {
        self.entries()
    }

    fn read(&self, wanted: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let path = self.folder.join(&wanted.path);
        let failed = |error: &io::Error| Error::of_disk(format!("read {}", path.display()), error);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(|error| failed(&error))?,
        };
        match file.read_exact_at(buffer, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read.map_err(|error| failed(&error))?,
        }
        // What was read belongs to this version only if it is still there.
        let found = file.metadata().map_err(|error| failed(&error))?;
        Ok((entry(String::new(), &found).version == wanted.version && found.len() == wanted.size)
            .then_some(()))
    }
}

impl Sink for Files {
    fn list(&self) -> Entries<'_> {
        super::or_none(self.entries())
    }

    fn holds(&self, there: &Entry, source: &Entry) -> bool {
        // Some file systems keep times only in steps.
        let is_kept = |step: u64| there.modified_ns == source.modified_ns - source.modified_ns % step;
        there.size == source.size && TIME_STEPS_NS.into_iter().any(is_kept)
    }

    fn put(&self, source: &Entry, bytes: &[u8], _: Option<&Entry>) -> Result<Written, Error> {
        let path = self.place(&source.path)?;
        let draft = beside(&path, DRAFT);
        let create = || drafting(source).truncate(true).open(&draft);
        let write = || {
            let mut file = match create() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
                    create()?
                }
                file => file?,
            };
            file.write_all(bytes)?;
            become_whole(&file, &draft, &path, source)
        };
        write().map_err(|error| unwritten(&path, &draft, &error))?;
        Ok(Written::Done)
    }

    fn begin(&self, source: &Entry, part: u64, _: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let path = self.place(&source.path)?;
        let draft = beside(&path, DRAFT);
        let begin = || {
            fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
            PartialFile::open(&path, source, part)
        };
        match begin().map_err(|error| unwritten(&path, &draft, &error))? {
            Some(draft) => Ok(Box::new(draft)),
            None => Err(Error::new(Kind::Conflict, format!("another copy writes {} now", path.display()))),
        }
    }

    fn remove(&self, there: &Entry) -> Result<(), Error> {
        let path = self.place(&there.path)?;
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(Error::of_disk(format!("delete {}", path.display()), &error))
            }
            _ => Ok(()),
        }
    }

    fn settle(&self) -> Result<(), Error> {
        match File::open(&self.folder) {
            Ok(folder) => {
                syncfs(&folder).map_err(|error| Error::of_disk("write everything to the disk", &error.into()))
            }
            // Nothing was written.
            Err(_) => Ok(()),
        }
    }
}

fn beside(path: &Path, end: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(end);
    path.with_file_name(name)
}

/// Opens a draft, which allows others no more than its source does.
fn drafting(source: &Entry) -> OpenOptions {
    File::options().read(true).write(true).create(true).mode(source.mode.unwrap_or(0o666) | 0o600).clone()
}

/// Gives a complete draft its time, its name and its mode.
fn become_whole(file: &File, draft: &Path, path: &Path, source: &Entry) -> io::Result<()> {
    let modified = SystemTime::UNIX_EPOCH + Duration::from_nanos(source.modified_ns);
    file.set_times(FileTimes::new().set_modified(modified))?;
    fs::rename(draft, path)?;
    if let Some(mode) = source.mode {
        // This comes last, because the next attempt could not write to a read-only draft. Some file systems have no modes.
        let _ = file.set_permissions(Permissions::from_mode(mode));
    }
    Ok(())
}

fn unwritten(path: &Path, draft: &Path, error: &io::Error) -> Error {
    let _ = fs::remove_file(draft);
    match error.kind() {
        io::ErrorKind::NotADirectory | io::ErrorKind::IsADirectory | io::ErrorKind::AlreadyExists => {
            let why = format!(
                "{} cannot be a file: the source has a file and a folder of one name",
                path.display()
            );
            Error::new(Kind::Refused, why)
        }
        io::ErrorKind::InvalidFilename => {
            Error::new(Kind::Refused, format!("the name of {} is too long", path.display()))
        }
        _ => Error::of_disk(format!("write {}", path.display()), error),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::copy::digest::VALUE;

    #[test]
    fn a_folder_is_listed_in_the_order_of_whole_paths_without_links_and_drafts() {
        let home = tempfile::tempdir().unwrap();
        for name in ["a/z", "a.b", "a0", "b", ".b.berth-part"] {
            let path = home.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }
        std::os::unix::fs::symlink("/etc", home.path().join("c")).unwrap();
        let files = Files::folder(home.path());
        let paths: Vec<String> = Source::list(&files).map(|entry| entry.unwrap().path).collect();
        assert_eq!(paths, ["a.b", "a/z", "a0", "b"]);
        assert_eq!(Sink::list(&Files::folder(home.path().join("none"))).count(), 0);
        assert_eq!(
            Source::list(&Files::folder(home.path().join("none"))).next().unwrap().unwrap_err().kind,
            Kind::Absent
        );
    }

    #[test]
    fn no_name_leads_out_of_the_folder() {
        let home = tempfile::tempdir().unwrap();
        let files = Files::folder(home.path().join("in"));
        for path in ["../x", "/etc/x", "a/../../x", "a//b", "", "a/", ".", "a\0"] {
            let entry = Entry { path: path.into(), ..Entry::default() };
            assert_eq!(files.put(&entry, b"", None).unwrap_err().kind, Kind::Refused, "{path}");
        }
        let file = |path: &str| Entry { path: path.into(), ..Entry::default() };
        files.put(&file("a/b"), b"", None).unwrap();
        assert_eq!(files.put(&file("a"), b"", None).unwrap_err().kind, Kind::Refused);
        assert_eq!(files.put(&file("a/b/c"), b"", None).unwrap_err().kind, Kind::Refused);
        std::os::unix::fs::symlink(home.path(), home.path().join("in/link")).unwrap();
        assert_eq!(files.put(&file("link/x"), b"", None).unwrap_err().kind, Kind::Refused);
    }

    #[test]
    fn a_large_file_goes_on_where_it_was_and_begins_again_for_another_source() {
        let home = tempfile::tempdir().unwrap();
        let files = Files::folder(home.path());
        let source =
            Entry { path: "big".into(), size: 10, version: "1".into(), modified_ns: 5, ..Entry::default() };
        let value = |byte: u8| [byte; VALUE];
        let draft = files.begin(&source, 4, None).unwrap();
        assert!(files.begin(&source, 4, None).is_err(), "two copies would disturb each other");
        draft.put(1, b"4567", value(1)).unwrap();
        drop(draft);
        let other = Entry { version: "2".into(), ..source.clone() };
        let draft = files.begin(&source, 4, None).unwrap();
        assert_eq!(draft.kept(), BTreeMap::from([(1, value(1))]));
        draft.put(0, b"0123", value(0)).unwrap();
        draft.put(2, b"89", value(2)).unwrap();
        assert!(!home.path().join("big").exists());
        draft.finish(&[], &blake3::hash(b"")).unwrap();
        drop(draft);
        assert_eq!(fs::read(home.path().join("big")).unwrap(), b"0123456789");
        let there = Sink::list(&files).next().unwrap().unwrap();
        assert!(files.holds(&there, &source));
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1, "no draft is left");
        assert!(files.begin(&other, 4, None).unwrap().kept().is_empty());
    }
}
