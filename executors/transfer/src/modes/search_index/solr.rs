//! Loads documents into a Solr collection (ADR 90).
//!
//! ```text
//! source ──> spool ──> schema ──> check ──> write ──> delete stale ──> commit ──> verify
//! ```
//! Documents are overwritten in place by ID, so an attempt can always be repeated.

use std::collections::{BTreeMap, HashMap};

use super::documents::{Checked, Documents, MAX_BATCH_DOCUMENTS};
use super::json::Json;
use super::rejects::Rejects;
use super::spool::{Header, Record, SpoolWriter};
use super::{refuse_empty, source};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::{RowsMode, Verify};
use crate::store::solr::{Schema, Solr};

mod fields;
mod fit;
mod flatten;

/// Indexes the rows.
///
/// # Errors
/// If this fails after the check, the collection may have some of the rows. Nothing is deleted before all rows
/// have been written.
pub(super) fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let solr = Solr::open(spec, &spec.to)?;
    let schema = solr.schema()?;
    let mut rejects = Rejects::new(spec);
    let (contents, mut spool) = source::read(spec, &BTreeMap::new(), Some(&schema.unique_key), &mut rejects)?;
    let schema = fields::extend(&solr, schema, &spec.options.types, &contents.shape, &mut spool)?;
    let documents = Documents::new(spec, spool, rejects, String::new());
    let mut load = Load { spec, solr: &solr, schema: &schema, documents };
    load.run(contents.rows)?;
    Ok(Summary { files: contents.files, bytes: contents.bytes, ..load.documents.summary() })
}

struct Load<'a> {
    spec: &'a TransferSpec,
    solr: &'a Solr,
    schema: &'a Schema,
    documents: Documents<'a>,
}

impl Load<'_> {
    /// `rows` is the number of rows that were read.
    fn run(&mut self, rows: u64) -> Result<(), Error> {
        let Load { spec, solr, schema, .. } = *self;
        self.documents.check(schema)?;
        self.documents.rejects.ensure_exact()?;
        self.documents.rejects.start_visible_writes();
        self.documents.write(schema, rows, |batch| {
            solr.write(&batch.iter().map(|document| document.source.as_str()).collect::<Vec<_>>())
        })?;
        self.documents.rejects.report();
        spec.report.ensure_exact()?;
        if spec.options.rows == RowsMode::Replace {
            self.commit_replacement()?;
        } else {
            solr.commit()?;
        }
        if spec.options.verify == Verify::ReadBack {
            self.read_back()?;
        }
        Ok(())
    }

    /// Deletes the documents that are not in the source, commits, and checks the number of documents.
    fn commit_replacement(&mut self) -> Result<(), Error> {
        let written = self.documents.written();
        refuse_empty(self.spec, written)?;
        let mut count = self.delete_stale_and_commit()?;
        if count > written {
            // The commit has revealed documents that an interrupted transfer left behind.
            count = self.delete_stale_and_commit()?;
        }
        if count != written && self.spec.options.verify != Verify::None {
            let cause = format!(
                "{written} documents were written, but it has {count}; check for other writers, and for update \
                 processors that drop documents or ignore commits"
            );
            return Err(self.solr.error(Kind::Conflict, "replace", cause));
        }
        Ok(())
    }

    /// Returns the number of documents afterwards.
    fn delete_stale_and_commit(&mut self) -> Result<u64, Error> {
        // The spool finds repeated IDs in bounded memory. An ID is stale if the collection is the first to have it.
        let mut ids = SpoolWriter::new()?;
        let mut push = |id: String, is_stored: bool| {
            let header = Header { origin: String::new(), id: Some(id), is_untyped: false };
            ids.push(&Record { header, document: Json::Bool(is_stored) })
        };
        self.documents.for_each_written(self.schema, |batch| {
            batch.iter().try_for_each(|document| push(document.id.clone(), false))
        })?;
        self.solr.scan_ids(self.schema, |id| push(id, true))?;
        let mut stale = Vec::new();
        ids.finish()?.for_each(|Record { header, document }, occurrence| {
            stale.extend(header.id.filter(|_| occurrence == 0 && document == Json::Bool(true)));
            if stale.len() < MAX_BATCH_DOCUMENTS {
                Ok(())
            } else {
                self.solr.delete(&std::mem::take(&mut stale))
            }
        })?;
        self.solr.delete(&stale)?;
        self.solr.commit()?;
        self.solr.count()
    }

    /// Fetches each document and compares its stored fields.
    fn read_back(&mut self) -> Result<(), Error> {
        let Load { spec, solr, schema, .. } = *self;
        self.documents.for_each_written(schema, |batch| {
            let found = find(solr, schema, batch)?;
            batch.iter().try_for_each(|document| {
                match (found.get(&document.id), Json::parse(&document.source)) {
                    (Some(stored), Ok(sent)) if fit::is_stored(schema, &sent, stored) => Ok(()),
                    (stored, _) => Err(document.mismatch(spec, stored.is_some())),
                }
            })
        })
    }
}

/// Fetches the stored versions of documents, by ID.
fn find(solr: &Solr, schema: &Schema, documents: &[Checked]) -> Result<HashMap<String, Json>, Error> {
    let ids: Vec<&str> = documents.iter().map(|document| document.id.as_str()).collect();
    let found = solr.find(&ids)?.into_iter().filter_map(|object| Json::parse(&object.to_string()).ok());
    Ok(found.filter_map(|stored| Some((stored.get(&schema.unique_key)?.to_cell()?, stored))).collect())
}
