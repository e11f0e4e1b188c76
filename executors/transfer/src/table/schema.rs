//! The tables of a schema with their indexes and foreign keys, in a form that both databases share.

use super::column::Column;
use crate::error::Error;
use crate::report::Report;

/// The kind of an [`Object`] that has rows of its own.
pub(crate) const TABLE: &str = "table";

/// The schema around a table. In MySQL, that is its database.
pub(crate) trait Schema {
    fn table_name(&self) -> &str;

    /// Makes the connection work on another table of the schema. Its transaction and its locks are kept.
    fn switch_to(&mut self, table: &str) -> Result<(), Error>;

    /// Creates the schema, unless it exists.
    fn create_schema(&mut self) -> Result<(), Error>;

    /// Lists the tables, views, routines and so on. Partitions are part of their table.
    fn objects(&mut self) -> Result<Vec<Object>, Error>;

    /// Returns the table's indexes, other than its primary key.
    fn indexes(&mut self) -> Result<Vec<Index>, Error>;

    /// Describes the table, and keeps others from altering it until the transaction ends.
    fn definition(&mut self) -> Result<Definition, Error>;

    /// Returns the column with a type that can be part of a unique or foreign key.
    fn key_column(&self, column: Column) -> Column {
        column
    }

    /// Opens one transaction for all later imports, in which foreign keys do not restrict or cascade.
    fn begin_reload(&mut self, reload: &Reload<'_>) -> Result<(), Error>;

    /// Checks the foreign keys, and commits.
    fn commit_reload(&mut self, reload: &Reload<'_>) -> Result<(), Error>;
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Object {
    pub(crate) name: String,
    /// A noun, such as [`TABLE`] or `view`.
    pub(crate) kind: String,
}

/// What a table has apart from its columns and its primary key.
#[derive(Debug)]
pub(crate) struct Definition {
    pub(crate) table: String,
    pub(crate) indexes: Vec<Index>,
    pub(crate) foreign_keys: Vec<ForeignKey>,
    /// Noun phrases for whatever is never copied, such as triggers.
    pub(crate) extras: Vec<String>,
    /// The table's storage engine, if a snapshot does not cover it.
    pub(crate) unversioned_engine: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Index {
    pub(crate) name: String,
    pub(crate) is_unique: bool,
    /// Empty unless it is an ordinary index, which any database can build.
    pub(crate) columns: Vec<IndexColumn>,
    /// The definition in its own database's SQL, without the names of the index and the table.
    pub(crate) sql: String,
}

#[derive(Debug)]
pub(crate) struct IndexColumn {
    pub(crate) name: String,
    pub(crate) is_descending: bool,
}

impl IndexColumn {
    pub(crate) fn order(&self) -> &'static str {
        if self.is_descending { " DESC" } else { "" }
    }
}

#[derive(Debug)]
pub(crate) struct ForeignKey {
    pub(crate) name: String,
    pub(crate) columns: Vec<String>,
    /// The schema of the referenced table, unless it is the same.
    pub(crate) parent_schema: Option<String>,
    pub(crate) parent: String,
    pub(crate) parent_columns: Vec<String>,
    /// A referential action, such as `CASCADE`.
    pub(crate) on_delete: String,
    pub(crate) on_update: String,
    /// PostgreSQL's `MATCH FULL`.
    pub(crate) is_match_full: bool,
    /// PostgreSQL's clauses after the actions, such as `DEFERRABLE`.
    pub(crate) attributes: String,
}

impl ForeignKey {
    /// Formats the constraint for `ALTER TABLE ... ADD`. `parent` is the qualified name of the referenced table.
    pub(crate) fn sql(&self, parent: &str, quoted: fn(&str) -> String, is_native: bool) -> String {
        let list = |names: &[String]| names.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ");
        let ForeignKey { name, on_delete, on_update, attributes, .. } = self;
        let key = format!(
            "FOREIGN KEY ({}) REFERENCES {parent} ({})",
            list(&self.columns),
            list(&self.parent_columns)
        );
        let actions = format!("ON UPDATE {on_update} ON DELETE {on_delete}");
        if !is_native {
            return format!("{key} {actions}");
        }
        let matching = if self.is_match_full { " MATCH FULL" } else { "" };
        format!("CONSTRAINT {} {key}{matching} {actions} {attributes}", quoted(name))
    }
}

/// The replacement of the rows of several tables.
#[derive(Debug)]
pub(crate) struct Reload<'a> {
    /// Each table, with the indexes and foreign keys that it still lacks.
    pub(crate) tables: &'a [Definition],
    /// They come from the same kind of database, so they keep their names and their SQL. Otherwise the destination
    /// chooses the names, because the two databases require them to be unique in different scopes.
    pub(crate) is_native: bool,
    pub(crate) report: &'a Report,
}

impl Reload<'_> {
    pub(crate) fn includes(&self, table: &str) -> bool {
        self.tables.iter().any(|definition| definition.table == table)
    }
}

/// Names an index or a foreign key in the report.
pub(crate) fn subject(kind: &str, name: &str, table: &str) -> String {
    format!("{kind} `{name}` of `{table}`")
}
