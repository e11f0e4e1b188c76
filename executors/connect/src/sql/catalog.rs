//! Looks up tables and columns in the system catalog of Oracle or SQL Server, and writes their names as SQL.
//!
//! A column has two descriptions, between which this module converts. A `Field` is the database's: the stored
//! name and the native type, such as `ORDER_ID NUMBER(9,0)`. A `Column` is the portable one that other stores
//! see, here `order_id` of the type `Int32`. The type parameter `D` supplies each database's catalog queries
//! and type mapping.

use std::fmt;

use berth_connector::{Column, Error, ErrorKind, Row, Type};

use super::dialect::Dialect;
use super::type_name::TypeName;
use super::value::Value;
use super::{Database, join, unexpected};
use crate::server::Result;

/// Displays as SQL.
#[derive(Debug, Clone)]
pub(super) struct TableName {
    pub(super) schema: String,
    pub(super) name: String,
}

impl TableName {
    /// Returns the parameters of a catalog query.
    pub(super) fn parameters(&self) -> [Value; 2] {
        [Value::text(&self.schema), Value::text(&self.name)]
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", quote(&self.schema), quote(&self.name))
    }
}

/// An existing table or view.
pub(super) struct Table {
    pub(super) name: TableName,
    /// Differs from that of an earlier table with the same name.
    pub(super) id: String,
    pub(super) is_view: bool,
}

/// A column as the database has it.
#[derive(Debug, Clone)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) native: TypeName,
    /// `None` if the type cannot be transferred.
    pub(super) kind: Option<Type>,
    pub(super) is_required: bool,
    /// Position in the primary key, from 0.
    pub(super) key: Option<u16>,
    pub(super) generated: Option<Generated>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Generated {
    /// Can only be read.
    Computed,
    /// Can be inserted, but not updated.
    Identity,
}

impl Field {
    /// Creates a nullable field.
    pub(super) fn new<D: Dialect>(name: String, native: &str) -> Field {
        let native = TypeName::parse(native);
        let kind = if native.is_plain { D::kind(&native) } else { None };
        Field { name, native, kind, is_required: false, key: None, generated: None }
    }

    /// Creates the field in which a new table stores a column. `native` overrides its type.
    ///
    /// Without an override, a column from the same kind of database keeps its native type, and any other gets
    /// the dialect's default for its portable type.
    pub(super) fn for_column<D: Dialect>(column: &Column, native: Option<&str>) -> Field {
        let own =
            column.native_type.as_deref().and_then(|name| name.strip_prefix(D::SCHEME)?.strip_prefix(':'));
        let default = D::type_for(column.kind, column.key.is_some());
        Field {
            is_required: column.required || column.key.is_some(),
            key: column.key,
            ..Field::new::<D>(stored_name::<D>(&column.name), native.or(own).unwrap_or(&default))
        }
    }

    /// Parses a row of [`Catalog::columns`](super::dialect::Catalog::columns).
    pub(super) fn from_catalog<D: Dialect>(row: &Row) -> Result<Field> {
        let value = |index: usize| row.get(index).and_then(Option::as_deref);
        let [name, type_name, collation, required, generated, key_position]: [Option<&str>; 6] =
            std::array::from_fn(value);

        let name = name.ok_or_else(|| Error::invalid("a column has no name; give it one with `AS`"))?;
        let native = join([type_name, collation].into_iter().flatten().map(str::to_owned), " COLLATE ");

        // The catalog counts positions from 1.
        let position = |text: &str| text.parse::<u16>().ok()?.checked_sub(1);
        Ok(Field {
            is_required: required == Some("1"),
            generated: generated
                .map(|how| if how == "identity" { Generated::Identity } else { Generated::Computed }),
            key: key_position
                .map(|text| position(text).ok_or_else(|| unexpected("an invalid key")))
                .transpose()?,
            ..Field::new::<D>(name.to_owned(), &native)
        })
    }

    pub(super) fn to_column<D: Dialect>(&self) -> Column {
        Column {
            native_type: Some(format!("{}:{}", D::SCHEME, self.native)),
            required: self.is_required,
            key: self.key,
            // A type that cannot be transferred is an error only if its column is read or written.
            ..Column::new(&column_name::<D>(&self.name), self.kind.unwrap_or(Type::Text))
        }
    }

    pub(super) fn quoted(&self) -> String {
        quote(&self.name)
    }

    /// Returns the field's part of a `CREATE TABLE` statement.
    pub(super) fn definition<D: Dialect>(&self) -> String {
        format!(
            "{} {} {}",
            self.quoted(),
            D::declare(self),
            if self.is_required { "NOT NULL" } else { "NULL" }
        )
    }
}

/// Finds a field by the name of its column or, failing that, by the only name that differs in case alone.
pub(super) fn find<'a, D: Dialect>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    if let Some(exact) = fields.iter().find(|field| column_name::<D>(&field.name) == name) {
        return Some(exact);
    }

    let mut similar = fields.iter().filter(|field| field.name.eq_ignore_ascii_case(name));
    match (similar.next(), similar.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    }
}

/// Returns the fields of the primary key in order.
pub(super) fn primary_key(fields: &[Field]) -> Vec<&Field> {
    let mut key: Vec<_> = fields.iter().filter(|field| field.key.is_some()).collect();
    key.sort_by_key(|field| field.key);
    key
}

/// Returns the quoted names, separated by commas.
pub(super) fn list<'a>(fields: impl IntoIterator<Item = &'a Field>) -> String {
    join(fields.into_iter().map(Field::quoted), ", ")
}

/// Returns the definitions of the fields and of their key, which becomes this `constraint`.
pub(super) fn definitions<D: Dialect>(fields: &[Field], constraint: &str) -> String {
    let key = primary_key(fields);
    let key = (!key.is_empty()).then(|| format!("{constraint} ({})", list(key)));
    join(fields.iter().map(Field::definition::<D>).chain(key), ", ")
}

pub(super) fn missing(table: &str) -> Error {
    Error::new(
        ErrorKind::NotFound,
        format!("`{table}` does not exist; check its name and the user's privileges"),
    )
}

pub(super) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the name that other stores see for a stored name.
///
/// Oracle stores unquoted names in uppercase, so `ORDER_ID` becomes `order_id`, which needs no quotes
/// elsewhere. A name that needs quotes in Oracle, such as `OrderId`, is unchanged.
pub(super) fn column_name<D: Dialect>(stored: &str) -> String {
    let is_folded = D::FOLDS_TO_UPPERCASE && is_simple(stored, char::is_ascii_uppercase);
    if is_folded { stored.to_ascii_lowercase() } else { stored.to_owned() }
}

/// The inverse of [`column_name`].
pub(super) fn stored_name<D: Dialect>(name: &str) -> String {
    let is_folded = D::FOLDS_TO_UPPERCASE && is_simple(name, char::is_ascii_lowercase);
    if is_folded { name.to_ascii_uppercase() } else { name.to_owned() }
}

fn is_simple(name: &str, is_letter: fn(&char) -> bool) -> bool {
    name.starts_with(|c| is_letter(&c)) && name.chars().all(|c| is_letter(&c) || "0123456789_$#".contains(c))
}

/// Splits off an identifier, which may be in double quotes or brackets.
fn split_identifier<D: Dialect>(text: &str) -> Option<(String, &str)> {
    let (name, rest) = match (text.strip_prefix('"'), text.strip_prefix('[')) {
        (Some(quoted), _) => quoted.split_once('"').map(|(name, rest)| (name.to_owned(), rest))?,
        (_, Some(quoted)) => quoted.split_once(']').map(|(name, rest)| (name.to_owned(), rest))?,
        (None, None) => {
            let (name, rest) = text.split_at(text.find(['.', '/']).unwrap_or(text.len()));
            (if D::FOLDS_TO_UPPERCASE { name.to_uppercase() } else { name.to_owned() }, rest)
        }
    };
    (!name.is_empty()).then_some((name, rest))
}

impl<D: Dialect> Database<D> {
    /// Parses `[SCHEMA.]TABLE`.
    pub(super) fn resolve(&self, text: &str) -> Result<TableName> {
        let invalid = || {
            Error::invalid(format!("`{text}` is not a table; use {}://CONNECTION/SCHEMA.TABLE", D::SCHEME))
        };
        let (first, rest) = split_identifier::<D>(text).ok_or_else(invalid)?;
        if rest.is_empty() {
            return Ok(TableName { schema: self.value(D::CATALOG.default_schema)?, name: first });
        }
        match rest.strip_prefix('.').and_then(split_identifier::<D>) {
            Some((name, "")) => Ok(TableName { schema: first, name }),
            _ => Err(invalid()),
        }
    }

    pub(super) fn table(&self, name: &TableName) -> Result<Option<Table>> {
        let Some(row) = self.session.rows(D::CATALOG.table, &name.parameters())?.pop() else {
            return Ok(None);
        };
        let Ok([Some(stored), Some(id), Some(is_table)]) = <[_; 3]>::try_from(row) else {
            return Err(unexpected("an incomplete description of the table"));
        };
        Ok(Some(Table { name: TableName { name: stored, ..name.clone() }, id, is_view: is_table != "1" }))
    }

    pub(super) fn fields(&self, table: &Table) -> Result<Vec<Field>> {
        let rows = self.session.rows(D::CATALOG.columns, &table.name.parameters())?;
        rows.iter().map(Field::from_catalog::<D>).collect()
    }

    /// Counts the rows of a table or subquery.
    pub(super) fn count(&self, from: &str) -> Result<u64> {
        let count = self.value(&format!("SELECT {} FROM {from}", D::COUNT))?;
        count.parse().map_err(|_| unexpected("an invalid count"))
    }

    /// Creates a table for Berth's own records. It looks for the table first, so that a user who may not
    /// create tables can use an existing one.
    pub(super) fn ensure_table(&self, name: &TableName, fields: &[Field]) -> Result<()> {
        if self.table(name)?.is_some() {
            return Ok(());
        }
        self.create_if_absent(&format!("CREATE TABLE {name} ({})", definitions::<D>(fields, "PRIMARY KEY")))
    }

    /// Runs a statement that creates a table, unless the table exists.
    pub(super) fn create_if_absent(&self, statement: &str) -> Result<()> {
        match self.session.execute(statement) {
            Err(error) if error.kind == ErrorKind::Conflict => Ok(()),
            result => result,
        }
    }

    fn value(&self, query: &str) -> Result<String> {
        let row = self.session.rows(query, &[])?.pop();
        row.and_then(|mut row| row.pop()?).ok_or_else(|| unexpected(&format!("no value for `{query}`")))
    }
}
