//! A search service: Elasticsearch or OpenSearch.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ureq::http::Method;

use crate::error::Error;
use crate::http::{Answer, Call, Headers, Service, refusal};
use crate::spec::Connection;
use crate::spec::options::Options;

/// What the addresses of indexes begin with.
pub(crate) const WORD: &str = "es";

pub(crate) struct Search {
    service: Service,
    endpoint: String,
    headers: Headers,
}

impl Search {
    pub(crate) fn new(shown: &str, connection: &Connection, options: &Options) -> Result<Search, Error> {
        let authorization = match (connection.get("account"), connection.key.as_str()) {
            (_, "") => None,
            (Some(user), password) => Some(format!("Basic {}", BASE64.encode(format!("{user}:{password}")))),
            (None, key) => Some(format!("ApiKey {key}")),
        };
        let headers = authorization.map(|text| ("authorization", text)).into_iter().collect();
        let endpoint = connection.need("endpoint")?.trim_end_matches('/').to_owned();
        Ok(Search { service: Service::new(shown, options), endpoint, headers })
    }

    pub(crate) fn reach((name, connection): (&str, &Connection), options: &Options) -> Result<(), Error> {
        Search::new(&format!("es://{name}"), connection, options)?.ask("in", &Method::GET, "/", "").map(drop)
    }

    /// Sends lines of JSON. `what` says in a refusal what was tried.
    pub(crate) fn ask(&self, what: &str, method: &Method, path: &str, lines: &str) -> Result<Answer, Error> {
        let answer = self.service.ask(|| {
            let (url, mut headers) = (format!("{}{path}", self.endpoint), self.headers.clone());
            headers.extend((!lines.is_empty()).then(|| ("content-type", "application/x-ndjson".to_owned())));
            Call { method: method.clone(), url, headers, body: lines.as_bytes() }
        })?;
        if answer.is_good() { Ok(answer) } else { Err(refusal(&self.service.name, what, &answer, "")) }
    }
}
