//! Runs SQL on Oracle through the `oracledb` driver, and gives each of its errors a kind and a remedy.
//!
//! Callers of `Session` expect autocommit: a statement takes effect at once, unless they have called `begin`.
//! Oracle instead starts a transaction implicitly, and the driver never commits it. So `begin` only sets a
//! flag, and while that is not set, `settle` commits or rolls back after each statement.

use std::cell::Cell;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;

use berth_connector::{Connection, Error, ErrorKind, Executed, Row};
use oracledb::{Config, ErrorKind as Cause, Metadata, OracleTimestamp, ToDbValue};
use rustls::pki_types::ServerName;
use tempfile::TempDir;

use super::Oracle;
use crate::server::{Emit, Result, disk_failure};
use crate::sql::catalog;
use crate::sql::dialect::Session;
use crate::sql::endpoint::{Endpoint, LOGIN_TIMEOUT};
use crate::sql::value::Value;
use crate::{pem, text};

const DEFAULT_PORT: u16 = 1521;
/// Overrides the defaults that a server or a logon trigger may have set.
const SETTINGS: &str = "ALTER SESSION SET TIME_ZONE = '+00:00' NLS_CALENDAR = 'GREGORIAN' \
    NLS_NUMERIC_CHARACTERS = '.,' NLS_COMP = BINARY NLS_SORT = BINARY";
const CHECK_ENDPOINT: &str = "check the server, and the connection's `endpoint`, `tls` and `ca`";

/// A session over Oracle Net, the database's network protocol.
pub(super) struct Net {
    connection: oracledb::Connection,
    /// True between `begin` and the next `commit` or `roll_back`.
    in_transaction: Cell<bool>,
}

pub(super) fn connect(connection: &Connection) -> Result<Net> {
    let Endpoint { host, port, database: service, user } = Endpoint::of(connection, DEFAULT_PORT)?;
    let is_service = service.chars().all(|c| c.is_ascii_alphanumeric() || "-._$#".contains(c));
    // The driver would panic on such a host.
    if !is_service || ServerName::try_from(host).is_err() {
        return Err(Error::invalid("invalid `endpoint`; use HOST:PORT/SERVICE"));
    }

    let protocol = match connection.settings.get("tls").map(String::as_str) {
        Some("disable") => "tcp",
        Some("require") => {
            return Err(Error::invalid(
                "Oracle's driver always verifies the server; use `tls=verify`, with a `ca`",
            ));
        }
        _ => "tcps",
    };

    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let config = Config::default().set_credentials(user, &connection.secret);
    let mut config =
        config.set_connect_string(&format!("{protocol}://{host}:{port}/{service}")).map_err(failure)?;

    let wallet = wallet(connection)?;
    if let Some(dir) = &wallet {
        config = config.set_wallet_location(dir.path().to_string_lossy());
    }

    // The driver has no timeout for a server that accepts the connection and does not answer.
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || drop(sender.send(oracledb::connect(config))));
    let connected = receiver.recv_timeout(LOGIN_TIMEOUT).map_err(|error| {
        let cause = if error == RecvTimeoutError::Timeout { "timed out" } else { "failed in the driver" };
        Error::new(ErrorKind::Unavailable, format!("the login {cause}; {CHECK_ENDPOINT}"))
    })?;

    let session = Net { connection: connected.map_err(failure)?, in_transaction: Cell::new(false) };
    session.execute(SETTINGS)?;
    Ok(session)
}

/// Writes the certificates to `ewallet.pem`. The driver presents them if the file has a key, and otherwise trusts them.
fn wallet(Connection { settings, client_key, .. }: &Connection) -> Result<Option<TempDir>> {
    let file = match (settings.get("ca"), settings.get("client_cert")) {
        (None, None) => return Ok(None),
        (Some(ca), None) => pem::file(ca, "")?,
        (None, Some(chain)) if client_key.contains("-----BEGIN PRIVATE KEY-----") => {
            pem::file(chain, client_key)?
        }
        (None, Some(_)) => {
            return Err(Error::invalid("the client key is not in PKCS #8; convert it with `openssl pkey`"));
        }
        (Some(_), Some(_)) => {
            return Err(Error::invalid("Oracle's driver cannot use both `ca` and `client_cert`; remove one"));
        }
    };

    let dir = TempDir::new().map_err(disk_failure)?;
    file.persist(dir.path().join("ewallet.pem")).map_err(|error| disk_failure(error.error))?;
    Ok(Some(dir))
}

impl Net {
    /// Ends the transaction that a statement has started, unless it belongs to a longer one.
    fn settle<T>(&self, result: Result<T, oracledb::Error>) -> Result<T> {
        if !self.in_transaction.get() {
            if result.is_ok() {
                self.commit()?;
            } else {
                // A batch that fails leaves the rows before the bad one.
                self.roll_back()?;
            }
        }
        result.map_err(failure)
    }
}

fn bind(values: &[Value]) -> Vec<&dyn ToDbValue> {
    let bound = values.iter().map(|value| match value {
        Value::Text(text) => text as &dyn ToDbValue,
        Value::Bytes(bytes) => bytes,
        Value::Float32(number) => number,
        Value::Float64(number) => number,
    });
    bound.collect()
}

fn to_text(row: &mut oracledb::Row, index: usize) -> Result<Option<String>, oracledb::Error> {
    Ok(match row.columns()[index].db_type() {
        oracledb::DB_TYPE_BOOLEAN => {
            row.take::<Option<bool>>(index)?.map(|value| u8::from(value).to_string())
        }
        oracledb::DB_TYPE_BINARY_FLOAT => row.take::<Option<f32>>(index)?.map(text::format_float),
        oracledb::DB_TYPE_BINARY_DOUBLE => row.take::<Option<f64>>(index)?.map(text::format_float),
        // The driver fetches a `BLOB` as `LONG RAW`.
        oracledb::DB_TYPE_RAW | oracledb::DB_TYPE_LONG_RAW => {
            row.take::<Option<Vec<u8>>>(index)?.map(|bytes| text::format_bytes(&bytes))
        }
        // Only the statements of `sql` tasks return these types.
        oracledb::DB_TYPE_DATE | oracledb::DB_TYPE_TIMESTAMP => {
            row.take::<Option<OracleTimestamp>>(index)?.map(|at| {
                let date = format!("{:04}-{:02}-{:02}", at.year(), at.month(), at.day());
                let time =
                    format!("{:02}:{:02}:{:02}.{:09}", at.hour(), at.minute(), at.second(), at.nanoseconds());
                format!("{date} {}", time.trim_end_matches('0').trim_end_matches('.'))
            })
        }
        // A `NUMBER` keeps all of its digits. Types other than strings are an error.
        _ => row.take(index)?,
    })
}

fn type_name(column: &Metadata) -> String {
    let length = column.max_size().max(1);
    match column.db_type() {
        // This scale marks a `FLOAT`, or a number without a precision.
        oracledb::DB_TYPE_NUMBER if column.scale() == -127 => "NUMBER".to_owned(),
        // The driver does not tell whether the length counts bytes or characters.
        oracledb::DB_TYPE_VARCHAR => format!("VARCHAR2({length} CHAR)"),
        oracledb::DB_TYPE_CHAR => format!("CHAR({length} CHAR)"),
        _ => column.data_type(),
    }
}

impl Session for Net {
    fn execute(&self, sql: &str) -> Result<()> {
        self.settle(self.connection.execute(sql, &[])).map(drop)
    }

    fn modify(&self, sql: &str, rows: &[&[Value]]) -> Result<u64> {
        let rows: Vec<_> = rows.iter().map(|row| bind(row)).collect();
        let rows: Vec<_> = rows.iter().map(Vec::as_slice).collect();
        self.settle(match rows.as_slice() {
            [row] => self.connection.execute(sql, row).map(|result| result.rows_affected()),
            rows => self.connection.execute_batch(sql, rows).map(|result| result.rows_affected()),
        })
    }

    fn query(&self, sql: &str, parameters: &[Value], emit: &mut Emit<'_>) -> Result<()> {
        // A cached statement would keep the types of a table that has changed.
        let statement =
            self.connection.statement(sql).and_then(|builder| builder.exclude_from_cache().build());
        for row in statement.and_then(|statement| statement.query(&bind(parameters))).map_err(failure)? {
            let mut row = row.map_err(failure)?;
            let values = (0..row.columns().len()).map(|index| to_text(&mut row, index).map_err(failure));
            emit(values.collect::<Result<_>>()?)?;
        }
        Ok(())
    }

    fn describe(&self, sql: &str) -> Result<Vec<Row>> {
        // Without `fetch_lobs`, a `CLOB` is described as `LONG`.
        let statement = self
            .connection
            .statement(sql)
            .and_then(|builder| builder.exclude_from_cache().fetch_lobs().build());
        let cursor = statement.and_then(|statement| statement.query(&[])).map_err(failure)?;

        // The rows have the layout of the catalog's: name, type, collation, and whether NULL is refused.
        let describe = |column: &Metadata| {
            let is_required = u8::from(!column.nullable()).to_string();
            vec![Some(column.name().to_owned()), Some(type_name(column)), None, Some(is_required)]
        };
        Ok(cursor.columns().iter().map(describe).collect())
    }

    fn run(&self, sql: &str, parameters: &[Value]) -> Result<Executed> {
        let statement =
            self.connection.statement(sql).and_then(|builder| builder.exclude_from_cache().build());
        let mut statement = statement.map_err(failure)?;
        if statement.is_ddl() && self.in_transaction.get() {
            return Err(Error::invalid(
                "Oracle cannot run it inside a transaction; set `transaction: false`",
            ));
        }

        let mut executed = Executed::default();
        if !statement.is_query() {
            executed.rows = self.settle(statement.execute(&bind(parameters)))?.rows_affected();
            // This reports a procedure that was created, but does not compile.
            let warning = self.connection.last_warning().map_err(failure)?;
            if statement.is_ddl() {
                executed.warnings.extend(warning);
            }
            return Ok(executed);
        }

        let mut last = None;
        for row in statement.query(&bind(parameters)).map_err(failure)? {
            last = Some(row.map_err(failure)?);
            executed.rows += 1;
        }

        if let Some(mut row) = last
            && executed.rows == 1
        {
            for index in 0..row.columns().len() {
                let value = to_text(&mut row, index).map_err(failure)?.unwrap_or_default();
                executed.only_row.push((catalog::column_name::<Oracle>(row.columns()[index].name()), value));
            }
        }
        Ok(executed)
    }

    fn begin(&self) -> Result<()> {
        self.in_transaction.set(true);
        Ok(())
    }

    fn commit(&self) -> Result<()> {
        self.in_transaction.set(false);
        self.connection.commit().map_err(failure)
    }

    fn roll_back(&self) -> Result<()> {
        self.in_transaction.set(false);
        self.connection.rollback().map_err(failure)
    }
}

fn failure(error: oracledb::Error) -> Error {
    let (kind, remedy) = match error.kind() {
        Cause::DbError(error) => classify(error.code()),
        Cause::NoCredentials => (ErrorKind::Invalid, "set the connection's `account` and password"),
        Cause::InvalidConnectString(..) | Cause::InvalidServiceName(..) => {
            (ErrorKind::Invalid, "use the `endpoint` HOST:PORT/SERVICE")
        }
        Cause::PemFileOperation | Cause::WalletPrivateKeyInvalid(_) => {
            (ErrorKind::Invalid, "set the certificate again with `berth connection set`")
        }
        Cause::NotImplemented(_) | Cause::ServerVersionNotSupported => {
            (ErrorKind::Invalid, "the driver does not support this server's version or configuration")
        }
        Cause::ParseError(..) | Cause::WrongNumPositionalBinds(..) => (ErrorKind::Invalid, "correct the SQL"),
        Cause::InvalidEncodedString | Cause::UnsupportedConversion(..) | Cause::UnsupportedDbType(_) => {
            (ErrorKind::Invalid, "select the column with `TO_CHAR`")
        }
        _ => (ErrorKind::Unavailable, CHECK_ENDPOINT),
    };
    // Later lines have the address of a help page.
    Error::new(kind, format!("{}; {remedy}", error.to_string().lines().next().unwrap_or_default()))
}

/// Classifies `ORA-code`. See Database Error Messages.
fn classify(code: usize) -> (ErrorKind, &'static str) {
    match code {
        1461 | 12899 => {
            (ErrorKind::Rejected, "shorten the value, or give the column a larger type, such as `CLOB`")
        }
        // Constraints; numbers; dates; invalid JSON.
        1 | 1400 | 1407 | 2290..=2292 | 1426 | 1438 | 1722 | 1830..=1878 | 40441 | 40587 => {
            (ErrorKind::Rejected, "correct the row, or change the column")
        }
        1005 | 1017 | 1031 | 1045 | 1950 | 28000 | 28001 | 41900 => (
            ErrorKind::AccessDenied,
            "check the connection's user and password, and the user's privileges and quota",
        ),
        942 => (ErrorKind::NotFound, "check the name and the user's privileges"),
        955 => (ErrorKind::Conflict, "run it again"),
        1536 | 1652..=1654 | 1658 | 1688 | 1691 | 30036 => {
            (ErrorKind::Disk, "extend the tablespace or the quota")
        }
        32795 => (ErrorKind::Invalid, "`drop` the column, or make it `GENERATED BY DEFAULT`"),
        // Limits, locks, shutdowns, an expired snapshot, and the network.
        18
        | 20
        | 28
        | 54
        | 60
        | 257
        | 1012
        | 1033
        | 1034
        | 1089
        | 1092
        | 1109
        | 1466
        | 1555
        | 3113
        | 3114
        | 3135
        | 4021
        | 4030
        | 4031
        | 8103
        | 12150..=12699 => (ErrorKind::Unavailable, "check the server, and run it again"),
        _ => (ErrorKind::Invalid, "correct the SQL, the location or the `types`"),
    }
}
