//! Loads documents into a Solr collection (`docs/design/row-transfers.md#solr`).
//!
//! ```text
//! spool ──> schema ──> check ──> write ──> delete stale ──> commit
//! ```
//! Documents are overwritten in place by ID, so an attempt can always be repeated.

use std::collections::HashMap;

use berth_connector::CheckpointUpdate;

use super::documents::{Checked, Documents, MAX_BATCH_DOCUMENTS};
use super::json::Json;
use crate::table::column::{self, Column};
use crate::table::rows::Rows;
use crate::table::{Count, Destination, Difference, Import, Layout, Lookup, ReadBack};

use super::builder::Builder;
use super::keys::Key;
use super::original::Original;
use super::spool::{Header, Record, SpoolWriter};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::{Options, RowsMode, Verify};
use crate::store::rows::search::solr::{Class, Field, Schema, Solr};

mod fields;
mod fit;
mod flatten;

/// Number of values that one search looks up. The server allows 1,024 clauses by default.
const LOOKUP_VALUES: usize = 1_000;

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
        let (shape, mut documents) = self.builder.spool(rows, import)?;
        if import.rows == RowsMode::Merge {
            self.check_key(&mut documents)?;
        }

        let Collection { spec, solr, schema, builder } = self;
        let original = Original::read(spec, &builder.columns)?;
        fields::extend(solr, schema, &spec.options, &original, &shape, documents.spool())?;

        let fields = fit::Fields { schema, options: &spec.options };
        documents.check(&fields, import)?.report(&import.report);
        import.ensure_exact()?;

        import.rejected.is_non_atomic = true;
        let written = documents.write(&fields, &spec.options, import, |batch| {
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
        documents.compare(&self.fields(), self.solr.count()?, import, |batch| {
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
            let values = document.members.iter().filter_map(|(_, raw)| Json::parse(raw.get()).ok());
            values.for_each(|value| value.visit_texts(visit));
            Ok(())
        })
    }
}

impl<'a> Collection<'a> {
    pub(super) fn open(spec: &'a TransferSpec) -> Result<Collection<'a>, Error> {
        let solr = Solr::open(spec, &spec.to)?;
        Ok(Collection { spec, schema: solr.schema()?, solr, builder: Builder::new(spec) })
    }

    fn fields(&self) -> fit::Fields<'_> {
        fit::Fields { schema: &self.schema, options: &self.spec.options }
    }

    /// Fails if a merge would add duplicates, because the IDs of the existing documents are not their keys.
    fn check_key(&self, documents: &mut Documents) -> Result<(), Error> {
        let Collection { solr, schema, builder, .. } = self;
        let names = &builder.key;
        // No document has a field that the schema lacks.
        let fields: Option<Vec<&Field>> = names.iter().map(|name| schema.field(name)).collect();
        let Some(fields) = fields else { return Ok(()) };
        if names.contains(&schema.unique_key) || solr.count()? == 0 {
            return Ok(());
        }

        let is_text = |field: &&Field| matches!(field.class, Class::String | Class::Text | Class::Other);
        let key = Key { names, are_text: fields.iter().map(is_text).collect() };
        let returned: Vec<&str> = names.iter().chain([&schema.unique_key]).map(String::as_str).collect();
        let is_rounded = |name: &str, part: &str, stored: &str| {
            schema.field(name).is_some_and(|field| fit::are_stored_alike(field, part, stored))
        };

        let mut has_read_all = false;
        key.in_batches(documents, &self.fields(), LOOKUP_VALUES / names.len().max(1), |batch| {
            let mut wanted = Vec::new();
            for ((name, field), values) in names.iter().zip(&fields).zip(&batch.values) {
                if field.is_searchable() && field.class != Class::Other && !values.is_empty() {
                    wanted.push((name.as_str(), values));
                }
            }

            // If no field of the key can be searched, all documents are compared, once.
            if wanted.is_empty() && std::mem::replace(&mut has_read_all, true) {
                return Ok(());
            }

            solr.find_by_values(schema, &wanted, &returned, |object| {
                let document = Json::parse(&object.to_string()).unwrap_or(Json::Null);
                let Some(id) = document.get(&schema.unique_key).and_then(Json::scalar) else { return Ok(()) };
                match key.find_conflict(batch, id, &document, is_rounded) {
                    Some(cause) => Err(solr.error(Kind::Invalid, "merge into", cause)),
                    None => Ok(()),
                }
            })
        })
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
        documents.for_each_accepted(&self.fields(), |batch| {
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
