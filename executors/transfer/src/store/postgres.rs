//! A table of PostgreSQL, or what a query gives.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use postgres::config::SslMode;
use postgres::{Client, Config};
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::table::column::{self, Column};
use crate::table::{Export, Import, LATE_MAX_MINUTES, LATE_MAX_NUMBERS, PIECE, Table};

mod import;
mod types;

/// The word of this database in addresses.
const WORD: &str = "pg";
const CONNECT_MAX: Duration = Duration::from_secs(30);
/// Without the first three, the locks of a copy whose node has lost its power stay for hours. The others make the same text of the same
/// values everywhere.
const SETTINGS: &str = "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3; \
                        SET TimeZone = 'UTC'; SET DateStyle = 'ISO'; SET IntervalStyle = 'postgres'; SET bytea_output = 'hex'; \
                        SET extra_float_digits = 1";
const COLUMNS: &str = "SELECT attname::text, format_type(atttypid, atttypmod), attnotnull, \
                       coalesce(array_position(indkey::int2[], attnum), -1) \
                       FROM pg_attribute LEFT JOIN pg_index ON indrelid = attrelid AND indisprimary \
                       WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";

/// A table or a query, over a connection of its own.
pub(crate) struct Postgres {
    client: Client,
    /// Quoted for the database: `"public"."orders"`.
    name: String,
    /// What is read in place of the table.
    query: Option<String>,
    /// For messages: `pg://crm/public.orders`.
    shown: String,
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A text as the database reads it in a query.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

impl Postgres {
    /// # Errors
    /// The connection does not say all that is needed, or the database does not let us in.
    pub(crate) fn open(
        (name, connection): (&str, &Connection),
        table: &str,
        query: Option<&str>,
    ) -> Result<Postgres, Error> {
        let shown = format!("pg://{name}/{table}");
        let (schema, table) = table.split_once('.').unwrap_or(("public", table));
        if query.is_none() && (table.is_empty() || schema.is_empty()) {
            return Err(Error::invalid(format!("{shown} names no table: write pg://{name}/SCHEMA.TABLE")));
        }
        let mut client = connect(connection, &shown)?;
        client.batch_execute(SETTINGS).map_err(|error| fault(&shown, &error))?;
        let query = query.map(|query| query.trim().trim_end_matches(';').to_owned());
        Ok(Postgres { client, name: format!("{}.{}", quoted(schema), quoted(table)), query, shown })
    }

    /// What stands after `FROM`.
    fn relation(&self) -> String {
        self.query.as_ref().map_or_else(|| self.name.clone(), |query| format!("({query}) AS query"))
    }
}

/// Opens a connection to the database that a connection's endpoint names.
pub(crate) fn connect(connection: &Connection, shown: &str) -> Result<Client, Error> {
    let (host, port, database) = Connection::database(connection.need("endpoint")?, 5432)?;
    let mut config = Config::new();
    config.host(host).port(port).dbname(database).user(connection.need("account")?).password(&connection.key);
    config.application_name("berth").ssl_mode(SslMode::Prefer).connect_timeout(CONNECT_MAX);
    config.connect(tls()?).map_err(|error| fault(shown, &error))
}

impl Table for Postgres {
    fn columns(&mut self) -> Result<Option<Vec<Column>>, Error> {
        let failed = |error: postgres::Error| fault(&self.shown, &error);
        if self.query.is_some() {
            let query = format!("SELECT * FROM {}", self.relation());
            let prepared = self.client.prepare(&query).map_err(failed)?;
            let columns = prepared.columns().iter().map(|one| types::column(one.name(), one.type_().name()));
            return Ok(Some(columns.collect()));
        }
        let rows = self.client.query(COLUMNS, &[&self.name]).map_err(failed)?;
        if rows.is_empty() {
            let exists = self.client.query_one("SELECT to_regclass($1) IS NOT NULL", &[&self.name]);
            return exists.map(|row| row.get::<_, bool>(0).then(Vec::new)).map_err(failed);
        }
        let column = |row: &postgres::Row| Column {
            is_required: row.get(2),
            in_key: u16::try_from(row.get::<_, i32>(3)).ok(),
            ..types::column(row.get(0), row.get(1))
        };
        Ok(Some(rows.iter().map(column).collect()))
    }

    fn make(&mut self, columns: &[Column]) -> Result<(), Error> {
        let declared = column::declared(&self.shown, columns, quoted, |column| {
            Some(types::write(column)? + if column.is_required { " NOT NULL" } else { "" })
        })?;
        let make = format!("CREATE TABLE {} ({declared})", self.name);
        self.client.batch_execute(&make).map_err(|error| fault(&self.shown, &error))
    }

    fn export(&mut self, what: &Export<'_>, to: &mut dyn Write) -> Result<(), Error> {
        let columns = self.columns()?.unwrap_or_default();
        let select = columns.iter().map(|column| {
            let name = quoted(&column.name);
            match column.kind {
                column::Kind::Own if what.json => format!("to_jsonb({name}) AS {name}"),
                _ => name,
            }
        });
        let select = select.collect::<Vec<_>>().join(", ");
        let mut since = String::new();
        if let Some((name, value)) = what.since {
            let column = columns.iter().find(|column| column.name == name).ok_or_else(|| {
                Error::invalid(format!(
                    "{} has no column `{name}`, of which only newer rows are wanted",
                    self.shown
                ))
            })?;
            let (name, of) = (quoted(name), column.own_of(WORD).unwrap_or("text"));
            let late = match column.kind {
                kind if kind.is_time() => format!(" - interval '{LATE_MAX_MINUTES} minutes'"),
                column::Kind::Int(_) => format!("::numeric - {LATE_MAX_NUMBERS}"),
                _ => String::new(),
            };
            since = format!(" WHERE {name} >= {}::{of}{late} OR {name} IS NULL", literal(value));
        }
        let form = if what.as_kept { "binary" } else { "csv, HEADER" };
        let query =
            format!("COPY (SELECT {select} FROM {}{since}) TO STDOUT (FORMAT {form})", self.relation());
        let shown = &self.shown;
        let mut rows = self.client.copy_out(&query).map_err(|error| fault(shown, &error))?;
        let mut piece = vec![0; PIECE];
        loop {
            let count = rows.read(&mut piece).map_err(|error| of_stream(shown, error))?;
            if count == 0 {
                return Ok(());
            }
            to.write_all(&piece[..count]).map_err(|error| Error::of_disk("write the rows", &error))?;
        }
    }

    fn import(&mut self, from: &mut dyn Read, how: &mut Import) -> Result<u64, Error> {
        import::import(self, from, how)
    }

    fn own_form(&self) -> Option<&'static str> {
        // A query does not say all of its types.
        self.query.is_none().then_some(WORD)
    }

    fn lock(&mut self) -> Result<bool, Error> {
        // It ends with the connection.
        let query = "SELECT pg_try_advisory_lock(hashtextextended('berth ' || $1, 0))";
        let locked = self.client.query_one(query, &[&self.name]);
        locked.map(|row| row.get(0)).map_err(|error| fault(&self.shown, &error))
    }

    fn greatest(&mut self, column: &str) -> Result<Option<String>, Error> {
        let query = format!("SELECT max({})::text FROM {}", quoted(column), self.name);
        let found = self.client.query_one(&query, &[]);
        found.map(|row| row.get(0)).map_err(|error| fault(&self.shown, &error))
    }

    fn count(&mut self) -> Result<u64, Error> {
        let found = self.client.query_one(&format!("SELECT count(*) FROM {}", self.relation()), &[]);
        found.map(|row| row.get::<_, i64>(0).unsigned_abs()).map_err(|error| fault(&self.shown, &error))
    }
}

fn tls() -> Result<MakeRustlsConnect, Error> {
    let mut known = RootCertStore::empty();
    known.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    #[expect(deprecated, reason = "other providers have a newer key exchange and take minutes to build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|error| Error::invalid(format!("no encryption: {error}")))?;
    Ok(MakeRustlsConnect::new(config.with_root_certificates(known).with_no_client_auth()))
}

/// What an error of the database means.
fn fault(shown: &str, error: &postgres::Error) -> Error {
    let Some(told) = error.as_db_error() else {
        return Error::new(Kind::Away, format!("{shown} cannot be reached: {}", causes(error)));
    };
    let code = told.code().code();
    let kind = match code.get(..2).unwrap_or_default() {
        "28" => Kind::Access,
        _ if code == "42501" => Kind::Access,
        "3D" | "3F" => Kind::Absent,
        _ if code == "42P01" => Kind::Absent,
        // What the rows hold does not fit into the table.
        "22" | "23" => Kind::Refused,
        "53" | "57" | "40" | "08" | "55" => Kind::Away,
        _ => Kind::Invalid,
    };
    let place = told.where_().map(|place| format!(" ({place})")).unwrap_or_default();
    Error::new(kind, format!("{shown}: {}{place}", told.message()))
}

fn of_stream(shown: &str, error: io::Error) -> Error {
    match error.get_ref().and_then(|error| error.downcast_ref::<postgres::Error>()) {
        Some(error) => fault(shown, error),
        None => Error::new(Kind::Away, format!("{shown}: {error}")),
    }
}

fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    let all = std::iter::successors(Some(error), |error| error.source());
    all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
