//! A client for Elasticsearch and OpenSearch.

use berth_transfer_spec::Store;
use ureq::http::Method;

use crate::error::Error;
use crate::http::{PreparedRequest, Response, Service, status_error};
use crate::spec::Connection;
use crate::spec::options::Options;

/// The URL scheme.
pub(crate) const SCHEME: &str = "es";

pub(crate) struct Search {
    service: Service,
    endpoint: String,
}

impl Search {
    pub(crate) fn new(
        display_name: &str,
        connection: &Connection,
        options: &Options,
    ) -> Result<Search, Error> {
        let endpoint = connection.require("endpoint")?.trim_end_matches('/').to_owned();
        Ok(Search { service: Service::connect(display_name, Store::Search, connection, options)?, endpoint })
    }

    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        Search::new(&format!("es://{name}"), connection, options)?
            .request("access", &Method::GET, "/", "")
            .map(drop)
    }

    /// Sends an NDJSON body. `operation` describes the request in error messages.
    pub(crate) fn request(
        &self,
        operation: &str,
        method: &Method,
        path: &str,
        lines: &str,
    ) -> Result<Response, Error> {
        let response = self.service.request(|| {
            let (url, mut headers) = (format!("{}{path}", self.endpoint), Vec::new());
            headers.extend((!lines.is_empty()).then(|| ("content-type", "application/x-ndjson".to_owned())));
            PreparedRequest { method: method.clone(), url, headers, body: lines.as_bytes() }
        })?;
        if response.is_success() {
            Ok(response)
        } else {
            Err(status_error(&self.service.name, operation, &response, ""))
        }
    }
}
