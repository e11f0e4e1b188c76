//! A blocking session on `tiberius`, and the classification of its errors.

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use berth_connector::{Connection, Error, ErrorKind, Executed, Row};
use futures_util::TryStreamExt as _;
use socket2::{SockRef, TcpKeepalive};
use tiberius::error::Error as DriverError;
use tiberius::time::{Date, DateTime2, Time};
use tiberius::{AuthMethod, ColumnData, Config, EncryptionLevel, QueryItem, QueryStream, ToSql};
use tokio::net::TcpStream;
use tokio::runtime::{self, Runtime};
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt as _};

use crate::server::{Emit, Result};
use crate::sql::dialect::Session;
use crate::sql::endpoint::{Endpoint, LOGIN_TIMEOUT};
use crate::sql::unexpected;
use crate::sql::value::{Value, decimal};
use crate::text::Unit;
use crate::{pem, text};

const DEFAULT_PORT: u16 = 1433;
const DAYS_FROM_YEAR_1_TO_1970: i64 = 719_162;
const DAYS_FROM_1900_TO_1970: i64 = 25_567;
/// Requests have no timeout, so only probes reveal that the server is gone.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Overrides the server's defaults. With these, truncation and overflow are errors, and an error ends a transaction.
const SETTINGS: &str = "SET ANSI_NULLS, ANSI_PADDING, ANSI_WARNINGS, ARITHABORT, CONCAT_NULL_YIELDS_NULL, \
    QUOTED_IDENTIFIER, XACT_ABORT ON; SET IMPLICIT_TRANSACTIONS, NUMERIC_ROUNDABORT OFF; SET TEXTSIZE 2147483647";
/// The driver's own counts include the statements of triggers.
const ROW_COUNT: &str = "SELECT ROWCOUNT_BIG()";
/// Describes the columns of a query. The function reports an error as a row, instead of failing.
const DESCRIBE: &str = "SELECT name, COALESCE(system_type_name, user_type_name), collation_name, \
    IIF(is_nullable = 0, 1, 0), error_number, error_message \
    FROM sys.dm_exec_describe_first_result_set(@P1, NULL, 0) ORDER BY column_ordinal";

type Client = tiberius::Client<Compat<TcpStream>>;

/// A session over Tabular Data Stream, the protocol of SQL Server.
pub(super) struct Tds {
    client: RefCell<Client>,
    runtime: Runtime,
}

pub(super) fn connect(connection: &Connection) -> Result<Tds> {
    let setting = |name: &str| connection.settings.get(name).map(String::as_str);
    let endpoint = Endpoint::of(connection, DEFAULT_PORT)?;

    let mut config = Config::new();
    config.host(endpoint.host);
    config.port(endpoint.port);
    config.database(endpoint.database);
    config.authentication(AuthMethod::sql_server(endpoint.user, &connection.secret));
    config.application_name("berth");
    config.handshake_timeout(None);
    // Publishing a large load takes longer than any fixed limit.
    config.command_timeout(None);

    match (setting("tls"), setting("ca")) {
        (Some("disable"), _) => config.encryption(EncryptionLevel::NotSupported),
        (Some("require"), _) => config.trust_cert(),
        (_, Some(ca)) => config.trust_cert_ca_bundle(pem::decode(ca)?),
        (_, None) => {}
    }

    let identity =
        setting("client_cert").map(|chain| pem::file(chain, &connection.client_key)).transpose()?;
    if let Some(file) = &identity {
        config.client_certificate(file.path(), file.path());
    }

    let runtime =
        runtime::Builder::new_current_thread().enable_all().build().map_err(|error| failure(error.into()))?;
    let client = runtime.block_on(async {
        let login = tokio::time::timeout(LOGIN_TIMEOUT, log_in(config, &endpoint)).await;
        login.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
    });

    let session = Tds { client: RefCell::new(client.map_err(failure)?), runtime };
    session.execute(SETTINGS)?;
    Ok(session)
}

/// Follows one redirection, which is how the gateway of Azure SQL hands over to a database's node.
async fn log_in(mut config: Config, endpoint: &Endpoint<'_>) -> tiberius::Result<Client> {
    match log_in_at(config.clone(), endpoint.host, endpoint.port).await {
        Err(DriverError::Routing { host, port }) => {
            // The name of an instance may follow the host's.
            let host = host.split('\\').next().unwrap_or_default();
            config.host(host);
            config.port(port);
            log_in_at(config, host, port).await
        }
        result => result,
    }
}

async fn log_in_at(config: Config, host: &str, port: u16) -> tiberius::Result<Client> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    Client::connect(config, stream.compat_write()).await
}

impl Tds {
    /// Sends a batch. A request with parameters would end its temporary tables and settings with it.
    fn batch(&self, sql: &str, emit: &mut Emit<'_>) -> Result<()> {
        let client = &mut *self.client.borrow_mut();
        self.runtime.block_on(async { drain(client.simple_query(sql).await, emit).await })
    }

    fn request<'a>(
        &self,
        sql: &str,
        values: impl IntoIterator<Item = &'a Value>,
        emit: &mut Emit<'_>,
    ) -> Result<()> {
        let parameters: Vec<&dyn ToSql> = values.into_iter().map(|value| value as &dyn ToSql).collect();
        let client = &mut *self.client.borrow_mut();
        self.runtime.block_on(async { drain(client.query(sql, &parameters).await, emit).await })
    }
}

/// Sends a request that ends with [`ROW_COUNT`]. The results of triggers may precede that one.
fn affected_rows(send: impl FnOnce(&mut Emit<'_>) -> Result<()>) -> Result<u64> {
    let mut count = None;
    send(&mut |mut row| {
        count = row.pop().flatten();
        Ok(())
    })?;
    count.and_then(|count| count.parse().ok()).ok_or_else(|| unexpected("no count of affected rows"))
}

/// Reads a response to its end, because the driver reports an error only there.
async fn drain(response: tiberius::Result<QueryStream<'_>>, emit: &mut Emit<'_>) -> Result<()> {
    let mut rows = response.map_err(failure)?.into_row_stream();
    while let Some(row) = rows.try_next().await.map_err(failure)? {
        emit(row.cells().map(|(_, value)| to_text(value)).collect::<Result<_>>()?)?;
    }
    Ok(())
}

/// Returns the last result set of a response, if it has any.
async fn last_result(mut response: QueryStream<'_>) -> Result<Option<Executed>> {
    let mut result = None;
    while let Some(item) = response.try_next().await.map_err(failure)? {
        match (item, &mut result) {
            (QueryItem::Row(row), Some(Executed { rows, only_row, .. })) => {
                *rows += 1;
                only_row.clear();
                if *rows > 1 {
                    continue;
                }

                for (column, value) in row.cells() {
                    only_row.push((column.name().to_owned(), to_text(value)?.unwrap_or_default()));
                }
            }
            // Metadata starts a new result set.
            _ => result = Some(Executed::default()),
        }
    }
    Ok(result)
}

/// Returns `None` for NULL. The types after `Binary` occur only in `sql` tasks, because a transfer has the server
/// convert them to text.
fn to_text(value: &ColumnData<'_>) -> Result<Option<String>> {
    let valid = |text: Option<Option<String>>| {
        text.map(|text| text.ok_or_else(|| unexpected("an invalid time"))).transpose()
    };

    Ok(match value {
        ColumnData::Bit(value) => value.map(|value| u8::from(value).to_string()),
        ColumnData::U8(value) => value.map(|value| value.to_string()),
        ColumnData::I16(value) => value.map(|value| value.to_string()),
        ColumnData::I32(value) => value.map(|value| value.to_string()),
        ColumnData::I64(value) => value.map(|value| value.to_string()),
        ColumnData::F32(value) => value.map(text::format_float),
        ColumnData::F64(value) => value.map(text::format_float),
        ColumnData::String(value) => value.as_deref().map(str::to_owned),
        ColumnData::Binary(value) => value.as_deref().map(text::format_bytes),
        ColumnData::Guid(value) => value.map(|value| value.to_string()),
        ColumnData::Xml(value) => value.as_ref().map(ToString::to_string),
        ColumnData::Numeric(value) => value.and_then(|value| {
            decimal(&format!("{}e-{}", value.value(), value.scale()), value.scale().into())
        }),
        ColumnData::Date(date) => valid(date.map(format_date))?,
        ColumnData::Time(time) => valid(time.map(format_time))?,
        ColumnData::DateTime2(moment) => valid(moment.map(format_timestamp))?,
        // The server sends the time in UTC, so its offset can be ignored.
        ColumnData::DateTimeOffset(moment) => {
            valid(moment.map(|moment| Some(format_timestamp(moment.datetime2())? + text::UTC)))?
        }
        // Its time of day is in 300ths of a second.
        ColumnData::DateTime(moment) => valid(moment.map(|moment| {
            let millis = (i64::from(moment.seconds_fragments()) * 10 + 1) / 3;
            format_since_1900(moment.days().into(), millis)
        }))?,
        // Despite the method's name, its time of day is in minutes.
        ColumnData::SmallDateTime(moment) => valid(moment.map(|moment| {
            format_since_1900(moment.days().into(), i64::from(moment.seconds_fragments()) * 60_000)
        }))?,
    })
}

fn format_date(date: Date) -> Option<String> {
    Unit::DAY.format_date(i64::from(date.days()) - DAYS_FROM_YEAR_1_TO_1970)
}

fn format_time(time: Time) -> Option<String> {
    Unit::with_digits(time.scale().min(9)).format_time(time.increments().try_into().ok()?)
}

fn format_timestamp(moment: DateTime2) -> Option<String> {
    Some(format!("{} {}", format_date(moment.date())?, format_time(moment.time())?))
}

fn format_since_1900(days: i64, millis: i64) -> Option<String> {
    Some(Unit::with_digits(3).format_timestamp((days - DAYS_FROM_1900_TO_1970) * 86_400_000 + millis, ""))
}

impl ToSql for Value {
    fn to_sql(&self) -> ColumnData<'_> {
        match self {
            Value::Text(text) => ColumnData::String(text.as_deref().map(Into::into)),
            Value::Bytes(bytes) => ColumnData::Binary(bytes.as_deref().map(Into::into)),
            Value::Float32(number) => ColumnData::F32(*number),
            Value::Float64(number) => ColumnData::F64(*number),
        }
    }
}

impl Session for Tds {
    fn execute(&self, sql: &str) -> Result<()> {
        self.batch(sql, &mut |_| Ok(()))
    }

    fn modify(&self, sql: &str, rows: &[&[Value]]) -> Result<u64> {
        affected_rows(|emit| {
            self.request(&format!("{sql}; {ROW_COUNT}"), rows.iter().copied().flatten(), emit)
        })
    }

    fn query(&self, sql: &str, parameters: &[Value], emit: &mut Emit<'_>) -> Result<()> {
        self.request(sql, parameters, emit)
    }

    fn describe(&self, sql: &str) -> Result<Vec<Row>> {
        let rows = self.rows(DESCRIBE, &[Value::text(sql)])?;
        match rows.first().map(Vec::as_slice) {
            Some([.., Some(number), Some(message)]) => {
                Err(server_failure(number.parse().unwrap_or(0), 0, message))
            }
            _ => Ok(rows),
        }
    }

    fn run(&self, sql: &str, values: &[Value]) -> Result<Executed> {
        let parameters: Vec<&dyn ToSql> = values.iter().map(|value| value as &dyn ToSql).collect();
        let returned = {
            let client = &mut *self.client.borrow_mut();
            self.runtime.block_on(async {
                let response = if values.is_empty() {
                    client.simple_query(sql).await
                } else {
                    client.query(sql, &parameters).await
                };
                last_result(response.map_err(failure)?).await
            })?
        };
        if let Some(returned) = returned {
            return Ok(returned);
        }

        // The count needs a batch of its own. Appended to `CREATE PROCEDURE`, it would become a part of the procedure.
        let rows = affected_rows(|emit| self.batch(ROW_COUNT, emit))?;
        Ok(Executed { rows, ..Executed::default() })
    }

    fn begin(&self) -> Result<()> {
        self.execute("BEGIN TRANSACTION")
    }

    fn commit(&self) -> Result<()> {
        // Only the outermost commit has an effect.
        self.execute("IF @@TRANCOUNT > 1 THROW 50000, 'A statement has left a transaction open', 1; COMMIT TRANSACTION")
    }

    fn roll_back(&self) -> Result<()> {
        self.execute("IF @@TRANCOUNT > 0 ROLLBACK TRANSACTION")
    }
}

fn failure(error: DriverError) -> Error {
    let cause = match error {
        DriverError::Server(error) => return server_failure(error.code(), error.class(), error.message()),
        // The rest of the message is advice for programmers.
        DriverError::Tls(message) => {
            message.split(". To connect anyway").next().unwrap_or_default().to_owned()
        }
        DriverError::Io { message, .. } => message,
        DriverError::Utf16 => {
            return Error::new(
                ErrorKind::Rejected,
                "a string is not valid Unicode; correct it in the source",
            );
        }
        other => other.to_string(),
    };

    Error::new(
        ErrorKind::Unavailable,
        format!("{cause}; check the server, and the connection's `endpoint`, `tls` and `ca`"),
    )
}

/// See "Database Engine events and errors", and "Troubleshoot connectivity issues" for Azure SQL.
fn server_failure(number: u32, severity: u8, message: &str) -> Error {
    const UNAVAILABLE: (ErrorKind, &str) = (ErrorKind::Unavailable, "check the server, and run it again");
    let (kind, remedy) = match number {
        // Conversions, overflows and lengths; constraints; invalid XML and JSON.
        220
        | 232
        | 235
        | 241
        | 242
        | 244
        | 248
        | 245
        | 293..=296
        | 298
        | 511
        | 1946
        | 2628
        | 8023
        | 8114
        | 8115
        | 8152
        | 8169
        | 515
        | 547
        | 2601
        | 2627
        | 9400..=9499
        | 13609 => (ErrorKind::Rejected, "correct the row, or change the column"),
        229
        | 230
        | 262
        | 297
        | 300
        | 916
        | 1088
        | 2760
        | 4060
        | 15247
        | 18452
        | 18456
        | 18470
        | 18486..=18488
        | 40532
        | 40615 => (
            ErrorKind::AccessDenied,
            "check the connection's user, password and database, and the user's permissions",
        ),
        208 => (ErrorKind::NotFound, "check the name"),
        2714 => (ErrorKind::Conflict, "run it again"),
        1101 | 1105 | 9002 | 40544 => (ErrorKind::Disk, "free space in the database, its log or `tempdb`"),
        // Deadlocks, lock timeouts, schema changes under a snapshot, failovers and throttling.
        1205 | 1222 | 3961 | 4221 | 10928 | 10929 | 40197 | 40501 | 40613 | 49918..=49920 => UNAVAILABLE,
        // From 17 on, the cause is the server's resources or state.
        _ if severity >= 17 => UNAVAILABLE,
        _ => (ErrorKind::Invalid, "correct the SQL, the location or the `types`"),
    };
    Error::new(kind, format!("{} (error {number}); {remedy}", message.trim_end_matches('.')))
}

#[cfg(test)]
mod tests {
    use tiberius::numeric::Numeric;
    use tiberius::time::{DateTime, SmallDateTime};

    use super::*;

    #[test]
    fn results_of_statements_become_text() {
        let first = DateTime2::new(Date::new(0), Time::new(1, 7));
        for (value, expected) in [
            (ColumnData::Numeric(Some(Numeric::new_with_scale(-50, 2))), "-0.50"),
            (ColumnData::DateTime2(Some(first)), "0001-01-01 00:00:00.0000001"),
            (ColumnData::DateTime(Some(DateTime::new(-1, 2))), "1899-12-31 00:00:00.007"),
            (ColumnData::SmallDateTime(Some(SmallDateTime::new(0, 61))), "1900-01-01 01:01:00"),
        ] {
            assert_eq!(to_text(&value).unwrap().unwrap(), expected);
        }
    }
}
