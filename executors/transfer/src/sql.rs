//! Runs the statements of an `sql` task (`docs/design/row-transfers.md#sql-tasks`).
//!
//! An attempt can commit and then die before it reports success, so a retry must not simply run the
//! statements again. The transaction therefore starts by inserting a *receipt*: a row whose key is the same
//! for all attempts of the task. The task's outputs are added to that row just before the commit. An attempt
//! that finds the receipt knows that an earlier one has committed, and returns that attempt's outputs.
//!
//! With `transaction: false`, there is no receipt, and a retry runs all statements again.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

pub(crate) use berth_connector::Executed;
use berth_transfer_spec::document::{Piece, Sql};

use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::store::rows::{connector, mysql, postgres};
use crate::task::{self, progress, shutdown};

/// The table of receipts, in the connection's default schema.
pub(crate) const RECEIPTS_TABLE: &str = "berth_sql_receipts";
/// The servers' limit on a task's outputs.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// How often a running statement checks for shutdown, and repeats its cancellation.
const CANCEL_INTERVAL: Duration = Duration::from_millis(250);

/// A connection that runs statements. Dropping it rolls back its transaction.
pub(crate) trait Session {
    /// Starts a transaction by inserting the receipt `key`. Waits for a transaction that has inserted the same one.
    ///
    /// # Errors
    /// Returns [`Kind::AccessDenied`], with no transaction open, if the receipt cannot be written.
    fn begin(&mut self, key: &str) -> Result<Receipt, Error>;

    fn begin_read_only(&mut self) -> Result<(), Error>;

    fn execute(&mut self, statement: &Statement) -> Result<Executed, Error>;

    /// Stores outputs in the receipt that [`Session::begin`] inserted.
    fn save_outputs(&mut self, key: &str, outputs: &str) -> Result<(), Error>;

    fn commit(&mut self) -> Result<(), Error>;

    /// Returns `true` if the server reports that a rollback would not undo all changes of the open transaction.
    fn has_irreversible_changes(&mut self) -> bool {
        false
    }

    /// Gives up the transaction after an error. No statement may follow this call.
    fn abandon(&mut self) -> Rollback {
        Rollback::Complete
    }

    /// Asks the server whether a transaction is open. No statement may follow this call.
    fn has_open_transaction(&mut self) -> Result<bool, Error>;

    /// Returns a function that asks the server to cancel the running statement, from another thread.
    fn canceller(&self) -> Box<dyn Fn() + Send>;
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rollback {
    Complete,
    /// The server has reported that it cannot undo some changes.
    Partial,
}

pub(crate) enum Receipt {
    Inserted,
    /// An earlier attempt has committed, with these outputs. They are empty if one of its statements committed early.
    Found(String),
}

#[derive(Debug)]
pub(crate) struct Statement {
    pieces: Vec<Piece>,
}

impl Statement {
    /// Returns the text with a placeholder for each value. They are numbered from 1.
    pub(crate) fn text(&self, placeholder: fn(usize) -> String) -> String {
        let mut number = 0;
        let text = |piece: &Piece| match piece {
            Piece::Text(text) => text.clone(),
            Piece::Value(_) => {
                number += 1;
                placeholder(number)
            }
        };
        self.pieces.iter().map(text).collect()
    }

    /// Returns the text before, between and after the values.
    pub(crate) fn parts(&self) -> Vec<String> {
        let text = |piece: &Piece| match piece {
            Piece::Text(text) => text.clone(),
            Piece::Value(_) => String::new(),
        };
        self.pieces
            .split(|piece| matches!(piece, Piece::Value(_)))
            .map(|part| part.iter().map(text).collect())
            .collect()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &str> {
        self.pieces.iter().filter_map(|piece| match piece {
            Piece::Text(_) => None,
            Piece::Value(value) => Some(value.as_str()),
        })
    }

    /// Fails unless the server has found one parameter per value.
    pub(crate) fn check_parameters(&self, found: usize) -> Result<(), Error> {
        let values = self.values().count();
        if found == values {
            return Ok(());
        }

        Err(Error::invalid(format!(
            "it has {values} variables, but the server found {found} parameters; a variable is bound as a value, so \
             it cannot be inside quotes or a comment"
        )))
    }
}

/// The result of a task that has succeeded.
#[derive(Debug)]
pub struct Applied {
    pub summary: String,
    /// `key=value` lines.
    pub outputs: String,
}

/// The statements of a task.
#[derive(Debug)]
pub struct Script {
    connection: String,
    transaction: bool,
    /// Distinguishes a deliberate rerun of the task from a retry.
    rerun: u64,
    statements: Vec<Statement>,
}

impl Script {
    pub fn new(sql: Sql) -> Script {
        let Sql { connection, statements, transaction, attempt } = sql;
        let statements = statements.into_iter().map(|pieces| Statement { pieces }).collect();
        Script { connection, transaction, rerun: attempt.rerun, statements }
    }

    /// Runs the statements, and passes a line about each to `log`.
    ///
    /// # Errors
    /// Returns an error if the database is unreachable or rejects a statement, or shutdown was requested.
    pub fn run(&self, dir: &Path, log: fn(&str)) -> Result<Applied, Error> {
        let connection = Connection::read_any(dir, &self.connection)?;
        let mut session = self.connect(dir, connection.get("kind"))?;

        let cancel = session.canceller();
        let (running, finished) = mpsc::sync_channel::<()>(0);
        // This thread cancels the running statement on shutdown, and ends when `running` is dropped. It
        // repeats the cancellation, because one that arrives between two statements has no effect.
        thread::spawn(move || {
            while finished.recv_timeout(CANCEL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if shutdown::is_requested() {
                    cancel();
                }
            }
        });

        let result = if self.transaction {
            self.run_in_transaction(&mut *session, &connection, log)
        } else {
            self.run_without_transaction(&mut *session, &connection, log)
        };
        drop(running);

        result.map_err(|error| {
            let error = if shutdown::is_requested() { stopped() } else { error };
            if self.transaction && session.abandon() == Rollback::Partial {
                return partly_applied(&error);
            }
            error
        })
    }

    fn connect(&self, dir: &Path, kind: Option<&str>) -> Result<Box<dyn Session>, Error> {
        let name = &self.connection;
        match kind {
            Some(kind @ "pg") => {
                Ok(Box::new(postgres::Session::open(name, &Connection::read(dir, name, kind)?)?))
            }
            Some(kind @ "mysql") => {
                Ok(Box::new(mysql::Session::open(name, Connection::read(dir, name, kind)?)?))
            }
            Some(kind @ ("mssql" | "oracle" | "connector")) => {
                Ok(Box::new(connector::Session::open(kind, name, &Connection::read(dir, name, kind)?)?))
            }
            _ => Err(Error::invalid(format!(
                "cannot run SQL on connection `{name}`; use a connection of kind pg, mysql, mssql or oracle"
            ))),
        }
    }

    fn run_in_transaction(
        &self,
        session: &mut dyn Session,
        connection: &Connection,
        log: fn(&str),
    ) -> Result<Applied, Error> {
        let key = task::receipt_key(self.rerun)
            .ok_or_else(|| Error::invalid("statements can run only as a task of a job"))?;
        let execute = |session: &mut dyn Session| self.execute(session, log)?.into_applied(connection, log);

        let applied = match session.begin(&key) {
            // A finished script always has outputs. A receipt without any was committed by one of the
            // statements, before the script had finished.
            Ok(Receipt::Found(outputs)) if outputs.is_empty() => return Err(interrupted()),
            Ok(Receipt::Found(outputs)) => {
                let summary = format!("an earlier attempt has committed the statements ({RECEIPTS_TABLE})");
                return Ok(Applied { summary, outputs });
            }
            Ok(Receipt::Inserted) => {
                let mut applied = execute(session)?;

                // These statements make changes that a rollback does not undo. An earlier attempt may have
                // made them too, and could not say so if it lost its connection or its node.
                let is_retry = task::attempt().is_some_and(|number| number > 1);
                if is_retry && session.has_irreversible_changes() {
                    applied.summary.push_str(
                        "; warning: an earlier attempt may have made the same changes to tables without \
                         transactions, such as MyISAM tables; check their data",
                    );
                }

                session.save_outputs(&key, &applied.outputs)?;
                applied
            }
            // The account may not write receipts. Queries are safe to repeat without one, so run the script
            // in a read-only transaction, in which the server rejects any change.
            Err(denied) if denied.kind == Kind::AccessDenied => {
                log(&format!(
                    "the transaction is read-only, because it cannot be recorded in {RECEIPTS_TABLE}: {denied}; to \
                     change data, let the account write that table, or set `transaction: false`"
                ));
                session.begin_read_only()?;
                execute(session)?
            }
            Err(error) => return Err(error),
        };

        session.commit()?;
        Ok(applied)
    }

    fn run_without_transaction(
        &self,
        session: &mut dyn Session,
        connection: &Connection,
        log: fn(&str),
    ) -> Result<Applied, Error> {
        let finished = self.execute(session, log)?;
        if session.has_open_transaction()? {
            return Err(Error::invalid(
                "a statement has left a transaction open, so the changes after it were rolled back; remove the \
                 statement that starts a transaction or turns off autocommit",
            ));
        }

        finished.into_applied(connection, log).map_err(|error| {
            Error::new(error.kind, format!("the statements have been committed, but {error}"))
        })
    }

    fn execute(&self, session: &mut dyn Session, log: fn(&str)) -> Result<Finished, Error> {
        let count = self.statements.len();
        let mut last = Executed::default();
        let mut summary = String::new();

        for (number, statement) in (1..).zip(&self.statements) {
            progress::note(&format!("running statement {number} of {count}"));
            let failed =
                |error: Error| Error::new(error.kind, format!("cannot run statement {number}: {error}"));
            last = session.execute(statement).map_err(failed)?;
            // MySQL reports no error for some statements that were cancelled.
            if shutdown::is_requested() {
                return Err(stopped());
            }

            for warning in &last.warnings {
                log(&format!("warning: statement {number}: {warning}"));
            }
            let unit = if last.rows == 1 { "row" } else { "rows" };
            summary = format!("statement {number} of {count}: {} {unit}", last.rows);
            log(&summary);
        }
        Ok(Finished { summary, last })
    }
}

/// The last statement's line in the log, and its result.
struct Finished {
    summary: String,
    last: Executed,
}

impl Finished {
    fn into_applied(self, connection: &Connection, log: fn(&str)) -> Result<Applied, Error> {
        Ok(Applied {
            summary: format!("complete; {}", self.summary),
            outputs: outputs(&self.last, connection, log)?,
        })
    }
}

/// Returns the error for a transaction that one of its own statements has committed or rolled back.
pub(crate) fn interrupted() -> Error {
    Error::invalid(
        "a statement has ended the task's transaction, so only some statements may have taken effect; check the data, \
         remove that statement, and start a new run",
    )
}

/// Returns an error that is not retried, because another attempt would repeat the changes that remain.
fn partly_applied(cause: &Error) -> Error {
    let message = format!(
        "{cause}; changes to tables without transactions, such as MyISAM tables, were not rolled back; undo \
         them before you retry"
    );
    Error::new(Kind::Rejected, message)
}

fn stopped() -> Error {
    Error::new(Kind::Stopped, "stopped on request; the running statement was cancelled")
}

/// Formats the number of rows and the columns of a single row as outputs.
fn outputs(result: &Executed, connection: &Connection, log: fn(&str)) -> Result<String, Error> {
    let mut outputs = String::new();
    for (name, value) in &result.only_row {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
        if name.is_empty() || !name.chars().all(is_name_char) {
            log(&format!("warning: column {name:?} is not an output; give it a simple name with AS"));
            continue;
        }

        if value.contains(['\n', '\r', '\0']) {
            let message = format!("cannot output column `{name}`: its value is not a single line of text");
            return Err(Error::new(Kind::Rejected, message));
        }
        if connection.appears_in(&format!("{name}={value}")) {
            let cause = "it contains a setting or the secret of the connection";
            let message = format!("cannot output column `{name}`: {cause}; leave it out");
            return Err(Error::new(Kind::Rejected, message));
        }

        outputs.push_str(&format!("{name}={value}\n"));
    }

    if result.only_row.iter().all(|(name, _)| name != "rows") {
        outputs.push_str(&format!("rows={}\n", result.rows));
    }

    if outputs.len() > OUTPUT_BYTES_MAX {
        let message =
            format!("cannot output the row: it exceeds {OUTPUT_BYTES_MAX} bytes; export it with a transfer");
        return Err(Error::new(Kind::Rejected, message));
    }
    Ok(outputs)
}
