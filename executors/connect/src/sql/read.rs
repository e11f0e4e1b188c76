//! Reads a table or a query, whole or in ranges of the first column of its primary key.
//!
//! The ranges are called splits, and let several processes read one Oracle or SQL Server table in parallel.
//! To divide 900 rows into three, `plan` looks up the keys of rows 301 and 601. If those are 410 and 977, the
//! splits are:
//!
//! ```text
//! ["id",null,"410"]   ["id","410","977"]   ["id","977",null]
//! ```
//!
//! An incremental read also has a watermark (`Selection::since`), and selects only the rows in which a column
//! is NULL or at least that value.

use berth_connector::{Column, Error, ErrorKind, Row, Selection, Type};
use serde_json::json;

use super::catalog::{self, Field, TableName};
use super::dialect::Dialect;
use super::value::{self, Value};
use super::{Database, join, unexpected};
use crate::server::{Emit, Result, column_changed};

/// The longest `IN` list that Oracle accepts.
const MAX_SPLITS: u32 = 1000;

/// A column's name, its inclusive lower bound and its exclusive upper bound. A missing bound is open.
type Split = (Option<String>, Option<String>, Option<String>);

pub(super) struct Source<'a, D> {
    database: &'a Database<D>,
    /// The `FROM` clause.
    from: String,
    fields: Vec<Field>,
}

impl<'a, D: Dialect> Source<'a, D> {
    pub(super) fn of_table(database: &'a Database<D>, name: &TableName) -> Result<Option<Self>> {
        let Some(table) = database.table(name)? else { return Ok(None) };
        Ok(Some(Source { database, from: table.name.to_string(), fields: database.fields(&table)? }))
    }

    pub(super) fn of_query(database: &'a Database<D>, query: &str) -> Result<Self> {
        // The line break ends a trailing `--` comment, which would hide the parenthesis.
        let from = format!("({query}\n) q");
        let rows = database.session.describe(&format!("SELECT * FROM {from} WHERE 1 = 0"))?;
        let fields = rows.iter().map(Field::from_catalog::<D>).collect::<Result<_>>()?;
        Ok(Source { database, from, fields })
    }

    pub(super) fn columns(&self) -> Vec<Column> {
        self.fields.iter().map(Field::to_column::<D>).collect()
    }

    pub(super) fn count(&self) -> Result<u64> {
        self.database.count(&self.from)
    }

    /// Returns ranges with about the same number of rows. The first and the last one are open.
    pub(super) fn plan(&self, count: u32) -> Result<Vec<String>> {
        let key = catalog::primary_key(&self.fields).into_iter().next().filter(|field| is_ordered(field));
        let bounds = match key {
            Some(key) => self.bounds(key, count.min(MAX_SPLITS).into())?,
            None => {
                eprintln!(
                    "berth-connect: the source has no primary key that can be split, so it is read whole"
                );
                Vec::new()
            }
        };

        let column = key.map(|key| &key.name);
        let lower_bounds = [None].into_iter().chain(bounds.iter().map(Some));
        let upper_bounds = bounds.iter().map(Some).chain([None]);
        let ranges = lower_bounds.zip(upper_bounds);
        Ok(ranges.map(|(from, below)| json!([column, from, below]).to_string()).collect())
    }

    /// Returns the ascending values that divide the rows into `count` parts.
    fn bounds(&self, key: &Field, count: u64) -> Result<Vec<String>> {
        if count < 2 {
            return Ok(Vec::new());
        }

        let rows = self.count()?;
        let step = rows.div_ceil(count);
        let positions = join((1..count).map(|part| (part * step + 1).to_string()), ", ");

        // The bounds must ascend in the order in which `read` compares them. It binds text as Unicode, which
        // SQL Server may order differently from a `varchar` column, so sort by the converted value.
        let order = if key.kind == Some(Type::Text) { D::select(key) } else { key.quoted() };
        let numbered = format!("SELECT {}, ROW_NUMBER() OVER (ORDER BY {order}) berth_row", key.quoted());
        let sql = format!(
            "SELECT {} FROM ({numbered} FROM {}) n WHERE berth_row IN ({positions}) ORDER BY berth_row",
            D::select(key),
            self.from
        );

        let mut bounds = Vec::new();
        for row in self.database.session.rows(&sql, &[])? {
            bounds.extend(decode(&[key], row)?.into_iter().flatten());
        }
        bounds.dedup();
        Ok(bounds)
    }

    pub(super) fn read(&self, selection: &Selection, emit: &mut Emit<'_>) -> Result<()> {
        let mut fields = Vec::new();
        for column in &selection.columns {
            let field = self.field(&column.name)?;
            if !selection.mapped && field.kind != Some(column.kind) {
                return Err(column_changed(&column.name));
            }
            fields.push(field);
        }

        let (filter, parameters) = self.where_clause(selection)?;
        let values = join(fields.iter().map(|field| D::select(field)), ", ");
        let sql = format!("{}SELECT {values} FROM {}{filter}", D::BEFORE_READ, self.from);
        self.database.session.query(&sql, &parameters, &mut |row| emit(decode(&fields, row)?))
    }

    /// Returns the `WHERE` clause for a watermark and a split, which may be empty, and its parameters.
    fn where_clause(&self, selection: &Selection) -> Result<(String, Vec<Value>)> {
        let mut conditions = Vec::new();
        let mut parameters = Vec::new();
        let mut compare = |field: &Field, operator: &str, bound: &str| -> Result<String> {
            let bound = value::normalize(field, bound).ok_or_else(|| {
                Error::invalid(format!(
                    "`{bound}` is not a value of column `{}`; reload the table",
                    field.name
                ))
            })?;
            parameters.push(Value::of(field, Some(&bound)));
            Ok(format!("{} {operator} {}", field.quoted(), D::parameter(field, parameters.len())))
        };

        if let Some(since) = &selection.since {
            let field = self.field(&since.column)?;
            let is_recent = compare(field, ">=", &since.value)?;
            conditions.push(format!("({} IS NULL OR {is_recent})", field.quoted()));
        }

        if let Some(split) = &selection.split {
            let (name, from, below): Split = serde_json::from_str(split)
                .map_err(|_| Error::invalid("a split is malformed; start a new run"))?;
            let name = name.unwrap_or_default();
            for (operator, bound) in [(">=", from), ("<", below)] {
                let Some(bound) = bound else { continue };
                // A column that is no longer required may have NULLs, which no range includes.
                let key = self.fields.iter().find(|field| field.name == name && field.is_required);
                conditions.push(compare(key.ok_or_else(|| column_changed(&name))?, operator, &bound)?);
            }
        }

        let filter = if conditions.is_empty() {
            String::new()
        } else {
            format!(" WHERE {}", conditions.join(" AND "))
        };
        Ok((filter, parameters))
    }

    fn field(&self, name: &str) -> Result<&Field> {
        let field = catalog::find::<D>(&self.fields, name).ok_or_else(|| column_changed(name))?;
        if field.kind.is_some() {
            return Ok(field);
        }

        let cause = format!("column `{name}` has the unsupported type {}", field.native);
        Err(Error::invalid(format!("{cause}; use a `query` that converts it or leaves it out")))
    }
}

/// Returns `true` if comparing the field with parameters agrees with its sort order.
fn is_ordered(field: &Field) -> bool {
    !field.native.is_padded() && !matches!(field.kind, None | Some(Type::Float32 | Type::Float64))
}

/// Converts a row of [`Dialect::select`] expressions.
pub(super) fn decode(fields: &[&Field], row: Row) -> Result<Row> {
    if row.len() != fields.len() {
        return Err(unexpected("a row with the wrong number of values"));
    }

    let decode = |field: &Field, value: String| {
        value::normalize(field, &value).ok_or_else(|| {
            let cause = format!("cannot read `{value:.60}` in column `{}` as {}", field.name, field.native);
            Error::new(ErrorKind::Rejected, format!("{cause}; correct it, or convert it in a `query`"))
        })
    };
    fields.iter().zip(row).map(|(field, value)| value.map(|value| decode(field, value)).transpose()).collect()
}
