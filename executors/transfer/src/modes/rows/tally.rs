//! Adds up the [checksum](crate::table::checksum) of the rows that an incremental load writes, and of the versions of
//! those rows that the destination has.

use std::collections::HashSet;

use super::load::Load;
use super::transform;
use crate::error::Error;
use crate::table::checksum::Terms;
use crate::table::column::{self, Column, Kind};
use crate::table::rows::{self, Row};
use crate::table::{Deletions, KeyLookup};

/// Maximum size of the rows whose keys are looked up at once.
const BATCH_BYTES: usize = 8 << 20;
/// Number of written rows that are read back, to see whether the destination keeps their `newer_by` values.
const SAMPLE_ROWS: usize = 100;

/// The values of a row that matter here: its key at the destination, followed by its `newer_by` value.
#[derive(Debug)]
pub(super) struct Versions {
    pub(super) terms: Terms,
    key: Vec<Column>,
    value: Column,
    /// Where `key` and `value` are in a converted row.
    indexes: Vec<usize>,
    /// Where the key columns of `terms` are in `key`.
    hashed: Vec<usize>,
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
    pub(super) fn new(load: &Load<'_>) -> Option<Versions> {
        let options = &load.spec.options;
        let source_columns = load.source.input.columns();
        let unchanged_source = |from: &Column, to: &Column| {
            let name = transform::original(&options.transforms, &from.name);
            let is_changed = options.transforms.name_after(name) != Some(from.name.as_str())
                || options.transforms.rewritten().any(|rewritten| rewritten == name)
                || options.cast(&to.name).or(options.cast(&from.name)).is_some();
            if is_changed { None } else { column::find(&source_columns, name, false).cloned() }
        };

        let mut key = Vec::new();
        let mut indexes = Vec::new();
        let mut hashed = Vec::new();
        let mut hashed_columns = Vec::new();
        let mut newer_by = None;
        for (index, (from, to)) in load.mapping.written_pairs().enumerate() {
            let source = unchanged_source(from, to);
            if let Some(source) = &source
                && options.newer_by.as_ref() == Some(&source.name)
            {
                newer_by = Some((index, source.clone(), to.clone()));
            }
            if to.key_position.is_none() {
                continue;
            }

            if let Some(source) = source
                && has_portable_text(source.kind, to.kind)
            {
                hashed.push(key.len());
                hashed_columns.push(source);
            }
            key.push(to.clone());
            indexes.push(index);
        }

        // Stores disagree about the decimal digits of a single-precision number.
        let (index, source, value) = newer_by?;
        if key.is_empty() || source.kind == Kind::Float(4) {
            return None;
        }

        indexes.push(index);
        Some(Versions { terms: Terms { key: hashed_columns, value: source }, key, value, indexes, hashed })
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
            let mut next_version = || Ok(next()?.map(|row| mapping.convert_only(&row, &self.indexes)));
            loop {
                let batch = rows::next_batch(&mut next_version, Deletions::STATEMENT_KEYS, BATCH_BYTES)?;
                if batch.is_empty() {
                    return Ok(());
                }

                let found = self.find(destination, &batch)?;
                stored.checksum = found.iter().fold(stored.checksum, |sum, term| sum.wrapping_add(*term));

                let found: HashSet<u64> = found.into_iter().collect();
                for version in batch.iter().filter(|version| !found.contains(&self.term(version))) {
                    let changed = version[self.key.len()].as_deref().and_then(position);
                    stored.newest_change = stored.newest_change.max(changed);
                }
            }
        })?;
        Ok(stored)
    }

    /// Returns `false` if the destination lacks some of the rows that were just written, or has other values for them.
    pub(super) fn are_kept(&self, tally: &Tally, destination: &mut dyn KeyLookup) -> Result<bool, Error> {
        let found = self.find(destination, &tally.sample)?;
        Ok(tally.sample.iter().all(|version| found.contains(&self.term(version))))
    }

    /// Returns the terms of the destination's rows that have the keys of these versions.
    fn find(&self, destination: &mut dyn KeyLookup, versions: &[Row]) -> Result<Vec<u64>, Error> {
        let keys = versions.iter().map(|version| version[..self.key.len()].to_vec());
        let keys: Vec<Row> = keys.filter(|key| key.iter().all(Option::is_some)).collect();
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        let found = destination.find_by_key(&self.key, &keys, &self.value)?;
        Ok(found.iter().map(|version| self.term(version)).collect())
    }

    fn select(&self, row: &Row) -> Row {
        self.indexes.iter().map(|index| row[*index].clone()).collect()
    }

    fn term(&self, version: &Row) -> u64 {
        let key = self.hashed.iter().map(|index| version[*index].as_deref());
        self.terms.compute(key, version[self.key.len()].as_deref())
    }
}

/// Returns `true` if a key has the same text in both stores.
fn has_portable_text(from: Kind, to: Kind) -> bool {
    matches!(
        (from, to),
        (Kind::Int(_), Kind::Int(_))
            | (Kind::Uuid, Kind::Uuid)
            | (Kind::Int(_) | Kind::Uuid | Kind::Text(_), Kind::Text(_))
    )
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
        let version = versions.select(row);
        self.checksum = self.checksum.wrapping_add(versions.term(&version));
        if self.sample.len() < SAMPLE_ROWS {
            self.sample.push(version);
        }
    }
}
