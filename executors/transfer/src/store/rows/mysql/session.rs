//! Runs the statements of an `sql` task on MySQL and MariaDB.
//!
//! A task may be retried after its transaction has committed. So that its statements take effect only once,
//! the transaction also inserts a receipt: a row with a key for the task, and its outputs. A retry that finds
//! the receipt uses those outputs instead of running the statements.
//!
//! A statement such as `TRUNCATE` would implicitly commit an ordinary transaction, and with it the receipt of
//! an unfinished task. The session therefore uses an XA transaction, in which the server rejects such
//! statements, and commits it in one phase.

use berth_transfer_spec::Store;
use mysql::consts::ColumnType;
use mysql::prelude::{Protocol, Queryable as _};
use mysql::{Column, Conn, QueryResult, Value};

use super::{SCHEME, connect, convert_error, quoted};
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::sql::{self, Executed, RECEIPTS_TABLE, Receipt, Rollback, Statement};
use crate::table::query::without_terminator;

const NO_SUCH_TABLE: u16 = 1146;
const INCOMPLETE_ROLLBACK: u16 = 1196;
const NOT_IN_XA_TRANSACTION: u16 = 1399;
const TRANSACTION_IN_PROGRESS: u16 = 1568;
/// The server or the transaction is read-only.
const READ_ONLY: [u16; 3] = [1290, 1792, 1836];

pub(crate) struct Session {
    conn: Conn,
    connection: Connection,
    /// The qualified name of the table of receipts. A statement may select another database.
    receipts: String,
    display_name: String,
}

impl Session {
    pub(crate) fn open(name: &str, connection: Connection) -> Result<Session, Error> {
        let display_name = format!("{SCHEME}://{name}");
        let (conn, database) = connect(&connection, &display_name)?;
        let mut session = Session {
            conn,
            connection,
            receipts: format!("{}.{RECEIPTS_TABLE}", quoted(&database)),
            display_name,
        };

        // Without this, the transaction of a node that lost power would hold its locks for hours.
        session.query("SET autocommit = 1, wait_timeout = 60")?;
        Ok(session)
    }

    fn failed(&self, error: &mysql::Error) -> Error {
        let converted = convert_error(&self.display_name, error);
        match code_of(error) {
            Some(code) if READ_ONLY.contains(&code) => Error { kind: Kind::AccessDenied, ..converted },
            Some(NOT_IN_XA_TRANSACTION) => Error::invalid(format!(
                "{} cannot run it inside a transaction; set `transaction: false`",
                self.display_name
            )),
            _ => converted,
        }
    }

    fn query(&mut self, text: &str) -> Result<(), Error> {
        self.conn.query_drop(text).map_err(|error| self.failed(&error))
    }

    /// Formats an XA statement for this session's transaction.
    fn xa(&self, verb: &str) -> String {
        format!("XA {verb} 'berth-{}'", self.conn.connection_id())
    }

    /// Returns `true` if the server warns that a rollback has left changes behind.
    fn has_rollback_warning(&mut self) -> bool {
        let codes = self.conn.query_map("SHOW WARNINGS", |(_, code, _): (Value, u16, Value)| code);
        codes.is_ok_and(|codes| codes.contains(&INCOMPLETE_ROLLBACK))
    }

    /// Starts the transaction and inserts the receipt, or returns the outputs of an existing one. If another
    /// attempt has inserted the key but not yet committed, its row lock makes the insert wait for the
    /// outcome.
    fn insert_receipt(&mut self, key: &str) -> Result<Receipt, mysql::Error> {
        let table = self.receipts.clone();
        match self.conn.query_drop(format!("SELECT 1 FROM {table} LIMIT 0")) {
            Err(error) if code_of(&error) == Some(NO_SUCH_TABLE) => self.conn.query_drop(format!(
                "CREATE TABLE IF NOT EXISTS {table} (receipt varbinary(500) PRIMARY KEY, outputs mediumblob NOT NULL, \
                 at timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP) ENGINE = InnoDB"
            ))?,
            result => result?,
        }

        self.conn.query_drop(self.xa("START"))?;
        self.conn
            .exec_drop(format!("INSERT IGNORE INTO {table} (receipt, outputs) VALUES (?, '')"), (key,))?;
        if self.conn.affected_rows() == 1 {
            return Ok(Receipt::Inserted);
        }

        let select = format!("SELECT outputs FROM {table} WHERE receipt = ?");
        let outputs: Option<Vec<u8>> = self.conn.exec_first(select, (key,))?;
        Ok(Receipt::Found(String::from_utf8_lossy(&outputs.unwrap_or_default()).into_owned()))
    }
}

impl sql::Session for Session {
    fn begin(&mut self, key: &str) -> Result<Receipt, Error> {
        self.insert_receipt(key).map_err(|error| {
            // This fails if the transaction has not started. Closing the connection also rolls back.
            let _ = self.conn.query_drop(format!("{}; {}", self.xa("END"), self.xa("ROLLBACK")));
            self.failed(&error)
        })
    }

    fn begin_read_only(&mut self) -> Result<(), Error> {
        self.query("SET SESSION TRANSACTION READ ONLY")?;
        self.query(&self.xa("START"))
    }

    fn execute(&mut self, statement: &Statement) -> Result<Executed, Error> {
        // The server takes whatever follows a semicolon for another statement, even if that is only a comment.
        let text = statement.text(|_| "?".to_owned());
        let text = without_terminator(&text, Store::Mysql);
        let values: Vec<Value> = statement.values().map(Value::from).collect();

        // Some statements cannot be prepared.
        let executed = if values.is_empty() {
            self.conn.query_iter(text).and_then(read)
        } else {
            let prepared = self.conn.prep(text).map_err(|error| self.failed(&error))?;
            statement.check_parameters(prepared.num_params().into())?;
            self.conn.exec_iter(prepared, values).and_then(read)
        };
        let mut executed = executed.map_err(|error| self.failed(&error))?;

        if self.conn.warnings() > 0 {
            let warnings =
                self.conn.query_map("SHOW WARNINGS", |(_, _, message): (Value, Value, Vec<u8>)| {
                    String::from_utf8_lossy(&message).into_owned()
                });
            executed.warnings = warnings.map_err(|error| self.failed(&error))?;
        }
        Ok(executed)
    }

    fn save_outputs(&mut self, key: &str, outputs: &str) -> Result<(), Error> {
        let update = format!("UPDATE {} SET outputs = ? WHERE receipt = ?", self.receipts);
        self.conn.exec_drop(update, (outputs, key)).map_err(|error| self.failed(&error))
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.query(&self.xa("END"))?;
        self.query(&(self.xa("COMMIT") + " ONE PHASE"))
    }

    /// Returns `true` if the transaction has changed a non-transactional table. Rolling back to a new
    /// savepoint undoes nothing, but makes the server warn about such changes anywhere in the transaction.
    fn has_irreversible_changes(&mut self) -> bool {
        self.query("SAVEPOINT berth_probe").is_ok()
            && self.query("ROLLBACK TO SAVEPOINT berth_probe").is_ok()
            && self.has_rollback_warning()
    }

    fn abandon(&mut self) -> Rollback {
        // After a deadlock, the server has already rolled back.
        if self.has_rollback_warning() {
            return Rollback::Partial;
        }

        // If these fail, closing the connection rolls back.
        let _ = self.query(&self.xa("END"));
        let _ = self.query(&self.xa("ROLLBACK"));
        if self.has_rollback_warning() { Rollback::Partial } else { Rollback::Complete }
    }

    /// Tests for an open transaction with a statement that fails inside one. Only MariaDB has a variable to
    /// ask.
    fn has_open_transaction(&mut self) -> Result<bool, Error> {
        match self.conn.query_drop("SET TRANSACTION READ ONLY") {
            Err(error) if code_of(&error) == Some(TRANSACTION_IN_PROGRESS) => Ok(true),
            Err(error) => Err(self.failed(&error)),
            Ok(()) => Ok(false),
        }
    }

    fn canceller(&self) -> Box<dyn Fn() + Send> {
        let connection = self.connection.clone();
        let name = self.display_name.clone();
        let id = self.conn.connection_id();
        Box::new(move || {
            let cancelled = connect(&connection, &name).and_then(|(mut conn, _)| {
                conn.query_drop(format!("KILL QUERY {id}")).map_err(|error| convert_error(&name, &error))
            });
            if let Err(error) = cancelled {
                tracing::debug!(%error, "cannot cancel the statement");
            }
        })
    }
}

fn code_of(error: &mysql::Error) -> Option<u16> {
    if let mysql::Error::MySqlError(error) = error { Some(error.code) } else { None }
}

/// Reads all results of a statement. A procedure has one per query, and the last of those counts.
fn read<P: Protocol>(mut results: QueryResult<'_, '_, '_, P>) -> Result<Executed, mysql::Error> {
    let mut changed = 0;
    let mut returned = None;
    while let Some(rows) = results.iter() {
        changed += rows.affected_rows();
        let columns = rows.columns().as_ref().to_vec();

        let mut result = Executed::default();
        for row in rows {
            let row = row?;
            result.rows += 1;

            // Values are kept only if the result has exactly one row, so a second row discards those of the
            // first.
            result.only_row.clear();
            if result.rows == 1 {
                for (index, column) in columns.iter().enumerate() {
                    let name = column.name_str().into_owned();
                    let value = row.as_ref(index).unwrap_or(&Value::NULL);
                    result.only_row.push((name, format(value, column)));
                }
            }
        }

        if !columns.is_empty() {
            returned = Some(result);
        }
    }

    Ok(returned.unwrap_or(Executed { rows: changed, ..Executed::default() }))
}

/// Formats a value as the `mysql` client does. Bytes that are not UTF-8 become hexadecimal digits.
fn format(value: &Value, column: &Column) -> String {
    let fraction = |micros: u32| match usize::from(column.decimals().min(6)) {
        0 => String::new(),
        digits => format!(".{micros:06}")[..=digits].to_owned(),
    };

    match *value {
        Value::NULL => String::new(),
        Value::Bytes(ref bytes) => String::from_utf8(bytes.clone()).unwrap_or_else(|_| value.as_sql(false)),
        Value::Date(year, month, day, ..) if column.column_type() == ColumnType::MYSQL_TYPE_DATE => {
            format!("{year:04}-{month:02}-{day:02}")
        }
        Value::Date(year, month, day, hour, minute, second, micros) => {
            format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}{}", fraction(micros))
        }
        Value::Time(is_negative, days, hours, minute, second, micros) => {
            let sign = if is_negative { "-" } else { "" };
            let hours = u64::from(days) * 24 + u64::from(hours);
            format!("{sign}{hours:02}:{minute:02}:{second:02}{}", fraction(micros))
        }
        Value::Int(_) | Value::UInt(_) | Value::Float(_) | Value::Double(_) => value.as_sql(false),
    }
}
