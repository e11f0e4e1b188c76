//! Loads documents into a Solr collection (`docs/design/row-transfers.md#solr`).
//!
//! ```text
//! spool ──> schema ──> check ──> write ──> delete stale ──> commit
//! ```
//! Documents are overwritten in place by ID, so an attempt can always be repeated.

use std::collections::HashMap;

use berth_connector::CheckpointUpdate;

use super::documents::{Checked, Documents, MAX_BATCH_DOCUMENTS};
use super::json::{self, Json};
use crate::table::column::{self, Column};
use crate::table::rows::Rows;
use crate::table::{Count, Destination, Difference, Import, Layout, Lookup, ReadBack};

use super::builder::{Builder, SAMPLED_IDS};
use super::spool::{Header, Record, SpoolWriter};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::{Options, RowsMode, Verify};
use crate::store::rows::search::solr::{Class, Schema, Solr};

mod fields;
mod fit;
mod flatten;

pub(super) struct Collection<'a> {
    spec: &'a TransferSpec,
    solr: Solr,
    schema: Schema,
    builder: Builder<'a>,
}

impl Count for Collection<'_> {
    fn count(&mut self) -> Result<u64, Error> {
        self.solr.count()
    }
}

impl Destination for Collection<'_> {
    fn layout(&mut self) -> Result<Layout, Error> {
        Ok(Layout::Dynamic)
    }

    fn prepare(&mut self, wanted: &[Column], _: &Options) -> Result<Vec<Column>, Error> {
        self.builder.prepare(wanted, Some(&self.schema.unique_key), |name| {
            Some(match self.schema.field(name)?.class {
                Class::Boolean => column::Kind::Bool,
                Class::Int => column::Kind::Int(4),
                Class::Long => column::Kind::Int(8),
                Class::Float => column::Kind::Float(4),
                Class::Double => column::Kind::Float(8),
                Class::Date => column::Kind::DateTime(3),
                Class::String | Class::Text | Class::Other => column::Kind::Text(None),
            })
        })
    }

    /// If this fails after the check, the collection may have some of the rows. Nothing is deleted before all rows
    /// have been written.
    fn import(&mut self, rows: &mut Rows<'_>, import: &mut Import) -> Result<u64, Error> {
        if import.rows == RowsMode::Merge {
            self.check_key()?;
        }

        let Collection { spec, solr, schema, builder } = self;
        let (shape, mut documents) = builder.spool(rows, import)?;
        fields::extend(solr, schema, &spec.options.types, &shape, documents.spool())?;

        documents.check(schema, import)?.report(&import.report);
        import.ensure_exact()?;

        import.rejected.is_non_atomic = true;
        let written = documents.write(schema, &spec.options, import, |batch| {
            let sources: Vec<&str> = batch.iter().map(|document| document.source.as_str()).collect();
            solr.write(&sources)
        })?;
        import.ensure_exact()?;

        if import.rows == RowsMode::Replace {
            self.commit_replacement(&mut documents, written)?;
        } else {
            solr.commit()?;
        }
        Ok(written)
    }

    fn read_back(&mut self) -> ReadBack<'_> {
        ReadBack::Lookup(self)
    }

    /// Does nothing. Any client's commit publishes the documents, so the import does not withhold them.
    fn commit(&mut self, _: Option<CheckpointUpdate>) -> Result<(), Error> {
        Ok(())
    }
}

impl Lookup for Collection<'_> {
    fn compare(
        &mut self,
        rows: &mut Rows<'_>,
        import: &mut Import,
        ignored: &[String],
    ) -> Result<Difference, Error> {
        let (_, mut documents) = self.builder.spool(rows, import)?;
        documents.compare(&self.schema, self.solr.count()?, import, |batch| {
            let found = find(&self.solr, &self.schema, batch)?;
            let is_equal = |document: &Checked| {
                let mut sent = Json::parse(&document.source).ok()?;
                if let Json::Object(members) = &mut sent {
                    members.retain(|(name, _)| !ignored.contains(name));
                }
                let stored = found.get(&document.id)?;
                Some(fit::is_stored(&self.schema, &sent, stored))
            };
            Ok(batch.iter().map(is_equal).collect())
        })
    }

    fn visit_values(&mut self, field: &str, visit: &mut dyn FnMut(&str)) -> Result<(), Error> {
        self.solr.scan_field(&self.schema, field, |document| {
            json::visit_member(&document, field, visit);
            Ok(())
        })
    }
}

impl<'a> Collection<'a> {
    pub(super) fn open(spec: &'a TransferSpec) -> Result<Collection<'a>, Error> {
        let solr = Solr::open(spec, &spec.to)?;
        Ok(Collection { spec, schema: solr.schema()?, solr, builder: Builder::new(spec) })
    }

    /// Fails if a merge would add duplicates, because the IDs of the existing documents are not their keys.
    fn check_key(&self) -> Result<(), Error> {
        let Collection { solr, schema, builder, .. } = self;
        let mut fields: Vec<&str> = builder.key.iter().map(String::as_str).collect();
        // Other types can round a value, so that it differs from the ID that was made of it.
        let is_exact = |name: &&str| {
            let class = schema.field(name).map(|field| field.class);
            matches!(class, Some(Class::String | Class::Text | Class::Int | Class::Long))
        };
        if fields == [schema.unique_key.as_str()] || !fields.iter().all(is_exact) {
            return Ok(());
        }

        fields.push(&schema.unique_key);
        for object in solr.find_latest(schema, SAMPLED_IDS, &fields)? {
            let document = Json::parse(&object.to_string()).unwrap_or(Json::Null);
            let Some(id) = document.get(&schema.unique_key).and_then(Json::scalar) else { continue };
            if let Some(cause) = builder.find_id_conflict(id, &document) {
                return Err(solr.error(Kind::Invalid, "merge into", cause));
            }
        }
        Ok(())
    }

    /// Deletes the documents that are not in the source, commits, and checks the number of documents.
    fn commit_replacement(&self, documents: &mut Documents, written: u64) -> Result<(), Error> {
        self.spec.refuse_empty(written)?;

        let mut count = self.delete_stale_and_commit(documents)?;
        if count > written {
            // The commit has revealed documents that an interrupted transfer left behind.
            count = self.delete_stale_and_commit(documents)?;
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

    /// Deletes the documents that are not in the source, commits, and returns the number that remain.
    fn delete_stale_and_commit(&self, documents: &mut Documents) -> Result<u64, Error> {
        // The spool finds repeated IDs in bounded memory. The source's IDs go in first, so an ID whose first
        // occurrence comes from the collection is not in the source.
        let mut ids = SpoolWriter::new()?;
        let mut push = |id: String, is_stored: bool| {
            let header = Header { origin: String::new(), id: Some(id) };
            ids.push(&Record { header, document: Json::Bool(is_stored) })
        };
        documents.for_each_accepted(&self.schema, |batch| {
            batch.iter().try_for_each(|document| push(document.id.clone(), false))
        })?;
        self.solr.scan_ids(&self.schema, |id| push(id, true))?;

        let mut stale = Vec::new();
        ids.finish()?.for_each(|Record { header, document }, occurrence| {
            let is_only_in_index = occurrence == 0 && document == Json::Bool(true);
            if is_only_in_index {
                stale.extend(header.id);
            }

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
}

/// Fetches the stored versions of documents, by ID.
fn find(solr: &Solr, schema: &Schema, documents: &[Checked]) -> Result<HashMap<String, Json>, Error> {
    let ids: Vec<&str> = documents.iter().map(|document| document.id.as_str()).collect();

    let mut by_id = HashMap::new();
    for object in solr.find(&ids)? {
        let stored = Json::parse(&object.to_string())
            .map_err(|cause| solr.error(Kind::Rejected, "parse a document of", cause))?;
        let Some(key) = stored.get(&schema.unique_key) else { continue };
        if let Some(id) = key.to_cell() {
            by_id.insert(id, stored);
        }
    }
    Ok(by_id)
}
