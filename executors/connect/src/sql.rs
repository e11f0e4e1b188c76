//! SQL databases. This module reads, splits and loads their tables. A [`Dialect`] supplies the SQL that
//! differs between them, and a [`Session`] runs it.

mod catalog;
mod checkpoints;
mod dialect;
mod endpoint;
mod load;
#[cfg(feature = "mssql")]
pub(crate) mod mssql;
#[cfg(feature = "oracle")]
pub(crate) mod oracle;
mod read;
mod script;
mod staging;
#[cfg(feature = "sql-stand-in")]
pub(crate) mod stand_in;
#[cfg(test)]
#[cfg(all(feature = "mssql", feature = "oracle"))]
mod tests;
mod type_name;
mod value;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::rc::Rc;

use berth_connector::{
    Capability, Checkpoints, Column, Error, Executed, Hello, Mode, Omission, Selection, Since, Statement,
};

use crate::server::{Connector, Emit, Load, Result, empty_if_denied};
use catalog::TableName;
use dialect::{Dialect, Session};

/// A table, or the result of a query.
struct Sql<D> {
    database: Database<D>,
    /// The table as the location names it.
    table: String,
    query: Option<String>,
}

/// A session that speaks the dialect `D`.
struct Database<D> {
    session: Rc<dyn Session>,
    dialect: PhantomData<D>,
}

impl<D> Clone for Database<D> {
    fn clone(&self) -> Self {
        Database { session: Rc::clone(&self.session), dialect: PhantomData }
    }
}

fn open<D: Dialect>(session: impl Session + 'static, hello: &Hello) -> Box<dyn Connector> {
    Box::new(Sql::<D> {
        database: Database { session: Rc::new(session), dialect: PhantomData },
        table: hello.table.clone(),
        query: hello.query.as_ref().map(|query| query.trim_end().trim_end_matches(';').to_owned()),
    })
}

impl<D: Dialect> Sql<D> {
    fn name(&self) -> Result<TableName> {
        self.database.resolve(&self.table)
    }

    /// Returns `None` if the table does not exist.
    fn find_source(&self) -> Result<Option<read::Source<'_, D>>> {
        match &self.query {
            Some(query) => read::Source::of_query(&self.database, query).map(Some),
            None => read::Source::of_table(&self.database, &self.name()?),
        }
    }

    fn source(&self) -> Result<read::Source<'_, D>> {
        self.find_source()?.ok_or_else(|| catalog::missing(&self.table))
    }
}

impl<D: Dialect> Connector for Sql<D> {
    fn capabilities(&self) -> Vec<Capability> {
        use Capability::*;
        vec![Read, Query, Since, Splits, Schema, Replace, Merge, Delete, Append, Checkpoints, Execute]
    }

    /// Does nothing, because the session has logged in.
    fn check(&self) -> Result<()> {
        Ok(())
    }

    fn describe(&self, _: Option<&Since>) -> Result<Option<Vec<Column>>> {
        Ok(self.find_source()?.map(|source| source.columns()))
    }

    fn omissions(&self) -> Result<Vec<Omission>> {
        if self.query.is_some() {
            return Ok(Vec::new());
        }

        // Both queries return one column, which names what is left out.
        let parameters = self.name()?.parameters();
        let subjects = |query| {
            let rows = empty_if_denied(self.database.session.rows(query, &parameters));
            rows.map(|rows| rows.into_iter().flatten().flatten())
        };

        let reason = "a read of the table does not return this; select what you need with `query`";
        let data = subjects(D::CATALOG.omissions)?.map(|subject| Omission::data(subject, reason));
        Ok(data.chain(subjects(D::CATALOG.definitions)?.map(Omission::definition)).collect())
    }

    fn count(&self) -> Result<u64> {
        self.source()?.count()
    }

    fn plan(&self, count: u32) -> Result<Vec<String>> {
        self.source()?.plan(count)
    }

    fn read(&self, selection: &Selection, emit: &mut Emit<'_>) -> Result<()> {
        self.source()?.read(selection, emit)
    }

    fn map(&self, columns: Vec<Column>, types: &BTreeMap<String, String>) -> Result<Vec<Column>> {
        load::map(&self.database, &self.name()?, &columns, types)
    }

    fn checkpoints(&self) -> Result<Checkpoints> {
        let Some(table) = self.database.table(&self.name()?)? else { return Ok(Checkpoints::new()) };
        checkpoints::read(&self.database, &table)
    }

    fn begin(&self, receipt: &str) -> Result<Option<String>> {
        script::begin(&self.database, receipt)
    }

    fn execute(&self, statement: &Statement) -> Result<Executed> {
        script::execute(&self.database, statement)
    }

    fn end(&self, receipt: &str, outputs: &str) -> Result<()> {
        script::end(&self.database, receipt, outputs)
    }

    fn write(&self, columns: Vec<Column>, mode: Mode) -> Result<Box<dyn Load>> {
        Ok(Box::new(load::Staged::start(self.database.clone(), self.name()?, &columns, mode)?))
    }
}

/// Returns the error for a result that the database's documentation rules out.
fn unexpected(what: &str) -> Error {
    Error::invalid(format!(
        "the server returned {what}; report this as a bug of Berth, with the server's version"
    ))
}

fn join(parts: impl IntoIterator<Item = String>, separator: &str) -> String {
    parts.into_iter().collect::<Vec<_>>().join(separator)
}
