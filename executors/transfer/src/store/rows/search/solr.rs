//! A client for one Apache Solr collection or core. It uses only the APIs that SolrCloud and standalone
//! servers both have.

use std::fmt::Display;

use berth_transfer_spec::Store;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::Method;

use crate::error::{Error, Kind};
use crate::http::{PreparedRequest, Response, Service, status_error};
use crate::spec::options::Options;
use crate::spec::{Connection, TransferSpec};
pub(crate) use schema::{Class, Field, NewField, Schema};

mod query;
mod schema;
mod update;

/// The URL scheme.
pub(crate) const SCHEME: &str = "solr";
/// Maximum length of the server's explanation in a message, in characters.
const MAX_REASON_CHARS: usize = 500;
const JSON: &str = "application/json";

#[derive(Debug)]
pub(crate) struct Solr {
    service: Service,
    /// The URL that the paths of requests are relative to.
    base_url: String,
}

impl Solr {
    /// Creates a client for `solr://CONNECTION/COLLECTION`.
    ///
    /// # Errors
    /// Returns an error if the connection cannot be used or the name is invalid. It sends no request.
    pub(crate) fn open(spec: &TransferSpec, location: &str) -> Result<Solr, Error> {
        let (connection, name) = Connection::of_location(&spec.dir, location)?;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if name.trim_matches('.').is_empty() || !name.chars().all(is_allowed) {
            let remedy = "use solr://CONNECTION/COLLECTION, with one collection or core";
            return Err(Error::invalid(format!("invalid location {location}; {remedy}")));
        }

        Solr::new(location, &connection, name, &spec.options)
    }

    /// Checks that the endpoint is a Solr server that accepts the credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let solr = Solr::new(&format!("{SCHEME}://{name}"), connection, "admin", options)?;
        let response = solr.get("/info/system")?;
        match response.status {
            // The credentials are valid, and transfers do not need the permission that they lack.
            403 => Ok(()),
            404 => Err(solr.error(Kind::NotFound, "access", "HTTP 404; the endpoint usually ends in /solr")),
            _ => solr.parse::<Value>("access", &response).map(drop),
        }
    }

    fn new(
        display_name: &str,
        connection: &Connection,
        path: &str,
        options: &Options,
    ) -> Result<Solr, Error> {
        let base_url = format!("{}/{path}", connection.require("endpoint")?.trim_end_matches('/'));
        Ok(Solr { service: Service::connect(display_name, Store::Solr, connection, options)?, base_url })
    }

    /// Returns the error `cannot OPERATION LOCATION: CAUSE`.
    pub(crate) fn error(&self, kind: Kind, operation: &str, cause: impl Display) -> Error {
        Error::new(kind, format!("cannot {operation} {}: {cause}", self.service.name))
    }

    fn get(&self, path: &str) -> Result<Response, Error> {
        self.service.request(|| self.prepare(Method::GET, path, JSON, ""))
    }

    fn post(&self, path: &str, json: &str) -> Result<Response, Error> {
        self.service.request(|| self.prepare(Method::POST, path, JSON, json))
    }

    fn prepare<'a>(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: &'a str,
    ) -> PreparedRequest<'a> {
        PreparedRequest {
            method,
            // A handler can be configured to respond in another format, or without its header.
            url: format!("{}{path}?wt=json&indent=false&omitHeader=false", self.base_url),
            headers: vec![("content-type", content_type.to_owned())],
            body: body.as_bytes(),
        }
    }

    /// Returns the body of a successful response, or the server's explanation as an error.
    fn parse<T: DeserializeOwned>(&self, operation: &str, response: &Response) -> Result<T, Error> {
        if response.status == 404 {
            let cause = "HTTP 404; create the collection with `solr create -c NAME`, and check that the \
                         connection's endpoint ends in /solr";
            return Err(self.error(Kind::NotFound, operation, cause));
        }
        if !response.is_success() {
            return Err(status_error(&self.service.name, operation, response, &reason(response)));
        }

        serde_json::from_slice(&response.body).map_err(|error| {
            let cause = format!("unexpected response ({error}); check the connection's endpoint");
            self.error(Kind::Invalid, operation, cause)
        })
    }
}

/// Returns the server's explanation of a failure. It is empty if there is none.
fn reason(response: &Response) -> String {
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let places = ["/error/details/0/errorMessages/0", "/error/msg", "/responseHeader/errors/0/message"];
    let text = places.iter().find_map(|place| body.pointer(place)?.as_str()).unwrap_or_default();
    text.trim().chars().take(MAX_REASON_CHARS).collect()
}
