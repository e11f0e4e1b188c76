//! Keeps the index equal to the packs. Each commit notes how much of each pack it has, so a crash loses and doubles nothing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use arc_swap::ArcSwapOption;
use berth_logstore::catalog::{Catalog, Pack};
use berth_logstore::chunk::{Piece, Weight};
use berth_logstore::disk::Disk;
use berth_logstore::index::{Covered, DIR, FORMAT};
use berth_logstore::line::Line;
use berth_logstore::pack::Reader;
use tantivy::indexer::{IndexWriterOptions, LogMergePolicy};
use tantivy::{Index, IndexWriter, Result, Term};

use crate::schema::{self, Fields};
use crate::snapshot::Snapshot;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A commit costs some syncs, and a search reads a few chunks fast. So less than this waits, for at most [`COMMIT_EVERY`].
const COMMIT_WEIGHT_MIN: Weight = 1 << 20;
const COMMIT_EVERY: Duration = Duration::from_secs(30);
/// The most that is added between two commits. It bounds the memory for lines that wait for the writer.
const COMMIT_WEIGHT_MAX: Weight = 64 << 20;
const WRITER_MEMORY_BYTES: usize = 128 << 20;
/// Larger segments are not merged, so that each covers a short time and a search can leave most of them out.
const MERGED_LINES_MAX: usize = 200_000;

pub(crate) struct Indexer {
    packs: PathBuf,
    fields: Fields,
    writer: IndexWriter,
    covered: Covered,
    /// What was added since the last commit.
    added: Weight,
}

impl Indexer {
    /// Opens the index of a directory of packs. Begins a new one if it is missing, damaged or of another format.
    pub(crate) fn open(packs: &Path) -> Result<Indexer> {
        let (dir, fields) = (packs.join(DIR), Fields::new());
        let (index, covered) = match sound(&dir) {
            Some(found) => found,
            None => {
                match fs::remove_dir_all(&dir) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                    Ok(()) | Err(_) => fs::create_dir(&dir)?,
                }
                (Index::create_in_dir(&dir, fields.schema.clone())?, Covered::new())
            }
        };
        schema::register_words(&index);
        let options =
            IndexWriterOptions::builder().memory_budget_per_thread(WRITER_MEMORY_BYTES).num_merge_threads(1);
        let writer = index.writer_with_options(options.build())?;
        let mut merges = LogMergePolicy::default();
        merges.set_max_docs_before_merge(MERGED_LINES_MAX);
        merges.set_del_docs_ratio_before_merge(0.5);
        writer.set_merge_policy(Box::new(merges));
        Ok(Indexer { packs: packs.to_owned(), fields, writer, covered, added: 0 })
    }

    /// Publishes a snapshot after each commit. Returns only with an error.
    pub(crate) fn run(mut self, latest: &ArcSwapOption<Snapshot>) -> Result<()> {
        let mut due = Instant::now();
        loop {
            let snapshot = Snapshot::new(self.writer.index(), self.fields.clone(), self.covered.clone())?;
            latest.store(Some(Arc::new(snapshot)));
            self.gather(due)?;
            let mut commit = self.writer.prepare_commit()?;
            commit.set_payload(&serde_json::to_string(&(FORMAT, &self.covered))?);
            commit.commit()?;
            due = Instant::now() + COMMIT_EVERY;
            if std::mem::take(&mut self.added) < COMMIT_WEIGHT_MAX {
                thread::sleep(LOOK_EVERY);
            }
        }
    }

    /// Follows the packs until a commit is worth its cost. The newest packs come first.
    fn gather(&mut self, due: Instant) -> Result<()> {
        loop {
            let catalog = Catalog::read(&self.packs)?;
            let gone = self.covered.extract_if(.., |pack, covered| catalog.length_of(*pack) < *covered);
            let mut has_deleted = false;
            for (pack, _) in gone {
                self.writer.delete_term(Term::from_field_u64(self.fields.pack, pack.0));
                has_deleted = true;
            }
            let mut packs: Vec<&Pack> = catalog.packs().collect();
            packs.sort_by_key(|pack| pack.last.newest_ms);
            let has_room = !Disk::of(&self.packs).is_full();
            for pack in packs.into_iter().rev().filter(|_| has_room) {
                self.add(&catalog, pack)?;
            }
            if has_deleted || self.added >= COMMIT_WEIGHT_MIN || (self.added > 0 && Instant::now() >= due) {
                return Ok(());
            }
            thread::sleep(LOOK_EVERY);
        }
    }

    fn add(&mut self, catalog: &Catalog, pack: &Pack) -> Result<()> {
        let from = self.covered.get(&pack.name.id).copied().unwrap_or(0);
        if from == pack.last.end || self.added >= COMMIT_WEIGHT_MAX {
            return Ok(());
        }
        // The server may just have deleted it.
        let Ok(reader) = Reader::open(&self.packs, &pack.name) else { return Ok(()) };
        for listed in catalog.chunks_of(pack, from) {
            let chunk = reader.chunk(listed.start, listed.end).unwrap_or_default();
            for (id, line) in Line::all(&pack.name, listed, &chunk) {
                self.writer.add_document(self.fields.document(id, &line))?;
            }
            self.covered.insert(pack.name.id, listed.end);
            self.added += chunk.pieces.iter().map(Piece::weight).sum::<Weight>();
            if self.added >= COMMIT_WEIGHT_MAX {
                break;
            }
        }
        Ok(())
    }
}

/// The index in a directory with what it covers, if all of it can be used.
fn sound(dir: &Path) -> Option<(Index, Covered)> {
    let index = Index::open_in_dir(dir).ok()?;
    let (format, covered): (String, Covered) =
        serde_json::from_str(&index.load_metas().ok()?.payload?).ok()?;
    (format == FORMAT && index.validate_checksum().ok()?.is_empty()).then_some((index, covered))
}
