//! Checks, writes and verifies the spooled documents, in one pass each.

use std::collections::HashMap;

use super::documents::{Checked, Documents, Loss, Losses};
use super::json::Json;
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::{RowsMode, Verify};
use crate::store::search::{Bulk, Document, Hit, Index, Outcome, Search, Target};

pub(super) struct Load<'a> {
    spec: &'a TransferSpec,
    search: &'a Search,
    documents: Documents<'a>,
}

impl<'a> Load<'a> {
    pub(super) fn new(spec: &'a TransferSpec, search: &'a Search, documents: Documents<'a>) -> Load<'a> {
        Load { spec, search, documents }
    }

    /// Loads the documents and makes them searchable. `rows` is the number of rows that were read.
    pub(super) fn run(&mut self, target: &Target, bulk: Bulk<'_>, rows: u64) -> Result<(), Error> {
        let index = &target.index;
        let losses = self.documents.check(index)?;
        self.warn_about(index);
        self.spec.report.ensure_exact()?;
        self.write(target, bulk, rows)?;
        self.search.refresh(bulk.target)?;
        if self.spec.options.verify == Verify::ReadBack || ignores_malformed_values(index) {
            self.read_back(index, bulk.target, &losses)?;
        }
        self.documents.rejects.report();
        Ok(())
    }

    pub(super) fn written(&self) -> u64 {
        self.documents.written()
    }

    pub(super) fn summary(&self) -> Summary {
        self.documents.summary()
    }

    /// Checks that an index that started empty has one document for each row that was written.
    pub(super) fn verify_count(&self, name: &str) -> Result<(), Error> {
        if self.spec.options.verify == Verify::None {
            return Ok(());
        }
        let count = self.search.count(name)?;
        if count != self.written() {
            let cause = format!("{} documents were written, but the new index has {count}", self.written());
            return Err(self.search.error(Kind::Rejected, "replace", cause));
        }
        Ok(())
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

    fn write(&mut self, target: &Target, bulk: Bulk<'_>, rows: u64) -> Result<(), Error> {
        let writer = Writer { search: self.search, bulk, has_rolled_over: target.has_rolled_over };
        if writer.has_rolled_over {
            self.search.refresh(bulk.target)?;
        }
        if self.spec.options.rows != RowsMode::Replace {
            self.documents.rejects.start_visible_writes();
        }
        self.documents.write(&target.index, rows, |batch| writer.write(batch))
    }

    /// Fetches each document, counts the values that the server has ignored, and with `verify: read_back`
    /// compares it with the source. `known` are the losses that have been reported already.
    fn read_back(&mut self, index: &Index, name: &str, known: &Losses) -> Result<(), Error> {
        let compares = self.spec.options.verify == Verify::ReadBack;
        let mut losses = Losses::default();
        self.documents.for_each_written(index, |written| {
            let hits = find(self.search, name, &Vec::from_iter(written))?;
            for document in written {
                let hit = hits.get(&document.id);
                if compares && !hit.is_some_and(|hit| matches(hit, document)) {
                    return Err(document.mismatch(self.spec, hit.is_some()));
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
