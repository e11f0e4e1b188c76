//! Row transformations. They are applied to columns in this order: `lookup`, `mask`, `drop`, `rename`, `add`.

use std::collections::HashSet;
use std::fs;

use ring::hmac;

use super::lookup::LookupTable;
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::spec::options::Transforms;
use crate::table::column::{self, Column, Kind};
use crate::table::rows::{self, Row};

/// The file in the spec directory that holds the key for `mask`.
const MASK_KEY_FILE: &str = "mask_key";
/// Length of a masked value before it is encoded, in bytes.
const MASK_BYTES: usize = 16;

/// Replaces values with their truncated HMAC-SHA256 (RFC 2104), so that tables can still be joined on them.
pub(super) struct Mask(hmac::Key);

impl Mask {
    /// Reads the key. Returns `None` if the spec masks nothing.
    pub(super) fn load(spec: &TransferSpec) -> Result<Option<Mask>, Error> {
        if spec.options.transforms.mask.is_empty() {
            return Ok(None);
        }
        let key = fs::read(spec.dir.join(MASK_KEY_FILE))
            .map_err(|error| Error::from_disk("read `mask_key`", &error))?;
        // A key from a file usually ends with a line break, and the same key from a secret does not.
        match key.trim_ascii_end() {
            [] => Err(Error::invalid("cannot mask values: `mask_key` is empty; use a long random value")),
            key => Ok(Some(Mask(hmac::Key::new(hmac::HMAC_SHA256, key)))),
        }
    }

    pub(super) fn hash(&self, value: &str) -> String {
        rows::hex(&hmac::sign(&self.0, value.as_bytes()).as_ref()[..MASK_BYTES]).split_off("\\x".len())
    }
}

/// The source of an output column's values. An index counts the source's columns and then the looked-up ones.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Origin {
    Column(usize),
    Masked { index: usize, is_padded: bool },
    Constant(String),
}

/// Applies a spec's transformations to rows with fixed columns.
pub(super) struct Transformer<'a> {
    spec: &'a TransferSpec,
    input_width: usize,
    /// Each lookup, and the index of its join column.
    lookups: Vec<(LookupTable, usize)>,
    mask: Option<Mask>,
    /// The output columns.
    columns: Vec<Column>,
    origins: Vec<Origin>,
}

impl<'a> Transformer<'a> {
    /// Loads the lookup tables and the mask key.
    ///
    /// # Errors
    /// Returns an error if the spec names a column that does not exist, or the output has a name twice.
    pub(super) fn new(spec: &'a TransferSpec, source: &[Column]) -> Result<Transformer<'a>, Error> {
        let transforms = &spec.options.transforms;
        let (mut columns, mut lookups) = (source.to_vec(), Vec::new());
        for lookup in &transforms.lookups {
            let by = position(&columns, &lookup.by)?;
            let table = LookupTable::load(spec, lookup, &columns[by])?;
            columns.extend_from_slice(&table.columns);
            lookups.push((table, by));
        }
        let mut origins: Vec<Origin> = (0..columns.len()).map(Origin::Column).collect();
        for name in &transforms.mask {
            let index = position(&columns, name)?;
            let Column { kind, is_required, key_position, .. } = columns[index];
            origins[index] = Origin::Masked { index, is_padded: matches!(kind, Kind::Char(_)) };
            columns[index] = Column { is_required, key_position, ..Column::text(name) };
        }
        for name in &transforms.drop {
            let index = position(&columns, name)?;
            origins.remove(index);
            // The rest of a primary key would not be unique.
            if columns.remove(index).key_position.is_some() {
                columns.iter_mut().for_each(|column| column.key_position = None);
            }
        }
        transforms.rename.iter().try_for_each(|(old, _)| position(&columns, old).map(drop))?;
        columns.iter_mut().for_each(|column| column.name = renamed(transforms, &column.name).to_owned());
        for (name, value) in &transforms.add {
            columns.push(Column::text(name));
            origins.push(Origin::Constant(value.clone()));
        }
        ensure_distinct(columns.iter().map(|column| column.name.as_str()))?;
        Ok(Transformer {
            spec,
            input_width: source.len(),
            lookups,
            mask: Mask::load(spec)?,
            columns,
            origins,
        })
    }

    /// Returns the columns after the transformations.
    pub(super) fn columns(&self) -> &[Column] {
        &self.columns
    }

    pub(super) fn input_width(&self) -> usize {
        self.input_width
    }

    /// Transforms a row, which must have a value for each of the source's columns.
    pub(super) fn apply(&self, mut row: Row) -> Row {
        if self.spec.options.transforms.is_empty() {
            return row;
        }
        for (table, by) in &self.lookups {
            match row[*by].as_deref().and_then(|key| table.get(key)) {
                Some(values) => row.extend_from_slice(values),
                None => row.resize(row.len() + table.columns.len(), None),
            }
        }
        let value = |origin: &Origin| match *origin {
            Origin::Column(index) => row[index].take(),
            Origin::Masked { index, is_padded } => {
                let value = row[index].as_deref()?;
                Some(self.mask.as_ref()?.hash(if is_padded { value.trim_end_matches(' ') } else { value }))
            }
            Origin::Constant(ref value) => Some(value.clone()),
        };
        self.origins.iter().map(value).collect()
    }

    /// Forgets the counts, before the source is read again.
    pub(super) fn reset(&mut self) {
        self.counters().for_each(|count| *count = 0);
    }

    /// Returns the number of unmatched rows of each lookup.
    pub(super) fn counters(&mut self) -> impl Iterator<Item = &mut u64> {
        self.lookups.iter_mut().map(|(table, _)| table.unmatched.get_mut())
    }

    /// Reports the rows that a lookup did not match.
    pub(super) fn report(&self) {
        self.lookups.iter().for_each(|(table, _)| table.report(&self.spec.report));
    }
}

fn position(columns: &[Column], name: &str) -> Result<usize, Error> {
    columns.iter().position(|column| column.name == name).ok_or_else(|| {
        Error::invalid(format!(
            "column `{name}` not found; available columns: {}",
            column::names(columns).join(", ")
        ))
    })
}

/// Returns a column's name after renaming.
pub(super) fn renamed<'n>(transforms: &'n Transforms, name: &'n str) -> &'n str {
    transforms.rename.iter().find(|(old, _)| old == name).map_or(name, |(_, new)| new)
}

/// Returns a column's name before renaming.
pub(super) fn original<'n>(transforms: &'n Transforms, name: &'n str) -> &'n str {
    transforms.rename.iter().find(|(_, new)| new == name).map_or(name, |(old, _)| old)
}

pub(super) fn ensure_distinct<'n>(names: impl IntoIterator<Item = &'n str>) -> Result<(), Error> {
    let mut seen = HashSet::new();
    match names.into_iter().find(|name| !seen.insert(*name)) {
        Some(name) => Err(Error::invalid(format!("duplicate column `{name}` in the output"))),
        None => Ok(()),
    }
}

/// Infers the source's columns from the destination's `columns` by reversing the transformations.
pub(super) fn source_columns(transforms: &Transforms, columns: &[Column]) -> Vec<Column> {
    let is_added = |name: &str| transforms.add.iter().any(|(added, _)| added == name);
    let is_looked_up = |name: &String| transforms.lookups.iter().any(|lookup| lookup.take.contains(name));
    let kept = columns.iter().filter(|column| !is_added(&column.name));
    let mut sources: Vec<Column> = kept
        .map(|column| Column { name: original(transforms, &column.name).to_owned(), ..column.clone() })
        .collect();
    for other in transforms.drop.iter().chain(transforms.lookups.iter().map(|lookup| &lookup.by)) {
        if !sources.iter().any(|column| column.name == *other) {
            sources.push(Column::text(other));
        }
    }
    sources.retain(|column| !is_looked_up(&column.name));
    sources
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::options::Options;

    #[test]
    fn applies_transformations_in_fixed_order() {
        let dir = tempfile::tempdir().unwrap();
        let regions = dir.path().join("regions.csv");
        fs::write(&regions, "region,country\n1,NL\n").unwrap();
        // Test case 2 of RFC 4231.
        fs::write(dir.path().join(MASK_KEY_FILE), "Jefe\n").unwrap();
        let (mail, hash) = ("what do ya want for nothing?", "5bdcc146bf60754e6a042426089575c7");
        let settings = [
            ("lookup", regions.to_str().unwrap()),
            ("by", "region"),
            ("take", "country"),
            ("mask", "mail"),
            ("drop", "region"),
            ("rename", "country=land"),
            ("add", "day=2026-01-31"),
        ];
        let options = Options::parse(settings).unwrap();
        let spec = TransferSpec { options, dir: dir.path().to_owned(), ..TransferSpec::default() };
        let transformer = Transformer::new(&spec, &["mail", "region"].map(Column::text)).unwrap();
        let row = |values: &[&str]| values.iter().map(|value| Some((*value).to_owned())).collect::<Row>();
        assert_eq!(column::names(transformer.columns()), ["mail", "land", "day"]);
        assert_eq!(transformer.apply(row(&[mail, "1"])), row(&[hash, "NL", "2026-01-31"]));

        let error = |names: &[&str]| {
            let columns: Vec<Column> = names.iter().copied().map(Column::text).collect();
            Transformer::new(&spec, &columns).err().unwrap().message
        };
        assert!(error(&["a", "b"]).contains("`region` not found; available columns: a, b"));
        assert!(error(&["mail", "region", "day"]).contains("duplicate column `day`"));
    }
}
