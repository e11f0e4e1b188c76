//! WebHDFS requests: finds the active NameNode, follows its redirects to DataNodes, and classifies exceptions.
//!
//! The NameNode holds the file system's metadata, and a cluster may have several, of which one is active. The
//! content of files is on DataNodes. A read or write thus takes two requests: the NameNode answers the first
//! with a redirect to a DataNode, and the second carries the data.
//!
//! The credentials are added only to requests for a NameNode. A redirect is requested exactly as it was given.

use std::fmt;
use std::io::Read as _;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use berth_transfer_spec::Store;
use berth_transfer_spec::connection::Auth;
use http::{Method, Uri};
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Kind};
use crate::http::{PreparedRequest, Response, Service, is_transient};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::files::objects::{IN_PATH, IN_QUERY};

/// A request to the NameNode.
pub(super) struct Operation<'a> {
    method: Method,
    name: &'static str,
    /// The absolute path, not percent-encoded.
    path: &'a str,
    /// The encoded parameters, each with a leading `&`.
    query: String,
}

impl<'a> Operation<'a> {
    pub(super) fn get(name: &'static str, path: &'a str) -> Operation<'a> {
        Operation { method: Method::GET, name, path, query: String::new() }
    }

    pub(super) fn put(name: &'static str, path: &'a str) -> Operation<'a> {
        Operation { method: Method::PUT, ..Operation::get(name, path) }
    }

    pub(super) fn post(name: &'static str, path: &'a str) -> Operation<'a> {
        Operation { method: Method::POST, ..Operation::get(name, path) }
    }

    pub(super) fn delete(path: &'a str) -> Operation<'a> {
        Operation { method: Method::DELETE, ..Operation::get("DELETE", path) }
    }

    pub(super) fn with(self, name: &str, value: impl ToString) -> Operation<'a> {
        Operation { query: self.query + &parameter(name, &value.to_string()), ..self }
    }

    pub(super) fn with_mode(self, mode: Option<u32>) -> Operation<'a> {
        match mode {
            Some(mode) => self.with("permission", format!("{mode:o}")),
            None => self,
        }
    }
}

fn parameter(name: &str, value: &str) -> String {
    format!("&{name}={}", utf8_percent_encode(value, IN_QUERY))
}

/// Turns an error of the given kind into `None`.
pub(super) fn unless<T>(kind: Kind, result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.kind == kind => Ok(None),
        result => result.map(Some),
    }
}

/// A client for one cluster. The methods that end in `_once` must be called within [`Client::retry`].
pub(super) struct Client {
    service: Service,
    /// The URLs of the NameNodes.
    endpoints: Vec<String>,
    /// The index of the NameNode that answered last.
    active: AtomicUsize,
    /// The query parameter that identifies the user.
    credentials: String,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

impl Client {
    pub(super) fn new(name: &str, connection: &Connection, options: &Options) -> Result<Client, Error> {
        let credentials = match Auth::of(Store::Hdfs, connection.settings()).map_err(Error::invalid)? {
            Auth::DelegationToken => parameter("delegation", &connection.secret),
            _ if connection.secret.is_empty() => parameter("user.name", connection.require("account")?),
            _ => return Err(Error::invalid("the connection has a secret; set `--auth delegation-token`")),
        };

        let endpoints = connection.require("endpoint")?.split(',');
        Ok(Client {
            service: Service::connect(&format!("hdfs://{name}"), Store::Hdfs, connection, options)?,
            endpoints: endpoints
                .map(|url| url.trim_end_matches('/').trim_end_matches("/webhdfs/v1").to_owned())
                .collect(),
            active: AtomicUsize::new(0),
            credentials,
        })
    }

    /// Repeats `attempt` from its first request, so that the NameNode can choose another DataNode.
    pub(super) fn retry<T>(&self, attempt: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
        self.service.retry(attempt)
    }

    /// Runs an operation whose result is of no interest.
    pub(super) fn run(&self, operation: &Operation<'_>) -> Result<(), Error> {
        self.retry(|| self.call_once(operation).map(drop))
    }

    pub(super) fn fetch_once<T: DeserializeOwned>(&self, operation: &Operation<'_>) -> Result<T, Error> {
        serde_json::from_slice(&self.call_once(operation)?.body)
            .map_err(|error| self.error(Kind::Invalid, operation, &format!("{error}; {NOT_WEBHDFS}")))
    }

    /// Renames a file atomically. Unless it `replaces` another, an existing file is a [`Kind::Conflict`].
    pub(super) fn rename(&self, from: &str, to: &str, replaces: bool) -> Result<(), Error> {
        // Always send `renameoptions`. Without it, HDFS reports a failure only as the result `false`, and
        // moves the file into `to` if that is a directory. A gateway may still answer `false`, which is
        // checked below.
        let options = if replaces { "OVERWRITE" } else { "NONE" };
        let operation = Operation::put("RENAME", from).with("destination", to).with("renameoptions", options);
        let body = self.retry(|| self.call_once(&operation))?.body;

        if serde_json::from_slice::<serde_json::Value>(&body).is_ok_and(|result| result["boolean"] == false) {
            let cause = format!("the gateway cannot replace {to}; delete it, or connect to the NameNode");
            return Err(self.error(Kind::Rejected, &operation, &cause));
        }
        Ok(())
    }

    /// Creates or replaces a file, and creates its parent directories.
    pub(super) fn write(&self, path: &str, bytes: &[u8], mode: Option<u32>) -> Result<(), Error> {
        let operation = Operation::put("CREATE", path).with("overwrite", true).with_mode(mode);
        let create = |body| {
            let redirect = self.ask_name_nodes(&operation, None)?;
            self.follow(&operation, &redirect, body, None).map(drop)
        };

        self.retry(|| match create(bytes) {
            // A DataNode that rejects a file closes the connection during the upload, which looks like an
            // outage. Repeat the request without a body to get the real error. If that succeeds, keep the
            // first error, so that the upload is retried.
            Err(error) if error.kind == Kind::Unavailable && !bytes.is_empty() => create(&[]).and(Err(error)),
            result => result,
        })
    }

    /// Fills `buffer`, and returns `true` if the DataNode has more data after it.
    pub(super) fn read_once(&self, path: &str, offset: u64, buffer: &mut [u8]) -> Result<bool, Error> {
        // The NameNode rejects an offset at the end of a file that is not empty.
        if buffer.is_empty() && offset > 0 {
            return Ok(false);
        }

        let operation = Operation::get("OPEN", path).with("offset", offset).with("length", buffer.len() + 1);
        let mut response = self.ask_name_nodes(&operation, Some(buffer))?;
        // A gateway sends the data itself.
        if !response.is_success() {
            response = self.follow(&operation, &response, &[], Some(buffer))?;
        }

        // One byte more than the buffer holds was requested, so the length shows whether the file goes on.
        let length: Option<usize> = response.header("content-length").and_then(|length| length.parse().ok());
        Ok(length.is_some_and(|length| length > buffer.len()))
    }

    fn call_once(&self, operation: &Operation<'_>) -> Result<Response, Error> {
        let response = self.ask_name_nodes(operation, None)?;
        if response.is_success() {
            Ok(response)
        } else {
            Err(self.failure(operation, &response, Kind::Rejected))
        }
    }

    /// Returns the response of the first NameNode that is reachable and active.
    fn ask_name_nodes(
        &self,
        operation: &Operation<'_>,
        mut buffer: Option<&mut [u8]>,
    ) -> Result<Response, Error> {
        let Operation { name, query, .. } = operation;
        let path = utf8_percent_encode(operation.path, IN_PATH);

        let mut causes = Vec::new();
        let in_turn = self.endpoints.iter().enumerate().cycle().skip(self.active.load(Relaxed));
        for (index, endpoint) in in_turn.take(self.endpoints.len()) {
            let url = format!("{endpoint}/webhdfs/v1{path}?op={name}{query}{}", self.credentials);
            match self.send(operation, url, &[], buffer.as_deref_mut()) {
                Ok(response) if Exception::of(&response).is_some_and(|exception| exception.is_standby()) => {
                    causes.push(format!("{endpoint} is a standby NameNode; list all of them in `endpoint`"));
                }
                Ok(response) if is_transient(response.status) => {
                    causes.push(self.failure(operation, &response, Kind::Unavailable).message);
                }
                Err(Error { kind: Kind::Unavailable, message, .. }) => causes.push(message),
                result => {
                    self.active.store(index, Relaxed);
                    return result;
                }
            }
        }
        Err(Error::new(Kind::Unavailable, causes.join("; ")))
    }

    /// Sends an operation to the DataNode that the NameNode has chosen.
    fn follow(
        &self,
        operation: &Operation<'_>,
        redirect: &Response,
        body: &[u8],
        buffer: Option<&mut [u8]>,
    ) -> Result<Response, Error> {
        let url = match redirect.header("location") {
            Some(url) if redirect.status == 307 => url,
            _ => return Err(self.failure(operation, redirect, Kind::Rejected)),
        };

        let is_plaintext = self.endpoints.iter().all(|endpoint| endpoint.starts_with("http://"));
        let is_allowed = |uri: &Uri| {
            uri.scheme_str() == Some("https") || (is_plaintext && uri.scheme_str() == Some("http"))
        };
        // The URL contains the delegation token, so it appears in no message.
        let Some(uri) = url.parse().ok().filter(is_allowed) else {
            let cause = "the NameNode redirects to a URL without TLS; enable HTTPS on the DataNodes";
            return Err(self.error(Kind::AccessDenied, operation, cause));
        };

        let response = self.send(operation, url.to_owned(), body, buffer).map_err(|error| {
            let node = uri.authority().map(ToString::to_string).unwrap_or_default();
            Error::new(error.kind, format!("{error} (DataNode {node})"))
        })?;

        if response.is_success() {
            Ok(response)
        } else {
            Err(self.failure(operation, &response, Kind::Unavailable))
        }
    }

    fn send(
        &self,
        operation: &Operation<'_>,
        url: String,
        body: &[u8],
        mut buffer: Option<&mut [u8]>,
    ) -> Result<Response, Error> {
        let headers = vec![("content-type", "application/octet-stream".to_owned())];
        let request = PreparedRequest { method: operation.method.clone(), url, headers, body };
        self.service.try_once(request, &mut |body| Some(body.as_reader().read_exact(buffer.as_mut()?)))
    }

    /// Explains an unsuccessful response. `otherwise` is the kind of an exception that has no rule.
    fn failure(&self, operation: &Operation<'_>, response: &Response, otherwise: Kind) -> Error {
        let status = response.status;
        let (kind, cause) = match Exception::of(response) {
            Some(exception) => {
                let (kind, remedy) = exception.classify().unwrap_or((otherwise, "see the cluster's logs"));
                // The other lines are a stack trace.
                (kind, format!("{}; {remedy}", exception.message.lines().next().unwrap_or(&exception.name)))
            }
            None if matches!(status, 401 | 403) => (Kind::AccessDenied, format!("HTTP {status}; {DENIED}")),
            None if is_transient(status) => (Kind::Unavailable, format!("HTTP {status}")),
            // Without an exception, the answer is not from WebHDFS, so not even 404 means that the file is missing.
            None => (Kind::Invalid, format!("HTTP {status}; {NOT_WEBHDFS}")),
        };
        self.error(kind, operation, &cause)
    }

    fn error(&self, kind: Kind, operation: &Operation<'_>, cause: &str) -> Error {
        let verb = if operation.method == Method::GET { "read" } else { "write" };
        Error::new(kind, format!("cannot {verb} {}{}: {cause}", self.service.name, operation.path))
    }
}

const DENIED: &str = "check the connection's user or delegation token (Kerberos is not supported)";
const NOT_WEBHDFS: &str = "check that `endpoint` is the HTTP address of a NameNode";

/// The Java exception in the body of an unsuccessful response.
#[derive(Deserialize)]
struct Exception {
    #[serde(rename = "exception")]
    name: String,
    #[serde(default)]
    message: String,
}

impl Exception {
    fn of(response: &Response) -> Option<Exception> {
        #[derive(Deserialize)]
        struct Body {
            #[serde(rename = "RemoteException")]
            exception: Exception,
        }

        if response.is_success() {
            return None;
        }

        let body: Body = serde_json::from_slice(&response.body).ok()?;
        Some(body.exception)
    }

    fn is_standby(&self) -> bool {
        match self.name.as_str() {
            "StandbyException" | "ObserverRetryOnActiveException" => true,
            // A standby cannot check a delegation token.
            "SecurityException" | "InvalidToken" => self.message.contains("StandbyException"),
            _ => false,
        }
    }

    /// Returns the kind of the error and its remedy.
    fn classify(&self) -> Option<(Kind, &'static str)> {
        const OBSTRUCTED: (Kind, &str) = (Kind::Rejected, "a file and a directory cannot have the same name");
        const TRANSIENT: (Kind, &str) = (Kind::Unavailable, "check the state of the cluster");
        Some(match self.name.as_str() {
            "FileNotFoundException" => (Kind::NotFound, "check the path"),
            "FileAlreadyExistsException" | "PathIsNotEmptyDirectoryException" => {
                (Kind::Conflict, "delete or exclude it")
            }
            "ParentNotDirectoryException" => OBSTRUCTED,
            "AccessControlException" if self.message.contains("is not a directory") => OBSTRUCTED,
            "AccessControlException" => {
                (Kind::AccessDenied, "grant access with `hdfs dfs -chmod` or `-setfacl`")
            }
            "SecurityException" | "InvalidToken" | "AuthorizationException" => (Kind::AccessDenied, DENIED),
            name if name.ends_with("QuotaExceededException") => {
                (Kind::Disk, "delete files, or raise the quota")
            }
            "InvalidPathException" | "IllegalArgumentException" | "PathComponentTooLongException" => {
                (Kind::Rejected, "rename or exclude it")
            }
            "MaxDirectoryItemsExceededException" => (Kind::Rejected, "use more directories"),
            "RetriableException" | "SafeModeException" | "RecoveryInProgressException" => TRANSIENT,
            "IOException" if self.message.contains("Failed to find datanode") => TRANSIENT,
            _ => return None,
        })
    }
}
