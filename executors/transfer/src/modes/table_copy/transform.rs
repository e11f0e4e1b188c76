//! Row transformations. They are applied to columns in this order: `lookup`, `mask`, `drop`, `rename`, `add`.

use std::collections::HashMap;
use std::io::{BufRead, Read};

use crate::error::Error;
use crate::spec::options::Transforms;
use crate::table::column::{Column, Kind};
use crate::table::rows::{self, GeneratedReader, Reader, Row};

/// The rows of a lookup table, indexed by join key.
pub(super) type LookupTable = HashMap<String, Row>;

/// The source of an output column's values.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ColumnSource {
    Column(usize),
    Masked(usize),
    /// A value from a lookup table. The fields are the index of the lookup, the index of the value in the
    /// looked-up row, and the index of the key column.
    Lookup(usize, usize, usize),
    Fixed(String),
}

/// Applies a spec's transformations.
pub(super) struct Transformer<'t>(pub(super) &'t Transforms);

impl<'t> Transformer<'t> {
    /// Returns a column's name after renaming.
    pub(super) fn renamed(&self, name: &'t str) -> &'t str {
        self.0.rename.iter().find(|(old, _)| old == name).map_or(name, |(_, new)| new)
    }

    fn plan(&self, names: &[String]) -> Result<Vec<(String, ColumnSource)>, Error> {
        let mut plan: Vec<(String, ColumnSource)> =
            names.iter().enumerate().map(|(at, name)| (name.clone(), ColumnSource::Column(at))).collect();
        let find = |plan: &[(String, ColumnSource)], name: &str| {
            let missing = || {
                let known = plan.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
                Error::invalid(format!("column `{name}` not found; available columns: {known}"))
            };
            plan.iter().position(|(known, _)| known == name).ok_or_else(missing)
        };
        for (number, lookup) in self.0.lookups.iter().enumerate() {
            let by = find(&plan, &lookup.by)?;
            let taken = lookup.take.iter().enumerate();
            plan.extend(taken.map(|(at, name)| (name.clone(), ColumnSource::Lookup(number, at, by))));
        }
        for name in &self.0.mask {
            let at = find(&plan, name)?;
            let ColumnSource::Column(of) = plan[at].1 else {
                return Err(Error::invalid(format!("cannot mask `{name}`: it comes from a lookup")));
            };
            plan[at].1 = ColumnSource::Masked(of);
        }
        for name in &self.0.drop {
            let at = find(&plan, name)?;
            plan.remove(at);
        }
        for (old, new) in &self.0.rename {
            let at = find(&plan, old)?;
            plan[at].0.clone_from(new);
        }
        plan.extend(
            self.0.add.iter().map(|(name, value)| (name.clone(), ColumnSource::Fixed(value.clone()))),
        );
        let duplicate =
            plan.iter().enumerate().find(|(at, (name, _))| plan[..*at].iter().any(|one| one.0 == *name));
        match duplicate {
            Some((_, (name, _))) => Err(Error::invalid(format!("duplicate column `{name}` in the output"))),
            None => Ok(plan),
        }
    }

    /// Infers the source's columns from the destination's `columns` by reversing the transformations.
    pub(super) fn sources(&self, columns: &[Column]) -> Vec<Column> {
        let is_generated = |name: &str| {
            let looked_up = self.0.lookups.iter().flat_map(|lookup| &lookup.take);
            looked_up.chain(self.0.add.iter().map(|(name, _)| name)).any(|made| made == name)
        };
        let old = |name: &str| {
            self.0.rename.iter().find(|(_, new)| new == name).map_or(name, |(old, _)| old).to_owned()
        };
        let sources = columns.iter().map(|column| Column { name: old(&column.name), ..column.clone() });
        let mut sources: Vec<Column> = sources.filter(|column| !is_generated(&column.name)).collect();
        for other in self.0.drop.iter().chain(self.0.lookups.iter().map(|lookup| &lookup.by)) {
            if !sources.iter().any(|column| column.name == *other) {
                sources.push(Column::text(other));
            }
        }
        sources
    }

    /// Returns the columns after the transformations.
    ///
    /// # Errors
    /// Returns an error if a referenced column does not exist.
    pub(super) fn columns(&self, columns: &[Column]) -> Result<Vec<Column>, Error> {
        let names: Vec<String> = columns.iter().map(|column| column.name.clone()).collect();
        let plan = self.plan(&names)?;
        let is_retained = |at: usize| {
            plan.iter().any(
                |(_, from)| matches!(from, ColumnSource::Column(of) | ColumnSource::Masked(of) if *of == at),
            )
        };
        // Drop the primary key if any of its columns is dropped, because the rest would not be unique.
        let has_key = (0..columns.len()).all(|at| columns[at].key_position.is_none() || is_retained(at));
        let changed = plan.into_iter().map(|(name, from)| match from {
            ColumnSource::Column(at) => Column { name, ..columns[at].clone() },
            ColumnSource::Masked(at) => {
                Column { name, kind: Kind::Text(None), native_type: None, ..columns[at].clone() }
            }
            ColumnSource::Lookup(..) | ColumnSource::Fixed(_) => Column::text(&name),
        });
        let mut changed: Vec<Column> = changed.collect();
        if !has_key {
            changed.iter_mut().for_each(|column| column.key_position = None);
        }
        Ok(changed)
    }

    /// Transforms a stream of rows. `lookups` contains one table per lookup.
    ///
    /// # Errors
    /// Returns an error if a referenced column does not exist, or the rows cannot be read.
    pub(super) fn apply<'a>(
        &self,
        from: impl BufRead + 'a,
        lookups: &'a [LookupTable],
    ) -> Result<Box<dyn Read + 'a>, Error> {
        if self.0.is_empty() {
            return Ok(Box::new(from));
        }
        let mut from = Reader::new(from);
        let plan = self.plan(&from.read_header().map_err(Error::from_read)?)?;
        let mut is_first = true;
        Ok(Box::new(GeneratedReader::new(move |text: &mut Vec<u8>| {
            if std::mem::take(&mut is_first) {
                rows::write(text, plan.iter().map(|(name, _)| Some(name.as_str())));
                return Ok(true);
            }
            let Some(row) = from.next_checked()? else { return Ok(false) };
            let value = |at: usize| row.get(at).and_then(Option::as_deref);
            let masked: Vec<Option<String>> = plan
                .iter()
                .map(|(_, from)| match from {
                    ColumnSource::Masked(at) => value(*at).map(mask),
                    _ => None,
                })
                .collect();
            let values = plan.iter().zip(&masked).map(|((_, from), masked)| match from {
                ColumnSource::Column(at) => value(*at),
                ColumnSource::Masked(_) => masked.as_deref(),
                ColumnSource::Fixed(text) => Some(text.as_str()),
                ColumnSource::Lookup(number, at, by) => lookups[*number].get(value(*by)?)?[*at].as_deref(),
            });
            rows::write(text, values);
            Ok(true)
        })))
    }
}

/// Hashes a value deterministically, so that tables can still be joined on it.
fn mask(value: &str) -> String {
    blake3::hash(value.as_bytes()).to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::options::Lookup;

    #[test]
    fn applies_transformations_in_fixed_order() {
        let pair = |one: &str, two: &str| (one.to_owned(), two.to_owned());
        let changes = Transforms {
            lookups: vec![Lookup { location: "x".into(), by: "region".into(), take: vec!["country".into()] }],
            mask: vec!["mail".into()],
            drop: vec!["region".into()],
            rename: vec![pair("cust", "name"), pair("country", "land")],
            add: vec![pair("day", "2026-01-31")],
        };
        let known = [LookupTable::from([("1".to_owned(), vec![Some("NL".to_owned())])])];
        let text = "cust,mail,region\nAnn,a@b,1\n\"\",,2\n";
        let changed = Transformer(&changes).apply(text.as_bytes(), &known).unwrap();
        let hash = mask("a@b");
        assert_eq!(
            std::io::read_to_string(changed).unwrap(),
            format!("name,mail,land,day\nAnn,{hash},NL,2026-01-31\n\"\",,,2026-01-31\n")
        );
        let error = Transformer(&changes).apply("a,b\n".as_bytes(), &known).err().unwrap();
        assert!(error.message.contains("`region` not found; available columns: a, b"), "{error}");
        let duplicate = Transforms { add: vec![pair("a", "")], ..Transforms::default() };
        assert!(
            Transformer(&duplicate)
                .apply("a,b\n".as_bytes(), &[])
                .err()
                .unwrap()
                .message
                .contains("duplicate column")
        );
    }
}
