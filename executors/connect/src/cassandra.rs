//! Apache Cassandra, through ScyllaDB's driver (`docs/design/row-transfers.md#cassandra`).
//!
//! `berth-transfer` copies rows between stores. It runs this connector as a child process, and each of its
//! requests calls one method of `Connector`. Values travel as text.
//!
//! - To read a table, it calls `describe` for the columns, and then `read`. `plan` divides the table into
//!   splits, which are ranges of partition tokens that several processes can read in parallel.
//! - To write one, it calls `map` to learn in which types the columns would be stored, and then `write`.
//! - To verify a load, it reads the table back with `Selection::mapped` set. Cassandra reorders sets and
//!   maps, so both that read and `normalize`, which converts the source's rows, sort them the same way.

mod checkpoints;
mod client;
mod load;
mod omissions;
mod table;
mod tls;
mod types;
mod value;

use std::collections::BTreeMap;
use std::rc::Rc;

use berth_connector::{
    Capability, Checkpoints, Column, Error, ErrorKind, Hello, Mode, Omission, Row, Selection, Since, Type,
};
use jiff::civil::DateTime;
use scylla::statement::prepared::PreparedStatement;
use scylla::value::CqlValue;

use crate::server::{self, Connector, Emit, Load, Result};
use crate::text::UTC;
use client::Client;
use table::Table;

/// How much of an unreadable value an error quotes.
const VALUE_CHARS_SHOWN: usize = 60;

pub(crate) struct Cassandra {
    client: Rc<Client>,
    table_name: String,
    query: Option<String>,
}

impl Cassandra {
    pub(crate) fn open(hello: &Hello) -> Result<Cassandra> {
        if !hello.table.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(Error::invalid(
                "use cassandra://CONNECTION/TABLE; the connection names the keyspace",
            ));
        }

        let is_select = |query: &str| {
            query.trim_start().get(.."SELECT".len()).is_some_and(|start| start.eq_ignore_ascii_case("SELECT"))
        };
        if !hello.query.as_deref().is_none_or(is_select) {
            return Err(Error::invalid("invalid `query`: use a CQL statement that starts with SELECT"));
        }

        let client = Rc::new(Client::connect(&hello.connection)?);
        Ok(Cassandra { client, table_name: hello.table.clone(), query: hello.query.clone() })
    }

    fn table(&self) -> Option<Table> {
        Table::find(&self.client, &self.table_name)
    }

    fn existing_table(&self) -> Result<Table> {
        self.table()
            .ok_or_else(|| Error::new(ErrorKind::NotFound, "the table does not exist; check its name"))
    }

    /// Prepares the statement that returns all rows, or those of one split.
    fn select(&self, split: Option<&str>) -> Result<PreparedStatement> {
        if let Some(query) = &self.query {
            if split.is_some() {
                return Err(server::unsupported("split"));
            }
            return self.client.prepare(query);
        }

        let table = self.existing_table()?;
        let range = match split {
            Some(split) => token_condition(&table, split)?,
            None => String::new(),
        };
        self.client.prepare(&format!("SELECT * FROM {}{range}", table.quoted_name()))
    }

    /// Returns the columns of a result. They have a key if they include the whole primary key of their table.
    fn columns(&self, select: &PreparedStatement) -> Result<Vec<Column>> {
        let result = select.get_current_result_set_col_specs();
        let specs = result.get();

        // Find the table that the result comes from. It is ignored if it is in another keyspace, or if the
        // result lacks a part of its primary key.
        let origin = specs.iter().next().map(|spec| spec.table_spec());
        let table = origin.filter(|origin| origin.ks_name() == self.client.keyspace);
        let table = table.and_then(|origin| Table::find(&self.client, origin.table_name()));
        let table = table.filter(|table| table.key().all(|name| specs.get_by_name(name).is_some()));

        let column = |name: &str, returned| {
            // Only the schema records which types are frozen.
            let declared = match &table {
                Some(table) if self.query.is_none() => table.type_of(name),
                _ => None,
            };
            let key = table.as_ref().and_then(|table| table.key_position(name));
            Ok(Column { key, ..types::column(name, declared.unwrap_or(returned))? })
        };
        specs.iter().map(|spec| column(spec.name(), spec.typ())).collect()
    }
}

impl Connector for Cassandra {
    fn capabilities(&self) -> Vec<Capability> {
        use Capability::{Checkpoints, Delete, Merge, Normalize, Query, Read, Schema, Since, Splits};
        let splits = self.query.is_none().then_some(Splits);
        [Read, Query, Since, Schema, Merge, Delete, Normalize, Checkpoints]
            .into_iter()
            .chain(splits)
            .collect()
    }

    /// Does nothing, because opening the connector has logged in and found the keyspace.
    fn check(&self) -> Result<()> {
        Ok(())
    }

    fn describe(&self, _: Option<&Since>) -> Result<Option<Vec<Column>>> {
        if self.query.is_none() && self.table().is_none() {
            return Ok(None);
        }

        let mut columns = self.columns(&self.select(None)?)?;
        if self.query.is_none() {
            // This is the order in the files of `cqlsh`, which have no header by default.
            columns.sort_by_key(|column| (column.key.unwrap_or(u16::MAX), column.name.clone()));
        }
        Ok(Some(columns))
    }

    fn omissions(&self) -> Result<Vec<Omission>> {
        if self.query.is_some() {
            return Ok(Vec::new());
        }

        let Some(table) = self.table() else { return Ok(Vec::new()) };
        let mut found = server::empty_if_denied(omissions::definitions(&self.client, &table))?;
        found.extend(server::empty_if_denied(omissions::expiry(&self.client, &table))?);
        Ok(found)
    }

    /// Reads the rows page by page, because `COUNT(*)` times out on a large table.
    fn count(&self) -> Result<u64> {
        let select = match &self.query {
            Some(query) => self.client.prepare(query)?,
            None => self.client.prepare(&self.existing_table()?.select_partition_keys())?,
        };

        let mut count = 0;
        self.client.scan(select, |_| {
            count += 1;
            Ok(())
        })?;
        Ok(count)
    }

    fn has_rows(&self) -> Result<bool> {
        if self.query.is_some() {
            return Ok(self.count()? > 0);
        }

        let is_empty = self.existing_table()?.is_empty(&self.client)?;
        Ok(!is_empty)
    }

    /// Divides the token ring evenly. A split is `START END`, and excludes its start.
    fn plan(&self, count: u32) -> Result<Vec<String>> {
        let partitioner = self.client.first_value("SELECT partitioner FROM system.local", ())?;
        let partitioner = partitioner.and_then(CqlValue::into_string);
        if !partitioner.is_some_and(|name| name.ends_with("Murmur3Partitioner")) {
            return Err(Error::invalid(
                "only a cluster with Murmur3Partitioner can be split; remove `count` and `splits`",
            ));
        }

        // No partition has the lowest token, so the first split can exclude its start too.
        let bound = |index: u32| {
            i128::from(i64::MIN) + i128::from(u64::MAX) * i128::from(index) / i128::from(count.max(1))
        };
        Ok((0..count.max(1)).map(|index| format!("{} {}", bound(index), bound(index + 1))).collect())
    }

    fn read(&self, selection: &Selection, emit: &mut Emit<'_>) -> Result<()> {
        let Selection { columns, since, split, mapped } = selection;
        let select = self.select(split.as_deref())?;
        let current = self.columns(&select)?;

        // An ordinary read requires exactly the columns and types that `describe` returned. A read that
        // verifies a load matches by name only, and ignores other columns.
        let find = |wanted: &Column| {
            current
                .iter()
                .position(|column| column.name == wanted.name && (*mapped || column.kind == wanted.kind))
        };
        let indexes: Option<Vec<usize>> = columns.iter().map(find).collect();
        let indexes = indexes.ok_or_else(changed)?;
        if !*mapped && indexes.len() != current.len() {
            return Err(changed());
        }

        let since = since.as_ref().map(|since| LowerBound::new(columns, since)).transpose()?;
        self.client.scan(select, |mut values| {
            if values.len() != current.len() {
                return Err(changed());
            }
            if *mapped {
                values.iter_mut().flatten().for_each(value::sort);
            }

            let text = |index: &usize| {
                let value = values[*index].as_ref();
                value
                    .map(|value| value::to_text(value).ok_or_else(|| unreadable(&current[*index], value)))
                    .transpose()
            };
            let row: Vec<_> = indexes.iter().map(text).collect::<Result<_>>()?;
            if since.as_ref().is_none_or(|since| since.admits(&row)) { emit(row) } else { Ok(()) }
        })
    }

    fn map(&self, columns: Vec<Column>, declared: &BTreeMap<String, String>) -> Result<Vec<Column>> {
        let table = self.table();
        let map = |source: Column| {
            let existing = table.as_ref().and_then(|table| table.type_of(&source.name));
            let cql_type = match (existing, declared.get(&source.name)) {
                (Some(existing), _) => existing.clone(),
                (None, Some(name)) => types::parse(name, &self.client.user_types())?,
                (None, None) => types::for_column(&source, &self.client.user_types())?,
            };
            let stored = types::column(&source.name, &cql_type)?;

            // JSON that is stored in a text column keeps the type JSON, so that the transfer sends arrays in
            // JSON syntax.
            let kind =
                if (source.kind, stored.kind) == (Type::Json, Type::Text) { Type::Json } else { stored.kind };
            let key = table.as_ref().map_or(source.key, |table| table.key_position(&source.name));
            Ok(Column { kind, key, ..stored })
        };
        columns.into_iter().map(map).collect()
    }

    fn normalize(&self, columns: &[Column], rows: &mut [Row]) -> Result<()> {
        let table = self.existing_table()?;
        let cells = rows.iter_mut().flat_map(|row| columns.iter().zip(row));
        for (column, cell) in cells.filter(|(column, _)| column.kind == Type::Json) {
            if let Some((text, cql_type)) = cell.as_deref().zip(table.type_of(&column.name))
                && let Some(mut stored) = value::to_cell(text, cql_type, column.key.is_some())
            {
                stored.iter_mut().for_each(value::sort);
                *cell = stored.map(|value| value::to_text(&value).unwrap_or_else(|| text.to_owned()));
            }
        }
        Ok(())
    }

    fn checkpoints(&self) -> Result<Checkpoints> {
        let Some(table) = self.table() else { return Ok(Checkpoints::new()) };
        checkpoints::read(&self.client, &table)
    }

    fn write(&self, columns: Vec<Column>, mode: Mode) -> Result<Box<dyn Load>> {
        if mode != Mode::Merge {
            return Err(Error::invalid(
                "Cassandra can only write rows by their keys; use `rows.mode: merge`",
            ));
        }
        Ok(Box::new(load::Merge::start(Rc::clone(&self.client), &self.table_name, &columns)?))
    }
}

fn token_condition(table: &Table, split: &str) -> Result<String> {
    let invalid = || Error::invalid(format!("`{split}` is not a token range"));
    let (start, end) = split.split_once(' ').ok_or_else(invalid)?;
    let start: i64 = start.parse().map_err(|_| invalid())?;
    let end: i64 = end.parse().map_err(|_| invalid())?;

    let token = format!("token({})", table::quoted_list(&table.partition_key));
    Ok(format!(" WHERE {token} > {start} AND {token} <= {end}"))
}

/// The filter of an incremental read: it admits the rows in which a column is NULL or at least `bound`.
///
/// CQL cannot select the rows in which a column is NULL, so all rows are read, and filtered here.
struct LowerBound {
    index: usize,
    kind: Type,
    bound: f64,
}

impl LowerBound {
    fn new(columns: &[Column], Since { column: name, value }: &Since) -> Result<LowerBound> {
        let incomparable = || {
            Error::invalid(format!("cannot compare `{name}` with {value}; use another column for `newer_by`"))
        };

        let index = columns.iter().position(|column| column.name == *name).ok_or_else(incomparable)?;
        let kind = columns[index].kind;
        let bound = LowerBound::position(kind, value).ok_or_else(incomparable)?;
        Ok(LowerBound { index, kind, bound })
    }

    /// Converts a value to a number for comparison.
    ///
    /// Rounding keeps the order, so it can admit a value just below the bound, but never drops one above it.
    fn position(kind: Type, text: &str) -> Option<f64> {
        match kind {
            Type::Date | Type::TimestampTz { .. } => {
                let moment: DateTime = text.strip_suffix(UTC).unwrap_or(text).parse().ok()?;
                Some(moment.duration_since(DateTime::ZERO).as_secs_f64())
            }
            _ => text.parse().ok().filter(|number: &f64| !number.is_nan()),
        }
    }

    fn admits(&self, row: &[Option<String>]) -> bool {
        let position = row[self.index].as_deref().and_then(|text| LowerBound::position(self.kind, text));
        position.is_none_or(|position| position >= self.bound)
    }
}

fn changed() -> Error {
    Error::new(ErrorKind::Unavailable, "the table's columns have changed during the transfer; run it again")
}

fn unreadable(column: &Column, value: &CqlValue) -> Error {
    let start: String = format!("{value:?}").chars().take(VALUE_CHARS_SHOWN).collect();
    let cause = format!("`{start}` in column `{}` is empty or invalid", column.name);
    Error::new(ErrorKind::Rejected, format!("{cause}; correct it, or convert it with `query`"))
}
