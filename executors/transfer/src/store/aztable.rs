//! A table of Azure Table Storage. It has no fixed columns: each entity has properties of its own.
//!
//! Rows replace those with the same key, in requests that each take up to 100 entities of a partition, or none. There is no
//! transaction over all of them: readers see some rows before others, and a copy that breaks off leaves those that have come. The
//! next attempt writes the same entities again, so in the end each row is there once.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::value::RawValue;
use ureq::http::Method;

use crate::error::{Error, Kind};
use crate::http::{Answer, Headers, refusal};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::azure::sign::{self, Account};
use crate::store::objects::Objects;
use crate::table::column::{self, Column};
use crate::table::{Export, Import, LATE_MAX_MINUTES, PIECE, Table, rows};
use entity::{CHANGED, Entity, PARTITION, ROW};

mod entity;
mod import;

/// A table, or the entities of it that a filter takes.
pub(crate) struct AzTable {
    api: Objects<Account>,
    table: String,
    /// What is to hold for the entities, in the words of OData. It stands in place of a query.
    filter: Option<String>,
    /// For messages: `aztable://lake/orders`.
    shown: String,
    /// The columns of all entities, once they were looked through.
    columns: Option<Vec<Column>>,
}

impl AzTable {
    pub(crate) fn open(
        (name, connection): (&str, &Connection),
        table: &str,
        query: Option<&str>,
    ) -> Result<AzTable, Error> {
        let shown = format!("aztable://{name}/{table}");
        if table.is_empty() || !table.chars().all(|letter| letter.is_ascii_alphanumeric()) {
            let why =
                format!("{shown} names no table: write aztable://{name}/TABLE, with letters and digits");
            return Err(Error::invalid(why));
        }
        let account = Account::new(connection, sign::Service::Tables)?;
        let api = Objects::new(&shown, account, &Options::default());
        let (table, filter) = (table.to_owned(), query.map(str::to_owned));
        Ok(AzTable { api, table, filter, shown, columns: None })
    }

    /// Asks whether the account lets us in.
    pub(crate) fn reach((name, connection): (&str, &Connection), options: &Options) -> Result<(), Error> {
        let shown = format!("aztable://{name}");
        let api = Objects::new(&shown, Account::new(connection, sign::Service::Tables)?, options);
        let answer = api.ask(&Method::GET, "Tables", &[("$top", "1")], &headers(None), &[])?;
        if answer.is_good() {
            Ok(())
        } else {
            Err(refusal(&shown, "see its tables", &answer, &code(&answer)))
        }
    }

    /// One page of entities. `after` says where it begins. `None` if there is no such table.
    fn page(
        &self,
        filter: Option<&str>,
        select: &str,
        after: &[(String, String)],
    ) -> Result<Option<Answer>, Error> {
        let path = format!("{}()", self.table);
        let mut query: Vec<(&str, &str)> =
            after.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        query.extend(filter.map(|filter| ("$filter", filter)));
        query.extend((!select.is_empty()).then_some(("$select", select)));
        let answer = self.api.ask(&Method::GET, &path, &query, &headers(None), &[])?;
        match answer.status {
            _ if answer.is_good() => Ok(Some(answer)),
            404 => Ok(None),
            _ => Err(refusal(&self.shown, "read it", &answer, &code(&answer))),
        }
    }

    /// Gives `take` all entities, page by page. Returns false if there is no such table.
    fn each(
        &self,
        filter: Option<&str>,
        select: &str,
        mut take: impl FnMut(&[Entity<'_>]) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let mut after = Vec::new();
        loop {
            let Some(page) = self.page(filter, select, &after)? else { return Ok(false) };
            take(&self.entities(&page)?)?;
            // A page can be empty, and others come nevertheless.
            let next = ["NextPartitionKey", "NextRowKey"].into_iter().filter_map(|name| {
                let value = page.header(&format!("x-ms-continuation-{name}"))?;
                Some((name.to_owned(), value.to_owned()))
            });
            after = next.collect();
            if after.is_empty() {
                return Ok(true);
            }
        }
    }

    fn entities<'a>(&self, page: &'a Answer) -> Result<Vec<Entity<'a>>, Error> {
        let parsed = serde_json::from_slice::<BTreeMap<String, &RawValue>>(&page.text);
        let entities = parsed
            .and_then(|page| page.get("value").map_or(Ok(Vec::new()), |all| serde_json::from_str(all.get())));
        entities.map_err(|error| {
            Error::new(Kind::Away, format!("{} gives entities that make no sense: {error}", self.shown))
        })
    }
}

impl Table for AzTable {
    /// Looks through all entities, because each can have a property that no other has.
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        if self.columns.is_none() {
            let mut found = BTreeMap::new();
            let exists = self.each(self.filter.as_deref(), "", |entities| {
                entities.iter().for_each(|entity| note_columns(entity, &mut found));
                Ok(())
            })?;
            self.columns = exists.then(|| columns_of(found));
        }
        Ok(self.columns.clone())
    }

    /// The first page is enough: what it does not tell comes with the rows, or becomes text. A table without columns can be made here.
    fn taken(&mut self) -> Result<Option<Vec<Column>>, Error> {
        let mut found = BTreeMap::new();
        match self.page(None, "", &[])? {
            Some(page) => self.entities(&page)?.iter().for_each(|entity| note_columns(entity, &mut found)),
            None => self.make(&[])?,
        }
        Ok(Some(columns_of(found)))
    }

    fn make(&mut self, _: &[Column]) -> Result<(), Error> {
        let body = format!("{{\"TableName\":\"{}\"}}", self.table);
        let headers = headers(Some("application/json"));
        let answer = self.api.ask(&Method::POST, "Tables", &[], &headers, body.as_bytes())?;
        let code = code(&answer);
        match answer.is_good() || code == "TableAlreadyExists" {
            true => Ok(()),
            false => Err(refusal(&self.shown, "make it", &answer, &code)),
        }
    }

    fn export(&mut self, what: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        let columns = self.columns()?.unwrap_or_default();
        let mut filter = self.filter.clone();
        if let Some((name, value)) = what.since {
            let column = columns.iter().find(|column| column.name == name);
            let column =
                column.ok_or_else(|| Error::invalid(format!("{} has no column `{name}`", self.shown)))?;
            let mut least = value.to_owned();
            if column.kind == column::Kind::Instant {
                let time: Timestamp = value.parse().map_err(Error::invalid)?;
                let late = Duration::from_secs(60 * u64::from(LATE_MAX_MINUTES));
                least = (time.checked_sub(late)).map_err(Error::invalid)?.to_string();
            }
            let newer = format!("{name} ge {}", entity::literal(column.kind, &least));
            filter = Some(filter.map_or(newer.clone(), |filter| format!("({filter}) and {newer}")));
        }
        let failed = |error| Error::of_disk("write the rows", &error);
        let mut text = Vec::with_capacity(PIECE);
        rows::write(&mut text, columns.iter().map(|column| Some(column.name.as_str())));
        self.each(filter.as_deref(), "", |entities| {
            for entity in entities {
                let is_new = |name: &str| !columns.iter().any(|column| column.name == name);
                if let Some((name, _)) = entity::properties(entity).find(|(name, _)| is_new(name)) {
                    let why =
                        format!("{} has got the property `{name}` meanwhile: copy it again", self.shown);
                    return Err(Error::new(Kind::Away, why));
                }
                let value = |column: &Column| entity::read(column.kind, entity.get(&column.name)?);
                let row: rows::Row = columns.iter().map(value).collect();
                rows::write(&mut text, row.iter().map(Option::as_deref));
            }
            to.write_all(&text).map_err(failed)?;
            text.clear();
            Ok(())
        })?;
        to.write_all(&text).map_err(failed)
    }

    fn import(&mut self, from: &mut dyn Read, how: &mut Import) -> Result<u64, Error> {
        import::import(self, from, how)
    }

    fn greatest(&mut self, _: &str) -> Result<Option<String>, Error> {
        let why =
            format!("`newer_by` cannot be used with {}, which does not tell its newest row", self.shown);
        Err(Error::invalid(why))
    }

    fn count(&mut self) -> Result<u64, Error> {
        let mut count = 0;
        let exists = self.each(self.filter.as_deref(), PARTITION, |entities| {
            count += entities.len() as u64;
            Ok(())
        })?;
        match exists {
            true => Ok(count),
            false => Err(Error::new(Kind::Absent, format!("{} does not exist", self.shown))),
        }
    }
}

fn headers(content: Option<&str>) -> Headers {
    let always = [("accept", "application/json;odata=minimalmetadata"), ("dataserviceversion", "3.0")];
    let all = always.into_iter().chain(content.map(|content| ("content-type", content)));
    all.map(|(name, value)| (name, value.to_owned())).collect()
}

fn note_columns(entity: &Entity<'_>, found: &mut BTreeMap<String, column::Kind>) {
    for (name, kind) in entity::properties(entity) {
        let known = found.entry(name.to_owned()).or_insert(kind);
        *known = entity::widest(*known, kind);
    }
}

fn columns_of(mut found: BTreeMap<String, column::Kind>) -> Vec<Column> {
    found.retain(|name, _| ![PARTITION, ROW, CHANGED].contains(&name.as_str()));
    let others = found.into_iter().map(|(name, kind)| Column { kind, ..Column::text(&name) });
    entity::own_columns().into_iter().chain(others).collect()
}

/// The service's own word for what is wrong.
fn code(answer: &Answer) -> String {
    let text = String::from_utf8_lossy(&answer.text);
    let code = text.split_once("\"code\":\"").and_then(|(_, rest)| rest.split('"').next());
    code.or(answer.header("x-ms-error-code")).unwrap_or_default().to_owned()
}
