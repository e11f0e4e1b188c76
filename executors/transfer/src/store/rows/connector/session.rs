//! Statements of an `sql` task on a connector.

use berth_connector::{Capability, Reply, Request};

use super::Connector;
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::sql::{self, Executed, RECEIPTS_TABLE, Receipt, Statement};

pub(crate) struct Session {
    connector: Connector,
    /// The request that commits the transaction, once its outputs are known.
    end: Option<Request>,
}

impl Session {
    pub(crate) fn open(scheme: &str, name: &str, connection: &Connection) -> Result<Session, Error> {
        let mut connector = Connector::open(scheme, name, connection, "", None)?;
        connector.require(Capability::Execute, "`sql` tasks")?;
        Ok(Session { connector, end: None })
    }
}

impl sql::Session for Session {
    fn begin(&mut self, key: &str) -> Result<Receipt, Error> {
        self.connector.exchange("write to", |process| {
            match process.call(Request::Begin { receipt: key.to_owned() })? {
                Reply::Receipt { outputs } => Ok(outputs.map_or(Receipt::Inserted, Receipt::Found)),
                _ => Err(process.unexpected()),
            }
        })
    }

    fn begin_read_only(&mut self) -> Result<(), Error> {
        let cause = format!("cannot start a read-only transaction on {}", self.connector.display_name);
        let remedy = format!("let the account write {RECEIPTS_TABLE}, or set `transaction: false`");
        Err(Error::new(Kind::AccessDenied, format!("{cause}; {remedy}")))
    }

    fn execute(&mut self, statement: &Statement) -> Result<Executed, Error> {
        let values = statement.values().map(str::to_owned).collect();
        let request = Request::Execute(berth_connector::Statement { text: statement.parts(), values });
        let process = self.connector.start()?;
        match process.call(request)? {
            Reply::Executed(executed) => Ok(executed),
            _ => Err(process.unexpected()),
        }
    }

    fn save_outputs(&mut self, key: &str, outputs: &str) -> Result<(), Error> {
        self.end = Some(Request::End { receipt: key.to_owned(), outputs: outputs.to_owned() });
        Ok(())
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.end.take().map_or(Ok(()), |request| self.connector.run("write to", request))
    }

    /// The protocol has no request for this.
    fn has_open_transaction(&mut self) -> Result<bool, Error> {
        Ok(false)
    }

    /// Does nothing. The wait for a reply ends on shutdown, and the connector is then stopped.
    fn canceller(&self) -> Box<dyn Fn() + Send> {
        Box::new(|| {})
    }
}
