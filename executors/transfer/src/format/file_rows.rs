//! Presents CSV and JSON files as one table.
//!
//! A load calls `open` to find the columns, `infer` if it has to choose their types, and then `next` for each
//! row. The columns of CSV files come from the first header. JSON objects may omit fields, so `open` reads
//! JSON files in full. `infer` takes another pass over all files.
//!
//! Each distinct field name gets a *slot*, which is its position in a row. Two kinds of slot are special:
//!
//! - A *partition* column comes from a directory's name: `day=2026-01-31/a.csv` adds `day` to each row.
//! - An *annotation* such as `id@odata.type` names the type that `id` has in Azure Table Storage. It is
//!   removed from the row unless the destination has a use for it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::vec;

use berth_transfer_spec::Store;

use super::csv::MAX_FIELDS;
use super::edm::{self, EdmType};
use super::infer::Inference;
use super::json::nulls::{self, UnusedFields};
use super::json::{self, Object};
use super::{Format, ReadOptions, Record, RecordReader, cqlsh, hive, html, names};
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::spec::options::Options;
use crate::store::rows::search::elastic::ID_FIELD;
use crate::store::{Entry, Source};
use crate::table::column::{self, Column, Field, Kind};
use crate::table::rows::{Origin, Row};
use crate::task::{progress, shutdown};

const EMPTY_AS_NULL: &str = "an empty string became NULL, because the column does not hold text";
const NULL_AS_JSON: &str =
    "`null` throughout a file stands for NULL, but became JSON's null in a NOT NULL column";
const NESTED_AS_STRING: &str = "an object or array became a string, because the destination has no such type";

/// The rows of several files, in the common row format.
pub(crate) struct FileRows<'a> {
    source: &'a dyn Source,
    entries: Vec<Entry>,
    /// Number of entries that the current pass has started.
    started: usize,
    options: ReadOptions,
    /// The column names for a CSV file without a header.
    default_names: Vec<String>,
    /// The columns of the first CSV file, which all others must have too.
    csv_names: Vec<String>,
    layout: Layout,
    current: Option<RecordReader<'a>>,
    /// For each field of the current CSV file, its index in the layout.
    csv_indexes: Vec<usize>,
    /// The indexes of the fields that are `null` throughout a JSON file, by its path.
    unused: HashMap<String, BTreeSet<usize>>,
}

impl<'a> FileRows<'a> {
    /// Finds the columns of the files. `expected` are the destination's columns, under their names in the
    /// source. Their types decide how JSON values and empty strings are read. If the destination
    /// `ignores_case`, the files may spell them differently.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or has an invalid header.
    pub(crate) fn open(
        spec: &TransferSpec,
        source: &'a dyn Source,
        entries: Vec<Entry>,
        expected: &[Column],
        ignores_case: bool,
    ) -> Result<FileRows<'a>, Error> {
        let partition_keys = partition_keys(spec, &entries);
        let writable = expected.iter().filter(|column| {
            !column.is_computed() && !partition_keys.contains(&column.name) && !is_index(spec)
        });

        let mut files = FileRows {
            source,
            entries: Vec::new(),
            started: 0,
            options: ReadOptions::new(spec),
            default_names: writable.map(|column| column.name.clone()).collect(),
            csv_names: Vec::new(),
            layout: Layout::new(spec),
            current: None,
            csv_indexes: Vec::new(),
            unused: HashMap::new(),
        };

        for entry in &entries {
            files.find_columns(entry)?;
        }
        if files.layout.has_json && !files.csv_names.is_empty() && files.layout.keeps_json {
            let cause = "it has both CSV and JSON files; select one format with `include`";
            return Err(Error::invalid(format!("cannot read {}: {cause}", spec.from)));
        }

        // Files without any record get the columns that the destination or the spec expects.
        if files.layout.slots.is_empty() {
            files.default_names.iter().for_each(|name| files.layout.add(name));
        }
        if files.layout.slots.is_empty() && is_index(spec) {
            named_fields(spec).iter().for_each(|name| files.layout.add(name));
        }

        files.layout.first_partition = files.layout.slots.len();
        partition_keys.iter().for_each(|name| files.layout.add(name));

        files.layout.fit_names(spec, expected);
        files.layout.resolve(spec, expected, ignores_case);
        files.entries = entries;
        Ok(files)
    }

    /// Returns the names of the columns.
    pub(crate) fn names(&self) -> Vec<String> {
        self.layout.slots.iter().filter_map(|slot| slot.output.clone()).collect()
    }

    /// Returns the columns. They are untyped text, except for the JSON fields that a store of documents receives.
    pub(crate) fn columns(&self) -> Vec<Column> {
        let Layout { keeps_json, has_json, key, .. } = self.layout;
        let column = |slot: &Slot| {
            let is_json = keeps_json && has_json && slot.column.kind == Kind::Json;
            Some(Column {
                kind: if is_json { Kind::Json } else { Kind::Text(None) },
                key_position: (key == Some(&slot.column.name)).then_some(0),
                field: has_json.then_some(Field::Present),
                ..Column::text(slot.output.as_ref()?)
            })
        };
        self.layout.slots.iter().filter_map(column).collect()
    }

    pub(crate) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(crate) fn has_json(&self) -> bool {
        self.layout.has_json
    }

    /// Starts another pass over the files.
    pub(crate) fn rewind(&mut self) {
        self.started = 0;
        self.current = None;
        self.layout.altered.clear();
    }

    /// Sets `origin` to the row that was read last.
    pub(crate) fn locate(&self, origin: &Origin) {
        if let Some(file) = &self.current {
            origin.set(&self.entries[self.started - 1].path, file.line());
        }
    }

    /// Reads all files, and gives each column that the destination does not define the narrowest type that holds its
    /// values. Returns these types, by column.
    pub(crate) fn infer(&mut self, spec: &TransferSpec) -> Result<Vec<Option<Kind>>, Error> {
        let slots = &self.layout.slots;
        if slots.iter().all(|slot| slot.is_typed) {
            return Ok(Vec::new());
        }

        let fields = self.observe_values()?;
        let columns = self.layout.slots.iter_mut().zip(fields).filter(|(slot, _)| slot.output.is_some());
        Ok(columns.map(|(slot, field)| slot.adopt_type(spec, &field)).collect())
    }

    /// Reads all files, and returns what their values show about the type of each slot.
    fn observe_values(&mut self) -> Result<Vec<Inference>, Error> {
        let slot_count = self.layout.slots.len();
        let mut fields = vec![Inference::new(slot_count); slot_count];

        while self.start_next()? {
            for (index, text) in &self.layout.partition {
                if *index >= self.layout.first_partition {
                    fields[*index].add_csv(text, true);
                }
            }

            let Some(file) = &mut self.current else { continue };
            while let Some(record) = file.next()? {
                if shutdown::is_requested() {
                    return Err(Error::stopped());
                }

                match record {
                    Record::Values(values) => {
                        for (position, (index, value)) in self.csv_indexes.iter().zip(values).enumerate() {
                            // Some programs quote every field, including those without a value.
                            if let Some(text) = value.filter(|text| !text.is_empty()) {
                                fields[*index].add_csv(&text, file.is_quoted(position));
                            }
                        }
                    }
                    Record::Object(object) => {
                        for (name, value) in &object.members {
                            if let Some(&index) = self.layout.indexes.get(name) {
                                fields[index].add_json(value);
                            }
                        }
                    }
                    Record::Malformed { .. } => {}
                }
            }
        }
        Ok(fields)
    }

    /// Reads the next row, or `None` at the end. A malformed record is passed to `reject`, as a row whose first
    /// value is its text, with an error that names the file and line. It is skipped if `reject` succeeds.
    pub(crate) fn next(
        &mut self,
        reject: &mut dyn FnMut(&Row, Error) -> Result<(), Error>,
    ) -> Result<Option<Row>, Error> {
        loop {
            let Some(file) = &mut self.current else {
                if !self.start_next()? {
                    self.layout.report(&self.options);
                    return Ok(None);
                }
                continue;
            };
            let (text, error) = match file.next()? {
                None => {
                    self.current = None;
                    continue;
                }
                Some(Record::Values(values)) => {
                    return Ok(Some(self.layout.csv_row(values, &self.csv_indexes)));
                }
                Some(Record::Object(object)) => match self.layout.json_row(&object) {
                    Ok(row) => return Ok(Some(row)),
                    Err(reason) => (object.to_string(), file.error(reason)),
                },
                Some(Record::Malformed { text, error }) => (text, error),
            };

            let mut row = vec![Some(text)];
            row.resize(self.names().len().max(1), None);
            reject(&row, error)?;
        }
    }

    fn open_file(&self, entry: &Entry) -> Result<Option<RecordReader<'a>>, Error> {
        let mut file = RecordReader::open_entry(self.source, entry, &self.options)?;
        if let Some(file) = &mut file {
            file.set_default_names(self.default_names.iter().cloned());
        }
        Ok(file)
    }

    /// Adds a file's columns to the layout.
    fn find_columns(&mut self, entry: &Entry) -> Result<(), Error> {
        if self.options.extract.is_some() {
            html::FIELDS.iter().for_each(|name| self.layout.add_json(name));
            return Ok(());
        }

        // The first CSV file decides the columns of all others.
        if !self.csv_names.is_empty() && Format::of(&entry.path).is_some_and(|format| !format.is_json()) {
            return Ok(());
        }

        let Some(mut file) = self.open_file(entry)? else { return Ok(()) };
        if file.is_json() {
            return self.find_json_fields(entry, &mut file);
        }

        if self.csv_names.is_empty() {
            self.csv_names = file.names().to_vec();
            file.names().iter().for_each(|name| self.layout.add(name));
        }
        Ok(())
    }

    /// Adds the fields of all objects in a JSON file to the layout, and records those that are always `null`.
    fn find_json_fields(&mut self, entry: &Entry, file: &mut RecordReader<'a>) -> Result<(), Error> {
        let mut unused = UnusedFields::default();
        while let Some(record) = file.next()? {
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }

            let Record::Object(object) = record else { continue };
            unused.observe(&object);
            object.members.iter().for_each(|(name, _)| self.layout.add_json(name));
            if self.layout.slots.len() > MAX_FIELDS {
                return Err(file.error(format!("the objects have more than {MAX_FIELDS} different fields")));
            }
        }

        let indexes: BTreeSet<usize> =
            unused.into_names().iter().map(|name| self.layout.indexes[name]).collect();
        if !indexes.is_empty() && !self.layout.keeps_null {
            self.unused.insert(entry.path.clone(), indexes);
        }
        Ok(())
    }

    /// Makes the next file the current one, unless it has no rows. Returns `false` after the last file.
    fn start_next(&mut self) -> Result<bool, Error> {
        let Some(entry) = self.entries.get(self.started) else { return Ok(false) };
        self.started += 1;
        self.current = self.open_file(entry)?;
        self.layout.unused = self.unused.get(&entry.path).cloned().unwrap_or_default();

        // Take the partition values from this file's path. If the files have a field of the same name, the
        // path is ignored for CSV, but serves as a default for JSON objects that omit the field.
        let Layout { indexes, first_partition, partition, has_json, .. } = &mut self.layout;
        let values =
            hive::partitions(&entry.path).filter_map(|(name, value)| Some((*indexes.get(&name)?, value?)));
        *partition = values.filter(|(index, _)| *has_json || index >= first_partition).collect();

        let Some(file) = &self.current else { return Ok(true) };
        if file.is_json() {
            return Ok(true);
        }

        // All CSV files must have the same columns, but their order may differ.
        let names = file.names();
        if names.len() != self.csv_names.len() || !names.iter().all(|name| self.csv_names.contains(name)) {
            let own = names.join(", ");
            let others = self.csv_names.join(", ");
            return Err(
                file.error(format!("the file has the columns {own}, but the first file has {others}"))
            );
        }

        self.csv_indexes = names.iter().map(|name| self.layout.indexes[name]).collect();
        Ok(true)
    }
}

/// The fields of all files, and how they become a row.
#[derive(Default)]
struct Layout {
    slots: Vec<Slot>,
    /// The position of each field in `slots`, by its name in the files.
    indexes: HashMap<String, usize>,
    /// The destination is Azure Table Storage, where each value has its own type.
    keeps_types: bool,
    /// The slots from this index on take their values from the names of directories.
    first_partition: usize,
    /// The values that the current file's directories provide, each with the index of its slot.
    partition: Vec<(usize, String)>,
    /// The field that identifies a row.
    key: Option<&'static str>,
    /// The destination is a search index or has a connector, and receives JSON values as JSON.
    keeps_json: bool,
    /// The destination is a search index, whose own fields decide what an empty string becomes.
    keeps_empty: bool,
    /// The destination stores documents, in which `null` always differs from a missing field.
    keeps_null: bool,
    /// The slots that are `null` throughout the current file.
    unused: BTreeSet<usize>,
    /// The meanings of `null` that the log has stated, by slot.
    logged_nulls: BTreeSet<(usize, &'static str)>,
    has_json: bool,
    /// The text for NULL, if the files are from `cqlsh`.
    cqlsh_null: Option<String>,
    /// Number of converted values, by slot and reason.
    altered: BTreeMap<(usize, &'static str), u64>,
}

/// One field of the files.
struct Slot {
    /// The field's name, and its type at the destination.
    column: Column,
    /// The name of the column in the row. `None` for an annotation that the destination has no use for.
    output: Option<String>,
    /// The index of the field's type annotation.
    annotation: Option<usize>,
    /// The destination or a transformation decides the type.
    is_typed: bool,
}

impl Slot {
    /// Takes the type that was inferred from the field's values. Returns `None` if the type was decided otherwise.
    fn adopt_type(&mut self, spec: &TransferSpec, field: &Inference) -> Option<Kind> {
        if self.is_typed {
            return None;
        }

        self.column.kind = match field.kind() {
            // An annotation says that the JSON type is not the value's type.
            _ if self.annotation.is_some() => Kind::Text(None),
            // Create the column without a fixed precision, because the files of a later load may have more
            // digits.
            Kind::Decimal(_) if Store::of(&spec.to).is_some_and(Store::is_sql) => Kind::Decimal(None),
            // PostgreSQL's `numeric` covers the range of a double.
            Kind::Float(_) if Store::of(&spec.to) == Some(Store::Postgres) => Kind::Decimal(None),
            kind => kind,
        };

        // These warnings go to the log instead of the report, so they do not fail an `exact` transfer. The
        // first is not for a search index, which may already have a type for the field.
        let name = self.column.name.escape_debug();
        if !is_index(spec)
            && let Some(obstacle) = field.obstacle()
        {
            progress::warn(&format!("column `{name}` becomes text, because {obstacle}"));
        }
        if field.drops_plus_signs() && self.column.kind.is_number() {
            progress::warn(&format!(
                "column `{name}` is read as numbers, which drops each `+`; to store text, set `types` (`--type`)"
            ));
        }
        Some(self.column.kind)
    }
}

impl Layout {
    fn new(spec: &TransferSpec) -> Layout {
        let keeps_types = Store::of(&spec.to) == Some(Store::AzureTable);
        let csv = &spec.options.csv;
        let cqlsh_null = csv.is_cqlsh.then(|| csv.null.clone().unwrap_or_default());
        let keeps_json = is_index(spec) || Store::of(&spec.to).is_some_and(Store::has_connector);
        let indexes_pages = spec.options.extract.is_some() && is_index(spec);
        let key = indexes_pages.then_some(html::KEY);
        let keeps_null = is_index(spec) || matches!(Store::of(&spec.to), Some(Store::Mongodb | Store::Kafka));
        Layout {
            keeps_types,
            keeps_json,
            keeps_null,
            keeps_empty: is_index(spec),
            key,
            cqlsh_null,
            ..Layout::default()
        }
    }

    fn add(&mut self, name: &str) {
        if !self.indexes.contains_key(name) {
            self.indexes.insert(name.to_owned(), self.slots.len());
            self.slots.push(Slot {
                column: Column::text(name),
                output: Some(name.to_owned()),
                annotation: None,
                is_typed: false,
            });
        }
    }

    /// Adds a JSON field. For Azure Table Storage, it also adds the field's annotation: rows hold only text,
    /// so that is how a JSON value's type reaches the destination.
    fn add_json(&mut self, name: &str) {
        self.add(name);
        self.has_json = true;
        if self.keeps_types && edm::annotated(name).is_none() {
            self.add(&edm::annotation(name));
        }
    }

    /// Gives the fields names that the destination allows, unless the spec renames or drops them.
    fn fit_names(&mut self, spec: &TransferSpec, expected: &[Column]) {
        let Some(store) = Store::of(&spec.to) else { return };
        let is_written = |name: &str| {
            spec.options.transforms.name_after(name) == Some(name) && edm::annotated(name).is_none()
        };

        let written = self.slots.iter_mut().filter(|slot| is_written(&slot.column.name));
        names::fit(written.filter_map(|slot| slot.output.as_mut()).collect(), store, expected, &spec.report);
    }

    /// Looks up the destination's types, and attaches the annotations to their fields.
    fn resolve(&mut self, spec: &TransferSpec, expected: &[Column], ignores_case: bool) {
        let transforms = &spec.options.transforms;
        for index in 0..self.slots.len() {
            let name = self.slots[index].output.clone().unwrap_or_default();
            let is_rewritten = transforms.rewritten().any(|rewritten| rewritten == name);

            // A search index has no columns that could decide the type.
            let known = if is_index(spec) { None } else { column::find(expected, &name, ignores_case) };
            self.slots[index].is_typed = known.is_some() || is_rewritten;
            if let Some(known) = known {
                self.slots[index].column = known.clone();
            } else if self.keeps_json && self.has_json && !is_rewritten && index < self.first_partition {
                self.slots[index].column.kind = Kind::Json;
            }

            let Some((field, &field_index)) =
                edm::annotated(&name).and_then(|field| self.indexes.get_key_value(field))
            else {
                continue;
            };
            self.slots[field_index].annotation = Some(index);
            if known.is_none() && !is_index(spec) {
                // The spec's transformations name only the field, so apply them to its annotation here:
                // rename it along with the field, and remove it if the field is dropped or masked.
                let is_kept =
                    self.keeps_types && !transforms.drop.contains(field) && !transforms.mask.contains(field);
                let renamed =
                    transforms.rename.iter().find(|(old, _)| old == field).map_or(field, |(_, new)| new);
                self.slots[index].output = is_kept.then(|| edm::annotation(renamed));
            }
        }
    }

    /// Converts a CSV record to a row. `indexes` has the slot of each value.
    fn csv_row(&mut self, values: Row, indexes: &[usize]) -> Row {
        let mut row = vec![None; self.slots.len()];
        for (index, value) in indexes.iter().zip(values) {
            row[*index] = value;
        }

        for (index, slot) in self.slots.iter().enumerate() {
            let is_annotated = || slot.annotation.is_some_and(|annotation| row[annotation].is_some());
            let holds_empty = self.keeps_empty || can_be_empty(slot.column.kind);
            if row[index].as_deref() == Some("") && !holds_empty && !is_annotated() {
                row[index] = None;
                *self.altered.entry((index, EMPTY_AS_NULL)).or_default() += 1;
            }

            if let Some(null) = &self.cqlsh_null
                && let Some(value) = &mut row[index]
                && let Some(converted) = cqlsh::convert(value, slot.column.kind, null)
            {
                *value = converted;
            }
        }
        self.finish(row)
    }

    /// Converts a JSON object to a row, or returns the reason why the record is invalid.
    fn json_row(&mut self, object: &Object) -> Result<Row, String> {
        let mut row = vec![None; self.slots.len()];
        let mut implied = Vec::new();
        for (name, value) in &object.members {
            let changed = || format!("the field `{name}` was added during the transfer; run it again");
            let index = *self.indexes.get(name).ok_or_else(changed)?;
            let slot = &self.slots[index];
            row[index] = json::read_value(&slot.column, value)?;

            if let Some(annotation) = slot.annotation
                && self.keeps_types
                && row[index].is_some()
            {
                let edm_type = EdmType::of_json(value.get()).unwrap_or_else(|| {
                    *self.altered.entry((index, NESTED_AS_STRING)).or_default() += 1;
                    EdmType::String
                });
                implied.push((annotation, implied_type(edm_type, &slot.column)));
            }

            if slot.column.kind == Kind::Json && value.get() == nulls::NULL && !self.keeps_null {
                row[index] = self.read_null(index);
            }
        }

        // Fill in the implied types last, so that an explicit annotation in the object takes precedence.
        for (annotation, edm_type) in implied {
            row[annotation].get_or_insert_with(|| edm_type.name().to_owned());
        }
        Ok(self.finish(row))
    }

    /// Decides whether a `null` in a JSON column is the database's NULL (`None`) or the JSON value `null`.
    ///
    /// It is NULL only if the field is `null` in every object of the file, which is how exports write a
    /// column without values. That rule can surprise users, so the choice is logged.
    fn read_null(&mut self, index: usize) -> Option<String> {
        let slot = &self.slots[index];
        let is_unused = self.unused.contains(&index);
        if is_unused && slot.column.is_required {
            *self.altered.entry((index, NULL_AS_JSON)).or_default() += 1;
            return Some(nulls::NULL.to_owned());
        }

        let (value, meaning) = if is_unused {
            (None, "NULL, because every object of the file has it")
        } else {
            (Some(nulls::NULL.to_owned()), "JSON's null; for NULL, omit the field")
        };

        // For a destination that receives JSON, every new field has the JSON kind here, whatever type its
        // column will get. The message could then be wrong, so it is limited to columns with a known type.
        let is_json_column = slot.is_typed || !self.keeps_json;
        if is_json_column && self.logged_nulls.insert((index, meaning)) {
            progress::warn(&format!(
                "`null` in column `{}` becomes {meaning}",
                slot.column.name.escape_debug()
            ));
        }
        value
    }

    /// Adds the partition's values, decodes those that are annotated as binary, and removes needless annotations.
    fn finish(&self, mut row: Row) -> Row {
        for (index, value) in &self.partition {
            let column = &self.slots[*index].column;
            row[*index].get_or_insert_with(|| match column.kind {
                Kind::Json => serde_json::json!(value).to_string(),
                _ => hive::unpadded(value, column).to_owned(),
            });
        }

        for (index, slot) in self.slots.iter().enumerate() {
            let Some(annotation) = slot.annotation else { continue };
            if row[annotation].as_deref() == Some(EdmType::Binary.name()) {
                row[index] = row[index].take().map(|text| edm::from_base64(&text).unwrap_or(text));
            }
        }

        // `retain` visits the values in order, so each meets its own slot.
        let mut slots = self.slots.iter();
        row.retain(|_| slots.next().is_some_and(|slot| slot.output.is_some()));
        row
    }

    fn report(&self, options: &ReadOptions) {
        for ((index, reason), count) in &self.altered {
            let subject = format!("{count} values of `{}`", self.slots[*index].column.name);
            options.report.altered_many(*count, subject, reason);
        }
    }
}

/// Returns the columns that directories such as `day=2026-01-31/` add, except for those that the spec adds itself.
fn partition_keys(spec: &TransferSpec, entries: &[Entry]) -> BTreeSet<String> {
    if spec.options.extract.is_some() {
        return BTreeSet::new();
    }

    let in_paths = entries.iter().flat_map(|entry| hive::partitions(&entry.path)).map(|(name, _)| name);
    let is_added = |name: &String| spec.options.transforms.add.iter().any(|(added, _)| added == name);
    in_paths.filter(|name| !is_added(name)).collect()
}

fn is_index(spec: &TransferSpec) -> bool {
    Store::of(&spec.to).is_some_and(Store::is_index)
}

/// Returns the fields that the spec expects. They stand in for the columns of a source without any record.
fn named_fields(spec: &TransferSpec) -> Vec<&str> {
    let Options { transforms, types, casts, .. } = &spec.options;
    let mut names = spec.options.id_fields().unwrap_or(vec![ID_FIELD]);
    names.extend(types.iter().map(|(name, _)| name.as_str()));
    names.extend(casts.iter().map(|(name, _)| name.as_str()));
    names.extend(transforms.rename.iter().map(|(old, _)| old.as_str()));
    names.extend(transforms.lookups.iter().map(|lookup| lookup.by.as_str()));
    names.extend(transforms.drop.iter().map(String::as_str));
    names.extend(transforms.rewritten());

    names.retain(|name| !transforms.produces(name));
    names
}

/// Returns `true` if the empty string can be a value of this kind.
fn can_be_empty(kind: Kind) -> bool {
    matches!(kind, Kind::Text(_) | Kind::Char(_) | Kind::Bytes | Kind::Native)
}

/// Returns the type to store for a JSON value without an annotation. `own` is the type that its syntax
/// suggests.
///
/// JSON cannot show that `5` is a 64-bit integer, or that a string is a time. In such cases, the value gets
/// the type that the property has in the table's `existing` entities.
fn implied_type(own: EdmType, existing: &Column) -> EdmType {
    match (own, EdmType::of_column(existing)) {
        (EdmType::Int32, Some(wider @ (EdmType::Int64 | EdmType::Double))) => wider,
        (EdmType::String, Some(encoded @ (EdmType::DateTime | EdmType::Guid))) => encoded,
        _ => own,
    }
}
