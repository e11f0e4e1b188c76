//! Statements of an `sql` task on PostgreSQL, through the extended query protocol.

use std::error::Error as StdError;

use berth_transfer_spec::Store;
use bytes::BytesMut;
use postgres::error::{DbError, SqlState};
use postgres::fallible_iterator::FallibleIterator as _;
use postgres::types::{Format, FromSql, IsNull, ToSql, Type, to_sql_checked};
use postgres::{Client, Row, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{SCHEME, catalog, connect, convert_error, quoted};
use crate::access::tls::Tls;
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::sql::{self, Executed, RECEIPTS_TABLE, Receipt, Statement};

/// Without these, the transaction of a node that lost power would hold its locks for hours.
const KEEPALIVES: &str =
    "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3";
/// Ends the transaction of a frozen task, whose kernel still answers the keepalives.
const IDLE_TIMEOUT: &str = "SET idle_in_transaction_session_timeout = '60s'";
/// Ends a statement whose task was killed. It requires PostgreSQL 14.
const CLIENT_CHECK: &str = "SET client_connection_check_interval = 1000";

type BoxError = Box<dyn StdError + Sync + Send>;

pub(crate) struct Session {
    client: Client,
    tls: MakeRustlsConnect,
    /// The qualified name of the table of receipts. A statement may change the search path.
    receipts: String,
    /// The task has started a transaction, which its statements must not end.
    has_begun: bool,
    display_name: String,
}

/// A parameter of any type. The server parses it as it would a literal.
#[derive(Debug)]
struct Text<'a>(&'a str);

/// A value of any type in binary format.
#[derive(Debug)]
struct Binary<'a>(&'a [u8]);

impl ToSql for Text<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, BoxError> {
        out.extend_from_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

impl ToSql for Binary<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, BoxError> {
        out.extend_from_slice(self.0);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

impl<'a> FromSql<'a> for Binary<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, BoxError> {
        Ok(Binary(raw))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl Session {
    pub(crate) fn open(name: &str, connection: &Connection) -> Result<Session, Error> {
        let display_name = format!("{SCHEME}://{name}");
        let failed = |error| convert_error(&display_name, &error);
        let mut client = connect(connection, &display_name)?;
        client.batch_execute(KEEPALIVES).map_err(failed)?;
        client.batch_execute(IDLE_TIMEOUT).map_err(failed)?;
        // Not every server has this setting.
        let _ = client.batch_execute(CLIENT_CHECK);

        let schema = client.query_one("SELECT coalesce(current_schema(), 'public')::text", &[]);
        let schema: String = schema.and_then(|row| row.try_get(0)).map_err(failed)?;
        let tls = MakeRustlsConnect::new(Tls::new(Store::Postgres, connection)?.rustls_config()?);
        Ok(Session {
            client,
            tls,
            receipts: format!("{}.{RECEIPTS_TABLE}", quoted(&schema)),
            has_begun: false,
            display_name,
        })
    }

    fn failed(&self, error: &postgres::Error) -> Error {
        let Error { kind, message, .. } = convert_error(&self.display_name, error);
        let remedy = match error.code() {
            Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => return Error::new(Kind::AccessDenied, message),
            // The remedy for a load does not apply to a statement.
            Some(&SqlState::NOT_NULL_VIOLATION) => {
                let cause = error.as_db_error().map_or("", DbError::message);
                return Error::new(kind, format!("{}: {cause}", self.display_name));
            }
            Some(&SqlState::ACTIVE_SQL_TRANSACTION) => "; set `transaction: false`",
            Some(&SqlState::INDETERMINATE_DATATYPE) => {
                "; remove any quotes around the variable, or add a cast such as `::text`"
            }
            // The only syntax error without a position is that there are several statements.
            Some(&SqlState::SYNTAX_ERROR)
                if error.as_db_error().is_some_and(|error| error.position().is_none()) =>
            {
                "; make each statement an item of the list `run`"
            }
            _ => "",
        };
        Error::new(kind, message + remedy)
    }

    fn insert_receipt(&mut self, key: &str) -> Result<Receipt, postgres::Error> {
        let table = &self.receipts;
        let columns =
            "receipt text PRIMARY KEY, outputs text NOT NULL, at timestamptz NOT NULL DEFAULT now()";
        catalog::ensure_table(&mut self.client, table, columns)?;

        self.client.batch_execute("BEGIN")?;
        let insert = format!("INSERT INTO {table} (receipt, outputs) VALUES ($1, '') ON CONFLICT DO NOTHING");
        if self.client.execute(&insert, &[&key])? == 1 {
            return Ok(Receipt::Inserted);
        }

        let select = format!("SELECT outputs FROM {table} WHERE receipt = $1");
        let row = self.client.query_one(&select, &[&key])?;
        row.try_get(0).map(Receipt::Found)
    }

    fn run(
        &mut self,
        prepared: &postgres::Statement,
        values: &[Text<'_>],
    ) -> Result<Executed, postgres::Error> {
        let mut rows = self.client.query_raw(prepared, values)?;
        let mut returned = 0;
        let mut last = None;
        while let Some(row) = rows.next()? {
            returned += 1;
            last = Some(row);
        }
        let count = rows.rows_affected().unwrap_or(0).max(returned);
        drop(rows);

        let only_row = match last {
            Some(row) if returned == 1 => self.format(&row)?,
            _ => Vec::new(),
        };
        Ok(Executed { rows: count, only_row, warnings: Vec::new() })
    }

    /// Has the server convert each value to text, because the driver requests all results in binary format.
    fn format(&mut self, row: &Row) -> Result<Vec<(String, String)>, postgres::Error> {
        let mut columns = Vec::new();
        for (index, column) in row.columns().iter().enumerate() {
            let text = match row.try_get::<_, Option<Binary<'_>>>(index)? {
                Some(value) if *column.type_() != Type::VOID => {
                    let converted = self
                        .client
                        .query_typed_one("SELECT $1::text", &[(&value, column.type_().clone())])?;
                    converted.try_get(0)?
                }
                _ => String::new(),
            };
            columns.push((column.name().to_owned(), text));
        }
        Ok(columns)
    }
}

impl sql::Session for Session {
    fn begin(&mut self, key: &str) -> Result<Receipt, Error> {
        self.has_begun = true;
        self.insert_receipt(key).map_err(|error| {
            // If this fails, the connection is lost, which also rolls back.
            let _ = self.client.batch_execute("ROLLBACK");
            self.failed(&error)
        })
    }

    fn begin_read_only(&mut self) -> Result<(), Error> {
        self.has_begun = true;
        self.client.batch_execute("BEGIN READ ONLY").map_err(|error| self.failed(&error))
    }

    fn execute(&mut self, statement: &Statement) -> Result<Executed, Error> {
        let prepared = self.client.prepare(&statement.text(|number| format!("${number}")));
        let prepared = prepared.map_err(|error| self.failed(&error))?;
        statement.check_parameters(prepared.params().len())?;

        let values: Vec<Text<'_>> = statement.values().map(Text).collect();
        let executed = self.run(&prepared, &values).map_err(|error| self.failed(&error))?;
        if self.has_begun && !self.has_open_transaction()? {
            return Err(sql::interrupted());
        }
        Ok(executed)
    }

    fn save_outputs(&mut self, key: &str, outputs: &str) -> Result<(), Error> {
        // A statement may have switched to a role that cannot write receipts.
        self.client.batch_execute("RESET ROLE").map_err(|error| self.failed(&error))?;

        let update = format!("UPDATE {} SET outputs = $1 WHERE receipt = $2", self.receipts);
        let updated = self.client.execute(&update, &[&outputs, &key]).map_err(|error| self.failed(&error))?;

        // `ROLLBACK AND CHAIN` leaves a transaction open, but without the receipt.
        if updated == 1 { Ok(()) } else { Err(sql::interrupted()) }
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.client.batch_execute("COMMIT").map_err(|error| self.failed(&error))
    }

    /// Outside a transaction, a simple query starts its own, so the statement and the transaction have the same time.
    fn has_open_transaction(&mut self) -> Result<bool, Error> {
        let reply =
            self.client.simple_query("SELECT 1 WHERE transaction_timestamp() <> statement_timestamp()");
        let reply = reply.map_err(|error| self.failed(&error))?;
        Ok(reply.iter().any(|message| matches!(message, SimpleQueryMessage::Row(_))))
    }

    fn canceller(&self) -> Box<dyn Fn() + Send> {
        let token = self.client.cancel_token();
        let tls = self.tls.clone();
        Box::new(move || {
            if let Err(error) = token.cancel_query(tls.clone()) {
                tracing::debug!(%error, "cannot cancel the statement");
            }
        })
    }
}
