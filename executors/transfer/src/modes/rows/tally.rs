//! Adds up the [checksum](crate::table::checksum) of the rows that an incremental load writes, and of the versions of
//! those rows that the destination has.

use std::collections::HashMap;

use super::incremental::SourceKey;
use super::load::Load;
use crate::error::Error;
use crate::table::checksum::Terms;
use crate::table::column::{Column, Kind};
use crate::table::rows::{self, Row};
use crate::table::{Deletions, KeyLookup, value};

/// Maximum size of the rows whose keys are looked up at once.
const BATCH_BYTES: usize = 8 << 20;
/// Number of written rows that are read back, to see whether the destination keeps their `newer_by` values.
const SAMPLE_ROWS: usize = 100;

/// The values of a row that matter here: its key at the destination, its `newer_by` value, and the values in the source
/// that the key is derived from. Only the latter can be hashed by the source, because a key may be masked or converted.
#[derive(Debug)]
pub(super) struct Versions {
    pub(super) terms: Terms,
    key: Vec<Column>,
    value: Column,
    /// Where `key` and `value` are in a converted row.
    indexes: Vec<usize>,
    source_key: SourceKey,
}

/// What the destination has of the rows that a load reads.
#[derive(Default)]
pub(super) struct Stored {
    pub(super) checksum: u64,
    /// The highest `newer_by` number among the rows that it lacks, or has with another one.
    pub(super) newest_change: Option<i128>,
}

impl Versions {
    /// Returns `None` unless the destination gets the `newer_by` column with the source's own values.
    pub(super) fn new(load: &mut Load<'_>) -> Option<Versions> {
        let options = &load.spec.options;
        let newer_by = options.newer_by.as_deref()?;
        let source_columns = load.source.input.columns();
        let pairs = || load.mapping.written_pairs().enumerate();

        let name = options.transforms.name_after(newer_by)?;
        let (value_index, (from, value)) = pairs().find(|(_, (from, _))| from.name == name)?;
        let source = source_columns.iter().find(|column| column.name == newer_by)?.clone();
        let is_changed = options.transforms.rewritten().any(|rewritten| rewritten == newer_by)
            || options.cast(&value.name).or(options.cast(&from.name)).is_some();
        // Stores disagree about the decimal digits of a single-precision number.
        if is_changed || source.kind == Kind::Float(4) {
            return None;
        }

        let mut key = Vec::new();
        let mut indexes = Vec::new();
        let mut source_indexes = Vec::new();
        for (index, (from, to)) in pairs().filter(|(_, (_, to))| to.key_position.is_some()) {
            key.push(to.clone());
            indexes.push(index);
            let source_index = load.source.transformer.source_of(&from.name);
            source_indexes.extend(source_index.filter(|index| *index < source_columns.len()));
        }
        if key.is_empty() {
            return None;
        }
        indexes.push(value_index);

        let hashed = source_indexes.iter().map(|index| source_columns[*index].clone()).collect();
        let source_key = SourceKey::new(source_indexes);
        load.source.window.as_mut()?.source_key = source_key.clone();
        Some(Versions {
            terms: Terms { key: hashed, value: source },
            key,
            value: value.clone(),
            indexes,
            source_key,
        })
    }

    /// Reads the source, and looks its rows up at the destination. `position` parses a `newer_by` value.
    ///
    /// This includes the rows that a load rejects, because the destination may have an earlier version of them.
    pub(super) fn find_stored(
        &self,
        load: &mut Load<'_>,
        destination: &mut dyn KeyLookup,
        position: fn(&str) -> Option<i128>,
    ) -> Result<Stored, Error> {
        let mut stored = Stored::default();
        let Load { source, mapping, .. } = load;
        source.with_good_and_bad_rows(|next| {
            let mut next_version =
                || Ok(next()?.map(|row| self.version(mapping.convert_only(&row, &self.indexes))));
            loop {
                let batch = rows::next_batch(&mut next_version, Deletions::STATEMENT_KEYS, BATCH_BYTES)?;
                if batch.is_empty() {
                    return Ok(());
                }

                for (version, found) in batch.iter().zip(self.find(destination, &batch)?) {
                    stored.checksum = stored.checksum.wrapping_add(found.unwrap_or_default());
                    if found != Some(self.term(version)) {
                        let changed = version[self.key.len()].as_deref().and_then(position);
                        stored.newest_change = stored.newest_change.max(changed);
                    }
                }
            }
        })?;
        Ok(stored)
    }

    /// Returns `false` if the destination lacks some of the rows that were just written, or has other values for them.
    pub(super) fn are_kept(&self, tally: &Tally, destination: &mut dyn KeyLookup) -> Result<bool, Error> {
        let found = self.find(destination, &tally.sample)?;
        Ok(tally.sample.iter().zip(found).all(|(version, found)| found == Some(self.term(version))))
    }

    /// Returns, for each version, the term of the destination's row with its key.
    fn find(&self, destination: &mut dyn KeyLookup, versions: &[Row]) -> Result<Vec<Option<u64>>, Error> {
        let keys = versions.iter().map(|version| version[..self.key.len()].to_vec());
        let keys: Vec<Row> = keys.filter(|key| key.iter().all(Option::is_some)).collect();
        let found = if keys.is_empty() {
            Vec::new()
        } else {
            destination.find_by_key(&self.key, &keys, &self.value)?
        };

        let found: HashMap<Row, &Row> =
            found.iter().map(|stored| (self.canonical_key(stored), stored)).collect();
        let term = |version: &Row| {
            let stored = found.get(&self.canonical_key(version))?;
            Some(self.term_with(version, stored))
        };
        Ok(versions.iter().map(term).collect())
    }

    /// Returns the key in a form that does not depend on how the destination spells its values.
    fn canonical_key(&self, version: &Row) -> Row {
        let canonical = |(column, text): (&Column, &Option<String>)| {
            Some(value::canonical(column, text.as_deref()?).into())
        };
        self.key.iter().zip(version).map(canonical).collect()
    }

    /// Completes the converted key and value of the row that was read last.
    fn version(&self, mut converted: Row) -> Row {
        converted.extend(self.source_key.take());
        converted
    }

    fn term(&self, version: &Row) -> u64 {
        self.term_with(version, version)
    }

    /// Returns the term that a version would have with the `newer_by` value of `other`.
    fn term_with(&self, version: &Row, other: &Row) -> u64 {
        let key = version[self.indexes.len()..].iter().map(Option::as_deref);
        self.terms.compute(key, other[self.key.len()].as_deref())
    }
}

/// The rows that a load has written.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) checksum: u64,
    /// The versions of the first rows.
    sample: Vec<Row>,
}

impl Tally {
    /// Adds a converted row.
    pub(super) fn add(&mut self, versions: &Versions, row: &Row) {
        let version = versions.version(versions.indexes.iter().map(|index| row[*index].clone()).collect());
        self.checksum = self.checksum.wrapping_add(versions.term(&version));
        if self.sample.len() < SAMPLE_ROWS {
            self.sample.push(version);
        }
    }
}
