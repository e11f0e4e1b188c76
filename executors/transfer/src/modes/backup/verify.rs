//! Checks a generation against its objects, and against its source.

use std::collections::{BTreeMap, BTreeSet};

use super::capture::report_omission;
use super::chunker::Zeros;
use super::generation::{self, Generation, Selector};
use super::keys::Keys;
use super::listing::{Cursor, Selection};
use super::manifest::{Manifest, Record, Slice, Trailer, buffer_of};
use super::ownership;
use super::parallel::map_in_order;
use super::pieces::{Digest, Piece, Pieces};
use crate::error::{Error, Kind, Origin, Rejections};
use crate::spec::TransferSpec;
use crate::store::{Entry, EntryKind, Source};
use crate::task::RateLimiter;
use crate::task::shutdown;

/// Number of references to objects that are collected before those objects are read.
const BATCH_LEN: usize = 1 << 16;

/// How thoroughly objects are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Each is listed with the right size.
    Listing,
    /// Each is read, and has the right digest, the right length and the files that the manifest says.
    Content,
}

/// The objects of a generation that are missing or damaged.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The affected files, with the cause.
    pub(super) files: Rejections,
    /// The indexes of the objects whose content is wrong.
    pub(super) damaged: Vec<usize>,
}

/// Selects the generation to verify: the one with the spec's data version, or else that of the run's logical
/// date, or else the latest.
pub(super) fn select<'a>(
    spec: &TransferSpec,
    generations: &'a [Generation],
) -> Result<&'a Generation, Error> {
    let Some(data_version) = &spec.options.data_version else {
        return match super::logical_date() {
            Some(date) => select_for_run(spec, generations, date.as_millisecond()),
            None => Selector::Latest.select(generations, spec, &spec.to),
        };
    };

    let found = generations.iter().rfind(|generation| generation.trailer.sha256.to_string() == *data_version);
    found.ok_or_else(|| {
        let cause = "the generation of that run has been deleted or damaged; verify a later run";
        Error::new(Kind::NotFound, format!("cannot verify the backup in {}: {cause}", spec.to))
    })
}

/// Selects the generation of this cluster's run with a logical date, or else of the last run before it.
fn select_for_run<'a>(
    spec: &TransferSpec,
    generations: &'a [Generation],
    date_ms: i64,
) -> Result<&'a Generation, Error> {
    let own = ownership::of_this_task();
    let is_own = |other: &Trailer| {
        own.may_share_cluster_with(other) && (other.cluster.is_none() || other.variant == own.variant)
    };
    let run_date = |it: &Generation| it.trailer.run_date_ms.unwrap_or(it.trailer.time_ms);

    let earlier = generations.iter().filter(|it| is_own(&it.trailer) && run_date(it) <= date_ms);
    let found =
        earlier.max_by_key(|it| (!it.trailer.trial, it.trailer.complete || it.is_damaged, run_date(it)));
    found.ok_or_else(|| generation::no_match(generations, "no generation is of that run", &spec.to))
}

/// A file whose content is expected in a bundle.
struct Bundled {
    path: String,
    size: u64,
    slice: Slice,
}

impl Bundled {
    fn is_in(&self, bundle: &[u8], keys: &Keys) -> bool {
        let index = |position: u64| usize::try_from(position).unwrap_or(usize::MAX);
        let content = bundle.get(index(self.slice.offset)..index(self.slice.offset + self.size));
        content.is_some_and(|content| keys.digest(content).abbreviated() == self.slice.digest)
    }
}

/// Checks the objects that a manifest names. A piece is read once, and a bundle once per batch that has files in it.
pub(super) fn check_objects(
    spec: &TransferSpec,
    manifest: &Manifest,
    pieces: &Pieces,
    depth: Depth,
) -> Result<Faults, Error> {
    let mut is_seen = vec![false; pieces.count()];
    let rate_limiter = RateLimiter::new(spec.options.rate);

    // An object that is not listed with the right size is always read, to get the error that describes its fault.
    let mut unlisted = BTreeSet::new();
    let mut needs_check = |piece: &Piece| match pieces.index_of(piece.digest) {
        Some(_) if depth == Depth::Listing && pieces.contains(*piece) => false,
        Some(index) => !std::mem::replace(&mut is_seen[index], true),
        None => unlisted.insert(piece.digest),
    };

    // Returns the fault of the object, or else the files that it does not have.
    let read = |(piece, mut bundled): (Piece, Vec<Bundled>)| {
        rate_limiter.acquire(piece.size.into())?;
        let verdict = match pieces.read(piece.digest) {
            Ok(content) if content.len() as u64 == u64::from(piece.size) => {
                bundled.retain(|file| !file.is_in(&content, pieces.keys()));
                Ok(bundled)
            }
            Ok(_) => {
                let message =
                    format!("object {} does not have the length that the manifest says", piece.digest);
                Err(Error::new(Kind::Rejected, message))
            }
            Err(error) if error.origin == Origin::IntegrityCheck => Err(error),
            // An object that the store refuses to read, such as an archived one, may be intact.
            Err(error) => return Err(error),
        };
        Ok((piece.digest, verdict))
    };

    let mut errors = BTreeMap::new();
    let mut files = Rejections::default();
    let mut records = manifest.records().peekable();
    while records.peek().is_some() {
        let mut batch: BTreeMap<Digest, (Piece, Vec<Bundled>)> = BTreeMap::new();
        let mut length = 0;
        while length < BATCH_LEN
            && let Some(Record { entry, content }) = records.next().transpose()?
        {
            let slice = if depth == Depth::Content { content.slice } else { None };
            let mut bundled = slice.map(|slice| Bundled { path: entry.path, size: entry.size, slice });
            for piece in content.pieces {
                if needs_check(&piece) || bundled.is_some() {
                    batch.entry(piece.digest).or_insert((piece, Vec::new())).1.extend(bundled.take());
                    length += 1;
                }
            }
        }

        map_in_order(
            super::workers(&spec.options),
            batch.into_values().map(Ok),
            read,
            |(digest, verdict)| {
                match verdict {
                    Ok(absent) => {
                        for Bundled { path, .. } in absent {
                            files.add(format!(
                                "{path}: object {digest} does not have it where the manifest says"
                            ));
                        }
                    }
                    Err(error) => {
                        errors.insert(digest, error);
                    }
                }
                Ok(())
            },
        )?;
    }
    if errors.is_empty() {
        return Ok(Faults { files, damaged: Vec::new() });
    }

    for record in manifest.records() {
        let record = record?;
        if let Some(error) = record.objects().find_map(|digest| errors.get(&digest)) {
            files.add(format!("{}: {error}", record.entry.path));
        }
    }

    // An intact object stays, even if this manifest is wrong about it.
    errors.retain(|_, error| error.origin == Origin::IntegrityCheck);
    Ok(Faults { files, damaged: errors.keys().filter_map(|digest| pieces.index_of(*digest)).collect() })
}

/// Compares the source with a manifest, by reading every file. Returns the differences.
pub(super) fn compare_source(
    spec: &TransferSpec,
    source: &dyn Source,
    selection: Selection,
    manifest: &Manifest,
    keys: &Keys,
) -> Result<Rejections, Error> {
    let mut cursor = Cursor::new(Some(manifest));
    let mut differences = Rejections::default();
    let rate_limiter = RateLimiter::new(spec.options.rate);
    let pairs = selection.map(|entry| entry.and_then(|entry| Ok((cursor.seek(&entry)?, entry))));

    let compare = |(record, entry): (Option<Record>, Entry)| {
        let difference = match (&entry.kind, record) {
            (EntryKind::Special { .. }, _) => {
                report_omission(&spec.report, &entry);
                None
            }
            (EntryKind::Unreadable { reason }, _) => Some(reason.as_str()),
            (_, None) => Some("it is not in the generation"),
            (_, Some(record)) => difference(source, &entry, &record, keys, &rate_limiter)?,
        };
        Ok(difference.map(|difference| format!("{}: {difference}", entry.path)))
    };

    map_in_order(super::workers(&spec.options), pairs, compare, |difference| {
        if let Some(difference) = difference {
            differences.add(difference);
        }
        Ok(())
    })?;
    Ok(differences)
}

fn difference(
    source: &dyn Source,
    entry: &Entry,
    record: &Record,
    keys: &Keys,
    rate_limiter: &RateLimiter,
) -> Result<Option<&'static str>, Error> {
    let stored = &record.entry;
    if (&entry.kind, entry.size) != (&stored.kind, stored.size) {
        return Ok(Some("its type, size or target differs"));
    }

    let zeros = Zeros::default();
    let mut offset = 0;
    for piece in &record.content.pieces {
        let slice = record.content.slice.as_ref();
        let length = if slice.is_some() { stored.size } else { piece.size.into() };
        shutdown::check()?;
        if source.hole_length(entry, offset)? >= length && zeros.is_piece(keys, piece.digest, length) {
            offset += length;
            continue;
        }
        rate_limiter.acquire(length)?;

        let mut buffer = buffer_of(length);
        let is_read = source.read(entry, offset, &mut buffer)?.is_some();
        let digest = keys.digest(&buffer);
        let is_same = slice.map_or(digest == piece.digest, |slice| digest.abbreviated() == slice.digest);
        if !is_read || !is_same {
            return Ok(Some("its content differs"));
        }
        offset += length;
    }

    if entry.mode != stored.mode || entry.owner != stored.owner {
        return Ok(Some("its mode or owner differs"));
    }
    if !stored.has_unknown_attributes && !stored.attributes.are_kept_in(&entry.attributes) {
        return Ok(Some("its extended attributes or its ACL differ"));
    }
    Ok(None)
}
