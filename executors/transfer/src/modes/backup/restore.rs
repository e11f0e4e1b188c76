//! Restores a generation by presenting it as a [`Source`] to the copy engine.
//!
//! A *generation* is the result of one backup: a manifest that lists each file as a sequence of *extents*,
//! which are ranges of objects.
//!
//! The copy engine provides filters, resuming, mirroring, shards, dry runs and verification, and its sinks
//! keep the paths and symlinks of a hostile manifest inside the destination.

use std::sync::Arc;

use berth_transfer_spec::plan::Work;
use jiff::Timestamp;

use super::bookmark::{Bookmark, is_bookmark};
use super::extents::{self, Reader};
use super::generation::{Generation, Selector};
use super::listing::{self, Omissions};
use super::manifest::{Manifest, Record, SourceDirectory};
use super::repository::Repository;
use crate::error::{Error, Kind};
use crate::spec::filter::Filter;
use crate::spec::options::{Mode, Options};
use crate::spec::{Overlay, TransferSpec, location};
use crate::store::{Entries, Entry, EntryKind, PrivateRoot, Prune, Source};
use crate::task::{self, progress};

/// The share of the memory limit for each worker. It holds a part of a file and an object in several forms, which
/// takes less than half of this. The rest is for the listings and the cached bundles.
const MEMORY_PER_WORKER: u64 = 48 << 20;

/// An open generation.
///
/// The `version` of each file that it lists is the file's extents, followed by a space and a hash of its
/// attributes. `read` thus finds the objects in the entry itself, without searching the manifest. Any difference
/// in content or attributes also gives another version, which causes a new copy.
#[derive(Debug, Clone)]
pub struct Snapshot {
    location: String,
    opened: Timestamp,
    is_named: bool,
    /// Set if this process restores files to a directory.
    bookmark: Option<Arc<Bookmark>>,
    manifest: Arc<Manifest>,
    omissions: Arc<Omissions>,
    reader: Arc<Reader>,
}

impl Snapshot {
    /// Opens the generation of `spec.from` that `selector`, the value of `restore`, denotes. If an earlier attempt has
    /// begun to restore files, it is that attempt's generation.
    pub(crate) fn open(spec: &TransferSpec, selector: &str, work: Work) -> Result<Snapshot, Error> {
        let is_first_shard = spec.options.shard.is_none_or(|shard| shard.index == 0);
        let copies_files = work == Work::Files && spec.options.mode == Mode::Copy;
        let bookmark = (copies_files && is_first_shard).then(|| Arc::new(Bookmark::of(spec, selector)));

        let selector = Selector::parse(selector)?;
        let repository = Repository::open(spec, &spec.from)?;
        let generations = repository.generations_to_read(&selector, &spec.report)?;
        let generation = match find_begun(spec, bookmark.as_deref(), &generations)? {
            Some(begun) => begun,
            None => selector.select(&generations, spec, &spec.from)?,
        };

        progress::note(&format!("from generation {}", generation.name));
        if !repository.is_encrypted() {
            // This is not in the report, where it would fail an `exact` restore.
            progress::warn("this backup is not encrypted or authenticated");
        }

        let manifest = repository.manifest(generation)?;
        listing::ensure_matches(spec, &manifest)?;

        Ok(Snapshot {
            location: repository.location().to_owned(),
            opened: Timestamp::now(),
            is_named: matches!(selector, Selector::Name(_)),
            bookmark,
            omissions: Arc::new(Omissions::of(&manifest)?),
            manifest: Arc::new(manifest),
            reader: Arc::new(Reader::new(repository.pieces()?, spec.options.memory)),
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.manifest.name
    }

    /// Returns `spec` as an ordinary transfer from this generation.
    pub(crate) fn as_source_of(&self, spec: &TransferSpec) -> TransferSpec {
        let affordable = usize::try_from(spec.options.memory / MEMORY_PER_WORKER).unwrap_or(usize::MAX);
        let concurrency = spec.options.concurrency.min(affordable).max(1);
        let options = Options { restore: None, encryption_key: None, concurrency, ..spec.options.clone() };
        TransferSpec {
            from: self.location.clone(),
            options,
            snapshot: Some(Arc::new(self.clone())),
            ..spec.clone()
        }
    }

    /// Runs `restore`, which transfers this generation as `spec` says, and keeps its later attempts on that generation.
    pub(crate) fn restore<T>(
        &self,
        spec: &TransferSpec,
        restore: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.omissions.ensure_decidable(spec, &self.manifest)?;
        let Some(bookmark) = &self.bookmark else { return restore() };

        location::ensure_separate(spec, &Filter::new(&spec.options)?.prune())?;
        let sink = location::open(spec)?.sink;
        if !self.is_named {
            bookmark.write(&*sink, self.name())?;
        }

        // A user who repeats a command after such an error has changed something, and so starts another restore.
        let result = restore();
        let is_final = |error: &Error| {
            task::caller_key().is_none()
                && matches!(error.kind, Kind::Rejected | Kind::Invalid | Kind::NotFound | Kind::Conflict)
        };
        if result.as_ref().err().is_none_or(is_final)
            && let Err(error) = bookmark.remove(&*sink)
        {
            let path = bookmark.location();
            spec.report
                .notice(format_args!("delete {path}, or the same restore selects this generation: {error}"));
        }
        result
    }

    /// Lists the destination after a restore, and reports the attributes that it did not take.
    pub(crate) fn report_lost_attributes(&self, spec: &TransferSpec) -> Result<(), Error> {
        super::losses::report(spec, &self.manifest)
    }
}

/// Returns the generation that an earlier attempt has begun to restore, if any.
fn find_begun<'a>(
    spec: &TransferSpec,
    bookmark: Option<&Bookmark>,
    generations: &'a [Generation],
) -> Result<Option<&'a Generation>, Error> {
    let Some(bookmark) = bookmark else { return Ok(None) };
    let Some(name) = bookmark.read()? else { return Ok(None) };

    let begun = generations.iter().find(|generation| generation.name == name);
    if begun.is_some() {
        if generations.last().is_some_and(|newest| newest.name != name) {
            spec.report.notice(format_args!("this continues the interrupted restore of generation {name}"));
        }
        return Ok(begun);
    }

    // A mirror deletes what the other generation has left.
    if spec.options.mirror.is_some() {
        return Ok(None);
    }
    let message = format!(
        "cannot continue the interrupted restore of generation {name}: it has expired, and another would be mixed with \
         its files; restore into an empty directory or with `mirror`, or accept that by deleting {}",
        bookmark.location()
    );
    Err(Error::new(Kind::NotFound, message))
}

impl Overlay for Snapshot {
    fn source_at(&self, location: &str) -> Option<Box<dyn Source>> {
        if self.location == location { Some(Box::new(self.clone())) } else { None }
    }

    fn may_omit(&self, entry: &Entry) -> bool {
        is_bookmark(entry) || self.omissions.may_contain(entry)
    }
}

/// Converts a record to the entry that a [`Snapshot`] lists.
fn entry_of(Record { mut entry, content }: Record) -> Entry {
    if let EntryKind::Unreadable { reason } = &mut entry.kind {
        *reason = format!("{} is not in this incomplete generation: {reason}", entry.path);
    }

    // Only a forged manifest has such a file.
    if super::capture::has_parent_step(&entry) {
        let reason = format!("cannot restore {}: its path contains `..`; exclude it", entry.path);
        entry.kind = EntryKind::Unreadable { reason };
    }

    let modified = entry.modified.map(|time| time.to_string());
    let properties = entry.clone().without_tier().properties;
    let attributes = serde_json::json!([entry.mode, entry.owner, modified, properties, entry.attributes]);
    entry.version = extents::encode(&content, entry.size);
    entry.version.push(' ');
    entry.version.push_str(&super::short_hash(&attributes.to_string()));
    entry
}

impl Source for Snapshot {
    fn list(&self, _: Prune) -> Entries<'_> {
        // A local disk that cannot record versions judges existing files by their times. Claim that every
        // file changed when the restore began, so that older files, which may be damaged or from another
        // generation, are replaced.
        let changed = Some(self.opened);
        Box::new(self.manifest.records().map(move |record| Ok(Entry { changed, ..entry_of(record?) })))
    }

    fn private_root(&self) -> Result<Option<PrivateRoot>, Error> {
        Ok(self.manifest.trailer.root)
    }

    fn root(&self) -> Result<Option<Entry>, Error> {
        Ok(self.manifest.trailer.directory.as_ref().map(SourceDirectory::to_entry))
    }

    fn hole_length(&self, file: &Entry, offset: u64) -> Result<u64, Error> {
        if !file.attributes.is_sparse {
            return Ok(0);
        }

        let extents = file.version.rsplit_once(' ');
        Ok(extents.map_or(0, |(extents, _)| self.reader.count_zeros(extents, offset)))
    }

    fn read(&self, file: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let failed = |error: Error| match error.kind {
            Kind::Rejected => {
                let path = &file.path;
                let name = self.name();
                Error::new(Kind::Rejected, format!("cannot restore {path}: {error} (generation {name})"))
            }
            _ => error,
        };

        let Some((extents, _)) = file.version.rsplit_once(' ') else { return Ok(None) };
        self.reader.read(extents, offset, buffer).map_err(failed)
    }
}
