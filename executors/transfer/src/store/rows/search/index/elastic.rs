//! Loads documents into Elasticsearch or OpenSearch (`docs/design/row-transfers.md#search-indexes`).
//!
//! A replacement fills a new index, which the commit gives the destination's name. A merge or an append writes in
//! place, under IDs that make it repeatable, and the commit only stores the checkpoints.
//!
//! Checkpoints record how far incremental loads have come, and are kept in the index's mapping. The row
//! loader calls `prepare`, `import`, and then `commit` or `rollback`. `import` has four steps:
//!
//! 1. Write all documents to a temporary file, and derive the field types that they need.
//! 2. Create the index if necessary, and add the missing fields to its mapping.
//! 3. Check every document against the resulting mapping, before any is sent.
//! 4. Write the documents with the bulk API.
//!
//! A *data stream* is a destination: the server's append-only series of indexes. A *source stream* is where
//! rows come from, such as a Kafka topic.

use std::collections::HashMap;
use std::rc::Rc;

use berth_connector::{CheckpointUpdate, Checkpoints};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::builder::Builder;
use super::documents::{Checked, Documents, Loss, Losses};
use super::fit::{self, Fields};
use super::json::Json;
use super::keys::{self, Key};
use super::mapping::{self, Dynamic, Wanted};
use super::original::Original;
use crate::error::{Error, Kind};
use crate::spec::options::{Options, RowsMode, Verify};
use crate::spec::{Connection, TransferSpec};
use crate::store::rows::search::elastic::{
    Bulk, Document, Hit, ID_FIELD, Index, Operation, Outcome, ROUTING_FIELD, Replacement, Search, State,
    Target,
};
use crate::table::checkpoint::{Entry as _, Position};
use crate::table::column::Column;
use crate::table::rows::{Row, Rows};
use crate::table::value::json::is_equivalent;
use crate::table::{Count, Destination, Difference, Import, KeyLookup, Layout, Lookup, ReadBack};

/// The field that every document of a data stream must have.
const TIMESTAMP: &str = "@timestamp";
/// Maximum number of documents that one search asks for.
const MAX_HITS: usize = 1_000;
/// Number of keys that one search looks up.
const LOOKUP_KEYS: usize = 2_000;
/// The same if the key has a date. The server makes a clause of each date, and may allow only 1,024.
const LOOKUP_DATES: usize = 100;
/// The least distance between the document versions of two merges. It leaves room for other programs' updates, each
/// of which adds 1.
const VERSION_STEP: u64 = 1_000_000;

pub(super) struct Elastic<'a> {
    spec: &'a TransferSpec,
    search: Rc<Search>,
    /// The name of the index, alias or data stream.
    name: &'a str,
    builder: Builder<'a>,
    original: Original,
    replacement: Option<Replacement<'a>>,
    /// The UUID of the index that a merge or an append has written to.
    written_uuid: Option<String>,
    /// The checkpoints that the load has started from, if it has read them.
    checkpoints: Option<Checkpoints>,
    /// The version of the documents that a merge of a source stream writes.
    version: Option<u64>,
    /// The index can return the fields of its documents.
    stores_documents: bool,
    /// Maximum number of documents that one search asks for.
    max_hits: usize,
}

impl Count for Elastic<'_> {
    fn count(&mut self) -> Result<u64, Error> {
        let name = self.written_name();
        self.search.refresh(&name)?;
        self.search.count(&name)
    }
}

impl Destination for Elastic<'_> {
    fn layout(&mut self) -> Result<Layout, Error> {
        let index = self.find_target()?.map(|target| target.index);
        self.stores_documents = index.as_ref().is_none_or(stores_documents);
        self.max_hits = index.as_ref().map_or(MAX_HITS, max_hits);
        Ok(Layout::Dynamic)
    }

    fn require_checkpoints(&mut self) -> Result<(), Error> {
        Ok(())
    }

    fn checkpoints(&mut self, _: Option<&str>) -> Result<Checkpoints, Error> {
        let stored = self.find_target()?.map(|target| target.state.checkpoints).unwrap_or_default();
        Ok(self.checkpoints.insert(stored).clone())
    }

    fn prepare(&mut self, wanted: &[Column], options: &Options) -> Result<Vec<Column>, Error> {
        let mut mappings = if options.casts.is_empty() { json!({}) } else { self.model()?.0.mappings };
        for (name, type_name) in &options.types {
            mappings["properties"][name] = json!({ "type": type_name });
        }

        self.original = Original::read(self.spec, wanted)?;
        self.builder.prepare(wanted, None, |name| fit::kind(&mappings["properties"][name]))
    }

    fn import(&mut self, rows: &mut Rows<'_>, import: &mut Import) -> Result<u64, Error> {
        let options = &self.spec.options;
        let (shape, mut documents) = self.builder.spool(rows, import)?;
        import.ensure_exact()?;

        let wanted = Wanted::new(&shape, &options.types)?;
        if options.data_stream && !documents.is_empty() && wanted.definition(TIMESTAMP).is_none() {
            let cause = format!("the rows have no `{TIMESTAMP}`; give a column this name with `rename`");
            return Err(self.search.error(Kind::Invalid, "write to", cause));
        }

        if import.rows == RowsMode::Replace {
            self.refuse_stale_aliases()?;
            let (mut model, state) = self.model()?;
            wanted.adapt(&mut model.mappings, &state);
            self.add_original(&mut model);
            self.replacement = Some(Replacement::create(Rc::clone(&self.search), self.name, model)?);
        } else if self.find_target()?.is_none() {
            self.create(&wanted)?;
        }

        let mut target = self.extend_mapping(&self.written_name(), &wanted, &mut documents)?;
        self.ensure_position(&target)?;
        self.refuse_changed_types(&target)?;
        self.take_over_stream(&mut target)?;
        self.written_uuid = target.index.setting("index.uuid").map(str::to_owned);

        let written = self.write(&target, &mut documents, import)?;
        if self.replacement.is_some() && options.verify != Verify::None {
            let count = self.count()?;
            if count != written {
                let cause = format!("{written} documents were written, but the new index has {count}");
                return Err(self.search.error(Kind::Rejected, "replace", cause));
            }
        }

        Ok(written)
    }

    fn read_back(&mut self) -> ReadBack<'_> {
        ReadBack::Lookup(self)
    }

    /// The documents of a data stream expire, and cannot be updated.
    fn as_key_lookup(&mut self) -> Option<&mut dyn KeyLookup> {
        if self.spec.options.data_stream || !self.stores_documents { None } else { Some(self) }
    }

    fn commit(&mut self, checkpoints: Option<CheckpointUpdate>) -> Result<(), Error> {
        if let Some(replacement) = &self.replacement {
            return replacement.publish();
        }

        let mut current = self.search.existing_target(self.name)?;
        let current_uuid = current.index.setting("index.uuid");
        let has_new_index = self.written_uuid.is_some() && current_uuid != self.written_uuid.as_deref();
        // A data stream gets a new index whenever it rolls over.
        if has_new_index && !self.spec.options.data_stream {
            return Err(self.search.error(Kind::Conflict, "write to", "it was replaced during the transfer"));
        }

        let Some(CheckpointUpdate { previous, next }) = checkpoints else { return Ok(()) };
        self.ensure_position(&current)?;

        // Loads from other sources may have committed in the meantime. To keep their entries, apply only the
        // difference between `previous` and `next`: first the removals, then the new and changed entries.
        let stored = &mut current.state.checkpoints;
        stored.retain(|name, _| next.contains_key(name) || !previous.contains_key(name));
        stored.extend(next.into_iter().filter(|(name, value)| previous.get(name) != Some(value)));
        self.store_state(&current)
    }

    fn rollback(&mut self) -> Result<(), Error> {
        let Some(replacement) = self.replacement.take() else { return Ok(()) };
        replacement.discard()
    }
}

impl Lookup for Elastic<'_> {
    fn compare(
        &mut self,
        rows: &mut Rows<'_>,
        import: &mut Import,
        ignored: &[String],
    ) -> Result<Difference, Error> {
        let count = self.count()?;
        let name = self.written_name();
        let index = self.search.existing_target(&name)?.index;
        let (_, mut documents) = self.builder.spool(rows, import)?;
        let fields = Fields::new(&index, &self.builder.columns, &self.original);
        documents.compare(&fields, count, import, |batch| {
            let hits = fetch_stored(&self.search, &name, &Vec::from_iter(batch))?;
            Ok(batch
                .iter()
                .map(|document| Some(matches(hits.get(&document.id)?, document, ignored)))
                .collect())
        })
    }

    fn visit_values(&mut self, field: &str, visit: &mut dyn FnMut(&str)) -> Result<(), Error> {
        if !self.stores_documents {
            return Ok(());
        }

        self.search.refresh(self.name)?;
        let all = json!({ "match_all": {} });
        self.search.scan(self.name, &all, &[field.to_owned()], self.max_hits, |hit| {
            let value = if field == ID_FIELD {
                Some(Json::String(hit.id))
            } else {
                parse_source(&hit).get(field).cloned()
            };
            value.iter().for_each(|value| value.visit_texts(visit));
            Ok(())
        })
    }
}

impl KeyLookup for Elastic<'_> {
    fn find_by_key(&mut self, key: &[Column], keys: &[Row], column: &Column) -> Result<Vec<Row>, Error> {
        let ids: Vec<String> = self.builder.ids(key, keys).into_iter().flatten().collect();
        let names: Vec<&str> = key.iter().chain([column]).map(|column| column.name.as_str()).collect();

        let row = |hit: &Hit| {
            let document = parse_source(hit);
            let cell = |name: &&str| {
                if *name == ID_FIELD { Some(hit.id.clone()) } else { document.get(name)?.to_cell() }
            };
            names.iter().map(cell).collect()
        };

        let mut rows = Vec::new();
        for ids in ids.chunks(self.max_hits) {
            rows.extend(self.search.find_fields(self.name, ids, &names)?.iter().map(row));
        }
        Ok(rows)
    }
}

impl<'a> Elastic<'a> {
    pub(super) fn open(spec: &'a TransferSpec) -> Result<Elastic<'a>, Error> {
        let (connection, name) = Connection::of_location(&spec.dir, &spec.to)?;
        let search = Rc::new(Search::new(&spec.to, &connection, &spec.options)?);
        search.check_name(name)?;

        Ok(Elastic {
            spec,
            search,
            name,
            builder: Builder::new(spec),
            original: Original::default(),
            replacement: None,
            written_uuid: None,
            checkpoints: None,
            version: None,
            stores_documents: true,
            max_hits: MAX_HITS,
        })
    }

    /// Returns the name under which the documents of this load are written and read.
    fn written_name(&self) -> String {
        self.replacement.as_ref().map_or_else(|| self.name.to_owned(), Replacement::write_alias)
    }

    /// Returns the destination if it exists, and checks that it is of the kind that the spec expects.
    fn find_target(&self) -> Result<Option<Target>, Error> {
        let Some(target) = self.search.target(self.name)? else { return Ok(None) };
        let cause = match (&target.index.data_stream, self.spec.options.data_stream) {
            (Some(_), false) => "it is a data stream; set `data_stream`",
            (None, true) => "it is not a data stream; remove `data_stream`",
            _ => return Ok(Some(target)),
        };

        Err(self.search.error(Kind::Invalid, "write to", cause))
    }

    /// Returns the definition that the destination has, or would get from templates.
    fn model(&self) -> Result<(Index, State), Error> {
        Ok(match self.find_target()? {
            // The other aliases of the old index move to its replacement only if it is deleted.
            Some(Target { index, state, .. }) => (Index { aliases: Map::new(), ..index }, state),
            None => (self.search.template_for(self.name)?.unwrap_or_default(), State::default()),
        })
    }

    /// Fails if another transfer has moved the source stream's position since this one read it, or has taken
    /// the stream over.
    fn ensure_position(&self, target: &Target) -> Result<(), Error> {
        let Some(source_stream) = &self.builder.stream else { return Ok(()) };
        let Some(read) = &self.checkpoints else { return Ok(()) };

        let name = format!("{}{source_stream}", Position::PREFIX);
        let is_latest = self.version.is_none_or(|own| target.state.versions.get(source_stream) == Some(&own));
        if is_latest && read.get(&name) == target.state.checkpoints.get(&name) {
            return Ok(());
        }

        let cause = "another transfer has loaded the same stream; run them one after the other";
        Err(self.search.error(Kind::Conflict, "write to", cause))
    }

    /// Chooses a document version above those of all earlier merges of source streams. It is a fencing token: an
    /// earlier merge that is still running can neither overwrite this one's documents nor commit.
    fn take_over_stream(&mut self, target: &mut Target) -> Result<(), Error> {
        let Some(source_stream) = &self.builder.stream else { return Ok(()) };
        if self.spec.options.rows != RowsMode::Merge || self.spec.options.data_stream {
            return Ok(());
        }

        // The clock exceeds the versions of documents that the state does not know of.
        let versions = &mut target.state.versions;
        let highest = versions.values().copied().max().unwrap_or(0);
        let version =
            highest.saturating_add(VERSION_STEP).max(Timestamp::now().as_microsecond().unsigned_abs());
        versions.insert(source_stream.clone(), version);

        self.version = Some(version);
        self.store_state(target)
    }

    /// Gives the definition of a new index what the fields of the original depend on.
    fn add_original(&self, model: &mut Index) {
        self.original.add_settings_to(&mut model.settings);
        if !self.original.runtime.is_empty() && model.mappings["runtime"].is_null() {
            model.mappings["runtime"] = json!(self.original.runtime);
        }
    }

    fn create(&self, wanted: &Wanted<'_>) -> Result<(), Error> {
        if !self.spec.options.data_stream {
            let mut model = Index { mappings: json!({}), ..Index::default() };
            self.add_original(&mut model);
            let definition = json!({ "settings": model.settings, "mappings": model.mappings });
            return self.search.create_index(self.name, &definition);
        }

        let has_nanos = wanted.definition(TIMESTAMP).is_some_and(|field| field["type"] == "date_nanos");
        let timestamp_type = if has_nanos { "date_nanos" } else { "date" };
        self.search.create_data_stream(self.name, &json!({ "type": timestamp_type }))?;
        self.find_target().map(drop)
    }

    /// Defines the fields that `name` lacks, records the key, and returns the result.
    fn extend_mapping(
        &self,
        name: &str,
        wanted: &Wanted<'_>,
        documents: &mut Documents,
    ) -> Result<Target, Error> {
        let before = self.search.existing_target(name)?;
        self.check_key(&before, documents)?;

        let with_copies = self.copy_fields(name, &before)?;
        let current = with_copies.as_ref().unwrap_or(&before);
        let additions = wanted.additions(&current.index.mappings);
        if !additions.is_empty() {
            self.search.update_mapping(current, &additions)?;
        }

        let mut after = self.search.existing_target(name)?;
        after.state = wanted.record(&before, &after);
        if self.spec.options.rows == RowsMode::Merge || (after.state.key.is_none() && self.is_first_writer())
        {
            after.state.key = Some(self.builder.key.clone());
        }
        if after.state != before.state {
            self.store_state(&after)?;
        }

        Ok(after)
    }

    /// Defines the fields of the original that `name` lacks. Returns the result, if there were any.
    fn copy_fields(&self, name: &str, target: &Target) -> Result<Option<Target>, Error> {
        let missing =
            mapping::missing_definitions(&self.original.properties, &target.index.mappings, Dynamic::Add);
        if missing.is_empty() {
            return Ok(None);
        }

        self.search.update_mapping(target, &missing).map_err(|error| {
            let remedy =
                "if it cannot have a field of the source, define that first, or name it in `types` or `drop`";
            Error { message: format!("{}; {remedy}", error.message), ..error }
        })?;
        self.search.existing_target(name).map(Some)
    }

    /// Returns `true` if the index is known to have no documents yet. An append needs no permission to count them.
    fn is_first_writer(&self) -> bool {
        let count = || self.search.refresh(self.name).and_then(|()| self.search.count(self.name));
        self.replacement.is_some() || self.spec.options.data_stream || count().is_ok_and(|count| count == 0)
    }

    /// Writes `target.state`, which includes the checkpoints, to the mapping's `_meta`. Adds no fields.
    fn store_state(&self, target: &Target) -> Result<(), Error> {
        self.search.update_mapping(target, &Map::new())
    }

    /// Fails if a merge would add duplicates instead of replacing documents, because those are not where their keys
    /// lead.
    fn check_key(&self, target: &Target, documents: &mut Documents) -> Result<(), Error> {
        if self.spec.options.rows != RowsMode::Merge {
            return Ok(());
        }

        self.search.refresh(self.name)?;
        if self.search.count(self.name)? == 0 {
            return Ok(());
        }

        let Target { index, state, .. } = target;
        let names = &self.builder.key;
        if let Some(stored) = state.key.as_ref().filter(|stored| *stored != names) {
            let origin = if stored.is_empty() {
                "no key".to_owned()
            } else {
                format!("the key `{}`", stored.join(","))
            };
            let cause = format!("it was loaded with {origin}, not `{}`; {}", names.join(","), keys::REMEDY);
            return Err(self.search.error(Kind::Invalid, "merge into", cause));
        }

        // A pipeline may have changed the keys of the documents that earlier transfers wrote.
        let may_have_changed_keys = state.key.is_some() && pipelines(index).next().is_some();
        // A dynamic mapping has every field that some document has.
        let properties = &index.mappings["properties"];
        let is_dynamic = Dynamic::Add.within(&index.mappings) != Dynamic::Ignore;
        let is_unused = |name: &String| {
            name == ID_FIELD || (is_dynamic && !name.contains('.') && properties.get(name).is_none())
        };
        let compares_keys = stores_documents(index) && !may_have_changed_keys && !names.iter().any(is_unused);

        let key = Key { names, are_text: names.iter().map(|name| fit::is_text(&properties[name])).collect() };
        let has_date = names.iter().any(|name| mapping::type_of(&properties[name]).starts_with("date"));
        let size = if has_date { LOOKUP_DATES } else { LOOKUP_KEYS };
        let fields = Fields::new(index, &self.builder.columns, &self.original);

        let mut has_read_all = false;
        key.in_batches(documents, &fields, size, |batch| {
            self.check_routing(index, batch)?;
            if !compares_keys {
                return Ok(());
            }

            // If no field of the key can be searched, all documents are compared, once.
            let filters = key_filters(names, properties, batch);
            if filters.is_empty() && std::mem::replace(&mut has_read_all, true) {
                return Ok(());
            }

            let query =
                json!({ "bool": { "filter": filters, "must_not": { "ids": { "values": batch.ids } } } });
            self.search.scan(self.name, &query, names, max_hits(index), |hit| {
                match key.find_conflict(batch, &hit.id, &parse_source(&hit), |_, _, _| false) {
                    Some(cause) => Err(self.search.error(Kind::Invalid, "merge into", cause)),
                    None => Ok(()),
                }
            })
        })
    }

    /// Fails if a document with the ID of a row may be in another shard. An ID is unique only within a shard.
    fn check_routing(&self, index: &Index, batch: &keys::Batch) -> Result<(), Error> {
        if index.setting("index.number_of_shards") == Some("1") {
            return Ok(());
        }

        let filters = json!([{ "ids": { "values": batch.ids } }, { "exists": { "field": ROUTING_FIELD } }]);
        let query = json!({ "bool": { "filter": filters } });
        self.search.scan(
            self.name,
            &query,
            &self.builder.key,
            max_hits(index),
            |Hit { id, routing, .. }| {
                if routing.is_none_or(|routing| routing == id) {
                    return Ok(());
                }

                let cause = "has custom routing, so its row could be added a second time";
                let cause = format!("its document `{id:.60}` {cause}; {}", keys::REMEDY);
                Err(self.search.error(Kind::Invalid, "merge into", cause))
            },
        )
    }

    /// Fails if an alias would keep serving the old documents after a replacement.
    fn refuse_stale_aliases(&self) -> Result<(), Error> {
        let Some(Target { index, .. }) = self.find_target()? else { return Ok(()) };
        let Some(alias) = Replacement::aliases_left_behind(&index, self.name).pop() else { return Ok(()) };
        let cause = format!(
            "the alias `{alias}` would stay with the old documents in `{0}`; replace `{0}` itself, which moves all \
             its aliases, or remove that one first",
            index.name
        );
        Err(self.search.error(Kind::Rejected, "replace", cause))
    }

    /// Fails if a transfer has given a field another type than it has in the index that the documents come from.
    fn refuse_changed_types(&self, target: &Target) -> Result<(), Error> {
        if self.original.types.is_empty() {
            return Ok(());
        }

        let copy = self.search.field_types(&self.written_name())?;
        let change = mapping::changed_type(&self.original.types, &copy, &target.state, &self.spec.options);
        let Some(change) = change else { return Ok(()) };
        let remedy =
            "create the index with the source's mapping first, or name the field in `types` or `drop`";
        Err(self.search.error(Kind::Rejected, "write to", format!("{change}; {remedy}")))
    }

    /// Checks and writes the documents, makes them searchable, and returns their number.
    fn write(&self, target: &Target, documents: &mut Documents, import: &mut Import) -> Result<u64, Error> {
        let Elastic { search, builder, .. } = self;
        let options = &self.spec.options;
        let fields = Fields::new(&target.index, &builder.columns, &self.original);
        let losses = documents.check(&fields, import)?;
        losses.report(&import.report);
        self.note_limits(&target.index)?;
        import.ensure_exact()?;

        let name = self.written_name();
        search.delete(&name, &builder.deleted_ids(&import.deletions)?, self.version)?;

        // An append normally must not overwrite a document. The exception is a source such as Kafka, whose
        // IDs are positions: a killed attempt may have written the same record with fewer columns, which
        // would look like a conflict. An Elasticsearch data stream accepts only `Create`.
        let ids_are_positions = builder.stream.is_some() && options.id.is_none();
        let overwrites = import.rows != RowsMode::Append || ids_are_positions;
        let operation = if overwrites && !options.data_stream { Operation::Index } else { Operation::Create };
        let bulk = Bulk {
            target: &name,
            operation,
            requires_alias: self.replacement.is_some(),
            version: self.version,
        };
        let writer = Writer { search, bulk, has_rolled_over: target.has_rolled_over };
        if writer.has_rolled_over {
            search.refresh(&name)?;
        }

        import.rejected.is_non_atomic = self.replacement.is_none();
        let written = documents.write(&fields, options, import, |batch| writer.write(batch))?;
        search.refresh(&name)?;

        // The bulk response does not say which values the server left out of the index. Read the documents
        // back to find out, skipping the fields whose losses were reported above.
        if ignores_malformed_values(&target.index) {
            let mut ignored = Losses::default();
            documents.for_each_accepted(&fields, |batch| {
                let hits = fetch_stored(search, &name, &Vec::from_iter(batch))?;
                let paths = hits.into_values().flat_map(|hit| hit.ignored);
                for path in paths.filter(|path| !losses.has_field(path)) {
                    ignored.add(Loss { path, reason: "stored, but ignored as malformed" });
                }
                Ok(())
            })?;
            ignored.report(&import.report);
        }
        Ok(written)
    }

    /// Reports the features of an index that change documents in ways that cannot be counted.
    fn note_limits(&self, index: &Index) -> Result<(), Error> {
        let TransferSpec { to, report, .. } = self.spec;
        for pipeline in pipelines(index) {
            report.notice_unless_exact(format!(
                "the ingest pipeline `{pipeline}` of {to} may change the documents"
            ))?;
        }

        let source = &index.mappings["_source"];
        let has_patterns = |key: &str| source[key].as_array().is_some_and(|list| !list.is_empty());
        let is_filtered = has_patterns("includes") || has_patterns("excludes");
        if !stores_documents(index) || is_filtered {
            report.notice_unless_exact(format!(
                "the `_source` mapping of {to} does not store whole documents"
            ))?;
        }
        Ok(())
    }
}

/// Returns a filter for each field of a key that can be searched. Together they match at least the batch's keys.
fn key_filters(names: &[String], properties: &Value, batch: &keys::Batch) -> Vec<Value> {
    let mut filters = Vec::new();
    for (name, values) in names.iter().zip(&batch.values) {
        if let Some(path) = fit::term_path(name, &properties[name], values) {
            filters.push(json!({ "terms": { path: values } }));
        }
    }
    filters
}

fn stores_documents(index: &Index) -> bool {
    index.mappings["_source"]["enabled"] != false
}

/// Returns the ingest pipelines that process the documents of an index.
fn pipelines(index: &Index) -> impl Iterator<Item = &str> {
    let pipelines = ["index.default_pipeline", "index.final_pipeline"].map(|name| index.setting(name));
    pipelines.into_iter().flatten().filter(|pipeline| *pipeline != "_none")
}

/// Returns the stored fields of a document, or null if there are none.
fn parse_source(hit: &Hit) -> Json {
    hit.source.as_ref().and_then(|source| Json::parse(source.get()).ok()).unwrap_or(Json::Null)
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
            fetch_stored(search, bulk.target, &Vec::from_iter(batch))?
        } else {
            HashMap::new()
        };

        let new: Vec<&Checked> =
            batch.iter().filter(|document| !existing.contains_key(&document.id)).collect();
        let documents: Vec<Document<'_>> =
            new.iter().map(|Checked { id, source, .. }| Document { id, source }).collect();
        let outcomes = search.write(bulk, &documents)?;

        // Fetch the documents whose IDs were taken, to compare their content.
        let conflicts = new.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Outcome::Exists);
        let conflicts: Vec<&Checked> = conflicts.map(|(document, _)| *document).collect();
        let mut outcomes: HashMap<&str, Outcome> =
            documents.iter().map(|document| document.id).zip(outcomes).collect();
        if !conflicts.is_empty() {
            search.refresh(bulk.target)?;
            existing.extend(fetch_stored(search, bulk.target, &conflicts)?);
        }

        // Without a key, the ID is a hash of the content, so an existing document needs no comparison.
        let outcome = |document: &Checked| match existing.get(&document.id) {
            Some(hit) if !document.has_key || matches(hit, document, &[]) => Outcome::Written,
            _ => outcomes.remove(document.id.as_str()).unwrap_or(Outcome::Exists),
        };
        Ok(batch.iter().map(outcome).collect())
    }
}

/// Fetches the stored versions of documents, by ID.
fn fetch_stored(search: &Search, name: &str, documents: &[&Checked]) -> Result<HashMap<String, Hit>, Error> {
    let ids: Vec<&str> = documents.iter().map(|document| document.id.as_str()).collect();
    Ok(search.find(name, &ids)?.into_iter().map(|hit| (hit.id.clone(), hit)).collect())
}

/// Returns `true` if the stored document equals the new one, apart from the `ignored` fields.
fn matches(hit: &Hit, document: &Checked, ignored: &[String]) -> bool {
    let Some(stored) = &hit.source else { return false };
    if ignored.is_empty() {
        return is_equivalent(stored.get(), &document.source);
    }

    let compared = |text: &str| {
        let Ok(Json::Object(mut members)) = Json::parse(text) else { return text.to_owned() };
        members.retain(|(name, _)| !ignored.contains(name));
        Json::Object(members).to_string()
    };
    is_equivalent(&compared(stored.get()), &compared(&document.source))
}

/// Returns the number of documents to ask an index for in one search.
fn max_hits(index: &Index) -> usize {
    let window = index.setting("index.max_result_window").and_then(|limit| limit.parse().ok());
    window.unwrap_or(MAX_HITS).clamp(1, MAX_HITS)
}
