//! Reads the backups of format 1, which docs/reference/backup-format.md specifies.
//!
//! Its manifests and objects are neither compressed nor encrypted, and a file is cut into pieces of a fixed length. It
//! has no series. Instead, several sources may share a location, and each expires only its own generations.

use serde::Deserialize;

use super::generation::Generation;
use super::manifest::{Line, Record, Trailer};
use super::pieces::{Digest, Piece};
use super::series::Scope;
use super::short_hash;
use crate::error::Error;
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::store::{PrivateRoot, Source};

/// What follows the first dot in the file name of a manifest.
pub(super) const EXTENSION: &str = "ndjson";
pub(super) const HEADER: &[u8] = b"{\"type\":\"header\",\"format\":\"berth-backup\",\"version\":1}\n";
/// Length in bytes of every piece of a file except the last.
const PIECE_SIZE: u32 = 8 << 20;

/// The file name of the [`GUARD`] in `generations/`.
pub(super) const GUARD_PATH: &str = "1970-01-01T00-00-00Z-000000000000.ndjson";
/// Keeps the programs that write format 1 from sweeping. They overlook newer manifests, and would delete their objects.
///
/// They take this for a manifest. Its digest is wrong, so they skip the sweep. It is from another source, so they never
/// expire it, and it is old and incomplete, so their restores prefer any other.
pub(super) const GUARD: &str = concat!(
    "Do not delete this file. It keeps older releases of Berth from deleting the objects of newer backups.\n",
    r#"{"type":"trailer","time_ms":0,"started_ns":0,"finished_ms":0,"sequence":0,"run":"guard","source":"guard","#,
    r#""files":0,"bytes":0,"complete":false,"#,
    r#""sha256":"0000000000000000000000000000000000000000000000000000000000000000"}"#,
    "\n",
);

/// What a generation is a backup of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Origin {
    /// A hash of the source's location, as it was written.
    source: String,
    /// A hash of the host's name, if the source is on its own disk.
    host: Option<String>,
}

impl Origin {
    /// Returns the origin that a backup of `spec` has in format 1.
    pub(super) fn of(spec: &TransferSpec, source: &dyn Source) -> Result<Origin, Error> {
        let host = if spec.staged_from.is_none() { source.host()? } else { None };
        Ok(Origin {
            source: short_hash(spec.staged_from.as_ref().unwrap_or(&spec.from)),
            host: host.as_deref().map(short_hash),
        })
    }

    fn matches(&self, other: &Origin) -> bool {
        let hosts_differ = self.host.is_some() && other.host.is_some() && self.host != other.host;
        self.source == other.source && !hosts_differ
    }

    /// Returns the generations to which the retention of a backup with this origin and `scope` applies. Those of
    /// format 1 count as unfiltered backups of its source, or else are left out, so that they never expire.
    pub(super) fn adopt(
        &self,
        generations: &[Generation],
        scope: &Scope,
        report: &Report,
    ) -> Vec<Generation> {
        let mut adopted = Vec::new();
        for mut generation in generations.iter().cloned() {
            match &generation.trailer.origin {
                None => {}
                Some(origin) if origin.matches(self) => {
                    generation.trailer.scope.source_template.clone_from(&scope.source_template);
                }
                Some(_) => {
                    report.notice(format_args!(
                        "generation {} is from another source or host, and never expires; delete generations/{} once \
                         you no longer need it",
                        generation.name, generation.file.path
                    ));
                    continue;
                }
            }
            adopted.push(generation);
        }
        adopted
    }

    /// Returns a generation of another source or host that a restore could mean instead of one with this origin. A host
    /// whose backups all precede those of this one does not count, because it was renamed or replaced.
    pub(super) fn find_alternative<'a>(&self, generations: &'a [Generation]) -> Option<&'a Generation> {
        let origins = || generations.iter().filter_map(|it| Some((it, it.trailer.origin.as_ref()?)));
        let own = origins().filter(|(_, origin)| origin.matches(self));
        let first = own.map(|(generation, _)| generation.trailer.sequence).min()?;

        let mut foreign = origins().filter(|(_, origin)| !origin.matches(self));
        let (alternative, _) =
            foreign.rfind(|(it, origin)| origin.source != self.source || it.trailer.sequence >= first)?;
        Some(alternative)
    }
}

#[derive(Deserialize)]
#[serde(tag = "type", rename = "trailer")]
struct StoredTrailer {
    #[serde(rename = "time_ms")]
    time_ms: i64,
    #[serde(rename = "started_ns")]
    started_ns: i64,
    #[serde(rename = "finished_ms")]
    finished_ms: i64,
    #[serde(rename = "sequence")]
    sequence: u64,
    #[serde(rename = "run")]
    run: String,
    #[serde(rename = "source")]
    source: String,
    #[serde(rename = "host")]
    host: Option<String>,
    #[serde(rename = "root")]
    root: Option<PrivateRoot>,
    #[serde(rename = "files")]
    files: u64,
    #[serde(rename = "bytes")]
    bytes: u64,
    #[serde(rename = "complete")]
    complete: bool,
    #[serde(rename = "sha256")]
    sha256: Digest,
}

pub(super) fn parse_trailer(text: &[u8]) -> Option<Trailer> {
    let stored: StoredTrailer = serde_json::from_slice(text).ok()?;
    Some(Trailer {
        time_ms: stored.time_ms,
        started_ns: stored.started_ns,
        finished_ms: stored.finished_ms,
        sequence: stored.sequence,
        run: stored.run,
        origin: Some(Origin { source: stored.source, host: stored.host }),
        root: stored.root,
        files: stored.files,
        bytes: stored.bytes,
        complete: stored.complete,
        sha256: stored.sha256,
        ..Trailer::default()
    })
}

pub(super) fn parse_record(text: &[u8]) -> Option<Record> {
    let mut line: Line<Vec<Digest>> = serde_json::from_slice(text).ok()?;
    // A special entry has the size that its store listed, but no content.
    if !line.is_file() {
        line.size = 0;
    }

    let mut remaining = line.size;
    let to_piece = |digest| {
        let size = u32::try_from(remaining).map_or(PIECE_SIZE, |rest| rest.min(PIECE_SIZE));
        remaining -= u64::from(size);
        Piece::from((digest, size, size))
    };

    let mut record = line.into_record(|digests| digests.into_iter().map(to_piece).collect())?;
    record.entry.has_unknown_attributes = true;
    Some(record)
}

/// Returns `true` if `stored` is the object with this name. Such an object is its own content.
pub(super) fn is_object(digest: Digest, stored: &[u8]) -> bool {
    Digest::of(stored) == digest
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn piece_sizes(kind: &str, size: u64, count: usize) -> Option<Vec<u32>> {
        let line =
            json!({ "type": kind, "path": "a", "size": size, "pieces": vec![Digest::default(); count] });
        let record = parse_record(line.to_string().as_bytes())?;
        Some(record.content.pieces.iter().map(|piece| piece.size).collect())
    }

    #[test]
    fn pieces_must_cover_exactly_the_file() {
        let piece = u64::from(PIECE_SIZE);
        assert_eq!(piece_sizes("file", piece + 1, 2), Some(vec![PIECE_SIZE, 1]));
        assert_eq!(piece_sizes("file", 1024 * piece, 1024), Some(vec![PIECE_SIZE; 1024]));
        assert_eq!(piece_sizes("special", 4, 0), Some(Vec::new()));

        for (size, count) in [(piece + 1, 1), (piece, 2), (0, 1), (u64::MAX, 1)] {
            assert_eq!(piece_sizes("file", size, count), None, "{size} bytes in {count} pieces");
        }
    }
}
