//! The directories of a backup location, in any store of files.

use std::sync::Arc;

use jiff::Timestamp;

use super::generation::{self, Generation};
use super::manifest::{MAX_TRAILER_LEN, Manifest, Trailer, buffer_of};
use super::parallel::map_in_order;
use crate::copy;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::location::{self, Endpoints};
use crate::spec::options::Options;
use crate::store::{self, Entry, EntryKind, Prune, WriteOutcome};
use crate::task::progress::Counts;

const OBJECTS: &str = "objects/";
const GENERATIONS: &str = "generations/";
const LEASES: &str = "leases/";
const MANIFEST_SUFFIX: &str = ".ndjson";
/// The mode of the three directories on a disk, before the umask. They hold private files, but the runs of a
/// tenant have only their group in common.
const DIRECTORY_MODE: u32 = 0o770;

/// A backup location.
#[derive(Debug)]
pub(super) struct Repository {
    /// Copies the location to itself, with only those options of the transfer that concern requests.
    spec: TransferSpec,
    objects: Directory,
    generations: Directory,
    leases: Directory,
}

impl Repository {
    pub(super) fn open(spec: &TransferSpec, location: &str) -> Result<Repository, Error> {
        let root = super::as_directory(location);
        let Options { concurrency, memory, retry_timeout, .. } = spec.options;
        let options = Options { concurrency, memory, retry_timeout, ..Options::default() };
        let spec = TransferSpec {
            from: root.clone(),
            to: root,
            options,
            dir: spec.dir.clone(),
            ..Default::default()
        };

        let [objects, generations, leases] =
            [OBJECTS, GENERATIONS, LEASES].map(|name| Directory::open(&spec, name));
        Ok(Repository { objects: objects?, generations: generations?, leases: leases?, spec })
    }

    pub(super) fn location(&self) -> &str {
        &self.spec.from
    }

    /// Creates the directories, if the store has any.
    pub(super) fn create(&self) -> Result<(), Error> {
        let sink = location::open(&self.spec)?.sink;
        if !sink.capabilities().directories {
            return Ok(());
        }

        for name in [OBJECTS, GENERATIONS, LEASES] {
            let entry = Entry::at(name.as_bytes().to_vec());
            sink.create(&Entry { kind: EntryKind::Directory, mode: Some(DIRECTORY_MODE), ..entry })?;
        }
        Ok(())
    }

    pub(super) fn objects(&self) -> Directory {
        self.objects.clone()
    }

    pub(super) fn leases(&self) -> Directory {
        self.leases.clone()
    }

    /// Lists the generations from the oldest to the newest. It reads only the trailers.
    pub(super) fn generations(&self) -> Result<Vec<Generation>, Error> {
        let mut generations = Vec::new();
        let add = |generation| {
            generations.extend(generation);
            Ok(())
        };
        map_in_order(
            self.spec.options.concurrency,
            self.generations.files(),
            |file| self.describe(file),
            add,
        )?;

        generation::sort(&mut generations);
        Ok(generations)
    }

    /// Returns `None` for an unrelated file, and for a manifest that has been deleted since it was listed.
    fn describe(&self, file: Entry) -> Result<Option<Generation>, Error> {
        let name = file.path.strip_suffix(MANIFEST_SUFFIX).unwrap_or_default().to_owned();
        let Some(time) = generation::time_of(&name) else { return Ok(None) };

        let mut end = buffer_of(file.size.min(MAX_TRAILER_LEN));
        if self.generations.read(&file, file.size - end.len() as u64, &mut end)?.is_none() {
            if self.generations.find(&file.path)?.is_none() {
                return Ok(None);
            }

            // Overlooking a manifest that still exists would have its objects deleted.
            let message = format!("cannot read generation {name}: its manifest has just changed; try again");
            return Err(Error::new(Kind::Conflict, message));
        }

        let trailer = Trailer::parse(&end).map(|(trailer, _)| trailer);
        // A damaged generation is dated by its name. Its start and sequence are taken to be the latest possible.
        let unknown = || Trailer {
            time_ms: time.as_millisecond(),
            started_ns: i64::MAX,
            finished_ms: time.as_millisecond(),
            sequence: u64::MAX,
            run: name.clone(),
            ..Trailer::default()
        };
        Ok(Some(Generation {
            is_damaged: trailer.is_none(),
            trailer: trailer.unwrap_or_else(unknown),
            name,
            file,
        }))
    }

    /// Downloads the manifest of a generation.
    ///
    /// # Errors
    /// Returns [`Kind::Rejected`] if it is damaged, and [`Kind::NotFound`] if it has been deleted.
    pub(super) fn manifest(&self, Generation { name, file, .. }: &Generation) -> Result<Manifest, Error> {
        let deleted =
            || Error::new(Kind::NotFound, format!("cannot read generation {name}: it has just been deleted"));
        Manifest::download(name, file.size, |offset, buffer| {
            self.generations.read(file, offset, buffer)?.ok_or_else(deleted)
        })
    }

    /// Uploads a manifest, which makes its generation visible.
    pub(super) fn publish(&self, manifest: &Manifest) -> Result<(), Error> {
        let to = format!("{}{GENERATIONS}{}{MANIFEST_SUFFIX}", self.location(), manifest.name);
        let spec = TransferSpec { from: manifest.path().display().to_string(), to, ..self.spec.clone() };
        copy::files(&spec, &Counts::default()).map(drop)
    }

    /// Deletes the partial files that killed backups have left in a store with directories. No backup may be
    /// running. `guard` is called before each deletion.
    pub(super) fn remove_partial_files(&self, guard: impl Fn() -> Result<(), Error>) -> Result<(), Error> {
        for Directory { ends, .. } in [&self.objects, &self.generations] {
            if !ends.sink.capabilities().directories {
                continue;
            }

            // The sink's listing hides partial files, so the directory is listed as a source.
            for entry in store::empty_if_missing(ends.source.list(Prune::default())) {
                let entry = entry?;
                if store::is_partial_file(&entry) {
                    guard()?;
                    ends.sink.remove(&entry)?;
                }
            }
        }
        Ok(())
    }

    /// Deletes the manifests of generations for good, so that none can reappear without its objects.
    pub(super) fn delete<'a>(
        &self,
        generations: impl IntoIterator<Item = &'a Generation>,
    ) -> Result<(), Error> {
        for generation in generations {
            self.generations.remove(&generation.file)?;
        }
        self.generations.sync()
    }
}

/// One of the directories of a backup location. Clones share their connections.
#[derive(Debug, Clone)]
pub(super) struct Directory {
    spec: TransferSpec,
    ends: Arc<Endpoints>,
    /// The version of the files that this process writes. Some stores derive temporary names from it.
    writer: String,
}

impl Directory {
    fn open(root: &TransferSpec, name: &str) -> Result<Directory, Error> {
        let location = format!("{}{name}", root.from);
        let spec = TransferSpec { from: location.clone(), to: location, ..root.clone() };
        Ok(Directory { ends: Arc::new(location::open(&spec)?), spec, writer: super::random_id() })
    }

    /// Lists the regular files, in any order. A directory that does not exist is empty.
    pub(super) fn files(&self) -> impl Iterator<Item = Result<Entry, Error>> + '_ {
        self.ends.sink.list(Prune::default()).filter_map(|entry| match entry {
            Ok(Entry { kind: EntryKind::Unreadable { reason }, .. }) => {
                Some(Err(Error::new(Kind::AccessDenied, reason)))
            }
            Ok(entry) if !entry.is_file() => None,
            entry => Some(entry),
        })
    }

    /// Looks up one file.
    pub(super) fn find(&self, path: &str) -> Result<Option<Entry>, Error> {
        location::find_file(&self.spec, &Entry::at(path.into()))
    }

    /// Fills `buffer` from `offset`. Returns `None` if the file has changed or been deleted.
    pub(super) fn read(&self, file: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        if buffer.is_empty() {
            return Ok(Some(()));
        }

        match self.ends.source.read(file, offset, buffer) {
            Err(error) if error.kind == Kind::Rejected && file.properties.is_archived() => {
                let remedy = format!("exclude {} from the lifecycle rule that archives it", self.spec.from);
                Err(Error { message: format!("{error}; {remedy}"), ..error })
            }
            read => read,
        }
    }

    pub(super) fn put(
        &self,
        path: &str,
        bytes: &[u8],
        existing: Option<&Entry>,
    ) -> Result<WriteOutcome, Error> {
        let size = bytes.len() as u64;
        let version = self.writer.clone();
        let modified = Some(Timestamp::now());
        self.ends.sink.put(&Entry { size, version, modified, ..Entry::at(path.into()) }, bytes, existing)
    }

    /// Writes a file without a time or a version, so that the store's own clock dates it.
    pub(super) fn touch(&self, path: &str, existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        self.ends.sink.put(&Entry { size: 1, ..Entry::at(path.into()) }, b"\n", existing)
    }

    pub(super) fn remove(&self, file: &Entry) -> Result<(), Error> {
        self.ends.sink.remove(file)
    }

    pub(super) fn sync(&self) -> Result<(), Error> {
        self.ends.sink.sync()
    }
}
