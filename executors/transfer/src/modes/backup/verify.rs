//! Checks a generation against its objects, and against its source.

use std::collections::{BTreeMap, BTreeSet};

use jiff::ToSpan as _;

use super::capture::report_omission;
use super::chunker::Zeros;
use super::generation::{Generation, Selector};
use super::keys::Keys;
use super::listing::{Cursor, Selection};
use super::manifest::{Manifest, Record, buffer_of};
use super::parallel::map_in_order;
use super::pieces::{Piece, Pieces};
use crate::error::{Error, Kind, Origin, Rejections};
use crate::spec::TransferSpec;
use crate::store::{Entry, EntryKind, Source};
use crate::task::RateLimiter;
use crate::task::shutdown;

/// How thoroughly objects are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Each is listed with the right size.
    Listing,
    /// Each is read and has the right digest.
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
        let end = super::logical_date().and_then(|date| date.checked_add(1.millisecond()).ok());
        return end.map_or(Selector::Latest, Selector::DatedBefore).select(generations, &spec.to);
    };

    let found = generations.iter().rfind(|generation| generation.trailer.sha256.to_string() == *data_version);
    found.ok_or_else(|| {
        let cause = "the generation of that run has been deleted or damaged; verify a later run";
        Error::new(Kind::NotFound, format!("cannot verify the backup in {}: {cause}", spec.to))
    })
}

/// Checks the objects that a manifest names. An object that several files share is read once.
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
    let jobs = manifest.records().flat_map(|record| match record {
        Ok(record) => record.content.pieces.into_iter().filter(&mut needs_check).map(Ok).collect(),
        Err(error) => vec![Err(error)],
    });

    let read = |piece: Piece| {
        rate_limiter.acquire(piece.size.into())?;
        match pieces.read(piece.digest) {
            // An object that the store refuses to read, such as an archived one, may be intact.
            Err(error) if error.origin == Origin::IntegrityCheck => Ok(Some((piece.digest, error))),
            read => read.map(|_| None),
        }
    };

    let mut errors = BTreeMap::new();
    map_in_order(super::workers(&spec.options), jobs, read, |fault| {
        errors.extend(fault);
        Ok(())
    })?;
    if errors.is_empty() {
        return Ok(Faults::default());
    }

    let mut files = Rejections::default();
    for record in manifest.records() {
        let record = record?;
        if let Some(error) = record.objects().find_map(|digest| errors.get(&digest)) {
            files.add(format!("{}: {error}", record.entry.path));
        }
    }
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
    if !stored.attributes.are_kept_in(&entry.attributes) {
        return Ok(Some("its extended attributes or its ACL differ"));
    }
    Ok(None)
}
