//! Matches the source's columns with the destination's, and converts rows from one to the other.
//!
//! A load first calls `wanted_columns` to learn which columns the destination should have. That applies three
//! options of the spec: `types` declares column types, `id` names the primary key, and a *cast* says how a
//! column's values may be converted. Once the destination has created what it lacks, `Mapping` pairs the
//! columns by name, with a converter for each pair that needs one.
//!
//! A source column that is `Field::Absent` stands for a field that the current documents lack. It sets an
//! existing column to NULL, but never causes one to be created.

use berth_transfer_spec::Store;

use super::transform::{self, BadRow};
use crate::error::Error;
use crate::format::edm;
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::options::NewColumns;
use crate::table::column::{self, Column, Field, Kind};
use crate::table::rows::Row;
use crate::table::value::Converter;
use crate::table::{Destination, Layout};

/// The fractional digits of a timestamp that a cast parses from untyped text.
const PARSED_TIME_DIGITS: u8 = 6;

/// Returns the destination's `existing` columns, followed by the others that `types` declares.
///
/// # Errors
/// Returns an error if a type is unknown, or contradicts an existing column.
pub(super) fn declared_columns(
    spec: &TransferSpec,
    table: &mut dyn Destination,
    existing: &[Column],
) -> Result<Vec<Column>, Error> {
    let mut columns = existing.to_vec();
    for (name, sql_type) in &spec.options.types {
        let Some(declared) = table.column_of_type(name, sql_type)? else { continue };
        match find(table, existing, name) {
            None => columns.push(declared),
            Some(column) if (column.kind, column.element) == (declared.kind, declared.element) => {}
            Some(column) => {
                return Err(Error::invalid(format!(
                    "cannot create column `{name}` as {sql_type}: {} has it as {}; alter the column, or correct `types`",
                    spec.to,
                    column.type_name()
                )));
            }
        }
    }
    Ok(columns)
}

/// Returns the definitions under which the destination is to keep the source's `columns`, without those that it lacks
/// and may not add.
///
/// # Errors
/// Returns an error if `types` or `id` names a column that the source lacks.
pub(super) fn wanted_columns(
    spec: &TransferSpec,
    table: &mut dyn Destination,
    layout: &Layout,
    mut columns: Vec<Column>,
) -> Result<Vec<Column>, Error> {
    if spec.options.new_columns == NewColumns::Ignore && !layout.has_schema() {
        let cause = "it has no fixed columns; use `drop` instead";
        return Err(Error::invalid(format!("cannot ignore new columns in {}: {cause}", spec.to)));
    }

    // A search index also has fields for nested values, so it checks `types` itself.
    if *layout != Layout::Dynamic {
        apply_types(spec, table, layout, &mut columns)?;
    }
    apply_id(spec, &mut columns)?;

    let may_add = !matches!(layout, Layout::Fixed(_)) || spec.options.new_columns == NewColumns::Add;
    columns.retain_mut(|column| {
        apply_cast(spec, layout, column);

        // An existing column keeps the destination's spelling of its name.
        if layout.has_schema()
            && let Some(existing) = find(table, layout.columns(), &column.name)
        {
            column.name.clone_from(&existing.name);
            return true;
        }
        may_add && column.field != Some(Field::Absent)
    });

    transform::ensure_distinct(columns.iter().map(|column| column.name.as_str()))?;
    Ok(columns)
}

/// Gives a notice about the collations of the `wanted` columns that are created in another kind of SQL database.
pub(super) fn report_collations(
    spec: &TransferSpec,
    table: &dyn Destination,
    layout: &Layout,
    wanted: &[Column],
    report: &Report,
) {
    let to = Store::of(&spec.to);
    let has_collations = to.is_some_and(|to| to.is_sql() || matches!(to, Store::SqlServer | Store::Oracle));
    if !has_collations || Store::of(&spec.from) == to {
        return;
    }

    let is_typed = |column: &Column| spec.options.types.iter().any(|(name, _)| *name == column.name);
    let lost: Vec<String> = wanted
        .iter()
        .filter(|column| !is_typed(column) && find(table, layout.columns(), &column.name).is_none())
        .filter_map(|column| Some(format!("`{}` ({})", column.name, column.linguistic_collation()?)))
        .collect();
    if !lost.is_empty() {
        report.notice(format_args!(
            "{} may compare and sort text differently, because it does not get the collation of {}; to choose one, \
             create the table first",
            spec.to,
            lost.join(", ")
        ));
    }
}

/// Adjusts a column's definition to the values that its cast produces.
fn apply_cast(spec: &TransferSpec, layout: &Layout, column: &mut Column) {
    let Some(cast) = spec.options.cast(&column.name) else { return };
    column.is_required &= !cast.zero_date_to_null;
    if layout.has_schema() {
        return;
    }

    // Without a schema, only the cast says what the values are to become.
    if column.is_untyped() && cast.format.is_some() {
        column.kind = Kind::DateTime(PARSED_TIME_DIGITS);
    }
    if let Kind::DateTime(digits) = column.kind
        && cast.zone.is_some()
    {
        column.kind = Kind::TimestampTz(digits);
    }
}

/// Gives the columns the types that `types` declares.
fn apply_types(
    spec: &TransferSpec,
    table: &mut dyn Destination,
    layout: &Layout,
    columns: &mut [Column],
) -> Result<(), Error> {
    let declared = declared_columns(spec, table, layout.columns())?;
    for (name, _) in &spec.options.types {
        let Some(column) = columns.iter_mut().find(|column| column.name == *name) else {
            return Err(Error::invalid(format!(
                "cannot apply `types` to `{name}`: the source has no such column"
            )));
        };
        if let Some(typed) = find(table, &declared, name) {
            *column = Column {
                name: name.clone(),
                is_required: column.is_required,
                key_position: column.key_position,
                ..typed.clone()
            };
        }
    }
    Ok(())
}

/// Makes the columns in `id` the primary key.
fn apply_id(spec: &TransferSpec, columns: &mut [Column]) -> Result<(), Error> {
    let Some(key) = spec.options.id_fields() else { return Ok(()) };
    for column in columns.iter_mut() {
        column.key_position = None;
    }

    for (position, name) in (0..=u16::MAX).zip(key) {
        let Some(column) = columns.iter_mut().find(|column| column.name == name) else {
            return Err(Error::invalid(format!(
                "cannot use `{name}` as `id`: the source has no such column"
            )));
        };
        column.key_position = Some(position);
        column.is_required = true;
    }
    Ok(())
}

/// Returns the column that the table knows by this name.
pub(super) fn find<'c>(table: &dyn Destination, columns: &'c [Column], name: &str) -> Option<&'c Column> {
    column::find(columns, name, table.ignores_case())
}

/// What a row is converted for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Write,
    /// Values stay the source's own unless a cast alters them, and computed columns are included.
    Compare,
}

/// A column that both sides have.
struct Pair {
    /// The index in the source's rows.
    index: usize,
    from: Column,
    to: Column,
    /// `None` if the values are passed as they are.
    converter: Option<Converter>,
    /// Number of values that a cast has changed.
    altered: u64,
}

/// Turns the source's rows into the destination's. The columns that the destination computes come last. They are
/// not written, but they are verified.
pub(super) struct Mapping {
    pairs: Vec<Pair>,
}

impl Mapping {
    /// Maps the `source` columns to the `existing` ones of a table.
    ///
    /// # Errors
    /// Returns an error if the table lacks a column and the spec does not ignore it, or a cast has no use.
    pub(super) fn new(
        spec: &TransferSpec,
        table: &dyn Destination,
        source: &[Column],
        existing: &[Column],
    ) -> Result<Mapping, Error> {
        ensure_key(spec, table, existing)?;

        let mut pairs = Vec::new();
        for (index, from) in source.iter().enumerate() {
            let Some(to) = find(table, existing, &from.name) else {
                // An annotation such as `id@odata.type` only names the type of `id`. It needs no column,
                // because the destination's `id` has a type of its own.
                let is_annotation = edm::annotated(&from.name)
                    .is_some_and(|name| source.iter().any(|column| column.name == name));
                if !is_annotation && from.field != Some(Field::Absent) {
                    skip_new_column(spec, &from.name)?;
                }
                continue;
            };

            if to.is_computed() && !from.is_computed() {
                spec.report.skipped(format_args!("column `{}`", to.name), "the destination computes it");
            }

            let cast = spec.options.cast(&to.name).or(spec.options.cast(&from.name));
            let converter = Converter::new(from, to, cast)?;
            let converter = (!converter.is_identity() && !to.is_computed()).then_some(converter);
            pairs.push(Pair { index, from: from.clone(), to: to.clone(), converter, altered: 0 });
        }
        transform::ensure_distinct(pairs.iter().map(|pair| pair.to.name.as_str()))?;
        ensure_casts_used(spec, source, &pairs)?;

        pairs.sort_by_key(|pair| pair.to.is_computed());
        if pairs.first().is_none_or(|pair| pair.to.is_computed()) {
            return Err(Error::invalid(format!(
                "cannot write to {}: it has none of the source's columns",
                spec.to
            )));
        }
        Ok(Mapping { pairs })
    }

    /// Returns the destination's column for each value of a converted row.
    pub(super) fn columns(&self) -> Vec<Column> {
        self.pairs.iter().map(|pair| pair.to.clone()).collect()
    }

    /// Returns the columns that are written, with the destination's names and the source's types.
    pub(super) fn written_columns(&self) -> Vec<Column> {
        self.written().map(|pair| Column { name: pair.to.name.clone(), ..pair.from.clone() }).collect()
    }

    /// Returns the source's and the destination's column for each value that is written.
    pub(super) fn written_pairs(&self) -> impl Iterator<Item = (&Column, &Column)> {
        self.written().map(|pair| (&pair.from, &pair.to))
    }

    /// Returns the source's names of the columns in the destination's primary key.
    pub(super) fn key_sources(&self) -> Vec<String> {
        let key = self.pairs.iter().filter(|pair| pair.to.key_position.is_some());
        key.map(|pair| pair.from.name.clone()).collect()
    }

    /// Returns `true` if every written column has the same type on both sides.
    pub(super) fn is_identity(&self) -> bool {
        self.written().all(|pair| pair.converter.is_none())
    }

    fn written(&self) -> impl Iterator<Item = &Pair> {
        self.pairs.iter().filter(|pair| !pair.to.is_computed())
    }

    /// Converts a row of the source.
    pub(super) fn convert(&mut self, mut source: Row, purpose: Purpose) -> Result<Row, BadRow> {
        let mut row = Row::with_capacity(self.pairs.len());
        for pair in self.pairs.iter_mut().filter(|pair| purpose == Purpose::Compare || !pair.to.is_computed())
        {
            let converted = match (&mut pair.converter, &source[pair.index]) {
                (Some(converter), Some(value)) if purpose == Purpose::Compare => converter.expect(value),
                (Some(converter), Some(value)) => converter.convert(value),
                _ => Ok(source[pair.index].take()),
            };
            match converted {
                Ok(value) => row.push(value),
                Err(reason) => return Err(BadRow { row: self.restore(source, row), reason }),
            }
        }

        // Altered values are counted only once the whole row is accepted.
        for pair in self.pairs.iter_mut().filter(|pair| source[pair.index].is_some()) {
            pair.altered += u64::from(pair.converter.as_ref().is_some_and(Converter::has_altered));
        }
        Ok(row)
    }

    /// Converts only the written columns at these indexes. A value that does not fit becomes NULL.
    pub(super) fn convert_only(&mut self, source: &Row, indexes: &[usize]) -> Row {
        let mut row = vec![None; indexes.len()];
        for (index, pair) in self.pairs.iter_mut().filter(|pair| !pair.to.is_computed()).enumerate() {
            for (cell, _) in row.iter_mut().zip(indexes).filter(|(_, wanted)| **wanted == index) {
                *cell = match (&mut pair.converter, &source[pair.index]) {
                    (Some(converter), Some(value)) => converter.convert(value).ok().flatten(),
                    (_, value) => value.clone(),
                };
            }
        }
        row
    }

    /// Rebuilds the original values of a row whose conversion has failed, in the destination's column order.
    ///
    /// `convert` leaves the originals of converted values in `source`, but moves the other values to
    /// `partial`.
    fn restore(&self, mut source: Row, partial: Row) -> Row {
        let mut moved = partial.into_iter();
        self.pairs.iter().map(|pair| source[pair.index].take().or(moved.next().flatten())).collect()
    }

    /// Forgets the counts, before the source is read again.
    pub(super) fn reset(&mut self) {
        self.counters().for_each(|count| *count = 0);
    }

    /// Returns the number of altered values of each column.
    pub(super) fn counters(&mut self) -> impl Iterator<Item = &mut u64> {
        self.pairs.iter_mut().map(|pair| &mut pair.altered)
    }

    /// Reports the values that casts have changed.
    pub(super) fn report(&self, report: &Report) {
        for Pair { to, converter, altered, .. } in &self.pairs {
            let Some(converter) = converter else { continue };
            let subject = format!("{altered} values of `{}`", to.name);
            report.altered_many(*altered, subject, format_args!("cast {}", converter.types()));
        }
    }
}

/// Fails if a cast names a column that is neither copied nor a field that the documents at hand lack.
fn ensure_casts_used(spec: &TransferSpec, source: &[Column], pairs: &[Pair]) -> Result<(), Error> {
    for (name, _) in &spec.options.casts {
        let is_absent = source.iter().any(|from| from.name == *name && from.field == Some(Field::Absent));
        let is_copied = pairs.iter().any(|pair| pair.to.name == *name || pair.from.name == *name);
        if !is_absent && !is_copied {
            return Err(Error::invalid(format!("cannot cast column `{name}`: no such column is copied")));
        }
    }
    Ok(())
}

/// Fails if the spec has an `id` that is not the primary key of the `existing` columns.
fn ensure_key(spec: &TransferSpec, table: &dyn Destination, existing: &[Column]) -> Result<(), Error> {
    let Some(wanted) = spec.options.id_fields() else { return Ok(()) };
    let actual = column::primary_key(existing);
    let is_key =
        |name: &&str| find(table, existing, name).is_some_and(|column| column.key_position.is_some());
    if wanted.len() == actual.len() && wanted.iter().all(is_key) {
        return Ok(());
    }

    let found = if actual.is_empty() {
        "no primary key".to_owned()
    } else {
        format!("the key `{}`", actual.join(","))
    };
    Err(Error::invalid(format!("cannot apply `id`: {} has {found}; change its key, or remove `id`", spec.to)))
}

fn skip_new_column(spec: &TransferSpec, name: &str) -> Result<(), Error> {
    if spec.options.new_columns != NewColumns::Ignore {
        let remedy = "add the column, or set `new_columns` to add or ignore";
        return Err(Error::invalid(format!(
            "cannot copy to {}: it has no column `{name}`; {remedy}",
            spec.to
        )));
    }

    spec.report.skipped(format_args!("column `{name}`"), "the destination has no such column");
    Ok(())
}
