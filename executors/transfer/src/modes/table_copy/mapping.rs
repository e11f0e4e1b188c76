//! Matches the source's columns with the destination's, creates those that are missing, and converts rows.

use berth_transfer_spec::cast::Cast;

use super::source::{self, RowSource};
use super::transform;
use crate::error::Error;
use crate::format::edm;
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::options::NewColumns;
use crate::store::Source;
use crate::table::Table;
use crate::table::column::{self, Column, Kind};
use crate::table::rows::Row;
use crate::table::value::Converter;

/// Opens the source of a load, and returns it with the definitions under which the table gets its columns.
/// `files` is the result of [`source::file_source`], and `existing` that of [`Table::import_columns`].
pub(super) fn open_source<'a>(
    spec: &'a TransferSpec,
    files: Option<&'a dyn Source>,
    table: &mut dyn Table,
    existing: Option<&[Column]>,
) -> Result<(RowSource<'a>, Vec<Column>), Error> {
    let declared = declared_columns(spec, table, existing.unwrap_or_default())?;
    let is_text = spec.options.extract.is_some();
    let mut inferred = match files.filter(|_| existing.is_none() && table.has_schema() && !is_text) {
        Some(files) => source::infer_columns(spec, files, &declared)?,
        None => Vec::new(),
    };
    inferred.retain(|column| declared.iter().all(|other| other.name != column.name));
    if table.as_sql().is_some() {
        // Later files may have more digits.
        let decimals = inferred.iter_mut().filter(|column| matches!(column.kind, Kind::Decimal(_)));
        decimals.for_each(|column| column.kind = Kind::Decimal(None));
    }
    let source = RowSource::open(spec, files, &[&declared[..], &inferred[..]].concat())?;
    let typed =
        |column: &Column| inferred.iter().find(|other| other.name == column.name).unwrap_or(column).clone();
    let columns: Vec<Column> = source.columns().iter().map(typed).collect();
    Ok((source, definitions(spec, table, &columns, &declared)?))
}

/// Returns the destination's `existing` columns, followed by the others that `types` declares.
///
/// # Errors
/// Returns an error if a type is unknown, or contradicts an existing column.
pub(super) fn declared_columns(
    spec: &TransferSpec,
    table: &mut dyn Table,
    existing: &[Column],
) -> Result<Vec<Column>, Error> {
    let mut columns = existing.to_vec();
    for (name, sql_type) in &spec.options.types {
        let declared = table.column_of_type(name, sql_type)?;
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

/// Returns the definitions under which the destination gets the `source` columns. `declared` is the result of
/// [`declared_columns`].
///
/// # Errors
/// Returns an error if `types` or `id` names a column that the source lacks.
pub(super) fn definitions(
    spec: &TransferSpec,
    table: &dyn Table,
    source: &[Column],
    declared: &[Column],
) -> Result<Vec<Column>, Error> {
    let mut columns = source.to_vec();
    for (name, _) in &spec.options.types {
        let Some(column) = columns.iter_mut().find(|column| column.name == *name) else {
            return Err(Error::invalid(format!(
                "cannot apply `types` to `{name}`: the source has no such column"
            )));
        };
        if let Some(typed) = find(table, declared, name) {
            *column = Column {
                name: name.clone(),
                is_required: column.is_required,
                key_position: column.key_position,
                ..typed.clone()
            };
        }
    }
    for column in &mut columns {
        column.is_required &= !cast_of(spec, &column.name).is_some_and(|cast| cast.zero_date_to_null);
    }
    if let Some(key) = spec.options.id_fields() {
        columns.iter_mut().for_each(|column| column.key_position = None);
        for (position, name) in (0..=u16::MAX).zip(key) {
            let column = columns.iter_mut().find(|column| column.name == name);
            let missing =
                || Error::invalid(format!("cannot use `{name}` as `id`: the source has no such column"));
            let column = column.ok_or_else(missing)?;
            (column.key_position, column.is_required) = (Some(position), true);
        }
    }
    Ok(columns)
}

/// Returns the column that the table knows by this name.
pub(super) fn find<'c>(table: &dyn Table, columns: &'c [Column], name: &str) -> Option<&'c Column> {
    let is_similar =
        |column: &&Column| table.ignores_case() && column.name.to_lowercase() == name.to_lowercase();
    columns.iter().find(|column| column.name == name).or_else(|| columns.iter().find(is_similar))
}

fn cast_of<'s>(spec: &'s TransferSpec, name: &str) -> Option<&'s Cast> {
    spec.options.casts.iter().find(|(column, _)| column == name).map(|(_, cast)| cast)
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

/// A row with a value that its column cannot hold.
pub(super) struct ConversionError {
    pub(super) row: Row,
    pub(super) reason: String,
}

impl Mapping {
    /// Maps the `source` columns to the `existing` ones of a table.
    ///
    /// # Errors
    /// Returns an error if the table lacks a column and the spec does not ignore it, or a cast has no use.
    pub(super) fn new(
        spec: &TransferSpec,
        table: &dyn Table,
        source: &[Column],
        existing: &[Column],
    ) -> Result<Mapping, Error> {
        ensure_key(spec, table, existing)?;
        let mut pairs = Vec::new();
        for (index, from) in source.iter().enumerate() {
            let Some(to) = find(table, existing, &from.name) else {
                // The type of the destination's column takes the place of an annotation.
                let is_annotation = edm::annotated(&from.name)
                    .is_some_and(|name| source.iter().any(|column| column.name == name));
                if !is_annotation {
                    skip_new_column(spec, &from.name)?;
                }
                continue;
            };
            if to.is_computed() && !from.is_computed() {
                spec.report.skipped(format_args!("column `{}`", to.name), "the destination computes it");
            }
            let converter = Converter::new(from, to, cast_of(spec, &to.name).or(cast_of(spec, &from.name)))?;
            let converter = (!converter.is_identity() && !to.is_computed()).then_some(converter);
            pairs.push(Pair { index, from: from.clone(), to: to.clone(), converter, altered: 0 });
        }
        transform::ensure_distinct(pairs.iter().map(|pair| pair.to.name.as_str()))?;
        let is_used =
            |name: &String| pairs.iter().any(|pair| [&pair.to.name, &pair.from.name].contains(&name));
        if let Some((name, _)) = spec.options.casts.iter().find(|(name, _)| !is_used(name)) {
            return Err(Error::invalid(format!("cannot cast column `{name}`: no such column is copied")));
        }
        pairs.sort_by_key(|pair| pair.to.is_computed());
        if pairs.first().is_none_or(|pair| pair.to.is_computed()) {
            return Err(Error::invalid(format!(
                "cannot write to {}: it has none of the source's columns",
                spec.to
            )));
        }
        Ok(Mapping { pairs })
    }

    /// Maps the `source` columns to the types that a store chooses for their `definitions`, if it does.
    pub(super) fn negotiate(
        spec: &TransferSpec,
        table: &mut dyn Table,
        source: &[Column],
        definitions: &[Column],
        existing: &[Column],
    ) -> Result<Option<Mapping>, Error> {
        if spec.options.new_columns == NewColumns::Ignore && !table.has_schema() {
            let cause = "it has no fixed columns; use `drop` instead";
            return Err(Error::invalid(format!("cannot ignore new columns in {}: {cause}", spec.to)));
        }
        let may_add = existing.is_empty() || spec.options.new_columns == NewColumns::Add;
        let stored = |column: &Column| match find(table, existing, &column.name) {
            Some(known) => Some(Column { name: known.name.clone(), ..column.clone() }),
            None => may_add.then(|| column.clone()),
        };
        let wanted: Vec<Column> = definitions.iter().filter_map(stored).collect();
        transform::ensure_distinct(wanted.iter().map(|column| column.name.as_str()))?;
        table.map_columns(&wanted)?.map(|stored| Mapping::new(spec, table, source, &stored)).transpose()
    }

    /// Maps the `selected` ones of the `source` columns to a store without a schema, in which some of them have
    /// `known` types.
    pub(super) fn schemaless(
        source: &[Column],
        known: &[Column],
        selected: impl Fn(&str) -> bool,
    ) -> Mapping {
        let pair = |(index, from): (usize, &Column)| {
            let to = known.iter().find(|column| column.name == from.name).unwrap_or(from);
            Pair {
                index,
                from: from.clone(),
                to: Column { generated: None, ..to.clone() },
                converter: None,
                altered: 0,
            }
        };
        Mapping {
            pairs: source.iter().enumerate().filter(|(_, column)| selected(&column.name)).map(pair).collect(),
        }
    }

    /// Returns the destination's column for each value of a converted row.
    pub(super) fn columns(&self) -> Vec<Column> {
        self.pairs.iter().map(|pair| pair.to.clone()).collect()
    }

    /// Returns the columns that are written, with the destination's names and the source's types.
    pub(super) fn written_columns(&self) -> Vec<Column> {
        self.written().map(|pair| Column { name: pair.to.name.clone(), ..pair.from.clone() }).collect()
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
    pub(super) fn convert(&mut self, mut source: Row) -> Result<Row, ConversionError> {
        let mut row = Row::with_capacity(self.pairs.len());
        for pair in &mut self.pairs {
            let converted = match (&mut pair.converter, &source[pair.index]) {
                (Some(converter), Some(value)) => converter.convert(value),
                _ => Ok(source[pair.index].take()),
            };
            match converted {
                Ok(value) => row.push(value),
                Err(reason) => return Err(ConversionError { row: self.restore(source, row), reason }),
            }
        }
        for pair in self.pairs.iter_mut().filter(|pair| source[pair.index].is_some()) {
            pair.altered += u64::from(pair.converter.as_ref().is_some_and(Converter::has_altered));
        }
        Ok(row)
    }

    /// Returns the source's values in the destination's order, after some of them were moved to `partial`.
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

/// Fails if the spec has an `id` that is not the primary key of the `existing` columns.
fn ensure_key(spec: &TransferSpec, table: &dyn Table, existing: &[Column]) -> Result<(), Error> {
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
