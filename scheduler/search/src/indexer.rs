//! Keeps the index in sync with the log segments. Each commit records how much of each segment it covers, so
//! a crash neither loses nor duplicates lines.
//!
//! Two kinds of segment appear here. A *log segment* is an append-only file of compressed chunks, in which
//! the server stores task output. An *index segment* is a part of the Tantivy index, which has one document
//! per line. The indexer runs in a child process of the server and polls the log segments' directory. Amounts
//! of data are measured in `Weight`: uncompressed bytes plus a fixed cost per line.
//!
//! Tantivy only marks documents as deleted. When deleted lines must really leave the disk, the server
//! requests a *purge* by creating a file. The indexer rewrites the affected index segments, and then removes
//! that file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use arc_swap::ArcSwapOption;
use berth_logstore::catalog::{Catalog, LogSegment};
use berth_logstore::chunk::{Fragment, Weight};
use berth_logstore::disk::Disk;
use berth_logstore::index::{Coverage, DIR, FORMAT, purge_request_path};
use berth_logstore::line::LogLine;
use berth_logstore::segment::Reader;
use tantivy::indexer::{IndexWriterOptions, LogMergePolicy, NoMergePolicy};
use tantivy::{Index, IndexWriter, Result, Term};

use crate::schema::{self, Fields};
use crate::snapshot::Snapshot;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum amount of new data that triggers a commit right away. Smaller amounts wait for up to
/// [`COMMIT_INTERVAL`], because a commit costs several fsyncs and a few unindexed chunks are fast to scan.
const COMMIT_WEIGHT_MIN: Weight = 1 << 20;
const COMMIT_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum amount of data per commit. It bounds the memory used by lines queued for the writer.
const COMMIT_WEIGHT_MAX: Weight = 64 << 20;
const WRITER_MEMORY_BYTES: usize = 128 << 20;
/// Index segments with more lines than this are not merged. This keeps each segment's time range short, so
/// that a search can skip most segments.
const MERGED_LINES_MAX: usize = 200_000;

pub(crate) struct Indexer {
    segments_dir: PathBuf,
    fields: Fields,
    writer: IndexWriter,
    /// The byte offset up to which each log segment has been indexed.
    covered: Coverage,
    /// The amount of log data indexed since the last commit.
    added: Weight,
}

impl Indexer {
    /// Opens the index of a segment directory, recreating it if it is missing, corrupt or in another format.
    pub(crate) fn open(segments_dir: &Path) -> Result<Indexer> {
        let dir = segments_dir.join(DIR);
        let fields = Fields::new();
        let (index, covered) = match open_valid(&dir) {
            Some(found) => found,
            None => {
                match fs::remove_dir_all(&dir) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                    Ok(()) | Err(_) => fs::create_dir(&dir)?,
                }
                (Index::create_in_dir(&dir, fields.schema.clone())?, Coverage::new())
            }
        };
        let writer = open_writer(&index)?;
        Ok(Indexer { segments_dir: segments_dir.to_owned(), fields, writer, covered, added: 0 })
    }

    /// Runs the indexing loop, publishing a snapshot after each commit. Returns only on error.
    pub(crate) fn run(mut self, latest: &ArcSwapOption<Snapshot>) -> Result<()> {
        let mut due = Instant::now();
        loop {
            let snapshot = Snapshot::new(self.writer.index(), self.fields.clone(), self.covered.clone())?;
            latest.store(Some(Arc::new(snapshot)));

            let must_purge = self.index_until_commit(due)?;
            let mut commit = self.writer.prepare_commit()?;
            commit.set_payload(&serde_json::to_string(&(FORMAT, &self.covered))?);
            commit.commit()?;
            if must_purge {
                self.writer = purge(self.writer, &self.segments_dir)?;
            }

            due = Instant::now() + COMMIT_INTERVAL;

            // After a full commit, more data is probably waiting.
            let committed = std::mem::take(&mut self.added);
            if committed < COMMIT_WEIGHT_MAX {
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Indexes new log chunks, newest segment first, until enough data or time has accumulated for a commit.
    /// Returns true if a purge was requested.
    fn index_until_commit(&mut self, due: Instant) -> Result<bool> {
        loop {
            // The server deletes log segments and then requests a purge. Look for the request before listing
            // the segments: in the other order, an outdated listing could let deleted lines survive the
            // purge.
            let must_purge = purge_request_path(&self.segments_dir).try_exists()?;
            let catalog = Catalog::read(&self.segments_dir)?;
            let has_deleted = self.remove_deleted_segments(&catalog);

            let mut segments: Vec<&LogSegment> = catalog.segments().collect();
            segments.sort_by_key(|segment| segment.last.newest_ms);
            if !Disk::of(&self.segments_dir).is_full() {
                for segment in segments.into_iter().rev() {
                    self.add(&catalog, segment)?;
                }
            }

            let is_due = self.added >= COMMIT_WEIGHT_MIN || (self.added > 0 && Instant::now() >= due);
            if must_purge || has_deleted || is_due {
                return Ok(must_purge);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Removes the lines of log segments that were deleted or truncated. Returns whether there were any.
    fn remove_deleted_segments(&mut self, catalog: &Catalog) -> bool {
        let deleted = self.covered.extract_if(.., |segment, covered| catalog.length_of(*segment) < *covered);
        let mut has_deleted = false;
        for (segment, _) in deleted {
            self.writer.delete_term(Term::from_field_u64(self.fields.segment, segment.0));
            has_deleted = true;
        }

        has_deleted
    }

    /// Indexes the chunks of a segment that are not covered yet, up to the limit for one commit.
    fn add(&mut self, catalog: &Catalog, segment: &LogSegment) -> Result<()> {
        let mut from = self.covered.get(&segment.name.id).copied().unwrap_or(0);
        if from == segment.last.end || self.added >= COMMIT_WEIGHT_MAX {
            return Ok(());
        }

        // The server may have just deleted the segment.
        let Ok(reader) = Reader::open(&self.segments_dir, &segment.name) else { return Ok(()) };
        for entry in catalog.chunks_of(segment, from) {
            // Stop before a chunk that is unlisted or unreadable. Searches then scan the rest, and report the damage.
            if entry.start != from {
                break;
            }
            let Ok(Some(chunk)) = reader.chunk(entry.start, entry.end) else { break };
            from = entry.end;

            for (id, line) in LogLine::all(&segment.name, entry, &chunk) {
                self.writer.add_document(self.fields.document(id, &line))?;
            }
            self.covered.insert(segment.name.id, entry.end);
            self.added += chunk.fragments.iter().map(Fragment::weight).sum::<Weight>();
            if self.added >= COMMIT_WEIGHT_MAX {
                break;
            }
        }
        Ok(())
    }
}

fn open_writer(index: &Index) -> Result<IndexWriter> {
    schema::register_tokenizer(index);

    let options =
        IndexWriterOptions::builder().memory_budget_per_thread(WRITER_MEMORY_BYTES).num_merge_threads(1);
    let writer = index.writer_with_options(options.build())?;
    writer.set_merge_policy(Box::new(merge_policy()));
    Ok(writer)
}

fn merge_policy() -> LogMergePolicy {
    let mut policy = LogMergePolicy::default();
    policy.set_max_docs_before_merge(MERGED_LINES_MAX);
    policy.set_del_docs_ratio_before_merge(0.5);
    policy
}

/// Rewrites each index segment that has deleted lines, so that their words leave the disk. Returns a new writer,
/// because only closing the old one waits for its background merges.
fn purge(writer: IndexWriter, segments_dir: &Path) -> Result<IndexWriter> {
    writer.wait_merging_threads()?;

    // Tantivy keeps a segment's files while any of its metadata is in memory, so open the index afresh and hold only IDs.
    let dir = segments_dir.join(DIR);
    let index = Index::open_in_dir(&dir)?;
    let segments = index.searchable_segment_metas()?.into_iter();
    let with_deletes: Vec<_> = segments.filter(|meta| meta.has_deletes()).map(|meta| meta.id()).collect();

    let mut writer = open_writer(&index)?;
    writer.set_merge_policy(Box::new(NoMergePolicy));
    for segment in with_deletes {
        writer.merge(&[segment]).wait()?;
    }
    writer.set_merge_policy(Box::new(merge_policy()));

    let collected = writer.garbage_collect_files().wait()?;
    if let Some(file) = collected.failed_to_delete_files.first() {
        return Err(io::Error::other(format!("cannot delete {}", file.display())).into());
    }

    fs::File::open(dir)?.sync_all()?;
    fs::remove_file(purge_request_path(segments_dir))?;
    Ok(writer)
}

/// Opens the index and reads how much of each log segment it covers. Returns `None` if its format or
/// checksums are invalid.
fn open_valid(dir: &Path) -> Option<(Index, Coverage)> {
    let index = Index::open_in_dir(dir).ok()?;
    let (format, covered): (String, Coverage) =
        serde_json::from_str(&index.load_metas().ok()?.payload?).ok()?;
    if format != FORMAT {
        return None;
    }

    let damaged_files = index.validate_checksum().ok()?;
    damaged_files.is_empty().then_some((index, covered))
}
