//! A client for Elasticsearch and OpenSearch. Except for exports, it uses only the parts of the REST API that
//! both have.

use std::fmt::Display;
use std::time::Duration;

use berth_transfer_spec::Store;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::Method;

use crate::error::{Error, Kind};
use crate::http::{PreparedRequest, Response, Service, status_error};
use crate::spec::Connection;
use crate::spec::options::Options;
pub(crate) use bulk::{Bulk, Document, Hit, Operation, Outcome};
pub(crate) use index::{Index, State, Target};
pub(crate) use replacement::Replacement;

mod bulk;
mod export;
mod index;
mod replacement;
mod unreadable;

/// The URL scheme.
pub(crate) const SCHEME: &str = "es";
/// The name under which exported documents carry their ID. The server does not accept it as a field.
pub(crate) const ID_FIELD: &str = "_id";
/// The field that has the value which has chosen a document's shard, if that is not its ID.
pub(crate) const ROUTING_FIELD: &str = "_routing";
/// Maximum length of the server's explanation in a message, in characters.
const MAX_REASON_CHARS: usize = 500;

#[derive(Debug)]
pub(crate) struct Search {
    service: Service,
    endpoint: String,
    retry_timeout: Duration,
}

impl Search {
    pub(crate) fn new(
        display_name: &str,
        connection: &Connection,
        options: &Options,
    ) -> Result<Search, Error> {
        let endpoint = connection.require("endpoint")?.trim_end_matches('/').to_owned();
        let service = Service::connect(display_name, Store::Search, connection, options)?;
        Ok(Search { service, endpoint, retry_timeout: options.retry_timeout })
    }

    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let search = Search::new(&format!("es://{name}"), connection, options)?;
        let response = search.send_json(&Method::GET, "/_cluster/health", &Value::Null)?;
        // The credentials are valid, and transfers do not need the privilege that they lack.
        if response.status == 403 && error_type(&response).as_deref() == Some("security_exception") {
            return Ok(());
        }
        search.parse::<Value>("access", &response).map(drop)
    }

    /// Rejects a name that the server would take for a pattern, a list, another cluster or an endpoint.
    pub(crate) fn check_name(&self, name: &str) -> Result<(), Error> {
        let is_special = |c: char| c.is_uppercase() || c.is_whitespace() || "\\/*?\"<>|,#:".contains(c);
        if name.trim_matches('.').is_empty() || name.starts_with(['_', '-', '+']) || name.contains(is_special)
        {
            let cause = "the location must be es://CONNECTION/INDEX, with one index name in lowercase";
            return Err(self.error(Kind::Invalid, "use", cause));
        }
        Ok(())
    }

    /// Returns the error `cannot OPERATION DESTINATION: CAUSE`.
    pub(crate) fn error(&self, kind: Kind, operation: &str, cause: impl Display) -> Error {
        Error::new(kind, format!("cannot {operation} {}: {cause}", self.service.name))
    }

    /// Sends a request that must succeed.
    fn call(&self, operation: &str, method: &Method, path: &str, body: &Value) -> Result<Value, Error> {
        self.parse(operation, &self.send_json(method, path, body)?)
    }

    /// Sends a request, which has no body if `body` is null.
    fn send_json(&self, method: &Method, path: &str, body: &Value) -> Result<Response, Error> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.send_text(method, path, "application/json", &body)
    }

    fn send_text(
        &self,
        method: &Method,
        path: &str,
        content_type: &str,
        body: &str,
    ) -> Result<Response, Error> {
        self.service.request(|| self.prepare(method, path, content_type, body))
    }

    fn prepare<'a>(
        &self,
        method: &Method,
        path: &str,
        content_type: &str,
        body: &'a str,
    ) -> PreparedRequest<'a> {
        PreparedRequest {
            method: method.clone(),
            url: format!("{}{path}", self.endpoint),
            headers: vec![("content-type", content_type.to_owned())],
            body: body.as_bytes(),
        }
    }

    /// Returns the body of a successful response, or the server's explanation as an error.
    fn parse<T: DeserializeOwned>(&self, operation: &str, response: &Response) -> Result<T, Error> {
        if !response.is_success() {
            let explanation = describe(&error_of(response));
            return Err(status_error(&self.service.name, operation, response, &explanation));
        }

        serde_json::from_slice(&response.body).map_err(|error| {
            let cause = format!("unexpected response ({error}); check the connection's endpoint");
            self.error(Kind::Invalid, operation, cause)
        })
    }
}

/// Encodes a name as a segment of a URL's path.
fn encode(name: &str) -> impl Display {
    utf8_percent_encode(name, NON_ALPHANUMERIC)
}

/// Returns the `error` of a failed response, or null.
fn error_of(response: &Response) -> Value {
    if response.is_success() {
        return Value::Null;
    }

    // A proxy may answer with a body that is not JSON.
    let Ok(mut body) = serde_json::from_slice::<Value>(&response.body) else { return Value::Null };
    body.get_mut("error").map(Value::take).unwrap_or_default()
}

fn error_type(response: &Response) -> Option<String> {
    error_of(response)["type"].as_str().map(str::to_owned)
}

/// Formats an `error` object and its direct cause.
fn describe(error: &Value) -> String {
    let reasons = [error, &error["reason"], &error["caused_by"]["reason"]].map(Value::as_str);
    let mut reasons: Vec<&str> = reasons.into_iter().flatten().collect();
    reasons.dedup();
    reasons.join(": ").chars().take(MAX_REASON_CHARS).collect()
}
