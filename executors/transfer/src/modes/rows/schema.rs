//! Copies the tables of a schema with their indexes and foreign keys, from one snapshot and in one transaction
//! (`docs/design/row-transfers.md#schema-copies`).
//!
//! `copy` locks the destination's tables, begins a snapshot of the source and reads its definitions, and
//! creates the missing tables and columns. It then reloads all tables and commits once. Each side uses a
//! single connection, which `switch_to` points at one table after another.

use berth_transfer_spec::Store;
use jiff::Timestamp;

use super::load::{self, Load};
use super::source::{self, Input, RowSource};
use super::{columns_of, destination_table, mapping, split, sql};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::options::{Options, Verify};
use crate::table::column::Column;
use crate::table::schema::{self, Definition, ForeignKey, Index, Object, Reload};
use crate::table::{self, Clock, Layout, ReadSettings, SqlTable, Table};

/// Replaces the rows of all selected tables, and adds the tables, indexes and foreign keys that are missing.
pub(crate) fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let mut destination = destination_table(spec)?;
    let to = sql(&mut *destination)?;
    let mut source = open_source(spec)?;
    let from = sql(&mut *source)?;
    ensure_separate(spec, from, to)?;
    let names = table_names(spec, from)?;

    // Every transfer takes these locks in sorted order, which prevents deadlocks.
    for name in &names {
        to.switch_to(name)?;
        split::lock(to)?;
    }

    let started = from.begin_snapshot()?;
    let mut definitions = Vec::new();
    for name in &names {
        from.switch_to(name)?;
        definitions.push(from.definition()?);
    }

    if table_names(spec, from)? != names {
        let cause = "tables were added or removed during the transfer; run it again";
        return Err(Error::new(Kind::Unavailable, format!("cannot read {}: {cause}", spec.from)));
    }

    to.create_schema()?;
    report_surplus_tables(spec, &names, to)?;
    let mut created = Vec::new();
    let mut surplus = Vec::new();
    let copy = || -> Result<Summary, Error> {
        let tables = prepare(spec, sql(&mut *source)?, to, definitions, &mut created, &mut surplus)?;
        let reload = Reload { tables: &tables, is_native: is_native(spec), report: &spec.report };
        to.begin_reload(&reload)?;
        let summary = load_tables(spec, &names, source, started, to)
            .map_err(|error| explain_rejection(spec, error, &surplus, Some(to.table_name())))?;
        to.commit_reload(&reload).map_err(|error| explain_rejection(spec, error, &surplus, None))?;
        Ok(summary)
    };

    let result = copy();
    if result.is_err()
        && let Err(error) = drop_created(to, &created)
    {
        // The transfer's own error matters more. The message is not logged, because it may quote a row.
        tracing::debug!(kind = ?error.kind, "cannot drop the tables that the failed copy created");
    }
    result
}

/// Reports the selected tables that only the destination has. Their rows are no longer kept up to date.
fn report_surplus_tables(spec: &TransferSpec, names: &[String], to: &mut dyn SqlTable) -> Result<(), Error> {
    let filter = Filter::new(&spec.options)?;
    let mut objects = to.objects()?;
    objects.sort();

    for Object { name, kind } in objects {
        let is_selected = kind == schema::TABLE && filter.matches_path(&name) && !table::is_internal(&name);
        if is_selected && !names.contains(&name) {
            spec.report.notice(format_args!(
                "table `{name}` is kept at the destination, but the source does not have it; `exclude` it, or drop it"
            ));
        }
    }
    Ok(())
}

/// A unique index or foreign key that only the destination has, and that can therefore refuse the source's rows.
struct Surplus {
    table: String,
    subject: String,
}

fn find_surplus(spec: &TransferSpec, source: &Definition, existing: &Definition) -> Vec<Surplus> {
    let has_index = |index: &Index| source.indexes.iter().any(|own| is_same_index(spec, own, index));
    let indexes = existing.indexes.iter().filter(|index| index.is_unique && !has_index(index));
    let indexes = indexes.map(|index| schema::subject("unique index", &index.name, &existing.table));

    let has_key = |key: &ForeignKey| source.foreign_keys.iter().any(|own| is_same_foreign_key(own, key));
    let keys = existing.foreign_keys.iter().filter(|key| !has_key(key));
    let keys = keys.map(|key| schema::subject("foreign key", &key.name, &existing.table));

    indexes.chain(keys).map(|subject| Surplus { table: existing.table.clone(), subject }).collect()
}

/// If the destination has refused rows, adds the constraints that the source lacks, of one table or of all.
fn explain_rejection(spec: &TransferSpec, error: Error, surplus: &[Surplus], table: Option<&str>) -> Error {
    let suspects = surplus.iter().filter(|own| table.is_none_or(|table| own.table == table));
    let suspects: Vec<&str> = suspects.map(|own| own.subject.as_str()).collect();
    if error.kind != Kind::Rejected || suspects.is_empty() || spec.report.ensure_exact().is_err() {
        return error;
    }

    let suspects = suspects.join(" and the ");
    let hint =
        format!("the source no longer has the {suspects}; drop at the destination what refuses its rows");
    Error::new(error.kind, format!("{error}; {hint}"))
}

/// Rolls back a failed copy and drops its new tables, which would keep a corrected `types` from taking effect.
fn drop_created(to: &mut dyn SqlTable, created: &[String]) -> Result<(), Error> {
    to.rollback()?;
    for name in created {
        to.switch_to(name)?;
        load::drop_if_empty(to)?;
    }
    Ok(())
}

/// Calls `count` with the spec of each selected table, and returns the sum.
pub(crate) fn sum(
    spec: &TransferSpec,
    count: impl Fn(&TransferSpec) -> Result<u64, Error>,
) -> Result<u64, Error> {
    let names = table_names(spec, sql(&mut *open_source(spec)?)?)?;
    names.iter().map(|name| with_table(spec, name, &count)).sum()
}

fn open_source(spec: &TransferSpec) -> Result<Box<dyn Table>, Error> {
    source::require_table(spec, ReadSettings { excludes_children: true, ..source::read_settings(spec) })
}

/// Returns `true` if both sides are the same kind of database, so that SQL definitions need no translation.
fn is_native(spec: &TransferSpec) -> bool {
    Store::of(&spec.from) == Store::of(&spec.to)
}

/// Fails if both locations name the same schema.
///
/// Different connections can lead to one database, so comparing names is not enough. Instead, both sides try
/// to take a lock with the same unique name. The second fails only if they are in the same schema.
fn ensure_separate(spec: &TransferSpec, from: &mut dyn SqlTable, to: &mut dyn SqlTable) -> Result<(), Error> {
    let lock = format!(" probe {} {}", std::process::id(), Timestamp::now());
    if from.try_lock(&lock)? && to.try_lock(&lock)? {
        return Ok(());
    }
    Err(Error::invalid(format!("cannot copy {} to {}: they are the same", spec.from, spec.to)))
}

/// Returns the sorted names of the selected tables, and reports the other selected objects.
fn table_names(spec: &TransferSpec, from: &mut dyn SqlTable) -> Result<Vec<String>, Error> {
    let filter = Filter::new(&spec.options)?;
    let mut objects = from.objects()?;
    let mut names = Vec::new();
    objects.retain(|object| filter.matches_path(&object.name) && !table::is_internal(&object.name));
    objects.sort();

    for Object { name, kind } in objects {
        if kind == schema::TABLE {
            names.push(name);
        } else {
            spec.report.skipped(format_args!("{kind} `{name}`"), "only tables are copied");
        }
    }

    if names.is_empty() {
        let cause = "it has no tables that are selected and that the account can see; correct the location or the patterns";
        return Err(Error::new(Kind::NotFound, format!("cannot copy {}: {cause}", spec.from)));
    }

    ensure_columns_qualified(spec, &names)?;
    Ok(names)
}

/// Fails unless each column in `cast` and `types` is qualified with one of the `tables`.
fn ensure_columns_qualified(spec: &TransferSpec, tables: &[String]) -> Result<(), Error> {
    let Options { casts, types, .. } = &spec.options;
    let columns = casts.iter().map(|(column, _)| column).chain(types.iter().map(|(column, _)| column));
    for column in columns {
        if tables.iter().all(|table| column_in(table, column).is_none()) {
            return Err(Error::invalid(format!("`{column}` is not in a copied table; write TABLE.COLUMN")));
        }
    }
    Ok(())
}

/// Returns the column of `TABLE.COLUMN`, if it is in this table.
fn column_in<'n>(table: &str, name: &'n str) -> Option<&'n str> {
    name.strip_prefix(table)?.strip_prefix('.')
}

/// Calls `operation` with the spec for one table, and adds the table's name to what it reports.
fn with_table<T>(
    spec: &TransferSpec,
    table: &str,
    operation: impl FnOnce(&TransferSpec) -> Result<T, Error>,
) -> Result<T, Error> {
    fn select<T: Clone>(table: &str, settings: &[(String, T)]) -> Vec<(String, T)> {
        let own = |(name, value): &(String, T)| Some((column_in(table, name)?.to_owned(), value.clone()));
        settings.iter().filter_map(own).collect()
    }

    let location = |schema: &str| format!("{}{table}", schema.trim_end_matches('*'));
    let casts = select(table, &spec.options.casts);
    let types = select(table, &spec.options.types);
    let own = TransferSpec {
        from: location(&spec.from),
        to: location(&spec.to),
        options: Options { casts, types, allow_empty: true, ..spec.options.clone() },
        is_part_of_schema: true,
        report: Report::default(),
        ..spec.clone()
    };

    let prefix = format!("table `{table}`: ");
    let result = operation(&own).map_err(|error| Error::new(error.kind, format!("{prefix}{error}")));
    spec.report.include(&prefix, &own.report.totals());
    result
}

/// Creates the missing tables and columns. Adds the names of new tables to `created`, and the constraints that the
/// source lacks to `surplus`. Returns the definitions, reduced to the indexes and foreign keys that remain to be created.
fn prepare(
    spec: &TransferSpec,
    from: &mut dyn SqlTable,
    to: &mut dyn SqlTable,
    mut definitions: Vec<Definition>,
    created: &mut Vec<String>,
    surplus: &mut Vec<Surplus>,
) -> Result<Vec<Definition>, Error> {
    let names: Vec<String> = definitions.iter().map(|definition| definition.table.clone()).collect();
    for definition in &mut definitions {
        let name = definition.table.clone();
        from.switch_to(&name)?;
        to.switch_to(&name)?;

        // In the table's own report, a notice would fail an `exact` transfer.
        let report = &spec.report;
        let is_new = with_table(spec, &name, |spec| {
            let typed = |column| if is_in_key(definition, &column) { to.key_column(column) } else { column };
            let columns: Vec<Column> = columns_of(from, &spec.from)?.into_iter().map(typed).collect();
            let layout = to.layout()?;
            let wanted = mapping::wanted_columns(spec, to, &layout, columns)?;
            to.prepare(&wanted, &spec.options)?;
            mapping::report_collations(spec, to, &layout, &wanted, report);
            Ok(layout == Layout::Missing)
        })?;
        if is_new {
            created.push(name.clone());
        }

        let existing = to.definition()?;
        surplus.extend(find_surplus(spec, definition, &existing));
        definition.indexes.retain(|index| needs_index(spec, index, &existing));
        definition.foreign_keys.retain(|key| needs_foreign_key(spec, key, &existing, &names));
        for extra in definition.extras.iter().filter(|extra| !existing.extras.contains(extra)) {
            spec.report.skipped(format_args!("{extra} of `{name}`"), "only keys and indexes are copied");
        }
        if let Some(engine) = &definition.unversioned_engine {
            spec.report.notice_unless_exact(format_args!(
                "table `{name}` is not read from the snapshot, because it uses {engine}"
            ))?;
        }
    }

    spec.report.ensure_exact()?;
    Ok(definitions)
}

fn is_in_key(definition: &Definition, column: &Column) -> bool {
    let unique = definition.indexes.iter().filter(|index| index.is_unique).flat_map(|index| &index.columns);
    let foreign = definition.foreign_keys.iter().flat_map(|key| &key.columns);
    unique.map(|part| &part.name).chain(foreign).any(|name| *name == column.name)
}

/// Returns `true` if the destination lacks an index and can have it. Reports it if it cannot.
fn needs_index(spec: &TransferSpec, index: &Index, existing: &Definition) -> bool {
    if index.sql.is_empty() || (!is_native(spec) && index.columns.is_empty()) {
        let reason = "it has an expression, a condition or a method that cannot be translated";
        spec.report.skipped(schema::subject("index", &index.name, &existing.table), reason);
        return false;
    }

    !existing.indexes.iter().any(|other| is_same_index(spec, index, other))
}

fn is_same_index(spec: &TransferSpec, index: &Index, other: &Index) -> bool {
    let columns = |index: &Index| index.columns.iter().map(|part| part.name.clone()).collect::<Vec<_>>();
    // An index on an expression has no `columns`, and the database may print its SQL differently from how
    // it was created. Two such indexes are therefore also equal if their names are.
    let is_namesake = index.name == other.name && index.columns.is_empty() && other.columns.is_empty();
    let is_equal = if is_native(spec) {
        index.sql == other.sql || is_namesake
    } else {
        columns(index) == columns(other)
    };
    is_equal && index.is_unique == other.is_unique
}

fn is_same_foreign_key(key: &ForeignKey, other: &ForeignKey) -> bool {
    (&key.columns, &key.parent_schema, &key.parent, &key.parent_columns)
        == (&other.columns, &other.parent_schema, &other.parent, &other.parent_columns)
}

/// Returns `true` if the destination lacks a foreign key and can have it. Reports any difference that remains.
fn needs_foreign_key(
    spec: &TransferSpec,
    key: &ForeignKey,
    existing: &Definition,
    tables: &[String],
) -> bool {
    let subject = schema::subject("foreign key", &key.name, &existing.table);
    if key.parent_schema.is_some() || !tables.contains(&key.parent) {
        spec.report
            .skipped(subject, format_args!("the table `{}` that it references is not copied", key.parent));
        return false;
    }

    let is_standard =
        |action: &String| ["NO ACTION", "RESTRICT", "CASCADE", "SET NULL"].contains(&action.as_str());
    if !is_native(spec) {
        if !is_standard(&key.on_delete)
            || !is_standard(&key.on_update)
            || key.attributes.contains("NOT VALID")
        {
            spec.report.skipped(subject, "it is not validated, or has an action that cannot be translated");
            return false;
        }
        if key.is_match_full || !key.attributes.is_empty() {
            spec.report.altered(&subject, "the destination has neither `DEFERRABLE` nor `MATCH FULL`");
        }
    }

    let Some(other) = existing.foreign_keys.iter().find(|other| is_same_foreign_key(key, other)) else {
        return true;
    };

    // MySQL does not tell `NO ACTION` from `RESTRICT`.
    let actions =
        |key: &ForeignKey| [&key.on_delete, &key.on_update].map(|text| text.replace("NO ACTION", "RESTRICT"));
    if actions(key) != actions(other) {
        spec.report.altered(subject, "the destination already has it with other actions");
    }
    false
}

/// Replaces the rows of each table, in the open transactions of both sides.
fn load_tables(
    spec: &TransferSpec,
    names: &[String],
    mut from: Box<dyn Table>,
    started: Clock,
    to: &mut dyn SqlTable,
) -> Result<Summary, Error> {
    let mut rows = 0;
    let mut total = Summary::default();
    for name in names {
        sql(&mut *from)?.switch_to(name)?;
        to.switch_to(name)?;
        // The load takes ownership of the source's connection, and returns it for the next table.
        from = with_table(spec, name, |spec| {
            let mut source = RowSource::new(spec, Input::table(spec, from, Some(started))?, &[])?;
            let layout = to.layout()?;
            source.report_omissions(None, &layout)?;

            let mut load = Load::new(spec, source, to, layout.columns())?;
            let mut summary = load.write(to)?;
            load.report()?;
            load.read_back(to, &mut summary)?;

            rows += summary.rows.unwrap_or(0);
            total.bytes += summary.bytes;
            total.copied += summary.copied;
            load.source.into_table()
        })?;
    }

    spec.refuse_empty(rows)?;
    let is_verified = spec.options.verify == Verify::ReadBack;
    Ok(Summary { files: names.len() as u64, rows: Some(rows), is_verified, ..total })
}
