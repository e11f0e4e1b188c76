//! The HTTP client for token services, which `object_store` uses in place of its own.
//!
//! The library reveals neither when a token expires nor why a request failed in a form that can be acted on.
//! This client therefore keeps the last response, and derives both from it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use berth_egress::Proxies;
use berth_transfer_spec::connection::Auth;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::BodyExt;
use jiff::Timestamp;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use serde_json::Value;
use ureq::Agent;

use super::tls::{self, Tls};
use super::{guard, secret_stores};
use crate::error::{Error, Kind};
use crate::http::is_transient;
use crate::spec::Connection;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_SIZE: u64 = 1 << 20;
/// The audience for which the library requests every Azure token, as it appears in a form or a query.
const STORAGE_AUDIENCE: &str = "%2F%2Fstorage.azure.com";

#[derive(Clone)]
pub(super) struct TokenClient {
    agent: Agent,
    auth: Auth,
    /// The host in the audience of an Azure token that is not for storage.
    audience: Option<&'static str>,
    /// The body of the last response, or why there was no successful one.
    last: Arc<Mutex<Option<Result<String, Error>>>>,
}

impl std::fmt::Debug for TokenClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenClient").field("auth", &self.auth).finish_non_exhaustive()
    }
}

impl TokenClient {
    pub(super) fn new(auth: Auth, connection: &Connection) -> Result<TokenClient, Error> {
        let config = Agent::config_builder()
            .tls_config(Tls::for_token_service(connection)?.http_config())
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT));

        // A metadata service may be configured at any address. A proxy would answer with its own machine's identity.
        let proxies = if auth.uses_metadata_service() { Proxies::default() } else { Proxies::from_env() };
        let agent = berth_egress::agent(config, proxies, guard::of(connection));
        Ok(TokenClient { agent, auth, audience: secret_stores::audience(connection), last: Arc::default() })
    }

    /// Makes a request of the library ask for this client's audience, which the library has no setting for. A managed
    /// identity has it in the query, and the other providers in the form.
    fn set_audience(&self, head: &mut Parts, body: &mut Vec<u8>) -> Result<(), Error> {
        let Some(audience) = self.audience else { return Ok(()) };
        let replace = |text: &str| {
            text.contains(STORAGE_AUDIENCE)
                .then(|| text.replace(STORAGE_AUDIENCE, &format!("%2F%2F{audience}")))
        };

        if let Some(form) = replace(&String::from_utf8_lossy(body)) {
            *body = form.into_bytes();
            head.headers.remove(CONTENT_LENGTH);
            return Ok(());
        }

        let uri = replace(&head.uri.to_string()).and_then(|uri| uri.parse().ok());
        head.uri = uri.ok_or_else(|| self.error(Kind::Invalid, "the request names no audience"))?;
        Ok(())
    }

    /// Sends a request and returns the body of a successful response.
    pub(super) fn send(&self, request: Request<&[u8]>) -> Result<String, Error> {
        let result = self.exchange(request);
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(result.clone());
        result
    }

    fn exchange(&self, request: Request<&[u8]>) -> Result<String, Error> {
        // The rest of the URL can contain a token.
        let host = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let unreachable = |error: ureq::Error| {
            tls::http_error(&host, &error)
                .unwrap_or_else(|| self.error(Kind::Unavailable, format!("cannot reach {host}: {error}")))
        };

        let (head, mut body) = self.agent.run(request).map_err(unreachable)?.into_parts();
        let body = body.with_config().limit(MAX_RESPONSE_SIZE).read_to_string().map_err(unreachable)?;
        let status = head.status.as_u16();
        tracing::debug!(provider = self.auth.name(), %host, status, "requested a token");
        if head.status.is_success() {
            return Ok(body);
        }

        let code = error_code(&body).map(|code| format!(" ({code})")).unwrap_or_default();
        let cause = format!("{host} returned HTTP {status}{code}");
        if is_transient(status) {
            return Err(self.error(Kind::Unavailable, cause));
        }
        Err(self.error(Kind::AccessDenied, format!("{cause}; check the identity's settings and secret")))
    }

    pub(super) fn error(&self, kind: Kind, cause: impl std::fmt::Display) -> Error {
        Error::new(kind, format!("cannot get a token with `auth={}`: {cause}", self.auth.name()))
    }

    /// Returns the error for a response that lacks the token. It does not quote the response, which may hold
    /// secrets.
    pub(super) fn invalid_response(&self) -> Error {
        self.error(Kind::AccessDenied, "the response contains no token; check `authority`")
    }

    /// Explains the failure of one of the library's providers.
    pub(super) fn explain(&self, error: &object_store::Error) -> Error {
        match &*self.last.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(Err(error)) => error.clone(),
            Some(Ok(_)) => self.invalid_response(),
            None => self.error(Kind::AccessDenied, error),
        }
    }

    /// Returns when the token in the last response expires, if there was a response.
    pub(super) fn expiry(&self) -> Option<Timestamp> {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        expiry(last.as_ref()?.as_ref().ok()?, Timestamp::now())
    }
}

impl HttpConnector for TokenClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for TokenClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let mut body = body.collect().await?.to_bytes().to_vec();
        self.set_audience(&mut head, &mut body)
            .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;

        // Blocking is harmless, because the runtime exists for this one token.
        let response = self.send(Request::from_parts(head, &body[..]));
        let response = response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        Ok(Response::new(response.into()))
    }
}

/// Returns a field of a JSON object, or the text of the first XML element with that name.
pub(super) fn field(body: &str, name: &str) -> Option<String> {
    if let Ok(json) = serde_json::from_str::<Value>(body) {
        return match json.get(name)? {
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        };
    }

    let xml = roxmltree::Document::parse(body).ok()?;
    xml.descendants().find(|node| node.tag_name().name() == name)?.text().map(str::to_owned)
}

/// Reads the expiry of a token: `expires_on` (Azure managed identities), `expires_in` (RFC 6749) or
/// `Expiration` (AWS).
fn expiry(body: &str, now: Timestamp) -> Option<Timestamp> {
    let seconds = |name| field(body, name)?.parse::<i64>().ok();
    match seconds("expires_on").or_else(|| now.as_second().checked_add(seconds("expires_in")?)) {
        Some(second) => Timestamp::from_second(second).ok(),
        None => field(body, "Expiration")?.parse().ok(),
    }
}

/// Returns the codes in an error response, such as `invalid_client AADSTS7000215`. Free text is left out,
/// because a service may repeat the request in it.
fn error_code(body: &str) -> Option<String> {
    let entra_code = field(body, "error_description").filter(|text| text.starts_with("AADSTS"));
    let entra_code = entra_code.and_then(|text| Some(text.split_once(':')?.0.to_owned()));

    let is_code = |code: &String| code.len() <= 64 && code.chars().all(|c| c.is_alphanumeric() || c == '_');
    let codes = [field(body, "error"), field(body, "Code"), entra_code];
    codes.into_iter().flatten().filter(is_code).reduce(|all, code| format!("{all} {code}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_expiry_in_every_format() {
        let now = Timestamp::from_second(100).unwrap();
        let second = |body| expiry(body, now).map(Timestamp::as_second);
        assert_eq!(second(r#"{"expires_in": 60}"#), Some(160));
        assert_eq!(second(r#"{"expires_in": "86400", "expires_on": "130"}"#), Some(130));
        assert_eq!(second(r#"{"Expiration": "1970-01-01T00:03:00Z"}"#), Some(180));
        assert_eq!(second("<a><Expiration>1970-01-01T00:04:00Z</Expiration></a>"), Some(240));
        assert_eq!(second(r#"{"expires_in": 9223372036854775807}"#), None);
    }
}
