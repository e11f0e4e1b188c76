//! Checks a generation against its objects, and against its source.

use jiff::ToSpan as _;

use super::capture::report_omission;
use super::generation::{Generation, Selector};
use super::listing::{Cursor, Selection};
use super::manifest::{Manifest, Record, buffer_of};
use super::parallel::map_in_order;
use super::pieces::{Digest, PIECE_SIZE, Piece, Pieces};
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
    let mut faults = Faults::default();
    let mut is_seen = vec![false; pieces.count()];
    let rate_limiter = RateLimiter::new(spec.options.rate);

    // A piece that is not listed with the right size is always read, to get the error that describes its fault.
    let mut needs_check = |piece: &Piece| match pieces.index_of(piece.digest) {
        Some(index) if pieces.contains(*piece) => {
            depth == Depth::Content && !std::mem::replace(&mut is_seen[index], true)
        }
        _ => true,
    };
    let jobs = manifest.records().flat_map(|record| match record {
        Ok(record) => {
            let job = |piece| Ok((record.entry.path.clone(), piece));
            record.pieces().filter(&mut needs_check).map(job).collect()
        }
        Err(error) => vec![Err(error)],
    });

    let read = |(path, piece): (String, Piece)| {
        rate_limiter.acquire(piece.length)?;
        match pieces.read(piece.digest, &mut buffer_of(piece.length)) {
            // An object that the store refuses to read, such as an archived one, may be intact.
            Err(error) if error.origin == Origin::IntegrityCheck => {
                Ok(Some((format!("{path}: {error}"), piece)))
            }
            read => read.map(|()| None),
        }
    };

    map_in_order(super::workers(&spec.options), jobs, read, |fault| {
        if let Some((message, piece)) = fault {
            faults.files.add(message);
            faults.damaged.extend(pieces.index_of(piece.digest));
        }
        Ok(())
    })?;
    Ok(faults)
}

/// Compares the source with a manifest, by reading every file. Returns the differences.
pub(super) fn compare_source(
    spec: &TransferSpec,
    source: &dyn Source,
    selection: Selection,
    manifest: &Manifest,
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
            (_, Some(record)) => difference(source, &entry, &record, &rate_limiter)?,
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
    rate_limiter: &RateLimiter,
) -> Result<Option<&'static str>, Error> {
    let stored = &record.entry;
    if (&entry.kind, entry.size) != (&stored.kind, stored.size) {
        return Ok(Some("its type, size or target differs"));
    }

    for (number, piece) in (0..).zip(record.pieces()) {
        shutdown::check()?;
        rate_limiter.acquire(piece.length)?;

        let mut buffer = buffer_of(piece.length);
        let is_read = source.read(entry, number * PIECE_SIZE, &mut buffer)?.is_some();
        if !is_read || Digest::of(&buffer) != piece.digest {
            return Ok(Some("its content differs"));
        }
    }

    if entry.mode != stored.mode || entry.owner != stored.owner {
        return Ok(Some("its mode or owner differs"));
    }
    Ok(None)
}
