//! A blocking session with one keyspace, and the classification of the driver's errors.
//!
//! The Cassandra driver is asynchronous and the connector is not, so `Client` owns a Tokio runtime and blocks
//! on each request. Every error gets a kind and a remedy for the user. Prepared statements are retried with
//! backoff if the kind is `Unavailable`.

use std::fmt::Display;
use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use berth_connector::{Connection, Error, ErrorKind};
use scylla::client::execution_profile::ExecutionProfile;
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::cluster::metadata::Keyspace;
use scylla::errors::{
    BrokenConnectionErrorKind, ConnectionError, ConnectionPoolError, ConnectionSetupRequestErrorKind,
    DbError, ExecutionError, FrameHeaderParseError, MetadataError, NewSessionError, PrepareError,
    RequestAttemptError,
};
use scylla::response::PagingState;
use scylla::response::query_result::{QueryResult, QueryRowsResult};
use scylla::serialize::row::SerializeRow;
use scylla::statement::Consistency;
use scylla::statement::prepared::PreparedStatement;
use scylla::value::{CqlValue, Row};
use tokio::runtime::{self, Runtime};

use super::tls;
use super::types::UserTypes;
use crate::server::Result;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The pauses in seconds before a request is repeated, after the driver's own retry has failed too.
const BACKOFF: [u64; 4] = [1, 2, 4, 8];
/// The target size of a page of results. A request can only limit the number of rows, so that number is
/// estimated from the average row size of the previous page.
const PAGE_BYTES: usize = 2 << 20;
const FIRST_PAGE_ROWS: usize = 16;
const MAX_PAGE_ROWS: usize = 5_000;
const PAGE_GROWTH_FACTOR: usize = 4;

/// The values of a row. `None` is NULL.
pub(super) type Values = Vec<Option<CqlValue>>;

pub(super) struct Client {
    session: Session,
    pub(super) keyspace: String,
    /// Declared last, so that it is dropped after the session, whose background tasks run on it.
    runtime: Runtime,
}

/// `HOST[:PORT][,HOST[:PORT]...]/KEYSPACE[?datacenter=NAME]`
struct Endpoint<'a> {
    nodes: Vec<&'a str>,
    keyspace: &'a str,
    datacenter: Option<&'a str>,
}

impl Endpoint<'_> {
    fn parse(text: &str) -> Option<Endpoint<'_>> {
        let (nodes, rest) = text.split_once('/')?;
        let (keyspace, datacenter) = match rest.split_once('?') {
            Some((keyspace, option)) => (keyspace, Some(option.strip_prefix("datacenter=")?)),
            None => (rest, None),
        };
        if keyspace.is_empty() {
            return None;
        }

        Some(Endpoint { nodes: nodes.split(',').collect(), keyspace, datacenter })
    }
}

impl Client {
    pub(super) fn connect(connection: &Connection) -> Result<Client> {
        let endpoint = connection.settings.get("endpoint").and_then(|text| Endpoint::parse(text));
        let Endpoint { nodes, keyspace, datacenter } = endpoint.ok_or_else(|| {
            Error::invalid("invalid `endpoint`; use HOST:PORT/KEYSPACE, optionally with `?datacenter=NAME`")
        })?;

        let profile =
            ExecutionProfile::builder().consistency(Consistency::LocalQuorum).request_timeout(Some(TIMEOUT));
        let mut builder = SessionBuilder::new()
            .known_nodes(&nodes)
            .keyspaces_to_fetch([keyspace])
            .connection_timeout(TIMEOUT / 3)
            .default_execution_profile_handle(profile.build().into_handle())
            .tls_context(tls::config(connection, &nodes)?);
        if let Some(datacenter) = datacenter {
            builder = builder.prefer_datacenter(datacenter.to_owned());
        }
        if let Some(account) = connection.settings.get("account") {
            builder = builder.user(account, &connection.secret);
        } else if !connection.secret.is_empty() {
            return Err(Error::invalid("the connection has a password but no user; set `account`"));
        }

        // The worker keeps the connections alive while this thread waits for the transfer.
        let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| Error::new(ErrorKind::Unavailable, error))?;
        let session = runtime.block_on(builder.build()).map_err(|error| connect_failure(&error))?;
        let client = Client { session, keyspace: keyspace.to_owned(), runtime };

        client.ensure_one_datacenter(datacenter)?;
        let missing =
            || Error::new(ErrorKind::NotFound, format!("keyspace `{keyspace}` does not exist; create it"));
        client.with_keyspace(|_| ()).ok_or_else(missing)?;

        let is_case_sensitive = true;
        client
            .block_on(client.session.use_keyspace(keyspace, is_case_sensitive))
            .map_err(|error| failure(None, error))?;
        Ok(client)
    }

    /// `LOCAL_QUORUM` reads what it has written only if all requests go to the same data center.
    fn ensure_one_datacenter(&self, chosen: Option<&str>) -> Result<()> {
        let cluster = self.session.get_cluster_state();
        let mut names: Vec<&str> =
            cluster.get_nodes_info().iter().filter_map(|node| node.datacenter.as_deref()).collect();
        names.sort_unstable();
        names.dedup();

        let is_unambiguous = match chosen {
            Some(chosen) => names.contains(&chosen),
            None => names.len() <= 1,
        };
        if is_unambiguous {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "end `endpoint` with `?datacenter=NAME`, using one of: {}",
            names.join(", ")
        )))
    }

    /// Reads the keyspace's schema, which the driver refreshes after each of our changes.
    pub(super) fn with_keyspace<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Option<T> {
        self.session.get_cluster_state().get_keyspace(&self.keyspace).map(read)
    }

    pub(super) fn user_types(&self) -> UserTypes {
        self.with_keyspace(|keyspace| keyspace.user_defined_types.clone()).unwrap_or_default()
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Prepares a statement that may be repeated.
    pub(super) fn prepare(&self, text: &str) -> Result<PreparedStatement> {
        let mut statement =
            self.block_on(self.session.prepare(text)).map_err(|error| execution_failure(error.into()))?;
        statement.set_is_idempotent(true);
        Ok(statement)
    }

    /// Runs a prepared statement, and returns the first row of its result, if any.
    pub(super) async fn execute(
        &self,
        statement: &PreparedStatement,
        values: impl SerializeRow,
    ) -> Result<Option<Values>> {
        first_row(retry(|| self.session.execute_unpaged(statement, &values)).await?)
    }

    /// Runs a statement once, and returns the first value of its result, if any.
    pub(super) fn first_value(&self, text: &str, values: impl SerializeRow) -> Result<Option<CqlValue>> {
        let result = self.block_on(self.session.query_unpaged(text, values)).map_err(execution_failure)?;
        Ok(first_row(result)?.and_then(|row| row.into_iter().next().flatten()))
    }

    /// Changes the schema, and waits until all nodes agree on it.
    pub(super) fn define(&self, text: &str) -> Result<()> {
        self.first_value(text, ())?;
        self.block_on(self.session.refresh_metadata()).map_err(|error| failure(None, error))
    }

    /// Calls `visit` for each row of a result of any size.
    pub(super) fn scan(
        &self,
        select: PreparedStatement,
        mut visit: impl FnMut(Values) -> Result<()>,
    ) -> Result<()> {
        self.scan_pages(select, |page| {
            for row in page.rows::<Row>().map_err(malformed)? {
                visit(row.map_err(malformed)?.columns)?;
            }
            Ok(())
        })
    }

    pub(super) fn scan_pages(
        &self,
        mut select: PreparedStatement,
        mut visit: impl FnMut(&QueryRowsResult) -> Result<()>,
    ) -> Result<()> {
        let mut position = PagingState::start();
        let mut page_rows = FIRST_PAGE_ROWS;
        loop {
            select.set_page_size(page_rows.try_into().unwrap_or(1));
            let (page, next) =
                self.block_on(retry(|| self.session.execute_single_page(&select, (), position.clone())))?;
            let page = page.into_rows_result().map_err(malformed)?;
            visit(&page)?;

            // Pages grow gradually, because the rows so far may have been unusually small.
            let fitting = page.rows_num() * PAGE_BYTES / page.rows_bytes_size().max(1);
            page_rows = fitting.clamp(1, MAX_PAGE_ROWS.min(page_rows * PAGE_GROWTH_FACTOR));

            match next.into_paging_control_flow() {
                ControlFlow::Continue(next) => position = next,
                ControlFlow::Break(()) => return Ok(()),
            }
        }
    }
}

/// Repeats a request while the cluster is overloaded or unavailable.
async fn retry<T, F: Future<Output = Result<T, ExecutionError>>>(request: impl Fn() -> F) -> Result<T> {
    for seconds in BACKOFF {
        let result = request().await.map_err(execution_failure);
        if !matches!(result, Err(Error { kind: ErrorKind::Unavailable, .. })) {
            return result;
        }
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }

    request().await.map_err(execution_failure)
}

fn first_row(result: QueryResult) -> Result<Option<Values>> {
    if !result.is_rows() {
        return Ok(None);
    }

    let row = result.into_rows_result().map_err(malformed)?.maybe_first_row::<Row>().map_err(malformed)?;
    Ok(row.map(|row| row.columns))
}

pub(super) fn malformed(error: impl Display) -> Error {
    Error::new(
        ErrorKind::Rejected,
        format!("cannot decode a row: {error}; leave out the column with `query`"),
    )
}

fn connect_failure(error: &NewSessionError) -> Error {
    if let NewSessionError::MetadataError(MetadataError::ConnectionPoolError(pool)) = error
        && let ConnectionPoolError::Broken { last_connection_error } = pool
        && let Some(remedy) = refusal_remedy(last_connection_error)
    {
        return Error::new(ErrorKind::AccessDenied, format!("{error}; {remedy}"));
    }
    failure(None, error)
}

/// Returns a remedy if the credentials or a certificate were not accepted.
fn refusal_remedy(error: &ConnectionError) -> Option<&'static str> {
    use ConnectionSetupRequestErrorKind as Setup;
    let cause: &io::Error = match error {
        ConnectionError::IoError(cause) => cause,
        ConnectionError::ConnectionSetupRequestError(setup) => match &setup.error {
            Setup::MissingAuthentication | Setup::DbError(DbError::AuthenticationError, _) => {
                return Some("check the connection's user and password");
            }
            // In TLS 1.3, a client learns that its certificate was refused only when it first reads.
            Setup::BrokenConnection(broken) => match broken.downcast_ref()? {
                BrokenConnectionErrorKind::FrameHeaderParseError(FrameHeaderParseError::HeaderIoError(
                    cause,
                )) => cause,
                _ => return None,
            },
            _ => return None,
        },
        _ => return None,
    };

    match cause.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(_) => Some(
            "set the connection's `ca`; each node's certificate must have its IP address or a host of `endpoint`",
        ),
        rustls::Error::AlertReceived(_) => Some("check the connection's `client_cert`"),
        _ => None,
    }
}

fn execution_failure(error: ExecutionError) -> Error {
    match error {
        ExecutionError::LastAttemptError(RequestAttemptError::DbError(code, message))
        | ExecutionError::PrepareError(PrepareError::AllAttemptsFailed {
            first_attempt: RequestAttemptError::DbError(code, message),
        }) => failure(Some(&code), message),
        ExecutionError::BadQuery(error) => failure(Some(&DbError::Invalid), error),
        error => failure(None, error),
    }
}

fn failure(code: Option<&DbError>, cause: impl Display) -> Error {
    let (kind, remedy) = match code {
        Some(DbError::Unauthorized | DbError::AuthenticationError) => {
            (ErrorKind::AccessDenied, "check the user's permissions")
        }
        Some(
            DbError::SyntaxError | DbError::Invalid | DbError::ConfigError | DbError::FunctionFailure { .. },
        ) => (ErrorKind::Invalid, "correct the location, `query` or `types`"),
        Some(_) => (ErrorKind::Unavailable, "check the nodes, and the keyspace's replication"),
        None => (
            ErrorKind::Unavailable,
            "check the nodes, and the connection's `endpoint`, `tls` and `client_cert`",
        ),
    };
    Error::new(kind, format!("{cause}; {remedy}"))
}
