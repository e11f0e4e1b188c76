//! Checks, writes and verifies the spooled documents, in one pass each.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::thread;

use super::fit::{Loss, fit};
use super::json::Json;
use super::rejects::Rejects;
use super::spool::{Record, Spool};
use crate::copy::{RateLimiter, Summary};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::{RowsMode, Verify};
use crate::store::search::{Bulk, Document, Hit, Index, Outcome, Search, Target};
use crate::task::{progress, shutdown};

const MAX_BATCH_DOCUMENTS: usize = 2_000;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Maximum number of concurrent bulk requests. More would only fill the server's queues.
const MAX_CONCURRENCY: usize = 4;
/// Maximum number of fields whose losses are counted separately.
const MAX_LOSSES: usize = 1_000;

/// A document that has passed the check.
struct Checked {
    origin: String,
    id: String,
    /// The ID is the row's key. Otherwise it is derived from the content, so equal IDs imply equal documents.
    has_key: bool,
    /// The document as JSON.
    source: String,
}

/// The spooled rows, as documents.
struct Documents {
    spool: Spool,
    /// Part of the ID of each row without a key.
    id_scope: String,
}

impl Documents {
    /// Passes on the documents that fit the index, in groups of up to `batches` batches.
    fn in_batches(
        &mut self,
        index: &Index,
        batches: usize,
        mut consume: impl FnMut(&[Vec<Checked>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut group, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
        self.spool.for_each(|mut record, occurrence| {
            let id =
                record.header.id.clone().unwrap_or_else(|| content_id(&self.id_scope, &record, occurrence));
            if check(index, &mut record, occurrence).is_err() {
                // The first pass has rejected it.
                return Ok(());
            }
            let source = record.document.to_string();
            bytes += source.len();
            batch.push(Checked {
                origin: record.header.origin,
                id,
                has_key: record.header.id.is_some(),
                source,
            });
            if batch.len() == MAX_BATCH_DOCUMENTS || bytes >= MAX_BATCH_BYTES {
                group.push(std::mem::take(&mut batch));
                // Holding several very large documents at once could exceed the memory limit.
                if std::mem::take(&mut bytes) > 2 * MAX_BATCH_BYTES || group.len() >= batches {
                    consume(&std::mem::take(&mut group))?;
                }
            }
            Ok(())
        })?;
        group.extend((!batch.is_empty()).then_some(batch));
        consume(&group)
    }
}

/// Derives the ID of a row without a key. It does not depend on the order of the rows, which may differ in the
/// next attempt, and identical rows differ in their `occurrence`.
fn content_id(scope: &str, record: &Record, occurrence: u64) -> String {
    blake3::hash(format!("{scope}\n{occurrence}\n{}", record.document).as_bytes()).to_hex()[..32].to_owned()
}

/// Returns what the index loses of a record, or why the record is rejected.
fn check(index: &Index, record: &mut Record, occurrence: u64) -> Result<Vec<Loss>, String> {
    match &record.header.id {
        Some(id) if occurrence > 0 => Err(format!("an earlier row has the same document ID `{id}`")),
        _ => fit(index, &mut record.document, record.header.is_untyped),
    }
}

/// The number of values that were lost in each way.
#[derive(Default)]
struct Losses(BTreeMap<Loss, u64>);

impl Losses {
    fn add(&mut self, mut loss: Loss) {
        if self.0.len() >= MAX_LOSSES && !self.0.contains_key(&loss) {
            "*".clone_into(&mut loss.path);
        }
        *self.0.entry(loss).or_default() += 1;
    }

    fn has_field(&self, path: &str) -> bool {
        self.0.keys().any(|loss| loss.path == path)
    }

    fn report(&self, spec: &TransferSpec) {
        for (Loss { path, reason }, count) in &self.0 {
            let values = if *count == 1 { "value" } else { "values" };
            spec.report.altered_many(*count, format!("{count} {values} of `{path}`"), reason);
        }
    }
}

pub(super) struct Load<'a> {
    spec: &'a TransferSpec,
    search: &'a Search,
    documents: Documents,
    rejects: Rejects<'a>,
    /// The documents that the server has rejected. `bad_rows` bounds their number.
    refused_ids: HashSet<String>,
    written: u64,
}

impl<'a> Load<'a> {
    pub(super) fn new(
        spec: &'a TransferSpec,
        search: &'a Search,
        spool: Spool,
        rejects: Rejects<'a>,
        id_scope: String,
    ) -> Load<'a> {
        let documents = Documents { spool, id_scope };
        Load { spec, search, documents, rejects, refused_ids: HashSet::new(), written: 0 }
    }

    /// Loads the documents and makes them searchable. `rows` is the number of rows that were read.
    pub(super) fn run(&mut self, target: &Target, bulk: Bulk<'_>, rows: u64) -> Result<(), Error> {
        let index = &target.index;
        let losses = self.check(index)?;
        self.warn_about(index);
        self.spec.report.ensure_exact()?;
        self.write(target, bulk)?;
        let rejected = self.rejects.count();
        if self.written + rejected != rows {
            let cause =
                format!("{rows} rows were read, but {} were written and {rejected} rejected", self.written);
            return Err(self.search.error(Kind::Failed, "write to", cause));
        }
        self.search.refresh(bulk.target)?;
        if self.spec.options.verify == Verify::ReadBack || ignores_malformed_values(index) {
            self.read_back(index, bulk.target, &losses)?;
        }
        self.rejects.report();
        Ok(())
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    pub(super) fn summary(&self) -> Summary {
        Summary {
            copied: u64::from(self.written > 0),
            rows: Some(self.written),
            rejected_rows: self.rejects.count(),
            is_verified: self.spec.options.verify == Verify::ReadBack,
            ..Summary::default()
        }
    }

    /// Checks that an index that started empty has one document for each row that was written.
    pub(super) fn verify_count(&self, name: &str) -> Result<(), Error> {
        if self.spec.options.verify == Verify::None {
            return Ok(());
        }
        let count = self.search.count(name)?;
        if count != self.written {
            let cause = format!("{} documents were written, but the new index has {count}", self.written);
            return Err(self.search.error(Kind::Rejected, "replace", cause));
        }
        Ok(())
    }

    fn check(&mut self, index: &Index) -> Result<Losses, Error> {
        let mut losses = Losses::default();
        self.documents.spool.for_each(|mut record, occurrence| {
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }
            match check(index, &mut record, occurrence) {
                Ok(found) => found.into_iter().for_each(|loss| losses.add(loss)),
                Err(reason) => self.rejects.document(&record.header.origin, &record.document, &reason)?,
            }
            Ok(())
        })?;
        losses.report(self.spec);
        Ok(losses)
    }

    /// Reports the features of an index that change documents in ways that cannot be counted.
    fn warn_about(&self, index: &Index) {
        let TransferSpec { to, report, .. } = self.spec;
        let pipelines = ["index.default_pipeline", "index.final_pipeline"].map(|name| index.setting(name));
        for pipeline in pipelines.into_iter().flatten().filter(|pipeline| *pipeline != "_none") {
            report.warn(format!("the ingest pipeline `{pipeline}` of {to} may change the documents"));
        }
        let source = &index.mappings["_source"];
        let is_filtered = ["includes", "excludes"]
            .iter()
            .any(|key| source[key].as_array().is_some_and(|list| !list.is_empty()));
        if source["enabled"] == false || is_filtered {
            report.warn(format!("the `_source` mapping of {to} does not store whole documents"));
        }
    }

    fn write(&mut self, target: &Target, bulk: Bulk<'_>) -> Result<(), Error> {
        let options = &self.spec.options;
        let writer = Writer { search: self.search, bulk, has_rolled_over: target.has_rolled_over };
        if writer.has_rolled_over {
            self.search.refresh(bulk.target)?;
        }
        if options.rows != RowsMode::Replace {
            self.rejects.start_visible_writes();
        }
        let rate = RateLimiter::new(options.rate);
        self.documents.in_batches(&target.index, options.concurrency.min(MAX_CONCURRENCY), |batches| {
            let documents = || batches.iter().flatten();
            rate.acquire(documents().map(|document| document.source.len() as u64).sum())?;
            for (Checked { origin, id, source, .. }, outcome) in documents().zip(writer.write_all(batches)?) {
                let reason = match outcome {
                    Outcome::Written => {
                        self.written += 1;
                        continue;
                    }
                    Outcome::Exists => format!("a different document with the ID `{id}` exists"),
                    Outcome::Rejected(reason) => reason,
                };
                self.rejects.document(origin, &Json::parse(source).unwrap_or(Json::Null), &reason)?;
                self.refused_ids.insert(id.clone());
            }
            progress::documents(self.written);
            Ok(())
        })
    }

    /// Fetches each document, counts the values that the server has ignored, and with `verify: read_back`
    /// compares it with the source. `known` are the losses that have been reported already.
    fn read_back(&mut self, index: &Index, name: &str, known: &Losses) -> Result<(), Error> {
        let compares = self.spec.options.verify == Verify::ReadBack;
        let mut losses = Losses::default();
        self.documents.in_batches(index, 1, |batches| {
            let written =
                batches.iter().flatten().filter(|document| !self.refused_ids.contains(&document.id));
            let written: Vec<&Checked> = written.collect();
            let hits = find(self.search, name, &written)?;
            for document in written {
                let hit = hits.get(&document.id);
                if compares && !hit.is_some_and(|hit| matches(hit, document)) {
                    let problem = if hit.is_some() { "differs from" } else { "is missing for" };
                    let cause = format!("the document `{}` {problem} {}", document.id, document.origin);
                    return Err(self.search.error(Kind::Rejected, "verify", cause));
                }
                for path in hit.iter().flat_map(|hit| &hit.ignored).filter(|path| !known.has_field(path)) {
                    losses.add(Loss { path: path.clone(), reason: "stored, but ignored as malformed" });
                }
            }
            Ok(())
        })?;
        losses.report(self.spec);
        Ok(())
    }
}

/// Returns `true` if the server accepts some documents with values that it cannot index.
fn ignores_malformed_values(index: &Index) -> bool {
    index.setting("index.mapping.ignore_malformed") == Some("true")
        || index.mappings.to_string().contains("\"ignore_malformed\":true")
}

struct Writer<'a> {
    search: &'a Search,
    bulk: Bulk<'a>,
    has_rolled_over: bool,
}

impl Writer<'_> {
    /// Writes batches concurrently, and returns the outcomes in the order of the documents.
    fn write_all(&self, batches: &[Vec<Checked>]) -> Result<Vec<Outcome>, Error> {
        thread::scope(|scope| {
            let requests: Vec<_> = batches.iter().map(|batch| scope.spawn(|| self.write(batch))).collect();
            let mut outcomes = Vec::new();
            for request in requests {
                outcomes.extend(request.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(outcomes)
        })
    }

    /// Writes a batch. A document that exists with the same content, as after a lost response or a killed attempt,
    /// counts as written.
    fn write(&self, batch: &[Checked]) -> Result<Vec<Outcome>, Error> {
        let Writer { search, bulk, .. } = *self;
        // The server detects an existing ID only in the newest backing index of a data stream.
        let mut existing = if self.has_rolled_over {
            find(search, bulk.target, &Vec::from_iter(batch))?
        } else {
            HashMap::new()
        };
        let new: Vec<&Checked> =
            batch.iter().filter(|document| !existing.contains_key(&document.id)).collect();
        let documents: Vec<Document<'_>> =
            new.iter().map(|Checked { id, source, .. }| Document { id, source }).collect();
        let outcomes = search.write(bulk, &documents)?;
        let conflicts = new.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Outcome::Exists);
        let conflicts: Vec<&Checked> = conflicts.map(|(document, _)| *document).collect();
        let mut outcomes: HashMap<&str, Outcome> =
            documents.iter().map(|document| document.id).zip(outcomes).collect();
        if !conflicts.is_empty() {
            search.refresh(bulk.target)?;
            existing.extend(find(search, bulk.target, &conflicts)?);
        }
        let outcome = |document: &Checked| match existing.get(&document.id) {
            Some(hit) if !document.has_key || matches(hit, document) => Outcome::Written,
            _ => outcomes.remove(document.id.as_str()).unwrap_or(Outcome::Exists),
        };
        Ok(batch.iter().map(outcome).collect())
    }
}

/// Fetches the stored versions of documents, by ID.
fn find(search: &Search, name: &str, documents: &[&Checked]) -> Result<HashMap<String, Hit>, Error> {
    let ids: Vec<&str> = documents.iter().map(|document| document.id.as_str()).collect();
    Ok(search.find(name, &ids)?.into_iter().map(|hit| (hit.id.clone(), hit)).collect())
}

fn matches(hit: &Hit, document: &Checked) -> bool {
    let Some(stored) = hit.source.as_ref().map(|source| source.get()) else { return false };
    stored == document.source
        || matches!((Json::parse(stored), Json::parse(&document.source)), (Ok(one), Ok(two)) if one.is_equivalent(&two))
}
