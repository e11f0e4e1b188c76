//! The directories of a backup location, in any store of files.
//!
//! The file name of a manifest says which key it has. A listing thus tells a wrong key from damage, and the location
//! needs no configuration file that two first backups could both write.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Mutex, PoisonError};

use jiff::Timestamp;

use super::capture::reason_of;
use super::generation::{self, Generation, Selector};
use super::keys::Keys;
use super::manifest::{Format, Manifest, Trailer, damaged, temp_error, temp_file};
use super::parallel::map_in_order;
use super::pieces::Pieces;
use super::{envelope, format1, owners};
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::location::{self, Endpoints};
use crate::spec::options::Options;
use crate::store::{self, Entry, EntryKind, PART_SIZE, Prune, WriteOutcome};
use crate::task::progress::{self, Counts};
use crate::{copy, privacy};

pub(super) const OBJECTS: &str = "objects/";
const GENERATIONS: &str = "generations/";
const LEASES: &str = "leases/";
/// What follows the first dot in the file name of a manifest without a key.
const PLAIN_EXTENSION: &str = "ndjson.zst";
/// What follows the key's ID in the file name of an encrypted manifest.
const ENCRYPTED_SUFFIX: &str = ".enc";
/// Maximum number of manifests that are checked at once. Each needs several megabytes.
const MAX_CHECKS: usize = 4;
/// The mode of the three directories if their group is that of a tenant, whose tasks may run as different users.
const TENANT_DIR: u32 = 0o770;

/// A backup location.
#[derive(Debug)]
pub(super) struct Repository {
    /// Copies the location to itself, with only those options of the transfer that concern requests.
    spec: TransferSpec,
    objects: Directory,
    generations: Directory,
    leases: Directory,
    keys: Arc<Keys>,
    /// The manifests that have been checked, by path, so that this process checks each version once.
    checked: Mutex<HashMap<String, Generation>>,
    /// Held while a manifest with long records is checked, because only one such record may fit in memory.
    long_records: Mutex<()>,
}

impl Repository {
    pub(super) fn open(spec: &TransferSpec, location: &str) -> Result<Repository, Error> {
        let keys = Arc::new(Keys::load(spec)?);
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
        Ok(Repository {
            objects: objects?,
            generations: generations?,
            leases: leases?,
            spec,
            keys,
            checked: Mutex::default(),
            long_records: Mutex::default(),
        })
    }

    pub(super) fn location(&self) -> &str {
        &self.spec.from
    }

    /// Creates the directories, if the store has any. They hold private files, so they are closed to other users. That
    /// happens only once, unless they are missing, so that their owner can open them to someone.
    /// Returns `false` if one could not be closed.
    pub(super) fn create(&self, backup: &TransferSpec, was_closed: bool) -> Result<bool, Error> {
        let sink = location::open(&self.spec)?.sink;
        if !sink.capabilities().directories {
            return Ok(true);
        }

        let mut is_closed = true;
        for directory in [OBJECTS, GENERATIONS, LEASES] {
            let named = Entry::at(directory.as_bytes().to_vec());
            let private = Entry { kind: EntryKind::Directory, mode: Some(privacy::PRIVATE_DIR), ..named };
            sink.create(&private)?;
            if was_closed {
                continue;
            }

            // The file system may have no modes, or the directory another owner.
            let is_of_tenant = self.has_group_of_tenant(directory);
            let mode = if is_of_tenant { Some(TENANT_DIR) } else { private.mode };
            match sink.finish_directory(&Entry { mode, ..private }) {
                Err(error) if super::retention::is_refusal(&error) || error.kind == Kind::Disk => {
                    let cause =
                        format!("cannot close {}{directory} to other users: {error}", self.location());
                    if directory == OBJECTS && !is_of_tenant {
                        self.ensure_private(backup, &cause)?;
                    }
                    progress::warn(&cause);
                    is_closed = false;
                }
                closed => closed?,
            }
        }
        Ok(is_closed)
    }

    /// Fails if the objects, which stay open for the given cause, would show users content that the source keeps from them.
    fn ensure_private(&self, backup: &TransferSpec, cause: &str) -> Result<(), Error> {
        // A command's output has no mode, only its temporary file has.
        if self.is_encrypted() || backup.staged_from.is_some() {
            return Ok(());
        }
        if privacy::find_readers(backup)?.includes(self.objects.ends.sink.audience()?) {
            return Ok(());
        }

        let message = format!("{cause}; the source is private, so use a location of your own, or a key");
        if privacy::has_modes(&self.objects.spec.to) {
            return Err(Error::new(Kind::Rejected, message));
        }
        backup.report.notice_unless_exact(message)
    }

    /// Returns `true` if a directory is on a disk, and has the group that stands for this task's tenant.
    fn has_group_of_tenant(&self, directory: &str) -> bool {
        let found = fs::metadata(super::local_path(self.location()).join(directory));
        found.is_ok_and(|found| owners::is_group_of_run(found.gid()))
    }

    /// Writes the [guard](format1::GUARD), if the location has a manifest of format 1.
    pub(super) fn guard_against_format_1(&self) -> Result<(), Error> {
        if !self.manifest_files()?.iter().any(|file| format_of(file) == Format::V1) {
            return Ok(());
        }

        let existing = self.generations.find(format1::GUARD_PATH)?;
        if existing.as_ref().is_some_and(|file| file.size == format1::GUARD.len() as u64) {
            return Ok(());
        }

        // If the file has changed meanwhile, a concurrent backup has written it.
        self.generations.put(format1::GUARD_PATH, format1::GUARD.as_bytes(), existing.as_ref())?;
        self.generations.sync()
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.keys.id().is_some()
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Lists the objects.
    pub(super) fn pieces(&self) -> Result<Pieces, Error> {
        Pieces::list(self.objects.clone(), self.keys.clone())
    }

    pub(super) fn leases(&self) -> Directory {
        self.leases.clone()
    }

    /// Lists the generations from the oldest to the newest. One counts as damaged unless all of its manifest can
    /// be read and is valid.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if a manifest does not have this backup's key.
    pub(super) fn generations(&self) -> Result<Vec<Generation>, Error> {
        let files = self.manifest_files()?;
        self.ensure_own_key(&files)?;
        self.describe_all(files)
    }

    /// Like [`Repository::generations`], for an operation that writes nothing. It reads only the manifest that
    /// `selector` names, if any, and passes over foreign files, which a locked store may not let anyone remove.
    pub(super) fn generations_to_read(
        &self,
        selector: &Selector,
        report: &Report,
    ) -> Result<Vec<Generation>, Error> {
        let mut files = self.manifest_files()?;
        if let Selector::Name(name) = selector
            && files.iter().any(|file| split_file_name(file).0 == name)
        {
            files.retain(|file| split_file_name(file).0 == name);
        }

        // Someone who has forgotten to give the key must not get a forged, unencrypted generation instead.
        let lacks_key =
            !self.is_encrypted() && files.iter().any(|file| file.path.ends_with(ENCRYPTED_SUFFIX));
        if lacks_key || !files.iter().any(|file| self.is_own(file)) {
            self.ensure_own_key(&files)?;
        }

        let (own, foreign): (Vec<Entry>, Vec<Entry>) = files.into_iter().partition(|file| self.is_own(file));
        for Entry { path, .. } in foreign {
            report.notice(format_args!("{GENERATIONS}{path} was ignored: it has another key or format"));
        }
        self.describe_all(own)
    }

    /// Fails if a manifest does not have this backup's key, without reading any.
    pub(super) fn check_key(&self) -> Result<(), Error> {
        self.ensure_own_key(&self.manifest_files()?)
    }

    fn describe_all(&self, files: Vec<Entry>) -> Result<Vec<Generation>, Error> {
        let mut generations = Vec::new();
        let add = |generation| {
            generations.extend(generation);
            Ok(())
        };
        let workers = self.spec.options.concurrency.min(MAX_CHECKS);
        map_in_order(workers, files.into_iter().map(Ok), |file| self.describe_once(file), add)?;

        generation::sort(&mut generations);
        Ok(generations)
    }

    /// Lists the files that are named after a generation, whatever their key or format, except the guard.
    fn manifest_files(&self) -> Result<Vec<Entry>, Error> {
        let is_unrelated = |file: &Entry| {
            file.path == format1::GUARD_PATH || generation::time_of(split_file_name(file).0).is_none()
        };
        self.generations.entries().filter(|file| !file.as_ref().is_ok_and(is_unrelated)).collect()
    }

    /// Returns what follows the first dot in the file names of this backup's manifests.
    fn extension(&self) -> String {
        self.keys.id().map_or_else(|| PLAIN_EXTENSION.to_owned(), |id| format!("{id}{ENCRYPTED_SUFFIX}"))
    }

    fn is_own(&self, file: &Entry) -> bool {
        split_file_name(file).1 == self.extension() || (format_of(file) == Format::V1 && !self.is_encrypted())
    }

    /// Fails unless all manifests have this backup's key. Passing over one would have its objects deleted, and
    /// reading an unencrypted one despite a key would let the store forge it.
    fn ensure_own_key(&self, files: &[Entry]) -> Result<(), Error> {
        let is_own = |file: &Entry| self.is_own(file);
        let Some(foreign) = files.iter().find(|file| !is_own(file)) else { return Ok(()) };

        let (cause, remedy) = match split_file_name(foreign).1 {
            PLAIN_EXTENSION | format1::EXTENSION => (
                "is not encrypted",
                "if the location was written with a key, it has been tampered with, so do not restore from it; \
                 otherwise, encrypted backups need a new location",
            ),
            other if !other.ends_with(ENCRYPTED_SUFFIX) => ("has an unknown format", "use a new location"),
            _ if self.is_encrypted() => ("has another key", "use that key, or a new location for a new key"),
            _ => ("is encrypted", "give its key in `backup.encryption_key` (`--key-file`)"),
        };
        let remedy = if files.iter().any(is_own) {
            "the location has manifests of two kinds, so find out who wrote them, and move the foreign ones elsewhere; \
             a generation can still be restored by its name"
        } else {
            remedy
        };

        let location = self.location();
        let path = foreign.path.escape_debug();
        Err(Error::invalid(format!(
            "cannot use the backup in {location}: {GENERATIONS}{path} {cause}; {remedy}"
        )))
    }

    fn describe_once(&self, file: Entry) -> Result<Option<Generation>, Error> {
        let checked = || self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = checked().get(&file.path).filter(|known| known.file == file) {
            return Ok(Some(known.clone()));
        }

        let generation = self.describe(file)?;
        if let Some(generation) = &generation {
            checked().insert(generation.file.path.clone(), generation.clone());
        }
        Ok(generation)
    }

    /// Returns `None` for a manifest that has been deleted since it was listed.
    fn describe(&self, file: Entry) -> Result<Option<Generation>, Error> {
        let name = split_file_name(&file).0.to_owned();
        let Some(time) = generation::time_of(&name) else { return Ok(None) };

        let checked = self.download(&file).and_then(|manifest| {
            let _guard = manifest.has_long_records().then(|| self.long_records.lock());
            manifest.records().try_for_each(|record| record.map(drop))?;
            Ok(manifest.trailer)
        });
        let trailer = match checked {
            Ok(trailer) => Some(trailer),
            Err(error @ Error { kind: Kind::Rejected, .. }) => {
                progress::warn(&error.message);
                None
            }
            Err(Error { kind: Kind::NotFound, .. }) => {
                if self.generations.find(&file.path)?.is_none() {
                    return Ok(None);
                }

                // Overlooking a manifest that still exists would have its objects deleted.
                let message =
                    format!("cannot read generation {name}: its manifest has just changed; try again");
                return Err(Error::new(Kind::Conflict, message));
            }
            Err(error) => return Err(error),
        };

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
    /// Returns [`Kind::Rejected`] if it is damaged or unreadable, and [`Kind::NotFound`] if it has been deleted.
    pub(super) fn manifest(&self, generation: &Generation) -> Result<Manifest, Error> {
        self.download(&generation.file)
    }

    /// Authenticates all of a manifest, and only then parses it. A forged one fails with its first segment.
    fn download(&self, file: &Entry) -> Result<Manifest, Error> {
        let name = split_file_name(file).0;
        if let EntryKind::Unreadable { reason } = &file.kind {
            return Err(damaged(name, reason));
        }

        let capacity = usize::try_from(file.size.clamp(1, PART_SIZE)).expect("a part fits in memory");
        let stored =
            BufReader::with_capacity(capacity, Download { directory: &self.generations, file, offset: 0 });
        let frame = temp_file()?;
        match self.keys.open(&format!("{GENERATIONS}{}", file.path), stored, &frame) {
            Ok(()) => Manifest::check(name, format_of(file), frame),
            Err(error @ envelope::Error::NotAuthentic) => Err(damaged(name, error)),
            Err(envelope::Error::Io(error)) => Err(error.downcast::<Error>().unwrap_or_else(temp_error)),
        }
    }

    /// Uploads a manifest, which makes its generation visible.
    pub(super) fn publish(&self, manifest: &Manifest) -> Result<(), Error> {
        let path = format!("{GENERATIONS}{}.{}", manifest.name, self.extension());

        // Restrict the directory rather than the file. A backup to a local disk copies the file's mode.
        let dir = privacy::temp_dir("berth-backup-").map_err(temp_error)?;
        let stored = dir.path().join("manifest");
        let seal = || self.keys.seal(&path, manifest.frame(), File::create(&stored)?);
        seal().map_err(temp_error)?;

        let to = format!("{}{path}", self.location());
        let spec = TransferSpec { from: stored.display().to_string(), to, ..self.spec.clone() };
        copy::files(&spec, &Counts::default()).map(drop)
    }

    /// Deletes the manifest of the generation `name`, without reading any manifest.
    pub(super) fn withdraw(&self, name: &str) -> Result<(), Error> {
        for file in self.manifest_files()?.iter().filter(|file| split_file_name(file).0 == name) {
            self.generations.remove(file)?;
        }
        self.generations.sync()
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

/// Splits the file name of a manifest into the name of its generation and its extension.
fn split_file_name(file: &Entry) -> (&str, &str) {
    file.path.split_once('.').unwrap_or((&file.path, ""))
}

fn format_of(manifest: &Entry) -> Format {
    if split_file_name(manifest).1 == format1::EXTENSION { Format::V1 } else { Format::V2 }
}

/// Reads a stored manifest. Its I/O errors wrap those of [`Repository::manifest`].
struct Download<'a> {
    directory: &'a Directory,
    file: &'a Entry,
    offset: u64,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let name = split_file_name(self.file).0;
        let length = buffer.len().min(usize::try_from(self.file.size - self.offset).unwrap_or(usize::MAX));
        let error = match self.directory.read(self.file, self.offset, &mut buffer[..length]) {
            Ok(Some(())) => {
                self.offset += length as u64;
                return Ok(length);
            }
            Ok(None) => {
                Error::new(Kind::NotFound, format!("cannot read generation {name}: it has just been deleted"))
            }
            Err(error) => reason_of(error).map_or_else(|outage| outage, |reason| damaged(name, reason)),
        };
        Err(io::Error::other(error))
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

    /// Lists the regular files and the unreadable entries, in any order. A directory that does not exist is empty.
    pub(super) fn entries(&self) -> impl Iterator<Item = Result<Entry, Error>> + '_ {
        let is_other = |entry: &Entry| !matches!(entry.kind, EntryKind::File | EntryKind::Unreadable { .. });
        self.ends.sink.list(Prune::default()).filter(move |entry| !entry.as_ref().is_ok_and(is_other))
    }

    /// Like [`Directory::entries`], but an unreadable entry is an error.
    pub(super) fn files(&self) -> impl Iterator<Item = Result<Entry, Error>> + '_ {
        self.entries().map(|entry| match entry {
            Ok(Entry { kind: EntryKind::Unreadable { reason }, .. }) => {
                Err(Error::new(Kind::AccessDenied, reason))
            }
            entry => entry,
        })
    }

    /// Returns `false` for an object store, which lists only what it has stored durably.
    pub(super) fn is_file_system(&self) -> bool {
        self.ends.sink.capabilities().directories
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
