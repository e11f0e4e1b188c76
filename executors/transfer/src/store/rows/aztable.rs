//! Azure Table Storage, through its REST API. A table is schemaless: each entity has its own properties.
//!
//! Rows are upserted in atomic batches of up to 100 entities of one partition. No transaction spans batches,
//! so readers see some rows before others, and an interrupted transfer leaves the rows written so far. The
//! next attempt writes the same entities again, so each row ends up present exactly once.
//!
//! An export needs fixed columns before its first row, so it scans the table twice: once to collect the names
//! and types of all properties, and once to write the rows.

use std::collections::BTreeMap;
use std::io::Write;

use berth_connector::CheckpointUpdate;
use serde_json::value::RawValue;
use ureq::http::Method;

use crate::error::{Error, Kind};
use crate::format::edm;
use crate::http::{ErrorResponse, Headers, Response};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::files::azure::account::{self, Account};
use crate::store::files::objects::{ObjectClient, Protocol as _};
use crate::table::column::{self, Column};
use crate::table::rows::{self, Rows};
use crate::table::{BUFFER_SIZE, Count, Destination, Export, Import, Layout, Omission, ReadBack, Table};
use entity::{Entity, PARTITION, Schema, TIMESTAMP};

mod entity;
mod import;

/// A table, optionally restricted by a filter.
pub(crate) struct AzTable {
    api: ObjectClient<Account>,
    table: String,
    /// An OData filter, which takes the place of a query.
    filter: Option<String>,
    /// Name used in messages: `aztable://lake/orders`.
    display_name: String,
    /// The properties of all entities, cached after a full scan.
    schema: Option<Schema>,
    /// The columns that a load writes.
    prepared: Vec<Column>,
}

impl AzTable {
    pub(crate) fn open(
        name: &str,
        connection: &Connection,
        table: &str,
        query: Option<&str>,
    ) -> Result<AzTable, Error> {
        let display_name = format!("aztable://{name}/{table}");
        if table.is_empty() || !table.chars().all(|letter| letter.is_ascii_alphanumeric()) {
            let why = format!(
                "invalid table name in {display_name}; use aztable://{name}/TABLE, with only letters and digits"
            );
            return Err(Error::invalid(why));
        }

        let account = Account::new(connection, account::Service::Tables)?;
        let api = ObjectClient::new(&display_name, account, &Options::default());
        let table = table.to_owned();
        let filter = query.map(str::to_owned);
        Ok(AzTable { api, table, filter, display_name, schema: None, prepared: Vec::new() })
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let display_name = format!("aztable://{name}");
        let api =
            ObjectClient::new(&display_name, Account::new(connection, account::Service::Tables)?, options);

        // A SAS for one table is not valid for listing the tables.
        let table = api.account.access().credential()?.sas_field("tn");
        let path = table.map_or_else(|| "Tables".to_owned(), |table| format!("{table}()"));
        let response = api.request(&Method::GET, &path, &[("$top", "1")], &headers(None), &[])?;

        let code = ErrorResponse::of(&response).code;
        // The service checks permissions only after it has accepted the credentials.
        if response.is_success() || code == "AuthorizationPermissionMismatch" {
            Ok(())
        } else {
            Err(api.status_error("access", &response))
        }
    }

    fn create(&self) -> Result<(), Error> {
        let body = format!("{{\"TableName\":\"{}\"}}", self.table);
        let headers = headers(Some("application/json"));
        let response = self.api.request(&Method::POST, "Tables", &[], &headers, body.as_bytes())?;
        let error_code = ErrorResponse::of(&response).code;
        if response.is_success() || error_code == "TableAlreadyExists" {
            Ok(())
        } else {
            Err(self.api.status_error("create", &response))
        }
    }

    /// Fetches the page of entities at the continuation token `after`. Returns `None` if the table does not
    /// exist.
    fn page(
        &self,
        filter: Option<&str>,
        select: &str,
        after: &[(String, String)],
    ) -> Result<Option<Response>, Error> {
        let path = format!("{}()", self.table);
        let mut query: Vec<(&str, &str)> =
            after.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        if let Some(filter) = filter {
            query.push(("$filter", filter));
        }
        if !select.is_empty() {
            query.push(("$select", select));
        }

        let response = self.api.request(&Method::GET, &path, &query, &headers(None), &[])?;
        match response.status {
            _ if response.is_success() => Ok(Some(response)),
            404 => Ok(None),
            _ => Err(self.api.status_error("read", &response)),
        }
    }

    /// Passes each page of entities to `consume`. Returns `false` if the table does not exist.
    /// `select` lists the properties to fetch. If it is empty, all are fetched.
    fn for_each_page(
        &self,
        filter: Option<&str>,
        select: &str,
        mut consume: impl FnMut(&[Entity<'_>]) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let mut after = Vec::new();
        loop {
            let Some(page) = self.page(filter, select, &after)? else { return Ok(false) };
            consume(&self.entities(&page)?)?;

            // An empty page can still have a continuation token.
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

    fn entities<'a>(&self, page: &'a Response) -> Result<Vec<Entity<'a>>, Error> {
        let parsed = serde_json::from_slice::<BTreeMap<String, &RawValue>>(&page.body);
        let entities = parsed
            .and_then(|page| page.get("value").map_or(Ok(Vec::new()), |all| serde_json::from_str(all.get())));
        entities.map_err(|error| {
            Error::new(
                Kind::Unavailable,
                format!("cannot read {}: invalid entities in the response: {error}", self.display_name),
            )
        })
    }
}

impl Table for AzTable {
    /// Returns the table's columns. This scans all entities, because any entity can have a property that no
    /// other has.
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        if self.schema.is_none() {
            let mut schema = Schema::default();
            let exists = self.for_each_page(self.filter.as_deref(), "", |entities| {
                entities.iter().for_each(|entity| schema.add(entity));
                Ok(())
            })?;
            self.schema = exists.then_some(schema);
        }
        Ok(self.schema.as_ref().map(Schema::columns))
    }

    /// An entity is nothing but its properties.
    fn omissions(&mut self) -> Result<Vec<Omission>, Error> {
        Ok(Vec::new())
    }

    fn export(&mut self, options: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        let columns = self.columns()?.unwrap_or_default();
        let schema = self.schema.clone().unwrap_or_default();

        // An incremental export wants only the rows from a given value on. A server-side filter would miss
        // entities that lack the property or have it with another type, so it is used only if there are none.
        let mut filter = self.filter.clone();
        if let Some((name, value)) = options.since
            && schema.is_uniform(name)
        {
            let column = columns.iter().find(|column| column.name == name);
            let column = column
                .ok_or_else(|| Error::invalid(format!("{} has no column `{name}`", self.display_name)))?;
            let newer = format!("{name} ge {}", entity::literal(column.kind, value));
            filter = match filter {
                Some(own) => Some(format!("({own}) and {newer}")),
                None => Some(newer),
            };
        }

        let failed = |error| Error::from_disk("write the rows", &error);
        let mut text = Vec::with_capacity(BUFFER_SIZE);
        rows::write(&mut text, columns.iter().map(|column| Some(column.name.as_str())));
        self.for_each_page(filter.as_deref(), "", |entities| {
            for entity in entities {
                let row = schema.row(entity).map_err(|name| {
                    let why = format!(
                        "property `{name}` was added or changed its type during the transfer; run it again"
                    );
                    Error::new(Kind::Unavailable, format!("cannot read {}: {why}", self.display_name))
                })?;
                rows::write(&mut text, row.iter().map(Option::as_deref));
            }
            to.write_all(&text).map_err(failed)?;
            text.clear();
            Ok(())
        })?;
        to.write_all(&text).map_err(failed)
    }
}

impl Count for AzTable {
    fn count(&mut self) -> Result<u64, Error> {
        let mut count = 0;
        let exists = self.for_each_page(self.filter.as_deref(), PARTITION, |entities| {
            count += entities.len() as u64;
            Ok(())
        })?;
        if exists {
            Ok(count)
        } else {
            Err(Error::new(Kind::NotFound, format!("{} does not exist", self.display_name)))
        }
    }
}

impl Destination for AzTable {
    /// Goes by the first page of entities, to avoid scanning them all.
    fn layout(&mut self) -> Result<Layout, Error> {
        let mut schema = Schema::default();
        if let Some(page) = self.page(None, "", &[])? {
            self.entities(&page)?.iter().for_each(|entity| schema.add(entity));
        }
        let properties = schema.columns().into_iter().filter(|column| edm::annotated(&column.name).is_none());
        Ok(Layout::Schemaless(properties.collect()))
    }

    /// Chooses the type in which each column is written, which is normally its type in the source.
    ///
    /// A column takes the type of the table's existing property instead if the user casts it, or if it is
    /// untyped text, as from a CSV file, with no annotation column that gives the type of each value.
    fn prepare(&mut self, wanted: &[Column], options: &Options) -> Result<Vec<Column>, Error> {
        let layout = self.layout()?;
        let stored = |column: &Column| {
            let is_annotated = column::find(wanted, &edm::annotation(&column.name), false).is_some();
            let adapts = (column.is_untyped() && !is_annotated) || options.cast(&column.name).is_some();
            let known = if adapts && column.name != TIMESTAMP {
                column::find(layout.columns(), &column.name, false)
            } else {
                None
            };
            Column { generated: None, ..known.unwrap_or(column).clone() }
        };
        self.prepared = wanted.iter().map(stored).collect();
        Ok(self.prepared.clone())
    }

    fn import(&mut self, rows: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
        if self.page(None, PARTITION, &[])?.is_none() {
            self.create()?;
        }
        import::import(self, rows, options)
    }

    fn read_back(&mut self) -> ReadBack<'_> {
        ReadBack::Scan(self)
    }

    fn stored_as(&mut self, column: &Column) -> Result<Option<Column>, Error> {
        let is_kept = column.name != TIMESTAMP && edm::annotated(&column.name).is_none();
        let existing = self.columns()?.unwrap_or_default();
        if !is_kept {
            return Ok(None);
        }

        let stored = column::find(&existing, &column.name, false).unwrap_or(column);
        Ok(Some(stored.clone()))
    }

    /// Does nothing, because each batch is visible as soon as it is written.
    fn commit(&mut self, _: Option<CheckpointUpdate>) -> Result<(), Error> {
        Ok(())
    }
}

fn headers(content: Option<&str>) -> Headers {
    let always = [("accept", "application/json;odata=minimalmetadata"), ("dataserviceversion", "3.0")];
    let all = always.into_iter().chain(content.map(|content| ("content-type", content)));
    all.map(|(name, value)| (name, value.to_owned())).collect()
}
