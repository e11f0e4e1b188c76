//! Loads the rows of a table or of files into Elasticsearch or OpenSearch (ADR 70), or into Solr (ADR 90).
//!
//! ```text
//! source ──> spool ──> mapping ──> check ──> write ──> verify ──> publish
//! ```
//! An index has no transactions, so the whole source is read and checked before the first document is written.

use std::collections::BTreeMap;

use berth_transfer_spec::Store;
use jiff::Timestamp;
use serde_json::{Map, json};

use super::table_copy::load::refuse_empty;
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::options::RowsMode;
use crate::spec::{Connection, TransferSpec};
use crate::store::search::{Bulk, Index, Operation, Replacement, Search, State, Target};
use documents::Documents;
use load::Load;
use mapping::Wanted;
use rejects::Rejects;
use source::Contents;

mod documents;
mod fit;
mod json;
mod load;
mod mapping;
mod rejects;
mod shape;
mod solr;
mod source;
mod spool;
mod transform;

/// Number of runs whose appends an index remembers.
const MAX_RECEIPTS: usize = 100;
/// The field that every document of a data stream must have.
const TIMESTAMP: &str = "@timestamp";

/// Returns `true` if the destination is a search index.
pub(crate) fn applies_to(spec: &TransferSpec) -> bool {
    Store::of(&spec.to).is_some_and(Store::is_index)
}

/// Indexes the rows.
///
/// # Errors
/// If this fails with `rows: replace`, an Elasticsearch or OpenSearch index is unchanged. Otherwise the destination
/// may have some of the rows, and another attempt of the same run adds only the others.
pub(crate) fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    if Store::of(&spec.to) == Some(Store::Solr) {
        return solr::copy(spec);
    }
    let (search, name) = connect(spec)?;
    let destination = Destination { spec, search: &search, name, receipt: spec.receipt() };

    let state = destination.find()?.map(|target| target.state).unwrap_or_default();
    if destination.receipt.as_ref().is_some_and(|receipt| state.receipts.contains(receipt)) {
        return Ok(Summary { rows: Some(0), is_repeated: true, ..Summary::default() });
    }
    let watermarks = if destination.has_lost_documents(&state)? { BTreeMap::new() } else { state.watermarks };
    let mut rejects = Rejects::new(spec);
    let (contents, spool) = source::read(spec, &watermarks, None, &mut rejects)?;
    let mut load = Load::new(spec, &search, Documents::new(spec, spool, rejects, destination.id_scope()));
    if spec.options.rows == RowsMode::Replace {
        destination.replace(&contents, &mut load)?;
    } else {
        destination.update(&contents, &mut load, &watermarks)?;
    }
    Ok(Summary { files: contents.files, bytes: contents.bytes, ..load.summary() })
}

/// Returns the destination's server, and its name there.
fn connect(spec: &TransferSpec) -> Result<(Search, &str), Error> {
    let (connection, name) = Connection::of_location(&spec.dir, &spec.to)?;
    let search = Search::new(&spec.to, &connection, &spec.options)?;
    search.check_name(name)?;
    Ok((search, name))
}

/// Returns the positions of streams that the destination stores, by their IDs.
pub(crate) fn positions(spec: &TransferSpec) -> Result<BTreeMap<String, String>, Error> {
    let (search, name) = connect(spec)?;
    Ok(search.target(name)?.map(|target| target.state.positions).unwrap_or_default())
}

/// Counts the destination's documents.
pub(crate) fn count(spec: &TransferSpec) -> Result<u64, Error> {
    let (search, name) = connect(spec)?;
    search.refresh(name)?;
    search.count(name)
}

struct Destination<'a> {
    spec: &'a TransferSpec,
    search: &'a Search,
    /// The name of the index, alias or data stream.
    name: &'a str,
    /// Identifies the run, if it appends.
    receipt: Option<String>,
}

impl Destination<'_> {
    /// Returns the destination if it exists, and checks that it is of the kind that the spec expects.
    fn find(&self) -> Result<Option<Target>, Error> {
        let Some(target) = self.search.target(self.name)? else { return Ok(None) };
        let cause = match (&target.index.data_stream, self.spec.options.data_stream) {
            (Some(_), false) => "it is a data stream; set `data_stream`",
            (None, true) => "it is not a data stream; remove `data_stream`",
            _ => return Ok(Some(target)),
        };
        Err(self.search.error(Kind::Invalid, "write to", cause))
    }

    /// Returns `true` if documents were deleted since the last incremental load. They may be those of any source.
    fn has_lost_documents(&self, state: &State) -> Result<bool, Error> {
        if self.spec.options.newer_by.is_none() || state.documents == 0 {
            return Ok(false);
        }
        self.search.refresh(self.name)?;
        Ok(self.search.count(self.name)? < state.documents)
    }

    /// Returns the text that keeps the IDs of appended rows without a key apart from those of other runs.
    fn id_scope(&self) -> String {
        match &self.receipt {
            Some(receipt) => receipt.clone(),
            None if self.spec.options.rows == RowsMode::Append => {
                format!("{}/{}", Timestamp::now(), std::process::id())
            }
            None => String::new(),
        }
    }

    /// Fills a new index and gives it the destination's name.
    fn replace(&self, contents: &Contents, load: &mut Load<'_>) -> Result<(), Error> {
        refuse_empty(self.spec, contents.rows)?;
        let wanted = Wanted::new(&contents.shape, &self.spec.options.types)?;
        let (mut model, state) = match self.find()? {
            // Its other aliases move only if it is deleted.
            Some(Target { index, state, .. }) => (Index { aliases: Map::new(), ..index }, state),
            None => (self.search.template_for(self.name)?.unwrap_or_default(), State::default()),
        };
        wanted.adapt(&mut model.mappings, &state);
        let replacement = Replacement::create(self.search, self.name, model)?;
        let alias = replacement.write_alias();
        let mut fill = || {
            let target = self.extend_mapping(&alias, &wanted, &contents.key)?;
            let bulk = Bulk { target: &alias, operation: Operation::Index, requires_alias: true };
            load.run(&target, bulk, contents.rows)?;
            load.verify_count(&alias)?;
            refuse_empty(self.spec, load.written())?;
            self.spec.report.ensure_exact()?;
            replacement.publish()
        };
        // If the server cannot be reached for this either, the next attempt deletes the index.
        fill().inspect_err(|_| drop(replacement.discard()))
    }

    /// Merges or appends the rows, and then records the watermark and the receipt. `valid` are the watermarks
    /// that could be trusted before the load.
    fn update(
        &self,
        contents: &Contents,
        load: &mut Load<'_>,
        valid: &BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let options = &self.spec.options;
        let wanted = Wanted::new(&contents.shape, &options.types)?;
        if options.data_stream && contents.rows > 0 && wanted.definition(TIMESTAMP).is_none() {
            let cause = format!("the rows have no `{TIMESTAMP}`; give a column this name with `rename`");
            return Err(self.search.error(Kind::Invalid, "write to", cause));
        }
        if self.find()?.is_none() {
            self.create(&wanted)?;
        }
        let target = self.extend_mapping(self.name, &wanted, &contents.key)?;
        self.ensure_position(&target.state)?;
        self.search.delete(self.name, &contents.deleted_ids)?;
        // A stream's record may have been written by a batch that was killed, and that had fewer columns.
        let is_keyed = options.rows == RowsMode::Merge || self.spec.batch.is_some() && options.id.is_none();
        let replaces_documents = is_keyed && !options.data_stream;
        let operation = if replaces_documents { Operation::Index } else { Operation::Create };
        load.run(&target, Bulk { target: self.name, operation, requires_alias: false }, contents.rows)?;
        self.spec.report.ensure_exact()?;

        let mut current = self.search.existing_target(self.name)?;
        if !options.data_stream && current.index.setting("index.uuid") != target.index.setting("index.uuid") {
            return Err(self.search.error(Kind::Conflict, "write to", "it was replaced during the transfer"));
        }
        if contents.watermark.is_none() && self.receipt.is_none() && self.spec.batch.is_none() {
            return Ok(());
        }
        let state = &mut current.state;
        self.ensure_position(state)?;
        state
            .positions
            .extend(self.spec.batch.iter().map(|batch| (batch.id.clone(), batch.end().to_owned())));
        if let Some((load_id, watermark)) = contents.watermark.clone() {
            state.watermarks.retain(|other, _| valid.contains_key(other));
            // The next load must read rejected rows again. An empty watermark makes it read all rows.
            if load.summary().rejected_rows == 0 || watermark.is_empty() {
                state.watermarks.insert(load_id, watermark);
            }
            state.documents = if options.data_stream { 0 } else { self.search.count(self.name)? };
        }
        state.receipts.extend(self.receipt.clone());
        state.receipts.drain(..state.receipts.len().saturating_sub(MAX_RECEIPTS));
        self.search.update_mapping(&current, &Map::new())
    }

    /// Fails if another transfer has moved the stream's position since this one read it.
    fn ensure_position(&self, state: &State) -> Result<(), Error> {
        self.spec
            .batch
            .iter()
            .try_for_each(|batch| batch.ensure_start(self.spec, state.positions.get(&batch.id)))
    }

    fn create(&self, wanted: &Wanted<'_>) -> Result<(), Error> {
        if !self.spec.options.data_stream {
            return self.search.create_index(self.name, &json!({}));
        }
        let has_nanos = wanted.definition(TIMESTAMP).is_some_and(|field| field["type"] == "date_nanos");
        self.search.create_data_stream(
            self.name,
            &json!({ "type": if has_nanos { "date_nanos" } else { "date" } }),
        )?;
        self.find().map(drop)
    }

    /// Defines the fields that `name` lacks, records the key, and returns the result.
    fn extend_mapping(&self, name: &str, wanted: &Wanted<'_>, key: &[String]) -> Result<Target, Error> {
        let before = self.search.existing_target(name)?;
        self.check_key(&before, key)?;
        let additions = wanted.additions(&before.index.mappings);
        if !additions.is_empty() {
            self.search.update_mapping(&before, &additions)?;
        }
        let mut after = self.search.existing_target(name)?;
        after.state = wanted.record(&before, &after);
        if after.state.key.is_none() || self.spec.options.rows == RowsMode::Merge {
            after.state.key = Some(key.to_vec());
        }
        if after.state != before.state {
            self.search.update_mapping(&after, &Map::new())?;
        }
        Ok(after)
    }

    /// Fails if a merge would not find the documents that it must replace, because their IDs have another origin.
    fn check_key(&self, target: &Target, key: &[String]) -> Result<(), Error> {
        let is_merge = self.spec.options.rows == RowsMode::Merge;
        let Some(stored) = target.state.key.as_ref().filter(|stored| is_merge && *stored != key) else {
            return Ok(());
        };
        self.search.refresh(self.name)?;
        if self.search.count(self.name)? == 0 {
            return Ok(());
        }
        let origin =
            if stored.is_empty() { "no key".to_owned() } else { format!("the key `{}`", stored.join(",")) };
        let cause = format!(
            "it was loaded with {origin}, not `{}`; load it once with `rows: replace`",
            key.join(",")
        );
        Err(self.search.error(Kind::Invalid, "merge into", cause))
    }
}
